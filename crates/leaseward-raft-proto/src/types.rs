//! The type parameters of openraft, and the node types that other crates use instead of openraft's.

#[cfg(feature = "server")]
mod async_runtime;
#[cfg(feature = "server")]
mod type_config;

use std::path::PathBuf;

use leaseward_state::{ClusterMillis, Reply, Request, Revision, UnixMillis};
use serde::{Deserialize, Serialize};

#[cfg(feature = "server")]
pub use self::type_config::{
    LeaderId, Metrics, RaftEntry, RaftLogId, RaftMembership, RaftSnapshot, RaftStoredMembership, RaftVote, TypeConfig,
};

/// A node ID: the index of a committed entry. Each data directory gets a new one, and none is reused.
pub type NodeId = u64;

/// A node's membership record.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeInfo {
    /// The node's name. A replacement may have the name of the node that it replaces.
    pub name: String,
    /// The address of its peer port, for nodes and clients.
    pub peer_address: String,
    /// The address of its HTTP API.
    pub api_address: String,
    /// Whether it may vote.
    pub standing: VotingEligibility,
    /// The node that it is to replace.
    pub replaces: Option<NodeId>,
}

/// Whether a node may vote. Autopilot chooses an odd number of voters among the eligible nodes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum VotingEligibility {
    /// Eligible to vote.
    #[default]
    Voter,
    /// Votes once there are three nodes, but hands over the leadership. It runs no servers, so its machine can be small.
    Witness,
    /// Never votes. It keeps a full replica for reads and backups.
    Learner,
}

/// The commands of one log entry. Each is one revision.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Batch {
    /// The proposer's wall clock, for timestamps.
    pub at: UnixMillis,
    /// The proposer's cluster time (`cluster_time.rs`).
    pub elapsed: ClusterMillis,
    /// The commands, in the order in which they are applied.
    pub requests: Vec<Request>,
}

/// The replies to the commands of one entry.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BatchReplies {
    /// One for each command, with the revision that made it.
    pub replies: Vec<(Revision, Reply)>,
}

/// A complete snapshot on disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SnapshotFile {
    /// The path of the snapshot file.
    pub path: PathBuf,
    /// The file's size in bytes.
    pub size: u64,
}
