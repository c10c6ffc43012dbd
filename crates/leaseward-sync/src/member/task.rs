//! The task that reconciles one set: it installs the wanted version and handles drift.
//!
//! Invariants:
//! - A switch that has started always runs to its end. A fetch or check is cancelled when the wanted state changes.
//! - Failures are retried with capped exponential backoff.
//! - A version that can never be applied, or that was rolled back, is retried only on an operator's request or when
//!   the wanted state or the inputs of its templates change.
//! - A failed reload causes an immediate rollback, as does a reloaded server that fails during its trial.
//! - Every write runs on a blocking thread. The task shares its runtime with the renewals of the machine's session.

mod drain;
mod loading;
mod maintenance;
mod obstacles;
mod opening;
mod rejection;
mod reload_marker;
mod relocation;
mod reporting;
mod rerender;
mod staging;
mod switching;
pub(crate) mod unignored;
mod watching;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use leaseward_os::Backoff;
use leaseward_state::Failure;
use leaseward_state::config::render_inputs::RenderInputs;
use leaseward_state::config::spec::DrainRule;
use leaseward_state::config::{Digest, SyncState};
use leaseward_state::name::{ServerName, SetName};
use leaseward_state::server::Hook;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, sleep_until};

use super::attribution::ChangeAuthors;
use super::cache::MemoryBudget;
use super::disk::Disk;
use super::fetch::{AttemptError, blocking};
use super::inotify::Watch;
use super::inputs::Inputs;
use super::open_set::OpenSet;
use super::prepare::PreparedVersion;
use super::servers::Servers;
use super::trial::Trial;
use super::{
    Claims, DrainSlot, Gate, MemberConfig, Report, Source, Wanted, WantedSet, WantedVersion, live_at, secrets,
};
use crate::error::{Error, Result};
use crate::format::secret::Keys;
use crate::fs::owner::Owners;
use crate::install::tree::{Live, SetDirs};
use crate::limits::{
    HELD_FOR, MISSING_CHECK_INTERVAL, RETRY_FIRST, RETRY_LONGEST, UNFINISHED_EDIT_POLL, WATCH_SETTLES,
};
use crate::member::backoff::RetryPace;
use crate::member::render;
use crate::member::template::{Facts, Filler};
use maintenance::is_directory;
use rejection::RejectionState;
pub(super) use reload_marker::ReloadMarker;
use rerender::RerenderState;
use unignored::IgnoreRecord;

pub(crate) struct SetTask {
    pub(crate) set: SetName,
    /// Where the set is now. Its policy can change that.
    pub(crate) dirs: SetDirs,
    pub(crate) config: Arc<MemberConfig>,
    pub(crate) claims: Arc<Claims>,
    pub(crate) wanted: watch::Receiver<Wanted>,
    pub(crate) source: Arc<dyn Source>,
    pub(crate) inputs: Arc<Inputs>,
    pub(crate) gate: Arc<dyn Gate>,
    pub(crate) servers: Arc<dyn Servers>,
    pub(crate) reports: mpsc::Sender<Report>,
    /// The facts to render with, including the label overrides of the current order.
    pub(crate) facts: Arc<Facts>,
    /// The facts in the agent's settings.
    pub(crate) declared: Arc<Facts>,
    pub(crate) keys: Arc<Keys>,
    pub(crate) renderer: Option<Filler>,
    pub(crate) parallel: usize,
    pub(crate) reserve: u64,
    /// The memory budget that the caches of all sets share.
    pub(crate) memory_budget: Arc<MemoryBudget>,
    /// The render inputs of the last attempt.
    pub(crate) terms: RenderInputs,
    pub(crate) state: TaskState,
}

/// A version whose reload failed here.
struct FailedReload {
    version: WantedVersion,
    /// The attempt and render inputs. With others, the version's files may load.
    terms: RenderInputs,
    /// The reload hook. Another hook may succeed.
    reload: Option<Hook>,
    /// The digest of the rendered manifest, if the templates read the cluster.
    files: Option<Digest>,
    why: Failure,
    /// Whether a healthy server failed with the version. Another reload would find it down, and succeed.
    has_harmed: bool,
}

