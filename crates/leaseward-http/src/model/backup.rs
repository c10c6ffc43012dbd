//! The scheduled backups of the nodes.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::text::{Duration, StringU64, Time};

/// The scheduled backups of all nodes that respond.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BackupSurvey {
    /// The revision of the responding node.
    pub revision: StringU64,
    /// The backups, newest first.
    pub items: Vec<ScheduledBackup>,
    /// The schedule of each node.
    pub nodes: Vec<NodeBackups>,
}

/// A backup file on a node's disk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ScheduledBackup {
    /// The file's name.
    pub name: String,
    /// The node that has it.
    pub node: String,
    /// Its path on that node.
    pub path: String,
    /// When it was taken. Absent if its header is damaged.
    pub made_at: Option<Time>,
    /// The cluster's generation at that time.
    pub generation: u16,
    /// The last revision in it.
    pub revision: StringU64,
    /// Its size.
    pub bytes: u64,
    /// Whether it includes the encrypted CA.
    pub has_ca: bool,
    /// Whether the node's copy command has succeeded for it.
    pub copied: bool,
}

/// A node's backup schedule.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NodeBackups {
    /// The node's name.
    pub name: String,
    /// Whether it responded. If not, its backups are not listed.
    pub up: bool,
    /// The time between its backups. Absent if it takes none.
    pub every: Option<Duration>,
    /// Why its last backup failed.
    pub failure: Option<String>,
    /// Why its last copy failed.
    pub copy_failure: Option<String>,
}
