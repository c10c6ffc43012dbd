//! Tracks blobs in transit to this voter, to avoid duplicate transfers.
//!
//! A quorum does not wait for a slow voter, so that voter and its member can learn of a version while another voter is
//! still pushing it. All three would otherwise transfer the same blobs.
//!
//! Invariants:
//! - This only saves bandwidth. The store alone determines which blobs are present.
//! - A waiter gives up when the sender is idle for [`SENDER_IDLE_TIMEOUT`], or no awaited blob arrives for
//!   [`ARRIVAL_STALLED_MAX`].
//!
//! Concurrent pushes of the same blobs from two voters are not deduplicated.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use leaseward_raft::net::BytesReceived;
use leaseward_raft::{BlobSender, NodeId, Published};
use leaseward_state::SetName;
use leaseward_state::config::Digest;
use leaseward_state::config::delta::SharedBytes;
use leaseward_sync::member::ArrivalFuture;
use leaseward_sync::{BlobStore, DigestSet};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::threads::spawn_blocking;
use crate::fetch::LocalVoter;
use crate::limits::{
    ARRIVAL_POLL_INTERVAL, ARRIVAL_STALLED_MAX, PUSH_WAIT_MAX, SENDER_BYTES_MIN, SENDER_IDLE_TIMEOUT,
    VOTER_REQUEST_TIMEOUT,
};

/// A voter's blob store and its incoming transfers. Clones share state.
#[derive(Clone)]
pub struct Arrivals {
    store: Arc<BlobStore>,
    transfers: Arc<Mutex<IncomingTransfers>>,
    /// The replicated state, which holds the deltas that came through the log.
    published: Option<watch::Receiver<Published>>,
}

#[derive(Default)]
struct IncomingTransfers {
    pushes: BTreeMap<NodeId, IncomingPush>,
    /// The blobs that this voter is about to obtain, from any source.
    planned: Claims,
    /// The blobs that this voter has requested, and is still waiting for.
    requested: Claims,
}

/// A claim counts for as long as it has a reference outside this list.
type Claims = Vec<Claim>;

/// A set of blobs that this voter is obtaining. Dropping it ends the claim.
pub(super) type Claim = Arc<DigestSet>;

/// The blobs that another voter is pushing because this one reported them missing.
struct IncomingPush {
    digests: DigestSet,
    received: BytesReceived,
    /// The number of the sender's requests that this voter is handling.
    active_requests: usize,
    /// When the sender was last active, and how many bytes it had sent by then.
    last_active: (Instant, u64),
}

impl IncomingPush {
    fn is_active(&mut self) -> bool {
        let (_, bytes_before) = self.last_active;
        if self.active_requests > 0 || self.received.bytes() - bytes_before >= SENDER_BYTES_MIN {
            self.last_active = (Instant::now(), self.received.bytes());
        }
        let (active_at, _) = self.last_active;
        active_at.elapsed() < SENDER_IDLE_TIMEOUT
    }
}

impl IncomingTransfers {
    fn pushes_any(&self, digests: &[Digest]) -> bool {
        self.pushes.values().any(|push| has_any(&push.digests, digests))
    }
}

/// Marks a pushing voter as active while its request is handled. Has no effect for clients.
pub(super) struct PushGuard<'a> {
    arrivals: &'a Arrivals,
    node: Option<NodeId>,
}

impl PushGuard<'_> {
    fn update(&self, change: impl FnOnce(&mut IncomingPush)) {
        let mut transfers = self.arrivals.transfers();
        self.node.and_then(|node| transfers.pushes.get_mut(&node)).map(change);
    }

    /// Records that the sender will push these blobs. Waits briefly for any that were already requested elsewhere.
    pub(super) async fn expect(&self, digests: &[Digest]) {
        self.update(|push| push.digests.extend(digests));
        let until = Instant::now() + PUSH_WAIT_MAX;
        let is_requested = || self.arrivals.transfers().requested.iter().any(|requested| has_any(requested, digests));
        while self.node.is_some() && Instant::now() < until && is_requested() {
            sleep(ARRIVAL_POLL_INTERVAL).await;
        }
    }

    /// Records that the sender will not push these blobs.
    pub(super) fn cancel_expected<'a>(&self, digests: impl Iterator<Item = &'a Digest>) {
        self.update(|push| digests.for_each(|digest| _ = push.digests.remove(digest)));
    }

    /// Records that the push has failed.
    pub(super) fn fail(&self) {
        self.update(|push| push.digests.clear());
    }
}

