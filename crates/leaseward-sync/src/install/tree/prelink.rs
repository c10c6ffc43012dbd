//! Prelinks the next tree as a hard-linked copy of the live one, so that an apply only pays for changed files.
//!
//! Invariants:
//! - The copy is at the staging path, so normal recovery removes it after a crash.
//! - A prelinked file is kept only if it is the inode that the plan would link there. Everything else is built as
//!   usual.
//! - A complete copy is durable, so an apply need not sync the entries that it leaves unchanged.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use leaseward_state::config::{Manifest, ManifestNode};

use super::Applier;
use super::plan::{Action, Origin, Plan, SourceTree};
use super::record::{Stamp, read_stamp};
use super::slot::{RootId, TreeId, root_id};
use super::step::{Step, Steps};
use crate::EncodedManifest;
#[cfg(test)]
use crate::error::Error;
use crate::error::Result;
use crate::fs::dir::{Dir, OWNER_RWX, Parents};
use crate::fs::owner::finish_directory;

/// A hard-linked copy of the live tree at the staging path.
#[derive(Debug)]
pub(crate) struct PrelinkedTree {
    /// The live tree that was copied.
    live: TreeId,
    root: RootId,
    manifest: Arc<EncodedManifest>,
    /// The stamp of each linked file; the default stamp for files that were not linked.
    stamps: Vec<Stamp>,
}

/// The entries of a prelinked tree that the new version keeps.
#[derive(Debug, Default)]
pub(crate) struct PrelinkedEntries {
    /// For each entry of the new manifest: whether it is already in place.
    is_in_place: Vec<bool>,
    /// Existing directories whose entries or mode change. The root is not listed, because it always counts as changed.
    changed: HashSet<String>,
    /// Files of the live tree that get another path, with their stamps after the old path was unlinked.
    moved: HashMap<usize, Stamp>,
}

impl PrelinkedEntries {
    /// Returns the refreshed stamp of a source file that moves to another path, if the file is still verified.
    pub(crate) fn moved(&self, origin: Origin) -> Option<Stamp> {
        if origin.tree == 0 { self.moved.get(&origin.entry).copied() } else { None }
    }

    /// Returns whether an entry of the new manifest is already in place.
    pub(crate) fn is_in_place(&self, entry: usize) -> bool {
        self.is_in_place.get(entry).copied().unwrap_or(false)
    }

    /// Records that a directory must get its mode again, and be synced.
    pub(crate) fn mark_changed(&mut self, path: &str) {
        self.changed.insert(path.to_owned());
    }

    /// Returns whether a directory is already in place and needs no more work.
    pub(crate) fn is_done(&self, entry: usize, path: &str) -> bool {
        self.is_in_place(entry) && !self.changed.contains(path)
    }

    /// Returns how many files and directories must be written or changed, and therefore synced.
    pub(crate) fn fresh(&self, actions: &[Action]) -> usize {
        let needs_sync = |(entry, action): (usize, &Action)| {
            matches!(action, Action::Write | Action::Copy(_) | Action::Directory) && !self.is_in_place(entry)
        };
        actions.iter().enumerate().filter(|item| needs_sync(*item)).count() + self.changed.len()
    }
}

fn parent_of(path: &str) -> &str {
    path.rsplit_once('/').map_or("", |(parent, _)| parent)
}

/// Removes outdated entries from a prelinked tree.
struct Pruner<'a> {
    root: &'a Dir,
    steps: &'a mut Steps,
    /// The manifest of the prelinked tree.
    manifest: &'a Manifest,
    changed: HashSet<String>,
}

impl Pruner<'_> {
    /// Marks the parent directory of `path` as changed, and makes it writable.
    fn touch(&mut self, path: &str) -> Result<()> {
        let dir = parent_of(path);
        let entries = &self.manifest.entries;
        let Ok(at) = entries.binary_search_by(|entry| entry.path.as_str().cmp(dir)) else { return Ok(()) };
        let ManifestNode::Directory { mode } = entries[at].node else { return Ok(()) };
        if self.changed.insert(dir.to_owned()) && mode & OWNER_RWX != OWNER_RWX {
            self.root.child(dir)?.set_mode(OWNER_RWX)?;
        }
        Ok(())
    }

    fn remove(&mut self, path: &str) -> Result<()> {
        self.touch(path)?;
        self.steps.before(Step::RemoveTree)?;
        let (dir, name) = path.rsplit_once('/').unwrap_or(("", path));
        match dir {
            "" => self.root.remove_tree(name),
            dir => self.root.child(dir)?.remove_tree(name),
        }
    }
}

