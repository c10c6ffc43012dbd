//! Assembles a simulated cluster, injects faults and checks the invariants after each step.

mod heal;
mod liveness;
mod operator;
mod placeable;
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
use leaseward_state::feature::{FEATURE_LEVEL, PREVIOUS_LEVEL};
use leaseward_state::machine::Cordon;
use leaseward_state::propose::Propose;
use leaseward_state::server::FenceLevel;
use rand::RngExt;
use tempfile::TempDir;

pub use self::operator::OperatorRequest;
use crate::chaos::count_fault;
use crate::checker::Checker;
use crate::clocks::{MS, SECOND, WorldTime};
use crate::host::{AT_NETWORK, Lost};
use crate::mutant::Mutant;
use crate::workload::pair::{Departure, Departures};
use crate::workload::{Workload, placement};
use crate::world::{World, address};
use crate::{agent, client, panics, voter};

/// The hosts and workloads of a scenario.
#[derive(Debug, Clone)]
pub struct Setup {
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
    /// How many servers have a file system of their own. Then the machines have watchdogs.
    pub mounts: usize,
    /// Leases that clients take.
    pub leases: usize,
    /// Registers that clients use.
    pub registers: usize,
    /// The time to live of every session.
    pub ttl: Duration,
    /// Clients hold a lease for a time between these.
    pub holds: (Duration, Duration),
    /// Whether clients keep renewing a lease until its session has ended.
    pub keeps_renewing: bool,
    /// The voters begin with a release that reads one feature level less.
    pub old_release: bool,
    /// The longest delay of an effect under a lease. With zero, clients send none.
    pub effect_delay_max: Duration,
    /// Optional workloads.
    pub workloads: &'static [Workload],
}

/// A simulated cluster and its checker.
pub struct Harness {
    /// The hosts.
    pub world: World,
    /// The checker of the invariants.
    pub checker: Checker,
    /// The hosts and workloads.
    pub setup: Setup,
    replicas: voter::Replicas,
    levels: voter::Levels,
    pub(crate) mutant: Option<Mutant>,
    requests: Arc<Mutex<VecDeque<OperatorRequest>>>,
    departures: Departures,
    /// When each crashed host restarts.
    reboots: BTreeMap<usize, WorldTime>,
    /// Voters whose disk went back in time.
    pub rolled_back: Vec<usize>,
    dir: TempDir,
}

impl Harness {
    /// Returns a harness in which the voters have formed a cluster, and all other hosts are starting.
    #[must_use]
    pub fn open(seed: u64, setup: Setup, mutant: Option<Mutant>, print: bool) -> Self {
        Mutant::begin(mutant);
        panics::install_hook();
        // Real files that are written in one go: where a sync costs nothing.
        let shm = Path::new("/dev/shm");
        let base = if shm.is_dir() { shm.to_owned() } else { std::env::temp_dir() };
        let dir = TempDir::with_prefix_in("leaseward-sim-", base).expect("a directory");
        // A host's log lines may name its files, so every run must use the same paths.
        std::env::set_current_dir(dir.path()).expect("it was just made");
        let named = |prefix: &str, count: usize| (0..count).map(|i| format!("{prefix}{i}")).collect::<Vec<_>>();
        let mut names = named("n", setup.voters);
        names.extend(named("m", setup.agents));
        names.extend(named("c", setup.clients));
        names.push("ops".into());
        let world = World::new(seed, &names, Path::new("."));
        if print {
            world.trace.print();
        }
        let checker = Checker::new(world.trace.clone());
        if mutant == Some(Mutant::Receiver) {
            checker.ignore_tokens();
        }
        if mutant == Some(Mutant::Clocks) {
            checker.make_strict();
        }
        let (replicas, requests, departures) = Default::default();
        let level = if setup.old_release { PREVIOUS_LEVEL } else { FEATURE_LEVEL };
        let levels = Arc::new(Mutex::new((0..setup.voters).map(|id| (id, level)).collect()));
        let (reboots, rolled_back) = Default::default();
        let mut harness =
            Self { world, checker, setup, replicas, levels, mutant, requests, departures, reboots, rolled_back, dir };
        harness.begin();
        harness
    }

