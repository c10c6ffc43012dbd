//! Tracks the log's writes that wait for the disk.
//!
//! openraft replicates, commits and applies an entry without waiting for the local disk. Rollback detection and recovery
//! need more, so the log and the network layer wait here (`docs/design/consensus.md`).
//!
//! Invariants:
//! - The log's writes end in the order in which they begin.
//! - After a failed write, no later one counts as durable.

use std::collections::VecDeque;
use std::io;
use std::time::Duration;

use leaseward_state::rules::SafetyRule;
use tokio::sync::watch;
use tokio::time::Instant;

/// The progress of one log's writes. Clones share it.
#[derive(Clone, Default)]
pub(crate) struct LogSync(watch::Sender<Progress>);

#[derive(Default)]
struct Progress {
    /// The writes that wait for the disk, oldest first. Each has its first entry's index, if it has entries.
    writes: VecDeque<Option<u64>>,
    /// Since when the disk has had work, and finished none.
    waiting_since: Option<Instant>,
    has_failed: bool,
}

impl LogSync {
    /// Registers a write, with the index of its first entry.
    pub(crate) fn begin(&self, first: Option<u64>) {
        // Every waiter waits for the end of a write, so none is woken.
        self.0.send_if_modified(|now| {
            now.writes.push_back(first);
            now.waiting_since.get_or_insert_with(Instant::now);
            false
        });
    }

    /// Records the result of the oldest write.
    pub(crate) fn end(&self, is_durable: bool) {
        self.0.send_modify(|now| {
            now.has_failed |= !is_durable;
            if !now.has_failed {
                now.writes.pop_front();
                now.waiting_since = (!now.writes.is_empty()).then(Instant::now);
            }
        });
    }

    /// Waits until the local disk has the appended entries up to `index`. Cancel safe.
    pub(crate) async fn synced(&self, index: u64) -> io::Result<()> {
        let has_entry = |now: &Progress| now.writes.iter().flatten().next().is_none_or(|first| index < *first);
        if SafetyRule::LeaderSync.is_disabled() {
            return Ok(());
        }
        self.until(|now| has_entry(now) || now.has_failed).await;
        has_entry(&self.0.borrow()).ok_or_else(|| io::Error::other("a write to the log failed"))
    }

    /// Waits for the disk if it has finished no write for longer than `limit`. Cancel safe.
    pub(crate) async fn unless_stalled(&self, limit: Duration) {
        if !SafetyRule::StalledSilence.is_disabled() {
            self.until(|now| now.waited() <= limit).await;
        }
    }

    /// Returns for how long the disk has had writes, and finished none.
    pub(crate) fn waited(&self) -> Duration {
        self.0.borrow().waited()
    }

    async fn until(&self, is_met: impl Fn(&Progress) -> bool) {
        if !is_met(&self.0.borrow()) {
            self.0.subscribe().wait_for(is_met).await.ok();
        }
    }
}

impl Progress {
    fn waited(&self) -> Duration {
        self.waiting_since.map_or(Duration::ZERO, |since| since.elapsed())
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn stall_ends_with_each_write_although_later_ones_have_waited_as_long() {
        let (sync, limit) = (LogSync::default(), Duration::from_millis(100));
        sync.begin(None);
        sync.begin(Some(1));
        for _ in 0..2 {
            tokio::time::sleep(2 * limit).await;
            assert_eq!(sync.waited(), 2 * limit);
            let mut send = std::pin::pin!(sync.unless_stalled(limit));
            assert!(send.as_mut().now_or_never().is_none());
            sync.end(true);
            assert!(send.now_or_never().is_some());
        }
        tokio::time::sleep(2 * limit).await;
        assert_eq!(sync.waited(), Duration::ZERO);
    }

    #[tokio::test]
    async fn entries_count_as_synced_in_order_and_never_after_a_failure() {
        let sync = LogSync::default();
        let synced = || [1, 3, 5].map(|index| sync.synced(index).now_or_never().map(|result| result.is_ok()));
        for first in [None, Some(2), Some(4), Some(5)] {
            sync.begin(first);
        }
        sync.end(true);
        assert_eq!(synced(), [Some(true), None, None]);
        sync.end(true);
        assert_eq!(synced(), [Some(true), Some(true), None]);
        sync.end(false);
        sync.end(true);
        assert_eq!(synced(), [Some(true), Some(true), Some(false)]);
    }
}
