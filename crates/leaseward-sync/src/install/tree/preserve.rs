//! Preserves ignored files, which programs write themselves, when a new tree replaces the old one.
//!
//! Invariants:
//! - Every ignored path is preserved, unless the new version contains it and no program has changed it.
//! - Files keep their inodes, so open descriptors still write to the live file.
//! - If a program replaces, removes or creates a path in the old tree after it was linked, the change is repeated in
//!   the new tree. A later change to the same path in the new tree wins.
//! - A file that cannot be linked (another user's protected file, or too many links) is moved once the switch is
//!   durable. If permissions also forbid that, the version is rejected before the switch. Any remaining failure is
//!   logged, and the file stays in the old tree.
//!
//! Two cases are not covered: a crash between the exchange and the last pass, and a program's first write, at the
//! moment of the exchange, to a path that the new version changes. The retained previous tree has the data in both
//! cases.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::ffi::{OsStr, OsString};
use std::io::ErrorKind::PermissionDenied;
use std::path::{Path, PathBuf};

use leaseward_state::config::{Manifest, ManifestNode};
use rustix::fs::{Access, AtFlags, Stat, accessat};
use rustix::io::Errno;

use super::drift::{DriftKind, differs};
use super::record::{ExpectedTree, Stamp};
use super::step::{Step, Steps};
use super::unlocked::with_writable_parent;
use crate::error::{Error, Result};
use crate::fs::access::LocalAccess;
use crate::fs::dir::{Dir, Inode, Kind, Parents, is_unreachable, kind, link_target};
use crate::limits::{PRESERVE_PASSES_MAX, PRESERVE_SWAPS_MAX};
use crate::patterns::Patterns;

/// The inode that the new tree got for a preserved path. For a file, this is the old tree's inode.
#[derive(Debug, Clone, Copy)]
struct PreservedInode {
    to: Inode,
    directory: bool,
}

/// The old and new trees, and a scratch name on the same file system that no program reads.
#[derive(Clone, Copy)]
pub(super) struct Trees<'a> {
    pub(super) from: &'a Dir,
    pub(super) to: &'a Dir,
    pub(super) scratch: (&'a Dir, &'a str),
}

/// A path and its last component. The component is needed because distinct non-UTF-8 names can have the same lossy
/// path.
type Key = (String, OsString);

/// The ignored paths that were preserved, and those that the file system refused to link.
#[derive(Debug, Default)]
pub(super) struct PreservedPaths {
    inodes: BTreeMap<Key, PreservedInode>,
    refused: BTreeSet<Key>,
    /// The stamps before and after linking, for files that already had other links. One of those may be a managed file.
    relinked: Vec<(Stamp, Stamp)>,
}

/// A path that could not be preserved, with the owners and modes of the path and its directory.
#[derive(Debug)]
pub(super) struct UnmovablePath {
    path: PathBuf,
    permissions: [Option<(u32, u32, u32)>; 2],
}

impl UnmovablePath {
    /// Returns the path that blocked a switch, if `error` is [`Error::NotCarried`].
    pub(super) fn from_error(error: &Error) -> Option<Self> {
        let Error::NotCarried { path } = error else { return None };
        Some(Self { path: path.clone(), permissions: Self::permissions(path) })
    }

    /// Repeats the switch's refusal, unless the path is no longer ignored, is gone, or its owners or modes have
    /// changed.
    pub(super) fn refuse_again(&self, target: &Path, ignore: &Patterns) -> Result<()> {
        let is_ignored = self.path.strip_prefix(target).is_ok_and(|path| ignore.ignores(&path.to_string_lossy()));
        match is_ignored && self.permissions[0].is_some() && Self::permissions(&self.path) == self.permissions {
            true => Err(Error::NotCarried { path: self.path.clone() }),
            false => Ok(()),
        }
    }

    fn permissions(path: &Path) -> [Option<(u32, u32, u32)>; 2] {
        let owner_and_mode = |path| rustix::fs::lstat(path).ok().map(|stat| (stat.st_uid, stat.st_gid, stat.st_mode));
        [owner_and_mode(path), path.parent().and_then(owner_and_mode)]
    }
}

