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

pub(crate) mod apply;
pub(crate) mod command;
pub mod delta;
pub(crate) mod extension;
pub mod hook;
pub mod links;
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

use self::extension::SetExtension;
use self::program::ProgramSync;
use self::set::{ConfigSet, ForgottenSet, MemberReport};
use crate::limits::{PATH_BYTES_MAX, PATH_PART_BYTES_MAX};
use crate::name::{MachineName, SetName};
use crate::table::Table;
use crate::token::{Revision, SessionId, UnixMillis};

/// The blake3 hash of some bytes: their name in the content store.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Digest(pub [u8; 32]);

impl Digest {
    /// Returns the digest that `text` writes in hexadecimal, if it is one.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let bytes = text.as_bytes();
        if bytes.len() != 64 {
            return None;
        }
        let (mut out, mut seen) = ([0; 32], 0);
        for (byte, pair) in out.iter_mut().zip(bytes.chunks_exact(2)) {
            let (high, low) = (HALVES[usize::from(pair[0])], HALVES[usize::from(pair[1])]);
            seen |= high | low;
            *byte = high << 4 | low;
        }
        (seen < NO_HALF).then_some(Self(out))
    }

    /// Returns the lower-case hexadecimal digits, as they are written everywhere.
    #[must_use]
    pub fn hex(self) -> DigestHex {
        let mut text = [0; 64];
        for (pair, byte) in text.chunks_exact_mut(2).zip(self.0) {
            pair.copy_from_slice(&PAIRS[usize::from(byte)]);
        }
        DigestHex(text)
    }
}

impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.hex().as_str())
    }
}

/// In [`HALVES`]: no hexadecimal digit.
const NO_HALF: u8 = 16;

