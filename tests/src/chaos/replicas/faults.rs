//! The faults of a replicated database, and their schedule, which depends only on the seed.

use rand::rngs::SmallRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};

use crate::recipes::replicas::{REDIS, Recipe};

/// A kind of fault. `tests/chaos.md` has the details.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// The primary's machine loses power.
    PowerPrimary,
    /// A replica's machine loses power.
    PowerReplica,
    /// All machines lose power.
    PowerAll,
    /// A machine is cut off from the others, but not from the client.
    Partition,
    /// One replica or both cannot reach the database's port.
    CutReplication,
    /// The primary is lost while one replica is behind.
    StaleReplica,
    /// The database is killed several times.
    Kill,
    /// The primary's database gets SIGSTOP.
    Freeze,
    /// A machine shuts down cleanly, and starts again.
    Reboot,
    /// An agent is stopped or killed, and started again.
    AgentRestart,
    /// The primary role is moved.
    Move,
    /// A machine is drained and resumed.
    Drain,
    /// The machines of both replicas are drained and resumed.
    DrainReplicas,
    /// A replica is promoted manually and written to, and then the primary is lost.
    Promote,
    /// The primary has no free connection.
    Connections,
    /// The database's disk is full.
    DiskFull,
    /// A load outruns the replication link.
    BulkLoad,
    /// A script keeps Redis busy, and is run again.
    SlowScript,
    /// All machines lose power while a transaction with 100 savepoints spans a checkpoint.
    Savepoints,
    /// A backend of the primary is killed several times.
    KillBackend,
    /// The primary is lost while replay is paused.
    PausedReplay,
    /// `max_connections` is raised on the primary alone, which is then lost.
    AlterSystem,
    /// Commits that wait for a standby take every connection, while the standbys restart.
    WaitingCommits,
    /// The primary is lost while the standbys have no free connection.
    CrowdedFailover,
    /// The primary role is moved while `archive_command` hangs.
    HangingArchive,
    /// The primary role is moved away from an idle replication slot.
    StaleSlot,
}

/// The faults of both databases.
const COMMON: [(&str, Fault); 17] = [
    ("power-primary", Fault::PowerPrimary),
    ("power-replica", Fault::PowerReplica),
    ("power-all", Fault::PowerAll),
    ("partition", Fault::Partition),
    ("cut-replication", Fault::CutReplication),
    ("stale-replica", Fault::StaleReplica),
    ("kill", Fault::Kill),
    ("freeze", Fault::Freeze),
    ("reboot", Fault::Reboot),
    ("agent-restart", Fault::AgentRestart),
    ("move", Fault::Move),
    ("drain", Fault::Drain),
    ("drain-replicas", Fault::DrainReplicas),
    ("promote", Fault::Promote),
    ("connections", Fault::Connections),
    ("disk-full", Fault::DiskFull),
    ("bulk-load", Fault::BulkLoad),
];

const REDIS_ONLY: [(&str, Fault); 1] = [("slow-script", Fault::SlowScript)];

const POSTGRESQL_ONLY: [(&str, Fault); 8] = [
    ("savepoints", Fault::Savepoints),
    ("kill-backend", Fault::KillBackend),
    ("paused-replay", Fault::PausedReplay),
    ("alter-system", Fault::AlterSystem),
    ("waiting-commits", Fault::WaitingCommits),
    ("crowded-failover", Fault::CrowdedFailover),
    ("hanging-archive", Fault::HangingArchive),
    ("stale-slot", Fault::StaleSlot),
];

impl Fault {
    /// Returns the faults of a database, with their names.
    pub fn for_recipe(recipe: Recipe) -> Vec<(&'static str, Self)> {
        [&COMMON[..], if recipe == REDIS { &REDIS_ONLY } else { &POSTGRESQL_ONLY }].concat()
    }

    pub(super) fn name(self) -> &'static str {
        let mut all = COMMON.iter().chain(&REDIS_ONLY).chain(&POSTGRESQL_ONLY);
        all.find(|(_, fault)| *fault == self).expect("every fault has a name").0
    }
}

/// Returns an endless series of rounds, each with every kind once. Each fault has a seed for its own choices.
pub(super) fn schedule(kinds: &[Fault], seed: u64) -> impl Iterator<Item = (Fault, u64)> {
    let mut random = SmallRng::seed_from_u64(seed);
    let round = move || {
        let mut round: Vec<_> = kinds.iter().map(|kind| (*kind, random.random_range(0..u64::MAX))).collect();
        round.shuffle(&mut random);
        round
    };
    std::iter::repeat_with(round).flatten()
}
