//! Assembles a simulated cluster, injects faults and checks the invariants after each step.

mod heal;
mod operator;
mod restore;
mod store;
mod workloads;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use leaseward::{LeaseName, MachineName, ServerName, SetName};
use leaseward_raft::Replica;
use leaseward_raft::runtime::disk::Disk;
use leaseward_raft::runtime::simulation::SimDisk;
use leaseward_raft::storage::store::MemoryStore;
use leaseward_state::Command;
use leaseward_state::feature::FEATURE_LEVEL;
use leaseward_state::machine::Cordon;
use leaseward_state::propose::Propose;
use leaseward_state::server::FenceLevel;
use rand::Rng;
use tempfile::TempDir;

pub use self::operator::Errand;
use crate::chaos::note;
use crate::clocks::{At, MS, SECOND};
use crate::host::{AT_NETWORK, Lost};
use crate::judge::Judge;
use crate::mutant::Mutant;
use crate::workload::{Workload, placement};
use crate::world::{World, address};
use crate::{agent, client, panics, voter};

/// The hosts and workloads of a scenario.
#[derive(Debug, Clone)]
pub struct Cast {
    /// Voters.
    pub voters: usize,
    /// How they keep the log.
    pub backend: voter::Backend,
    /// Machines with an agent.
    pub agents: usize,
    /// Hosts with client programs.
    pub clients: usize,
    /// Servers that agents run.
    pub servers: usize,
    /// So many of them have a file system of their own. Then the machines have watchdogs.
    pub mounts: usize,
    /// Leases that clients take.
    pub leases: usize,
    /// Registers that clients use.
    pub registers: usize,
    /// The time to live of every session.
    pub ttl: Duration,
    /// Clients hold a lease for a time between these.
    pub holds: (Duration, Duration),
    /// They give one up only once its session is over.
    pub clings: bool,
    /// The voters begin with a release that reads one feature level less.
    pub old_release: bool,
    /// The longest delay of an effect under a lease. With zero, clients send none.
    pub effects_take: Duration,
    /// Optional workloads.
    pub workloads: &'static [Workload],
}

/// Programs take their leases by a command that came with this feature level.
const TAKEN_FROM: u32 = 1;

/// A cluster, and what is known of it.
pub struct Stage {
    /// The hosts.
    pub world: World,
    /// The checker of the invariants.
    pub judge: Judge,
    /// The hosts and workloads.
    pub cast: Cast,
    replicas: voter::Replicas,
    levels: voter::Levels,
    pub(crate) mutant: Option<Mutant>,
    errands: Arc<Mutex<VecDeque<Errand>>>,
    /// Hosts that start again then.
    reboots: BTreeMap<usize, At>,
    /// Voters whose disk went back in time.
    pub rolled_back: Vec<usize>,
    dir: TempDir,
}

impl Stage {
    /// Returns a stage on which the voters have formed a cluster, and all other hosts are starting.
    #[must_use]
    pub fn open(seed: u64, cast: Cast, mutant: Option<Mutant>, print: bool) -> Self {
        Mutant::begin(mutant);
        panics::note();
        // Real files that are written in one go: where a sync costs nothing.
        let memory = Path::new("/dev/shm");
        let base = if memory.is_dir() { memory.to_owned() } else { std::env::temp_dir() };
        let dir = TempDir::with_prefix_in("leaseward-sim-", base).expect("a directory");
        // A host's log lines may name its files, so every run must use the same paths.
        std::env::set_current_dir(dir.path()).expect("it was just made");
        let named = |what: &str, count: usize| (0..count).map(|i| format!("{what}{i}")).collect::<Vec<_>>();
        let mut names = named("n", cast.voters);
        names.extend(named("m", cast.agents));
        names.extend(named("c", cast.clients));
        names.push("ops".into());
        let world = World::new(seed, &names, Path::new("."));
        if print {
            world.trace.print();
        }
        let judge = Judge::new(world.trace.clone());
        if mutant == Some(Mutant::Receiver) {
            judge.blind_receiver();
        }
        if mutant == Some(Mutant::Clocks) {
            judge.excuse_nothing();
        }
        let (replicas, errands) = Default::default();
        let level = if cast.old_release { TAKEN_FROM - 1 } else { FEATURE_LEVEL };
        let levels = Arc::new(Mutex::new((0..cast.voters).map(|id| (id, level)).collect()));
        let (reboots, rolled_back) = Default::default();
        let mut stage = Self { world, judge, cast, replicas, levels, mutant, errands, reboots, rolled_back, dir };
        stage.begin();
        stage
    }