impl PreservedPaths {
    /// Gives the new tree every ignored path of the old one that it does not have.
    pub(super) fn begin(trees: Trees<'_>, manifest: &Manifest, ignore: &Patterns, steps: &mut Steps) -> Result<Self> {
        let mut preserved = Self::default();
        if !ignore.is_empty() {
            preserved.preserve_all(trees, &managed_paths(manifest), ignore, steps)?;
            preserved.refuse_left_behind(trees.from)?;
        }
        Ok(preserved)
    }

    /// Refuses a switch that would leave a program's files behind: those in an unreadable directory, and those that can
    /// be neither linked nor moved.
    fn refuse_left_behind(&self, from: &Dir) -> Result<()> {
        let is_denied = |error: &Error| matches!(error, Error::Io { source, .. } if source.kind() == PermissionDenied);
        let mut directories = self.inodes.iter().filter(|(_, preserved)| preserved.directory).map(|(key, _)| key);
        let unreadable = directories.find(|(path, _)| from.child(path).is_err_and(|error| is_denied(&error)));
        let is_stuck = |(path, name): &&Key| {
            matches!(
                with_parent(from, path, |dir| Ok(dir.stat(name)?.map(|stat| may_move_out_of(dir, &stat)))),
                Ok(Some(false))
            )
        };
        match unreadable.or_else(|| self.refused.iter().find(is_stuck)) {
            Some((path, _)) => Err(Error::NotCarried { path: from.path().join(path) }),
            None => Ok(()),
        }
    }

    /// Preserves ignored files that a program has changed although the new version also has them. The published file is
    /// only a placeholder until a program writes its own. `old` is the old tree's manifest.
    ///
    /// Call this after the last check of the new tree, because it makes the tree differ from what was built.
    pub(super) fn keep_changed(
        &mut self,
        trees: Trees<'_>,
        (old, manifest): (Option<&Manifest>, &Manifest),
        ignore: &Patterns,
        steps: &mut Steps,
    ) -> Result<()> {
        let files = manifest.entries.iter().filter(|entry| !matches!(entry.node, ManifestNode::Directory { .. }));
        for path in files.map(|entry| entry.path.as_str()).filter(|path| ignore.ignores(path)) {
            let name = OsStr::new(path.rsplit('/').next().unwrap_or(path));
            let Some(to) = with_parent(trees.to, path, |into| into.inode(name))? else { continue };
            let keep = |dir: &Dir| {
                let Some(stat) = dir.stat(name)?.filter(|stat| kind(stat) != Kind::Directory) else { return Ok(None) };
                // Also track a file that both trees share, because its program may replace it at any moment.
                if dir.inode(name)? != Some(to)
                    && old.is_some_and(|old| has_published_content(old, path, (dir, name), &stat))
                {
                    return Ok(None);
                }
                self.inodes.insert((path.to_owned(), name.to_owned()), PreservedInode { to, directory: false });
                self.preserve(trees, path, dir, name, &stat, steps).map(Some)
            };
            with_parent(trees.from, path, keep)?;
        }
        Ok(())
    }

    /// Refreshes the stamps of managed files that are also hard-linked at an ignored path, because preserving that path
    /// changed their ctime.
    pub(super) fn refresh_stamps(&self, expected: &mut ExpectedTree) {
        if self.relinked.is_empty() {
            return;
        }
        expected.last_check = None;
        let mut by_inode: HashMap<u64, Vec<usize>> = HashMap::new();
        for (i, stamp) in expected.stamps.iter().enumerate() {
            by_inode.entry(stamp.inode).or_default().push(i);
        }
        for (before, after) in &self.relinked {
            for i in by_inode.get(&before.inode).into_iter().flatten() {
                if expected.stamps[*i] == *before {
                    expected.stamps[*i] = *after;
                }
            }
        }
    }

