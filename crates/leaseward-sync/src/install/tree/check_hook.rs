//! Adds ignored files to the staged tree, so that the check hook sees the tree as it will be when live.
//!
//! Invariants:
//! - The check gets copies, so its writes cannot reach a running program.
//! - Afterwards the tree is durably restored to the published content. Programs keep writing until the switch, which
//!   preserves their files as they are then.
//!
//! Sockets and large content are not copied: a check reads certificates, not caches.

use std::collections::{BTreeSet, HashSet};
use std::ffi::{OsStr, OsString};
use std::io::Read as _;

use leaseward_state::config::ManifestNode;
use rustix::fs::{Mode, Stat};

use super::Applier;
use super::preserve::{copy_metadata, has_published_content, make_parents, managed_paths, with_parent};
use super::record::Stamp;
use super::unlocked::with_writable_parent;
use crate::error::{Result, at};
use crate::fs::access::LocalAccess;
use crate::fs::dir::{Dir, Kind, OWNER_RWX, Parents, chown, kind, link_target};
use crate::fs::space::free;
use crate::limits::{BLOCK_BYTES, CHECK_COPY_BYTES_MAX, CHECK_COPY_ENTRIES_MAX};

impl Applier {
    /// Copies the live tree's ignored files into the staged tree, within size limits. Returns the number of paths left
    /// out and the first of them, if there are any.
    ///
    /// # Errors
    /// [`crate::Error::Io`]; the staged tree may then hold some of the copies.
    pub(crate) fn add_ignored_for_check(&mut self) -> Result<Option<(usize, String)>> {
        if let Some(ready) = &mut self.ready {
            // The check hook may write to the tree, so the switch must check it again.
            ready.expected.last_check = None;
        }
        if self.ignore.is_empty() {
            return Ok(None);
        }
        self.move_placeholders_aside()?;
        let Some(ready) = self.ready.as_ref().filter(|ready| ready.exists) else { return Ok(None) };
        let from = self.parent.child(&self.names.live)?;
        let to = self.parent.child(&self.names.next)?;
        let mut managed_paths = managed_paths(&ready.manifest);
        for entry in &ready.moved_placeholders {
            managed_paths.remove(ready.manifest.entries[*entry].path.as_str());
        }
        let omitted =
            copy_ignored(&from, &to, self.reserve, &|path| !managed_paths.contains(path) && self.ignore.ignores(path));
        // If a program's file is too large or unreadable, the check gets the published placeholder instead.
        self.restore_placeholders(|existing| existing.is_none())?;
        omitted
    }

    /// Moves placeholders out of the staged tree: published files at ignored paths where a program has written its own
    /// file. The program's file is the one that will be live.
    fn move_placeholders_aside(&mut self) -> Result<()> {
        let Some(old) = self.live_manifest() else { return Ok(()) };
        self.clear(&self.names.trash.clone())?;
        let Some(ready) = self.ready.as_mut().filter(|ready| ready.exists) else { return Ok(()) };
        let from = self.parent.child(&self.names.live)?;
        let to = self.parent.child(&self.names.next)?;

        let mut scratch = None;
        for (i, entry) in ready.manifest.entries.iter().enumerate() {
            let path = entry.path.as_str();
            if matches!(entry.node, ManifestNode::Directory { .. }) || !self.ignore.ignores(path) {
                continue;
            }
            let name = OsStr::new(path.rsplit('/').next().unwrap_or(path));
            let is_ignored = |dir: &Dir, stat: &Stat| {
                kind(stat) != Kind::Directory && !has_published_content(&old, path, (dir, name), stat)
            };
            if with_parent(&from, path, |dir| Ok(dir.stat(name)?.filter(|stat| is_ignored(dir, stat))))?.is_none() {
                continue;
            }

            let scratch = match &scratch {
                Some(scratch) => scratch,
                None => scratch.insert(self.parent.mkdir(&self.names.trash)?),
            };
            let mut parents = Parents::new(&to);
            let (dir, _) = parents.resolve(path)?;
            with_writable_parent(&to, path, || {
                rename_stamped((dir, name), (scratch, i.to_string().as_ref()), &mut ready.expected.stamps)
            })?;
            ready.moved_placeholders.push(i);
        }
        Ok(())
    }

    /// Moves placeholders back into the staged tree, where `may_replace` accepts the metadata of what is now at the
    /// path.
    fn restore_placeholders(&mut self, may_replace: impl Fn(Option<Stat>) -> bool) -> Result<()> {
        let Some(ready) = self.ready.as_mut().filter(|ready| !ready.moved_placeholders.is_empty()) else {
            return Ok(());
        };
        let root = self.parent.child(&self.names.next)?;
        let scratch = self.parent.child(&self.names.trash)?;
        for i in &ready.moved_placeholders {
            let (path, number, mut parents) = (&ready.manifest.entries[*i].path, i.to_string(), Parents::new(&root));
            let (dir, name) = parents.resolve(path)?;
            if scratch.stat(&number)?.is_some() && may_replace(dir.stat(name)?) {
                with_writable_parent(&root, path, || {
                    dir.remove_tree(name)?;
                    rename_stamped((&scratch, number.as_ref()), (dir, name.as_ref()), &mut ready.expected.stamps)
                })?;
            }
        }
        Ok(())
    }

