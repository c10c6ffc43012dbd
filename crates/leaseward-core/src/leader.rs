//! What a voter shares with the leader part of every capability.

use std::path::PathBuf;
use std::sync::Arc;

use leaseward_raft::Replica;
use leaseward_state::machine::{HostConflict, host_conflicts};
use leaseward_state::{MachineName, State, Term};
use tokio::sync::watch;

use crate::content::QuorumContent;
use crate::limits::CLAIM_REPORTED_FOR;

/// A node that may lead. Leader loops run on every such node, and act only while `leadership` holds a term.
pub(crate) struct LeaderContext {
    pub(crate) replica: Replica,
    pub(crate) content: QuorumContent,
    /// The state. Changes to leases and sessions alone do not update it.
    pub(crate) states: watch::Receiver<Arc<State>>,
    /// The term in which this node leads, once it has applied its log.
    pub(crate) leadership: watch::Receiver<Option<Term>>,
    /// The node's data directory.
    pub(crate) data: PathBuf,
}

/// Returns the machines for whose names a new host is waiting.
pub(crate) fn awaited_names<'a>(replica: &Replica, state: &'a State) -> Vec<&'a MachineName> {
    let is_recent =
        |kind| matches!(kind, HostConflict::Waiting(at, revision) if replica.age_of(at, revision) < CLAIM_REPORTED_FOR);
    host_conflicts(state).filter(|(_, conflict)| is_recent(*conflict)).map(|(name, _)| name).collect()
}
