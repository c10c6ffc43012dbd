//! Prepares an apply: finds reusable trees, works out what the version needs and checks free space.
//!
//! Invariants:
//! - No part of the new version is written here. The previous tree may be deleted to free space.
//! - An unmanaged target, or one that contains a mount, is rejected first.

use std::ffi::OsStr;

use leaseward_state::config::{Digest, Manifest, ManifestEntry, ManifestNode};
use rustix::fs::Stat;

use super::plan::{Plan, SourceTree, plan, staying, unmet};
use super::preserve::is_as_put;
use super::slot::{TreeId, root_id};
use super::{Applier, Names, Needs, drift};
use crate::error::{Error, Result};
use crate::format::manifest::check_with;
use crate::format::tables::DigestSet;
use crate::fs::dir::{Dir, Kind, Parents, is_shut, kind};
use crate::fs::mounts;
use crate::fs::owner::Owners;
use crate::fs::space;
use crate::install::takeover;
use crate::patterns::Patterns;

/// A plan that is cached until its manifest is staged.
#[derive(Debug)]
pub(super) struct CachedPlan {
    manifest: Digest,
    plan: Plan,
    lenders: Vec<SourceTree>,
    exists: bool,
}

impl Applier {
    /// Returns what `manifest` takes: which chunks must be fetched, and how much space, which is checked.
    ///
    /// # Errors
    /// [`Error::NotEnoughSpace`], [`Error::TargetNotOurs`], [`Error::IllegalTree`], [`Error::TooLarge`],
    /// [`Error::Io`].
    pub fn needs(&self, manifest: &Manifest) -> Result<Needs> {
        check_with(manifest, self.ignore.links)?;
        Ok(self.prepare(manifest, &|_| false)?.0.needs())
    }

    /// As [`Applier::needs`], for a manifest that was checked and whose name is known, and keeps the plan. What `is_held` says
    /// is on this machine already is not looked for in the kept tree.
    pub(crate) fn plan_for(
        &mut self,
        name: Digest,
        manifest: &Manifest,
        is_held: &dyn Fn(Digest) -> bool,
    ) -> Result<Needs> {
        let (plan, lenders, exists) = match self.prepare(manifest, is_held) {
            // A quick way back is worth less than the next version.
            Err(Error::NotEnoughSpace { need, free, .. })
                if need.bytes > free.bytes
                    && need.bytes - free.bytes <= self.kept_bytes()
                    && need.inodes <= free.inodes =>
            {
                tracing::info!(target = %self.names.live, %need, %free,
                    "deleting the previous tree to free space for the new version");
                self.give_up_previous()?;
                self.prepare(manifest, is_held)?
            }
            prepared => prepared?,
        };
        let needs = plan.needs();
        self.planned = Some(CachedPlan { manifest: name, plan, lenders, exists });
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
        let exists = self.refuse_target_of_others(manifest)?;
        let mut lenders = Vec::new();
        if self.target_is_ours()? {
            lenders.extend(self.lender(&self.slots.state().live, &self.names.live)?);
        }
        let owners = &self.owners;
        let begun = self.begun()?;
        for lender in &mut lenders {
            let stays = staying(manifest, &lender.record.manifest);
            if let Some(begun) = begun {
                lender.assume(&stays, begun);
            }
            lender.prove(&stays, &unmet(manifest, |entry| stays[entry].is_some()), owners);
        }
        let mut planned = plan(manifest, &lenders, owners);
        // The kept tree shares inodes that were linked since, so it costs hashing: only for what the live one lacks. And what
        // should have stayed in that one, but was edited, may stand there under another name.
        if planned.fetch.keys().any(|digest| !is_held(*digest)) {
            lenders.extend(self.lender(&self.slots.state().previous, &self.root_of(&self.names.previous))?);
            let wanted = planned.unmet(manifest);
            lenders.iter_mut().for_each(|lender| lender.prove(&[], &wanted, owners));
            planned = plan(manifest, &lenders, owners);
        }
        space::fits(planned.need, &self.parent, self.reserve)?;
        Ok((planned, lenders, exists))
    }

    /// Returns the bytes that only the tree that was live before takes, as far as is known.
    fn kept_bytes(&self) -> u64 {
        let state = self.slots.state();
        let record = |tree: Option<TreeId>| tree.and_then(|tree| self.record(&tree));
        let (Some(kept), Some(live)) = (record(state.previous), record(state.live)) else { return 0 };
        // Equal files are one.
        let shared: DigestSet = files(&live.manifest).map(|(digest, _)| digest).collect();
        files(&kept.manifest).filter(|(digest, _)| !shared.contains(digest)).map(|(_, size)| size).sum()
    }

    /// Refuses to move trees in which something is mounted: all of them change places at a switch, or are removed after it.
    pub(super) fn refuse_mounts(&self) -> Result<()> {
        let Names { live, next, previous, gone, .. } = &self.names;
        mounts::refuse_below(&self.parent, &[live, next, previous, gone])
    }