    fn begin(&mut self) {
        for id in self.voters() {
            let first = (id > 0).then(|| address(0));
            self.install_voter(id, first, false);
            self.boot(id);
        }
        let count = self.cast.voters;
        let all_vote = |stage: &mut Self| {
            let replica = stage.replica(0);
            replica.is_some_and(|replica| replica.status().membership.voters.last().is_some_and(|of| of.len() == count))
        };
        self.until("all vote", 60 * SECOND, all_vote);
        let voters: Vec<String> = self.voters().map(|id| address(id).to_string()).collect();
        self.start_operator(voters.clone());
        let servers: Vec<ServerName> =
            (0..self.cast.servers).filter_map(|i| ServerName::new(format!("s{i}")).ok()).collect();
        let mounts: BTreeSet<ServerName> = servers.iter().take(self.cast.mounts).cloned().collect();
        let competes = self.has(Workload::Placement);
        for server in servers.iter().filter(|_| !competes).cloned() {
            // Only a machine that is reset has certainly nothing mounted any more.
            let mut spec = Box::new(self.server_spec(&server));
            if mounts.contains(&server) {
                spec.requires_fence = FenceLevel::F4;
            }
            self.errand(Errand::Write(Command::PutServer { server, spec, if_version: None }));
        }
        self.define_service(servers.clone());
        for id in self.agents() {
            self.install_agent(id, self.cast.ttl);
            self.world.boot(id);
        }
        let habits = client::Habits {
            voters,
            leases: (0..self.cast.leases).filter_map(|i| LeaseName::new(format!("l{i}")).ok()).collect(),
            ttl: self.cast.ttl,
            holds: self.cast.holds,
            effects_take: self.cast.effects_take,
            clings: self.cast.clings,
            workloads: self.cast.workloads,
            registers: (0..self.cast.registers).filter_map(|i| SetName::new(format!("r{i}")).ok()).collect(),
        };
        for id in self.clients() {
            self.world.install(id, client::program(habits.clone(), self.judge.clone()));
            self.world.boot(id);
        }
        if competes {
            self.until("all machines are connected", 60 * SECOND, |stage| {
                stage.leader_state().is_some_and(|state| state.machines().count() == stage.cast.agents)
            });
            servers.into_iter().for_each(|server| self.errand(Errand::Write(placement::define(server))));
        }
        if self.has(Workload::Store) {
            self.define_store();
        }
        let servers = self.all_servers();
        self.until("servers run", 60 * SECOND, |stage| stage.judge.executing() == servers);
    }

    /// Sets the program of an agent's host, from its next start on.
    pub(crate) fn install_agent(&mut self, id: usize, ttl: Duration) {
        let habits = agent::Habits {
            voters: self.voters().map(|id| address(id).to_string()).collect(),
            ttl,
            shortens_ttl: ttl < self.cast.ttl,
            mounts: (0..self.cast.mounts).filter_map(|i| ServerName::new(format!("s{i}")).ok()).collect(),
            workloads: self.cast.workloads,
            mutant: self.mutant,
        };
        self.world.install(id, agent::program(habits, self.judge.clone()));
    }

    fn install_voter(&mut self, id: usize, first: Option<SocketAddr>, replace: bool) {
        let (replicas, levels) = (Arc::clone(&self.replicas), Arc::clone(&self.levels));
        let (backend, tasks) = (self.cast.backend.clone(), self.voter_tasks());
        self.world.install(id, voter::program(first, replace, replicas, levels, self.mutant, tasks, backend));
    }

    /// Puts the newer release in the place of the older one.
    pub fn upgrade(&mut self, id: usize) {
        let power = self.world.draw(0, 1) == 0;
        self.crash(id, power);
        self.levels.lock().expect("no holder of this lock panics").insert(id, FEATURE_LEVEL);
        self.world.say(&format!("n{id} gets the newer release"));
        let after = self.world.draw(0, 1_000) * MS;
        self.boot_after(id, after);
    }

    /// Returns the feature level of the cluster, as its leader knows it.
    #[must_use]
    pub fn feature_level(&self) -> Option<u32> {
        let published = self.replica(self.leader()?)?.published();
        let level = published.borrow().state.feature_level();
        Some(level)
    }

