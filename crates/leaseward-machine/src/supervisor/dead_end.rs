//! Tracks what keeps one instance from ending, and what of that was reported. Pure.

use std::sync::atomic::{AtomicBool, Ordering};

use leaseward_state::server::StuckStep;

use super::survivors::Survivors;
use crate::limits::KILL_TIMEOUT;
use crate::os::clock::BootInstant;
use crate::os::progress::ProgressWatch;
use crate::resources::obstacle::Obstacle;

/// A change that must be reported.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Change {
    Blocked(Obstacle),
    /// The last report no longer holds, and no other event has said so.
    Cleared,
}

/// The obstacles of one instance.
#[derive(Debug, Default)]
pub(super) struct DeadEnd {
    dying: Option<ProgressWatch>,
    survivors: Option<Obstacle>,
    teardown: Option<Obstacle>,
    reported: Option<Obstacle>,
    /// Whether another event has followed that report.
    is_superseded: AtomicBool,
}

impl DeadEnd {
    /// Records the result of a search for killed processes.
    pub(super) fn record_survivors(&mut self, survivors: Option<Survivors>, now: BootInstant) {
        let Some(Survivors { mark, why }) = survivors else {
            (self.dying, self.survivors) = (None, None);
            return;
        };
        let is_stuck = self.dying.get_or_insert(ProgressWatch::new(mark, now)).is_stuck(mark, now, KILL_TIMEOUT);
        self.survivors = is_stuck.then_some(Obstacle { step: StuckStep::Kill, why: why.into() });
    }

    /// Records what is behind the last failure of the teardown.
    pub(super) fn record_teardown(&mut self, obstacle: Option<Obstacle>) {
        // The output of an OCF agent differs in each attempt.
        let is_kill = |obstacle: &Option<Obstacle>| obstacle.as_ref().is_some_and(|it| it.step == StuckStep::Kill);
        if !(is_kill(&self.teardown) && is_kill(&obstacle)) {
            self.teardown = obstacle;
        }
    }

    pub(super) fn obstacle(&self) -> Option<&Obstacle> {
        self.survivors.as_ref().or(self.teardown.as_ref())
    }

    /// Records that another event of the instance was emitted.
    pub(super) fn supersede(&self) {
        self.is_superseded.store(true, Ordering::Relaxed);
    }

    /// Returns what to report now, and counts it as reported.
    pub(super) fn take_change(&mut self) -> Option<Change> {
        let is_superseded = std::mem::take(self.is_superseded.get_mut());
        let standing = self.reported.take().filter(|_| !is_superseded);
        self.reported = self.obstacle().cloned();
        (self.reported != standing).then(|| self.reported.clone().map_or(Change::Cleared, Change::Blocked))
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn survivor_is_reported_once_and_again_after_another_event() {
        let survivors = |mark| Some(Survivors { mark, why: "7 (db)".to_owned() });
        let (mut dead_end, mut now) = (DeadEnd::default(), BootInstant(0));
        let mut scan = |dead_end: &mut DeadEnd, survivors| {
            now = now + KILL_TIMEOUT;
            dead_end.record_survivors(survivors, now);
            dead_end.take_change()
        };
        assert_eq!([1, 2, 3].map(|mark| scan(&mut dead_end, survivors(mark))), [None, None, None], "it advances");
        assert_matches!(scan(&mut dead_end, survivors(3)), Some(Change::Blocked(_)));
        assert_eq!(scan(&mut dead_end, survivors(3)), None);
        dead_end.supersede();
        assert_matches!(scan(&mut dead_end, survivors(3)), Some(Change::Blocked(_)));
        assert_eq!([scan(&mut dead_end, None), scan(&mut dead_end, None)], [Some(Change::Cleared), None]);
    }
}