/// The task's mutable state.
#[derive(Default)]
pub(crate) struct TaskState {
    opened: Option<OpenSet>,
    /// The live version. `None` before the set is opened.
    live: Option<Live>,
    /// The published version whose files, as rendered for this member, are known to be live.
    settled: Option<WantedVersion>,
    /// The last value of [`WantedSet::attempt`] that was acted on.
    attempt: Option<u64>,
    /// Whether an operator's request was superseded before it was done, and so carries over to the next attempt.
    is_request_pending: bool,
    refused: Option<FailedReload>,
    /// The servers that the live version is tried on. `None` until this run of the agent knows them.
    trial: Option<Trial>,
    /// The servers that were healthy until a version failed, if no other has been live since.
    proven: Vec<ServerName>,
    /// A server that the last switch has restarted for its `env_file`.
    restarted: Option<ServerName>,
    following: RerenderState,
    /// The version that reads the cluster and fails to render or pass its check, and since when.
    failing: Option<(WantedVersion, Instant)>,
    last: Option<Report>,
    /// Whether the last attempt failed. The next one then avoids the local voter's blobs, a possible cause.
    has_failed: bool,
    /// The version that the voters cannot supply although they respond, and since when.
    content_missing: Option<(u64, Instant)>,
    /// The manifest that the cache was last filled for, by this run or an earlier one.
    cached_for: Option<Digest>,
    /// The last failure that was logged, to suppress repeats.
    last_logged: Option<Failure>,
    watch: Option<Watch>,
    /// The authors of changes since the last switch or clean scan.
    authors: Arc<ChangeAuthors>,
    /// Whether the watch has reported a change since the last scan.
    needs_scan: AtomicBool,
    /// Whether the directory may have drifted: the last scan found drift or failed, or a scan is due.
    may_have_drifted: bool,
    /// Whether the set's directory was missing at the last check.
    is_directory_missing: bool,
    /// Why drift could not be repaired.
    not_repaired: Option<String>,
    /// Whether a repair or an adoption waits for an editor or a package manager.
    awaits_edit: bool,
    /// The version that was last recorded beside the directory, for publishers.
    origin: Option<u64>,
    /// The current rejection, and the condition of the version that stays live.
    rejection: RejectionState,
    /// The backoff for repairs that are undone at once.
    repairs: RetryPace,
    /// The `owner` policy at the last attempt.
    owner: Option<String>,
    /// The last `owner` policy that could be resolved, with its IDs.
    resolved_owners: Option<(String, Owners)>,
    /// The `ignore` policy at the last attempt.
    ignored: Option<Vec<String>>,
    /// The on-disk record of current and lost `ignore` patterns.
    ignore_record: IgnoreRecord,
    /// Whether the last attempt used overlays and templates, and with which facts.
    rendered_with: Option<(bool, bool, Arc<Facts>)>,
    /// Whether the `owner` policy has changed. Files with the old owner are then repaired under any drift rule.
    has_owner_changed: bool,
    /// Whether this set keeps the machine out of its load balancer.
    is_drained: bool,
    /// Whether a version has been live and loaded here; see [`SetTask::has_had_version`].
    had_version: bool,
    /// Whether the machine was serving before it got the set, and so has sessions without having a version.
    served_before: bool,
    /// Whether the previous agent crashed during a drained reload. The machine stays out until a reload ends.
    was_reload_interrupted: bool,
    /// The backoff for drains whose reload fails.
    failed_drains: RetryPace,
    /// The drain slot, which makes other machines wait while this one is out.
    drain_slot: Option<Arc<dyn DrainSlot>>,
    /// When the drain began, and the version that it is currently for.
    drain_started: Option<(Instant, WantedVersion)>,
}

impl TaskState {
    /// Returns what outlasts the open directory. The live version stays live, even if the set cannot be reopened. A
    /// machine that is out of service keeps its drain slot, or another could leave too.
    fn reopened(self) -> Self {
        let Self {
            last, live, attempt, is_request_pending, is_drained, drain_slot, had_version, served_before, ..
        } = self;
        Self {
            last,
            live,
            attempt,
            is_request_pending,
            is_drained,
            drain_slot,
            had_version,
            served_before,
            ..Self::default()
        }
    }
}

