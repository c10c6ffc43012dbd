//! Tracks the append that waits for the disk, so that a leader can replicate an entry while it syncs it.
//!
//! openraft 0.9 replicates an entry only after the log reports it as flushed, so a leader's log reports that early.
//!
//! Invariants (`docs/design/consensus.md` has the argument):
//! - Nothing commits before the leader's disk has it. A report is early only if a commit needs a follower, and the
//!   network layer holds each follower's acknowledgement until [`LogSync::synced`].
//! - A report is early only if this node would resign after a restart.
//! - At most one append waits for the disk.
//!
//! The core also waits for the record of a vote, a truncation or a purge. Such a wait counts as a stall too, because no
//! append begins meanwhile.

use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use leaseward_state::rules::SafetyRule;
use openraft::ServerState;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::stored::{Entry, LogPosition, Payload};
use crate::types::Metrics;

/// The core's metrics. They are set later, because the core is created after its log and its network.
pub(crate) type CoreMetrics = Arc<OnceLock<watch::Receiver<Metrics>>>;

/// The progress of one log's appends. Clones share it.
#[derive(Clone, Default)]
pub(crate) struct LogSync {
    progress: watch::Sender<Progress>,
    metrics: CoreMetrics,
}

#[derive(Default)]
struct Progress {
    /// The last index of the latest append, and its time.
    latest: Option<(u64, Instant)>,
    /// The first index of that append, until it is durable.
    unsynced: Option<u64>,
    has_failed: bool,
    /// The latest entry that began a term or changed the membership. The metrics may not show it yet.
    barrier: Option<LogPosition>,
    /// When each of the other records that wait for the disk was queued, oldest first.
    records: VecDeque<Instant>,
}

impl LogSync {
    pub(crate) fn core_metrics(&self) -> CoreMetrics {
        Arc::clone(&self.metrics)
    }

    /// Waits for the previous append, and registers the next. Returns whether its flush may be reported early.
    pub(crate) async fn begin(&self, entries: &[Entry]) -> io::Result<bool> {
        self.until(|now| now.unsynced.is_none() || now.has_failed).await;
        if self.progress.borrow().has_failed {
            return Err(io::Error::other("an earlier write to the log failed"));
        }
        let Some((first, last)) = entries.first().zip(entries.last()) else { return Ok(false) };
        let barrier = entries.iter().rfind(|entry| !matches!(entry.payload, Payload::Commands { .. }));
        let barrier = barrier.map(|entry| entry.position).or(self.progress.borrow().barrier);
        let (latest, unsynced) = (Some((last.position.index, Instant::now())), Some(first.position.index));
        self.progress.send_modify(|now| (now.latest, now.unsynced, now.barrier) = (latest, unsynced, barrier));
        Ok(self.metrics.get().is_some_and(|metrics| may_overlap(&metrics.borrow(), last.position, barrier)))
    }

    /// Records the result of the registered append. A failed one never counts as durable.
    pub(crate) fn end(&self, is_durable: bool) {
        self.progress.send_modify(|now| if is_durable { now.unsynced = None } else { now.has_failed = true });
    }

    /// Registers a record other than an entry.
    pub(crate) fn begin_record(&self) {
        self.progress.send_modify(|now| now.records.push_back(Instant::now()));
    }

    /// Ends the wait of the oldest such record. The log writes them in order.
    pub(crate) fn end_record(&self) {
        self.progress.send_modify(|now| _ = now.records.pop_front());
    }

    /// Waits until the local disk has the appended entries up to `position`. Cancel safe.
    pub(crate) async fn synced(&self, position: Option<LogPosition>) {
        if let Some(position) = position.filter(|_| !SafetyRule::LeaderSync.is_disabled()) {
            self.until(|now| now.unsynced.is_none_or(|first| position.index < first)).await;
        }
    }

    /// Waits for the disk if a write has already waited for longer than `limit`. Cancel safe.
    pub(crate) async fn unless_stalled(&self, limit: Duration) {
        if !SafetyRule::StalledSilence.is_disabled() {
            self.until(|now| now.waited() <= limit).await;
        }
    }

    /// Waits for an entry after `index`. Cancel safe.
    pub(crate) async fn appended_after(&self, index: u64) {
        self.until(|now| now.latest.is_some_and(|(last, _)| last > index)).await;
    }

