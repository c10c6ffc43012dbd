//! Records the live directory as a new version without exchanging it, if it has that version's files already.
//!
//! An administrator who edits a set in place and publishes it then stays in the live tree, as do programs that watch it.
//!
//! Invariants:
//! - No live file is changed here.
//! - An edit made since the version was staged stays, as drift of the new version.

use std::sync::Arc;

use leaseward_state::config::{Manifest, ManifestEntry, ManifestNode};

use super::plan::unchanged_files;
use super::record::{Record, Stamp};
use super::slot::{Phase, RootId, State, TreeId, root_id};
use super::step::Step;
use super::{Applied, Applier, StagedTree, differs, drift};
use crate::error::Result;
use crate::fs::dir::Parents;

/// A live directory that had the files of a version when that was staged.
#[derive(Debug)]
pub(super) struct EqualTree {
    pub(super) root: RootId,
    /// One for each entry of that version.
    stamps: Vec<Stamp>,
}

impl Applier {
    /// Returns the live directory if installing `manifest` would change nothing in it.
    pub(super) fn equal_tree(&self, manifest: &Manifest) -> Result<Option<EqualTree>> {
        let Some(id) = root_id(&self.parent, &self.names.live)? else { return Ok(None) };
        let root = self.parent.child(&self.names.live)?;
        let record = self.slots.state().live.filter(|live| live.root == id).and_then(|live| self.record(&live));
        let record = record.unwrap_or_else(|| Arc::new(Record::unverified(Arc::default())));
        let old = &record.manifest;

        // Returns whether the path equals the entry, or `None` if it is missing or cannot be examined.
        let mut parents = Parents::new(&root);
        let mut compare = |entry: &ManifestEntry| {
            let (dir, name) = parents.resolve(&entry.path).ok()?;
            let attributes = (manifest.xattrs_of(&entry.path), self.owners.of(&entry.path));
            let difference = differs(&entry.node, attributes, (dir, name.as_ref()), &dir.stat(name).ok()??, None);
            Some(difference.ok()?.is_none())
        };

        // The paths that the version changes nearly always decide it, which saves a scan of the whole tree.
        let unchanged = unchanged_files(manifest, old);
        let is_changed = |i: usize| match &manifest.entries[i] {
            ManifestEntry { node: ManifestNode::File { .. }, .. } => unchanged[i].is_none(),
            entry => old.entry(&entry.path) != Some(entry),
        };
        let mut entries = manifest.entries.iter().enumerate();
        if entries.any(|(i, entry)| is_changed(i) && compare(entry) != Some(true)) {
            return Ok(None);
        }
        let is_dropped = |entry: &&ManifestEntry| manifest.entry(&entry.path).is_none();
        let mut dropped = old.entries.iter().filter(is_dropped).filter(|entry| !self.ignore.ignores(&entry.path));
        if dropped.any(|entry| compare(entry).is_some()) {
            return Ok(None);
        }

        // A scan skips ignored paths, but a switch would install a missing placeholder.
        let mut placeholders = manifest.entries.iter().filter(|entry| self.ignore.ignores(&entry.path));
        if placeholders.any(|entry| compare(entry).is_none()) {
            return Ok(None);
        }
        let mut stamps: Vec<_> =
            unchanged.iter().map(|old| old.map(|old| record.stamps[old]).unwrap_or_default()).collect();
        let drifts = drift::compare(&root, manifest, &self.ignore, &self.owners, Some(&mut stamps));
        Ok(drifts.is_ok_and(|drifts| drifts.is_empty()).then_some(EqualTree { root: id, stamps }))
    }

    /// Gives the live directory the number of the staged version, which has the same manifest. Its drift stays.
    pub(crate) fn renumber(&mut self) -> Result<()> {
        let live = self.slots.state().live.and_then(|live| Some((live, self.record(&live)?)));
        if let (Some(ready), Some((live, record))) = (&mut self.ready, live)
            && ready.wanted.manifest == live.manifest
        {
            ready.equal.get_or_insert_with(|| EqualTree { root: live.root, stamps: record.stamps.clone() });
        }
        self.switch().map(drop)
    }

    /// Makes the staged version live by recording it for the live directory. The staged tree is discarded.
    pub(super) fn keep_live_tree(&mut self, staged: StagedTree, equal: EqualTree) -> Result<Applied> {
        let (before, root) = (*self.slots.state(), self.parent.child(&self.names.live)?);
        let live = TreeId { version: staged.wanted.version, manifest: staged.wanted.manifest, root: equal.root };

        // A version is durable before it is live, and other programs wrote these files.
        if before.live.is_none_or(|old| (old.manifest, old.root) != (live.manifest, live.root)) {
            self.steps.before(Step::SyncTree)?;
            root.sync_file_system()?;
        }
        let (record, mut stamps) = (Record::unverified(staged.manifest), equal.stamps);
        self.remove_sharing_tree(&self.names.next.clone(), &root, &record, &mut stamps)?;
        self.write_state(State { phase: Phase::Idle, live: Some(live), next: None, ..before })?;

        self.cache_record(Some((live, Arc::new(record))));
        (self.planned, self.unfinished, self.was_kept) = (None, Some(stamps), true);
        Ok(staged.done)
    }
}
