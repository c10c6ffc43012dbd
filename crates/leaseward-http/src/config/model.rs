//! Types for config sets, their versions and their members.

pub(crate) mod rollout;

use std::collections::BTreeMap;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use leaseward_state::config::{Manifest, ManifestEntry, ManifestNode};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use self::rollout::{PinView, RolloutView};
use super::spec::SetPolicy;
use crate::model::{ActionOutcome, Duration, StringU64, Time};

/// A config set.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ConfigSet {
    /// The set's name.
    #[schema(example = "app")]
    pub name: String,
    /// The number of the newest version.
    pub version: u64,
    /// The newest version, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub newest: Option<ConfigVersion>,
    /// Number of retained versions.
    pub versions_kept: u64,
    /// Number of members that have the newest version.
    pub in_sync: u64,
    /// Number of members.
    pub members: u64,
    /// The set's policy.
    pub policy: SetPolicy,
    /// The policy's version, or 0 if no policy was ever set.
    pub policy_version: u64,
    /// The rollout in progress, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rollout: Option<RolloutView>,
    /// Active pins.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pins: Vec<PinView>,
    /// The most recent versions that were rolled back during rollout, in ascending order.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub taken_back: Vec<RolledBackVersion>,
    /// The revision at which the object was created.
    pub created: StringU64,
    /// The revision at which the object was last modified.
    pub modified: StringU64,
}

/// A version that was rolled back during its rollout. The next version restores the previous content.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = TakenBack)]
pub struct RolledBackVersion {
    /// The version.
    pub version: u64,
    /// The reason for the rollback.
    pub why: String,
}

/// A page of config sets, sorted by name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ConfigSetList {
    /// The revision to watch from.
    pub revision: StringU64,
    /// The sets.
    pub items: Vec<ConfigSet>,
    /// The `page` value for the next page, if there is one.
    pub next_page: Option<String>,
}

/// An immutable version of a config set.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ConfigVersion {
    /// The set.
    pub set: String,
    /// The version number, starting at 1.
    pub version: u64,
    /// The version that this one is based on, or 0 if none.
    pub parent: u64,
    /// The digest of the manifest.
    pub manifest: String,
    /// Number of regular files.
    pub files: u64,
    /// Total size of the regular files, in bytes.
    pub bytes: u64,
    /// The version's author.
    pub author: String,
    /// A description of the change.
    pub message: String,
    /// Publication time.
    pub at: Time,
    /// The revision at which the version was committed.
    pub revision: StringU64,
}

/// Versions of a set, newest first.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ConfigVersionList {
    /// The revision that the list reflects.
    pub revision: StringU64,
    /// The versions.
    pub items: Vec<ConfigVersion>,
    /// The `page` value for the next page, if there is one.
    pub next_page: Option<String>,
}

/// A version and its file listing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ManifestListing {
    /// The version.
    pub version: ConfigVersion,
    /// The entries, sorted by path.
    pub entries: Vec<FileEntry>,
}

/// The type of a file entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum FileKind {
    /// A directory.
    Directory,
    /// A regular file.
    File,
    /// A symbolic link.
    Symlink,
}

/// A file, directory or symbolic link in a version.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct FileEntry {
    /// The path, relative to the set's root.
    pub path: String,
    /// The entry's type.
    pub kind: FileKind,
    /// Permission bits, octal.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(example = "644")]
    pub mode: Option<String>,
    /// The size of a file, in bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size: Option<u64>,
    /// The blake3 hash of a file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub digest: Option<String>,
    /// The target of a symbolic link.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target: Option<String>,
    /// A file's extended attributes, with base64 values. Present if the version preserves them; empty if the file has
    /// none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(example = json!({ "user.origin": "bTE=" }))]
    pub xattrs: Option<BTreeMap<String, String>>,
}

/// A request to publish a version whose blobs are already uploaded.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Publish {
    /// The version that must be the newest. 0: the set must not exist. Default: no check.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub parent: Option<u64>,
    /// The digest of the encoded manifest, in hexadecimal.
    pub manifest: String,
    /// The version's author.
    #[serde(default)]
    pub author: String,
    /// A description of the change.
    #[serde(default)]
    pub message: String,
    /// The version's size, for a dry run without uploaded content. Otherwise the size comes from the manifest.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size: Option<PublishSize>,
}

