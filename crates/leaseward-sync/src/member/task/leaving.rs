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
use super::due::ReloadMarker;
use crate::limits::REPAIR_PAUSE_MAX;
use crate::member::fetch::blocking;
use crate::member::{Wanted, WantedSet, WantedVersion, inside};

impl SetTask {
    /// Tells the gate that the set has no version here yet.
    pub(super) fn lack(&mut self) {
        (self.now.is_out, self.now.leaves) = (true, None);
        self.now.served_before = self.gate.lacks(&self.set);
    }

    /// Stops waiting for the reload that the previous agent's crash interrupted: it has been repeated, or cannot be.
    pub(super) fn forget_cut_short(&mut self) {
        if std::mem::take(&mut self.now.was_cut_short) {
            ReloadMarker::of(&self.dirs).note_out(false);
            self.end_turn();
        }
    }

    /// Returns the delay before the machine may drain again for a reload that keeps failing.
    pub(super) fn drain_backoff(&mut self) -> Option<Duration> {
        self.now.failed_drains.undone(REPAIR_PAUSE_MAX)
    }

    /// Releases the drain slot after an attempt. A machine that served without the set returns to service without it;
    /// otherwise every machine could drain in turn and stay out.
    pub(super) fn end_turn(&mut self) {
        self.come_back_if_ready();
        if self.now.is_out && self.now.served_before {
            self.lack();
        }
        self.now.turn = None;
    }

    /// Waits for a drain slot, leaves the load balancer and waits for the machine's sessions to end.
    ///
    /// Returns `false` as soon as the wanted version or the policy changes: a version that was rolled back must not
    /// become live, and newly ignored files must not be removed. A machine that has left then stays out, and the time
    /// waited counts for the next version, because versions may be published faster than sessions end.
    pub(super) async fn leave_for(&mut self, goal: WantedVersion, want: &WantedSet) -> bool {
        let spec = &*want.spec;
        let (mut watching, set) = (self.wanted.clone(), self.set.clone());
        let is_other =
            |wanted: &Wanted| wanted.get(&set).is_none_or(|now| now.live != want.live || now.spec != want.spec);
        tokio::select! {
            biased;
            // Drop the returned guard, which locks the channel.
            () = async { drop(watching.wait_for(is_other).await) } => false,
            () = self.leave_in_turn(goal, spec) => true,
        }
    }

    /// Drains with a slot. If the slot is lost, the machine returns to service and waits for another.
    async fn leave_in_turn(&mut self, goal: WantedVersion, spec: &SetSpec) {
        loop {
            if self.now.turn.is_none() {
                self.now.turn = self.gate.turn(&self.set, spec.rollout.max_unavailable).await;
            }
            let Some(turn) = self.now.turn.clone() else { return self.leave(goal, spec).await };
            tokio::select! {
                biased;
                () = turn.lost() => self.end_turn(),
                () = self.leave(goal, spec) => return,
            }
            drop(turn);
            self.report_unless_refused(SyncState::OnDisk { version: goal.number }, goal).await;
        }
    }

    async fn leave(&mut self, goal: WantedVersion, spec: &SetSpec) {
        self.report_unless_refused(SyncState::Draining, goal).await;
        // A new machine has no sessions to wait for.
        let within = if self.has_had_version() || self.now.served_before { spec.drain_ms } else { 0 };
        let since = self.now.leaves.map_or_else(Instant::now, |(since, _)| since);
        (self.now.leaves, self.now.is_out) = (Some((since, goal)), true);
        self.gate.leave(&self.set, Duration::from_millis(within).saturating_sub(since.elapsed())).await;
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
        if self.now.had_version {
            return true;
        }
        let due = ReloadMarker::of(&self.dirs);
        // A pending reload does not matter if the set no longer has a reload hook.
        let is_loaded =
            !due.is_noted() || due.before().is_some() || self.still_wanted(|want| want.spec.reload.is_none());
        self.now.had_version = self.now.live.is_some() && is_loaded;
        self.now.had_version
    }

    /// Returns whether no version is live and the directory is empty or missing.
    pub(super) async fn has_nothing(&self) -> bool {
        let target = self.dirs.target.clone();
        self.now.live.is_none() && blocking(move || Ok(inside(&target).next().is_none())).await.unwrap_or(true)
    }

    pub(super) fn come_back_if_ready(&mut self) {
        if self.has_had_version() && !self.now.was_cut_short {
            self.come_back();
        }
    }

    pub(super) fn come_back(&mut self) {
        self.now.leaves = None;
        if std::mem::take(&mut self.now.is_out) {
            self.gate.come_back(&self.set);
        }
        self.now.turn = None;
    }
}
