//! Config sets: versioned, content-addressed trees of files.
//!
//! Invariants:
//! - Version numbers only grow, and a version never changes.
//! - A quorum of voters durably holds every blob of a committed version, or the version's delta and its base. The
//!   publisher ensures this before it proposes, because the state machine cannot check it.
//!
//! The content itself and the members' disks are handled by `leaseward-sync`.
//!
//! The main path through `config/`:
//! 1. `spec.rs` defines the policy by which members install a set.
//! 2. `command.rs` describes a version to publish.
//! 3. `apply.rs` checks the version and adds it to the set (`set.rs`).
//! 4. `apply/rollout.rs` starts, advances or rolls back its rollout.
//! 5. `query.rs` decides which version each member should have.
//! 6. `apply.rs` records the members' reports, and `apply/program.rs` those of programs.
//!
//! `inputs.rs` gives templates the cluster's machines, servers, services and keys.

pub(crate) mod apply;
pub(crate) mod command;
pub mod delta;
mod directory;
pub mod exposure;
pub(crate) mod extension;
pub mod hook;
pub(crate) mod inputs;
pub mod links;
pub(crate) mod places;
pub(crate) mod poll;
pub mod program;
mod query;
mod records;
pub mod render_inputs;
pub mod rollout;
pub(crate) mod set;
pub mod spec;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use self::program::ProgramSync;
use self::set::{ConfigSet, ForgottenSet, MemberReport};
use crate::failure::Failure;
use crate::limits::{PATH_BYTES_MAX, PATH_PART_BYTES_MAX};
use crate::name::{MachineName, SetName};
use crate::table::Table;
use crate::token::{Revision, SessionId, UnixMillis};

/// The blake3 hash of a blob, which is its key in the content store.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Digest(pub [u8; 32]);

impl Digest {
    /// Parses a hexadecimal digest. Returns `None` if `text` is not one.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let bytes = text.as_bytes();
        if bytes.len() != 64 {
            return None;
        }
        let (mut out, mut combined) = ([0; 32], 0);
        for (byte, pair) in out.iter_mut().zip(bytes.as_chunks::<2>().0) {
            let (high, low) = (HEX_VALUES[usize::from(pair[0])], HEX_VALUES[usize::from(pair[1])]);
            combined |= high | low;
            *byte = high << 4 | low;
        }
        (combined < NOT_HEX).then_some(Self(out))
    }

    /// Returns the canonical form: lower-case hexadecimal digits.
    #[must_use]
    pub fn hex(self) -> DigestHex {
        let mut text = [0; 64];
        for (pair, byte) in text.as_chunks_mut().0.iter_mut().zip(self.0) {
            *pair = PAIRS[usize::from(byte)];
        }
        DigestHex(text)
    }
}

impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.hex().as_str())
    }
}

/// Marks a byte in [`HEX_VALUES`] that is not a hexadecimal digit.
const NOT_HEX: u8 = 16;

/// The value of each byte as a hexadecimal digit, in either case. The table avoids a branch per digit, because every
/// member parses the manifest, which has a digest for each file and chunk.
const HEX_VALUES: [u8; 256] = {
    let (mut values, mut nibble) = ([NOT_HEX; 256], 0);
    while nibble < 16 {
        values[b"0123456789abcdef"[nibble] as usize] = nibble as u8;
        values[b"0123456789ABCDEF"[nibble] as usize] = nibble as u8;
        nibble += 1;
    }
    values
};

/// The two hexadecimal digits of each byte.
const PAIRS: [[u8; 2]; 256] = {
    let (mut pairs, mut byte) = ([[0; 2]; 256], 0);
    while byte < 256 {
        pairs[byte] = [b"0123456789abcdef"[byte >> 4], b"0123456789abcdef"[byte & 15]];
        byte += 1;
    }
    pairs
};

/// The 64 digits of a digest. A manifest has one for each file and chunk, so they bypass `std::fmt` for speed.
#[derive(Debug, Clone, Copy)]
pub struct DigestHex([u8; 64]);

