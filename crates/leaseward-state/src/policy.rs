//! The cluster policy: the operator's limits on failover, voters and storage, and maintenance mode.
//!
//! Invariant: a policy only restrains the leader and bounds what is stored. It never weakens a lease or a fence.

pub(crate) mod apply;
pub(crate) mod history;
pub(crate) mod query;

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::name::MachineName;
use crate::table::{Single, Table};
use crate::token::UnixMillis;

pub use history::{HistoryLimits, KeyHistory, SetKeyHistory};
pub use query::{history_limits, key_history};

/// The default of [`Policy::voters_min`]. [`Policy::default`] has 1, from which the logs of older clusters start.
pub const VOTERS_MIN_DEFAULT: u32 = 3;

/// A period without automatic moves or restarts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pause {
    /// The reason.
    pub why: String,
    /// When it ends, by the leader's wall clock, with whose steps it moves. `None`: when an operator ends it.
    pub until: Option<UnixMillis>,
}

/// The cluster-wide policy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Policy {
    /// The policy's version, from 1, or 0 if none was ever set.
    pub version: u64,
    /// For servers that name no candidates: machines that may run them, best first. Empty: every machine, by load.
    pub candidates: Vec<MachineName>,
    /// How many servers may be starting at once in the cluster.
    pub concurrent_starts: u32,
    /// If more than this percentage of the machines, and more than two, are lost at once, the leader suspects a
    /// network fault and delays failover.
    pub brake_percent: u32,
    /// The length of that delay, in milliseconds.
    pub brake_ms: u64,
    /// Unplanned losses within `quarantine_window_ms` after which a machine is quarantined. 0 disables quarantine.
    pub quarantine_losses: u32,
    /// The window of `quarantine_losses`, in milliseconds.
    pub quarantine_window_ms: u64,
    /// The length of a quarantine, in milliseconds.
    pub quarantine_ms: u64,
    /// A server is marked as failed once this many machines in a row were lost soon after starting it. 0 disables
    /// this.
    pub poison_after: u32,
    /// How soon after a placement a loss counts for `poison_after`, in milliseconds.
    pub poison_within_ms: u64,
    /// Nodes that vote, at most; odd.
    pub voters_max: u32,
    /// The fewest voters, lost ones included, that autopilot shrinks to; odd. With 1, the cluster runs down to a
    /// single node, whose disk may hold the only copy of acknowledged writes. With 3, it stops before that.
    pub voters_min: u32,
    /// A voter that is unreachable for this many milliseconds is lost.
    pub voter_silence_ms: u64,
    /// Bytes that all kept versions of all config sets may have together, each version counted whole, whatever it
    /// shares with others; 0: as many as the disks hold.
    pub config_bytes_max: u64,
    /// Nothing is moved or restarted, and no voter is replaced.
    pub maintenance: Option<Pause>,
}

impl Default for Policy {
    fn default() -> Self {
        Self {
            version: 0,
            candidates: Vec::new(),
            concurrent_starts: 8,
            brake_percent: 30,
            brake_ms: 3_000,
            quarantine_losses: 3,
            quarantine_window_ms: 60 * 60_000,
            quarantine_ms: 2 * 60 * 60_000,
            poison_after: 3,
            poison_within_ms: 60_000,
            voters_max: 5,
            voters_min: 1,
            voter_silence_ms: 30_000,
            config_bytes_max: 0,
            maintenance: None,
        }
    }
}

/// The cluster's policy and the origin of its defaults.
#[derive(Debug, Clone, Default)]
pub(crate) struct ClusterPolicy {
    current: Single<Policy>,
    /// The feature level at which the cluster was created. Not recorded below level 16.
    initial_level: Table<(), u32>,
    key_history: Table<(), Arc<history::KeyHistory>>,
}
