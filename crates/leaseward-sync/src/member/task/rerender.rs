//! Renders the live version again when something that its templates read has changed.
//!
//! Invariants:
//! - Equal files cause no check, switch, reload or report.
//! - A change never cancels work in progress, so constant changes cannot keep a member from switching.
//! - Files whose reload failed are not tried again until the result has differed, or an operator asks.
//! - A member that waited for its turn renders again, so another member's restart does not cause its own.
//! - The live version keeps following the cluster while a newer one is rejected.

use std::sync::Arc;
use std::time::Duration;

use leaseward_state::Failure;
use leaseward_state::config::Digest;
use leaseward_state::config::spec::SetSpec;
use leaseward_state::server::Hook;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use super::loading::restart_of;
use super::reload_marker::ReloadMarker;
use super::{OpenSet, Outcome, SetTask};
use crate::error::Error;
use crate::format::tables::DigestMap;
use crate::limits::{
    BACKOFF_RESET_AFTER, INPUT_FAILURE_GRACE, REPAIR_BACKOFF_MAX, RERENDER_INTERVAL, RESTART_SETTLE_TIME,
};
use crate::member::backoff::{RetryPace, Throttle};
use crate::member::fetch::AttemptError;
use crate::member::prepare::PreparedVersion;
use crate::member::{WantedSet, WantedVersion};

/// The state of a live version whose templates read the cluster.
#[derive(Default)]
pub(super) struct RerenderState {
    /// That version, as published.
    pub(super) version: Option<WantedVersion>,
    /// Its rendered chunks, with which drift is repaired while it cannot be rendered.
    pub(super) generated: Arc<DigestMap<Arc<Vec<u8>>>>,
    /// The files whose reload failed, with the hook and the reason.
    unloadable: Option<(Digest, Option<Hook>, Failure)>,
    /// When an unchanged render last led to a scan for drift.
    scanned: Option<Instant>,
    switches: Throttle,
    restarts: RetryPace,
}

impl SetTask {
    /// Takes the latest inputs for the next attempt.
    pub(super) fn advance_inputs(&mut self, want: Option<&WantedSet>) {
        let want = want.filter(|want| want.spec.templates);
        if want.is_none_or(|want| want.live.is_none()) {
            self.state.following = RerenderState::default();
        }
        let wanted = want.into_iter().flat_map(|want| [want.live, want.staged]);
        let retained: Vec<_> = wanted.chain([self.state.following.version]).flatten().collect();
        let changed = self.inputs.advance(&retained);
        self.state.settled.take_if(|settled| changed.contains(settled));
    }

    /// Returns a wait that ends when inputs have changed and the next switch is allowed.
    pub(super) fn inputs_changed(&self) -> impl Future<Output = ()> + use<> {
        let (inputs, until) = (Arc::clone(&self.inputs), self.state.following.switches.closed_until());
        async move {
            if let Some(until) = until {
                sleep_until(until).await;
            }
            inputs.changed().await;
        }
    }

    /// Waits briefly for other inputs after a failure that they may end, and returns whether to try again at once. A
    /// moving server has no machine for a moment, and a rejection would halt or roll back a rollout.
    pub(super) async fn retries_before_report(&mut self, want: &WantedSet, failure: &AttemptError) -> bool {
        let may_pass = matches!(failure, AttemptError::Local(Error::Unusable { .. } | Error::CheckFailed { .. }));
        let failed = want.live.filter(|live| self.state.settled != Some(*live)).or(want.staged);
        let Some(failed) = failed.filter(|failed| may_pass && self.inputs.follows(*failed)) else { return false };

        self.state.failing.take_if(|(version, _)| *version != failed);
        let (_, since) = *self.state.failing.get_or_insert((failed, Instant::now()));
        let until = since + INPUT_FAILURE_GRACE;
        let changed = timeout_at(until, self.inputs_changed());
        Instant::now() < until && self.unless_superseded(want, changed).await.is_none_or(|changed| changed.is_ok())
    }

    /// Records that these files of a version are live.
    pub(super) fn record_rendered(&mut self, goal: WantedVersion, prepared: &PreparedVersion) {
        let version = self.inputs.follows(goal).then_some(goal);
        let following = &mut self.state.following;
        if following.version != version {
            *following = RerenderState { version, ..RerenderState::default() };
        }
        if version.is_some() {
            (following.generated, following.unloadable) = (Arc::clone(&prepared.generated), None);
        }
    }

    /// Returns whether a version is live, and reads the cluster.
    pub(super) fn is_following(&self, goal: WantedVersion) -> bool {
        self.state.live.is_some_and(|live| live.version == goal.number) && self.inputs.follows(goal)
    }