/// The size of a version that has not been uploaded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PublishSize {
    /// Number of regular files.
    pub files: u64,
    /// Total size of the regular files, in bytes.
    pub bytes: u64,
}

/// A request to publish an old version's content as a new version.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Rollback {
    /// The version to roll back to.
    #[serde(deserialize_with = "crate::model::number::version")]
    pub to: u64,
    /// The author of the change.
    #[serde(default)]
    pub author: String,
    /// A description of the change.
    #[serde(default)]
    pub message: String,
}

/// A member's sync state for a config set.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum SyncPhase {
    /// The member has an older version, or never reported.
    Behind,
    /// The member is downloading missing content.
    Fetching,
    /// A version is on disk but not yet live.
    OnDisk,
    /// The desired version is live.
    Applied,
    /// The member rejected a version and keeps the previous one.
    Rejected,
    /// The member's files were modified outside Leaseward.
    Drifted,
    /// The member is leaving the load balancer before applying a version.
    Draining,
    /// An operator disabled sync on the member.
    Disabled,
}

impl SyncPhase {
    /// Returns the phase's JSON value.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Behind => "behind",
            Self::Fetching => "fetching",
            Self::OnDisk => "on_disk",
            Self::Applied => "applied",
            Self::Rejected => "rejected",
            Self::Drifted => "drifted",
            Self::Draining => "draining",
            Self::Disabled => "disabled",
        }
    }
}

/// A member's sync status for a config set.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MemberSync {
    /// The member.
    pub machine: String,
    /// Whether the agent's session is open.
    pub connected: bool,
    /// The version that is live on the member, or 0 if none.
    pub applied: u64,
    /// The sync state.
    pub phase: SyncPhase,
    /// The desired version. Omitted if the member is to keep its current files.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wanted: Option<u64>,
    /// Whether the member is pinned.
    #[serde(default)]
    pub pinned: bool,
    /// The pin in effect. A pin without `machine` applies to all members.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pin: Option<PinView>,
    /// The long-running hook in progress on the member, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub running: Option<RunningStep>,
    /// The version that the member is fetching, has on disk or rejected.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<u64>,
    /// Bytes fetched so far.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub done: Option<u64>,
    /// Total bytes to fetch, or 0 while unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub total: Option<u64>,
    /// Estimated time to finish fetching, at the average rate so far.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub eta: Option<Duration>,
    /// The reason for a rejection, a summary of drift, why the member is behind despite having the desired version
    /// number, or that it has applied the version in another directory than the other members.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub why: Option<String>,
    /// The first few drifted paths.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub paths: Vec<String>,
    /// Time of the last report, if any.
    pub at: Option<Time>,
}

/// A config hook that is running on a member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RunningStep {
    /// `check`, before the version is live, or `reload`, after.
    pub what: String,
    /// The program and its arguments.
    pub command: String,
    /// Start time.
    pub since: Time,
    /// Elapsed time, by the responding node's clock.
    #[schema(value_type = String, example = "40s")]
    pub lasting: Duration,
    /// Time after which the hook is killed.
    #[schema(value_type = String, example = "1m")]
    pub timeout: Duration,
}

/// The sync status of a program that watches a file. A program is not a member, so nothing waits for it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ProgramSync {
    /// The program's self-reported name.
    pub name: String,
    /// The program's session. The program is listed only while the session is open.
    pub session: StringU64,
    /// The file, by its path in the set.
    pub file: String,
    /// The version in use, or 0 if none.
    pub applied: u64,
    /// The sync state: `behind`, `applied` or `rejected`.
    pub phase: SyncPhase,
    /// The rejected version, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<u64>,
    /// The reason for the rejection.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub why: Option<String>,
    /// Time of the report.
    pub at: Time,
}

/// A page of a set's members, sorted by name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MemberSyncList {
    /// The revision to watch from.
    pub revision: StringU64,
    /// The set's newest version.
    pub version: u64,
    /// The rollout in progress, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rollout: Option<RolloutView>,
    /// The members: machines that have the labels that the set requires.
    pub items: Vec<MemberSync>,
    /// Programs that watch files of the set, sorted by session. Only on the first page.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub programs: Vec<ProgramSync>,
    /// With the parameter `version`, the outcome of publishing it. Only on the first page.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub outcome: Option<ActionOutcome>,
    /// The `page` value for the next page, if there is one.
    pub next_page: Option<String>,
}

