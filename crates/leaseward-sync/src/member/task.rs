//! The task that reconciles one set: it installs the wanted version and handles drift.
//!
//! Invariants:
//! - A switch that has started always runs to its end. A fetch or check is cancelled when the wanted state changes.
//! - Failures are retried with capped exponential backoff.
//! - A version that can never be applied, or that was rolled back, is retried only on an operator's request or when
//!   the wanted state or the inputs of its templates change.
//! - A failed reload causes an immediate rollback.

mod due;
mod leaving;
mod opening;
mod reporting;
mod rerender;
mod staging;
mod staying;
mod switching;
pub(crate) mod unignored;
mod upkeep;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use leaseward_os::internal::Backoff;
use leaseward_state::config::render_inputs::RenderInputs;
use leaseward_state::config::spec::{DrainRule, SetHook, SetSpec};
use leaseward_state::config::{Digest, SyncState};
use leaseward_state::name::SetName;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, sleep_until};

use super::attribution::ChangeAuthors;
use super::cache::MemoryBudget;
use super::disk::Disk;
use super::fetch::{Failure, blocking};
use super::inotify::Watch;
use super::inputs::Inputs;
use super::open_set::OpenSet;
use super::prepare::PreparedVersion;
use super::servers::Servers;
use super::{Claims, Gate, Report, Source, Turn, Wanted, WantedSet, WantedVersion, live_at, secrets};
use crate::error::{Error, Result};
use crate::format::secret::Keys;
use crate::fs::owner::Owners;
use crate::install::tree::{Live, SetDirs};
use crate::limits::{GONE_LOOK_EACH, HELD_FOR, RETRY_FIRST, RETRY_LONGEST, WATCH_SETTLES};
use crate::member::backoff::Pace;
use crate::member::render;
use crate::member::template::{Facts, Filler};
pub(super) use due::ReloadMarker;
use rerender::Following;
use staying::RejectionState;
use unignored::IgnoreRecord;
use upkeep::is_directory;

pub(crate) struct SetTask {
    pub(crate) set: SetName,
    pub(crate) dirs: SetDirs,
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
    pub(crate) filler: Option<Filler>,
    pub(crate) parallel: usize,
    pub(crate) reserve: u64,
    /// The memory budget that the caches of all sets share.
    pub(crate) room: Arc<MemoryBudget>,
    /// The render inputs of the last attempt.
    pub(crate) terms: RenderInputs,
    pub(crate) now: TaskState,
}

/// A version whose reload failed here.
struct FailedReload {
    version: WantedVersion,
    /// The attempt and render inputs. With others, the version's files may load.
    terms: RenderInputs,
    /// The reload hook. Another hook may succeed.
    reload: Option<SetHook>,
    /// The digest of the rendered manifest, if the templates read the cluster.
    files: Option<Digest>,
    why: String,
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
    following: Following,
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
    last_logged: Option<String>,
    watch: Option<Watch>,
    /// The authors of changes since the last switch or clean scan.
    authors: Arc<ChangeAuthors>,
    /// Whether the watch has reported a change since the last scan.
    needs_scan: AtomicBool,
    /// Whether the directory may have drifted: the last scan found drift or failed, or a scan is due.
    may_have_drifted: bool,
    /// Whether the set's directory was missing at the last check.
    is_gone: bool,
    /// Why drift could not be repaired.
    not_repaired: Option<String>,
    /// The current rejection, and the condition of the version that stays live.
    stays: RejectionState,
    /// The backoff for repairs that are undone at once.
    repairs: Pace,
    /// The `owner` policy at the last attempt.
    owner: Option<String>,
    /// The last `owner` policy that could be resolved, with its IDs.
    found: Option<(String, Owners)>,
    /// The `ignore` policy at the last attempt.
    ignored: Option<Vec<String>>,
    /// The on-disk record of current and lost `ignore` patterns.
    noted: IgnoreRecord,
    /// Whether the last attempt used overlays and templates, and with which facts.
    made_from: Option<(bool, bool, Arc<Facts>)>,
    /// Whether the `owner` policy has changed. Files with the old owner are then repaired under any drift rule.
    has_owner_changed: bool,
    /// Whether this set keeps the machine out of its load balancer.
    is_out: bool,
    /// Whether a version has been live and loaded here; see [`SetTask::has_had_version`].
    had_version: bool,
    /// Whether the machine was serving before it got the set, and so has sessions without having a version.
    served_before: bool,
    /// Whether the previous agent crashed during a drained reload. The machine stays out until a reload ends.
    was_cut_short: bool,
    /// The backoff for drains whose reload fails.
    failed_drains: Pace,
    /// The drain slot, which makes other machines wait while this one is out.
    turn: Option<Arc<dyn Turn>>,
    /// When the drain began, and the version that it is currently for.
    leaves: Option<(Instant, WantedVersion)>,
}