impl Drop for PushGuard<'_> {
    fn drop(&mut self) {
        self.update(|push| push.active_requests -= 1);
    }
}

impl std::fmt::Debug for Arrivals {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Arrivals").finish_non_exhaustive()
    }
}

impl Arrivals {
    pub(super) fn new(store: Arc<BlobStore>) -> Self {
        Self { store, transfers: Arc::default(), published: None }
    }

    pub(super) fn with_state(self, published: watch::Receiver<Published>) -> Self {
        Self { published: Some(published), ..self }
    }

    /// Locks the transfers, and drops idle pushes and ended claims.
    fn transfers(&self) -> MutexGuard<'_, IncomingTransfers> {
        let mut transfers = self.transfers.lock().unwrap_or_else(PoisonError::into_inner);
        transfers.pushes.retain(|_, push| push.is_active());
        transfers.planned.retain(|claim| Arc::strong_count(claim) > 1);
        transfers.requested.retain(|claim| Arc::strong_count(claim) > 1);
        transfers
    }

    /// Records that a request from `from` is being handled.
    pub(super) fn begin_push(&self, from: Option<BlobSender>) -> PushGuard<'_> {
        let node = from.map(|BlobSender { node, heard: received }| {
            let last_active = (Instant::now(), received.bytes());
            let push = IncomingPush { digests: DigestSet::default(), received, active_requests: 0, last_active };
            self.transfers().pushes.entry(node).or_insert(push).active_requests += 1;
            node
        });
        PushGuard { arrivals: self, node }
    }

    /// Records that this voter is about to obtain these blobs, so that its member waits for them.
    pub(super) fn claim_planned(&self, digests: &[Digest]) -> Claim {
        claim(&mut self.transfers().planned, digests)
    }

    /// Records that these blobs were requested from other nodes, so that a push waits for the response.
    pub(super) fn claim_requested(&self, digests: &[Digest]) -> Claim {
        claim(&mut self.transfers().requested, digests)
    }

    /// As [`Arrivals::claim_requested`], after removing the blobs that are present or being pushed from `digests`.
    pub(super) async fn request_unless_pushed(&self, digests: &mut Vec<Digest>) -> Claim {
        *digests = self.lacking(std::mem::take(digests)).await;
        let mut transfers = self.transfers();
        digests.retain(|digest| !transfers.pushes_any(&[*digest]));
        claim(&mut transfers.requested, digests)
    }

    /// Waits for those of these blobs that are being pushed. Returns the ones that are still missing. Cancel safe.
    pub(super) async fn wait_for_pushes(&self, digests: Vec<Digest>) -> Vec<Digest> {
        let left = self.wait(digests, |left| self.transfers().pushes_any(left), Duration::ZERO, |_| ()).await;
        // The sender is busy with something else, so no later call waits for this push.
        self.transfers()
            .pushes
            .values_mut()
            .filter(|push| has_any(&push.digests, &left))
            .for_each(|push| push.digests.clear());
        left
    }

    /// Waits for blobs, and returns the missing ones once none has been in transit for `grace`, or the transfer has
    /// stalled.
    async fn wait(
        &self,
        digests: Vec<Digest>,
        is_in_transit: impl Fn(&[Digest]) -> bool,
        grace: Duration,
        on_arrival: impl Fn(&[Digest]),
    ) -> Vec<Digest> {
        let mut left = self.lacking(digests).await;
        let (mut last_progress, mut last_in_transit) = (Instant::now(), Instant::now());
        while !left.is_empty() && last_progress.elapsed() < ARRIVAL_STALLED_MAX {
            if is_in_transit(&left) {
                last_in_transit = Instant::now();
            } else if last_in_transit.elapsed() >= grace {
                // Some may have arrived since the last check.
                return self.lacking(left).await;
            }

            sleep(ARRIVAL_POLL_INTERVAL).await;
            let still_missing = self.lacking(left.clone()).await;
            if still_missing.len() < left.len() {
                let missing: DigestSet = still_missing.iter().copied().collect();
                left.retain(|digest| !missing.contains(digest));
                on_arrival(&left);
                last_progress = Instant::now();
            }
            left = still_missing;
        }
        left
    }

    async fn lacking(&self, digests: Vec<Digest>) -> Vec<Digest> {
        if digests.is_empty() {
            return digests;
        }
        let (store, requested) = (Arc::clone(&self.store), digests.clone());
        spawn_blocking(move || store.lacking(&digests)).await.unwrap_or(requested)
    }
}

