//! What a node reports about its scheduled backups. None of it is part of the state.

use serde::{Deserialize, Serialize};

use crate::failure::Failure;
use crate::{Revision, UnixMillis};

/// A node's scheduled backups.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BackupReport {
    /// The time between two backups. `None` if the node takes none.
    pub every_ms: Option<u64>,
    /// When the node started.
    pub since: UnixMillis,
    /// The directory of the files.
    pub dir: String,
    /// The finished backups, newest first.
    pub files: Vec<BackupFile>,
    /// Why the last attempt failed, until one succeeds.
    pub failure: Option<Failure>,
    /// Why the last run of the copy command failed, until one succeeds.
    pub copy_failure: Option<Failure>,
}

/// One scheduled backup.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BackupFile {
    /// The file's name.
    pub name: String,
    /// The file's size.
    pub bytes: u64,
    /// When it was taken. Zero if its header is damaged.
    pub at: UnixMillis,
    /// The cluster's generation at that time.
    pub generation: u16,
    /// The last revision in it.
    pub revision: Revision,
    /// Whether it includes the encrypted CA.
    pub has_ca: bool,
    /// Whether the copy command has succeeded for it.
    pub is_copied: bool,
}