    /// Repeats in the new tree the changes that programs have made in the old one, until a pass finds none or
    /// [`PRESERVE_PASSES_MAX`] is reached.
    pub(super) fn follow(
        &mut self,
        trees: Trees<'_>,
        manifest: &Manifest,
        ignore: &Patterns,
        steps: &mut Steps,
    ) -> Result<()> {
        if ignore.is_empty() {
            return Ok(());
        }
        let managed_paths = managed_paths(manifest);
        self.refused.clear();
        for _ in 0..PRESERVE_PASSES_MAX {
            let removed = self.remove_deleted(trees, steps)?;
            if !self.preserve_all(trees, &managed_paths, ignore, steps)? && !removed {
                break;
            }
        }
        Ok(())
    }

    /// Moves the files that could not be linked from the old tree to the new one. Call this only once the switch can no
    /// longer be undone, because the old tree loses the files.
    pub(super) fn move_refused(&self, from: &Dir, to: &Dir) {
        let mut unmoved = self.refused.iter().filter_map(|key| {
            let (path, name) = key;
            let work = || match self.inodes.get(key) {
                Some(preserved) => swap(from, to, key, preserved.to),
                None => {
                    make_parents(from, to, path)?;
                    Parents::new(from).resolve(path)?.0.move_to(name, Parents::new(to).resolve(path)?.0, name)
                }
            };
            let moved = with_writable_parent(from, path, || with_writable_parent(to, path, work));
            ignore_races(moved.map(|()| true)).err().map(|error| (path, error))
        });
        if let Some((path, error)) = unmoved.next() {
            let others = unmoved.count();
            tracing::warn!(tree = %from.path().display(), path, %error, others,
                "cannot move an ignored file to the new version; it remains in the previous tree");
        }
    }

    /// Frees disk space by unlinking, in the retained old tree, the ignored files that programs have since removed or
    /// replaced in the new one. Paths in the old manifest stay.
    pub(super) fn release(&mut self, from: &Dir, to: &Dir, old: &Manifest) -> Result<()> {
        let managed_paths = managed_paths(old);
        let mut deleted = Vec::new();
        for (key, preserved) in self.inodes.iter().filter(|(_, preserved)| !preserved.directory) {
            let (path, name) = key;
            if !managed_paths.contains(path.as_str())
                && with_parent(to, path, |dir| dir.inode(name))? != Some(preserved.to)
            {
                deleted.push((key.clone(), preserved.to));
            }
        }

        for (key, inode) in deleted {
            let (path, name) = &key;
            if with_parent(from, path, |dir| dir.inode(name))? == Some(inode) {
                with_writable_parent(from, path, || Parents::new(from).resolve(path)?.0.unlink(name))?;
            }
            self.inodes.remove(&key);
        }
        Ok(())
    }

    /// Preserves every ignored path of the old tree. Returns whether anything changed.
    fn preserve_all(
        &mut self,
        trees: Trees<'_>,
        managed_paths: &HashSet<&str>,
        ignore: &Patterns,
        steps: &mut Steps,
    ) -> Result<bool> {
        let mut has_changed = false;
        trees.from.visit_mount(&mut |path, dir, name, stat| {
            let is_managed =
                managed_paths.contains(path) && !self.inodes.contains_key(&(path.to_owned(), name.to_owned()));
            if !ignore.ignores(path) || is_managed {
                return Ok(());
            }
            has_changed |= ignore_races(self.preserve(trees, path, dir, name, stat, steps))?;
            Ok(())
        })?;
        Ok(has_changed)
    }