enum Outcome {
    /// Only periodic scans remain.
    Settled,
    Superseded,
    Failed(AttemptError),
    /// Drift could not be repaired. This has already been reported.
    NotRepaired(Failure),
}

enum WakeReason {
    Retry,
    Changed,
    Inputs,
    Scan,
    Ended,
}

impl SetTask {
    pub(crate) async fn run(mut self) {
        self.follow().await;
        self.undrain_if_ready();
        self.spill().await;
    }

    /// Reconciles the set until the sender of the wanted state is dropped.
    async fn follow(&mut self) {
        let mut retry = Backoff::new(RETRY_FIRST, RETRY_LONGEST);
        // The last operator request that was fully handled. The first value seen in this run is not a request.
        let mut handled_attempt = None;
        loop {
            let want = self.wanted.borrow_and_update().get(&self.set).cloned();
            self.advance_inputs(want.as_ref());
            let mut retry_at = None;
            let mut scan_interval = None;
            let (mut is_refused, mut had_moved) = (false, false);

            if want.is_none() {
                // The cluster deleted the set and its reports. Nothing scans the files until the set is wanted again.
                (self.state.last, self.state.settled, self.state.may_have_drifted) = (None, None, true);
                (self.state.attempt, handled_attempt, self.state.rejection) = (None, None, RejectionState::orphaned());
                (self.state.is_request_pending, self.state.is_directory_missing) = (false, false);
                self.undrain();
                self.close().await;
            }

            if let Some(want) = &want {
                let is_requested = *handled_attempt.get_or_insert(want.attempt) != want.attempt;
                self.facts = self.facts_under(want);
                self.terms = RenderInputs::of(want.attempt, &want.spec, &self.facts.labels);
                let mut outcome = self.attempt(want).await;
                if !matches!(outcome, Ok(Outcome::Superseded)) {
                    self.release_drain_slot();
                }
                if let Ok(Outcome::Failed(failure)) | Err(failure) = &outcome
                    && !is_requested
                    && self.retries_before_report(want, failure).await
                {
                    outcome = Ok(Outcome::Superseded);
                }

                if matches!(outcome, Ok(Outcome::Settled | Outcome::NotRepaired(_))) {
                    if self.state.failing.take().is_some() {
                        self.state.last_logged = None;
                    }
                    self.clear_interrupted_reload().await;
                }

                match outcome {
                    Ok(Outcome::Superseded) => {
                        retry.reset();
                        // A dropped sender means that the member is stopping.
                        if self.wanted.has_changed().is_err() {
                            return;
                        }
                        continue;
                    }
                    Ok(Outcome::Settled) => {
                        self.state.has_failed = false;
                        self.state.rejection.clear_rejection();
                        if want.live.is_some() {
                            self.state.rejection = RejectionState::default();
                            if !self.state.may_have_drifted {
                                secrets::unmark_if_plain(&self.dirs.state_dir, &want.spec).await;
                                self.drop_lost_patterns().await;
                            }
                        }
                        handled_attempt = Some(want.attempt);
                        // Scan even while sync is disabled: the directory may be filled or removed.
                        let should_scan = want.live.is_some() || want.staged.is_none();
                        scan_interval = should_scan.then(|| Duration::from_millis(want.spec.scan_each_ms));
                        self.drop_unwanted(want).await;
                        self.spill().await;
                    }
                    Ok(Outcome::NotRepaired(why)) => {
                        tracing::debug!(set = %self.set, why = why.public(), "drift not repaired; retrying");
                        retry_at = Some(retry.delay());
                    }
                    Ok(Outcome::Failed(failure)) | Err(failure) => {
                        self.state.has_failed = true;
                        self.failed(want, &failure).await;
                        let outdated = self.rerender_live_version(want).await;
                        self.state.rejection.outdated = outdated.as_ref().map(ToString::to_string);
                        is_refused = matches!(failure, AttemptError::Local(_));
                        had_moved = matches!(failure, AttemptError::Local(Error::TargetMoved { .. }));
                        if is_refused || self.state.was_reload_interrupted {
                            self.maintain_live_version(want, is_requested && is_refused).await;
                            // If the wanted state changed, the reload may have been cancelled and stays pending.
                            if self.still_wanted(|now| now == want) {
                                self.clear_interrupted_reload().await;
                            }
                        }
                        if is_refused {
                            handled_attempt = Some(want.attempt);
                            scan_interval = Some(Duration::from_millis(want.spec.scan_each_ms));
                        }
                        let is_permanent = |failure: &AttemptError| matches!(failure, AttemptError::Local(error) if !error.is_repairable());
                        let stops_retrying = is_permanent(&failure) && outdated.as_ref().is_none_or(is_permanent);
                        // Free the cache's memory for other sets during a long wait.
                        if stops_retrying || retry.delay() > HELD_FOR {
                            self.spill().await;
                        }
                        retry_at = (!stops_retrying).then_some(retry.delay());
                    }
                }
            }

            // Sleep until the next retry, a scan, or a change of the wanted state or the inputs.
            if retry_at.is_some() {
                retry.fail();
            } else {
                retry.reset();
            }
            let retry_at = retry_at.map(|pause| Instant::now() + pause.max(self.drain_backoff().unwrap_or_default()));

            loop {
                // No event may tell that the editor or the package manager has finished.
                let longest = if self.state.awaits_edit { UNFINISHED_EDIT_POLL } else { Duration::MAX };
                let next_scan = scan_interval.map(|interval| Instant::now() + interval.min(longest));
                match self.wait(want.as_ref(), retry_at, next_scan).await {
                    WakeReason::Retry => break,
                    WakeReason::Changed => {
                        retry.reset();
                        self.state.rejection.clear_rejection();
                        break;
                    }
                    WakeReason::Inputs => {
                        retry.reset();
                        break;
                    }
                    WakeReason::Ended => return,
                    WakeReason::Scan => {
                        let Some(want) = &want else { break };
                        self.check_directory().await;
                        if had_moved || self.has_moved().await {
                            self.state.needs_scan.store(false, Ordering::Relaxed);
                            break;
                        }
                        if is_refused {
                            // A scan does not retry the rejected version.
                            self.maintain_live_version(want, false).await;
                            continue;
                        }
                        if let Err(failure) = self.scan_for_drift(want, false).await
                            && self.state.not_repaired.is_none()
                        {
                            tracing::warn!(set = %self.set, %failure, "cannot scan for drift");
                        }
                        break;
                    }
                }
            }
        }
    }