enum Outcome {
    /// Only periodic scans remain.
    Settled,
    Superseded,
    Failed(Failure),
    /// Drift could not be repaired. This has already been reported.
    NotRepaired(String),
}

enum WakeReason {
    Again,
    Changed,
    Inputs,
    Look,
    Ended,
}

impl SetTask {
    pub(crate) async fn run(mut self) {
        self.follow().await;
        self.come_back_if_ready();
        self.spill().await;
    }

    /// Reconciles the set until the sender of the wanted state is dropped.
    async fn follow(&mut self) {
        let mut retry = Backoff::new(RETRY_FIRST, RETRY_LONGEST);
        // The last operator request that was fully handled. The first value seen in this run is not a request.
        let mut answered = None;
        loop {
            let want = self.wanted.borrow_and_update().get(&self.set).cloned();
            self.advance_inputs(want.as_ref());
            let mut again = None;
            let mut look = None;
            let (mut is_refused, mut had_moved) = (false, false);

            if want.is_none() {
                // The cluster deleted the set and its reports. Nothing scans the files until the set is wanted again.
                (self.now.last, self.now.settled, self.now.may_have_drifted) = (None, None, true);
                (self.now.attempt, answered, self.now.stays) = (None, None, RejectionState::orphaned());
                (self.now.is_request_pending, self.now.is_gone) = (false, false);
                self.come_back();
                self.close().await;
            }

            if let Some(want) = &want {
                let asked = *answered.get_or_insert(want.attempt) != want.attempt;
                self.facts = self.facts_under(&want.spec);
                self.terms = RenderInputs::of(want.attempt, &want.spec, &self.facts.labels);
                let mut outcome = self.attempt(want).await;
                if !matches!(outcome, Ok(Outcome::Superseded)) {
                    self.end_turn();
                }
                if let Ok(Outcome::Failed(failure)) | Err(failure) = &outcome
                    && !asked
                    && self.retries_before_report(want, failure).await
                {
                    outcome = Ok(Outcome::Superseded);
                }

                if matches!(outcome, Ok(Outcome::Settled | Outcome::NotRepaired(_))) {
                    if self.now.failing.take().is_some() {
                        self.now.last_logged = None;
                    }
                    self.forget_cut_short();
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
                        self.now.has_failed = false;
                        self.now.stays.clear_rejection();
                        if want.live.is_some() {
                            self.now.stays = RejectionState::default();
                            if !self.now.may_have_drifted {
                                secrets::forget_if_plain(&self.dirs.state_dir, &want.spec);
                                self.forget_unignored().await;
                            }
                        }
                        answered = Some(want.attempt);
                        // Scan even while sync is disabled: the directory may be filled or removed.
                        let looks = want.live.is_some() || want.staged.is_none();
                        look = looks.then(|| Duration::from_millis(want.spec.scan_each_ms));
                        self.drop_unwanted(want).await;
                        self.spill().await;
                    }
                    Ok(Outcome::NotRepaired(why)) => {
                        tracing::debug!(set = %self.set, why, "drift not repaired; retrying");
                        again = Some(retry.delay());
                    }
                    Ok(Outcome::Failed(failure)) | Err(failure) => {
                        self.now.has_failed = true;
                        self.failed(want, &failure).await;
                        let outdated = self.rerender_live_version(want).await;
                        self.now.stays.outdated = outdated.as_ref().map(ToString::to_string);
                        is_refused = matches!(failure, Failure::Local(_));
                        had_moved = matches!(failure, Failure::Local(Error::TargetMoved { .. }));
                        if is_refused || self.now.was_cut_short {
                            self.maintain_live_version(want, asked && is_refused).await;
                            // Otherwise it was called off, and is for the next attempt.
                            if self.still_wanted(|now| now == want) {
                                self.forget_cut_short();
                            }
                        }
                        if is_refused {
                            answered = Some(want.attempt);
                            look = Some(Duration::from_millis(want.spec.scan_each_ms));
                        }
                        let lasts =
                            |failure: &Failure| matches!(failure, Failure::Local(error) if !error.is_repairable());
                        let for_ever = lasts(&failure) && outdated.as_ref().is_none_or(lasts);
                        // Free the cache's memory for other sets during a long wait.
                        if for_ever || retry.delay() > HELD_FOR {
                            self.spill().await;
                        }
                        again = (!for_ever).then_some(retry.delay());
                    }
                }
            }

            // Sleep until the next retry, a scan, or a change of the wanted state or the inputs.
            if again.is_some() {
                retry.fail();
            } else {
                retry.reset();
            }
            let again = again.map(|pause| Instant::now() + pause.max(self.drain_backoff().unwrap_or_default()));

            loop {
                let next_look = look.map(|each| Instant::now() + each);
                match self.wait(want.as_ref(), again, next_look).await {
                    WakeReason::Again => break,
                    WakeReason::Changed => {
                        retry.reset();
                        self.now.stays.clear_rejection();
                        break;
                    }
                    WakeReason::Inputs => {
                        retry.reset();
                        break;
                    }
                    WakeReason::Ended => return,
                    WakeReason::Look => {
                        let Some(want) = &want else { break };
                        self.check_directory().await;
                        if had_moved || self.has_moved().await {
                            self.now.needs_scan.store(false, Ordering::Relaxed);
                            break;
                        }
                        if is_refused {
                            // A scan does not retry the rejected version.
                            self.maintain_live_version(want, false).await;
                            continue;
                        }
                        if let Err(failure) = self.look(want, false).await
                            && self.now.not_repaired.is_none()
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
        self.spill().await;
        let held = (self.now.opened.take(), self.now.watch.take());
        // Closing a watch is slow, so do it on a blocking thread.
        let dropped = move || {
            drop(held);
            Ok(())
        };
        blocking(dropped).await.ok();
        self.claims.give_back(&self.set);
    }

    /// Waits until the wanted state or the inputs change, or a retry or a scan is due.
    async fn wait(&mut self, want: Option<&WantedSet>, again: Option<Instant>, look: Option<Instant>) -> WakeReason {
        let (set, inputs) = (&self.set, self.inputs_changed());
        let changed = self.wanted.wait_for(|wanted| wanted.get(set) != want);
        let again = async {
            match again {
                Some(again) => sleep_until(again).await,
                None => std::future::pending().await,
            }
        };

        let (watch, has_event) = (&self.now.watch, &self.now.needs_scan);
        let (is_gone, target) = (self.now.is_gone, &self.dirs.target);
        let look = async {
            let Some(look) = look else { return std::future::pending().await };
            // No watch reports that a missing directory has returned.
            let is_back = async {
                while !is_directory(target).await {
                    sleep(GONE_LOOK_EACH).await;
                }
            };
            let heard = async {
                // The watch reports an event only once, so remember it in case this wait is cancelled.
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
                () = heard => {}
                () = is_back, if is_gone => {}
                () = sleep_until(look) => {}
            }
        };

        tokio::select! {
            changed = changed => if changed.is_ok() { WakeReason::Changed } else { WakeReason::Ended },
            () = inputs => WakeReason::Inputs,
            () = again => WakeReason::Again,
            () = look => WakeReason::Look,
        }
    }

    fn facts_under(&self, spec: &SetSpec) -> Arc<Facts> {
        match spec.ordered_labels() {
            Some(labels) => Arc::new(Facts { machine: self.declared.machine.clone(), labels }),
            None => Arc::clone(&self.declared),
        }
    }

    fn made_from(&self, spec: &SetSpec) -> (bool, bool, Arc<Facts>) {
        (spec.overlays, spec.templates, self.facts_under(spec))
    }

    /// Makes one pass toward `want`: opens the set, makes `want.live` live, handles drift and stages `want.staged`.
    async fn attempt(&mut self, want: &WantedSet) -> Result<Outcome, Failure> {
        self.claim().await?;

        if want.live.is_none() && want.staged.is_none() {
            // Sync is disabled, so changes to the files go unnoticed.
            (self.now.settled, self.now.may_have_drifted, self.now.is_request_pending) = (None, true, false);
            *self.now.needs_scan.get_mut() = false;
            if self.now.opened.is_none() && live_at(&self.dirs.state_dir).is_some() {
                // Open the set only to report its version. Nothing is repaired.
                let is_reported = self.now.last.as_ref().is_some_and(|last| last.state == SyncState::Disabled);
                if let (Err(error), false) = (self.open(want).await, is_reported) {
                    tracing::info!(set = %self.set, %error, "cannot determine the installed version");
                }
            }
            // The machine does not wait for a version, but must not serve with an empty directory.
            if want.spec.drain != DrainRule::Never && self.has_nothing().await {
                self.end_turn();
                self.lack();
            } else {
                self.come_back();
            }
            self.report(SyncState::Disabled).await;
            if self.now.opened.is_some()
                && let Err(error) = self.note_ignored(want).await
            {
                tracing::warn!(set = %self.set, %error, "cannot record the set's ignore patterns");
            }
            self.check_directory().await;
            return Ok(Outcome::Settled);
        }

        // Decide the load balancer state before any slow work.
        let opened = self.open(want).await?;
        let has_had_version = self.has_had_version();
        if !has_had_version && want.spec.drain != DrainRule::Never && self.now.leaves.is_none() {
            self.lack();
        }
        if self.now.was_cut_short {
            // A partly reloaded program must get no requests, whichever version is wanted now.
            self.now.is_out = true;
            self.gate.leave(&self.set, Duration::ZERO).await;
        }
        // This must come after the calls above, because it ends the previous agent's hold on the machine.
        self.gate.has_version(&self.set, has_had_version);

        // The first attempt number of this run is not a request: an earlier run handled it, or there was none.
        let asked = self.now.attempt.replace(want.attempt).is_some_and(|last| last != want.attempt);
        let asked = std::mem::take(&mut self.now.is_request_pending) || asked;
        if asked {
            // The next report answers the request, so send it even if it is unchanged.
            self.now.last = None;
        }

        // Discard work that a change of the policy or of the wanted versions has made obsolete.
        if want.spec.owner.is_some() && self.now.owner != want.spec.owner {
            self.now.has_owner_changed = true;
        }
        self.now.owner.clone_from(&want.spec.owner);
        let made_from = Some(self.made_from(&want.spec));
        if self.now.made_from != made_from {
            // The same version now renders to other files.
            if self.now.made_from.is_some() {
                opened.with(Disk::unstage).await?;
            }
            (self.now.made_from, self.now.settled) = (made_from, None);
        }
        if want.staged.is_none() || want.staged == want.live {
            let live = want.live.map_or(0, |live| live.number);
            opened.with(move |disk| disk.unstage_other(live)).await?;
        }

        // The live version comes before the staged one, because both are built at the same staging path.
        if let Some(goal) = want.live {
            if self.now.settled != Some(goal) || asked {
                match self.make_live(want, goal, &opened, asked).await? {
                    Outcome::Settled => {}
                    other => {
                        self.now.is_request_pending = asked;
                        return Ok(other);
                    }
                }
            }

            // The machine may have drained for a version that is no longer wanted.
            self.come_back_if_ready();

            // Do not keep retrying a failed repair while other members wait for the next version to be staged.
            let next = want.staged.filter(|staged| *staged != goal);
            // Nor report the same drift again between two rejections of the next version.
            let is_left =
                next.is_some_and(|next| self.now.not_repaired.is_some() || self.now.stays.is_refused(next.number));
            if asked || !is_left && (self.now.may_have_drifted || self.now.has_owner_changed) {
                if let Err(failure) = self.look(want, asked).await {
                    // Stage the next version anyway, because the rollout waits for it.
                    let ready = match next {
                        Some(staged) => self.stage_only(want, staged, &opened).await?,
                        None => Outcome::Settled,
                    };
                    let why = failure.to_string();
                    return Ok(if let Outcome::Settled = ready { Outcome::NotRepaired(why) } else { ready });
                }
                self.now.is_request_pending =
                    asked && self.now.may_have_drifted && !self.still_wanted(|now| now == want);
            } else if !is_left {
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
                Ok(match (ready, &self.now.not_repaired) {
                    (Outcome::Settled, Some(why)) => Outcome::NotRepaired(why.clone()),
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
        asked: bool,
    ) -> Result<Outcome, Failure> {
        let plain = Live { version: goal.number, manifest: goal.manifest };
        if !render::is_needed(&want.spec) && self.now.live == Some(plain) {
            return self.settle(want, goal, opened).await;
        }

        // Do not retry a version whose reload failed, unless its files or its hook may have changed.
        let refused = self.now.refused.as_ref().filter(|refused| {
            (refused.version, &refused.terms, &refused.reload) == (goal, &self.terms, &want.spec.reload) && !asked
        });
        let refused = refused.map(|it| (it.files, Error::ReloadFailed { why: it.why.clone(), stays: false }));
        if let Some((None, error)) = refused {
            return Err(error.into());
        }

        if asked && self.inputs.follows(goal) {
            self.inputs.expire(goal);
            self.now.settled = None;
        }
        let Some(prepared) = self.fetch(want, goal, opened).await? else { return Ok(Outcome::Superseded) };
        if let Some((_, error)) = refused.filter(|(files, _)| *files == Some(prepared.wanted.manifest)) {
            return Err(error.into());
        }
        if self.now.live == Some(prepared.wanted) {
            self.now.refused.take_if(|refused| refused.version == goal && refused.files.is_some());
            return self.keep_files(want, (goal, &prepared), opened).await;
        }

        if self.is_following(goal) && !asked {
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
        let is_made_alike = |spec: &SetSpec| self.now.made_from == Some(self.made_from(spec));
        if !self.still_wanted(|wanted| wanted.live == Some(goal) && is_made_alike(&wanted.spec)) {
            return Ok(Outcome::Superseded);
        }
        if drains && !self.leave_for(goal, want).await {
            return Ok(Outcome::Superseded);
        }

        let switched = match needs_reload {
            _ if self.has_moved().await => Ok(Outcome::Superseded),
            true => self.switch_or_again(want, (goal, &prepared), opened).await,
            false => self.renumber(opened).await,
        };
        self.come_back_if_ready();
        if let Outcome::Superseded = switched? {
            return Ok(Outcome::Superseded);
        }

        tracing::info!(set = %self.set, version = goal.number, "version applied");
        self.note_rendered(goal, &prepared);
        // A set that was deleted and recreated may reuse version numbers, so an equal report must be sent again.
        self.now.last = None;
        self.now.last_logged = None;
        self.now.refused = None;
        self.now.settled = Some(goal);
        (self.now.may_have_drifted, self.now.not_repaired) = (false, None);
        // This version's reload may not cause the drift that the previous one did.
        self.now.repairs = Pace::default();

        // The old watch is on the replaced tree. Start the new one before the cleanup, so that no edit is missed.
        let old_watch = self.now.watch.take();
        // Late events from the old watch go to the old table, which is discarded.
        self.now.authors = Arc::default();
        self.restart_watch(opened).await;
        if !asked {
            // Report before the cleanup, because the rollout waits for the report.
            self.report(SyncState::Applied).await;
            self.rest(want).await;
        }
        self.finish(opened, old_watch).await;
        self.clean(want, goal, opened).await;
        Ok(Outcome::Settled)
    }

    /// Returns whether the version needs a reload. It does not if its files equal the live ones and those have not
    /// drifted, as after a rollout that was rolled back before it reached this member.
    async fn needs_reload(&self, prepared: &PreparedVersion, opened: &OpenSet) -> bool {
        let is_same = self.now.live.is_some_and(|live| live.manifest == prepared.wanted.manifest);
        if !is_same || self.now.may_have_drifted || ReloadMarker::of(&self.dirs).is_noted() {
            return true;
        }
        !opened.with(|disk| Ok(disk.drifts(false)?.is_empty() && !disk.is_bound()?)).await.unwrap_or(false)
    }

    fn drains(&self, want: &WantedSet) -> bool {
        match want.spec.drain {
            DrainRule::Never => false,
            DrainRule::First => !self.now.had_version,
            DrainRule::Always => true,
        }
    }

    fn still_wanted(&self, is: impl Fn(&WantedSet) -> bool) -> bool {
        self.wanted.borrow().get(&self.set).is_some_and(is)
    }
}

/// Returns the manifests of what a set should have.
fn wanted_manifests(want: &WantedSet) -> Arc<[Digest]> {
    want.live.iter().chain(&want.staged).map(|version| version.manifest).collect()
}
