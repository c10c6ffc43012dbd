//! Replicates content to a quorum of voters, outside the Raft log.
//!
//! Invariants:
//! - A voter counts towards the quorum once it confirms that every blob is durable, however the blobs arrived.
//! - A blob is sent to each voter once, in a delta or a batch of stored blobs, unless a commit cannot wait for an
//!   earlier transfer.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use leaseward_os::{TaskSet, spawn};
use leaseward_raft::NodeId;
use leaseward_raft::consensus::confirm::is_quorum;
use leaseward_raft::net::wire::{Purpose, RpcRequest, RpcResponse};
use leaseward_state::Code;
use leaseward_state::config::delta::SharedBytes;
use leaseward_state::config::{Chunk, Digest};
use leaseward_state::limits::DELTA_BYTES_MAX;
use leaseward_sync::format::delta::Delta;
use leaseward_sync::limits::FRAMES_PER_REQUEST_MAX;
use leaseward_sync::{BlobStore, DigestSet};
use tokio::sync::watch;
use tokio::time::timeout;
use tracing::debug;

use super::{PEER_TIMEOUT, QuorumContent, missing_everywhere, read_frames};
use crate::error::{Error, Result};
use crate::limits::{INLINE_DELTA_BYTES_MAX, PROVEN_BYTES, QUORUM_WITHOUT_SLOW_WITHIN, SHARED_BYTES_MAX};

/// The allowance of a round trip of 5 ms. A node that is further away is at another site.
const LAN_ALLOWANCE_MAX: Duration = Duration::from_millis(20);

/// A version, expressed as the changes since the previous one.
#[derive(Debug)]
pub(super) struct Change {
    /// The manifest that it builds on.
    pub(super) base: Digest,
    /// The chunks that only the new version references.
    pub(super) fresh: Vec<Chunk>,
    /// The uncompressed size of the added and the removed chunks.
    pub(super) plain_bytes: u64,
    pub(super) delta: SharedBytes,
}

impl Change {
    /// Returns whether the delta is self-contained and fits in a log entry, on a network that needs this allowance.
    pub(super) fn fits_entry(&self, allowance: Duration) -> bool {
        let bytes = self.delta.as_slice();
        // Renewals wait behind an entry, and the link to another site may be slow. A bulk transfer yields to them.
        let bytes_max = if allowance > LAN_ALLOWANCE_MAX { SHARED_BYTES_MAX } else { DELTA_BYTES_MAX };
        let is_small = bytes.len() <= bytes_max && self.plain_bytes <= INLINE_DELTA_BYTES_MAX;
        is_small && Delta::open(bytes).is_ok_and(|delta| delta.is_complete())
    }

    /// Returns whether at least half of the delta's output is new and `missing`. It is not after a rollback, because
    /// the voters still have all the blobs.
    fn is_worth_sending(&self, missing: &[Digest]) -> bool {
        let missing: DigestSet = missing.iter().copied().collect();
        let needed = self.fresh.iter().filter(|chunk| missing.contains(&chunk.digest));
        let output_bytes = Delta::open(self.delta.as_slice()).map_or(u64::MAX, |delta| delta.chunk_bytes());
        !missing.is_empty() && 2 * needed.map(|chunk| u64::from(chunk.size)).sum::<u64>() >= output_bytes
    }
}

/// The transfers to each voter, in commit order. A slow voter has several, and later ones overlap earlier ones.
#[derive(Default)]
pub(super) struct OutgoingTransfers(Mutex<BTreeMap<NodeId, Vec<watch::Receiver<DigestSet>>>>);

impl OutgoingTransfers {
    /// Waits until no transfer for an earlier commit is sending any of these blobs to a voter. The wait is short, and
    /// is extended by one peer timeout if the commit already has its quorum.
    ///
    /// Later transfers wait in turn for the blobs in the returned set, until it is dropped.
    async fn wait_for_earlier(
        &self,
        id: NodeId,
        digests: &[Digest],
        has_quorum: &AtomicBool,
    ) -> watch::Sender<DigestSet> {
        let transfer = watch::Sender::new(digests.iter().copied().collect());
        let earlier = {
            let mut transfers = self.0.lock().unwrap_or_else(PoisonError::into_inner);
            let transfers = transfers.entry(id).or_default();
            transfers.retain(|other| other.has_changed().is_ok());
            let earlier = transfers.clone();
            transfers.push(transfer.subscribe());
            earlier
        };
        let mut are_done = pin!(async {
            for mut other in earlier {
                other.wait_for(|sending| !digests.iter().any(|digest| sending.contains(digest))).await.ok();
            }
        });
        if timeout(QUORUM_WITHOUT_SLOW_WITHIN, &mut are_done).await.is_err() && has_quorum.load(Ordering::Relaxed) {
            timeout(PEER_TIMEOUT, are_done).await.ok();
        }
        transfer
    }
}