    /// Closes the set and releases its directory, which another set may then claim.
    async fn close(&mut self) {
        self.close_directory().await;
        self.claims.release(&self.set);
    }

    async fn close_directory(&mut self) {
        self.spill().await;
        let held = (self.state.opened.take(), self.state.watch.take());
        // Closing a watch is slow, so do it on a blocking thread.
        let dropped = move || {
            drop(held);
            Ok(())
        };
        blocking(dropped).await.ok();
    }

    /// Waits until the wanted state or the inputs change, or a retry or a scan is due.
    async fn wait(
        &mut self,
        want: Option<&WantedSet>,
        retry_at: Option<Instant>,
        scan_at: Option<Instant>,
    ) -> WakeReason {
        let (set, inputs, doubt) = (&self.set, self.inputs_changed(), self.doubt(want));
        let changed = self.wanted.wait_for(|wanted| wanted.get(set) != want);
        let retry_at = async {
            match retry_at {
                Some(retry_at) => sleep_until(retry_at).await,
                None => std::future::pending().await,
            }
        };

        let (watch, has_event) = (&self.state.watch, &self.state.needs_scan);
        let (is_directory_missing, target) = (self.state.is_directory_missing, &self.dirs.target);
        let scan_at = async {
            let Some(scan_at) = scan_at else { return std::future::pending().await };
            // No watch reports that a missing directory has returned.
            let directory_restored = async {
                while !is_directory(target).await {
                    sleep(MISSING_CHECK_INTERVAL).await;
                }
            };
            let watch_event = async {
                // The watch reports an event only once, so record it in case this wait is cancelled.
                if !has_event.load(Ordering::Relaxed) {
                    match watch {
                        Some(watch) if watch.changed().await.is_ok() => has_event.store(true, Ordering::Relaxed),
                        _ => std::future::pending().await,
                    }
                }
                // Wait for further edits, which usually follow.
                sleep(WATCH_SETTLES).await;
            };
            tokio::select! {
                () = watch_event => {}
                () = directory_restored, if is_directory_missing => {}
                () = sleep_until(scan_at) => {}
            }
        };

        tokio::select! {
            changed = changed => if changed.is_ok() { WakeReason::Changed } else { WakeReason::Ended },
            () = inputs => WakeReason::Inputs,
            () = retry_at => WakeReason::Retry,
            () = doubt => WakeReason::Retry,
            () = scan_at => WakeReason::Scan,
        }
    }

