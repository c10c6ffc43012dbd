//! Prepares an apply: finds reusable trees, works out what the version needs and checks free space.
//!
//! Invariants:
//! - No part of the new version is written here. The previous tree may be deleted to free space.
//! - An unmanaged target, or one that contains a mount, is rejected first.

use std::ffi::OsStr;

use leaseward_state::config::{Digest, Manifest, ManifestEntry, ManifestNode};
use rustix::fs::Stat;

use super::plan::{Plan, SourceTree, plan, unchanged_files, unmet};
use super::preserve::has_published_content;
use super::slot::{TreeId, root_id};
use super::{Applier, InstallNeeds, Names, drift};
use crate::error::{Error, Result};
use crate::format::manifest::check_with;
use crate::fs::dir::{Dir, Kind, Parents, is_unreachable, kind};
use crate::fs::mounts;
use crate::fs::owner::Owners;
use crate::fs::space;
use crate::install::takeover;
use crate::limits::{AHEAD_FILES_MIN, COPIED_BYTES_MAX};
use crate::patterns::Patterns;

/// A plan that is cached until its manifest is staged.
#[derive(Debug)]
pub(super) struct CachedPlan {
    manifest: Digest,
    plan: Plan,
    source_trees: Vec<SourceTree>,
    exists: bool,
}

impl Applier {
    /// Returns the chunks to fetch and the disk space for `manifest`, and checks that the space is free.
    ///
    /// # Errors
    /// [`Error::NotEnoughSpace`], [`Error::TargetNotOurs`], [`Error::IllegalTree`], [`Error::TooLarge`],
    /// [`Error::Io`].
    pub fn needs(&self, manifest: &Manifest) -> Result<InstallNeeds> {
        check_with(manifest, self.ignore.links)?;
        Ok(self.prepare(manifest, &|_| false)?.0.needs())
    }

    /// Like [`Applier::needs`], for a validated manifest with the digest `name`, and caches the plan. Chunks for which
    /// `is_held` is true are already on this machine, so the previous tree is not searched for them.
    pub(crate) fn plan_for(
        &mut self,
        name: Digest,
        manifest: &Manifest,
        is_held: &dyn Fn(Digest) -> bool,
    ) -> Result<InstallNeeds> {
        let (plan, source_trees, exists) = match self.prepare(manifest, is_held) {
            // Installing the new version matters more than a fast rollback.
            Err(Error::NotEnoughSpace { need, free, .. })
                if need.bytes > free.bytes
                    && need.bytes - free.bytes <= self.reclaimable_bytes()
                    && need.inodes <= free.inodes =>
            {
                tracing::info!(target = %self.names.live, %need, %free,
                    "deleting the previous tree to free space for the new version");
                self.delete_previous()?;
                self.prepare(manifest, is_held)?
            }
            prepared => prepared?,
        };
        let needs = plan.needs();
        self.planned = Some(CachedPlan { manifest: name, plan, source_trees, exists });
        Ok(needs)
    }

