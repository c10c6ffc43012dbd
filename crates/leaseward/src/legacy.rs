//! Released paths that an embedder does not need. They keep compiling, but rustdoc hides them.

#[doc(hidden)]
pub use leaseward_core::{
    Background, PreparedVersion, QuorumContent, Ready, RestartBackoff, backup, clock, cluster, config_watch, keeper,
    lease, limits, readiness, remote, voter,
};