    fn facts_under(&self, want: &WantedSet) -> Arc<Facts> {
        match want.labels.clone() {
            Some(labels) => Arc::new(Facts { machine: self.declared.machine.clone(), labels }),
            None => Arc::clone(&self.declared),
        }
    }

    fn rendered_with(&self, want: &WantedSet) -> (bool, bool, Arc<Facts>) {
        (want.spec.overlays, want.spec.templates, self.facts_under(want))
    }

    /// Makes one pass toward `want`: opens the set, makes `want.live` live, handles drift and stages `want.staged`.
    async fn attempt(&mut self, want: &WantedSet) -> Result<Outcome, AttemptError> {
        self.relocate(want).await?;
        self.claim().await?;

        if want.live.is_none() && want.staged.is_none() {
            // Sync is disabled, so changes to the files go unnoticed.
            (self.state.settled, self.state.may_have_drifted, self.state.is_request_pending) = (None, true, false);
            *self.state.needs_scan.get_mut() = false;
            if self.state.opened.is_none() && live_at(&self.dirs.state_dir).is_some() {
                // Open the set only to report its version. Nothing is repaired.
                let is_reported = self.state.last.as_ref().is_some_and(|last| last.state == SyncState::Disabled);
                if let (Err(error), false) = (self.open(want).await, is_reported) {
                    tracing::info!(set = %self.set, %error, "cannot determine the installed version");
                }
            }
            // The machine does not wait for a version, but must not serve with an empty directory.
            if want.spec.drain != DrainRule::Never && self.is_target_empty().await {
                self.release_drain_slot();
                self.report_no_version();
            } else {
                self.undrain();
            }
            self.report(SyncState::Disabled).await;
            if self.state.opened.is_some()
                && let Err(error) = self.record_ignored(want).await
            {
                tracing::warn!(set = %self.set, %error, "cannot record the set's ignore patterns");
            }
            self.check_directory().await;
            return Ok(Outcome::Settled);
        }

        // Decide the load balancer state before any slow work.
        let opened = self.open(want).await?;
        let has_had_version = self.has_had_version();
        if !has_had_version && want.spec.drain != DrainRule::Never && self.state.drain_started.is_none() {
            self.report_no_version();
        }
        if self.state.was_reload_interrupted {
            // A partly reloaded program must get no requests, whichever version is wanted now.
            self.state.is_drained = true;
            self.gate.leave(&self.set, Duration::ZERO).await;
        }
        // This must come after the calls above, because it ends the previous agent's hold on the machine.
        self.gate.has_version(&self.set, has_had_version);

        // The first attempt number of this run is not a request: an earlier run handled it, or there was none.
        let is_requested = self.state.attempt.replace(want.attempt).is_some_and(|last| last != want.attempt);
        let is_requested = std::mem::take(&mut self.state.is_request_pending) || is_requested;
        if is_requested {
            // The next report answers the request, so send it even if it is unchanged.
            self.state.last = None;
        }

        // Discard work that a change of the policy or of the wanted versions has made obsolete.
        if want.spec.owner.is_some() && self.state.owner != want.spec.owner {
            self.state.has_owner_changed = true;
        }
        self.state.owner.clone_from(&want.spec.owner);
        let rendered_with = Some(self.rendered_with(want));
        if self.state.rendered_with != rendered_with {
            // The same version now renders to other files.
            if self.state.rendered_with.is_some() {
                opened.with_disk(Disk::unstage).await?;
            }
            (self.state.rendered_with, self.state.settled) = (rendered_with, None);
        }
        if want.staged.is_none() || want.staged == want.live {
            let live = want.live.map_or(0, |live| live.number);
            opened.with_disk(move |disk| disk.unstage_other(live)).await?;
        }

        // The live version comes before the staged one, because both are built at the same staging path.
        if let Some(goal) = want.live {
            if self.state.settled != Some(goal) || is_requested {
                match self.make_live(want, goal, &opened, is_requested).await? {
                    Outcome::Settled => {}
                    other => {
                        self.state.is_request_pending = is_requested;
                        return Ok(other);
                    }
                }
            }

            if let Outcome::Superseded = self.follow_trial(want, goal, &opened).await? {
                self.state.is_request_pending = is_requested;
                return Ok(Outcome::Superseded);
            }

            // The machine may have drained for a version that is no longer wanted.
            self.undrain_if_ready();

            // Do not keep retrying a failed repair while other members wait for the next version to be staged.
            let next = want.staged.filter(|staged| *staged != goal);
            // Nor report the same drift again between two rejections of the next version.
            let skips_scan = next
                .is_some_and(|next| self.state.not_repaired.is_some() || self.state.rejection.is_refused(next.number));
            if is_requested || !skips_scan && (self.state.may_have_drifted || self.state.has_owner_changed) {
                if let Err(failure) = self.scan_for_drift(want, is_requested).await {
                    // Stage the next version anyway, because the rollout waits for it.
                    let ready = match next {
                        Some(staged) => self.stage_only(want, staged, &opened).await?,
                        None => Outcome::Settled,
                    };
                    let reason = Failure::from(failure.to_string());
                    return Ok(if let Outcome::Settled = ready { Outcome::NotRepaired(reason) } else { ready });
                }
                self.state.is_request_pending =
                    is_requested && self.state.may_have_drifted && !self.still_wanted(|now| now == want);
            } else if !skips_scan {
                match next {
                    // While the next version is rejected, that report takes precedence.
                    Some(staged) => self.progress(SyncState::Applied, staged.number).await,
                    None => self.report(SyncState::Applied).await,
                }
            }
        }

        match want.staged {
            Some(staged) if want.live != Some(staged) => {
                let ready = self.stage_only(want, staged, &opened).await?;
                Ok(match (ready, &self.state.not_repaired) {
                    (Outcome::Settled, Some(reason)) => Outcome::NotRepaired(reason.as_str().into()),
                    (ready, _) => ready,
                })
            }
            _ => Ok(Outcome::Settled),
        }
    }

