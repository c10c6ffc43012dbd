//! Handles drift in the live version while another version is rejected.
//!
//! Invariants:
//! - This never retries the rejected version, and the rejection remains the reported status.
//! - A version that was never loaded is not reloaded here, unless an agent crashed during its reload.
//! - Nothing about a secret's content is disclosed.
//! - Files left by a removed set are not maintained.

use std::sync::PoisonError;

use leaseward_state::Failure;
use leaseward_state::config::SyncState;
use leaseward_state::config::spec::DriftRule;

use super::reload_marker::ReloadMarker;
use super::switching::stage_again;
use super::{OpenSet, SetTask};
use crate::error::Error;
use crate::install::tree::{DriftKind, Live};
use crate::limits::REPAIR_BACKOFF_MAX;
use crate::member::fetch::{AttemptError, blocking};
use crate::member::{WantedSet, WantedVersion};

/// The current rejection, and the condition of the version that stays live.
#[derive(Debug, Default)]
pub(super) struct RejectionState {
    /// The rejected version and the reason.
    refusal: Option<(u64, Failure)>,
    /// The drift or failed repair of the version that stays live.
    live_problem: Option<String>,
    /// Why the live version could not be rendered with the current inputs.
    pub(super) outdated: Option<String>,
    /// The version whose repair was interrupted. Only the files layout can be partly repaired.
    interrupted_repair: Option<Live>,
    /// Whether the set was deleted, and no version of its successor has been live yet.
    is_orphaned: bool,
}

impl RejectionState {
    /// Returns the state after a set is deleted.
    pub(super) fn orphaned() -> Self {
        Self { is_orphaned: true, ..Self::default() }
    }

    /// Clears the rejection.
    pub(super) fn clear_rejection(&mut self) {
        (self.refusal, self.live_problem, self.outdated) = (None, None, None);
    }

    pub(super) fn is_refused(&self, version: u64) -> bool {
        self.refusal.as_ref().is_some_and(|(refused, _)| *refused == version)
    }
}

impl SetTask {
    /// Reports a rejected version, with any problem of the version that stays live.
    pub(super) async fn refused(&mut self, version: u64, reason: Failure) {
        self.state.rejection.refusal = Some((version, reason));
        self.report_rejection().await;
    }

    async fn report_rejection(&mut self) {
        let Some((version, why)) = self.state.rejection.refusal.clone() else { return };
        let why = match &self.state.rejection.outdated {
            Some(outdated) => format!("{why}; the live version cannot follow the cluster: {outdated}").into(),
            None => why,
        };
        let why = match &self.state.rejection.live_problem {
            Some(live_problem) => format!("{why}; {live_problem}").into(),
            None => why,
        };
        self.report(SyncState::Rejected { version, why }).await;
    }

    /// Returns whether `version` stays live while another is rejected. Its progress is then not reported.
    pub(super) fn stays_during_rejection(&self, version: u64) -> bool {
        let is_live =
            self.state.live.or(self.state.rejection.interrupted_repair).is_some_and(|live| live.version == version);
        is_live && self.state.rejection.refusal.is_some() && !self.state.rejection.is_refused(version)
    }

