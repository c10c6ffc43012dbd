//! Records file metadata at staging to detect changes before the switch, and backs up drifted files.
//!
//! Invariants:
//! - Any change to a file after the baseline was taken is detected.
//! - Owner-only files, such as secrets, are never copied to another file.
//!
//! Unmanaged files are not tracked. Nor are ignored paths that the version does not replace.

use std::collections::BTreeMap;

use leaseward_state::config::Digest;
use rustix::fs::Stat;

use crate::digest_of;
use crate::error::{Error, Result, at};
use crate::fs::dir::{Dir, Kind, Parents, hash_file, is_unreachable, kind};
use crate::install::tree::Stamp;
use crate::limits::{EARLIER_BACKUPS_MAX, FOUND_BYTES_MAX};

/// Linux's `NAME_MAX`.
const FILE_NAME_BYTES_MAX: usize = 255;

/// The metadata of a path, or `None` if it does not exist.
type PathState = Option<PathMetadata>;

#[derive(Debug, Clone, PartialEq, Eq)]
struct PathMetadata {
    kind: Kind,
    mode: u32,
    owner: (u32, u32),
    /// The default stamp for a directory, because other programs write in it.
    stamp: Stamp,
    /// Set for a file that changed so recently that another edit could produce the same stamp.
    digest: Option<Digest>,
}

/// The metadata of a set's paths at staging.
#[derive(Debug, Default)]
pub(super) struct Baseline(BTreeMap<String, PathState>);

impl Baseline {
    /// Records the metadata of `paths`. Call this before reading them, so that any later change is detected.
    pub(super) fn record<'a>(root: &Dir, paths: impl Iterator<Item = &'a str>) -> Result<Self> {
        let mut parents = Parents::new(root);
        paths
            .map(|path| Ok((path.to_owned(), read_state(&mut parents, path, is_recent)?)))
            .collect::<Result<_>>()
            .map(Self)
    }

    /// Like [`Self::record`], but skips paths that cannot be examined: programs may remove ignored files at any moment.
    pub(super) fn record_reachable(root: &Dir, paths: Vec<&str>) -> Self {
        let mut parents = Parents::new(root);
        let read_entry = |path: &str| Some((path.to_owned(), read_state(&mut parents, path, is_recent).ok()?));
        Self(paths.into_iter().filter_map(read_entry).collect())
    }

    /// Adds the entries of `other` for `paths`.
    pub(super) fn add<'a>(&mut self, mut other: Self, paths: impl Iterator<Item = &'a str>) {
        self.0.extend(paths.filter_map(|path| other.0.remove_entry(path)));
    }

    /// Checks that no recorded path has changed.
    ///
    /// # Errors
    /// [`Error::Changed`] with the first path that has.
    pub(super) fn check(&self, root: &Dir) -> Result<()> {
        let mut parents = Parents::new(root);
        for (path, recorded) in &self.0 {
            let was_recent = recorded.as_ref().is_some_and(|recorded| recorded.digest.is_some());
            // A path that cannot be examined counts as changed.
            if !read_state(&mut parents, path, |_| was_recent).is_ok_and(|now| now == *recorded) {
                return Err(Error::Changed { path: root.path().join(path) });
            }
        }
        Ok(())
    }
}

fn is_recent(stamp: &Stamp) -> bool {
    !stamp.is_old_enough()
}

/// Returns the metadata of a path. `should_hash` decides from a file's stamp whether to hash the file too.
fn read_state(parents: &mut Parents<'_>, path: &str, should_hash: impl Fn(&Stamp) -> bool) -> Result<PathState> {
    let (dir, name) = match parents.resolve(path) {
        // Without its parent directory, the path counts as missing.
        Err(error) if is_unreachable(&error) => return Ok(None),
        result => result?,
    };
    let Some(stat) = dir.stat(name)? else { return Ok(None) };
    let kind = kind(&stat);
    let stamp = if kind == Kind::Directory { Stamp::default() } else { Stamp::from_stat(&stat) };
    let digest = match kind {
        Kind::File if should_hash(&stamp) => Some(hash_file(&mut dir.file(name)?, &dir.path().join(name))?),
        _ => None,
    };
    Ok(Some(PathMetadata { kind, mode: stat.st_mode & 0o7777, owner: (stat.st_uid, stat.st_gid), stamp, digest }))
}

/// Drifted files that a version replaces or removes, each with whether the set had it as owner-only.
#[derive(Debug, Default)]
pub(super) struct DriftedFiles {
    /// Files that the version replaces.
    pub(super) replaced: Vec<(String, bool)>,
    /// Files that the version removes. Each can be backed up, and does not count against the shared size limit.
    pub(super) removed: Vec<(String, bool)>,
}

/// Returns the file name of a path's backup.
fn backup_name(path: &str) -> String {
    path.replace('%', "%25").replace('/', "%2F")
}