    /// Checks that no node has data that its release cannot read.
    fn check_releases(&self) {
        let levels = self.levels.lock().expect("no holder of this lock panics");
        let replicas = self.replicas.lock().expect("no holder of this lock panics");
        for (id, replica) in &*replicas {
            let level = levels.get(id).copied().unwrap_or(FEATURE_LEVEL);
            let state = Arc::clone(&replica.published().borrow().state);
            let newer = (0..self.cast.leases).filter_map(|i| LeaseName::new(format!("l{i}")).ok());
            let met = newer.filter(|name| state.lease(name).is_some()).count() > 0;
            if state.feature_level() > level || (met && level < TAKEN_FROM) {
                let what = format!("n{id} reads feature level {level}, and has met {}", state.feature_level());
                self.judge.violated(self.world.now, &what);
            }
        }
    }

    /// Returns the voters' hosts.
    pub fn voters(&self) -> std::ops::Range<usize> {
        0..self.cast.voters
    }

    /// Returns the agents' hosts.
    pub fn agents(&self) -> std::ops::Range<usize> {
        let first = self.cast.voters;
        first..first + self.cast.agents
    }

    /// Returns the clients' hosts.
    pub fn clients(&self) -> std::ops::Range<usize> {
        let first = self.cast.voters + self.cast.agents;
        first..first + self.cast.clients
    }

    /// Returns the operator's host.
    #[must_use]
    pub fn ops(&self) -> usize {
        self.cast.voters + self.cast.agents + self.cast.clients
    }

    /// Returns the replica that runs on a host.
    #[must_use]
    pub fn replica(&self, id: usize) -> Option<Replica> {
        self.replicas.lock().expect("no holder of this lock panics").get(&id).cloned()
    }

    /// Returns the host that leads in the newest term, as far as it knows.
    #[must_use]
    pub fn leader(&self) -> Option<usize> {
        let replicas = self.replicas.lock().expect("no holder of this lock panics");
        replicas.iter().filter_map(|(id, replica)| Some((replica.leading()?, *id))).max().map(|(_, id)| id)
    }

    /// Returns the host that was elected last, whether it has begun to act or not.
    #[must_use]
    pub fn elected(&self) -> Option<usize> {
        let replicas = self.replicas.lock().expect("no holder of this lock panics");
        let all = replicas.iter().map(|(id, replica)| (replica.status(), *id));
        all.filter(|(status, _)| status.leader == Some(status.node))
            .max_by_key(|(status, _)| status.term)
            .map(|(_, id)| id)
    }

    /// Returns the last entry in a voter's log.
    #[must_use]
    pub fn last_index(&self, id: usize) -> u64 {
        self.replica(id).map_or(0, |replica| replica.status().last_index)
    }

    /// Returns whether exactly the running voters have votes.
    #[must_use]
    pub fn is_whole(&self) -> bool {
        let Some(status) = self.leader().and_then(|id| self.replica(id)).map(|replica| replica.status()) else {
            return false;
        };
        let here: BTreeSet<_> = self.voters().filter_map(|id| Some(self.replica(id)?.node())).collect();
        here.len() == self.cast.voters && status.membership.voters == [here]
    }

    /// Returns the machine that has the first server, by the leader's state.
    #[must_use]
    pub fn placed_on(&self) -> Option<String> {
        let replica = self.replica(self.leader()?)?;
        let published = replica.published();
        let state = Arc::clone(&published.borrow().state);
        let (_, server) = state.servers().next()?;
        Some(server.assignment()?.machine.to_string())
    }

    /// Has the operator move the first server.
    pub fn moves_server(&mut self, to: &str) {
        if let (Ok(server), Ok(to)) = (ServerName::new("s0"), MachineName::new(to)) {
            self.errand(Errand::Write(Command::Move { server, to, rollback: false }));
        }
    }

    /// Has the operator end a machine's session, and keep new servers away from it.
    pub fn ends_session_of(&mut self, id: usize) {
        let Ok(machine) = MachineName::new(self.world.machines[id].host.name()) else { return };
        let state = self.leader().and_then(|leader| self.replica(leader)).map(|replica| replica.published());
        let session = state.and_then(|published| published.borrow().state.machine(&machine)?.session);
        let cordon = Cordon { why: "it is odd".into(), drains: false, quarantine: false, until: None };
        self.errand(Errand::Write(Command::Cordon { machine, cordon: Some(cordon) }));
        if let Some(session) = session {
            self.errand(Errand::Write(Command::EndSession { session }));
        }
    }

    /// Queues a request for the operator, after the earlier ones.
    pub fn errand(&mut self, errand: Errand) {
        self.errands.lock().expect("no holder of this lock panics").push_back(errand);
    }

