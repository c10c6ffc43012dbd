//! Compares a leader's disk with those of its followers.
//!
//! Every commit waits for the leader's disk. A follower's round trip includes its own sync, so a follower that responds
//! long before the leader has synced the same entries would commit them sooner.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use crate::limits::{OUTPACED_APPENDS, OUTPACED_FACTOR, OUTPACED_SYNC_MIN};
use crate::types::NodeId;

/// The followers that outpace this node's disk. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct DiskSpeed(Arc<Mutex<Scores>>);

#[derive(Default)]
struct Scores {
    term: u64,
    /// Rises with each append that the follower finished much sooner, and falls twice as fast with each other one.
    by_follower: BTreeMap<NodeId, u32>,
}

impl DiskSpeed {
    /// Records how long an append took until the follower's acknowledgement, and until the local disk had it too.
    pub(crate) fn observe(&self, term: u64, follower: NodeId, acknowledged: Duration, synced: Duration) {
        let mut scores = self.lock();
        if scores.term != term {
            *scores = Scores { term, by_follower: BTreeMap::new() };
        }
        let score = scores.by_follower.entry(follower).or_default();
        *score = match synced >= OUTPACED_SYNC_MIN.max(acknowledged * OUTPACED_FACTOR) {
            true => (*score + 1).min(OUTPACED_APPENDS),
            false => score.saturating_sub(2),
        };
    }

    /// Returns the followers that have lately been much faster in this term.
    pub(crate) fn faster(&self, term: u64) -> BTreeSet<NodeId> {
        let scores = self.lock();
        let is_faster = |score| scores.term == term && score == OUTPACED_APPENDS;
        scores.by_follower.iter().filter(|(_, score)| is_faster(**score)).map(|(id, _)| *id).collect()
    }

    fn lock(&self) -> MutexGuard<'_, Scores> {
        self.0.lock().expect("lock is not poisoned")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lasting_and_large_difference_counts() {
        let is_faster = |appends: &[(u64, u64)], term| {
            let disk_speed = DiskSpeed::default();
            for (follower_ms, leader_ms) in appends {
                disk_speed.observe(1, 2, Duration::from_millis(*follower_ms), Duration::from_millis(*leader_ms));
            }
            disk_speed.faster(term).contains(&2)
        };
        assert!(is_faster(&[(2, 900); 5], 1));
        assert!(!is_faster(&[(2, 900); 5], 2), "a new term starts afresh");
        assert!(!is_faster(&[(2, 900); 4], 1), "one stall delays a few appends");
        assert!(!is_faster(&[(400, 900); 9], 1), "all disks are slow");
        assert!(!is_faster(&[(1, 20); 9], 1), "the leader is fast enough");
        assert!(!is_faster(&[(2, 900), (2, 2)].repeat(9), 1), "every other sync is fast");
    }
}
