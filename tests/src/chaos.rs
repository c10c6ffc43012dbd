//! Chaos testing: the real binary runs on separate hosts under scheduled faults, while clients record a history.
//!
//! `nemesis` derives the schedule from a seed. `faults` injects and heals the faults, using `net` for links, `wall` for
//! wall clocks, `database` for PostgreSQL and `upgrade` for restarts.
//! The workloads are `keys`, `registers`, `publishes`, `lockset`, `servers`,
//! `services`, `timers` and `watchers`. `health` checks recovery, `exits` checks agent exits, [`crate::history`] checks
//! the history, and `report` prints the result. `peer` runs the lock-set workload against etcd. `tolerated` is a mode
//! of its own, in which no server may stop. So is `replicas`, which runs PostgreSQL or Redis under Leaseward.
//!
//! The schedule depends only on the seed. The history records each fault's target and times. All faults end before
//! recovery is required, and a run always cleans up. Root of a user namespace can run everything except faults that
//! need devices ([`left_out`]). Without any root, the run reports that it was skipped.

mod clients;
mod database;
mod exits;
mod faults;
mod health;
mod keys;
mod lockset;
pub mod nemesis;
mod net;
mod observer;
pub mod peer;
mod publishes;
mod registers;
pub mod replicas;
pub mod report;
mod servers;
mod services;
mod timers;
pub mod tolerated;
mod upgrade;
mod wall;
mod watchers;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use leaseward::client::Client;
use leaseward_raft::net::transport::Transport;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use serde_json::json;
use tokio::task::LocalSet;
use tokio::time::{Instant, sleep};

use crate::history::judge::{Expected, judge};
use crate::history::{History, Record, op};
use crate::hosts::outage::Timing;
use crate::hosts::{CLIENT, Hosts, Setup, is_installed};
use crate::stamps::boot_ns;
use crate::{SHORT_LOG, owns_machine, snapshots_installed};
use clients::Api;
use faults::Faults;
use nemesis::{Nemesis, schedule};
use report::Report;

/// The second host of clients. It can be cut off.
pub const OTHER_CLIENT: &str = "client2";

/// Bytes of a host's disk: enough for a log that is full of a run, and quickly filled up.
const DISK_BYTES: u64 = 640 << 20;

/// The cluster must recover within this time after the last fault.
pub const HEALED_WITHIN: Duration = Duration::from_secs(60);

/// Clients continue for this long after the last fault, so that delayed messages arrive.
const SETTLE_TIME: Duration = Duration::from_secs(3);

/// Time to live of leases here.
const TTL: Duration = Duration::from_secs(1);

/// A client workload.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Workload {
    /// Reads, compare-and-set and transactions on two config sets, and watchers of them.
    Registers,
    /// Versions of a tree under idempotency keys, and readers of each member's disk.
    Publishes,
    /// Jepsen's lock-set: the resource does not check tokens.
    Unguarded,
    /// The same with careless clients and a resource that refuses smaller tokens.
    Guarded,
    /// Servers that stamp the time while they execute, as do a service that moves between them and a timer.
    Servers,
    /// Transactions, leases and watches through the etcd API.
    Keys,
}

/// All of them, by name.
pub const WORKLOADS: [(&str, Workload); 6] = [
    ("registers", Workload::Registers),
    ("publishes", Workload::Publishes),
    ("unguarded", Workload::Unguarded),
    ("guarded", Workload::Guarded),
    ("servers", Workload::Servers),
    ("keys", Workload::Keys),
];

/// The parameters of a run.
#[derive(Debug, Clone)]
pub struct Plan {
    /// Hosts with an agent each: up to five.
    pub hosts: usize,
    /// Whether the backend is PostgreSQL instead of Raft.
    pub with_database: bool,
    /// Decides the schedule.
    pub seed: u64,
    /// How long faults are injected.
    pub duration: Duration,
    /// The kinds of fault to inject.
    pub nemeses: Vec<Nemesis>,
    /// The maximum number of concurrent faults.
    pub overlap: usize,
    /// The workloads that clients run.
    pub workloads: Vec<Workload>,
    /// Where the history and, of a run with anomalies, the logs are kept.
    pub out: PathBuf,
    /// The binary to begin with, if the agents are upgraded meanwhile ([`Nemesis::Upgrade`]).
    pub previous: Option<PathBuf>,
}

impl Plan {
    /// Returns whether the cluster starts at the newest feature level.
    fn has_current_features(&self) -> bool {
        self.previous.is_none()
    }