    pub(super) fn lender(&self, tree: &Option<TreeId>, name: &str) -> Result<Option<SourceTree>> {
        let Some(tree) = tree else { return Ok(None) };
        if root_id(&self.parent, name)? != Some(tree.root) {
            return Ok(None);
        }
        let Some(record) = self.record(tree) else { return Ok(None) };
        Ok(Some(SourceTree::new(self.parent.child(name)?, record)))
    }

    /// Refuses a target that is somebody else's; returns whether there is one.
    pub(super) fn refuse_target_of_others(&self, manifest: &Manifest) -> Result<bool> {
        let exists = root_id(&self.parent, &self.names.live)?.is_some();
        if exists && !self.target_is_ours()? && !self.may_replace(manifest)? {
            return Err(Error::TargetNotOurs { path: self.parent.path().join(&self.names.live) });
        }
        if exists {
            self.refuse_to_bury(manifest)?;
        }
        Ok(exists)
    }

    /// Refuses a version that has a file or a link where programs have files in a directory, or a directory where they have a file: those could not be taken along. The way back
    /// after a failed reload waits for nobody.
    fn refuse_to_bury(&self, manifest: &Manifest) -> Result<()> {
        if self.ignore.is_empty() {
            return Ok(());
        }
        let live = self.live_manifest().unwrap_or_default();
        let root = self.parent.child(&self.names.live)?;
        for entry in &manifest.entries {
            let Some(path) = buried(&root, &live, entry, &self.ignore)? else { continue };
            let path = root.path().join(path);
            if !self.is_going_back {
                return Err(Error::TargetNotOurs { path });
            }
            tracing::warn!(path = %path.display(),
                "ignored file conflicts with the rollback version; it remains in the replaced tree");
        }
        Ok(())
    }

    /// Returns whether a target that is not ours holds nothing that could be lost.
    fn may_replace(&self, manifest: &Manifest) -> Result<bool> {
        let root = self.parent.child(&self.names.live)?;
        Ok(root.names()?.is_empty()
            || equal(&root, manifest, &self.ignore)?
            || takeover::allows_tree(&root, manifest, self.rules())?)
    }

    /// Returns the plan that was made for this manifest, if things still are so, or a new one. A file that was changed
    /// since is found when it is linked or read.
    pub(super) fn plan_of(&mut self, name: Digest, manifest: &Manifest) -> Result<(Plan, Vec<SourceTree>, bool)> {
        match self.planned.take() {
            Some(planned) if planned.manifest == name && planned.exists == self.target_is_ours()? => {
                let CachedPlan { plan, lenders, exists, .. } = planned;
                space::fits(plan.need, &self.parent, self.reserve)?;
                Ok((plan, lenders, exists))
            }
            _ => self.prepare(manifest, &|_| false),
        }
    }
}

/// Returns the first file of a program in the live tree for which an entry of the next version leaves no place.
fn buried(root: &Dir, live: &Manifest, entry: &ManifestEntry, ignore: &Patterns) -> Result<Option<String>> {
    let is_directory = |entry: &ManifestEntry| matches!(entry.node, ManifestNode::Directory { .. });
    let is_a_programs = |path: &str, place: (&Dir, &OsStr), stat: &Stat| {
        kind(stat) != Kind::Directory && ignore.ignores(path) && !is_as_put(live, path, place, stat)
    };
    let at = entry.path.as_str();
    let mut first = None;
    let looked = match is_directory(entry) {
        true if ignore.ignores(at) => Parents::new(root).of(at).and_then(|(dir, name)| {
            let found = dir.stat(name)?.filter(|stat| is_a_programs(at, (dir, name.as_ref()), stat));
            first = found.map(|_| at.to_owned());
            Ok(())
        }),
        // Programs make directories of their own, and keep those that a version took away.
        false if ignore.ignores(at) || live.entry(at).is_none_or(is_directory) => root.child(at).and_then(|below| {
            below.roam_mount(&mut |path, dir, name, stat| {
                let path = format!("{at}/{path}");
                if first.is_none() && is_a_programs(&path, (dir, name), stat) {
                    first = Some(path);
                }
                Ok(())
            })
        }),
        _ => Ok(()),
    };
    match looked {
        Err(error) if !is_shut(&error) => Err(error),
        _ => Ok(first),
    }
}

/// Returns the content of each file, by name and size.
fn files(manifest: &Manifest) -> impl Iterator<Item = (Digest, u64)> {
    manifest.entries.iter().filter_map(|entry| match &entry.node {
        ManifestNode::File { digest, size, .. } => Some((*digest, *size)),
        _ => None,
    })
}

/// Returns whether `root` holds exactly `manifest`, and what programs write themselves. What may not be in a set at all is a
/// difference.
pub(super) fn equal(root: &Dir, manifest: &Manifest, ignore: &Patterns) -> Result<bool> {
    match drift::compare(root, manifest, ignore, &Owners::default(), None) {
        Ok(drifts) => Ok(drifts.is_empty()),
        Err(Error::IllegalTree { .. }) => Ok(false),
        Err(error) => Err(error),
    }
}