    /// Repairs drift in the version that stays live, if the drift rule or an operator (`deep`) asks for it, and runs
    /// its pending reload. Remaining problems are reported with the rejection.
    pub(super) async fn maintain_live_version(&mut self, want: &WantedSet, deep: bool) {
        let live = self.state.live.or(self.state.rejection.interrupted_repair);
        let (Some(opened), Some(live)) = (self.state.opened.clone(), live) else { return };
        if want.live.is_none() || self.state.rejection.is_orphaned || self.has_moved().await {
            return;
        }

        // Watch before scanning, so that no edit falls between the two.
        self.restart_watch(&opened).await;
        let drifts = match opened.with_disk(move |disk| disk.drifts(deep)).await {
            Ok(drifts) => drifts,
            Err(error) => return tracing::warn!(set = %self.set, %error, "cannot scan for drift"),
        };
        self.state.may_have_drifted = !drifts.is_empty();

        let marker = ReloadMarker::new(&self.dirs);
        let needs_reload =
            (marker.before() == Some(live) || self.state.was_reload_interrupted) && self.reloads(want).await;
        let has_drift = !drifts.is_empty() || self.state.live.is_none();
        self.state.rejection.live_problem = drifts.first().map(|first| {
            let files = drifts.len();
            let number = live.version;
            let path = &first.path;
            let kind = first.kind.word();
            let suffix = if want.spec.drift == DriftRule::Adopt { "; not adopted over a newer version" } else { "" };
            format!("v{number} stays live, and {files} of its files drifted: {path} {kind}{suffix}")
        });

        let has_owner_changed =
            self.state.has_owner_changed && drifts.iter().all(|drift| drift.kind == DriftKind::Owner);
        self.state.awaits_edit = false;
        let repairs = want.spec.drift == DriftRule::Repair && self.obstacle(want, &drifts, &opened).await.is_none();
        let wants_repair = deep || needs_reload || has_owner_changed || repairs;
        // A repair is impossible in two cases. Decrypted content exists nowhere else, and its digests must not be
        // disclosed. And a version that was never loaded must not be loaded by a repair.
        let can_repair = !has_drift || want.spec.key.is_none() && (needs_reload || !marker.is_pending());
        if (has_drift || needs_reload)
            && wants_repair
            && can_repair
            && (deep || self.state.repairs.undone(REPAIR_BACKOFF_MAX).or(self.drain_backoff()).is_none())
        {
            let goal = WantedVersion { number: live.version, manifest: live.manifest };
            // Check this before the machine drains.
            if has_drift && let Err(error) = self.refuse_to_lose(want, None, &opened).await {
                self.state.rejection.live_problem =
                    Some(format!("v{} stays live, and cannot be repaired: {}", live.version, error.code()));
                return self.report_rejection().await;
            }

            if self.drains(want) && !self.drain_for(goal, want).await {
                return self.release_drain_slot();
            }

            let done = match has_drift {
                true => self.restore(want, goal, &opened).await,
                false => self.load(want, goal, &opened, false).await,
            };
            self.release_drain_slot();
            self.restart_watch(&opened).await;
            self.state.rejection.interrupted_repair = self.state.live.is_none().then_some(live);

            if let Err(failure) = done {
                self.state.rejection.live_problem =
                    Some(format!("v{} stays live, and cannot be repaired: {failure}", live.version));
            } else {
                tracing::info!(set = %self.set, version = live.version,
                    "repaired the live version while another version is pending or rejected");
                (self.state.rejection.live_problem, self.state.may_have_drifted, self.state.has_owner_changed) =
                    (None, false, false);
                self.state.repairs.done();
                if self.state.rejection.refusal.is_none() {
                    // The next version is not available yet, and the status must not remain that of the running reload.
                    self.report(SyncState::Applied).await;
                }
                self.finish(&opened, None).await;
            }
        }

        self.report_rejection().await;
    }

    /// Reinstalls and reloads the live version, or the one whose repair was interrupted.
    async fn restore(&mut self, want: &WantedSet, goal: WantedVersion, opened: &OpenSet) -> Result<(), AttemptError> {
        let live = Live { version: goal.number, manifest: goal.manifest };
        for is_last in [false, true] {
            self.refuse_to_lose(want, None, opened).await?;
            let (open_set, fallback_source) = (opened.clone(), self.fallback_source(want));
            let staged = blocking(move || {
                let mut disk = open_set.disk.lock().unwrap_or_else(PoisonError::into_inner);
                let last_complete = disk.last_complete().filter(|(last_complete, _)| *last_complete == live);
                let complete = last_complete.ok_or_else(|| Error::Changed { path: disk.target() })?;
                stage_again(&mut disk, (&open_set.cache, &fallback_source), &complete)
            });
            staged.await?;
            match self.load(want, goal, opened, true).await {
                Err(AttemptError::Local(Error::Changed { .. })) if !is_last => {}
                done => return done,
            }
        }
        Ok(())
    }
}
