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
    /// Says that the set has no version here yet.
    pub(super) fn lack(&mut self) {
        (self.now.is_out, self.now.leaves) = (true, None);
        self.now.served_before = self.gate.lacks(&self.set);
    }

    /// Gives up waiting for the reload that the last agent died in: it was done, or cannot be.
    pub(super) fn forget_cut_short(&mut self) {
        if std::mem::take(&mut self.now.was_cut_short) {
            ReloadMarker::of(&self.dirs).note_out(false);
            self.end_turn();
        }
    }

    /// Returns for how long the machine does not leave again for a reload that fails each time.
    pub(super) fn rests_for(&mut self) -> Option<Duration> {
        self.now.in_vain.undone(REPAIR_PAUSE_MAX)
    }

    /// Ends the machine's turn after an attempt. One that served without the set goes on without it, or all might follow it out.
    pub(super) fn end_turn(&mut self) {
        self.come_back_if_of_use();
        if self.now.is_out && self.now.served_before {
            self.lack();
        }
        self.now.turn = None;
    }

    /// Leaves for a version when it is this machine's turn, and waits for its sessions. Returns false as soon as another one is wanted, or
    /// nothing any more, or the policy is another one: what was taken back meanwhile must not become live, nor what is ignored by now be removed.
    /// If it has left it stays out then, and what was waited counts for the next one: somebody may publish more often than sessions end.
    pub(super) async fn leave_for(&mut self, goal: WantedVersion, want: &WantedSet) -> bool {
        let spec = &*want.spec;
        let (mut watching, set) = (self.wanted.clone(), self.set.clone());
        let is_other =
            |wanted: &Wanted| wanted.get(&set).is_none_or(|now| now.live != want.live || now.spec != want.spec);
        tokio::select! {
            biased;
            // Without the lock that it returns.
            () = async { drop(watching.wait_for(is_other).await) } => false,
            () = self.leave_in_turn(goal, spec) => true,
        }
    }

    /// Who loses his turn meanwhile comes back, and waits for another one.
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
        // A new machine was never in.
        let within = if self.is_of_use() || self.now.served_before { spec.drain_ms } else { 0 };
        let since = self.now.leaves.map_or_else(Instant::now, |(since, _)| since);
        (self.now.leaves, self.now.is_out) = (Some((since, goal)), true);
        self.gate.leave(&self.set, Duration::from_millis(within).saturating_sub(since.elapsed())).await;
    }

    /// A refusal goes on being what is said while the version that stays is loaded again.
    async fn report_unless_refused(&mut self, state: SyncState, goal: WantedVersion) {
        if !self.is_beside_refusal(goal.number) {
            self.report(state).await;
        }
    }

    /// Returns whether programs have had a version here, and so the machine has its place in its load balancer: also while only half of one
    /// stands there, as a disk refused the rest. A first version counts once it is loaded.
    pub(super) fn is_of_use(&mut self) -> bool {
        if self.now.was_of_use {
            return true;
        }
        let due = ReloadMarker::of(&self.dirs);
        // Nobody is to load it any more where the set has no reload now.
        let is_loaded =
            !due.is_noted() || due.before().is_some() || self.still_wanted(|want| want.spec.reload.is_none());
        self.now.was_of_use = self.now.live.is_some() && is_loaded;
        self.now.was_of_use
    }

    /// Returns whether no version is live, and nobody has put anything else there.
    pub(super) async fn has_nothing(&self) -> bool {
        let target = self.dirs.target.clone();
        self.now.live.is_none() && blocking(move || Ok(inside(&target).next().is_none())).await.unwrap_or(true)
    }

    pub(super) fn come_back_if_of_use(&mut self) {
        if self.is_of_use() && !self.now.was_cut_short {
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
