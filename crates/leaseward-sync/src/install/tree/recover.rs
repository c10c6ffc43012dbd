//! Crash recovery for the tree layout.
//!
//! Invariants:
//! - [`decide`] is pure.
//! - The live tree is never modified. Only trees with Leaseward's suffixes are moved or removed.
//! - Recovery gives the same result if it is interrupted and run again.
//! - Recovery also covers the cleanup that a switch defers to [`Applier::finish`].

use super::Applier;
use super::planning::equal;
use super::record::{self, Record, Stamp};
use super::slot::{Phase, RootId, State, TreeId, root_id};
use super::step::Step;
use crate::error::{Error, Result};

/// The root directories found at the live, next and previous paths.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FoundRoots {
    pub(crate) live: Option<RootId>,
    pub(crate) next: Option<RootId>,
    pub(crate) previous: Option<RootId>,
}

/// The state that recovery derives from the disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Verdict {
    /// The live tree, if it is a managed one.
    pub(crate) live: Option<TreeId>,
    /// The retained previous tree.
    pub(crate) previous: Option<TreeId>,
    /// Whether the previous tree is still at the staging path.
    pub(crate) keep_next: bool,
}

/// Returns what is live, given what was recorded and what is found.
///
/// A staged tree is live if its root is at the live path: a rename does not change a root's identity.
pub(crate) fn decide(state: &State, found: FoundRoots) -> Verdict {
    let found_at = |tree: Option<TreeId>, at: Option<RootId>| tree.filter(|tree| Some(tree.root) == at);
    let switched = if state.phase == Phase::Staged { found_at(state.next, found.live) } else { None };
    if switched.is_none() {
        let live = found_at(state.live, found.live);
        return Verdict { live, previous: found_at(state.previous, found.previous), keep_next: false };
    }
    let displaced = found_at(state.live, found.next);
    let retained = found_at(state.live, found.previous);
    Verdict { live: switched, previous: displaced.or(retained), keep_next: displaced.is_some() }
}

/// The maximum number of undeletable old trees that are renamed out of the way.
const UNDELETABLE_MAX: usize = 16;

impl Applier {
    /// Completes or discards an interrupted apply, based on the state file and the directories on disk.
    pub(super) fn recover(&mut self) -> Result<()> {
        (self.planned, self.unfinished, self.preserved, self.prelinked) = (None, None, None, None);

        // Decide first, without changing the disk.
        let state = *self.slots.state();
        let found = FoundRoots {
            live: root_id(&self.parent, &self.names.live)?,
            next: root_id(&self.parent, &self.names.next)?,
            previous: root_id(&self.parent, &self.root_of(&self.names.previous))?,
        };
        let mut verdict = decide(&state, found);
        // As in a switch, a replaced unmanaged tree is retained for its ignored files.
        let was_switched = state.phase == Phase::Staged && verdict.live.is_some() && verdict.live == state.next;
        verdict.keep_next |=
            was_switched && verdict.previous.is_none() && found.next.is_some() && !self.ignore.is_empty();

        // An unknown directory at the live path may be a restored copy of a known version.
        let is_unknown = verdict.live.is_none() && found.live.is_some();
        let was_not_switched = state.next.is_none_or(|next| Some(next.root) == found.next);
        // A tree that is still at the staging path is not live, even if the target has the same content.
        let unstaged = State { phase: Phase::Idle, next: None, ..state };
        if is_unknown {
            // A mount over a tree that was not switched only hides it, and may be removed again.
            let is_hidden = was_not_switched && self.parent.crosses_mount(&self.names.live)?;
            let candidates = if was_not_switched { &unstaged } else { &state };
            verdict.live = if is_hidden { state.live } else { self.adopt(candidates)? };
        }

        if state.phase == Phase::Staged {
            // After a kill between the exchange and its sync, the exchange may be in memory only. Make it durable
            // before any tree is removed or the state file relies on it.
            self.steps.before(Step::SyncParent)?;
            self.parent.sync()?;
            if is_unknown && was_not_switched {
                // The staged tree is the only evidence of that, so record it before the tree is removed.
                self.write_state(unstaged)?;
            }
        }

        // Complete a switch that stopped after the exchange: retain the replaced tree.
        if verdict.keep_next {
            self.retire_previous()?;
            self.steps.before(Step::KeepPrevious)?;
            self.parent.rename(&self.names.next, &self.names.previous)?;
            self.steps.before(Step::SyncParent)?;
            self.parent.sync()?;
        }

        // Any other tree at the staging path is discarded.
        if !verdict.keep_next && found.next.is_some() {
            // It may have been live.
            self.keep_if_in_use(&self.names.next)?;
            match self.discard_next(&state, &verdict) {
                #[cfg(test)]
                Err(Error::Killed) => return Err(Error::Killed),
                // Files that lose their stamps are hashed again.
                Err(error) => tracing::info!(target = %self.names.live, %error,
                    "cannot record the live tree's metadata; its files will be hashed again"),
                Ok(()) => {}
            }
        }
        for name in [self.names.next.clone(), self.names.trash.clone()] {
            self.clear(&name)?;
        }

        // Enclosing a tree needs the staging path, which is now free.
        self.enclose_exposed()?;

        // Write `Idle` after the renames, so that an interrupted recovery decides the same again. Drop records last,
        // when the state no longer refers to them.
        let (live, previous) = (verdict.live, verdict.previous);
        self.write_state(State { phase: Phase::Idle, live, previous, next: None })?;
        self.drop_records()
    }