/// A list of blob digests.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct MissingBlobs {
    /// blake3 hashes in hexadecimal.
    pub digests: Vec<String>,
}

/// A request to apply file changes as one new version.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ChangeFiles {
    /// The base version, which must be the newest. 0: the set must have no version. Default: the newest.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub parent: Option<u64>,
    /// The changes, applied in order.
    pub changes: Vec<FileChange>,
    /// The author of the change.
    #[serde(default)]
    pub author: String,
    /// A description of the change.
    #[serde(default)]
    pub message: String,
}

/// A change to one file.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct FileChange {
    /// The path, relative to the set's root. Missing parent directories are created.
    pub path: String,
    /// The new content, as text.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub content: Option<String>,
    /// The new content, in base64.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub base64: Option<String>,
    /// The new content, as an uploaded blob.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub blob: Option<BlobName>,
    /// Makes the path a symbolic link to this target.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target: Option<String>,
    /// Permission bits, in octal. Default: unchanged, or 644 for a new file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mode: Option<String>,
    /// Removes the path and everything below it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub remove: bool,
}

/// A reference to an uploaded blob of at most 256 KiB.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BlobName {
    /// The blob's blake3 hash, in hexadecimal.
    pub digest: String,
    /// The blob's size, in bytes.
    pub size: u32,
}

/// The differences between two versions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ConfigDiff {
    /// The set.
    pub set: String,
    /// The older version, or 0 for an empty tree.
    pub from: u64,
    /// The newer version.
    pub to: u64,
    /// The paths that differ, ascending.
    pub files: Vec<FileDiff>,
}

/// How a path differs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum FileDiffKind {
    /// The path was added.
    Added,
    /// The path was removed.
    Removed,
    /// The content, mode, type or extended attributes changed.
    Changed,
}

/// A path that differs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct FileDiff {
    /// The path.
    pub path: String,
    /// The type of change.
    pub kind: FileDiffKind,
    /// The entry in the older version.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub old: Option<FileEntry>,
    /// The entry in the newer version.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub new: Option<FileEntry>,
    /// Whether either version has the path inside an owner-only directory. If so, clients should not show its content
    /// unprompted.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub in_private_directory: bool,
}

/// A request to publish the files on a member's disk as a new version.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct AdoptFiles {
    /// The member.
    pub machine: String,
    /// The version that must be the newest. Default: the version that the member last reported as live.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub parent: Option<u64>,
    /// The author of the change.
    #[serde(default)]
    pub author: String,
    /// A description of the change.
    #[serde(default)]
    pub message: String,
    /// Allows adopting a tree without files, which removes the set's files from every member.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub may_be_empty: bool,
}

/// Returns the paths of a tree as the API shows them.
#[must_use]
pub fn entries(tree: &Manifest) -> Vec<FileEntry> {
    tree.entries.iter().map(|found| entry(tree, found)).collect()
}

/// Returns a path of a tree as the API shows it.
pub(crate) fn entry(tree: &Manifest, entry: &ManifestEntry) -> FileEntry {
    let mut out = FileEntry {
        path: entry.path.clone(),
        kind: FileKind::Directory,
        mode: None,
        size: None,
        digest: None,
        target: None,
        xattrs: None,
    };
    match &entry.node {
        ManifestNode::Directory { mode } => out.mode = Some(format!("{mode:o}")),
        ManifestNode::File { mode, size, digest, .. } => {
            out.kind = FileKind::File;
            out.mode = Some(format!("{mode:o}"));
            out.size = Some(*size);
            out.digest = Some(digest.to_string());
            let xattrs = tree.xattrs_of(&entry.path);
            out.xattrs = xattrs.map(|xattrs| {
                xattrs.iter().map(|(name, value)| (name.clone(), BASE64_STANDARD.encode(value))).collect()
            });
        }
        ManifestNode::Symlink { target } => {
            out.kind = FileKind::Symlink;
            out.target = Some(target.clone());
        }
    }
    out
}
