//! Maintains the live version: cleanup after a switch, drift handling and cache eviction.
//!
//! Invariants:
//! - Nothing here makes a different version live.
//! - A failed cleanup only costs time later.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError};

use leaseward_state::Failure;
use leaseward_state::config::spec::DriftRule;
use leaseward_state::config::{DriftedPath, SyncState};
use leaseward_state::token::UnixMillis;
use tokio::time::timeout;

use super::{OpenSet, Outcome, SetTask, wanted_manifests};
use crate::error::Error;
use crate::install::tree::{Drift, DriftKind};
use crate::limits::{DRIFTS_REPORTED_MAX, FINISH_AFTER, REPAIR_BACKOFF_MAX};
use crate::member::attribution::{ChangeAuthor, names};
use crate::member::disk::Disk;
use crate::member::fetch::{AttemptError, blocking, drop_leftovers, rollback_chunks};
use crate::member::inotify::Watch;
use crate::member::{WantedSet, WantedVersion, render};
use crate::patterns::Patterns;
use crate::scan::ScanRules;

impl SetTask {
    /// Delays the cleanup after a switch so that urgent work goes first. Ends early if the wanted state or the template
    /// inputs change.
    pub(super) async fn delay_cleanup(&mut self, want: &WantedSet) {
        let delay = timeout(FINISH_AFTER, self.inputs_changed());
        self.unless_superseded(want, delay).await;
    }

    /// Does the cleanup that a switch deferred, and closes the old watch, which is slow too.
    pub(super) async fn finish(&self, opened: &OpenSet, old_watch: Option<Watch>) {
        let finished = opened.with_disk(move |disk| {
            drop(old_watch);
            disk.finish()
        });
        // A program may still have been moving to the new tree when the version was reported.
        if self.state.last.as_ref().is_some_and(|last| matches!(last.state, SyncState::Drifted { .. })) {
            self.state.needs_scan.store(true, Ordering::Relaxed);
        }
        match finished.await {
            Ok(true) => {}
            // A file was modified before the current watch began, so schedule a scan.
            Ok(false) => self.state.needs_scan.store(true, Ordering::Relaxed),
            Err(error) => tracing::warn!(set = %self.set, %error, "could not clean up after a switch"),
        }
    }

    /// Scans for drift and applies the set's drift rule. With `deep`, reads every file and always repairs.
    pub(super) async fn scan_for_drift(&mut self, want: &WantedSet, deep: bool) -> Result<(), AttemptError> {
        let (Some(opened), Some(goal)) = (self.state.opened.clone(), want.live) else { return Ok(()) };
        if self.state.settled != Some(goal) {
            return Ok(());
        }

        // Watch before scanning, so that an edit during the scan triggers another.
        self.restart_watch(&opened).await;
        (self.state.may_have_drifted, self.state.awaits_edit) = (true, false);
        let scan = move |disk: &mut Disk| {
            if let Err(error) = disk.release_removed() {
                tracing::debug!(%error, "cannot free deleted ignored files; they use space until the next version");
            }
            disk.drifts(deep)
        };
        let drifts = match opened.with_disk(scan).await {
            Ok(drifts) => drifts,
            Err(error) => {
                // The directory's state is unknown, so it must not be reported as applied.
                let reason = format!("cannot scan for drift: {}: {error}", error.code());
                self.report(SyncState::Drifted { paths: vec![directory_drift(&reason)], all: 1 }).await;
                return Err(error.into());
            }
        };

        if drifts.is_empty() {
            (self.state.may_have_drifted, self.state.not_repaired) = (false, None);
            self.state.has_owner_changed = false;
            self.state.authors.clear();
            self.report(SyncState::Applied).await;
            return Ok(());
        }

        if self.state.has_owner_changed && drifts.iter().all(|drift| drift.kind == DriftKind::Owner) {
            // An owner change is enforced like a new version, whatever the drift rule.
            let attributed = self.attribute(&drifts).await;
            return self.repair_or_report(want, goal, &opened, (&attributed, drifts.len() as u64)).await;
        }

        if !deep && let Some(reason) = self.obstacle(want, &drifts, &opened).await {
            // The report names no path, because the leader adopts the drift of a report that does.
            self.report(SyncState::Drifted { paths: vec![directory_drift(&reason)], all: 1 }).await;
            return Ok(());
        }

        tracing::warn!(set = %self.set, files = drifts.len(), first = %drifts[0].path, "drift detected");
        if want.spec.drift != DriftRule::Repair && !deep {
            // The rule no longer requires a repair, so its last failure is irrelevant.
            self.state.not_repaired = None;
        }
        let not_adopted = self.not_adopted(want, &drifts, &opened).await;
        let attributed = self.attribute(&drifts).await;
        let drift_count = drifts.len() as u64;
        self.report(self.drifted(not_adopted.as_deref(), &attributed, drift_count)).await;

        // An operator's explicit request repairs drift whatever the rule.
        if want.spec.drift == DriftRule::Repair || deep {
            if !deep && self.state.repairs.undone(REPAIR_BACKOFF_MAX).is_some() {
                let times = self.state.repairs.times();
                self.state.not_repaired =
                    Some(format!("repaired {times} times, but drifted again immediately each time: backing off"));
                self.report(self.drifted(None, &attributed, drift_count)).await;
                return Err(Error::Changed { path: self.dirs.target.clone() }.into());
            }
            self.repair_or_report(want, goal, &opened, (&attributed, drift_count)).await?;
        }
        Ok(())
    }