impl LocalVoter for Arrivals {
    fn committed(&self, set: &SetName, base: Digest, next: Digest) -> Option<SharedBytes> {
        let state = Arc::clone(&self.published.as_ref()?.borrow().state);
        super::deltas::committed(&state, set, base, next)
    }

    fn store(&self) -> &BlobStore {
        &self.store
    }

    fn is_receiving(&self, digests: &[Digest]) -> bool {
        let transfers = self.transfers();
        transfers.pushes_any(digests) || transfers.planned.iter().any(|planned| has_any(planned, digests))
    }

    fn bytes_pushed(&self) -> u64 {
        self.transfers().pushes.values().map(|push| push.received.bytes()).sum()
    }

    fn watch<'a>(&'a self, digests: Vec<Digest>, on_arrival: &'a (dyn Fn(&[Digest]) + Sync)) -> ArrivalFuture<'a> {
        Box::pin(async move {
            self.wait(digests, |left| self.is_receiving(left), VOTER_REQUEST_TIMEOUT, on_arrival).await;
        })
    }
}

fn has_any(set: &DigestSet, digests: &[Digest]) -> bool {
    !set.is_empty() && digests.iter().any(|digest| set.contains(digest))
}

fn claim(claims: &mut Claims, digests: &[Digest]) -> Claim {
    let claim = Arc::new(digests.iter().copied().collect());
    claims.push(Arc::clone(&claim));
    claim
}

#[cfg(test)]
mod tests {
    use leaseward_sync::digest_of;

    use super::*;

    fn arrivals() -> (tempfile::TempDir, Arrivals, [Digest; 2]) {
        let temp = tempfile::tempdir().unwrap();
        let arrivals = Arrivals::new(Arc::new(BlobStore::open(temp.path()).unwrap()));
        (temp, arrivals, [b"a", b"b"].map(|blob| digest_of(blob)))
    }

    fn begin_push(arrivals: &Arrivals, node: NodeId) -> PushGuard<'_> {
        arrivals.begin_push(Some(BlobSender { node, heard: BytesReceived::default() }))
    }

    /// Returns how many whole seconds the wait took.
    async fn seconds(wait: impl Future) -> u64 {
        let began = Instant::now();
        wait.await;
        began.elapsed().as_secs()
    }

    #[tokio::test(start_paused = true)]
    async fn pushed_blob_is_fetched_only_after_its_push_idles_fails_or_stalls() {
        let (_temp, arrivals, [a, b]) = arrivals();
        let busy = begin_push(&arrivals, 2);
        begin_push(&arrivals, 1).expect(&[a]).await;
        let mut requested = vec![a, b];
        arrivals.request_unless_pushed(&mut requested).await;
        assert_eq!(requested, [b]);
        assert_eq!(seconds(arrivals.wait_for_pushes(vec![a])).await, SENDER_IDLE_TIMEOUT.as_secs());
        busy.expect(&[a, b]).await;
        assert_eq!(seconds(arrivals.wait_for_pushes(vec![a])).await, ARRIVAL_STALLED_MAX.as_secs());
        assert!(!arrivals.is_receiving(&[a, b]), "a stalled push is not awaited again");
        busy.expect(&[a]).await;
        busy.fail();
        arrivals.begin_push(None).expect(&[a]).await;
        assert!(!arrivals.is_receiving(&[a]));
    }

    #[tokio::test(start_paused = true)]
    async fn member_waits_for_wanted_blobs_and_a_push_briefly_for_requested_ones() {
        let (_temp, arrivals, [a, b]) = arrivals();
        let (planned, _requested) = (arrivals.claim_planned(&[a, b]), arrivals.claim_requested(&[a]));
        assert_eq!(seconds(begin_push(&arrivals, 1).expect(&[b])).await, 0);
        assert_eq!(seconds(begin_push(&arrivals, 1).expect(&[a])).await, PUSH_WAIT_MAX.as_secs());
        assert_eq!(seconds(arrivals.watch(vec![a], &|_| ())).await, ARRIVAL_STALLED_MAX.as_secs());
        drop(planned);
        assert_eq!(seconds(arrivals.watch(vec![a], &|_| ())).await, 0, "the blob is not in transit");
    }
}