    /// Returns whether it goes on: nothing was violated yet.
    #[must_use]
    pub fn goes_on(&self) -> bool {
        self.judge.violation().is_none()
    }

    /// Makes one step, and checks the invariants.
    pub fn step(&mut self) {
        self.world.step();
        let now = self.world.now;
        self.check_panics();
        for id in 0..self.world.machines.len() {
            if let Some(why) = self.world.machines[id].host.take_death() {
                let host = Arc::clone(&self.world.machines[id].host);
                let lost = host.take_end_at_disk();
                match (why == AT_NETWORK, lost) {
                    (true, Some(Lost::Power)) => note(&self.judge, "power losses at a write to the network"),
                    (true, _) => note(&self.judge, "kills at a write to the network"),
                    (false, Some(Lost::Power)) => note(&self.judge, "power losses at a disk operation"),
                    (false, Some(Lost::Process)) => note(&self.judge, "kills at a disk operation"),
                    (false, None) => self.judge.count("processes that gave up"),
                }
                self.crash(id, lost == Some(Lost::Power));
                // A process may exit because its disk is full or fails, and for no other reason.
                let is_disks = ["LW0600", "LW0605"].iter().any(|code| why.contains(code))
                    || why.contains("LW0604") && self.rolled_back.contains(&id);
                if why != AT_NETWORK && lost.is_none() && !is_disks {
                    self.judge.violated(now, &format!("{} ends by itself, or cannot start: {why}", host.name()));
                }
                let after = self.world.draw(100, 2_000) * MS;
                self.reboots.insert(id, now + after);
            }
        }
        for id in self.agents() {
            if self.world.machines[id].host.is_reset() {
                self.world.say(&format!("the watchdog of {id} resets it"));
                self.crash(id, true);
                let after = self.world.draw(100, 2_000) * MS;
                self.boot_after(id, after);
            }
        }
        let due: Vec<usize> = self.reboots.extract_if(.., |_, at| *at <= now).map(|(id, _)| id).collect();
        for id in due {
            self.boot(id);
        }
        self.look();
    }

    /// Checks for panics. A restart would otherwise hide them.
    pub fn check_panics(&self) {
        if let Some(what) = panics::take() {
            self.judge.violated(self.world.now, &format!("something panicked: {what}"));
        }
    }

    fn look(&mut self) {
        let now = self.world.now;
        self.judge.let_writes_arrive(now);
        self.judge.check_holders(now);
        self.judge.check_executions(now);
        self.check_workloads();
        for id in self.agents() {
            if let Some(what) = self.world.machines[id].host.misread() {
                self.judge.violated(now, &what);
            }
        }
        let replicas: Vec<(usize, Replica)> = {
            let replicas = self.replicas.lock().expect("no holder of this lock panics");
            replicas.iter().map(|(id, replica)| (*id, replica.clone())).collect()
        };
        for (id, replica) in &replicas {
            if let Some(term) = replica.leading() {
                self.judge.reigns(now, term, *id);
            }
        }
        if now.is_multiple_of(100 * MS) {
            if let Some(replica) = self.leader().and_then(|id| self.replica(id)) {
                let state = Arc::clone(&replica.published().borrow().state);
                self.judge.check_contents(now, &state);
                self.judge.check_guarded(now, &state);
            }
            if self.cast.old_release {
                self.check_releases();
            }
            for (id, replica) in replicas {
                let state = Arc::clone(&replica.published().borrow().state);
                self.judge.check_replica(now, id, &state);
                if let Some(why) = replica.status().quarantined
                    && (self.rolled_back.is_empty() || !why.contains("no quorum confirms"))
                    && !self.rolled_back.contains(&id)
                {
                    self.judge.violated(now, &format!("n{id} is kept out although its disk is its own: {why}"));
                }
            }
        }
    }

    /// Lets time pass.
    pub fn run_for(&mut self, time: At) {
        let until = self.world.now + time;
        while self.world.now < until && self.goes_on() {
            self.step();
        }
    }

    /// Lets time pass until something holds. If that takes too long it is a violation.
    pub fn until(&mut self, what: &str, within: At, holds: impl FnMut(&mut Self) -> bool) {
        if !self.happens(within, holds) && self.goes_on() {
            self.judge.violated(self.world.now, &format!("not within {} s: {what}", within / SECOND));
        }
    }

    /// Lets time pass until the very step in which something holds, or until that takes too long.
    pub fn meets(&mut self, within: At, holds: impl Fn(&Self) -> bool) {
        let until = self.world.now + within;
        while self.goes_on() && self.world.now < until && !holds(self) {
            self.step();
        }
    }

