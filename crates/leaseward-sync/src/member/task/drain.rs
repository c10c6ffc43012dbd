//! Decides when a set takes the machine out of its load balancer and when the machine returns.
//!
//! Invariants:
//! - A machine that never had a version is not ready, unless it was serving before it got the set.
//! - A serving machine leaves only with a drain slot, and only for as long as the version requires. This also holds for
//!   repairs and repeated reloads.

use std::time::Duration;

use leaseward_state::config::SyncState;
use leaseward_state::config::spec::SetSpec;
use tokio::time::Instant;

use super::SetTask;
use super::reload_marker::ReloadMarker;
use crate::limits::REPAIR_BACKOFF_MAX;
use crate::member::fetch::blocking;
use crate::member::{Wanted, WantedSet, WantedVersion, inside};

impl SetTask {
    /// Tells the gate that the set has no version here yet.
    pub(super) fn report_no_version(&mut self) {
        (self.state.is_drained, self.state.drain_started) = (true, None);
        self.state.served_before = self.gate.lacks(&self.set);
    }

    /// Stops waiting for the reload that the previous agent's crash interrupted: it has been repeated, or cannot be.
    pub(super) async fn clear_interrupted_reload(&mut self) {
        if std::mem::take(&mut self.state.was_reload_interrupted) {
            ReloadMarker::new(&self.dirs).set_drained(false).await;
            self.release_drain_slot();
        }
    }

    /// Returns the delay before the machine may drain again for a reload that keeps failing.
    pub(super) fn drain_backoff(&mut self) -> Option<Duration> {
        self.state.failed_drains.undone(REPAIR_BACKOFF_MAX)
    }

    /// Releases the drain slot after an attempt. A machine that served without the set returns to service without it;
    /// otherwise every machine could drain in turn and stay out.
    pub(super) fn release_drain_slot(&mut self) {
        self.undrain_if_ready();
        if self.state.is_drained && self.state.served_before {
            self.report_no_version();
        }
        self.state.drain_slot = None;
    }

    /// Waits for a drain slot, leaves the load balancer and waits for the machine's sessions to end.
    ///
    /// Returns `false` as soon as the wanted version or the policy changes: a version that was rolled back must not
    /// become live, and newly ignored files must not be removed. A machine that has left then stays out, and the time
    /// waited counts for the next version, because versions may be published faster than sessions end.
    pub(super) async fn drain_for(&mut self, goal: WantedVersion, want: &WantedSet) -> bool {
        let spec = &*want.spec;
        let (mut wanted_rx, set) = (self.wanted.clone(), self.set.clone());
        let is_superseded = |wanted: &Wanted| {
            wanted
                .get(&set)
                .is_none_or(|now| now.live != want.live || now.spec != want.spec || now.labels != want.labels)
        };
        tokio::select! {
            biased;
            // Drop the returned guard, which locks the channel.
            () = async { drop(wanted_rx.wait_for(is_superseded).await) } => false,
            () = self.drain_with_slot(goal, spec) => true,
        }
    }

    /// Drains with a slot. If the slot is lost, the machine returns to service and waits for another.
    async fn drain_with_slot(&mut self, goal: WantedVersion, spec: &SetSpec) {
        loop {
            if self.state.drain_slot.is_none() {
                self.state.drain_slot = self.gate.acquire_slot(&self.set, spec.rollout.max_unavailable).await;
            }
            let Some(slot) = self.state.drain_slot.clone() else { return self.drain(goal, spec).await };
            tokio::select! {
                biased;
                () = slot.lost() => self.release_drain_slot(),
                () = self.drain(goal, spec) => return,
            }
            drop(slot);
            self.report_unless_refused(SyncState::OnDisk { version: goal.number }, goal).await;
        }
    }

    async fn drain(&mut self, goal: WantedVersion, spec: &SetSpec) {
        self.report_unless_refused(SyncState::Draining, goal).await;
        // A new machine has no sessions to wait for.
        let timeout = if self.has_had_version() || self.state.served_before { spec.drain_ms } else { 0 };
        let since = self.state.drain_started.map_or_else(Instant::now, |(since, _)| since);
        (self.state.drain_started, self.state.is_drained) = (Some((since, goal)), true);
        self.gate.leave(&self.set, Duration::from_millis(timeout).saturating_sub(since.elapsed())).await;
    }

    /// Reports `state`, unless this is a reload of the live version while another is rejected. The rejection then
    /// remains the status.
    async fn report_unless_refused(&mut self, state: SyncState, goal: WantedVersion) {
        if !self.stays_during_rejection(goal.number) {
            self.report(state).await;
        }
    }

    /// Returns whether programs have had a version here, so that the machine belongs in its load balancer. A first
    /// version counts once it is loaded. An interrupted in-place switch does not change the result.
    pub(super) fn has_had_version(&mut self) -> bool {
        if self.state.had_version {
            return true;
        }
        let marker = ReloadMarker::new(&self.dirs);
        // A pending reload does not matter if the set no longer has a reload hook.
        let is_loaded =
            !marker.is_pending() || marker.before().is_some() || self.still_wanted(|want| want.spec.reload.is_none());
        self.state.had_version = self.state.live.is_some() && is_loaded;
        self.state.had_version
    }

    /// Returns whether no version is live and the directory is empty or missing.
    pub(super) async fn is_target_empty(&self) -> bool {
        let target = self.dirs.target.clone();
        self.state.live.is_none() && blocking(move || Ok(inside(&target).next().is_none())).await.unwrap_or(true)
    }

    pub(super) fn undrain_if_ready(&mut self) {
        if self.has_had_version() && !self.state.was_reload_interrupted {
            self.undrain();
        }
    }

    pub(super) fn undrain(&mut self) {
        self.state.drain_started = None;
        if std::mem::take(&mut self.state.is_drained) {
            self.gate.come_back(&self.set);
        }
        self.state.drain_slot = None;
    }
}