    /// Repairs drift. If that fails, reports the drift with the cause.
    async fn repair_or_report(
        &mut self,
        want: &WantedSet,
        goal: WantedVersion,
        opened: &OpenSet,
        (attributed, drift_count): (&[DriftedPath], u64),
    ) -> Result<(), AttemptError> {
        let repaired = self.repair(want, goal, opened).await;
        if let Err(AttemptError::Local(error)) = &repaired {
            self.state.not_repaired = Some(format!("not repaired: {}: {error}", error.code()));
            self.report(self.drifted(None, attributed, drift_count)).await;
        }
        repaired
    }

    /// Describes the first differences for a report, with their authors where known.
    async fn attribute(&self, drifts: &[Drift]) -> Vec<DriftedPath> {
        let extra = |path: &str| {
            let at = drifts.binary_search_by(|drift| drift.path.as_str().cmp(path));
            at.is_ok_and(|at| drifts[at].kind == DriftKind::Extra)
        };
        let reported = drifts.iter().take(DRIFTS_REPORTED_MAX);
        let reported: Vec<_> =
            reported.map(|drift| (drift, self.state.authors.author_of(&drift.path, extra))).collect();
        let names = names(reported.iter().filter_map(|(_, author)| author.as_ref())).await;
        let attributed = |(drift, author): (&Drift, Option<ChangeAuthor>)| {
            let kind = drift.kind.word();
            DriftedPath {
                path: drift.path.clone(),
                what: author.map_or_else(|| kind.to_owned(), |author| format!("{kind} by {}", author.describe(&names))),
                owner: drift.owner,
                at: drift.at.map(UnixMillis),
            }
        };
        reported.into_iter().map(attributed).collect()
    }

    /// Returns why the drift cannot be adopted, if the drift rule is `adopt`. The leader, which adopts drift, reaches
    /// the same result but does not report it.
    async fn not_adopted(&self, want: &WantedSet, drifts: &[Drift], opened: &OpenSet) -> Option<String> {
        if want.spec.drift != DriftRule::Adopt {
            return None;
        }
        if want.spec.key.is_some() {
            return Some("not adopted: the set is encrypted: publish it with its key instead".to_owned());
        }
        if render::is_needed(&want.spec) {
            return Some("not adopted: the set uses overlays or templates: publish its sources instead".to_owned());
        }
        let (_, tree) = opened.with_disk(|disk| Ok(disk.live_with_manifest())).await.ok()??;

        // Include the parent directories, which a valid tree needs.
        let paths = drifts.iter().flat_map(|drift| Path::new(&drift.path).ancestors());
        let changed: BTreeSet<String> = paths.map(|path| path.to_string_lossy().into_owned()).collect();
        let (target, spec) = (self.dirs.target.clone(), Arc::clone(&want.spec));
        let reason = blocking(move || {
            let ignore = Patterns::new(&spec.ignore)?;
            let scanned =
                ScanRules::new(spec.xattrs, spec.links).scan(&target, None, &|path| changed.contains(path))?;
            let unchanged = ignore.other_files(&tree).filter(|(path, _)| !changed.contains(*path));
            let sizes = unchanged.chain(ignore.other_files(scanned.encoded_manifest())).map(|(_, size)| size);
            // Placeholders for ignored files stay in the version.
            let (_, tree_bytes) = tree.totals();
            let placeholder_bytes = tree_bytes - ignore.other_files(&tree).map(|(_, size)| size).sum::<u64>();
            Ok(match (sizes.reduce(u64::saturating_add).map(|bytes| bytes + placeholder_bytes), spec.quota_bytes) {
                (None, _) => Some("no files are left: if that is intended, publish from that machine".to_owned()),
                (Some(bytes), Some(quota)) if bytes > quota => {
                    Some(format!("the set would have {bytes} bytes, and its quota is {quota}"))
                }
                _ => None,
            })
        });
        let reason = reason.await.unwrap_or_else(|error| Some(Failure::coded(error.code(), error).to_string()))?;
        Some(format!("not adopted: {reason}"))
    }

    /// Builds the drift report, with the reason why the drift was not adopted or its repair failed.
    fn drifted(&self, not_adopted: Option<&str>, attributed: &[DriftedPath], drift_count: u64) -> SyncState {
        let reason = not_adopted.into_iter().chain(self.state.not_repaired.as_deref()).map(directory_drift);
        SyncState::Drifted { paths: reason.chain(attributed.iter().cloned()).collect(), all: drift_count }
    }