    fn begin(&mut self) {
        for id in self.voters() {
            let first = (id > 0).then(|| address(0));
            self.install_voter(id, first, false);
            self.boot(id);
        }
        let count = if matches!(self.setup.backend, voter::Backend::RaftPair) { 1 } else { self.setup.voters };
        let all_vote = |harness: &mut Self| {
            let replica = harness.replica(0);
            replica
                .is_some_and(|replica| replica.status().membership.voters.last().is_some_and(|ids| ids.len() == count))
        };
        self.until("all vote", 60 * SECOND, all_vote);
        let voters: Vec<String> = self.voters().map(|id| address(id).to_string()).collect();
        self.start_operator(voters.clone());
        let servers: Vec<ServerName> =
            (0..self.setup.servers).filter_map(|i| ServerName::new(format!("s{i}")).ok()).collect();
        let servers = if self.has(Workload::Liveness) { Vec::new() } else { servers };
        let mounts: BTreeSet<ServerName> = servers.iter().take(self.setup.mounts).cloned().collect();
        let competes = self.has(Workload::Placement);
        for server in servers.iter().filter(|_| !competes).cloned() {
            // Only a machine that is reset has certainly nothing mounted any more.
            let mut spec = Box::new(self.server_spec(&server));
            if mounts.contains(&server) {
                spec.requires_fence = FenceLevel::F4;
            }
            self.submit(OperatorRequest::Write(Command::PutServer { server, spec, if_version: None }));
        }
        self.define_service(servers.clone());
        for id in self.agents() {
            self.install_agent(id, self.setup.ttl);
            self.world.boot(id);
        }
        let config = client::Config {
            voters,
            leases: (0..self.setup.leases).filter_map(|i| LeaseName::new(format!("l{i}")).ok()).collect(),
            ttl: self.setup.ttl,
            holds: self.setup.holds,
            effect_delay_max: self.setup.effect_delay_max,
            keeps_renewing: self.setup.keeps_renewing,
            workloads: self.setup.workloads,
            registers: (0..self.setup.registers).filter_map(|i| SetName::new(format!("r{i}")).ok()).collect(),
        };
        for id in self.clients() {
            self.world.install(id, client::program(config.clone(), self.checker.clone()));
            self.world.boot(id);
        }
        if competes || self.has(Workload::Liveness) {
            self.until("all machines are connected", 60 * SECOND, |harness| {
                harness.leader_state().is_some_and(|state| state.machines().count() == harness.setup.agents)
            });
            servers.into_iter().for_each(|server| self.submit(OperatorRequest::Write(placement::define(server))));
        }
        if self.has(Workload::Store) {
            self.define_store();
        }
        let servers = if self.has(Workload::Liveness) { 0 } else { self.all_servers() };
        self.until("servers run", 60 * SECOND, |harness| harness.checker.executing() == servers);
    }

    /// Sets the program of an agent's host, from its next start on.
    pub(crate) fn install_agent(&mut self, id: usize, ttl: Duration) {
        let config = agent::Config {
            voters: self.voters().map(|id| address(id).to_string()).collect(),
            ttl,
            shortens_ttl: ttl < self.setup.ttl,
            mounts: (0..self.setup.mounts).filter_map(|i| ServerName::new(format!("s{i}")).ok()).collect(),
            workloads: self.setup.workloads,
            mutant: self.mutant,
        };
        self.world.install(id, agent::program(config, self.checker.clone()));
    }

    fn install_voter(&mut self, id: usize, first: Option<SocketAddr>, replace: bool) {
        let (replicas, levels) = (Arc::clone(&self.replicas), Arc::clone(&self.levels));
        let (backend, tasks) = (self.setup.backend.clone(), self.voter_tasks());
        self.world.install(id, voter::program(first, replace, replicas, levels, self.mutant, tasks, backend));
    }

