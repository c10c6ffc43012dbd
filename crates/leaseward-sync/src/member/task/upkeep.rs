//! Maintains the live version: cleanup after a switch, drift handling and cache eviction.
//!
//! Invariants:
//! - Nothing here makes a different version live.
//! - A failed cleanup only costs time later.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError};

use leaseward_state::config::spec::DriftRule;
use leaseward_state::config::{DriftedPath, SyncState};
use leaseward_state::internal::CodedError;
use leaseward_state::token::UnixMillis;
use tokio::time::timeout;

use super::{OpenSet, Outcome, SetTask, wanted_manifests};
use crate::error::Error;
use crate::install::tree::{Drift, DriftKind};
use crate::limits::{DRIFTS_REPORTED_MAX, FINISH_AFTER, REPAIR_PAUSE_MAX};
use crate::member::attribution::{ChangeAuthor, names};
use crate::member::disk::Disk;
use crate::member::fetch::{Failure, blocking, drop_leftovers, rollback_chunks};
use crate::member::inotify::Watch;
use crate::member::render;
use crate::member::{WantedSet, WantedVersion};
use crate::patterns::Patterns;
use crate::scan::ScanRules;

impl SetTask {
    /// Delays the cleanup after a switch so that urgent work goes first. Ends early if the wanted state or the template
    /// inputs change.
    pub(super) async fn rest(&mut self, want: &WantedSet) {
        let rest = timeout(FINISH_AFTER, self.inputs_changed());
        self.unless_superseded(want, rest).await;
    }

    /// Does the cleanup that a switch deferred, and closes the old watch, which is slow too.
    pub(super) async fn finish(&self, opened: &OpenSet, old_watch: Option<Watch>) {
        let finished = opened.with(move |disk| {
            drop(old_watch);
            disk.finish()
        });
        match finished.await {
            Ok(true) => {}
            // A file was modified before the current watch began, so schedule a scan.
            Ok(false) => self.now.needs_scan.store(true, Ordering::Relaxed),
            Err(error) => tracing::warn!(set = %self.set, %error, "could not clean up after a switch"),
        }
    }

    /// Scans for drift and applies the set's drift rule. With `deep`, reads every file and always repairs.
    pub(super) async fn look(&mut self, want: &WantedSet, deep: bool) -> Result<(), Failure> {
        let (Some(opened), Some(goal)) = (self.now.opened.clone(), want.live) else { return Ok(()) };
        if self.now.settled != Some(goal) {
            return Ok(());
        }

        // Watch before scanning, so that an edit during the scan triggers another.
        self.restart_watch(&opened).await;
        self.now.may_have_drifted = true;
        let look = move |disk: &mut Disk| {
            if let Err(error) = disk.release_removed() {
                tracing::debug!(%error, "cannot free deleted ignored files; they use space until the next version");
            }
            disk.drifts(deep)
        };
        let drifts = match opened.with(look).await {
            Ok(drifts) => drifts,
            Err(error) => {
                // The directory's state is unknown, so it must not be reported as applied.
                let why = format!("cannot scan for drift: {}: {error}", error.code());
                self.report(SyncState::Drifted { paths: vec![remark(&why)], all: 1 }).await;
                return Err(error.into());
            }
        };

        if drifts.is_empty() {
            (self.now.may_have_drifted, self.now.not_repaired) = (false, None);
            self.now.has_owner_changed = false;
            self.now.authors.forget();
            self.report(SyncState::Applied).await;
            return Ok(());
        }

        if self.now.has_owner_changed && drifts.iter().all(|drift| drift.kind == DriftKind::Owner) {
            // An owner change is enforced like a new version, whatever the drift rule.
            let attributed = self.attribute(&drifts).await;
            return self.repair_or_report(want, goal, &opened, (&attributed, drifts.len() as u64)).await;
        }

        tracing::warn!(set = %self.set, files = drifts.len(), first = %drifts[0].path, "drift detected");
        if want.spec.drift != DriftRule::Repair && !deep {
            // The rule no longer asks for a repair, so its last failure is irrelevant.
            self.now.not_repaired = None;
        }
        let not_adopted = self.not_adopted(want, &drifts, &opened).await;
        let (attributed, all) = (self.attribute(&drifts).await, drifts.len() as u64);
        self.report(self.drifted(not_adopted.as_deref(), &attributed, all)).await;

        // An operator's explicit request repairs drift whatever the rule.
        if want.spec.drift == DriftRule::Repair || deep {
            if !deep && self.now.repairs.undone(REPAIR_PAUSE_MAX).is_some() {
                let times = self.now.repairs.times();
                self.now.not_repaired =
                    Some(format!("repaired {times} times, but drifted again immediately each time: backing off"));
                self.report(self.drifted(None, &attributed, all)).await;
                return Err(Error::Changed { path: self.dirs.target.clone() }.into());
            }
            self.repair_or_report(want, goal, &opened, (&attributed, all)).await?;
        }
        Ok(())
    }