impl QuorumContent {
    /// Makes these blobs durable on a quorum that includes this voter. Also waits briefly for the other voters, so that
    /// they can serve the blobs; slower transfers continue in the background. With a leasing database, stores them
    /// there instead.
    ///
    /// # Errors
    /// [`Error::Failed`] with `LW0801` if this voter cannot obtain a blob, or with the store's code.
    /// [`Error::Unavailable`] if too few voters store the blobs.
    pub async fn make_quorum(&self, digests: &[Digest]) -> Result<()> {
        self.make_durable(None, digests).await
    }

    /// Replicates local blobs to a quorum. A voter that can build some of them from `change` is sent that.
    pub(super) async fn store_on_quorum(&self, change: Option<Arc<Change>>, digests: &[Digest]) -> Result<()> {
        let (mut in_flight, has_quorum) = (TaskSet::new(), Arc::new(AtomicBool::new(false)));
        for id in self.other_voters() {
            let (content, change, digests) = (self.clone(), change.clone(), digests.to_vec());
            let has_quorum = Arc::clone(&has_quorum);
            in_flight.spawn(async move {
                (Some(id), content.replicate_to(id, change.as_deref(), &digests, &has_quorum).await)
            });
        }
        // In the results, `None` stands for this voter, whose failure ends the call.
        let (content, batch) = (self.clone(), digests.to_vec());
        in_flight.spawn(async move { (None, content.sync_locally(batch).await) });

        let (membership, own_id) = (self.replica.status().membership, self.replica.node());
        let began = tokio::time::Instant::now();
        let (mut holders, mut failures) = (BTreeSet::new(), BTreeMap::new());
        while !(is_quorum(&membership, &holders) && holders.contains(&own_id)) {
            match in_flight.join_next().await {
                Some(Ok((id, Ok(())))) => drop(holders.insert(id.unwrap_or(own_id))),
                Some(Ok((None, Err(error)))) => return Err(error),
                Some(Ok((Some(id), Err(error)))) => drop(failures.insert(id, error.to_string())),
                Some(Err(_)) => {}
                None => {
                    let reason =
                        failures.into_iter().map(|(id, reason)| format!("; node {id}: {reason}")).collect::<String>();
                    return Err(Error::Unavailable(format!(
                        "failed to store the content on a majority of voters{reason}"
                    )));
                }
            }
        }

        // Slower voters get a short wait, and their transfers then continue in the background.
        has_quorum.store(true, Ordering::Relaxed);
        let rest = async { while in_flight.join_next().await.is_some() {} };
        let time_limit = (began.elapsed() / 2).max(Duration::from_millis(50));
        if timeout(time_limit, rest).await.is_err() {
            spawn(async move { while in_flight.join_next().await.is_some() {} });
        }
        Ok(())
    }

    /// Returns whether a quorum of voters confirms that it lacks a blob which this node cannot read.
    pub(super) async fn voters_lack(&self, digest: Digest) -> bool {
        let mut missing = BTreeSet::from([self.replica.node()]);
        for id in self.other_voters() {
            if matches!(self.request_frames(id, &[digest]).await, Ok(RpcResponse::Frames { frames, .. }) if frames.is_empty())
            {
                missing.insert(id);
            }
        }
        is_quorum(&self.replica.status().membership, &missing)
    }

    /// Makes these blobs durable here.
    async fn sync_locally(&self, digests: Vec<Digest>) -> Result<()> {
        let missing = self.with_store(move |store| store.settle().map(|()| store.missing(&digests))).await?;
        missing.first().map_or(Ok(()), |first| Err(missing_everywhere(&missing, missing.len(), *first)))
    }