/// What each byte stands for as a hexadecimal digit, in either case. A manifest has a digest for each file and chunk,
/// and is read by everybody: without a question for each digit.
const HALVES: [u8; 256] = {
    let (mut halves, mut half) = ([NO_HALF; 256], 0);
    while half < 16 {
        halves[b"0123456789abcdef"[half] as usize] = half as u8;
        halves[b"0123456789ABCDEF"[half] as usize] = half as u8;
        half += 1;
    }
    halves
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

/// The 64 digits of a digest. A manifest has one for each file and chunk, so they are made without the machinery of
/// formatting.
#[derive(Debug, Clone, Copy)]
pub struct DigestHex([u8; 64]);

impl DigestHex {
    /// Returns the digits.
    #[must_use]
    pub fn as_str(&self) -> &str {
        // Only digits were put there.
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
    /// What is there.
    pub node: ManifestNode,
}

/// What a path of a tree is.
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

/// A piece of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Chunk {
    /// The hash of its plain bytes.
    pub digest: Digest,
    /// Its plain length in bytes.
    pub size: u32,
}

/// Why a path may not stand in a tree.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{path}` cannot be in a config set: {why}")]
pub struct BadPath {
    /// What was given.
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

/// Returns why a part of a path may not stand there.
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
    /// Returns whether some users of a member cannot read this file: it is not world-readable, or is in a directory
    /// that is not world-searchable.
    #[must_use]
    pub fn is_private(&self, path: &str) -> bool {
        let ends = path.match_indices('/').map(|(end, _)| end).chain([path.len()]);
        ends.filter_map(|end| self.entry(&path[..end])).any(|entry| entry.node.is_private())
    }

    /// Returns what it has at a path. Its paths must ascend, as [`Manifest::check`] asks.
    #[must_use]
    pub fn entry(&self, path: &str) -> Option<&ManifestEntry> {
        let at = self.entries.binary_search_by(|entry| entry.path.as_str().cmp(path)).ok()?;
        Some(&self.entries[at])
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
        // Neighbours lie in the same directory.
        let mut last_above = None;
        for entry in &self.entries {
            let path = entry.path.as_str();
            let above = path.rsplit_once('/');
            let is_in_tree = above.is_none_or(|(above, _)| last_above == Some(above) || directories.contains(above));
            match above {
                // What is above was looked at when its turn came.
                Some((above, part))
                    if is_in_tree
                        && path.len() <= PATH_BYTES_MAX
                        && !part.contains('\0')
                        && check_part(part).is_ok() =>
                {
                    last_above = Some(above);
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

    /// Returns the pieces of all files, in the order of the paths. Files of equal content name the same ones.
    pub fn chunks(&self) -> impl Iterator<Item = Chunk> + Clone {
        self.entries.iter().flat_map(|entry| entry.node.chunks()).copied()
    }

    /// Returns the names of the pieces of all files, each once.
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
    /// Counts the versions of the set, from 1.
    pub number: u64,
    /// The version it was made from; 0 if none.
    pub parent: u64,
    /// The blob that holds its encoded [`Manifest`].
    pub manifest: Digest,
    /// Regular files in it.
    pub files: u64,
    /// Bytes of the regular files.
    pub bytes: u64,
    /// Who made it.
    pub author: String,
    /// Why.
    pub message: String,
    /// When, by the proposer's clock.
    pub at: UnixMillis,
    /// The entry that committed it.
    pub revision: Revision,
    /// What makes it out of an older version, if that is small. It is dropped with the version.
    pub delta: Option<delta::InlineDelta>,
}

/// How far a member is with a set.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberSync {
    /// The newest version that is live on its disk; 0 if none.
    pub applied: u64,
    /// What it is doing.
    pub state: SyncState,
    /// The entry that reported it.
    pub reported: Revision,
    /// When it was reported, by the proposer's clock.
    pub at: UnixMillis,
}

/// A file that somebody changed by hand.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DriftedPath {
    /// Relative to the set's directory.
    pub path: String,
    /// What is different: `missing`, `extra`, `content`, `mode`, `owner`, `xattr`; and who did it, if he was seen
    /// (`content by alice as root with vim`).
    pub what: String,
    /// The user whose file it is now.
    pub owner: Option<u32>,
    /// When it was changed last, by the member's clock.
    pub at: Option<UnixMillis>,
}

impl DriftedPath {
    /// How [`Self::what`] begins where nothing stands. Machines of all releases go by this word.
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

/// What a member is doing with a set, in the words of the monitor.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SyncState {
    /// It knows of a newer version than it has.
    Behind,
    /// It fetches what it lacks; then it writes the files that change, and counts anew.
    Fetching {
        /// The version it fetches.
        version: u64,
        /// Bytes that came so far.
        done: u64,
        /// Bytes that it lacked when it began; 0 while it does not know.
        total: u64,
        /// Since it began, in milliseconds.
        elapsed_ms: u64,
    },
    /// The version is whole on its disk and not yet live.
    OnDisk {
        /// The version that is on disk.
        version: u64,
    },
    /// The version it has is the one it knows of.
    Applied,
    /// It refused a version and keeps the old one.
    Rejected {
        /// The version it refused.
        version: u64,
        /// Why, for the operator.
        why: String,
    },
    /// Somebody changed its files by hand.
    Drifted {
        /// Which, the first few.
        paths: Vec<DriftedPath>,
        /// How many there are.
        all: u64,
    },
    /// It leaves the load balancer before it applies.
    Draining,
    /// An operator took it out.
    Disabled,
    /// A program of the set runs, and takes its time.
    Running {
        /// The version that it is about.
        version: u64,
        /// Which of the set's programs.
        step: SetStep,
        /// The program and its arguments.
        command: String,
        /// Since it was started, in milliseconds.
        elapsed_ms: u64,
        /// It is killed after so many milliseconds.
        timeout_ms: u64,
    },
}

/// A program of a set. Grows at the end only: it is stored by position.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum SetStep {
    /// It looks at the whole version before that is live.
    Check,
    /// It has the version loaded once it is live.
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

    /// Returns whether `other` differs in nothing but how many bytes came.
    #[must_use]
    pub fn is_like(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Fetching { version: mine, .. }, Self::Fetching { version: theirs, .. }) => mine == theirs,
            (mine, theirs) => mine == theirs,
        }
    }
}

// Released paths of modules that live elsewhere.
#[doc(hidden)]
pub use render_inputs as terms;

/// The config sets, and the reports of their members and watchers.
#[derive(Debug, Clone, Default)]
pub(crate) struct Config {
    sets: Sets,
    extensions: Table<SetName, Arc<SetExtension>>,
    removed: Table<SetName, ForgottenSet>,
    syncs: Table<(SetName, MachineName), MemberReport>,
    programs: Table<SessionId, Arc<ProgramSync>>,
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
    fn paths_that_lead_out_are_refused() {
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
    fn a_digest_reads_what_it_writes() {
        let digest = Digest([0xa5; 32]);
        assert_eq!(Digest::parse(&digest.to_string()), Some(digest));
        assert_eq!(Digest::parse("zz"), None);
        let digest = Digest(std::array::from_fn(|i| (i * 77) as u8));
        assert_eq!(digest.to_string(), digest.0.iter().map(|byte| format!("{byte:02x}")).collect::<String>());
        assert_eq!(Digest::parse(&digest.to_string().to_uppercase()), Some(digest));
        for at in 0..64 {
            for byte in 0..128u8 {
                let mut text = digest.to_string().into_bytes();
                text[at] = byte;
                let text = String::from_utf8(text).unwrap();
                assert_eq!(Digest::parse(&text).is_some(), byte.is_ascii_hexdigit(), "{text}");
            }
        }
    }
}