impl DigestHex {
    /// Returns the digits.
    #[must_use]
    pub fn as_str(&self) -> &str {
        // The buffer contains only ASCII digits.
        std::str::from_utf8(&self.0).unwrap_or_default()
    }

    /// Returns the digits as bytes.
    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

impl fmt::Debug for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// Everything that one version of a set puts on a disk, in ascending order of paths.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    /// Ascending paths, so that equal trees have equal bytes.
    pub entries: Vec<ManifestEntry>,
    /// The extended attributes of files that have some, by path; `None`: members leave attributes alone.
    pub xattrs: Option<BTreeMap<String, Xattrs>>,
}

/// Extended attributes of one file: names that begin with `user.`, and their values.
pub type Xattrs = BTreeMap<String, Vec<u8>>;

static NO_XATTRS: Xattrs = Xattrs::new();

/// One path of a tree.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ManifestEntry {
    /// Relative to the target directory, with `/` between the parts.
    pub path: String,
    /// The file, directory or link at this path.
    pub node: ManifestNode,
}

/// A file, directory or link in a tree.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ManifestNode {
    /// A directory with its permission bits.
    Directory {
        /// Permission bits, without type.
        mode: u32,
    },
    /// A regular file.
    File {
        /// Permission bits, without type.
        mode: u32,
        /// Its length in bytes.
        size: u64,
        /// The hash of its whole content.
        digest: Digest,
        /// The blobs that make it up, in order.
        chunks: Vec<Chunk>,
    },
    /// A symbolic link that stays inside the tree.
    Symlink {
        /// What it points to, as written.
        target: String,
    },
}

impl ManifestNode {
    /// Returns whether this is a file that is not world-readable, or a directory that is not world-searchable.
    #[must_use]
    pub fn is_private(&self) -> bool {
        match self {
            Self::File { mode, .. } => mode & 0o004 == 0,
            Self::Directory { mode } => mode & 0o001 == 0,
            Self::Symlink { .. } => false,
        }
    }

    /// Returns the blobs that make up a file, in order; none if it is no file.
    #[must_use]
    pub fn chunks(&self) -> &[Chunk] {
        match self {
            Self::File { chunks, .. } => chunks,
            Self::Directory { .. } | Self::Symlink { .. } => &[],
        }
    }
}

/// A chunk of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Chunk {
    /// The hash of its plain bytes.
    pub digest: Digest,
    /// Its plain length in bytes.
    pub size: u32,
}

/// The error for a path that is not allowed in a tree.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{path}` cannot be in a config set: {why}")]
pub struct BadPath {
    /// The rejected path.
    pub path: String,
    /// The rule it breaks.
    pub why: &'static str,
}

/// Returns whether `path` stays inside the target directory when it is written there.
///
/// # Errors
/// [`BadPath`] for an empty or absolute path, an empty part, `.`, `..`, a NUL byte, or overlong parts.
pub fn check_path(path: &str) -> Result<(), BadPath> {
    let refuse = |why| Err(BadPath { path: path.chars().take(256).collect(), why });
    if path.is_empty() {
        return refuse("the path is empty");
    }
    if path.len() > PATH_BYTES_MAX {
        return refuse("the path is longer than 4095 bytes");
    }
    if path.starts_with('/') {
        return refuse("the path is absolute");
    }
    if path.contains('\0') {
        return refuse("the path contains a NUL byte");
    }
    path.split('/').try_for_each(check_part).or_else(refuse)
}

/// Validates one path component.
fn check_part(part: &str) -> Result<(), &'static str> {
    match part {
        "" => Err("a path component is empty"),
        "." | ".." => Err("`.` and `..` are not allowed as path components"),
        _ if part.len() > PATH_PART_BYTES_MAX => Err("a path component is longer than 255 bytes"),
        _ => Ok(()),
    }
}