    /// Sends a voter the blobs that it lacks. Returns once it confirms that all of them are durable.
    async fn replicate_to(
        &self,
        id: NodeId,
        change: Option<&Change>,
        digests: &[Digest],
        has_quorum: &AtomicBool,
    ) -> Result<()> {
        let transfer = self.outgoing.wait_for_earlier(id, digests, has_quorum).await;
        self.backlogs.take_over(id, digests).await;
        let mut missing = self.missing_at(id, digests).await?;
        transfer.send_replace(missing.iter().copied().collect());

        // A voter can apply the delta only if it has the base.
        if let Some(change) = change.filter(|change| change.is_worth_sending(&missing))
            && self.missing_at(id, &[change.base]).await?.is_empty()
        {
            match self.replica.ask(id, Purpose::Bulk, &RpcRequest::PutDelta(change.delta.clone()), PEER_TIMEOUT).await?
            {
                RpcResponse::Done => missing = self.missing_at(id, &missing).await?,
                other => debug!(node = id, error = %refused(other), "voter failed to apply a delta; sending blobs"),
            }
        }

        if !missing.is_empty() {
            let compress = |store: &BlobStore| {
                store.compress();
                Ok(())
            };
            self.with_store(compress).await?;
        }

        let mut left = missing.as_slice();
        while !left.is_empty() {
            let sent = self.send(id, &mut left).await?;
            if let Some(first) = self.missing_at(id, sent).await?.first() {
                let why = format!("node {id} does not hold blob {first}");
                return Err(Error::Failed { code: Code::ContentMissing.into(), why });
            }
        }
        Ok(())
    }

    /// Sends a voter the first blobs of `left`, as many as it can sync at once. Returns them, and advances `left`.
    pub(super) async fn send<'a>(&self, id: NodeId, left: &mut &'a [Digest]) -> Result<&'a [Digest]> {
        let (all_left, mut bytes) = (*left, 0);
        let mut sending = TaskSet::new();
        while !left.is_empty() && bytes < PROVEN_BYTES {
            let batch = left[..left.len().min(FRAMES_PER_REQUEST_MAX)].to_vec();
            let (frames, missing) = self.with_store(move |store| Ok(read_frames(store, &batch))).await?;
            if let Some(first) = missing.first() {
                return Err(missing_everywhere(&missing, all_left.len(), *first));
            }
            *left = &left[frames.len()..];
            bytes += frames.iter().map(|(_, frame)| frame.as_slice().len()).sum::<usize>();
            let replica = self.replica.clone();
            sending.spawn(async move {
                match replica.ask(id, Purpose::Bulk, &RpcRequest::PutFrames(frames), PEER_TIMEOUT).await? {
                    RpcResponse::Done => Ok(()),
                    other => Err(refused(other)),
                }
            });
            // One batch is read while the previous one is in transit.
            while sending.len() >= 2 {
                joined(sending.join_next().await)?;
            }
        }
        while let Some(sent) = sending.join_next().await {
            joined(Some(sent))?;
        }
        Ok(&all_left[..all_left.len() - left.len()])
    }

    /// Returns which of these blobs a voter does not hold durably.
    pub(super) async fn missing_at(&self, id: NodeId, digests: &[Digest]) -> Result<Vec<Digest>> {
        let mut missing = Vec::new();
        for batch in digests.chunks(FRAMES_PER_REQUEST_MAX) {
            match self.replica.ask(id, Purpose::Bulk, &RpcRequest::MissingBlobs(batch.to_vec()), PEER_TIMEOUT).await? {
                RpcResponse::Missing(mut more) => missing.append(&mut more),
                other => return Err(refused(other)),
            }
        }
        Ok(missing)
    }
}

fn joined(done: Option<Result<Result<()>, tokio::task::JoinError>>) -> Result<()> {
    match done {
        Some(Ok(done)) => done,
        Some(Err(error)) => Err(Error::Failed { code: Code::CorruptData.into(), why: error.to_string() }),
        None => Ok(()),
    }
}

fn refused(response: RpcResponse) -> Error {
    match response {
        RpcResponse::Failed { code, why } => Error::Failed { code, why },
        other => Error::Failed { code: Code::MalformedMessage.into(), why: format!("unexpected response: {other:?}") },
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn earlier_transfer_is_awaited_unless_the_quorum_may_need_that_voter() {
        let (outgoing, [a, b]) = (OutgoingTransfers::default(), [1, 2].map(|byte| Digest([byte; 32])));
        let waits = async |id, digest, has_quorum| {
            let began = Instant::now();
            outgoing.wait_for_earlier(id, &[digest], &AtomicBool::new(has_quorum)).await;
            began.elapsed()
        };
        let earlier = outgoing.wait_for_earlier(1, &[a], &AtomicBool::new(true)).await;
        assert_eq!([waits(1, b, true).await, waits(2, a, true).await], [Duration::ZERO; 2]);
        assert_eq!(waits(1, a, false).await, QUORUM_WITHOUT_SLOW_WITHIN);
        assert_eq!(waits(1, a, true).await, QUORUM_WITHOUT_SLOW_WITHIN + PEER_TIMEOUT);
        drop(earlier);
        assert_eq!(waits(1, a, true).await, Duration::ZERO);
    }
}
