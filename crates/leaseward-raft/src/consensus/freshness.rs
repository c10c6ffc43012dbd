//! Tracks how stale a follower's state is.
//!
//! Invariant: the state counts as current at the time of a leader's message only once everything that was committed
//! by then has been applied. Contact with the leader is not enough: entries may wait for a slow disk, or be in
//! transit.

use std::sync::{Mutex, MutexGuard};

use tokio::time::Instant;

/// As of when the state here has everything. Both the log that was committed and the log that is applied are told by their last entry.
#[derive(Debug, Default)]
pub(crate) struct Freshness(Mutex<FreshnessState>);

#[derive(Debug, Default)]
struct FreshnessState {
    as_of: Option<Instant>,
    /// What was committed at a moment, and is yet to be applied.
    awaited: Option<(u64, Instant)>,
}

impl Freshness {
    /// Notes what was committed when the leader spoke, `at` the moment it was heard.
    pub(crate) fn heard(&self, committed: u64, at: Instant, applied: u64) {
        let mut known = self.known(applied);
        if committed <= applied {
            known.as_of = known.as_of.max(Some(at));
        } else {
            known.awaited.get_or_insert((committed, at));
        }
    }

    /// Returns the moment as of which the state has everything; `None` if it never had in this run.
    pub(crate) fn as_of(&self, applied: u64) -> Option<Instant> {
        self.known(applied).as_of
    }

    fn known(&self, applied: u64) -> MutexGuard<'_, FreshnessState> {
        let mut known = self.0.lock().expect("lock is not poisoned");
        if let Some((_, at)) = known.awaited.take_if(|(index, _)| *index <= applied) {
            known.as_of = known.as_of.max(Some(at));
        }
        known
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_state_is_as_new_as_what_is_applied_and_not_as_what_is_heard() {
        let fresh = Freshness::default();
        let second = |nth| Instant::now() + Duration::from_secs(nth);
        let (first, next, last) = (second(1), second(2), second(3));
        assert_eq!(fresh.as_of(0), None);
        fresh.heard(10, first, 10);
        assert_eq!(fresh.as_of(10), Some(first));
        // Heard twice while the disk stands still.
        fresh.heard(12, next, 10);
        fresh.heard(20, last, 10);
        assert_eq!(fresh.as_of(11), Some(first));
        assert_eq!(fresh.as_of(12), Some(next));
        assert_eq!(fresh.as_of(20), Some(next), "of the last word nothing was noted: the next one comes soon");
        fresh.heard(20, last, 20);
        assert_eq!(fresh.as_of(20), Some(last));
    }
}