impl PrelinkedTree {
    /// Removes the entries that the new version drops or changes from the prelinked tree at `root`.
    pub(crate) fn clear(
        &self,
        root: &Dir,
        manifest: &Manifest,
        plan: &Plan,
        source_trees: &[SourceTree],
        steps: &mut Steps,
    ) -> Result<PrelinkedEntries> {
        let mut pruner = Pruner { root, steps, manifest: &self.manifest, changed: HashSet::new() };
        let mut is_in_place = vec![false; manifest.entries.len()];

        // The first source tree is the one that was copied, unless the plan is outdated.
        let live =
            source_trees.first().filter(|source_tree| source_tree.record.manifest.name() == self.manifest.name());
        let (mut moved, mut is_reused) = (HashMap::new(), vec![false; self.manifest.entries.len()]);
        for action in plan.actions.iter().filter(|_| live.is_some()) {
            if let Action::Link(Origin { tree: 0, entry }) = action {
                is_reused[*entry] = true;
            }
        }
        let mut live = live.map(|source_tree| (Parents::new(&source_tree.root), &source_tree.verified));

        let mut remaining = manifest.entries.len();
        // Walk backwards, so that a directory's entries are removed before it is. Both manifests are sorted, so one
        // merge pass is enough.
        for (i, entry) in self.manifest.entries.iter().enumerate().rev() {
            let is_file = matches!(entry.node, ManifestNode::File { .. });
            if is_file && self.stamps[i] == Stamp::default() {
                // The file was not prelinked.
                continue;
            }
            while remaining > 0 && manifest.entries[remaining - 1].path > entry.path {
                remaining -= 1;
            }
            let at = remaining.checked_sub(1).filter(|at| manifest.entries[*at].path == entry.path);
            let is_unchanged = at.is_some_and(|at| match (plan.actions[at], &entry.node) {
                (Action::Link(origin), ManifestNode::File { .. }) => {
                    let verified = source_trees[origin.tree].verified[origin.entry];
                    verified.is_some_and(|verified| verified.same_data(&self.stamps[i]))
                }
                (Action::Symlink, node) => manifest.entries[at].node == *node,
                // Keep the directory even if its mode changes, so that its entries can stay.
                (Action::Directory, ManifestNode::Directory { .. }) => true,
                _ => false,
            });

            match at.filter(|_| is_unchanged) {
                Some(at) => {
                    is_in_place[at] = true;
                    if manifest.entries[at].node != entry.node {
                        pruner.changed.insert(entry.path.clone());
                    }
                }
                None if is_reused[i]
                    && let Some((live, verified)) = &mut live =>
                {
                    // Unlinking changes ctime. Refresh the stamp, or the file would have to be hashed.
                    let before = read_stamp(live, &entry.path);
                    pruner.remove(&entry.path)?;
                    let after = read_stamp(live, &entry.path);
                    if verified[i] == Some(before) && after.same_data(&before) {
                        moved.insert(i, after);
                    }
                }
                None => pruner.remove(&entry.path)?,
            }
        }

        // The build adds the missing entries, so their directories must be writable and must be synced.
        for (entry, _) in manifest.entries.iter().zip(&is_in_place).filter(|(_, is_in_place)| !**is_in_place) {
            pruner.touch(&entry.path)?;
        }
        Ok(PrelinkedEntries { is_in_place, changed: pruner.changed, moved })
    }
}

