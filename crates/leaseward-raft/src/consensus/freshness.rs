//! Tracks how stale a follower's state is.
//!
//! Invariant: the state counts as current at the time of a leader's message only once everything that was committed
//! by then has been applied. Contact with the leader is not enough: entries may wait for a slow disk, or be in
//! transit.

use std::sync::{Mutex, MutexGuard};

use tokio::time::Instant;

/// The time as of which the local state is current. Commit and apply progress are each given by their last entry.
#[derive(Debug, Default)]
pub(crate) struct Freshness(Mutex<FreshnessState>);

#[derive(Debug, Default)]
struct FreshnessState {
    as_of: Option<Instant>,
    /// A commit position that is not yet applied, with the time when it was received.
    awaited: Option<(u64, Instant)>,
}

impl Freshness {
    /// Records the commit position from a leader's message that was received `at`.
    pub(crate) fn record_commit(&self, committed: u64, at: Instant, applied: u64) {
        let mut state = self.refresh(applied);
        if committed <= applied {
            state.as_of = state.as_of.max(Some(at));
        } else {
            state.awaited.get_or_insert((committed, at));
        }
    }

    /// Returns the time as of which the state is current; `None` if it never was in this process.
    pub(crate) fn as_of(&self, applied: u64) -> Option<Instant> {
        self.refresh(applied).as_of
    }

    fn refresh(&self, applied: u64) -> MutexGuard<'_, FreshnessState> {
        let mut state = self.0.lock().expect("lock is not poisoned");
        if let Some((_, at)) = state.awaited.take_if(|(index, _)| *index <= applied) {
            state.as_of = state.as_of.max(Some(at));
        }
        state
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn freshness_follows_applied_entries_and_not_leader_contact() {
        let fresh = Freshness::default();
        let second = |nth| Instant::now() + Duration::from_secs(nth);
        let (first, next, last) = (second(1), second(2), second(3));
        assert_eq!(fresh.as_of(0), None);
        fresh.record_commit(10, first, 10);
        assert_eq!(fresh.as_of(10), Some(first));
        // Two messages arrive while the disk is stalled.
        fresh.record_commit(12, next, 10);
        fresh.record_commit(20, last, 10);
        assert_eq!(fresh.as_of(11), Some(first));
        assert_eq!(fresh.as_of(12), Some(next));
        assert_eq!(fresh.as_of(20), Some(next), "the last message was not recorded; another follows soon");
        fresh.record_commit(20, last, 20);
        assert_eq!(fresh.as_of(20), Some(last));
    }
}