    /// Lets time pass until something holds. Returns false if that takes too long.
    pub fn happens(&mut self, within: At, mut holds: impl FnMut(&mut Self) -> bool) -> bool {
        let until = self.world.now + within;
        while self.goes_on() {
            if self.world.now.is_multiple_of(5 * MS) && holds(self) {
                return true;
            }
            if self.world.now >= until {
                return false;
            }
            self.step();
        }
        false
    }

    /// Ends a host's process at once, or takes its power.
    pub fn crash(&mut self, id: usize, power: bool) {
        self.replicas.lock().expect("no holder of this lock panics").remove(&id);
        self.judge.gone(id);
        let seed = power.then(|| self.world.random.r#gen());
        self.world.machines[id].crash(self.world.now, seed);
        self.reboots.remove(&id);
    }

    /// Starts a host that is down.
    pub fn boot(&mut self, id: usize) {
        self.reboots.remove(&id);
        let disk = self.world.machines[id].host.disk();
        disk.break_syncs(None);
        if self.mutant == Some(Mutant::Sync) {
            disk.lie_about_syncs();
        }
        self.world.boot(id);
    }

    /// Starts a host again after a while.
    pub fn boot_after(&mut self, id: usize, after: At) {
        self.reboots.insert(id, self.world.now + after);
    }

    /// Cuts or restores one direction between two hosts.
    pub fn cut(&self, from: usize, to: usize, cut: bool) {
        self.world.net.link(from, to, |link| link.cut = cut);
    }

    /// Cuts or restores both directions between one host and others.
    pub fn isolate(&self, id: usize, others: impl IntoIterator<Item = usize>, cut: bool) {
        for other in others.into_iter().filter(|other| *other != id) {
            self.cut(id, other, cut);
            self.cut(other, id, cut);
        }
    }

    /// Returns a copy of everything that a voter has on its disk.
    #[must_use]
    pub fn back_up(&self, id: usize) -> (SimDisk, MemoryStore, TempDir) {
        let host = &self.world.machines[id].host;
        let copy = TempDir::new_in(self.dir.path()).expect("a directory");
        copy_dir(host.data(), copy.path());
        (host.disk().copy(), host.store().copy(), copy)
    }

    /// Puts the backup of a voter's disk in its place, while it is down.
    pub fn roll_back(&mut self, id: usize, (disk, store, files): (SimDisk, MemoryStore, TempDir)) {
        let host = Arc::clone(&self.world.machines[id].host);
        std::fs::remove_dir_all(host.data()).ok();
        copy_dir(files.path(), host.data());
        host.put_disk(disk, store);
        self.rolled_back.push(id);
        self.world.say(&format!("the disk of {} is one of before", host.name()));
    }

    /// Flips a bit in the last byte of `text`, wherever a voter's log holds it. The voter is replaced when the run
    /// heals.
    pub fn corrupt_log(&mut self, id: usize, text: &str) {
        let disk = self.world.machines[id].host.disk();
        for name in disk.list().unwrap_or_default() {
            let bytes = disk.bytes(&name);
            for (at, _) in bytes.windows(text.len()).enumerate().filter(|(_, found)| *found == text.as_bytes()) {
                disk.flip(&name, at + text.len() - 1, 2);
            }
        }
        self.rolled_back.push(id);
        self.world.say(&format!("a bit flips in the log of {id}"));
    }

    /// Declares that a voter differs from the others, so it may be quarantined.
    pub fn expect_divergence(&mut self, id: usize) {
        self.rolled_back.push(id);
    }

    /// Replaces a voter with a new node on an empty disk.
    pub fn replace(&mut self, id: usize, by: usize) {
        self.crash(id, true);
        let host = Arc::clone(&self.world.machines[id].host);
        std::fs::remove_dir_all(host.data()).ok();
        host.put_disk(SimDisk::default(), MemoryStore::default());
        self.rolled_back.retain(|other| *other != id);
        self.install_voter(id, Some(address(by)), true);
        self.world.say(&format!("{} starts with an empty disk", host.name()));
        self.boot(id);
    }
}

fn copy_dir(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).ok();
    for entry in std::fs::read_dir(from).into_iter().flatten().flatten() {
        let target = to.join(entry.file_name());
        if entry.path().is_dir() {
            copy_dir(&entry.path(), &target);
        } else {
            std::fs::copy(entry.path(), target).ok();
        }
    }
}