    /// Repairs drift. If that fails, reports the drift with the cause.
    async fn repair_or_report(
        &mut self,
        want: &WantedSet,
        goal: WantedVersion,
        opened: &OpenSet,
        (attributed, all): (&[DriftedPath], u64),
    ) -> Result<(), Failure> {
        let repaired = self.repair(want, goal, opened).await;
        if let Err(Failure::Local(error)) = &repaired {
            self.now.not_repaired = Some(format!("not repaired: {}: {error}", error.code()));
            self.report(self.drifted(None, attributed, all)).await;
        }
        repaired
    }

    /// Describes the first differences for a report, with their authors where known.
    async fn attribute(&self, drifts: &[Drift]) -> Vec<DriftedPath> {
        let extra = |path: &str| {
            let at = drifts.binary_search_by(|drift| drift.path.as_str().cmp(path));
            at.is_ok_and(|at| drifts[at].kind == DriftKind::Extra)
        };
        let some = drifts.iter().take(DRIFTS_REPORTED_MAX);
        let some: Vec<_> = some.map(|drift| (drift, self.now.authors.who(&drift.path, extra))).collect();
        let names = names(some.iter().filter_map(|(_, author)| author.as_ref())).await;
        let attributed = |(drift, author): (&Drift, Option<ChangeAuthor>)| {
            let word = drift.kind.word();
            DriftedPath {
                path: drift.path.clone(),
                what: author.map_or_else(|| word.to_owned(), |author| format!("{word} by {}", author.describe(&names))),
                owner: drift.owner,
                at: drift.at.map(UnixMillis),
            }
        };
        some.into_iter().map(attributed).collect()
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
        let tree = opened.with(|disk| Ok(disk.whole())).await.ok()??.1;

        // Include the parent directories, which a valid tree needs.
        let paths = drifts.iter().flat_map(|drift| Path::new(&drift.path).ancestors());
        let changed: BTreeSet<String> = paths.map(|path| path.to_string_lossy().into_owned()).collect();
        let (target, spec) = (self.dirs.target.clone(), Arc::clone(&want.spec));
        let why = blocking(move || {
            let ignore = Patterns::new(&spec.ignore)?;
            let found =
                ScanRules::new(spec.xattrs, &spec.ignore).scan(&target, None, &|path| changed.contains(path))?;
            let stay = ignore.other_files(&tree).filter(|(path, _)| !changed.contains(*path));
            let sizes = stay.chain(ignore.other_files(found.spelled())).map(|(_, size)| size);
            // Placeholders for ignored files stay in the version.
            let stand_in = tree.totals().1 - ignore.other_files(&tree).map(|(_, size)| size).sum::<u64>();
            Ok(match (sizes.reduce(u64::saturating_add).map(|bytes| bytes + stand_in), spec.quota_bytes) {
                (None, _) => Some("no files are left: if that is intended, publish from that machine".to_owned()),
                (Some(bytes), Some(quota)) if bytes > quota => {
                    Some(format!("the set would have {bytes} bytes, and its quota is {quota}"))
                }
                _ => None,
            })
        });
        let why = why.await.unwrap_or_else(|error| Some(CodedError::new(error.code(), error).lower()))?;
        Some(format!("not adopted: {why}"))
    }

    /// Builds the drift report, with the reason why the drift was not adopted or its repair failed.
    fn drifted(&self, not_adopted: Option<&str>, attributed: &[DriftedPath], all: u64) -> SyncState {
        let why = not_adopted.into_iter().chain(self.now.not_repaired.as_deref()).map(remark);
        SyncState::Drifted { paths: why.chain(attributed.iter().cloned()).collect(), all }
    }