    /// Puts the newer release in the place of the older one.
    pub fn upgrade(&mut self, id: usize) {
        let loses_power = self.world.draw(0, 1) == 0;
        self.crash(id, loses_power);
        self.levels.lock().expect("no holder of this lock panics").insert(id, FEATURE_LEVEL);
        self.world.log(&format!("n{id} gets the newer release"));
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
            if state.feature_level() > level {
                let violation = format!("n{id} reads feature level {level}, and has met {}", state.feature_level());
                self.checker.violated(self.world.now, &violation);
            }
        }
    }

    /// Returns the voters' hosts.
    pub fn voters(&self) -> std::ops::Range<usize> {
        0..self.setup.voters
    }

    /// Returns the agents' hosts.
    pub fn agents(&self) -> std::ops::Range<usize> {
        let first = self.setup.voters;
        first..first + self.setup.agents
    }

    /// Returns the clients' hosts.
    pub fn clients(&self) -> std::ops::Range<usize> {
        let first = self.setup.voters + self.setup.agents;
        first..first + self.setup.clients
    }

    /// Returns the operator's host.
    #[must_use]
    pub fn ops(&self) -> usize {
        self.setup.voters + self.setup.agents + self.setup.clients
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
        let statuses = replicas.iter().map(|(id, replica)| (replica.status(), *id));
        statuses
            .filter(|(status, _)| status.leader == Some(status.node))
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
    pub fn all_voters_vote(&self) -> bool {
        let Some(status) = self.leader().and_then(|id| self.replica(id)).map(|replica| replica.status()) else {
            return false;
        };
        let running: BTreeSet<_> = self.voters().filter_map(|id| Some(self.replica(id)?.node())).collect();
        running.len() == self.setup.voters && status.membership.voters == [running]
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
    pub fn move_server(&mut self, to: &str) {
        if let (Ok(server), Ok(to)) = (ServerName::new("s0"), MachineName::new(to)) {
            self.submit(OperatorRequest::Write(Command::Move { server, to, rollback: false }));
        }
    }

    /// Has the operator end a machine's session, and keep new servers away from it.
    pub fn end_session_of(&mut self, id: usize) {
        let Ok(machine) = MachineName::new(self.world.machines[id].host.name()) else { return };
        let state = self.leader().and_then(|leader| self.replica(leader)).map(|replica| replica.published());
        let session = state.and_then(|published| published.borrow().state.machine(&machine)?.session);
        let cordon = Cordon { why: "it is odd".into(), drains: false, quarantine: false, until: None };
        self.submit(OperatorRequest::Write(Command::Cordon { machine, cordon: Some(cordon) }));
        if let Some(session) = session {
            self.submit(OperatorRequest::Write(Command::EndSession { session }));
        }
    }

    /// Queues a request for the operator, after the earlier ones.
    pub fn submit(&mut self, request: OperatorRequest) {
        self.requests.lock().expect("no holder of this lock panics").push_back(request);
    }

    /// Returns how far a host of a pair has come with its departure.
    pub(crate) fn departure(&self, id: usize) -> Option<Departure> {
        self.departures.lock().expect("no holder of this lock panics").get(&id).copied()
    }

    pub(crate) fn set_departure(&self, id: usize, departure: Departure) {
        self.departures.lock().expect("no holder of this lock panics").insert(id, departure);
    }

    /// Returns whether no invariant has been violated yet.
    #[must_use]
    pub fn is_passing(&self) -> bool {
        self.checker.violation().is_none()
    }

    /// Makes one step, and checks the invariants.
    pub fn step(&mut self) {
        self.world.step();
        let now = self.world.now;
        self.check_panics();
        for id in 0..self.world.machines.len() {
            if let Some(reason) = self.world.machines[id].host.take_exit_reason() {
                let host = Arc::clone(&self.world.machines[id].host);
                let lost = host.take_disk_crash();
                match (reason == AT_NETWORK, lost) {
                    (true, Some(Lost::Power)) => count_fault(&self.checker, "power losses at a write to the network"),
                    (true, _) => count_fault(&self.checker, "kills at a write to the network"),
                    (false, Some(Lost::Power)) => count_fault(&self.checker, "power losses at a disk operation"),
                    (false, Some(Lost::Process)) => count_fault(&self.checker, "kills at a disk operation"),
                    (false, None) => self.checker.count("processes that gave up"),
                }
                self.crash(id, lost == Some(Lost::Power));
                // A process may exit because its disk is full or fails, and for no other reason.
                let is_disk_error = ["LW0600", "LW0605"].iter().any(|code| reason.contains(code))
                    || reason.contains("LW0604") && self.rolled_back.contains(&id);
                if reason != AT_NETWORK && lost.is_none() && !is_disk_error {
                    self.checker.violated(now, &format!("{} ends by itself, or cannot start: {reason}", host.name()));
                }
                let after = self.world.draw(100, 2_000) * MS;
                self.reboots.insert(id, now + after);
            }
        }
        for id in self.agents() {
            if self.world.machines[id].host.is_reset() {
                self.world.log(&format!("the watchdog of {id} resets it"));
                self.crash(id, true);
                let after = self.world.draw(100, 2_000) * MS;
                self.boot_after(id, after);
            }
        }
        self.finish_hooks();
        let due: Vec<usize> = self.reboots.extract_if(.., |_, at| *at <= now).map(|(id, _)| id).collect();
        for id in due {
            self.boot(id);
        }
        self.check_invariants();
    }

    /// Checks for panics. A restart would otherwise hide them.
    pub fn check_panics(&self) {
        if let Some(violation) = panics::take() {
            self.checker.violated(self.world.now, &format!("something panicked: {violation}"));
        }
    }

    fn check_invariants(&mut self) {
        let now = self.world.now;
        self.checker.deliver_writes(now);
        self.checker.check_holders(now);
        self.checker.check_executions(now);
        self.check_workloads();
        for id in self.agents() {
            if let Some(violation) = self.world.machines[id].host.config_violation() {
                self.checker.violated(now, &violation);
            }
        }
        let replicas: Vec<(usize, Replica)> = {
            let replicas = self.replicas.lock().expect("no holder of this lock panics");
            replicas.iter().map(|(id, replica)| (*id, replica.clone())).collect()
        };
        for (id, replica) in &replicas {
            if let Some(term) = replica.leading() {
                self.checker.record_leader(now, term, *id);
            }
        }
        if now.is_multiple_of(100 * MS) {
            if let Some(replica) = self.leader().and_then(|id| self.replica(id)) {
                let state = Arc::clone(&replica.published().borrow().state);
                self.checker.check_contents(now, &state);
                self.checker.check_guarded(now, &state);
            }
            if self.setup.old_release {
                self.check_releases();
            }
            for (id, replica) in replicas {
                let state = Arc::clone(&replica.published().borrow().state);
                self.checker.check_replica(now, id, &state);
                if let Some(reason) = replica.status().quarantined
                    && (self.rolled_back.is_empty() || !reason.contains("no quorum confirms"))
                    && !self.rolled_back.contains(&id)
                {
                    self.checker.violated(now, &format!("n{id} is kept out although its disk is its own: {reason}"));
                }
            }
        }
    }

    /// Runs for this long.
    pub fn run_for(&mut self, time: WorldTime) {
        let until = self.world.now + time;
        while self.world.now < until && self.is_passing() {
            self.step();
        }
    }

    /// Runs until a condition holds. If that takes too long it is a violation.
    pub fn until(&mut self, description: &str, timeout: WorldTime, condition: impl FnMut(&mut Self) -> bool) {
        if !self.poll_until(timeout, condition) && self.is_passing() {
            self.checker.violated(self.world.now, &format!("not within {} s: {description}", timeout / SECOND));
        }
    }

    /// Runs until the exact step in which a condition holds, or until that takes too long.
    pub fn step_until(&mut self, timeout: WorldTime, condition: impl Fn(&Self) -> bool) {
        let until = self.world.now + timeout;
        while self.is_passing() && self.world.now < until && !condition(self) {
            self.step();
        }
    }

    /// Runs until a condition holds. Returns false if that takes too long.
    pub fn poll_until(&mut self, timeout: WorldTime, mut condition: impl FnMut(&mut Self) -> bool) -> bool {
        let until = self.world.now + timeout;
        while self.is_passing() {
            if self.world.now.is_multiple_of(5 * MS) && condition(self) {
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
    pub fn crash(&mut self, id: usize, loses_power: bool) {
        self.replicas.lock().expect("no holder of this lock panics").remove(&id);
        self.departures.lock().expect("no holder of this lock panics").remove(&id);
        self.checker.process_exited(id);
        self.checker.site(|site| {
            site.known_since.remove(&id);
            site.hooks.retain(|_, hook| hook.node != id || !loses_power);
        });
        let seed = loses_power.then(|| self.world.random.random());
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
    pub fn boot_after(&mut self, id: usize, after: WorldTime) {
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
        self.world.log(&format!("the disk of {} is one of before", host.name()));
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
        self.world.log(&format!("a bit flips in the log of {id}"));
    }

    /// Declares that a voter differs from the others, so it may be quarantined.
    pub fn expect_divergence(&mut self, id: usize) {
        self.rolled_back.push(id);
    }

    /// Replaces a voter with a new node on an empty disk.
    pub fn replace(&mut self, id: usize, via: usize) {
        self.crash(id, true);
        let host = Arc::clone(&self.world.machines[id].host);
        std::fs::remove_dir_all(host.data()).ok();
        host.put_disk(SimDisk::default(), MemoryStore::default());
        self.rolled_back.retain(|other| *other != id);
        self.install_voter(id, Some(address(via)), true);
        self.world.log(&format!("{} starts with an empty disk", host.name()));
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