    /// Removes everything unpublished from the staged tree: the copies, and any files that the check hook created.
    ///
    /// # Errors
    /// [`crate::Error::Io`]; the tree must then not become live.
    pub(crate) fn undo_check_changes(&mut self) -> Result<()> {
        self.restore_placeholders(|_| true)?;
        let Some(ready) = &self.ready else { return Ok(()) };
        let root = self.parent.child(&self.names.next)?;
        let parent = |path: &str| path.rsplit_once('/').map_or_else(String::new, |(parent, _)| parent.to_owned());
        let mut touched: BTreeSet<_> =
            ready.moved_placeholders.iter().map(|i| parent(&ready.manifest.entries[*i].path)).collect();
        for (path, name) in unpublished_paths(&root, &managed_paths(&ready.manifest))? {
            with_writable_parent(&root, &path, || Parents::new(&root).resolve(&path)?.0.remove_tree(&name))?;
            touched.insert(parent(&path));
        }
        touched.iter().try_for_each(|path| if path.is_empty() { root.sync() } else { root.child(path)?.sync() })
    }
}

/// Copies the paths that `is_ignored` selects from `from` into `to`, within size limits. Returns the number of paths
/// left out and the first of them, if there are any.
pub(crate) fn copy_ignored(
    from: &Dir,
    to: &Dir,
    reserve: u64,
    is_ignored: &dyn Fn(&str) -> bool,
) -> Result<Option<(usize, String)>> {
    let free = free(to, to.path(), reserve)?;
    // Each copy counts as at least one block, so this budget also leaves half of the inodes free.
    let mut bytes = CHECK_COPY_BYTES_MAX.min(free.bytes / 2).min((free.inodes / 2).saturating_mul(BLOCK_BYTES));

    let (mut top, mut in_top) = (String::new(), 0);
    let (mut left_out, mut first) = (0, None);
    from.visit_mount(&mut |path, dir, name, stat| {
        if !is_ignored(path) {
            return Ok(());
        }

        // Limit each ignored directory separately, so that a cache leaves budget for the certificates after it.
        match path.strip_prefix(top.as_str()).is_some_and(|rest| rest.starts_with('/')) {
            true => in_top += 1,
            false => (top, in_top) = (path.to_owned(), 0),
        }

        let copied = in_top <= CHECK_COPY_ENTRIES_MAX
            && make_parents(from, to, path)
                .and_then(|()| {
                    let mut parents = Parents::new(to);
                    let (into, _) = parents.resolve(path)?;
                    with_writable_parent(to, path, || copy((dir, name, stat), into, &mut bytes))
                })
                .unwrap_or(false);
        if !copied {
            left_out += 1;
            first.get_or_insert_with(|| path.to_owned());
        }
        Ok(())
    })?;
    Ok(first.map(|first| (left_out, first)))
}

/// Renames a file. That changes its ctime, so its entry in `stamps` is refreshed, unless the file was also modified.
fn rename_stamped((from, name): (&Dir, &OsStr), (to, other): (&Dir, &OsStr), stamps: &mut [Stamp]) -> Result<()> {
    let before = from.stat(name)?.as_ref().map(Stamp::from_stat);
    from.move_to(name, to, other)?;
    if let (Some(before), Some(after)) = (before, to.stat(other)?.as_ref().map(Stamp::from_stat))
        && after.same_data(&before)
    {
        stamps.iter_mut().filter(|stamp| **stamp == before).for_each(|stamp| *stamp = after);
    }
    Ok(())
}

/// Copies an entry under the same name if it fits into the budget `bytes`. Returns whether it was copied.
fn copy((dir, name, stat): (&Dir, &OsStr, &Stat), into: &Dir, bytes: &mut u64) -> Result<bool> {
    let Some(part) = name.to_str() else { return Ok(false) };
    let size = if kind(stat) == Kind::File { stat.st_size as u64 } else { 0 };
    let Some(remaining) = bytes.checked_sub(size.max(1).next_multiple_of(BLOCK_BYTES)) else { return Ok(false) };
    *bytes = remaining;

    match kind(stat) {
        Kind::Directory => {
            let created = into.mkdir(part)?;
            copy_metadata(&created, (dir, part), stat)?;
            // Keep the directory writable, or an unprivileged agent could not copy its entries.
            created.set_mode(stat.st_mode & 0o7777 | OWNER_RWX)?;
        }
        Kind::Symlink => into.symlink(&link_target(dir, name)?, part)?,
        Kind::File => {
            let path = into.path().join(part);
            let file = dir.file(name)?;
            let mut copy = into.create(part)?;
            std::io::copy(&mut (&file).take(size), &mut copy).map_err(at("copy", &path))?;
            // Only root may change the owner. An unprivileged agent has read the original, so keeping the copy exposes
            // nothing.
            chown(&copy, stat.st_uid, stat.st_gid, &path).ok();
            LocalAccess::read(&file, &path)?.apply_to(&copy, stat.st_mode, &path)?;
            rustix::fs::fchmod(&copy, Mode::from_raw_mode(stat.st_mode & 0o7777))
                .map_err(at("set the mode of", &path))?;
        }
        Kind::Special => return Ok(false),
    }
    Ok(true)
}

/// Returns the topmost paths of a tree that are not in `managed_paths`.
fn unpublished_paths(root: &Dir, managed_paths: &HashSet<&str>) -> Result<Vec<(String, OsString)>> {
    let mut others: Vec<(String, OsString)> = Vec::new();
    root.visit_mount(&mut |path, _, name, _| {
        let last = others.last().and_then(|(last, _)| path.strip_prefix(last.as_str()));
        if !managed_paths.contains(path) && !last.is_some_and(|rest| rest.starts_with('/')) {
            others.push((path.to_owned(), name.to_owned()));
        }
        Ok(())
    })?;
    Ok(others)
}