    /// Brings one path of the new tree up to date with the old tree. Returns whether anything changed.
    fn preserve(
        &mut self,
        trees: Trees<'_>,
        path: &str,
        dir: &Dir,
        name: &OsStr,
        stat: &Stat,
        steps: &mut Steps,
    ) -> Result<bool> {
        let key = (path.to_owned(), name.to_owned());
        let directory = kind(stat) == Kind::Directory;
        let existing = with_parent(trees.to, path, |into| into.inode(name))?;

        let preserved = match (self.inodes.get(&key), existing) {
            // The path is new.
            (None, None) => {
                make_parents(trees.from, trees.to, path)?;
                let mut parents = Parents::new(trees.to);
                let (into, part) = parents.resolve(path)?;
                if !with_writable_parent(trees.to, path, || link_or_recreate(into, part, path, dir, name, stat))? {
                    if matches!(kind(stat), Kind::File | Kind::Special) {
                        self.refused.insert(key);
                    }
                    return Ok(false);
                }
                if kind(stat) == Kind::File && stat.st_nlink > 1 {
                    let before = Stamp::from_stat(stat);
                    let after = dir.stat(name)?.as_ref().map(Stamp::from_stat);
                    self.relinked.extend(after.filter(|after| after.same_data(&before)).map(|after| (before, after)));
                }
                into.inode(name)?
            }
            // A program replaced the path in the old tree, and has not touched it in the new one.
            (Some(preserved), Some(existing))
                if preserved.to == existing && was_replaced(*preserved, trees, path, dir, name, stat)? =>
            {
                match (preserved.directory, directory) {
                    // The directory's entries are handled one by one.
                    (true, true) => Some(preserved.to),
                    (false, false) => {
                        let replace = || replace_preserved(trees, path, dir, name, stat, preserved.to, steps);
                        let replace = with_writable_parent(trees.to, path, replace)?;
                        if replace.is_none() {
                            self.refused.insert(key.clone());
                        }
                        replace
                    }
                    // The file type changed. The next pass removes the old entry first.
                    _ => return Ok(true),
                }
            }
            _ => return Ok(false),
        };

        let Some(to) = preserved else { return Ok(false) };
        self.inodes.insert(key, PreservedInode { to, directory });
        Ok(true)
    }

    /// Removes the paths that programs removed from the old tree, deepest first. Returns whether there were any.
    fn remove_deleted(&mut self, trees: Trees<'_>, steps: &mut Steps) -> Result<bool> {
        let is_deleted = |(path, name): &Key, preserved: &PreservedInode| match with_parent(trees.from, path, |dir| {
            dir.stat(name)
        }) {
            Ok(stat) => Ok(stat.is_none_or(|stat| (kind(&stat) == Kind::Directory) != preserved.directory)),
            // The path cannot be examined, so keep it.
            Err(error) if is_unreachable(&error) => Ok(false),
            Err(error) => Err(error),
        };

        let mut deleted = Vec::new();
        for (key, preserved) in self.inodes.iter().rev() {
            if is_deleted(key, preserved)? {
                deleted.push((key.clone(), *preserved));
            }
        }

        for (key, preserved) in &deleted {
            let (path, name) = key;
            let remove_entry = || remove_preserved(trees, path, name, *preserved, steps);
            ignore_races(with_writable_parent(trees.to, path, remove_entry).map(|()| true))?;
            self.inodes.remove(key);
        }
        Ok(!deleted.is_empty())
    }
}

/// Returns whether the agent may move `file` out of `dir`. It can make a directory that it owns writable for that.
fn may_move_out_of(dir: &Dir, file: &Stat) -> bool {
    let (Ok(dir_stat), euid) = (dir.own_stat(), rustix::process::geteuid()) else { return true };
    let is_denied = accessat(dir, ".", Access::WRITE_OK, AtFlags::EACCESS) == Err(Errno::ACCESS);
    let is_sticky = dir_stat.st_mode & 0o1000 != 0 && file.st_uid != euid.as_raw() && !euid.is_root();
    dir_stat.st_uid == euid.as_raw() || !(is_denied || is_sticky)
}

/// Returns whether the old tree's entry differs from the one that was preserved.
fn was_replaced(
    preserved: PreservedInode,
    trees: Trees<'_>,
    path: &str,
    dir: &Dir,
    name: &OsStr,
    stat: &Stat,
) -> Result<bool> {
    match (kind(stat), preserved.directory) {
        (Kind::Directory, directory) => Ok(!directory),
        // Symbolic links are recreated, so compare their targets. The new tree's entry may not be a link.
        (Kind::Symlink, false) => {
            let target = link_target(dir, name)?;
            Ok(with_parent(trees.to, path, |into| link_target(into, name).map(Some))
                .map_or(true, |actual| actual != Some(target)))
        }
        _ => Ok(dir.inode(name)?.is_some_and(|inode| inode != preserved.to)),
    }
}

