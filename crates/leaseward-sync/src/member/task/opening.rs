//! Claims a set's directory and keeps it open while the target path resolves to it.
//!
//! Invariants:
//! - No switch or repair happens in a directory that the path no longer resolves to.
//! - Such a tree is abandoned only on an operator's request, because a mount that hides it may be temporary.
//! - A hung file system blocks no async worker thread.

use std::sync::{Arc, Mutex};

use leaseward_state::config::Digest;

use super::{OpenSet, ReloadMarker, SetTask, TaskState};
use crate::error::{Error, Result};
use crate::fs::owner::Owners;
use crate::fs::place::{TargetLocation, resolved};
use crate::member::cache::Cache;
use crate::member::disk::Disk;
use crate::member::fetch::{Failure, blocking};
use crate::member::hooks::kill_orphaned_hook;
use crate::member::{WantedSet, secrets};
use crate::patterns::Patterns;

impl SetTask {
    /// Claims the set's directory, so that no other set uses it. An open set already has its claim.
    pub(super) async fn claim(&self) -> Result<(), Failure> {
        if self.now.opened.is_some() {
            return Ok(());
        }
        let Err(by) = self.claims.take(&self.set, resolved(self.dirs.target.clone()).await) else { return Ok(()) };
        let is_given_back = !self.wanted.borrow().contains_key(&by);
        let taken = Error::TargetTaken { path: self.dirs.target.clone(), by: by.to_string() };
        // A set that was just deleted is about to release the directory, so retry without rejecting the version.
        Err(match is_given_back {
            true => Failure::Source { why: taken.to_string(), is_answered: false },
            false => taken.into(),
        })
    }

    /// Returns whether the set is open and its path now resolves elsewhere. The next attempt reports that or reopens
    /// it.
    pub(super) async fn has_moved(&self) -> bool {
        let (Some(opened), target) = (&self.now.opened, self.dirs.target.clone()) else { return false };
        opened
            .with(move |disk| Ok(disk.locate_target(&target)))
            .await
            .is_ok_and(|location| location != TargetLocation::Here)
    }

    /// Returns the open set with the wanted layout and policy, opening or reopening it if necessary.
    pub(super) async fn open(&mut self, want: &WantedSet) -> Result<OpenSet, Failure> {
        let layout = want.spec.layout;
        if let Some(opened) = &self.now.opened {
            let target = self.dirs.target.clone();
            let is_asked = self.now.attempt.is_some_and(|last| last != want.attempt);
            match opened.with(move |disk| Ok((disk.locate_target(&target), disk.layout() == layout))).await? {
                (TargetLocation::Here, true) => {
                    let opened = opened.clone();
                    self.keep(want, &opened).await?;
                    return Ok(opened);
                }
                (TargetLocation::Displaced, _) if !is_asked => {
                    // Scan the directory once it is back.
                    self.now.may_have_drifted = true;
                    return Err(Error::TargetMoved { path: self.dirs.target.clone() }.into());
                }
                _ => {}
            }

            // The layout changed, or the path resolves elsewhere. Dropping the old state releases the set's lock.
            let TaskState { last, live, attempt, is_request_pending, is_out, turn, had_version, served_before, .. } =
                std::mem::take(&mut self.now);
            // The live version stays live, even if the set cannot be reopened. A machine that is out of service
            // keeps its drain slot, or another could leave too.
            self.now = TaskState {
                last,
                live,
                attempt,
                is_request_pending,
                is_out,
                turn,
                had_version,
                served_before,
                ..TaskState::default()
            };
            self.claim().await?;
        }

        let (dirs, reserve, room) = (self.dirs.clone(), self.reserve, Arc::clone(&self.room));
        let ignore = Patterns::new(&want.spec.ignore)?;
        let (opened, live, is_half) = blocking(move || {
            if let Some(parent) = dirs.target.parent() {
                std::fs::create_dir_all(parent).map_err(crate::error::at("create directory", parent))?;
            }
            let disk = Disk::open(&dirs, layout, &ignore, reserve)?;
            // The set's lock is now held, so a recorded hook belongs to an agent that is gone.
            kill_orphaned_hook(&dirs.state_dir);
            let cache = Cache::open(&dirs.state_dir.join("blobs"), reserve, room)?;
            let (live, is_half) = (disk.live(), disk.live().is_none() && disk.last_complete().is_some());
            Ok((OpenSet { disk: Arc::new(Mutex::new(disk)), cache: Arc::new(cache) }, live, is_half))
        })
        .await?;

        self.now.live = live;
        self.now.had_version |= is_half;
        self.now.was_cut_short = ReloadMarker::of(&self.dirs).was_cut_short();
        // The files may have drifted while the set was closed.
        self.now.may_have_drifted = true;
        // An earlier run may have left blobs in the cache. This digest matches no version, so they are cleaned up.
        self.now.cached_for = Some(Digest([0; 32]));
        self.keep(want, &opened).await?;
        self.now.opened = Some(opened.clone());
        Ok(opened)
    }

    /// Applies the `ignore` and `owner` policies to the open set, after durably recording its patterns and secrets
    /// marker.
    async fn keep(&mut self, want: &WantedSet, opened: &OpenSet) -> Result<()> {
        let (ignore, named) = (Patterns::new(&want.spec.ignore)?, want.spec.owner.clone());
        self.note_ignored(want).await?;

        let known = self.now.found.clone();
        let of_secrets = want.spec.key.is_some().then(|| self.dirs.clone());
        let found = opened.with(move |disk| {
            of_secrets.as_ref().map_or(Ok(()), secrets::note)?;
            let found = match named {
                None => None,
                Some(name) => match (Owners::find(&name), known) {
                    (Ok(owners), _) => Some((name, owners)),
                    // The name service may be down, so keep the IDs that this policy resolved to before.
                    (Err(_), Some((before, owners))) if before == name => Some((name, owners)),
                    (Err(error), _) => return Err(error),
                },
            };
            disk.keep(ignore, found.as_ref().map_or_else(Owners::default, |(_, owners)| owners.clone()));
            Ok(found)
        });
        self.now.found = found.await?;

        let ignored = self.now.ignored.replace(want.spec.ignore.clone());
        // Paths have changed between ignored and managed, so they need a scan.
        self.now.may_have_drifted |= ignored.is_some_and(|before| before != want.spec.ignore);
        Ok(())
    }
}