    /// Plans, and checks everything that can be checked before anything is written.
    pub(super) fn prepare(
        &self,
        manifest: &Manifest,
        is_held: &dyn Fn(Digest) -> bool,
    ) -> Result<(Plan, Vec<SourceTree>, bool)> {
        self.refuse_mounts()?;
        self.refuse_binds(true)?;
        let exists = self.refuse_unmanaged_target(manifest)?;

        // Start with the live tree: most of its files match their stamps and need no hashing.
        let mut source_trees = Vec::new();
        if self.is_target_managed()? {
            source_trees.extend(self.source_tree(&self.slots.state().live, &self.names.live)?);
        }
        let owners = &self.owners;
        let smallest_linked = self.smallest_linked(manifest);
        let prelinked_stamps = self.prelinked_stamps()?.filter(|_| smallest_linked == 0);
        for source_tree in &mut source_trees {
            let unchanged = unchanged_files(manifest, &source_tree.record.manifest);
            if let Some(prelinked_stamps) = prelinked_stamps {
                source_tree.assume(&unchanged, prelinked_stamps);
            }
            source_tree.verify_reusable(&unchanged, &unmet(manifest, |entry| unchanged[entry].is_some()), owners);
        }
        let mut planned = plan(manifest, &source_trees, owners, smallest_linked);

        // Later links have outdated the previous tree's stamps, so reusing its files means hashing them. Do that only
        // if chunks are still missing. Search the live tree again too: if a file that should have stayed was edited,
        // its content may be there under another path.
        if planned.fetch.keys().any(|digest| !is_held(*digest)) {
            let previous = self.source_tree(&self.slots.state().previous, &self.root_of(&self.names.previous))?;
            source_trees.extend(previous.map(|previous| SourceTree { is_live: false, ..previous }));
            let needed = planned.unmet(manifest);
            source_trees.iter_mut().for_each(|source_tree| source_tree.verify_reusable(&[], &needed, owners));
            planned = plan(manifest, &source_trees, owners, smallest_linked);
        }

        // Links need no space. The switch then removes them from the previous tree.
        if smallest_linked > 0 && space::fits(planned.need, &self.parent, self.reserve).is_err() {
            planned = plan(manifest, &source_trees, owners, 0);
        }
        space::fits(planned.need, &self.parent, self.reserve)?;
        Ok((planned, source_trees, exists))
    }

    /// Returns the size from which a file of this version may share its inode with another tree. In a set of few files,
    /// only a large one does, and only if the set is too large to copy.
    pub(super) fn smallest_linked(&self, manifest: &Manifest) -> u64 {
        match manifest.totals() {
            (files, _) if files >= self.prelink_min_files as u64 => 0,
            (_, bytes) if bytes > COPIED_BYTES_MAX => COPIED_BYTES_MAX / AHEAD_FILES_MIN as u64,
            _ => u64::MAX,
        }
    }

    /// Returns the bytes that deleting the previous tree would free.
    fn reclaimable_bytes(&self) -> u64 {
        let mut bytes = 0;
        let counted = self.parent.child(&self.names.previous).and_then(|previous| {
            previous.visit_mount(&mut |_, _, _, stat| {
                if kind(stat) == Kind::File && stat.st_nlink == 1 {
                    bytes += stat.st_size as u64;
                }
                Ok(())
            })
        });
        counted.map_or(0, |()| bytes)
    }

    /// Refuses if any of the set's trees contains a mount, because a switch moves or removes all of them.
    pub(super) fn refuse_mounts(&self) -> Result<()> {
        let Names { live, next, previous, trash, .. } = &self.names;
        mounts::refuse_below(&self.parent, &[live, next, previous, trash])
    }

    /// Opens the directory `name` as a source of files, if it still is `tree` and its record is readable.
    pub(super) fn source_tree(&self, tree: &Option<TreeId>, name: &str) -> Result<Option<SourceTree>> {
        let Some(tree) = tree else { return Ok(None) };
        if root_id(&self.parent, name)? != Some(tree.root) {
            return Ok(None);
        }
        let Some(record) = self.record(tree) else { return Ok(None) };
        Ok(Some(SourceTree::new(self.parent.child(name)?, record)))
    }

    /// Refuses a target that holds unmanaged files which the version would destroy. Returns whether the target exists.
    pub(super) fn refuse_unmanaged_target(&self, manifest: &Manifest) -> Result<bool> {
        let exists = root_id(&self.parent, &self.names.live)?.is_some();
        if exists && !self.is_target_managed()? && !self.may_replace(manifest)? {
            return Err(Error::TargetNotOurs { path: self.parent.path().join(&self.names.live) });
        }
        if exists {
            self.refuse_ignored_conflicts(manifest)?;
        }
        Ok(exists)
    }