    /// Returns the command that reproduces the run: the same faults at the same times, given the same build.
    #[must_use]
    pub fn repro_command(&self) -> String {
        let nemeses: Vec<&str> = self.nemeses.iter().map(|nemesis| nemesis.name()).collect();
        let name =
            |workload| WORKLOADS.iter().find(|(_, candidate)| candidate == workload).map_or("?", |(name, _)| name);
        let workloads: Vec<&str> = self.workloads.iter().map(name).collect();
        let previous = self.previous.as_ref().map(|path| format!(" --previous {}", path.display()));
        format!(
            "cargo xtask chaos{} --nemesis {} --workload {} --for {}s --seed {} --hosts {} --overlap {}{}{}",
            if self.with_database { " --backend postgres" } else { "" },
            nemeses.join(","),
            workloads.join(","),
            self.duration.as_secs(),
            self.seed,
            self.hosts,
            self.overlap,
            previous.unwrap_or_default(),
            if cfg!(debug_assertions) { " --debug" } else { "" }
        )
    }
}

/// The context that all clients share.
#[derive(Debug, Clone)]
struct ClientContext {
    history: History,
    apis: Vec<std::net::SocketAddr>,
    peers: Vec<String>,
    seed: u64,
    clients: Arc<AtomicU32>,
    /// Clients that still write what watchers must see.
    writing: Arc<AtomicU32>,
    should_stop: Arc<AtomicBool>,
}

impl ClientContext {
    /// Returns a number that no other client has.
    fn next_client(&self) -> u32 {
        self.clients.fetch_add(1, Ordering::Relaxed)
    }

    fn should_stop(&self) -> bool {
        self.should_stop.load(Ordering::Relaxed)
    }

    /// Returns whether all writers have finished, so that a read now sees the final state.
    fn writers_finished(&self) -> bool {
        self.should_stop() && self.writing.load(Ordering::Acquire) == 0
    }

    /// Lets a client write until it has ended.
    fn writes<W: Future<Output = ()>>(&self, work: W) -> impl Future<Output = ()> + use<W> {
        let writing = Arc::clone(&self.writing);
        writing.fetch_add(1, Ordering::AcqRel);
        async move {
            work.await;
            writing.fetch_sub(1, Ordering::AcqRel);
        }
    }

    /// Returns a client of the HTTP API that begins at this node.
    fn api(&self, first: usize) -> Api {
        Api::new(self.apis.clone(), first)
    }

    /// Returns a client of the library that begins at this node.
    fn client(&self, first: usize) -> Client {
        let mut peers = self.peers.clone();
        let count = peers.len();
        peers.rotate_left(first % count);
        Client::new(peers, Transport::PlainAnywhere)
    }
}

