//! Converts a set between the tree and files layouts without losing track of the live version.
//!
//! Invariant: a directory that also holds unmanaged files is never adopted as a managed tree.

use std::collections::HashSet;
use std::sync::Arc;

use leaseward_state::config::Manifest;

use super::preserve::managed_paths;
use super::record::{self, Record};
use super::slot::{Phase, Slots, State, TreeId, root_id};
use super::{Applier, Names, SetDirs};
use crate::EncodedManifest;
use crate::error::{Error, Result};
use crate::fs::dir::Dir;
use crate::fs::mounts;
use crate::patterns::Patterns;

/// Refuses a directory that has files which are neither ignored nor part of one of `versions`.
///
/// # Errors
/// [`Error::TargetNotOurs`] with the first such file; [`Error::Io`].
pub(crate) fn refuse_unmanaged_files<'a>(
    root: &Dir,
    versions: impl Iterator<Item = &'a Manifest>,
    ignore: &Patterns,
) -> Result<()> {
    let managed: HashSet<&str> = versions.flat_map(managed_paths).collect();
    root.visit_all(&mut |path, _, _, _| match managed.contains(path) || ignore.ignores(path) {
        true => Ok(()),
        false => Err(Error::TargetNotOurs { path: root.path().join(path) }),
    })
}

impl Applier {
    /// Returns whether the state directory has a state file of the tree layout.
    pub(crate) fn has_state(dirs: &SetDirs) -> bool {
        Slots::exist_in(&dirs.state_dir)
    }

    /// Clears the tree layout's state and removes every tree except the live one, which the files layout now manages.
    pub(crate) fn hand_over(mut self) -> Result<()> {
        let Names { next, previous, trash, held, .. } = self.names.clone();
        let siblings = [next.as_str(), &previous, &trash, &held];
        self.refuse_binds(false)?;
        mounts::refuse_below(&self.parent, &siblings)?;
        self.save_edits_of_previous()?;
        self.write_state(State::EMPTY)?;
        for name in siblings {
            self.keep_if_in_use(name)?;
            self.parent.remove_tree(name)?;
        }
        self.drop_records()
    }

    /// Records the directory at the target as this version, without stamps, so that edited files count as drift. The
    /// caller has checked that it holds no unmanaged files ([`refuse_unmanaged_files`]).
    pub(crate) fn take_over(&mut self, version: u64, manifest: Manifest) -> Result<()> {
        let Some(root) = root_id(&self.parent, &self.names.live)?.filter(|_| self.live().is_none()) else {
            return Ok(());
        };
        let manifest = EncodedManifest::new(manifest);
        let live = TreeId { version, manifest: manifest.name(), root };
        Record::unverified(Arc::new(manifest)).save(&self.state_dir, &record::name(version, live.manifest))?;
        let live = Some(live);
        self.write_state(State { phase: Phase::Idle, live, previous: None, next: None })
    }
}