/// Returns whether the entry at `path` has the content that `version` installed.
pub(crate) fn has_published_content(version: &Manifest, path: &str, location: (&Dir, &OsStr), stat: &Stat) -> bool {
    let comparison = version.entry(path).map(|entry| differs(&entry.node, (None, None), location, stat, None));
    matches!(comparison, Some(Ok(drift)) if drift != Some(DriftKind::Content))
}

pub(super) fn managed_paths(manifest: &Manifest) -> HashSet<&str> {
    manifest.entries.iter().map(|entry| entry.path.as_str()).collect()
}

/// Ignores errors from races with programs. If a program made a directory where the version has a file, or the reverse,
/// the version wins. A path that a program has removed stays removed.
fn ignore_races(done: Result<bool>) -> Result<bool> {
    use std::io::ErrorKind::{AlreadyExists, NotADirectory, NotFound};
    match done {
        Err(Error::Io { source, .. }) if matches!(source.kind(), NotADirectory | AlreadyExists | NotFound) => Ok(false),
        done => done,
    }
}

/// Calls `find` with the parent directory of `path`. Returns `None` if that directory does not exist.
pub(super) fn with_parent<T>(
    tree: &Dir,
    path: &str,
    find: impl FnOnce(&Dir) -> Result<Option<T>>,
) -> Result<Option<T>> {
    match Parents::new(tree).resolve(path).and_then(|(dir, _)| find(dir)) {
        // A symbolic link is in the way.
        Err(Error::IllegalTree { .. }) => Ok(None),
        Err(Error::Io { source, .. })
            if matches!(source.kind(), std::io::ErrorKind::NotFound | std::io::ErrorKind::NotADirectory) =>
        {
            Ok(None)
        }
        result => result,
    }
}

/// Recreates or hard-links the entry `name` of `dir` as `part` in `into`. Returns whether that was possible.
fn link_or_recreate(into: &Dir, part: &str, path: &str, dir: &Dir, name: &OsStr, stat: &Stat) -> Result<bool> {
    match kind(stat) {
        // Programs may use any file name, but non-UTF-8 names are supported only for entries that can be hard-linked.
        Kind::Directory | Kind::Symlink if name.to_str().is_none() => {
            tracing::warn!(path, "cannot preserve an ignored path in the new version: the name is not UTF-8");
            Ok(false)
        }
        Kind::Directory => copy_metadata(&into.mkdir(part)?, (dir, part), stat).map(|()| true),
        Kind::Symlink => into.symlink(&link_target(dir, name)?, part).map(|()| true),
        Kind::File | Kind::Special => into.hard_link(name, dir, name),
    }
}

/// Atomically replaces the inode `old` at `path` in the new tree with the old tree's entry. Returns the installed
/// inode, or `None` if the entry cannot be linked.
fn replace_preserved(
    trees: Trees<'_>,
    path: &str,
    dir: &Dir,
    name: &OsStr,
    stat: &Stat,
    old: Inode,
    steps: &mut Steps,
) -> Result<Option<Inode>> {
    let (scratch_dir, scratch_name) = trees.scratch;
    steps.before(Step::Carry)?;
    scratch_dir.remove_tree(scratch_name)?;
    let created = match kind(stat) {
        Kind::Symlink => scratch_dir.symlink(&link_target(dir, name)?, scratch_name).map(|()| true)?,
        _ => scratch_dir.hard_link(scratch_name, dir, name)?,
    };
    let Some(new_inode) = scratch_dir.inode(scratch_name)?.filter(|_| created) else { return Ok(None) };

    // Exchange instead of renaming over the path. A program may write it at the same moment, and only an exchange shows
    // which inode was displaced.
    let mut parents = Parents::new(trees.to);
    let (into, _) = parents.resolve(path)?;
    let (mut in_scratch, mut expected) = (new_inode, old);
    for _ in 0..PRESERVE_SWAPS_MAX {
        steps.before(Step::Carry)?;
        into.exchange_with(name, scratch_dir, scratch_name)?;
        let Some(out) = scratch_dir.inode(scratch_name)?.filter(|out| *out != expected) else { break };
        // A program has just installed a newer file, so swap that one back in.
        (in_scratch, expected) = (out, in_scratch);
    }

    steps.before(Step::Carry)?;
    scratch_dir.remove_tree(scratch_name)?;
    Ok(Some(new_inode))
}

