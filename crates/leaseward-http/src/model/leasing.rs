//! Types for the leasing backend and the node measurements in the cluster status.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::{ClusterProblem, ClusterStatus};

/// The cluster's status, with its leasing backend.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct StatusReport {
    /// The summary.
    #[serde(flatten)]
    pub status: ClusterStatus,
    /// The current problems, the most urgent first. Older nodes leave them out, and have only `warnings`.
    #[serde(default)]
    pub problems: Vec<ClusterProblem>,
    /// The backend. Older nodes, which all use Raft, leave it out.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub leasing: Option<Leasing>,
    /// Measurements by node name. A node that is unreachable or runs an older release has no entry.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub node_stats: BTreeMap<String, NodeStats>,
    /// The cluster's feature level, which `node upgrade --finish` raises. Older nodes leave it out.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub feature_level: Option<u32>,
    /// After a restore: the time until clients get leases again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restore_wait: Option<super::Duration>,
}

/// A node's clock offset and disk sync time.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NodeStats {
    /// How far the node's wall clock is ahead of the leader's, in milliseconds. Absent if the leader's is unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub clock_offset_ms: Option<i64>,
    /// The 99th percentile of the node's last 256 disk syncs, in milliseconds. Absent before the first sync.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<f64>)]
    pub fsync_p99_ms: Option<serde_json::Number>,
}

/// Where the cluster keeps its log, as the responding node sees it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Leasing {
    /// `raft` or `postgres`.
    pub backend: String,
    /// How many voters must be up for the cluster to commit.
    pub voters_needed: usize,
    /// The database's URL, without the password.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub database: Option<String>,
    /// The schema of the cluster's tables.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub schema: Option<String>,
    /// Why the responding node cannot use the database.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<DatabaseProblem>,
    /// Every node that responds but cannot use the database, by name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub node_problems: BTreeMap<String, DatabaseProblem>,
    /// Settings that put commits or servers at risk.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// The longest database outage that never stops a server, in milliseconds. Absent while no machine is connected.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub survived_outage_ms: Option<u64>,
    /// The first expiry among the certificates that the connection to the database relies on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub certificate_expires: Option<super::Time>,
}

/// Why a node cannot use the leasing database.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DatabaseProblem {
    /// The error code, such as `LW0640`.
    pub code: String,
    /// The cause.
    pub detail: String,
}
