//! What a voter shares with the leader part of every capability.

use std::path::PathBuf;
use std::sync::Arc;

use leaseward_raft::Replica;
use leaseward_state::{State, Term};
use tokio::sync::watch;

use crate::content::QuorumContent;

/// A node that may lead. Leader loops run on every such node, and act only while `reign` holds a term.
pub(crate) struct LeaderContext {
    pub(crate) replica: Replica,
    pub(crate) content: QuorumContent,
    /// The state. Changes to leases and sessions alone do not update it.
    pub(crate) states: watch::Receiver<Arc<State>>,
    /// The term in which this node leads, once it has applied its log.
    pub(crate) reign: watch::Receiver<Option<Term>>,
    /// The node's data directory.
    pub(crate) data: PathBuf,
}
