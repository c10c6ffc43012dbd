//! Claims a set's directory and keeps it open while the target path resolves to it.
//!
//! Invariants:
//! - No switch or repair happens in a directory that the path no longer resolves to.
//! - Such a tree is abandoned only on an operator's request, because a mount that hides it may be temporary.
//! - A hung file system blocks no async worker thread.

use std::path::Path;
use std::sync::{Arc, Mutex};

use leaseward_state::config::Digest;

use super::{OpenSet, ReloadMarker, SetTask};
use crate::error::{Error, Result};
use crate::fs::location::{TargetLocation, resolved};
use crate::fs::owner::Owners;
use crate::member::cache::Cache;
use crate::member::disk::Disk;
use crate::member::fetch::{AttemptError, blocking};
use crate::member::hooks::kill_orphaned_hook;
use crate::member::{WantedSet, secrets};
use crate::patterns::Patterns;

impl SetTask {
    /// Claims the set's directory, so that no other set uses it. An open set already has its claim.
    pub(super) async fn claim(&self) -> Result<(), AttemptError> {
        if self.state.opened.is_some() {
            return Ok(());
        }
        self.claim_directory(&self.dirs.target).await
    }

    /// Claims a directory instead of the one that the set has claimed so far, which it keeps after an error.
    pub(super) async fn claim_directory(&self, target: &Path) -> Result<(), AttemptError> {
        let Err(by) = self.claims.claim(&self.set, resolved(target.to_owned()).await) else { return Ok(()) };
        let is_being_released = !self.wanted.borrow().contains_key(&by);
        let taken = Error::TargetTaken { path: target.to_owned(), by: by.to_string() };
        // A set that was just deleted is about to release the directory, so retry without rejecting the version.
        Err(match is_being_released {
            true => AttemptError::Source { why: taken.to_string(), is_answered: false },
            false => taken.into(),
        })
    }

    /// Returns whether the set is open and its path now resolves elsewhere. The next attempt reports that or reopens
    /// it.
    pub(super) async fn has_moved(&self) -> bool {
        let (Some(opened), target) = (&self.state.opened, self.dirs.target.clone()) else { return false };
        opened
            .with_disk(move |disk| Ok(disk.locate_target(&target)))
            .await
            .is_ok_and(|location| location != TargetLocation::Unchanged)
    }

    /// Returns the open set with the wanted layout and policy, opening or reopening it if necessary.
    pub(super) async fn open(&mut self, want: &WantedSet) -> Result<OpenSet, AttemptError> {
        let layout = want.spec.layout;
        if let Some(opened) = &self.state.opened {
            let target = self.dirs.target.clone();
            let is_requested = self.state.attempt.is_some_and(|last| last != want.attempt);
            match opened.with_disk(move |disk| Ok((disk.locate_target(&target), disk.layout() == layout))).await? {
                (TargetLocation::Unchanged, true) => {
                    let opened = opened.clone();
                    self.apply_policy(want, &opened).await?;
                    return Ok(opened);
                }
                (TargetLocation::Displaced, _) if !is_requested => {
                    // Scan the directory once it is back.
                    self.state.may_have_drifted = true;
                    return Err(Error::TargetMoved { path: self.dirs.target.clone() }.into());
                }
                _ => {}
            }

            // The layout changed, or the path resolves elsewhere. Dropping the old state releases the set's lock.
            self.state = std::mem::take(&mut self.state).reopened();
            self.claim().await?;
        }

        let (dirs, reserve, memory_budget) = (self.dirs.clone(), self.reserve, Arc::clone(&self.memory_budget));
        let ignore = Patterns::of(&want.spec)?;
        let (opened, live, is_interrupted) = blocking(move || {
            if let Some(parent) = dirs.target.parent() {
                std::fs::create_dir_all(parent).map_err(crate::error::at("create directory", parent))?;
            }
            let disk = Disk::open(&dirs, layout, &ignore, reserve)?;
            // The set's lock is now held, so a recorded hook belongs to an agent that is gone.
            kill_orphaned_hook(&dirs.state_dir);
            let cache = Cache::open(&dirs.state_dir.join("blobs"), reserve, memory_budget)?;
            let (live, is_interrupted) = (disk.live(), disk.live().is_none() && disk.last_complete().is_some());
            Ok((OpenSet { disk: Arc::new(Mutex::new(disk)), cache: Arc::new(cache) }, live, is_interrupted))
        })
        .await?;

        self.state.live = live;
        self.state.had_version |= is_interrupted;
        self.state.was_reload_interrupted = ReloadMarker::new(&self.dirs).was_reload_interrupted();
        // The files may have drifted while the set was closed.
        self.state.may_have_drifted = true;
        // An earlier run may have left blobs in the cache. This digest matches no version, so they are cleaned up.
        self.state.cached_for = Some(Digest([0; 32]));
        self.apply_policy(want, &opened).await?;
        self.state.opened = Some(opened.clone());
        Ok(opened)
    }

    /// Applies the `ignore` and `owner` policies to the open set, after durably recording its patterns and secrets
    /// marker.
    async fn apply_policy(&mut self, want: &WantedSet, opened: &OpenSet) -> Result<()> {
        let ignore = Patterns::of(&want.spec)?;
        let owner_policy = want.spec.owner.clone();
        self.record_ignored(want).await?;

        let cached = self.state.resolved_owners.clone();
        let secret_dirs = want.spec.key.is_some().then(|| self.dirs.clone());
        let resolved_owners = opened.with_disk(move |disk| {
            secret_dirs.as_ref().map_or(Ok(()), secrets::mark)?;
            let resolved_owners = match owner_policy {
                None => None,
                Some(name) => match (Owners::find(&name), cached) {
                    (Ok(owners), _) => Some((name, owners)),
                    // The name service may be down, so keep the IDs that this policy resolved to before.
                    (Err(_), Some((before, owners))) if before == name => Some((name, owners)),
                    (Err(error), _) => return Err(error),
                },
            };
            disk.set_rules(ignore, resolved_owners.as_ref().map_or_else(Owners::default, |(_, owners)| owners.clone()));
            Ok(resolved_owners)
        });
        self.state.resolved_owners = resolved_owners.await?;

        let ignored = self.state.ignored.replace(want.spec.ignore.clone());
        // Paths have changed between ignored and managed, so they need a scan.
        self.state.may_have_drifted |= ignored.is_some_and(|before| before != want.spec.ignore);
        Ok(())
    }
}