/// Runs a plan. Returns `None`, and prints why, if it cannot run here.
///
/// # Panics
/// If the cluster cannot be started; whatever is wrong later is in the report.
pub async fn run(plan: &Plan) -> Option<Report> {
    if let Some(missing) = missing() {
        println!("left out: needs {missing}");
        return None;
    }
    std::fs::create_dir_all(&plan.out).expect("a directory for the history");
    let mut setup = Setup { count: plan.hosts, more_clients: vec![OTHER_CLIENT], ..Setup::default() };
    // These runs check safety beyond the tolerated faults. Short times let each fault cause elections and expiries.
    setup.timing = Timing { profile: "fast", ttl: "1s".to_owned() };
    setup.disk_bytes = Some(DISK_BYTES);
    setup.wall_clocks = true;
    setup.with_database = plan.with_database;
    setup.boot_clocks = (0..plan.hosts).map(|host| boot_clock(plan.seed, host)).collect();
    setup.binary = plan.previous.clone();
    setup.with_etcd = plan.workloads.contains(&Workload::Keys);
    // On narrow links, that traffic would leave the other workloads nothing to check.
    let fills_log = plan.workloads == [Workload::Keys];
    setup.more_settings = if fills_log { SHORT_LOG } else { "" };
    let mut hosts = Hosts::set_up(setup).await?;
    let history = History::create(&plan.out.join(format!("history-{}.jsonl", plan.seed))).expect("a history");
    let should_stop = Arc::<AtomicBool>::default();
    let context = ClientContext {
        history: history.clone(),
        apis: hosts.all_apis(),
        peers: hosts.all_peers(),
        seed: plan.seed,
        clients: Arc::new(AtomicU32::new(1)),
        writing: Arc::default(),
        should_stop: Arc::clone(&should_stop),
    };
    // Whatever happens to this future, clients must not outlive the hosts.
    let _stop_on_drop = StopOnDrop(Arc::clone(&should_stop));
    prepare(&hosts, plan);
    let initial_snapshots = snapshots_installed(&hosts.dir().join("log"));
    let servers = plan.workloads.contains(&Workload::Servers).then(|| {
        let mut stampers = servers::define(&hosts);
        stampers.extend(plan.has_current_features().then(|| services::define(&hosts)));
        stampers
    });
    let ticker = (servers.is_some() && plan.has_current_features()).then(|| timers::Ticker::define(&hosts));
    let readers = plan.workloads.contains(&Workload::Publishes).then(|| publishes::readers(&context, &hosts));
    let resources = lockset::resources();
    let keys = keys::Shared::new(hosts.all_etcd(), fills_log);
    let threads =
        [CLIENT, OTHER_CLIENT].map(|host| clients_of(&context, plan, &hosts, host, &resources, Arc::clone(&keys)));

    let faults = Faults::new(&mut hosts, history.clone());
    let planned = schedule(plan.seed, &plan.nemeses, plan.hosts, plan.duration, plan.overlap);
    faults.run_schedule(&planned, plan.duration, plan.overlap).await;
    let mut exits = faults.exits.take();
    let (clocks_verified, clock_mismatches) = (faults.clocks_verified.get(), faults.clock_mismatches.take());
    let (shims_hit, upgraded) = (faults.shims_hit.get(), faults.upgraded.get());
    let (ended, healing) = (boot_ns(), Instant::now());
    sleep(SETTLE_TIME).await;
    // Earlier successes do not show that the cluster recovered from the last fault.
    let stuck =
        until_workloads_progress(plan, &history, (&mut hosts, &mut exits), ended, healing + HEALED_WITHIN).await;
    let head = plan.workloads.contains(&Workload::Publishes).then_some(publishes::SET);
    // Nothing new is published, so that every member can reach the newest version.
    should_stop.store(true, Ordering::Relaxed);
    for thread in threads {
        // Not on this thread, which must stay free to handle a request to stop.
        let ended = tokio::task::spawn_blocking(move || thread.join());
        ended.await.expect("it does not panic").expect("clients do not panic");
    }
    let mut problems =
        health::until_healthy(&mut hosts, servers.as_deref(), head, &mut exits, healing + HEALED_WITHIN).await;
    let healed_after = healing.elapsed();
    let (upgraded, unfinished) = match plan.nemeses.contains(&Nemesis::Upgrade) {
        true => upgrade::finish(&hosts, upgraded),
        false => (None, Vec::new()),
    };
    if let Some(readers) = readers {
        readers.stop();
    }
    for server in servers.iter().flatten() {
        servers::record_instances(&server.name, &server.stamps, &history);
    }
    if let Some(ticker) = ticker {
        // The schedule follows the majority's wall clock, so several wrong clocks may skip runs by design.
        // With a database, one suffices while the other nodes are silent. A fault that was retried counts twice.
        let is_step = |record: &&Record| record.op == op::FAULT && record.object == Nemesis::WallClock.name();
        if history.records().iter().filter(is_step).count() <= usize::from(!plan.with_database) {
            (0..plan.hosts).for_each(|host| hosts.wall_clock(host).set(0, 0));
            problems.extend(ticker.lost_runs().await);
        }
        servers::record_instances(timers::NAME, &ticker.stamps, &history);
    }
    lockset::record_final(&resources, &history);

    let records = history.records();
    let expected = Expected {
        members: if head.is_some() { hosts.names().iter().map(ToString::to_string).collect() } else { Vec::new() },
        healed: head.map(str::to_owned),
    };
    let mut report = Report::new(plan, &records, judge(&records, &expected));
    report.history = history.path().to_owned();
    let (expected, unexpected) = exits.all();
    let idle = [report::missed(&planned, &records), report::idle(&plan.workloads, &records, 0)].concat();
    report.problems = [problems, stuck, clock_mismatches, unexpected, unfinished, idle].concat();
    report.not_planned =
        plan.nemeses.iter().filter(|kind| planned.iter().all(|fault| fault.nemesis != **kind)).copied().collect();
    report.clocks_verified = clocks_verified;
    report.shims_hit = shims_hit;
    report.snapshots = snapshots_installed(&hosts.dir().join("log")) - initial_snapshots;
    report.upgraded = upgraded;
    report.healed_after = healed_after;
    report.spontaneous_exits = expected;
    if !report.passed() {
        if let Some(database) = hosts.database() {
            std::fs::copy(database.server.lock().await.path("log"), hosts.dir().join("log/database.log")).ok();
        }
        report.keep_logs(&hosts.dir().join("log"));
    }
    Some(report)
}

