//! Switches to the staged tree and does the deferred cleanup.
//!
//! Invariants:
//! - When the switch succeeds, the new tree is live and durable. Recovery covers the deferred work, so skipping it only
//!   costs time.
//! - When it fails after the exchange, the trees are exchanged again.
//! - Unlinking an older tree changes the ctime of shared files. Their stamps are refreshed only if they matched just
//!   before the unlink. Otherwise the file loses its stamp and is read again.
//!
//! A scan misses an edit that falls in the microseconds between that `stat` and the unlink and also restores mtime.
//! Full verification finds it, because it reads every file.

use std::io::ErrorKind;
use std::sync::Arc;

use leaseward_state::config::ManifestNode;

use super::preserve::{PreservedPaths, Trees};
use super::record::{self, Record, Stamp, TreeCheck, advance_times, check_tree, settle_stamps, unlink_shared};
use super::retired::{remove_unused, save_late_edits};
use super::slot::{Phase, State, TreeId, root_id};
use super::step::Step;
use super::{Applied, Applier, StagedTree};
use crate::EncodedManifest;
use crate::error::{Error, Result};
use crate::fs::dir::{Dir, OWNER_RWX};
use crate::fs::mounts;

impl Applier {
    /// Makes the staged tree live: checks it again, exchanges the trees, retains the old one and syncs the parent.
    pub(super) fn switch_to_ready(&mut self) -> Result<Applied> {
        let Some(mut staged) = self.ready.take() else { return Err(self.changed(&self.names.next)) };

        // Repeat the plan's checks. A check hook or a load balancer may have taken long, and the target may have been
        // replaced or mounted over in that time.
        self.refuse_mounts()?;
        self.refuse_unmanaged_target(&staged.manifest)?;
        let live_root = root_id(&self.parent, &self.names.live)?;
        if let Some(equal) = staged.equal.take().filter(|equal| Some(equal.root) == live_root) {
            return self.keep_live_tree(staged, equal);
        }

        let StagedTree { wanted, manifest, mut expected, replaced, exists, done, .. } = staged;
        if exists && !self.is_target_managed()? {
            // An unmanaged tree may not be retained, so a mount made since the plan would be emptied.
            self.refuse_binds(true)?;
        }
        self.hold_mounted_previous()?;

        // Link the ignored files before the exchange, so that programs find them in the new tree at once.
        let before = *self.slots.state();
        let root = self.parent.child(&self.names.next)?;
        let mut preserved = None;
        if exists {
            // Free the scratch name, which is used to swap in files that programs replace during the switch.
            self.clear(&self.names.trash.clone())?;
            let from = self.parent.child(&self.names.live)?;
            let trees = Trees { from: &from, to: &root, scratch: (&self.parent, &self.names.trash) };
            let paths = PreservedPaths::begin(trees, &manifest, &self.ignore, &mut self.steps)?;
            paths.refresh_stamps(&mut expected);
            preserved = Some(paths);
        }
        if exists && let Some(live) = self.parent.stat(&self.names.live)? {
            // The root gets its exact mode only now: it had to stay writable, and entries must not inherit its group.
            if live.st_mode & 0o7000 != 0 || live.st_mode & OWNER_RWX != OWNER_RWX {
                root.set_mode(live.st_mode & 0o7777)?;
            }
        }

        // Check the tree as late as possible: it may share inodes with the live tree, so an edit there changes both.
        self.steps.before(Step::Check)?;
        // A recent check of the new tree does not cover the live tree's ACLs, which the build has copied.
        if exists {
            replaced.check(&self.parent.child(&self.names.live)?)?;
        }
        let mut stamps = match expected.last_check.take().and_then(TreeCheck::if_recent) {
            Some(stamps) => stamps,
            None => check_tree(&root, &manifest, &expected, &self.owners)?,
        };
        if exists {
            advance_times((&root, &self.parent.child(&self.names.live)?), &manifest, &expected, &mut stamps)?;
        }

        // Programs' files replace published placeholders only after the check, which would report them as changes.
        if let Some(preserved) = preserved.as_mut().filter(|_| !self.ignore.is_empty()) {
            let from = self.parent.child(&self.names.live)?;
            let old = self.live_manifest();
            let trees = Trees { from: &from, to: &root, scratch: (&self.parent, &self.names.trash) };
            let versions = (old.as_deref().map(|old| &**old), &**manifest);
            preserved.keep_changed(trees, versions, &self.ignore, &mut self.steps)?;
        }

        // The state file must durably name the new root before the exchange. After a crash, recovery looks for that
        // root at the live path to tell whether the exchange happened. Readers see the new version from the exchange
        // on.
        let next = root_id(&self.parent, &self.names.next)?.ok_or_else(|| self.changed(&self.names.next))?;
        let next = TreeId { version: wanted.version, manifest: wanted.manifest, root: next };
        self.write_state(State { phase: Phase::Staged, next: Some(next), ..before })?;
        self.exchange(exists)?;

        // The old tree is now at the staging path. The switch is durable once the parent is synced; until then, any
        // failure exchanges the trees back.
        let (mut pending_moves, mut is_retained) = (None, false);
        let complete = || -> Result<Option<TreeId>> {
            if let Some(mut preserved) = preserved {
                // Repeat the changes that programs made in the old tree between the linking and the exchange.
                let from = self.parent.child(&self.names.next)?;
                let trees = Trees { from: &from, to: &root, scratch: (&self.parent, &self.names.trash) };
                preserved.follow(trees, &manifest, &self.ignore, &mut self.steps)?;
                pending_moves = Some((preserved, from));
            }

            self.rename_previous_for_deletion()?;
            let displaced = root_id(&self.parent, &self.names.next)?;
            let previous = before.live.filter(|live| Some(live.root) == displaced);
            // An unmanaged tree may have ignored files that could not be preserved.
            if previous.is_some() || exists && (!self.ignore.is_empty() || self.is_in_use(&self.names.next)?) {
                self.steps.before(Step::KeepPrevious)?;
                self.parent.rename(&self.names.next, &self.names.previous)?;
                is_retained = true;
            }

            self.steps.before(Step::SyncParent)?;
            self.parent.sync().map(|()| previous)
        };
        let previous = match complete() {
            Ok(previous) => previous,
            #[cfg(test)]
            Err(Error::Killed) => return Err(Error::Killed),
            Err(error) => {
                let old = if is_retained { &self.names.previous } else { &self.names.next };
                self.switch_back(&old.clone(), exists)?;
                return Err(error);
            }
        };

        // The switch is final. These steps could not be undone, so they come after the sync and cannot fail the switch.
        if is_retained {
            self.enclose(&self.names.previous);
        }
        if let Some((preserved, from)) = pending_moves {
            preserved.move_refused(&from, &root);
            self.preserved = previous.is_some().then_some(preserved);
        }

        // Recovery derives this state from `Staged` and the directories, so writing it is deferred to `finish`.
        self.slots.set_in_memory(State { phase: Phase::Idle, live: Some(next), previous, next: None });
        self.planned = None;
        self.cache_record(Some((next, Arc::new(Record::unverified(manifest)))));
        self.unfinished = Some(stamps);
        (self.was_kept, self.are_edits_saved, self.may_share_with_previous) = (false, false, true);
        self.unshare_if_possible();
        Ok(done)
    }