    /// Repairs drift by installing the live version again.
    pub(super) async fn repair(
        &mut self,
        want: &WantedSet,
        goal: WantedVersion,
        opened: &OpenSet,
    ) -> Result<(), Failure> {
        let last_report = self.now.last.clone();
        let Some(prepared) = self.fetch(want, goal, opened).await? else { return Ok(()) };
        if !self.stage(want, &prepared, opened).await? {
            return Ok(());
        }

        if self.drains(want) && self.now.last != last_report {
            // Staging progress has replaced the drift report, and would hide it until a drain slot is free.
            let drifted = last_report
                .map(|last_report| last_report.state)
                .filter(|state| matches!(state, SyncState::Drifted { .. }));
            self.report(drifted.unwrap_or(SyncState::Behind)).await;
        }

        let switched = match !self.has_moved().await && (!self.drains(want) || self.leave_for(goal, want).await) {
            true => self.switch_or_again(want, (goal, &prepared), opened).await,
            false => Ok(Outcome::Superseded),
        };
        self.end_turn();
        if let Outcome::Superseded = switched? {
            return Ok(());
        }

        self.now.settled = Some(goal);
        (self.now.may_have_drifted, self.now.not_repaired) = (false, None);
        self.now.repairs.done();
        self.now.has_owner_changed = false;

        // Start the new watch before the cleanup, so that no edit is missed.
        let old_watch = self.now.watch.take();
        self.now.authors = Arc::default();
        self.restart_watch(opened).await;
        self.report(SyncState::Applied).await;
        self.finish(opened, old_watch).await;
        Ok(())
    }

    /// Tells the gate whether the set has a directory.
    pub(super) async fn check_directory(&mut self) {
        self.now.is_gone = !is_directory(&self.dirs.target).await;
        self.gate.is_gone(&self.set, self.now.is_gone);
    }

    /// Starts a new watch and discards earlier events. Called before each scan, which covers them, and after each
    /// switch, which caused them.
    pub(super) async fn restart_watch(&mut self, opened: &OpenSet) {
        let (seen, before) = (Arc::clone(&self.now.authors), self.now.watch.take());
        let disk = Arc::clone(&opened.disk);
        let watched = blocking(move || {
            let watched = disk.lock().unwrap_or_else(PoisonError::into_inner).watched();
            let watch = Watch::new(watched, seen);
            // Close the old watch only now, so that there is no gap. Closing it is slow, so do it on this thread.
            drop(before);
            Ok(watch)
        });
        let watched = watched.await.ok();
        self.now.needs_scan.store(false, Ordering::Relaxed);
        self.now.watch = match watched {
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
        let Some(opened) = self.now.opened.clone() else { return };
        if let Err(error) = blocking(move || opened.cache.spill()).await {
            tracing::debug!(set = %self.set, %error, "cannot write fetched blobs to the cache; discarding them");
        }
    }

    /// Drops the cached blobs of versions that are no longer wanted.
    pub(super) async fn drop_unwanted(&mut self, want: &WantedSet) {
        let wanted = wanted_manifests(want);
        let Some(opened) = self.now.opened.clone().filter(|_| !wanted.is_empty()) else { return };
        if self.now.cached_for.is_none_or(|cached_for| wanted.contains(&cached_for)) {
            return;
        }
        match blocking(move || drop_leftovers(&opened.disk, &opened.cache, &wanted)).await {
            Ok(()) => self.now.cached_for = None,
            Err(error) => tracing::debug!(set = %self.set, %error, "cannot clean the blob cache"),
        }
    }

    /// Drops the cached blobs that are no longer needed after a switch. A failure is retried after the next version.
    pub(super) async fn clean(&mut self, want: &WantedSet, goal: WantedVersion, opened: &OpenSet) {
        let (working, rendered) = (opened.clone(), render::is_needed(&want.spec));
        let cleaned = blocking(move || {
            // Keep the sources of a rendered version, which are read again, and the files layout's rollback data.
            let mut kept = if rendered { working.cache.named_by(&[goal.manifest]) } else { BTreeSet::new() };
            kept.extend(rollback_chunks(&working.disk.lock().unwrap_or_else(PoisonError::into_inner)));
            working.cache.retain(&kept)?;
            working.cache.compact()
        });
        match cleaned.await {
            // The cache has no leftovers, so the next fetch can skip a cleanup that would delay its rollout.
            Ok(()) if !rendered => self.now.cached_for = None,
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
pub(super) fn remark(what: &str) -> DriftedPath {
    DriftedPath { path: String::new(), what: what.to_owned(), owner: None, at: None }
}
