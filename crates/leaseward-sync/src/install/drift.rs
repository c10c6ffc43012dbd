//! Detects drift by comparing a directory with its manifest.
//!
//! Invariants:
//! - A file whose inode metadata matches its stamp is unchanged. Every other file is hashed; without stamps, all files
//!   are.
//! - Ignored paths are never drift.
//! - An unexpected entry of any kind is drift, and does not hide other drift.
//! - If the version has extended attributes, every scan reads them, because stamps do not cover them.
//!
//! Owners are compared only if the policy sets them, because manifests do not record owners.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::io::ErrorKind;

use leaseward_state::config::{DriftedPath, Manifest, ManifestNode, Xattrs};
use rustix::fs::Stat;

use crate::error::{Error, Result};
use crate::format::record::Stamp;
use crate::fs::access::has_mode;
use crate::fs::dir::{Dir, Kind, hash_file, kind, link_target};
use crate::fs::owner::{Owner, Owners};
use crate::fs::xattr;
use crate::limits::DRIFTS_MAX;
use crate::patterns::Patterns;
use crate::store::is_damage;

/// One difference between a directory and its version.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Drift {
    /// Relative to the target directory; empty for the directory itself.
    pub path: String,
    /// What is different.
    pub kind: DriftKind,
    /// The current owner's user ID; `None` if the path is missing.
    pub owner: Option<u32>,
    /// The time of the last change, in Unix milliseconds; `None` if the path is missing.
    pub at: Option<u64>,
}

impl Drift {
    pub(crate) fn new(path: &str, kind: DriftKind) -> Self {
        Self { path: path.to_owned(), kind, owner: None, at: None }
    }

    pub(crate) fn with_stat(path: &str, kind: DriftKind, stat: &Stat) -> Self {
        let at = stat.st_ctime.saturating_mul(1000).saturating_add(stat.st_ctime_nsec as i64 / 1_000_000);
        Self { path: path.to_owned(), kind, owner: Some(stat.st_uid), at: u64::try_from(at).ok() }
    }
}

/// How a path differs from its version.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum DriftKind {
    /// The path does not exist.
    Missing,
    /// The path is not in the version.
    Extra,
    /// The content, link target or file type differs.
    Content,
    /// The permission bits differ.
    Mode,
    /// The user or group differs from the policy.
    Owner,
    /// The extended attributes differ.
    Xattr,
}

impl DriftKind {
    /// Returns the word used in drift reports.
    #[must_use]
    pub fn word(self) -> &'static str {
        match self {
            Self::Missing => DriftedPath::MISSING,
            Self::Extra => "extra",
            Self::Content => "content",
            Self::Mode => "mode",
            Self::Owner => "owner",
            Self::Xattr => "xattr",
        }
    }
}

/// Returns how `root` differs from `manifest` and `owners`: at most [`DRIFTS_MAX`] differences, by ascending path.
///
/// `stamps` holds each inode's metadata from when its content was last verified. Files that are verified again get new
/// stamps.
pub(crate) fn compare(
    root: &Dir,
    manifest: &Manifest,
    ignore: &Patterns,
    owners: &Owners,
    mut stamps: Option<&mut [Stamp]>,
) -> Result<Vec<Drift>> {
    let mut expected: BTreeMap<&str, (usize, &ManifestNode)> =
        manifest.entries.iter().enumerate().map(|(i, entry)| (entry.path.as_str(), (i, &entry.node))).collect();
    let mut drifts = Vec::new();

    // The root's owner can replace any entry, so it is compared too. The root's mode is not part of a version.
    let top = root.own_stat()?;
    if owners.of("").is_some_and(|owner| (owner.user, owner.group) != (top.st_uid, top.st_gid)) {
        drifts.push(Drift::with_stat("", DriftKind::Owner, &top));
    }

    root.visit_all(&mut |path, dir, name, stat| {
        let expected_entry = expected.remove(path);
        if ignore.ignores(path) {
            return Ok(());
        }
        let kind = match expected_entry {
            None => Some(DriftKind::Extra),
            Some((i, node)) => {
                let verified = stamps.as_deref_mut().map(|stamps| &mut stamps[i]);
                match differs(node, (manifest.xattrs_of(path), owners.of(path)), (dir, name), stat, verified) {
                    // The path was removed or replaced during the scan.
                    Err(Error::Io { source, .. }) if source.kind() == ErrorKind::NotFound => Some(DriftKind::Missing),
                    // The file's permissions now shut out an unprivileged agent.
                    Err(Error::Io { source, .. }) if source.kind() == ErrorKind::PermissionDenied => {
                        Some(DriftKind::Mode)
                    }
                    // The disk cannot read the file.
                    Err(error) if is_damage(&error) => Some(DriftKind::Content),
                    result => result?,
                }
            }
        };
        if let Some(kind) = kind
            && drifts.len() < DRIFTS_MAX
        {
            drifts.push(Drift::with_stat(path, kind, stat));
        }
        Ok(())
    })?;

    // The walk removed every path that it found from `expected`, so the rest are missing.
    let missing = expected.keys().filter(|path| !ignore.ignores(path));
    drifts.extend(missing.map(|path| Drift::new(path, DriftKind::Missing)));
    drifts.sort_unstable();
    drifts.truncate(DRIFTS_MAX);
    Ok(drifts)
}

/// Returns how one directory entry differs from `node`. A file that matches its stamp in `verified` is not hashed.
pub(crate) fn differs(
    node: &ManifestNode,
    (xattrs, owner): (Option<&Xattrs>, Option<Owner>),
    (dir, name): (&Dir, &OsStr),
    stat: &Stat,
    verified: Option<&mut Stamp>,
) -> Result<Option<DriftKind>> {
    let (same, mode) = match node {
        ManifestNode::Directory { mode } => (kind(stat) == Kind::Directory, Some(*mode)),
        ManifestNode::Symlink { target } => (kind(stat) == Kind::Symlink && link_target(dir, name)? == *target, None),
        ManifestNode::File { mode, size, digest, .. } => {
            let now = Stamp::from_stat(stat);
            let is_unchanged = verified.as_ref().is_some_and(|stamp| **stamp == now) && kind(stat) == Kind::File;
            let same = is_unchanged
                || (kind(stat) == Kind::File
                    && stat.st_size as u64 == *size
                    && hash_file(&mut dir.file(name)?, &dir.path().join(name))? == *digest);
            // Keep the stamp only once the file system's clock has passed it, so that no later edit can reproduce it.
            if let Some(stamp) = verified
                && same
                && !is_unchanged
                && now.is_old_enough()
            {
                *stamp = now;
            }
            (same, Some(*mode))
        }
    };

    // Only the first difference is reported, and content takes precedence.
    Ok(match mode {
        _ if !same => Some(DriftKind::Content),
        Some(mode) if !has_mode((dir, name), stat, mode) => Some(DriftKind::Mode),
        Some(_) if owner.is_some_and(|owner| (stat.st_uid, stat.st_gid) != (owner.user, owner.group)) => {
            Some(DriftKind::Owner)
        }
        _ => match xattrs.filter(|_| kind(stat) == Kind::File) {
            Some(xattrs) if xattr::read(&dir.file(name)?, &dir.path().join(name))? != *xattrs => Some(DriftKind::Xattr),
            _ => None,
        },
    })
}