    /// Refuses a version that leaves no place for an ignored file: it has a file or link where a program has a
    /// directory with files, or a directory where a program has a file. A rollback after a failed reload only logs the
    /// conflict.
    fn refuse_ignored_conflicts(&self, manifest: &Manifest) -> Result<()> {
        if self.ignore.is_empty() {
            return Ok(());
        }
        let live = self.live_manifest().unwrap_or_default();
        let root = self.parent.child(&self.names.live)?;
        for entry in &manifest.entries {
            let Some(path) = conflicting_file(&root, &live, entry, &self.ignore)? else { continue };
            let path = root.path().join(path);
            if !self.is_rolling_back {
                return Err(Error::TargetNotOurs { path });
            }
            tracing::warn!(path = %path.display(),
                "ignored file conflicts with the rollback version; it remains in the replaced tree");
        }
        Ok(())
    }

    /// Returns whether an unmanaged target may be replaced: it is empty, equals the version, or its takeover is
    /// approved.
    fn may_replace(&self, manifest: &Manifest) -> Result<bool> {
        let root = self.parent.child(&self.names.live)?;
        Ok(root.names()?.is_empty()
            || equal(&root, manifest, &self.ignore)?
            || takeover::allows_tree(&root, manifest, self.rules())?)
    }

    /// Returns the cached plan for this manifest if it still applies, or a new one. A file that has changed since the
    /// plan is detected when it is linked or read.
    pub(super) fn plan_of(&mut self, name: Digest, manifest: &Manifest) -> Result<(Plan, Vec<SourceTree>, bool)> {
        match self.planned.take() {
            Some(planned) if planned.manifest == name && planned.exists == self.is_target_managed()? => {
                let CachedPlan { plan, source_trees, exists, .. } = planned;
                space::fits(plan.need, &self.parent, self.reserve)?;
                Ok((plan, source_trees, exists))
            }
            _ => self.prepare(manifest, &|_| false),
        }
    }
}

/// Returns the first ignored file in the live tree that conflicts with `entry` of the next version.
fn conflicting_file(root: &Dir, live: &Manifest, entry: &ManifestEntry, ignore: &Patterns) -> Result<Option<String>> {
    let is_directory = |entry: &ManifestEntry| matches!(entry.node, ManifestNode::Directory { .. });
    let is_program_file = |path: &str, location: (&Dir, &OsStr), stat: &Stat| {
        kind(stat) != Kind::Directory && ignore.ignores(path) && !has_published_content(live, path, location, stat)
    };

    let at = entry.path.as_str();
    let mut first = None;
    let searched = match is_directory(entry) {
        true if ignore.ignores(at) => Parents::new(root).resolve(at).and_then(|(dir, name)| {
            let program_file = dir.stat(name)?.filter(|stat| is_program_file(at, (dir, name.as_ref()), stat));
            first = program_file.map(|_| at.to_owned());
            Ok(())
        }),
        // Programs create their own directories, and keep using those that a version removed.
        false if ignore.ignores(at) || live.entry(at).is_none_or(is_directory) => root.child(at).and_then(|below| {
            below.visit_mount(&mut |path, dir, name, stat| {
                let path = format!("{at}/{path}");
                if first.is_none() && is_program_file(&path, (dir, name), stat) {
                    first = Some(path);
                }
                Ok(())
            })
        }),
        _ => Ok(()),
    };

    match searched {
        Err(error) if !is_unreachable(&error) => Err(error),
        _ => Ok(first),
    }
}

/// Returns whether `root` holds exactly `manifest`, apart from ignored paths. An entry that no set may contain counts
/// as a difference.
pub(super) fn equal(root: &Dir, manifest: &Manifest, ignore: &Patterns) -> Result<bool> {
    match drift::compare(root, manifest, ignore, &Owners::default(), None) {
        Ok(drifts) => Ok(drifts.is_empty()),
        Err(Error::IllegalTree { .. }) => Ok(false),
        Err(error) => Err(error),
    }
}