    /// Replaces the files of the live version with `prepared`, which differs from them.
    pub(super) async fn rerender(
        &mut self,
        want: &WantedSet,
        (goal, mut prepared): (WantedVersion, PreparedVersion),
        opened: &OpenSet,
    ) -> Result<Outcome, AttemptError> {
        self.state.following.version = Some(goal);
        if let Some((files, hook, reason)) = &self.state.following.unloadable
            && (*files, hook) == (prepared.wanted.manifest, &want.spec.reload)
        {
            return Err(Error::ReloadFailed { why: reason.clone(), stays: false }.into());
        }

        // A template that fills an `env_file` restarts its server too, and needs the same pacing.
        let reload = self.state.restarted.as_ref().map(restart_of).or_else(|| want.spec.reload.clone());
        let paced = SetSpec { reload, ..SetSpec::clone(&want.spec) };
        let restarts = paced.reload.as_ref().is_some_and(|hook| hook.restart);
        let pause = self.state.following.restarts.undone(REPAIR_BACKOFF_MAX).filter(|_| restarts);
        if pause.is_some_and(|pause| pause > BACKOFF_RESET_AFTER) {
            let reason = "restart: the templates' inputs change after every restart, so the next one is delayed: read \
                       nothing that the restart changes, or reload with a signal";
            return Err(Error::ReloadFailed { why: reason.into(), stays: true }.into());
        }

        // Wait for a slot before staging. The inputs may change during the wait, so render again afterwards.
        let source = Arc::clone(&self.inputs.source);
        let slot = async {
            if let Some(pause) = pause {
                sleep(pause).await;
            }
            source.acquire_slot(&paced).await
        };
        let Some(slot) = self.unless_superseded(want, slot).await else { return Ok(Outcome::Superseded) };
        if slot.is_some() || pause.is_some() {
            self.inputs.expire(goal);
            let Some(newer) = self.fetch(want, goal, opened).await? else { return Ok(Outcome::Superseded) };
            if self.state.live == Some(newer.wanted) {
                return self.keep_files(want, (goal, &newer), opened).await;
            }
            prepared = newer;
        }

        self.state.following.switches.spend(RERENDER_INTERVAL);
        if !self.stage(want, &prepared, opened).await?
            || !self.still_wanted(|now| (now.live, &now.spec) == (want.live, &want.spec))
            || self.drains(want) && !self.drain_for(goal, want).await
            || self.has_moved().await
        {
            return Ok(Outcome::Superseded);
        }

        // Check the slot last, because staging and draining may have outlasted it.
        if let Some(slot) = &slot {
            tokio::select! {
                biased;
                () = slot.lost() => return Err(AttemptError::Source { why: "lost the drain slot".into(), is_answered: false }),
                () = std::future::ready(()) => {}
            }
        }

        // A failed reload rejects these files, not the version.
        let refused = self.state.refused.take();
        let switched = self.switch_or_restage(want, (goal, &prepared), opened).await;
        let failed = std::mem::replace(&mut self.state.refused, refused);
        self.state.following.unloadable = failed.map(|failed| (prepared.wanted.manifest, failed.reload, failed.why));
        self.undrain_if_ready();

        if restarts && slot.is_some() || self.state.restarted.is_some() {
            // Keep the slot during this wait, so that no member acts on the state of a restarting server.
            self.unless_superseded(want, sleep(RESTART_SETTLE_TIME)).await;
            self.state.following.restarts.done();
        }
        drop(slot);
        if let Outcome::Superseded = switched? {
            return Ok(Outcome::Superseded);
        }

        tracing::info!(set = %self.set, version = goal.number, "template inputs changed; files updated");
        self.record_rendered(goal, &prepared);
        self.state.settled = Some(goal);
        self.state.last_logged.take_if(|_| want.live == Some(goal));
        (self.state.may_have_drifted, self.state.not_repaired) = (false, None);

        // Start the new watch before the cleanup, so that no edit is missed.
        let old_watch = self.state.watch.take();
        self.state.authors = Arc::default();
        self.restart_watch(opened).await;
        self.delay_cleanup(want).await;
        self.finish(opened, old_watch).await;
        if want.live == Some(goal) && want.staged.is_none() {
            self.clean(want, goal, opened).await;
        }
        Ok(Outcome::Settled)
    }

    /// Settles a version whose rendered files are live already.
    pub(super) async fn keep_files(
        &mut self,
        want: &WantedSet,
        (goal, prepared): (WantedVersion, &PreparedVersion),
        opened: &OpenSet,
    ) -> Result<Outcome, AttemptError> {
        self.record_rendered(goal, prepared);
        // Frequent changes must neither cause a scan each, nor postpone scans for ever.
        let interval = Duration::from_millis(want.spec.scan_each_ms);
        let is_scanned =
            self.state.following.scanned.is_some_and(|at| at.elapsed() < interval) && !*self.state.needs_scan.get_mut();
        if !is_scanned || self.state.has_failed || ReloadMarker::new(&self.dirs).is_pending() {
            self.state.following.scanned = self.state.following.version.map(|_| Instant::now());
            return self.settle(want, goal, opened).await;
        }
        self.state.settled = Some(goal);
        Ok(Outcome::Settled)
    }

    /// Updates the live version's files while another version cannot be installed. Returns why that failed.
    pub(super) async fn rerender_live_version(&mut self, want: &WantedSet) -> Option<AttemptError> {
        let opened = self.state.opened.clone()?;
        let live_version = self.state.following.version?;
        if [want.live, self.state.settled].contains(&Some(live_version))
            || !self.is_following(live_version)
            || self.has_moved().await
        {
            return None;
        }
        let outcome = match self.fetch(want, live_version, &opened).await.transpose()? {
            Ok(same) if self.state.live == Some(same.wanted) => {
                self.keep_files(want, (live_version, &same), &opened).await
            }
            Ok(prepared) => self.rerender(want, (live_version, prepared), &opened).await,
            Err(failure) => Err(failure),
        };
        self.release_drain_slot();
        outcome.err()
    }

    /// Returns the result of `work`, or `None` as soon as the wanted state changes.
    pub(super) async fn unless_superseded<T>(&mut self, want: &WantedSet, work: impl Future<Output = T>) -> Option<T> {
        let (set, wanted) = (&self.set, &mut self.wanted);
        tokio::select! {
            done = work => Some(done),
            () = async { drop(wanted.wait_for(|wanted| wanted.get(set) != Some(want)).await) } => None,
        }
    }
}