    /// Undoes a switch that cannot be completed. A failed sync is not repeated, because the kernel reports lost writes
    /// only once. After a crash either tree may be live; both are complete.
    fn switch_back(&mut self, old: &str, exists: bool) -> Result<()> {
        if !exists {
            return self.parent.rename(&self.names.live, &self.names.next);
        }
        self.parent.exchange(old, &self.names.live)?;
        if *old != self.names.next {
            self.parent.rename(old, &self.names.next)?;
        }
        Ok(())
    }

    fn exchange(&mut self, exists: bool) -> Result<()> {
        self.steps.before(Step::Switch)?;
        // Check again, because preserving the ignored files may have taken a while.
        self.refuse_mounts()?;
        if exists {
            self.parent.exchange(&self.names.next, &self.names.live).map_err(with_advice)?;
        } else {
            self.parent.rename(&self.names.next, &self.names.live)?;
        }
        Ok(())
    }

    /// Does the work deferred by the last switch, if any: saves the local edits that it replaced, removes the oldest
    /// tree, prelinks the next one, and records stamps so that later scans and applies need not read the live files.
    ///
    /// # Errors
    /// [`crate::Error::Io`], [`crate::Error::DiskFull`]. Reopening the set or the next apply then does the cleanup.
    pub fn finish(&mut self) -> Result<()> {
        let Some(mut stamps) = self.unfinished.take() else { return Ok(()) };

        // Make `Idle` durable first, so that recovery no longer interprets what it finds at the staging path.
        let state = *self.slots.state();
        self.write_state(state)?;
        self.save_edits_of_previous()?;
        self.keep_if_in_use(&self.names.trash)?;
        save_late_edits(&self.parent, &self.names.trash, (&self.state_dir, &self.target()), &self.ignore)?;

        let Some(live) = state.live else { return Ok(()) };
        let Some(record) = self.record(&live) else { return Ok(()) };
        let root = self.parent.child(&self.names.live)?;
        self.remove_sharing_tree(&self.names.trash.clone(), &root, &record, &mut stamps)?;
        self.steps.before(Step::RemoveTree)?;
        self.parent.remove_tree(&self.names.next)?;
        self.drop_records()?;

        // Unlinking and prelinking both change the ctime of live files, so the stamps are recorded after them.
        self.prelink_next(live, &root, &record.manifest, &mut stamps)?;
        self.save_stamps(live, &root, &record.manifest, stamps)?;
        remove_unused(&self.target(), &self.state_dir, &self.ignore)
    }