    /// Repairs drift by installing the live version again.
    pub(super) async fn repair(
        &mut self,
        want: &WantedSet,
        goal: WantedVersion,
        opened: &OpenSet,
    ) -> Result<(), AttemptError> {
        let last_report = self.state.last.clone();
        let Some(prepared) = self.fetch(want, goal, opened).await? else { return Ok(()) };
        if !self.stage(want, &prepared, opened).await? {
            return Ok(());
        }

        if self.drains(want) && self.state.last != last_report {
            // Staging progress has replaced the drift report, and would hide it until a drain slot is free.
            let drifted = last_report
                .map(|last_report| last_report.state)
                .filter(|state| matches!(state, SyncState::Drifted { .. }));
            self.report(drifted.unwrap_or(SyncState::Behind)).await;
        }

        let switched = match !self.has_moved().await && (!self.drains(want) || self.drain_for(goal, want).await) {
            true => self.switch_or_restage(want, (goal, &prepared), opened).await,
            false => Ok(Outcome::Superseded),
        };
        self.release_drain_slot();
        if let Outcome::Superseded = switched? {
            return Ok(());
        }

        self.state.settled = Some(goal);
        (self.state.may_have_drifted, self.state.not_repaired) = (false, None);
        self.state.repairs.done();
        self.state.has_owner_changed = false;

        // Start the new watch before the cleanup, so that no edit is missed.
        let old_watch = self.state.watch.take();
        self.state.authors = Arc::default();
        self.restart_watch(opened).await;
        self.report(SyncState::Applied).await;
        self.finish(opened, old_watch).await;
        Ok(())
    }

    /// Tells the gate whether the set has a directory.
    pub(super) async fn check_directory(&mut self) {
        self.state.is_directory_missing = !is_directory(&self.dirs.target).await;
        self.gate.is_gone(&self.set, self.state.is_directory_missing);
    }

    /// Starts a new watch and discards earlier events. Called before each scan, which covers them, and after each
    /// switch, which caused them.
    pub(super) async fn restart_watch(&mut self, opened: &OpenSet) {
        let (authors, before) = (Arc::clone(&self.state.authors), self.state.watch.take());
        let disk = Arc::clone(&opened.disk);
        let watched = blocking(move || {
            let watched = disk.lock().unwrap_or_else(PoisonError::into_inner).watched();
            let watch = Watch::new(watched, authors);
            // Close the old watch only now, so that there is no gap. Closing it is slow, so do it on this thread.
            drop(before);
            Ok(watch)
        });
        let watched = watched.await.ok();
        self.state.needs_scan.store(false, Ordering::Relaxed);
        self.state.watch = match watched {
            Some(Ok(watch)) => Some(watch),
            Some(Err(error)) => {
                tracing::info!(set = %self.set, %error,
                    "cannot watch for changes; only periodic scans will detect drift");
                None
            }
            None => None,
        };
        self.check_directory().await;
    }

    /// Moves fetched blobs from memory to disk, because they may not be needed soon.
    pub(super) async fn spill(&self) {
        let Some(opened) = self.state.opened.clone() else { return };
        if let Err(error) = blocking(move || opened.cache.spill()).await {
            tracing::debug!(set = %self.set, %error, "cannot write fetched blobs to the cache; discarding them");
        }
    }

    /// Drops the cached blobs of versions that are no longer wanted.
    pub(super) async fn drop_unwanted(&mut self, want: &WantedSet) {
        let wanted = wanted_manifests(want);
        let Some(opened) = self.state.opened.clone().filter(|_| !wanted.is_empty()) else { return };
        if self.state.cached_for.is_none_or(|cached_for| wanted.contains(&cached_for)) {
            return;
        }
        match blocking(move || drop_leftovers(&opened.disk, &opened.cache, &wanted)).await {
            Ok(()) => self.state.cached_for = None,
            Err(error) => tracing::debug!(set = %self.set, %error, "cannot clean the blob cache"),
        }
    }

    /// Drops the cached blobs that are no longer needed after a switch. A failure is retried after the next version.
    pub(super) async fn clean(&mut self, want: &WantedSet, goal: WantedVersion, opened: &OpenSet) {
        let (open_set, rendered) = (opened.clone(), render::is_needed(&want.spec));
        let cleaned = blocking(move || {
            // Keep the sources of a rendered version, which are read again, and the files layout's rollback data.
            let mut retained = if rendered { open_set.cache.referenced_by(&[goal.manifest]) } else { BTreeSet::new() };
            retained.extend(rollback_chunks(&open_set.disk.lock().unwrap_or_else(PoisonError::into_inner)));
            open_set.cache.retain(&retained)?;
            open_set.cache.compact()
        });
        match cleaned.await {
            // The cache has no leftovers, so the next fetch can skip a cleanup that would delay its rollout.
            Ok(()) if !rendered => self.state.cached_for = None,
            Ok(()) => {}
            Err(error) => tracing::debug!(set = %self.set, %error, "cannot clean the blob cache"),
        }
    }
}

/// Returns whether a path leads to a directory.
pub(super) async fn is_directory(path: &Path) -> bool {
    let path = path.to_owned();
    blocking(move || Ok(path.is_dir())).await.unwrap_or(true)
}

/// Returns a drift entry about the set's directory as a whole.
pub(super) fn directory_drift(description: &str) -> DriftedPath {
    DriftedPath { path: String::new(), what: description.to_owned(), owner: None, at: None }
}
