//! Tracks outgoing snapshots, and the log entries that their receivers will need next.
//!
//! Invariant: the entries after a snapshot are retained for its receiver. Otherwise, under load and on a slow link,
//! a large snapshot would be outdated each time it arrived, and would be resent forever.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

use crate::types::NodeId;

/// A receiver that has accepted nothing for this long may need another snapshot.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(60);

/// The receivers of snapshots, each with the snapshot's last index and the time of the last chunk.
#[derive(Clone, Default)]
pub(crate) struct Outgoing {
    sent: Arc<Mutex<BTreeMap<NodeId, (u64, Instant)>>>,
    is_suspect: Arc<AtomicBool>,
    /// Why the latest transfer to each node failed.
    failures: Arc<Mutex<BTreeMap<NodeId, String>>>,
    /// The bytes that each receiver has, and the size of its snapshot.
    progress: Arc<Mutex<BTreeMap<NodeId, (u64, u64)>>>,
    /// The index up to which the log is purged, or is about to be.
    pub(crate) purged: watch::Sender<Option<u64>>,
}

impl Outgoing {
    /// Records that a node was sent some of a snapshot that covers the log up to `index`.
    pub(crate) fn record_chunk(&self, to: NodeId, index: u64) {
        self.lock().insert(to, (index, Instant::now()));
    }

    /// Records that a node accepted entries. Ignores nodes that were sent no snapshot.
    pub(crate) fn record_append(&self, node: NodeId) {
        if let Some((_, at)) = self.lock().get_mut(&node) {
            *at = Instant::now();
        }
    }

    /// Records the outcome of a transfer.
    pub(crate) fn record_outcome(&self, to: NodeId, failure: Option<String>) {
        let mut failures = self.failures.lock().expect("lock is not poisoned");
        failures.remove(&to);
        failures.extend(failure.map(|why| (to, why)));
    }

    /// Records how many bytes of how many a node has, or that its transfer has ended.
    pub(crate) fn set_progress(&self, to: NodeId, bytes: Option<(u64, u64)>) {
        let mut progress = self.progress.lock().expect("lock is not poisoned");
        progress.remove(&to);
        progress.extend(bytes.map(|bytes| (to, bytes)));
    }

    pub(crate) fn progress(&self) -> BTreeMap<NodeId, (u64, u64)> {
        self.progress.lock().expect("lock is not poisoned").clone()
    }

    /// Returns why the latest transfer to each node failed.
    pub(crate) fn failures(&self) -> BTreeMap<NodeId, String> {
        self.failures.lock().expect("lock is not poisoned").clone()
    }

    /// Returns the index after which the log must be retained for receivers that have not caught up. `positions` is
    /// their progress as openraft knows it: if later entries were purged, it would send another snapshot.
    pub(crate) fn retain_after(&self, caught_up: &BTreeSet<NodeId>, positions: &BTreeMap<NodeId, u64>) -> Option<u64> {
        let mut sent = self.lock();
        sent.retain(|to, (_, at)| at.elapsed() < PROGRESS_TIMEOUT && !caught_up.contains(to));
        sent.iter().map(|(to, (index, _))| positions.get(to).copied().unwrap_or(0).max(*index)).min()
    }

    /// Records that the snapshot could not be read, or that its receiver found it damaged.
    pub(crate) fn suspect_damage(&self) {
        self.is_suspect.store(true, Ordering::Relaxed);
    }

    /// Returns whether damage was suspected since the last call.
    pub(crate) fn take_suspicion(&self) -> bool {
        self.is_suspect.swap(false, Ordering::Relaxed)
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, BTreeMap<NodeId, (u64, Instant)>> {
        self.sent.lock().expect("lock is not poisoned")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn log_is_retained_until_the_slowest_receiver_catches_up_or_stalls() {
        let outgoing = Outgoing::default();
        let needed =
            |caught_up: &[NodeId]| outgoing.retain_after(&caught_up.iter().copied().collect(), &BTreeMap::new());
        assert_eq!(needed(&[]), None);
        outgoing.record_chunk(2, 70);
        outgoing.record_chunk(3, 50);
        assert_eq!(needed(&[]), Some(50));
        assert_eq!(needed(&[3]), Some(70));
        tokio::time::sleep(PROGRESS_TIMEOUT / 2).await;
        outgoing.record_chunk(3, 60);
        tokio::time::sleep(PROGRESS_TIMEOUT / 2).await;
        assert_eq!(needed(&[]), Some(60));
        // The snapshot has arrived, and the receiver is slow to catch up on the later entries.
        for index in 61..70 {
            tokio::time::sleep(PROGRESS_TIMEOUT / 2).await;
            outgoing.record_append(3);
            outgoing.record_append(4);
            assert_eq!(outgoing.retain_after(&BTreeSet::new(), &BTreeMap::from([(3, index)])), Some(index));
        }
    }
}
