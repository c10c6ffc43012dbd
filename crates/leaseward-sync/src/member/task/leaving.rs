//! The machine's place in its load balancer: when a set takes it out, and when it comes back.
//!
//! Must stay true: a machine that has never had a version is of no use yet, unless it served before it was given the set; one that is of
//! use is taken out for no longer than a version needs.

use std::time::Duration;

use tokio::time::Instant;

use super::SetTask;
use super::due::Due;
use crate::member::{Wanted, WantedVersion};

impl SetTask {
    /// Says that the set has no version here yet.
    pub(super) fn lack(&mut self) {
        self.now.is_out = true;
        self.now.served_before |= self.gate.lacks(&self.set);
    }

    async fn leave(&mut self, within: Duration) {
        self.now.is_out = true;
        self.gate.leave(&self.set, within).await;
    }

    /// As [`Self::leave`], for a version. Returns false as soon as another one is wanted, or nothing any more: what was taken back
    /// meanwhile must not become live. It stays out then, and what was waited counts for the next one: somebody may publish more often than
    /// sessions end.
    pub(super) async fn leave_for(&mut self, goal: WantedVersion, within: Duration) -> bool {
        let since = self.now.leaves.map_or_else(Instant::now, |(since, _)| since);
        self.now.leaves = Some((since, goal));
        let within = within.saturating_sub(since.elapsed());
        let (mut watching, set) = (self.wanted.clone(), self.set.clone());
        let is_other = |wanted: &Wanted| wanted.get(&set).and_then(|want| want.live) != Some(goal);
        tokio::select! {
            biased;
            _ = watching.wait_for(is_other) => false,
            () = self.leave(within) => true,
        }
    }

    /// Returns whether programs have had a version here, and so the machine has its place in its load balancer: also while only half of one
    /// stands there, as a disk refused the rest. A first version counts once it is loaded.
    pub(super) fn is_of_use(&mut self) -> bool {
        let due = Due::of(&self.dirs);
        // Nobody is to load it any more where the set has no reload now.
        let is_loaded =
            !due.is_noted() || due.before().is_some() || self.still_wanted(|want| want.spec.reload.is_none());
        self.now.was_of_use |= self.now.live.is_some() && is_loaded;
        self.now.was_of_use
    }

    pub(super) fn come_back_if_of_use(&mut self) {
        if self.is_of_use() {
            self.come_back();
        }
    }

    pub(super) fn come_back(&mut self) {
        self.now.leaves = None;
        if std::mem::take(&mut self.now.is_out) {
            self.gate.come_back(&self.set);
        }
    }
}