impl Applier {
    /// Prelinks the next tree if the live one is large enough, and refreshes `stamps`, because linking changes ctime. A
    /// failure only makes the next apply slower.
    pub(super) fn prelink_next(
        &mut self,
        live: TreeId,
        root: &Dir,
        manifest: &Arc<EncodedManifest>,
        stamps: &mut [Stamp],
    ) -> Result<()> {
        let files = manifest.entries.iter().filter(|entry| matches!(entry.node, ManifestNode::File { .. }));
        if files.count() < self.prelink_min_files {
            return Ok(());
        }
        match self.link_all(live, root, manifest, stamps) {
            Ok(prelinked) => self.prelinked = Some(prelinked),
            #[cfg(test)]
            Err(Error::Killed) => return Err(Error::Killed),
            Err(error) => {
                tracing::info!(target = %self.names.live, %error,
                    "cannot prelink the next tree; the next apply will be slower");
                self.parent.remove_tree(&self.names.next)?;
            }
        }
        Ok(())
    }

    /// Creates a durable hard-linked copy of the live tree at the staging path.
    fn link_all(
        &mut self,
        live: TreeId,
        root: &Dir,
        manifest: &Arc<EncodedManifest>,
        stamps: &mut [Stamp],
    ) -> Result<PrelinkedTree> {
        let next = self.make_root()?;
        let (mut to, mut from) = (Parents::new(&next), Parents::new(root));
        let mut linked = vec![Stamp::default(); stamps.len()];
        for (i, entry) in manifest.entries.iter().enumerate() {
            let (dir, name) = to.resolve(&entry.path)?;
            match &entry.node {
                ManifestNode::Directory { .. } => {
                    self.steps.before(Step::MakeDirectory)?;
                    dir.mkdir(name)?;
                }
                ManifestNode::Symlink { target } => {
                    self.steps.before(Step::MakeLink)?;
                    dir.symlink(target, name)?;
                }
                ManifestNode::File { .. } => {
                    // Linking changes ctime and would hide an edit, so compare the stamp just before.
                    if stamps[i] == Stamp::default() || read_stamp(&mut from, &entry.path) != stamps[i] {
                        stamps[i] = Stamp::default();
                        continue;
                    }
                    let (live_dir, live_name) = from.resolve(&entry.path)?;
                    self.steps.before(Step::LinkFile)?;
                    if !self.steps.can_link() || !dir.hard_link(name, live_dir, live_name)? {
                        continue;
                    }
                    let after = dir.stat(name)?.as_ref().map_or_else(Stamp::default, Stamp::from_stat);
                    stamps[i] = if after.same_data(&stamps[i]) { after } else { Stamp::default() };
                    linked[i] = after;
                }
            }
        }

        // Set modes last and deepest first, because a mode may forbid access to the entries below.
        for entry in manifest.entries.iter().rev() {
            if let ManifestNode::Directory { mode } = entry.node {
                finish_directory(&next, &entry.path, mode, self.owners.of(&entry.path))?;
            }
        }

        // An apply syncs only the entries that it changes, so the copy must be durable before it is offered.
        self.steps.before(Step::SyncTree)?;
        next.sync_file_system()?;
        let next_root = root_id(&self.parent, &self.names.next)?.ok_or_else(|| self.changed(&self.names.next))?;
        Ok(PrelinkedTree { live, root: next_root, manifest: Arc::clone(manifest), stamps: linked })
    }

    /// Returns the stamps of the prelinked tree, if it is still a copy of the live tree.
    pub(super) fn prelinked_stamps(&self) -> Result<Option<&[Stamp]>> {
        let Some(prelinked) = &self.prelinked else { return Ok(None) };
        Ok(self.is_copy_of_live(prelinked)?.then_some(&prelinked.stamps))
    }

    /// Takes the prelinked tree, if it is still a copy of the live tree.
    pub(super) fn take_prelinked(&mut self) -> Result<Option<PrelinkedTree>> {
        let Some(prelinked) = self.prelinked.take() else { return Ok(None) };
        Ok(self.is_copy_of_live(&prelinked)?.then_some(prelinked))
    }

    fn is_copy_of_live(&self, prelinked: &PrelinkedTree) -> Result<bool> {
        Ok(self.slots.state().live == Some(prelinked.live)
            && self.is_target_managed()?
            && root_id(&self.parent, &self.names.next)? == Some(prelinked.root))
    }
}
