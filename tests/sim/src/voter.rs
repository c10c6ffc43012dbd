//! A simulated voter that runs the real replica and the real failover controller.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use leaseward_failover::manager::NodeManager;
use leaseward_failover::master::{
    LeaderClock, {self},
};
use leaseward_raft::net::transport::Transport;
use leaseward_raft::postgres::DatabaseModel;
use leaseward_raft::runtime::clock::{GrantClock, KernelClock, Reading};
use leaseward_raft::{Replica, Settings, Start, StartOptions, Timing, VotingEligibility};
use leaseward_state::MachineName;
use leaseward_state::feature::FEATURE_LEVEL;
use leaseward_state::order::Order;
use tokio::sync::watch;

use crate::database::Route;
use crate::host::{Host, Program};
use crate::mutant::Mutant;

/// The replicas that run, by host.
pub type Replicas = Arc<Mutex<BTreeMap<usize, Replica>>>;

/// The feature level that the release on each host reads.
pub type Levels = Arc<Mutex<BTreeMap<usize, u32>>>;

/// Starts further tasks on a voter, once its replica is ready.
pub type Tasks = Arc<dyn Fn(&Arc<Host>, &Replica) + Send + Sync>;

/// How the voters keep the log.
#[derive(Debug, Clone)]
pub enum Backend {
    /// Raft with the `fast` timing profile.
    FastRaft,
    /// Raft with the default profile.
    Raft,
    /// A model of PostgreSQL, with the default profile.
    Database(DatabaseModel),
    /// Raft with the default profile, and the third voter as a witness.
    RaftWithWitness,
    /// Raft with the default profile, and a log that is never purged.
    RaftWithLongLog,
    /// Raft with the default profile, on two nodes that have the names of the first two machines.
    RaftPair,
}

/// The host of that witness.
pub const WITNESS: usize = 2;

/// Returns the settings of a voter whose release reads this feature level.
#[must_use]
pub fn settings(host: &Arc<Host>, feature_level: u32) -> Settings {
    let weak_host = Arc::downgrade(host);
    Settings {
        timing: Timing::fast(),
        transport: Transport::PlainAnywhere,
        segment_bytes: 64 << 10,
        // A run appends some tens of kilobytes: it has several snapshots, and purges its log.
        snapshot_after_bytes: 6 << 10,
        log_bytes_kept: 2 << 10,
        free_bytes_min: 0,
        feature_level,
        fatal: Arc::new(move |reason| {
            if let Some(host) = weak_host.upgrade() {
                host.die(reason);
            }
        }),
        ..Settings::new(host.name(), host.data(), host.address())
    }
}

/// Returns the program of a voter that begins a cluster, or joins that of `first`.
#[must_use]
pub fn program(
    first: Option<SocketAddr>,
    replace: bool,
    replicas: Replicas,
    levels: Levels,
    mutant: Option<Mutant>,
    tasks: Tasks,
    backend: Backend,
) -> Program {
    Arc::new(move |host| {
        let start = match first {
            None => Start::Bootstrap,
            Some(address) => Start::Join { addresses: vec![address.to_string()], replace },
        };
        let level = levels.lock().expect("no holder of this lock panics").get(&host.id()).copied();
        Box::pin(run(
            host,
            start,
            level.unwrap_or(FEATURE_LEVEL),
            Arc::clone(&replicas),
            mutant,
            Arc::clone(&tasks),
            backend.clone(),
        ))
    })
}

async fn run(
    host: Arc<Host>,
    start: Start,
    level: u32,
    replicas: Replicas,
    mutant: Option<Mutant>,
    tasks: Tasks,
    backend: Backend,
) {
    let mut settings = settings(&host, level);
    if !matches!(backend, Backend::FastRaft) {
        settings.timing = Timing::default();
    }
    if matches!(backend, Backend::RaftWithWitness) && host.id() == WITNESS {
        settings.standing = VotingEligibility::Witness;
    }
    if matches!(backend, Backend::RaftWithLongLog) {
        settings.snapshot_after_bytes = u64::MAX;
    }
    if matches!(backend, Backend::RaftPair) {
        settings.name = format!("m{}", host.id());
    }
    let mut options = StartOptions::default();
    if let Backend::Database(model) = backend {
        options.database = Some(model.through(Arc::new(Route(AssertUnwindSafe(Arc::clone(&host))))));
    }
    let replica = match Replica::start(settings, start, options).await {
        Ok(replica) => replica,
        Err(error) => return host.die(&format!("{}: {error}", error.code())),
    };
    replicas.lock().expect("no holder of this lock panics").insert(host.id(), replica.clone());
    replica.ready().await;
    let Some(leadership) = replica.leadership() else { return };
    tasks(&host, &replica);
    let mut published = replica.published();
    let (publish, states) = watch::channel(Arc::clone(&published.borrow_and_update().state));
    let internal = replica.internal();
    drop(replica);
    let follow = async move {
        while published.changed().await.is_ok() {
            publish.send_replace(Arc::clone(&published.borrow_and_update().state));
        }
    };
    let clock = MasterClock { start: KernelClock.now(), fast: mutant == Some(Mutant::Grace) };
    tokio::select! {
        biased;
        () = follow => {}
        () = master::run(internal, states, leadership, Hints, clock) => {}
    }
}

/// Like the failover controller's clock in a real voter.
struct MasterClock {
    start: Reading,
    /// A mutant: it says that every grace is over.
    fast: bool,
}

impl LeaderClock for MasterClock {
    fn now(&self) -> Duration {
        KernelClock.now().since(self.start) * if self.fast { 1_000 } else { 1 }
    }
}

/// Agents find their orders in their views.
struct Hints;

impl NodeManager for Hints {
    fn order(&self, _: &MachineName, _: &Order) {}
}