/// Returns whether a link at `path` with this `target` stays inside the tree.
///
/// # Errors
/// [`BadPath`] if the target is absolute, empty, or climbs above the top of the tree.
pub fn check_link(path: &str, target: &str) -> Result<(), BadPath> {
    let refuse = |why| Err(BadPath { path: path.to_owned(), why });
    if target.is_empty() || target.starts_with('/') || target.contains('\0') || target.len() > PATH_BYTES_MAX {
        return refuse("its link target must be relative and not empty (the policy links=any allows absolute links)");
    }
    let mut depth = path.split('/').count() - 1;
    for part in target.split('/') {
        match part {
            "" | "." => {}
            ".." if depth == 0 => {
                return refuse("its link target leads out of the tree (the policy links=any allows that)");
            }
            ".." => depth -= 1,
            _ => depth += 1,
        }
    }
    Ok(())
}

impl Manifest {
    /// Returns the entry at a path. The paths must be sorted, as [`Manifest::check`] requires.
    #[must_use]
    pub fn entry(&self, path: &str) -> Option<&ManifestEntry> {
        let index = self.entries.binary_search_by(|entry| entry.path.as_str().cmp(path)).ok()?;
        Some(&self.entries[index])
    }

    /// Returns whether every path is legal, in ascending order, named once and below a directory of the tree.
    ///
    /// # Errors
    /// [`BadPath`] with the first path that is not.
    pub fn check(&self) -> Result<(), BadPath> {
        self.check_with(links::Links::Inside)
    }

    /// As [`Manifest::check`], with this rule for links.
    ///
    /// # Errors
    /// As [`Manifest::check`].
    pub fn check_with(&self, links: links::Links) -> Result<(), BadPath> {
        let mut directories = std::collections::BTreeSet::new();
        let mut last: Option<&str> = None;
        // Adjacent entries usually share a directory.
        let mut last_parent = None;

        for entry in &self.entries {
            let path = entry.path.as_str();
            let parent = path.rsplit_once('/');
            let is_in_tree =
                parent.is_none_or(|(parent, _)| last_parent == Some(parent) || directories.contains(parent));
            match parent {
                // The parent was already checked as an earlier entry.
                Some((parent, part))
                    if is_in_tree
                        && path.len() <= PATH_BYTES_MAX
                        && !part.contains('\0')
                        && check_part(part).is_ok() =>
                {
                    last_parent = Some(parent);
                }
                _ => check_path(path)?,
            }

            let refuse = |why| Err(BadPath { path: path.to_owned(), why });
            if last.is_some_and(|last| last >= path) {
                return refuse("paths must be sorted and unique");
            }
            last = Some(path);
            if !is_in_tree {
                return refuse("its parent directory is not in the tree");
            }

            match &entry.node {
                ManifestNode::Directory { mode } => {
                    directories.insert(path);
                    if mode & !0o777 != 0 {
                        return refuse("setuid, setgid and sticky bits are not supported");
                    }
                }
                ManifestNode::File { mode, size, chunks, .. } => {
                    if mode & !0o777 != 0 {
                        return refuse("setuid, setgid and sticky bits are not supported");
                    }
                    if chunks.iter().map(|chunk| u64::from(chunk.size)).sum::<u64>() != *size {
                        return refuse("its chunks do not add up to its size");
                    }
                }
                ManifestNode::Symlink { target } => links.check(path, target)?,
            }
        }
        Ok(())
    }

    /// Returns which attributes the file at `path` should have, and no others; `None` if they are left alone.
    #[must_use]
    pub fn xattrs_of(&self, path: &str) -> Option<&Xattrs> {
        self.xattrs.as_ref().map(|all| all.get(path).unwrap_or(&NO_XATTRS))
    }

    /// Returns the chunks of all files, in path order. Files with equal content have the same chunks.
    pub fn chunks(&self) -> impl Iterator<Item = Chunk> + Clone {
        self.entries.iter().flat_map(|entry| entry.node.chunks()).copied()
    }