    /// Returns whether the last switch installed a new tree, and every live file has a stamp. If not, a file may have
    /// been modified around the switch, or [`Applier::finish`] has not completed.
    pub(crate) fn is_verified(&self) -> bool {
        let record = self.slots.state().live.and_then(|live| self.record(&live));
        !self.was_kept
            && record.is_none_or(|record| {
                let mut files = record.manifest.entries.iter().zip(&record.stamps);
                files.all(|(entry, stamp)| {
                    !matches!(entry.node, ManifestNode::File { .. }) || *stamp != Stamp::default()
                })
            })
    }

    /// Frees the space of old trees that processes have left, and of ignored files that programs have removed since the
    /// last switch, but that the previous tree still links. The list of preserved files is in memory only, so after a reopen they stay until the next version.
    ///
    /// # Errors
    /// [`crate::Error::Io`].
    pub(crate) fn release_removed(&mut self) -> Result<()> {
        remove_unused(&self.target(), &self.state_dir, &self.ignore)?;
        self.unshare_previous()?;
        let Some(previous) = self.slots.state().previous else { return Ok(()) };
        let Some(record) = self.record(&previous) else { return Ok(()) };
        let root = self.root_of(&self.names.previous);
        let Some(preserved) = &mut self.preserved else { return Ok(()) };
        let from = self.parent.child(root)?;
        let to = self.parent.child(&self.names.live)?;
        preserved.release(&from, &to, &record.manifest)
    }

    /// Deletes a tree that may share files with the live one, and refreshes `stamps`, because unlinking changes ctime.
    pub(super) fn remove_sharing_tree(
        &mut self,
        name: &str,
        root: &Dir,
        record: &Record,
        stamps: &mut [Stamp],
    ) -> Result<()> {
        mounts::refuse_below(&self.parent, &[name])?;
        let old_root =
            if self.parent.stat(name)?.is_some() { Some(self.parent.child(self.root_of(name))?) } else { None };
        self.steps.before(Step::RemoveTree)?;
        unlink_shared(root, old_root.as_ref(), &record.manifest, stamps)?;
        self.steps.before(Step::RemoveTree)?;
        self.parent.remove_tree(name)
    }

    /// Saves the stamps of the live tree. Call this after the last operation that changes the ctime of its files.
    pub(super) fn save_stamps(
        &mut self,
        live: TreeId,
        root: &Dir,
        manifest: &Arc<EncodedManifest>,
        mut stamps: Vec<Stamp>,
    ) -> Result<()> {
        self.steps.before(Step::Stamp)?;
        let probe = self.parent.mkdir(&self.names.trash)?;
        let settled = settle_stamps(root, manifest, &mut stamps, &probe);
        self.steps.before(Step::RemoveTree)?;
        self.parent.remove_tree(&self.names.trash)?;
        settled?;
        let record = Arc::new(Record { manifest: Arc::clone(manifest), stamps });
        self.cache_record(Some((live, Arc::clone(&record))));
        self.steps.before(Step::SaveRecord)?;
        record.save(&self.state_dir, &record::name(live.version, live.manifest))
    }

    /// Calls [`Applier::finish`] and only logs a failure, because skipping the cleanup only costs time later.
    pub(super) fn finish_if_possible(&mut self) -> Result<()> {
        match self.finish() {
            #[cfg(test)]
            Err(Error::Killed) => Err(Error::Killed),
            Err(error) => {
                tracing::warn!(target = %self.names.live, %error, "could not clean up after a switch");
                Ok(())
            }
            Ok(()) => Ok(()),
        }
    }
}

/// Adds the likely cause and the fix to the error of a failed exchange.
fn with_advice(mut error: Error) -> Error {
    if let Error::Io { source, .. } = &mut error {
        let advice = match source.kind() {
            ErrorKind::CrossesDevices => {
                "overlayfs cannot rename a directory of a lower layer, as in a container image: replace it with a copy"
            }
            ErrorKind::ResourceBusy => "the directory is a mount point: unmount it",
            ErrorKind::PermissionDenied => {
                "the agent may not rename the directory: check the owner, mode and `lsattr -d` of it and its parent"
            }
            _ => return error,
        };
        *source = std::io::Error::new(source.kind(), format!("{source}; {advice}, or set layout=files"));
    }
    error
}