    /// Removes the tree at the staging path, and refreshes the stamps of the live files that it shares.
    fn discard_next(&mut self, state: &State, verdict: &Verdict) -> Result<()> {
        let Some(live) = verdict.live.filter(|live| state.live == Some(*live)) else { return Ok(()) };
        let Some(record) = self.record(&live) else { return Ok(()) };
        let mut stamps = record.stamps.clone();
        if stamps.iter().all(|stamp| *stamp == Stamp::default()) {
            return Ok(());
        }
        let root = self.parent.child(&self.names.live)?;
        self.remove_sharing_tree(&self.names.next.clone(), &root, &record, &mut stamps)?;
        self.keep_if_in_use(&self.names.trash)?;
        self.steps.before(Step::RemoveTree)?;
        self.parent.remove_tree(&self.names.trash)?;
        self.save_stamps(live, &root, &record.manifest, stamps)
    }

    /// Returns the known version whose content equals a target with an unknown root, as after a restore from backup or
    /// on a cloned machine.
    fn adopt(&self, state: &State) -> Result<Option<TreeId>> {
        let root = self.parent.child(&self.names.live)?;
        for tree in [state.next, state.live].into_iter().flatten() {
            let Some(record) = Record::load(&self.state_dir, &tree) else { continue };
            if equal(&root, &record.manifest, &self.ignore)?
                && let Some(target_root) = root_id(&self.parent, &self.names.live)?
            {
                return Ok(Some(TreeId { root: target_root, ..tree }));
            }
        }
        Ok(None)
    }

    /// Deletes the previous tree and removes it from the state.
    pub(super) fn delete_previous(&mut self) -> Result<()> {
        let state = *self.slots.state();
        // Rename the tree durably before deleting it, so that a crash cannot leave a partial tree as the previous one.
        self.rename_previous_for_deletion()?;
        self.keep_if_in_use(&self.names.trash)?;
        self.steps.before(Step::SyncParent)?;
        self.parent.sync()?;
        self.write_state(State { previous: None, ..state })?;

        // The deletion changes the ctime of shared files, which invalidates the plan and the prelinked tree.
        (self.planned, self.prelinked, self.preserved) = (None, None, None);
        self.steps.before(Step::RemoveTree)?;
        self.parent.remove_tree(&self.names.next)?;

        let record = state.live.and_then(|live| Some((live, self.record(&live)?)));
        let Some((live, record)) = record else { return self.parent.remove_tree(&self.names.trash) };
        let root = self.parent.child(&self.names.live)?;
        let mut stamps = record.stamps.clone();
        self.remove_sharing_tree(&self.names.trash.clone(), &root, &record, &mut stamps)?;
        self.save_stamps(live, &root, &record.manifest, stamps)
    }

    /// Deletes the older retained tree.
    fn retire_previous(&mut self) -> Result<()> {
        self.rename_previous_for_deletion()?;
        self.keep_if_in_use(&self.names.trash)?;
        self.steps.before(Step::RemoveTree)?;
        self.parent.remove_tree(&self.names.trash)
    }

    /// Frees a name by deleting its tree. If that fails, as with an immutable file, renames the tree instead: an old
    /// tree must not block the next version.
    pub(super) fn clear(&mut self, name: &str) -> Result<()> {
        if name == self.names.trash {
            self.keep_if_in_use(name)?;
        }
        self.steps.before(Step::RemoveTree)?;
        let error = match self.parent.remove_tree(name) {
            Ok(()) => return Ok(()),
            // Do not rename a tree with a mount in it: the mount must stay where its users expect it.
            Err(error @ Error::OtherFileSystem { .. }) => return Err(error),
            Err(error) => error,
        };
        for number in 1..=UNDELETABLE_MAX {
            let leftover = format!("{name}-left-{number}");
            if self.parent.stat(&leftover)?.is_none() {
                self.parent.rename(name, &leftover)?;
                tracing::warn!(path = %self.parent.path().join(leftover).display(), %error,
                    "cannot remove an old tree; fix the cause and remove it manually");
                return Ok(());
            }
        }
        Err(error)
    }

    /// Renames the older retained tree for deletion, so that a partly deleted tree never counts as the previous one.
    /// The cleanup looks for processes that use the tree before it deletes it. That search is too slow for a switch.
    pub(super) fn rename_previous_for_deletion(&mut self) -> Result<()> {
        self.save_edits_of_previous()?;
        self.clear(&self.names.trash.clone())?;
        if self.parent.stat(&self.names.previous)?.is_some() {
            self.steps.before(Step::RetirePrevious)?;
            self.parent.rename(&self.names.previous, &self.names.trash)?;
        }
        Ok(())
    }

    /// Deletes the records of all trees other than the live and the previous one.
    pub(super) fn drop_records(&mut self) -> Result<()> {
        let state = self.slots.state();
        let retained: Vec<String> = [state.live, state.previous]
            .into_iter()
            .flatten()
            .map(|tree| record::name(tree.version, tree.manifest))
            .collect();
        for name in self.state_dir.names()? {
            let Some(text) = name.to_str() else { continue };
            if record::is_name(text) && !retained.iter().any(|retained| retained == text) {
                self.steps.before(Step::DropRecords)?;
                self.state_dir.unlink(text)?;
            }
        }
        Ok(())
    }
}