/// Exchanges the two trees' entries at a path, unless a program has replaced the inode `old` in the new tree.
fn swap(from: &Dir, to: &Dir, (path, name): &Key, old: Inode) -> Result<()> {
    let (mut old_parents, mut new_parents) = (Parents::new(from), Parents::new(to));
    let (dir, _) = old_parents.resolve(path)?;
    let (into, _) = new_parents.resolve(path)?;
    if into.inode(name)? != Some(old) {
        return Ok(());
    }
    into.exchange_with(name, dir, name)?;
    if dir.inode(name)? == Some(old) {
        return Ok(());
    }
    // A program replaced the file between the check and the exchange, and its newer file wins.
    into.exchange_with(name, dir, name)
}

/// Removes `path` from the new tree, if it is still the inode that was preserved.
fn remove_preserved(
    trees: Trees<'_>,
    path: &str,
    name: &OsStr,
    preserved: PreservedInode,
    steps: &mut Steps,
) -> Result<()> {
    let mut parents = Parents::new(trees.to);
    let (into, _) = parents.resolve(path)?;
    if into.inode(name)? != Some(preserved.to) {
        return Ok(());
    }
    steps.before(Step::Carry)?;
    if preserved.directory {
        return into.remove_empty(name).map(drop);
    }

    // Move the file aside instead of unlinking it, so that a file which a program has just written can be put back.
    let (scratch_dir, scratch_name) = trees.scratch;
    scratch_dir.remove_tree(scratch_name)?;
    into.move_to(name, scratch_dir, scratch_name)?;
    if scratch_dir.inode(scratch_name)?.is_some_and(|inode| inode != preserved.to) {
        // A program has just installed a newer file, so put it back. If the path exists again, that file is newer
        // still.
        match scratch_dir.move_to(scratch_name, into, name) {
            Err(Error::Io { source, .. }) if source.kind() == std::io::ErrorKind::AlreadyExists => {}
            done => return done,
        }
    }
    steps.before(Step::Carry)?;
    scratch_dir.remove_tree(scratch_name)
}

/// Makes the directories above `path` as they are in `from`, where they are missing.
pub(super) fn make_parents(from: &Dir, to: &Dir, path: &str) -> Result<()> {
    for (end, _) in path.match_indices('/') {
        let ancestor = &path[..end];
        let mut parents = Parents::new(to);
        let (into, part) = parents.resolve(ancestor)?;
        if into.stat(part)?.is_none() {
            let created = with_writable_parent(to, ancestor, || into.mkdir(part))?;
            copy_metadata(&created, (from, ancestor), &from.child(ancestor)?.own_stat()?)?;
        }
    }
    Ok(())
}

/// Gives a new directory the owner, mode and attributes of the one at `path` in `from`.
pub(super) fn copy_metadata(created: &Dir, (from, path): (&Dir, &str), stat: &Stat) -> Result<()> {
    let (owner, group) = (rustix::fs::Uid::from_raw(stat.st_uid), rustix::fs::Gid::from_raw(stat.st_gid));
    // Only root may change the owner. An unprivileged agent can still set the group, if it is a member.
    let _ = rustix::fs::fchown(created, Some(owner), Some(group))
        .or_else(|_| rustix::fs::fchown(created, None, Some(group)));
    let mode = stat.st_mode & 0o7777;
    if let Some(access) = LocalAccess::at(from, path, Kind::Directory)? {
        access.apply_to(created, mode, created.path())?;
    }
    // With another group, the set-group-ID bit would give new entries the wrong group.
    let has_same_group = created.own_stat()?.st_gid == stat.st_gid;
    created.set_mode(if has_same_group { mode } else { mode & !0o2000 })
}
