//! Looks after the previous tree: saves the local edits in it, and removes its links to live files.
//!
//! Invariants:
//! - The previous tree is not deleted before its local edits are saved.
//! - It stays complete for as long as a daemon or a bind mount uses it.

use std::collections::HashSet;
use std::os::unix::fs::MetadataExt as _;

use leaseward_state::config::{Manifest, ManifestNode};

use super::retired::stale_process;
use super::unlocked::with_writable_parent;
use super::{Applier, DriftKind, Stamp, differs};
use crate::error::Result;
use crate::fs::dir::{Kind, kind};
use crate::install::found::{self, EditedFile};

impl Applier {
    /// Copies the files of the previous tree that no version has, unless that was done since it was replaced.
    pub(super) fn save_edits_of_previous(&mut self) -> Result<()> {
        if self.are_edits_saved {
            return Ok(());
        }
        if let Some(previous) = self.source_tree(&self.slots.state().previous, &self.root_of(&self.names.previous))? {
            let (old, live) = (&previous.record, self.live_manifest().unwrap_or_default());
            let is_secret = found::has_only_private_files(&old.manifest);
            let live_inode = |path: &str| self.target().join(path).symlink_metadata().ok().map(|live| live.ino());

            let mut edited = Vec::new();
            previous.root.visit_mount(&mut |path, dir, name, stat| {
                if !matches!(kind(stat), Kind::File | Kind::Symlink) || self.ignore.ignores(path) {
                    return Ok(());
                }
                let at = old.manifest.entries.binary_search_by(|entry| entry.path.as_str().cmp(path)).ok();
                let is_in = |version: &Manifest| {
                    version.entry(path).is_some_and(|entry| {
                        let difference = differs(&entry.node, (None, None), (dir, name), stat, None);
                        difference.is_ok_and(|difference| difference != Some(DriftKind::Content))
                    })
                };
                // Linking changes ctime, and a large set must not be read for that.
                let (stamp, recorded) = (Stamp::from_stat(stat), at.map(|at| old.stamps[at]).unwrap_or_default());
                let is_elsewhere = stamp == recorded
                    || stat.st_nlink > 1 && (stamp.same_data(&recorded) || live_inode(path) == Some(stat.st_ino))
                    || is_in(&old.manifest)
                    || is_in(&live);
                if !is_elsewhere {
                    let node = at.map(|at| &old.manifest.entries[at].node);
                    let was_private = matches!(node, Some(ManifestNode::File { mode, .. }) if mode & 0o077 == 0);
                    edited.push(EditedFile { path: path.to_owned(), is_private: is_secret || was_private });
                }
                Ok(())
            })?;
            found::save(&previous.root, &edited, &self.state_dir, &self.target())?;
        }
        self.are_edits_saved = true;
        Ok(())
    }

    /// Leaves the live files of a small set with one link. The previous tree has links to ignored files, and to
    /// unchanged files if an earlier release or a full disk kept them from being copied.
    pub(super) fn unshare_previous(&mut self) -> Result<()> {
        let Some(manifest) = self.live_manifest().filter(|_| self.may_share_with_previous) else { return Ok(()) };
        let smallest_linked = self.smallest_linked(&manifest);
        let is_shared = |stat: &rustix::fs::Stat| {
            kind(stat) == Kind::File && stat.st_nlink > 1 && (stat.st_size as u64) < smallest_linked
        };

        let mut shared = HashSet::new();
        if smallest_linked > 0 && self.parent.stat(&self.names.previous)?.is_some() {
            self.parent.child(&self.names.live)?.visit_mount(&mut |_, _, _, stat| {
                shared.extend(is_shared(stat).then_some(stat.st_ino));
                Ok(())
            })?;
        }
        if !shared.is_empty() {
            if stale_process(&self.target())?.is_some() || self.stale_bind()?.is_some() {
                return Ok(());
            }
            let previous = self.parent.child(self.root_of(&self.names.previous))?;
            previous.visit_mount(
                &mut |path, dir, name, stat| match shared.contains(&stat.st_ino) && is_shared(stat) {
                    true => with_writable_parent(&previous, path, || dir.unlink(name)),
                    false => Ok(()),
                },
            )?;
        }
        self.may_share_with_previous = false;
        Ok(())
    }

    /// Calls [`Self::unshare_previous`] and only logs a failure, because the next scan tries again.
    pub(super) fn unshare_if_possible(&mut self) {
        if let Err(error) = self.unshare_previous() {
            tracing::warn!(target = %self.names.live, %error, "cannot remove the previous tree's links to live files");
        }
    }
}