/// Waits until each workload has completed an operation that began after the last fault, at `since`. Returns the
/// workloads that did not.
async fn until_workloads_progress(
    plan: &Plan,
    history: &History,
    (hosts, exits): (&mut Hosts, &mut exits::AgentExits),
    since: u64,
    deadline: Instant,
) -> Vec<String> {
    loop {
        (0..hosts.names().len()).for_each(|host| exits.restart_exited(hosts, host));
        let stuck = report::idle(&plan.workloads, &history.records(), since);
        if stuck.is_empty() || Instant::now() > deadline {
            return stuck.into_iter().map(|stuck| format!("after the last fault {stuck}")).collect();
        }
        sleep(Duration::from_millis(500)).await;
    }
}

/// Returns a missing tool that fault injection needs.
#[must_use]
pub fn missing() -> Option<&'static str> {
    if !crate::is_root() {
        return Some("root, if only of a user namespace");
    }
    if owns_machine() && !Path::new("/dev/loop-control").exists() {
        return Some("loop devices");
    }
    ["nft", "tc", "fsfreeze", "mkfs.ext4"].into_iter().find(|program| !is_installed(program))
}

/// Returns why something cannot be broken here while clients do this, though hosts can be made.
#[must_use]
pub fn left_out(nemesis: Nemesis, workloads: &[Workload]) -> Option<&'static str> {
    let needs = match nemesis {
        Nemesis::KillShims | Nemesis::PauseShims => {
            return (!workloads.contains(&Workload::Servers)).then_some("the workload servers");
        }
        Nemesis::Latency => "root of the machine: device nodes of a macvtap",
        Nemesis::DiskStall | Nemesis::LostFsync => "root of the machine: loop devices",
        _ => return None,
    };
    (!owns_machine()).then_some(needs)
}

/// Returns a host's boot clock at its start, in seconds: up to four months, because machines have different uptimes.
fn boot_clock(seed: u64, host: usize) -> i64 {
    let mut random = SmallRng::seed_from_u64(seed ^ (host as u64) << 56);
    if random.random_bool(0.5) { random.random_range(5..300) } else { random.random_range(300..10_000_000) }
}

/// Stops the clients of a cancelled run.
struct StopOnDrop(Arc<AtomicBool>);

impl Drop for StopOnDrop {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Repeated losses must not quarantine a machine, which other tests cover.
fn prepare(hosts: &Hosts, plan: &Plan) {
    hosts.must(&["policy", "set", "quarantine_losses=0", "poison_after=0", "brake=0s", "voter_silence=20s"]);
    for set in registers::SETS.iter().chain([&publishes::SET]) {
        let retention = "keep_versions=1000";
        match *set == publishes::SET {
            true => hosts.must(&["config", "policy", set, retention]),
            // These sets have no members: they serve as registers.
            false => hosts.must(&["config", "policy", set, "members={ nobody = \"x\" }", retention]),
        };
    }
    let start = Record::begin("start", 0, "harness", &plan.repro_command(), boot_ns());
    println!("cluster of {} is up; {}", hosts.names().len(), json!({ "seed": plan.seed, "at": start.invoke }));
}

/// Starts the clients of one host as tasks of one thread. They continue until the run ends.
fn clients_of(
    context: &ClientContext,
    plan: &Plan,
    hosts: &Hosts,
    host: &'static str,
    resources: &lockset::Resources,
    keys: Arc<keys::Shared>,
) -> JoinHandle<()> {
    let (context, workloads, resources) = (context.clone(), plan.workloads.clone(), resources.clone());
    let first = if host == CLIENT { 0 } else { 1 };
    let moves_service = host == CLIENT && plan.has_current_features();
    hosts.network().spawn(host, move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        let local = LocalSet::new();
        for workload in workloads {
            match workload {
                Workload::Registers => {
                    local.spawn_local(watchers::watch(context.clone(), host, first));
                    for i in 0..3 {
                        local.spawn_local(context.writes(registers::work(context.clone(), host, first + i)));
                    }
                }
                Workload::Publishes => {
                    local.spawn_local(context.writes(publishes::publish(context.clone(), host, first)));
                    if first == 0 {
                        local.spawn_local(watchers::watch(context.clone(), "publishes", 2));
                    }
                }
                Workload::Unguarded | Workload::Guarded => {
                    let guarded = workload == Workload::Guarded;
                    for i in 0..2 {
                        let service = lockset::Ours::new(context.client(first + 2 * i), TTL);
                        let worker = lockset::Worker::new(&context, &resources, guarded, host, TTL);
                        local.spawn_local(worker.work(service));
                    }
                }
                Workload::Servers if moves_service => {
                    local.spawn_local(services::keep_moving(context.clone()));
                }
                Workload::Servers => {}
                Workload::Keys => keys::start(&local, &context, &keys, host, first),
            }
        }
        runtime.block_on(local);
    })
}