    /// Returns the distinct digests of all chunks.
    #[must_use]
    pub fn chunk_names(&self) -> BTreeSet<Digest> {
        self.chunks().map(|chunk| chunk.digest).collect()
    }

    /// Returns the number of regular files and their bytes together.
    #[must_use]
    pub fn totals(&self) -> (u64, u64) {
        self.entries.iter().fold((0, 0), |(files, bytes), entry| match &entry.node {
            ManifestNode::File { size, .. } => (files + 1, bytes + size),
            _ => (files, bytes),
        })
    }
}

/// One committed version of a set. It never changes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Version {
    /// The version number within the set, from 1.
    pub number: u64,
    /// The version it was made from; 0 if none.
    pub parent: u64,
    /// The blob that holds its encoded [`Manifest`].
    pub manifest: Digest,
    /// Regular files in it.
    pub files: u64,
    /// Bytes of the regular files.
    pub bytes: u64,
    /// The author.
    pub author: String,
    /// The author's description of the change.
    pub message: String,
    /// When, by the proposer's clock.
    pub at: UnixMillis,
    /// The entry that committed it.
    pub revision: Revision,
    /// The delta from an older version, if it is small. It is deleted with this version.
    pub delta: Option<delta::InlineDelta>,
}

/// A member's sync progress for a set.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberSync {
    /// The newest version that is live on its disk; 0 if none.
    pub applied: u64,
    /// The sync status.
    pub state: SyncState,
    /// The entry that reported it.
    pub reported: Revision,
    /// When it was reported, by the proposer's clock.
    pub at: UnixMillis,
}

/// A file that was modified outside Leaseward.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DriftedPath {
    /// Relative to the set's directory.
    pub path: String,
    /// What is different: `missing`, `extra`, `content`, `mode`, `owner`, `xattr`; and who changed it, if known
    /// (`content by alice as root with vim`).
    pub what: String,
    /// The file's current owner.
    pub owner: Option<u32>,
    /// When it was changed last, by the member's clock.
    pub at: Option<UnixMillis>,
}

impl DriftedPath {
    /// The prefix of [`Self::what`] for a missing path. Machines of all releases depend on this exact word.
    pub const MISSING: &str = "missing";
}

impl fmt::Display for DriftedPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let path = if self.path.is_empty() { "the whole directory" } else { &self.path };
        write!(f, "{path} ({}", self.what)?;
        if let Some(owner) = self.owner {
            write!(f, ", owned by user {owner}")?;
        }
        f.write_str(")")
    }
}

/// A member's sync status for a set, as the monitor shows it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SyncState {
    /// The member knows of a newer version than it has.
    Behind,
    /// The member fetches missing content, then writes the changed files. The counters restart for the second phase.
    Fetching {
        /// The version it fetches.
        version: u64,
        /// Bytes received so far.
        done: u64,
        /// Bytes that were missing at the start; 0 while unknown.
        total: u64,
        /// The elapsed time, in milliseconds.
        elapsed_ms: u64,
    },
    /// The version is fully staged on the member's disk, and not yet live.
    OnDisk {
        /// The version that is on disk.
        version: u64,
    },
    /// The member has the latest version that it knows of.
    Applied,
    /// The member rejected a version and keeps the old one.
    Rejected {
        /// The rejected version.
        version: u64,
        /// The reason, for the operator.
        why: Failure,
    },
    /// The member's files were modified outside Leaseward.
    Drifted {
        /// The first few drifted paths.
        paths: Vec<DriftedPath>,
        /// The total number of drifted paths.
        all: u64,
    },
    /// The member drains from its load balancer before it applies the version.
    Draining,
    /// An operator disabled the member.
    Disabled,
    /// A slow hook of the set is still running.
    Running {
        /// The version for which the hook runs.
        version: u64,
        /// The hook.
        step: SetStep,
        /// The program and its arguments.
        command: String,
        /// The elapsed time, in milliseconds.
        elapsed_ms: u64,
        /// The time after which the hook is killed, in milliseconds.
        timeout_ms: u64,
    },
}

