//! Forwards a version's blobs to other voters while the publisher is still uploading.
//!
//! Invariants:
//! - This only saves time. Durability on a quorum is confirmed separately, before the commit.
//! - Uploads never wait for forwarding. A slow voter's backlog is a bounded list of digests.
//! - No blob is both forwarded and sent for the commit.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use leaseward_os::spawn;
use leaseward_raft::NodeId;
use leaseward_state::config::Digest;
use leaseward_sync::DigestSet;
use tracing::debug;

use super::QuorumContent;
use crate::error::Result;
use crate::limits::{FORWARDED_AT_ONCE, FORWARDED_WAITING_MAX};

/// The blobs queued for each voter. One task works on each backlog, and removes it when it ends.
#[derive(Default)]
pub(super) struct Backlogs(Mutex<BTreeMap<NodeId, Backlog>>);

#[derive(Default)]
struct Backlog {
    waiting: VecDeque<Digest>,
    /// The batch that was last taken from the queue.
    in_flight: Vec<Digest>,
    /// Held while that batch is in transit.
    sending: Arc<tokio::sync::Mutex<()>>,
}

impl Backlogs {
    /// Stops forwarding these blobs to a voter, and waits for any of them that are in transit. Cancel safe.
    pub(super) async fn take_over(&self, id: NodeId, digests: &[Digest]) {
        let sending = self.lock().get_mut(&id).and_then(|backlog| {
            let taken: DigestSet = digests.iter().copied().collect();
            backlog.waiting.retain(|digest| !taken.contains(digest));
            backlog.in_flight.iter().any(|digest| taken.contains(digest)).then(|| Arc::clone(&backlog.sending))
        });
        if let Some(sending) = sending {
            drop(sending.lock().await);
        }
    }

    /// Takes the next batch for a voter. Removes the backlog if it is empty.
    fn next(&self, id: NodeId) -> Option<Vec<Digest>> {
        let mut backlogs = self.lock();
        let Backlog { waiting, in_flight, .. } = backlogs.get_mut(&id)?;
        if waiting.is_empty() {
            backlogs.remove(&id);
            return None;
        }
        *in_flight = waiting.drain(..waiting.len().min(FORWARDED_AT_ONCE)).collect();
        Some(in_flight.clone())
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<NodeId, Backlog>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl QuorumContent {
    /// Starts sending locally stored blobs to the other voters in the background. Blobs that do not arrive are sent
    /// before the commit. Use it for new content only: edits are cheaper as a delta.
    pub fn forward(&self, digests: &[Digest]) {
        for id in self.durable_peers() {
            let mut backlogs = self.backlogs.lock();
            let backlog = backlogs.entry(id).or_insert_with(|| {
                let sending = Arc::default();
                spawn(self.clone().drain_backlog(id, Arc::clone(&sending)));
                Backlog { sending, ..Backlog::default() }
            });
            backlog.waiting.extend(digests.iter().take(FORWARDED_WAITING_MAX - backlog.waiting.len()));
        }
    }

    async fn drain_backlog(self, id: NodeId, sending: Arc<tokio::sync::Mutex<()>>) {
        loop {
            let _sending = sending.lock().await;
            let Some(digests) = self.backlogs.next(id) else { return };
            if let Err(error) = self.forward_now(id, &digests).await {
                debug!(node = id, %error, "failed to forward blobs");
                self.backlogs.lock().remove(&id);
                return;
            }
        }
    }

    async fn forward_now(&self, id: NodeId, digests: &[Digest]) -> Result<()> {
        // The voter syncs the earlier batches before it responds, so little is left to sync at the commit.
        let missing = self.missing_at(id, digests).await?;
        self.send(id, &mut missing.as_slice()).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn commit_takes_over_and_awaits_only_its_own_blobs() {
        let digests: Vec<_> = (0..FORWARDED_AT_ONCE + 2).map(|i| leaseward_sync::digest_of(&i.to_le_bytes())).collect();
        let (backlogs, backlog) =
            (Backlogs::default(), Backlog { waiting: digests.clone().into(), ..Backlog::default() });
        let sending = Arc::clone(&backlog.sending).lock_owned().await;
        backlogs.lock().insert(2, backlog);
        let (in_flight, waiting) = digests.split_at(backlogs.next(2).unwrap().len());
        let waits =
            async |digest| tokio::time::timeout(Duration::ZERO, backlogs.take_over(2, &[digest])).await.is_err();
        assert!(waits(in_flight[0]).await && !waits(waiting[0]).await);
        drop(sending);
        assert!(!waits(in_flight[0]).await);
        assert_eq!([backlogs.next(2), backlogs.next(2)], [Some(vec![waiting[1]]), None]);
    }
}