/// Returns whether an entry can be backed up: a link, or a file that is not owner-only and not too large.
pub(super) fn can_back_up(path: &str, stat: &Stat) -> bool {
    let is_read_by_others =
        kind(stat) == Kind::File && stat.st_mode & 0o077 != 0 && stat.st_size as u64 <= FOUND_BYTES_MAX;
    (is_read_by_others || kind(stat) == Kind::Symlink) && backup_name(path).len() <= FILE_NAME_BYTES_MAX
}

/// Durably backs up drifted files to the directory `into`. Earlier backups are deleted, unless `keeps_earlier` is set.
/// Files that are or were owner-only, and replaced files beyond the size limit, are only logged.
pub(super) fn back_up(
    root: &Dir,
    drifted: &DriftedFiles,
    state_dir: &Dir,
    into: &str,
    keeps_earlier: bool,
) -> Result<()> {
    if drifted.replaced.is_empty() && drifted.removed.is_empty() {
        return Ok(());
    }

    if !keeps_earlier {
        state_dir.remove_tree(into)?;
    }
    let backup_dir = child_or_new(state_dir, into)?;

    let mut budget = FOUND_BYTES_MAX;
    let removed = drifted.removed.iter().map(|path| (path, true));
    for ((path, is_private), is_removed) in removed.chain(drifted.replaced.iter().map(|path| (path, false))) {
        let mut own_budget = FOUND_BYTES_MAX;
        let budget = if is_removed { &mut own_budget } else { &mut budget };
        let backup = if *is_private { None } else { copy(root, path, &backup_dir, budget)? };
        let path = root.path().join(path);
        tracing::warn!(path = %path.display(), kept = backup.map(|backup| backup.display().to_string()),
            "the version replaces or removes a drifted file");
    }

    backup_dir.sync()?;
    state_dir.sync()
}

/// Backs up one file within `budget` bytes. Returns the path of the copy, or `None` if the file is skipped.
fn copy(root: &Dir, path: &str, backup_dir: &Dir, budget: &mut u64) -> Result<Option<std::path::PathBuf>> {
    let (mut parents, file_name) = (Parents::new(root), backup_name(path));
    let Ok((dir, name)) = parents.resolve(path) else { return Ok(None) };
    let Some(stat) = dir.stat(name)? else { return Ok(None) };
    let size = stat.st_size as u64;
    if !can_back_up(path, &stat) || size > *budget {
        return Ok(None);
    }

    let to = backup_dir.path().join(&file_name);
    if backup_dir.stat(&file_name)?.is_some() {
        // An earlier attempt left a backup. Keep it if its content differs.
        let is_same = fingerprint(backup_dir, &file_name).is_some_and(|backup| Some(backup) == fingerprint(dir, name));
        if is_same { backup_dir.unlink(&file_name) } else { rotate_backup(backup_dir, &file_name) }?;
    }

    if kind(&stat) == Kind::Symlink {
        // Copy the link itself and never follow it, wherever it points.
        let link_target = std::fs::read_link(dir.path().join(name))
            .and_then(|link_target| std::os::unix::fs::symlink(link_target, &to));
        return link_target.map_err(at("copy", &to)).map(|()| Some(to));
    }

    let mut from = match dir.file(name) {
        Err(Error::Io { source, .. }) if source.kind() == std::io::ErrorKind::PermissionDenied => return Ok(None),
        opened => opened?,
    };
    // Only the agent's user can read the copy.
    let mut file = backup_dir.create(&file_name)?;
    // A file that grows during the copy is cut off at the budget.
    let copied = std::io::copy(&mut std::io::Read::take(&mut from, *budget), &mut file);
    match copied.and_then(|bytes| file.sync_all().map(|()| bytes)) {
        Ok(bytes) => {
            *budget -= bytes;
            Ok(Some(to))
        }
        Err(error) => {
            // A partial copy is useless, and the disk may be full.
            let _ = backup_dir.unlink(&file_name);
            Err(Error::io("copy", &to, error))
        }
    }
}

/// Returns the kind of an entry and the digest of its content or link target, if it can be read.
fn fingerprint(dir: &Dir, name: &str) -> Option<(Kind, Digest)> {
    let path = dir.path().join(name);
    match kind(&dir.stat(name).ok()??) {
        Kind::File => Some((Kind::File, hash_file(&mut dir.file(name).ok()?, &path).ok()?)),
        other => Some((other, digest_of(std::fs::read_link(path).ok()?.as_os_str().as_encoded_bytes()))),
    }
}

/// Moves a backup into the first of the directories `%1`, `%2` … that has no file of that name, or deletes it if all
/// have one. These names cannot collide with a backup, because [`backup_name`] escapes `%`.
fn rotate_backup(backup_dir: &Dir, file_name: &str) -> Result<()> {
    for number in 1..=EARLIER_BACKUPS_MAX {
        let earlier = child_or_new(backup_dir, &format!("%{number}"))?;
        if earlier.stat(file_name)?.is_none() {
            backup_dir.move_to(file_name, &earlier, file_name)?;
            return earlier.sync();
        }
    }
    backup_dir.unlink(file_name)
}

fn child_or_new(dir: &Dir, name: &str) -> Result<Dir> {
    if dir.stat(name)?.is_some() { dir.child(name) } else { dir.mkdir(name) }
}
