//! Reports a set's progress, rejections and running hook.
//!
//! Invariants:
//! - Only changes are reported.
//! - A version is not reported as applied while a bind mount, a working directory or a watch shows an earlier one.
//! - Hooks that finish quickly are not reported.
//! - A member that cannot reach the voters does not reject the version.

use leaseward_state::config::SyncState;
use leaseward_state::{Code, Failure};
use tokio::time::{Instant, interval_at, sleep};

use super::SetTask;
use super::maintenance::directory_drift;
use crate::error::at;
use crate::limits::{FETCH_FAILURE_REPORTED_AFTER, PROGRESS_REPORT_INTERVAL, STEP_SHOWN_AFTER, SYNC_REPORT_BYTES_MIN};
use crate::member::fetch::{AttemptError, blocking};
use crate::member::running::{Running, Step};
use crate::member::{Report, WantedSet};
use crate::origin::Origin;

impl SetTask {
    /// Waits for `work`, and reports its write progress and its hook if they take long.
    pub(super) async fn with_progress<T>(
        &mut self,
        running: &Running,
        version: u64,
        work: impl Future<Output = T>,
    ) -> T {
        let mut work = std::pin::pin!(work);
        let mut steps = running.listen();
        let mut is_reported = false;
        let (started, mut last_done) = (Instant::now(), 0);
        let mut tick = interval_at(started + PROGRESS_REPORT_INTERVAL, PROGRESS_REPORT_INTERVAL);
        let mut has_hook_started = false;

        loop {
            let step = steps.borrow_and_update().clone().filter(|_| !is_reported);
            has_hook_started |= step.is_some();
            let hook_is_slow = async {
                match &step {
                    Some(_) => sleep(STEP_SHOWN_AFTER).await,
                    None => std::future::pending().await,
                }
            };

            tokio::select! {
                done = &mut work => return done,
                Ok(()) = steps.changed() => is_reported = false,
                // Writing is complete before any hook runs.
                _ = tick.tick(), if !has_hook_started => {
                    let (done, total) = running.written.read();
                    let has_advanced = std::mem::replace(&mut last_done, done) != done;
                    if has_advanced && (done < total || total >= SYNC_REPORT_BYTES_MIN) {
                        let elapsed_ms = started.elapsed().as_millis() as u64;
                        self.progress(SyncState::Fetching { version, done, total, elapsed_ms }, version).await;
                    }
                }
                () = hook_is_slow => {
                    if let Some(Step { step, command, timeout_ms }) = step {
                        let elapsed_ms = STEP_SHOWN_AFTER.as_millis() as u64;
                        self.progress(SyncState::Running { version, step, command, elapsed_ms, timeout_ms }, version).await;
                    }
                    is_reported = true;
                }
            }
        }
    }

    /// Logs a failed attempt, and rejects the version if the cause is local or the voters persistently lack its
    /// content.
    pub(super) async fn failed(&mut self, want: &WantedSet, failure: &AttemptError) {
        let version = match (want.live, want.staged) {
            (Some(live), Some(staged)) if self.state.settled == Some(live) => staged.number,
            (Some(live), _) => live.number,
            (None, staged) => staged.map_or(0, |staged| staged.number),
        };

        let why = Failure::from(failure.to_string());
        if self.state.last_logged.as_ref() == Some(&why) {
            tracing::debug!(set = %self.set, version, why = why.public(), "version still not applied");
        } else {
            tracing::warn!(set = %self.set, version, why = why.public(), "version not applied");
            self.state.last_logged = Some(why.clone());
        }

        let why = match failure {
            AttemptError::Local(_) => why,
            AttemptError::Source { is_answered: false, .. } => {
                self.state.content_missing = None;
                return;
            }
            AttemptError::Source { .. } => {
                self.state.rejection.clear_rejection();
                let missing_since = self.state.content_missing.filter(|(missed, _)| *missed == version);
                let (_, since) =
                    *self.state.content_missing.insert(missing_since.unwrap_or_else(|| (version, Instant::now())));
                if since.elapsed() < FETCH_FAILURE_REPORTED_AFTER {
                    return;
                }
                // Reject the version, so that its rollout does not wait for this member forever.
                Failure::coded(
                    Code::ContentMissing,
                    format!("cannot fetch the version's content from any voter: {why}"),
                )
            }
        };
        self.refused(version, why).await;
    }

    /// Reports progress, unless this version was rejected. The rejection remains the status until the version is
    /// applied.
    pub(super) async fn progress(&mut self, state: SyncState, version: u64) {
        let refused = self.state.last.as_ref().is_some_and(
            |last| matches!(&last.state, SyncState::Rejected { version: refused, .. } if *refused == version),
        );
        // A version that is rendered again stays applied. Otherwise each change would restart a rollout's bake time.
        let is_applied = self.state.following.version.is_some_and(|followed| followed.number == version)
            && self.state.last.as_ref().is_some_and(|last| last.applied == version && last.terms == self.terms);
        // A retry after the source failed does not go back from "on disk".
        if !refused && !is_applied && !self.stays_during_rejection(version) {
            self.report(state).await;
        }
    }

    /// Records the live version for publishers on this machine. This precedes the report, so that a command that has
    /// waited for the version can publish from the directory again.
    async fn record_origin(&mut self, version: u64) {
        // A set that is not open may not own its directory.
        if self.state.origin == Some(version) || self.state.opened.is_none() {
            return;
        }
        let origin = Origin { set: self.set.to_string(), version, lineage: self.source.lineage() };
        let target = self.dirs.target.clone();
        match blocking(move || origin.record_for_member(&target).map_err(at("record the version of", target))).await {
            Ok(()) => self.state.origin = Some(version),
            Err(error) => tracing::debug!(set = %self.set, %error, "cannot record the live version for publishers"),
        }
    }

    pub(super) async fn report(&mut self, mut state: SyncState) {
        if state == SyncState::Applied
            && let Some(opened) = &self.state.opened
            && let Ok(Some(stale)) = opened.with_disk(|disk| disk.stale_reader()).await
        {
            state = SyncState::Drifted { paths: vec![directory_drift(&stale)], all: 1 };
        }

        let applied = self.state.live.map_or(0, |live| live.version);
        self.record_origin(applied).await;
        // While sync is disabled, the operator is responsible for the directory's content.
        let has_version = state == SyncState::Disabled && !self.is_target_empty().await || self.has_had_version();
        self.gate.has_version(&self.set, has_version);

        let report = Report { set: self.set.clone(), applied, state, terms: self.terms.clone() };
        if self.state.last.as_ref() != Some(&report) {
            // A closed receiver does not stop the sync.
            let _ = self.reports.send(report.clone()).await;
            self.state.last = Some(report);
        }
    }
}
