//! Types for the cluster status, as shown by `leaseward status`, and for nodes.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::{Duration, StringU64, Time};

/// The overall health of the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Health {
    /// The cluster is healthy.
    Ok,
    /// The cluster works but needs attention.
    Degraded,
    /// Nothing can be committed.
    Down,
}

/// A summary of the cluster's status.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ClusterStatus {
    /// The cluster's id, in hexadecimal.
    pub cluster: String,
    /// Overall health.
    pub health: Health,
    /// A one-sentence summary of the health.
    pub sentence: String,
    /// The leader's name.
    pub leader: Option<String>,
    /// The Raft term of the responding node.
    pub term: u64,
    /// The revision that the counts reflect.
    pub revision: StringU64,
    /// Voters, sorted by ID.
    pub voters: Vec<Node>,
    /// Non-voting nodes (standbys and learners), sorted by ID.
    pub learners: Vec<Node>,
    /// Number of machines by state: `connected`, `lost`, `cordoned`.
    pub machines: BTreeMap<String, u64>,
    /// Number of leases by state.
    pub leases: BTreeMap<String, u64>,
    /// Number of open sessions.
    pub sessions: u64,
    /// Number of servers by phase.
    pub servers: BTreeMap<String, u64>,
    /// Number of config sets.
    pub sets: u64,
    /// Members of config sets that have the newest version, out of all that ever reported.
    pub in_sync: Count,
    /// The text of each problem.
    pub warnings: Vec<String>,
}

/// Something that is wrong with the cluster now.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ClusterProblem {
    /// Its identity, which stays the same while it lasts. Notifications have it as `problem`.
    #[schema(example = "server_down:server/pay")]
    pub id: String,
    /// Its kind. Later releases may add kinds.
    #[schema(example = "server_down")]
    pub kind: String,
    /// What has the problem.
    #[schema(example = "server/pay")]
    pub object: String,
    /// The node, machine or replica, if the object can have this problem in several places.
    pub place: Option<String>,
    /// `critical`, `warning` or `info`.
    pub severity: String,
    /// When it began.
    pub since: Time,
    /// What is wrong, for a person.
    pub text: String,
    /// The command to run next.
    #[schema(example = "leaseward explain server/pay")]
    pub next: String,
}

/// A count out of a total.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Count {
    /// The count.
    pub of: u64,
    /// The total.
    pub all: u64,
}

/// A node's role in Raft.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum NodeRole {
    /// The current leader.
    Leader,
    /// A voting follower.
    Voter,
    /// A non-voter that can replace a lost voter.
    Standby,
    /// A node that never votes.
    Learner,
}

/// A node that stores the log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Node {
    /// The node's ID. Each data directory gets a new one.
    pub id: u64,
    /// The node's name.
    pub name: String,
    /// The node's role.
    pub role: NodeRole,
    /// Whether the node is a witness, which votes but avoids leading, and runs no servers.
    #[serde(default)]
    pub witness: bool,
    /// Whether the node responded to the status probe and is in service.
    pub up: bool,
    /// Number of log entries behind the leader. Null if the node or the leader did not respond.
    pub lag: Option<u64>,
    /// Index of the last applied log entry.
    pub applied: Option<u64>,
    /// The node's Leaseward version.
    pub version: Option<String>,
    /// The highest feature level that the node supports.
    pub feature_level: Option<u32>,
    /// The reason, if the node is out of service: quarantined, removed, diverged, failed or still opening its data.
    pub quarantined: Option<String>,
    /// The response of a different node that was found at this node's address, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub instead: Option<String>,
    /// Whether the node's disk is too full for config content and proposals.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub disk_full: bool,
    /// Whether the node lacks content of a config version older than ten seconds, or has not scanned its store since it
    /// started.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lacks_content: bool,
    /// The address for peer connections.
    pub peer_address: String,
    /// The address of the HTTP API.
    pub api_address: String,
    /// Response time of the status probe.
    pub answered_in: Option<Duration>,
}

/// A page of nodes, sorted by ID.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NodeList {
    /// The revision of the responding node.
    pub revision: StringU64,
    /// The nodes.
    pub items: Vec<Node>,
    /// The `page` value for the next page, if there is one.
    #[serde(default)]
    pub next_page: Option<String>,
}

/// A request to replace a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ReplaceNode {
    /// The ID of the replacement, which must not be a voter yet.
    pub with: u64,
}

/// A request to transfer leadership.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Transfer {
    /// The ID of the target voter. Default: the best candidate.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<u64>,
}
