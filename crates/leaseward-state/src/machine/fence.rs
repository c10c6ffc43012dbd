//! The runs of fence hooks. The leader records a run before it starts the hook, and ends it once the hook has.
//!
//! Invariants:
//! - No run begins against a machine that has come back, unless its reset is due.
//! - No server is assigned to a machine that has a run, because the hook may be about to switch it off.

pub(crate) mod query;

use crate::doc::document;
use crate::feature::FENCE_RUNS;
use crate::token::ClusterMillis;

document! {
    /// The fence hooks that run against one machine.
    pub struct FenceRun {
        /// When the last of them exceeds its timeout.
        pub until: ClusterMillis = since FENCE_RUNS,
        /// The same for those of earlier leaders, which the current one cannot stop.
        pub inherited_until: ClusterMillis = since FENCE_RUNS,
        /// The term of the leader that began the latest.
        pub term: u64 = since FENCE_RUNS,
    }
}