    pub(crate) fn appended_at(&self) -> Option<Instant> {
        self.progress.borrow().latest.map(|(_, at)| at)
    }

    /// Returns for how long the oldest write has been waiting for the disk.
    pub(crate) fn waited(&self) -> Duration {
        self.progress.borrow().waited()
    }

    async fn until(&self, is_met: impl FnMut(&Progress) -> bool) {
        self.progress.subscribe().wait_for(is_met).await.ok();
    }
}

impl Progress {
    fn waited(&self) -> Duration {
        let append = self.unsynced.and(self.latest).map(|(_, at)| at);
        append.iter().chain(self.records.front()).min().map_or(Duration::ZERO, Instant::elapsed)
    }
}

/// Returns whether `entry` is this leader's own, under an applied membership in which it is one of several voters.
fn may_overlap(core: &Metrics, entry: LogPosition, barrier: Option<LogPosition>) -> bool {
    // The metrics can be out of date, and a later leader can send this node's entries back to it. `LogStore::append`
    // therefore also checks the vote.
    let is_own = core.state == ServerState::Leader && (entry.term, entry.node) == (core.current_term, core.id);
    let members = &core.membership_config;
    let is_settled = core.last_applied >= *members.log_id() && core.last_applied.map(LogPosition::from) >= barrier;
    let has_other_voters = members.voter_ids().any(|id| id == core.id) && members.voter_ids().any(|id| id != core.id);
    is_own && is_settled && (has_other_voters || SafetyRule::SoleVoterSync.is_disabled())
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    fn at(index: u64) -> LogPosition {
        LogPosition { term: 3, node: 1, index }
    }

    #[test]
    fn only_a_settled_leader_with_other_voters_reports_early() {
        // Entry 5 is applied.
        let overlaps = |voters: &[u64], changed_at, entry, barrier| {
            let members = openraft::Membership::new(vec![voters.iter().copied().collect()], ());
            let mut core = Metrics::new_initial(1);
            (core.state, core.current_term, core.last_applied) = (ServerState::Leader, 3, Some(at(5).into()));
            core.membership_config = Arc::new(openraft::StoredMembership::new(Some(at(changed_at).into()), members));
            may_overlap(&core, entry, Some(at(barrier)))
        };
        assert!(overlaps(&[1, 2], 5, at(7), 5));
        assert!(!overlaps(&[1], 5, at(7), 5), "a sole voter");
        assert!(!overlaps(&[2, 3], 5, at(7), 5), "a leader without a vote");
        assert!(!overlaps(&[1, 2], 6, at(7), 5), "a membership change in progress");
        assert!(!overlaps(&[1, 2], 5, at(7), 6), "a change that the metrics do not show yet");
        assert!(!overlaps(&[1, 2], 5, LogPosition { term: 4, node: 2, index: 7 }, 5), "another leader's entry");
    }

    #[tokio::test(start_paused = true)]
    async fn a_record_that_waits_for_the_disk_is_a_stall_without_any_append() {
        let (sync, limit) = (LogSync::default(), Duration::from_millis(100));
        sync.begin_record();
        tokio::time::sleep(2 * limit).await;
        assert_eq!(sync.waited(), 2 * limit);

        let mut send = std::pin::pin!(sync.unless_stalled(limit));
        assert!(send.as_mut().now_or_never().is_none());
        sync.end_record();
        assert!(send.now_or_never().is_some());
    }

    #[tokio::test]
    async fn a_failed_append_never_counts_as_synced() {
        let (sync, entry) = (LogSync::default(), |index| [Entry { position: at(index), payload: Payload::Blank }]);
        let is_synced = |index| sync.synced(Some(at(index))).now_or_never().is_some();
        for (index, is_durable) in [(1, true), (2, false)] {
            sync.begin(&entry(index)).await.expect("no failure yet");
            assert!(is_synced(index - 1) && !is_synced(index));
            assert!(sync.begin(&entry(index + 1)).now_or_never().is_none());
            sync.end(is_durable);
            assert_eq!(is_synced(index), is_durable);
        }
        assert!(sync.begin(&entry(3)).await.is_err());
    }
}
