//! Instantiates openraft with Leaseward's types.

use std::fmt;

use super::async_runtime::Runtime;
use super::{Batch, BatchReplies, NodeId, NodeInfo, SnapshotFile};

openraft::declare_raft_types!(
    /// How openraft is instantiated.
    pub TypeConfig:
        D = Batch,
        R = BatchReplies,
        NodeId = NodeId,
        Node = NodeInfo,
        AsyncRuntime = Runtime,
);

/// The metrics that the core publishes.
pub type Metrics = openraft::RaftMetrics<TypeConfig>;

/// A term with its candidate or leader.
pub type LeaderId = openraft::impls::leader_id_adv::LeaderId<u64, NodeId>;

/// openraft's form of a log position.
pub type RaftLogId = openraft::LogId<LeaderId>;

/// openraft's form of a vote.
pub type RaftVote = openraft::Vote<LeaderId>;

/// openraft's form of a membership.
pub type RaftMembership = openraft::Membership<NodeId, NodeInfo>;

/// openraft's form of a membership with the entry that made it.
pub type RaftStoredMembership = openraft::StoredMembership<LeaderId, RaftMembership>;

/// openraft's form of an entry.
pub type RaftEntry = openraft::Entry<LeaderId, openraft::EntryPayload<Batch, RaftMembership>>;

/// A snapshot's file, with the position and the membership that it covers.
pub type RaftSnapshot = openraft::Snapshot<LeaderId, RaftMembership, SnapshotFile>;

/// For openraft's log lines. The commands may hold secrets.
impl fmt::Display for Batch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} commands", self.requests.len())
    }
}