/// A hook of a set. Stored by position, so new variants go at the end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum SetStep {
    /// Validates the complete version before it goes live.
    Check,
    /// Makes the application load the version once it is live.
    Reload,
}

impl SyncState {
    /// Returns whether the set's whole directory is gone from the member.
    #[must_use]
    pub fn is_gone(&self) -> bool {
        let is_root_missing =
            |drifted: &DriftedPath| drifted.path.is_empty() && drifted.what.starts_with(DriftedPath::MISSING);
        matches!(self, Self::Drifted { paths, .. } if paths.iter().any(is_root_missing))
    }

    /// Returns whether `other` differs only in the progress of a fetch.
    #[must_use]
    pub fn is_like(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Fetching { version: ours, .. }, Self::Fetching { version: theirs, .. }) => ours == theirs,
            (ours, theirs) => ours == theirs,
        }
    }
}

pub use directory::check_directory;
pub use extension::SetExtension;
pub use inputs::poll::{InputsPoll, InputsView};
pub use inputs::{InputReads, KeysFault, MachineInput, PlacedInput, TableReads, TemplateInputs};
pub use places::{ReportPlaces, SetPlaces};
pub use poll::EarlierVersionPoll;

/// The config sets, and the reports of their members and watchers.
#[derive(Debug, Clone, Default)]
pub(crate) struct Config {
    sets: Sets,
    extensions: Table<SetName, Arc<SetExtension>>,
    rights: Table<(SetName, Digest), Arc<inputs::PublisherRights>>,
    removed: Table<SetName, ForgottenSet>,
    syncs: Table<(SetName, MachineName), MemberReport>,
    programs: Table<SessionId, Arc<ProgramSync>>,
    places: Table<MachineName, Arc<places::SetPlaces>>,
    /// The bytes of all retained versions, each counted whole. Not stored.
    bytes: u64,
}

/// A set contains its versions, but each version has a record of its own.
#[derive(Debug, Clone, Default)]
struct Sets {
    all: Table<SetName, ConfigSet>,
    changed_versions: Vec<(SetName, u64)>,
}

impl Config {
    pub(crate) fn is_watcher(&self, session: SessionId) -> bool {
        self.programs.contains_key(&session)
    }

    fn count_bytes(&mut self) {
        self.bytes = self.sets.all.values().map(ConfigSet::bytes).sum();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_that_escape_the_tree_are_refused() {
        for bad in ["", "/etc/passwd", "..", "a/../../b", "a//b", "./a", "a/.", "a\0b", &"x/".repeat(3000)] {
            assert!(check_path(bad).is_err(), "{bad:?} was accepted");
        }
        assert!(check_path("conf.d/00-base.conf").is_ok());
        assert!(check_link("a/b", "../c").is_ok());
        for (path, target) in [("a", "../c"), ("a/b", "../../c"), ("a", "/etc"), ("a/b", "x/../../../c")] {
            assert!(check_link(path, target).is_err(), "{path} -> {target} was accepted");
        }
    }

    #[test]
    fn digest_round_trips_through_hex() {
        let digest = Digest([0xa5; 32]);
        assert_eq!(Digest::parse(&digest.to_string()), Some(digest));
        assert_eq!(Digest::parse("zz"), None);
        let digest = Digest(std::array::from_fn(|i| (i * 77) as u8));
        assert_eq!(digest.to_string(), digest.0.iter().map(|byte| format!("{byte:02x}")).collect::<String>());
        assert_eq!(Digest::parse(&digest.to_string().to_uppercase()), Some(digest));
        for index in 0..64 {
            for byte in 0..128u8 {
                let mut text = digest.to_string().into_bytes();
                text[index] = byte;
                let text = String::from_utf8(text).unwrap();
                assert_eq!(Digest::parse(&text).is_some(), byte.is_ascii_hexdigit(), "{text}");
            }
        }
    }
}