    /// Makes a version live.
    async fn make_live(
        &mut self,
        want: &WantedSet,
        goal: WantedVersion,
        opened: &OpenSet,
        is_requested: bool,
    ) -> Result<Outcome, AttemptError> {
        // Do not retry a version whose reload failed, unless its files or its hook may have changed.
        let refused = self.state.refused.as_ref().filter(|refused| {
            (refused.version, &refused.terms, &refused.reload) == (goal, &self.terms, &want.spec.reload)
                && !is_requested
        });
        let is_live = self.state.live == Some(Live { version: goal.number, manifest: goal.manifest });
        if !render::is_needed(&want.spec) && is_live && refused.is_none_or(|refused| !refused.has_harmed) {
            return self.settle(want, goal, opened).await;
        }
        let refused =
            refused.map(|failed| (failed.files, Error::ReloadFailed { why: failed.why.clone(), stays: false }));
        if let Some((None, error)) = refused {
            return Err(error.into());
        }

        if is_requested && self.inputs.follows(goal) {
            self.inputs.expire(goal);
            self.state.settled = None;
        }
        let Some(prepared) = self.fetch(want, goal, opened).await? else { return Ok(Outcome::Superseded) };
        if let Some((_, error)) = refused.filter(|(files, _)| *files == Some(prepared.wanted.manifest)) {
            return Err(error.into());
        }
        if self.state.live == Some(prepared.wanted) {
            self.state.refused.take_if(|refused| refused.version == goal && refused.files.is_some());
            return self.keep_files(want, (goal, &prepared), opened).await;
        }

        if self.is_following(goal) && !is_requested {
            return self.rerender(want, (goal, prepared), opened).await;
        }

        // Stage and check before draining, so that the machine is out only for the switch and the reload.
        let needs_reload = self.needs_reload(&prepared, opened).await;
        if !self.stage(want, &prepared, opened).await? {
            return Ok(Outcome::Superseded);
        }
        let drains = needs_reload && self.drains(want);
        // Report now, because a drain or a reload may take long.
        if drains {
            self.report(SyncState::OnDisk { version: goal.number }).await;
        } else if want.spec.reload.is_some() && needs_reload {
            self.progress(SyncState::OnDisk { version: goal.number }, goal.number).await;
        }

        // Staging and draining take time, so confirm after each that the switch is still wanted and possible.
        let has_same_rendering = |want: &WantedSet| self.state.rendered_with == Some(self.rendered_with(want));
        if !self.still_wanted(|wanted| wanted.live == Some(goal) && has_same_rendering(wanted)) {
            return Ok(Outcome::Superseded);
        }
        if drains && !self.drain_for(goal, want).await {
            return Ok(Outcome::Superseded);
        }

        let switched = match needs_reload {
            _ if self.has_moved().await => Ok(Outcome::Superseded),
            true => self.switch_or_restage(want, (goal, &prepared), opened).await,
            false => self.renumber(opened).await,
        };
        self.undrain_if_ready();
        if let Outcome::Superseded = switched? {
            return Ok(Outcome::Superseded);
        }

        tracing::info!(set = %self.set, version = goal.number, "version applied");
        self.record_rendered(goal, &prepared);
        // A set that was deleted and recreated may reuse version numbers, so an equal report must be sent again.
        self.state.last = None;
        self.state.last_logged = None;
        self.state.refused = None;
        self.state.settled = Some(goal);
        // A version that only got a new number leaves any drift, so the scan that follows reports its state.
        (self.state.may_have_drifted, self.state.not_repaired) = (!needs_reload, None);
        // This version's reload may not cause the drift that the previous one did.
        self.state.repairs = RetryPace::default();

        // The old watch is on the replaced tree. Start the new one before the cleanup, so that no edit is missed.
        let old_watch = self.state.watch.take();
        // Late events from the old watch go to the old table, which is discarded.
        self.state.authors = Arc::default();
        self.restart_watch(opened).await;
        if !is_requested && needs_reload {
            // Report before the cleanup, because the rollout waits for the report.
            self.report(SyncState::Applied).await;
            self.delay_cleanup(want).await;
        }
        self.finish(opened, old_watch).await;
        self.clean(want, goal, opened).await;
        Ok(Outcome::Settled)
    }

    /// Returns whether the version must be installed and reloaded. One with the live version's files need not be, as
    /// after a rollout that was rolled back before it reached this member. It must not destroy that member's edits.
    async fn needs_reload(&self, prepared: &PreparedVersion, opened: &OpenSet) -> bool {
        let is_same = self.state.live.is_some_and(|live| live.manifest == prepared.wanted.manifest);
        !is_same
            || ReloadMarker::new(&self.dirs).is_pending()
            || !opened.with_disk(|disk| disk.has_live_directory()).await.unwrap_or(false)
    }

    fn drains(&self, want: &WantedSet) -> bool {
        match want.spec.drain {
            DrainRule::Never => false,
            DrainRule::First => !self.state.had_version,
            DrainRule::Always => true,
        }
    }

    fn still_wanted(&self, predicate: impl Fn(&WantedSet) -> bool) -> bool {
        self.wanted.borrow().get(&self.set).is_some_and(predicate)
    }
}

/// Returns the manifests of what a set should have.
fn wanted_manifests(want: &WantedSet) -> Arc<[Digest]> {
    want.live.iter().chain(&want.staged).map(|version| version.manifest).collect()
}
