//! Tracks blobs in transit to this voter, to avoid duplicate transfers.
//!
//! A quorum does not wait for a slow voter, so that voter and its member can learn of a version while another voter is
//! still pushing it. All three would otherwise transfer the same blobs.
//!
//! Invariants:
//! - This only saves bandwidth. The store alone determines which blobs are present.
//! - A waiter gives up when the sender is idle for [`GIVER_QUIET_MAX`], or no awaited blob arrives for
//!   [`ARRIVAL_STALLED_MAX`].
//!
//! Concurrent pushes of the same blobs from two voters are not deduplicated.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use leaseward_raft::consensus::state_machine::Published;
use leaseward_raft::net::BytesReceived;
use leaseward_raft::{BlobSender, NodeId};
use leaseward_state::SetName;
use leaseward_state::config::Digest;
use leaseward_state::config::delta::SharedBytes;
use leaseward_sync::member::Waiting;
use leaseward_sync::{BlobStore, DigestSet};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::threads::spawn_blocking;
use crate::fetch::LocalVoter;
use crate::limits::{
    ARRIVAL_LOOK_EACH, ARRIVAL_STALLED_MAX, GIVER_BYTES_MIN, GIVER_QUIET_MAX, GIVER_WAITS_MAX, VOTER_ASKS_WITHIN,
};

/// A voter's blob store and its incoming transfers, from [`crate::QuorumContent::arrivals`]. Clones share state.
#[derive(Clone)]
pub struct Arrivals {
    store: Arc<BlobStore>,
    coming: Arc<Mutex<IncomingTransfers>>,
    /// The replicated state, which holds the deltas that came through the log.
    published: Option<watch::Receiver<Published>>,
}

#[derive(Default)]
struct IncomingTransfers {
    given: BTreeMap<NodeId, IncomingPush>,
    /// The blobs that this voter is about to obtain, from any source.
    wanted: Claims,
    /// The blobs that this voter has requested, and is still waiting for.
    asked: Claims,
}

/// A claim counts for as long as it has a reference outside this list.
type Claims = Vec<Claim>;

/// A set of blobs that this voter is obtaining. Dropping it ends the claim.
pub(super) type Claim = Arc<DigestSet>;

/// The blobs that another voter is pushing because this one reported them missing.
struct IncomingPush {
    digests: DigestSet,
    heard: BytesReceived,
    /// The number of the sender's requests that this voter is handling.
    active_requests: usize,
    /// When the sender was last active, and how many bytes it had sent by then.
    last_active: (Instant, u64),
}

impl IncomingPush {
    fn goes_on(&mut self) -> bool {
        if self.active_requests > 0 || self.heard.bytes() - self.last_active.1 >= GIVER_BYTES_MIN {
            self.last_active = (Instant::now(), self.heard.bytes());
        }
        self.last_active.0.elapsed() < GIVER_QUIET_MAX
    }
}

impl IncomingTransfers {
    fn pushes_any(&self, digests: &[Digest]) -> bool {
        self.given.values().any(|given| has_any(&given.digests, digests))
    }
}

/// Marks a pushing voter as active while its request is handled. Has no effect for clients.
pub(super) struct PushGuard<'a> {
    of: &'a Arrivals,
    node: Option<NodeId>,
}

impl PushGuard<'_> {
    fn with(&self, change: impl FnOnce(&mut IncomingPush)) {
        let mut coming = self.of.coming();
        self.node.and_then(|node| coming.given.get_mut(&node)).map(change);
    }

    /// Records that the sender will push these blobs. Waits briefly for any that were already requested elsewhere.
    pub(super) async fn expect(&self, digests: &[Digest]) {
        self.with(|given| given.digests.extend(digests));
        let until = Instant::now() + GIVER_WAITS_MAX;
        let is_asked = || self.of.coming().asked.iter().any(|asked| has_any(asked, digests));
        while self.node.is_some() && Instant::now() < until && is_asked() {
            sleep(ARRIVAL_LOOK_EACH).await;
        }
    }

    /// Records that the sender will not push these blobs.
    pub(super) fn expect_no_more<'a>(&self, digests: impl Iterator<Item = &'a Digest>) {
        self.with(|given| digests.for_each(|digest| _ = given.digests.remove(digest)));
    }

    /// Records that the push has failed.
    pub(super) fn ends(&self) {
        self.with(|given| given.digests.clear());
    }
}

impl Drop for PushGuard<'_> {
    fn drop(&mut self) {
        self.with(|given| given.active_requests -= 1);
    }
}

impl std::fmt::Debug for Arrivals {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Arrivals").finish_non_exhaustive()
    }
}

impl Arrivals {
    pub(super) fn new(store: Arc<BlobStore>) -> Self {
        Self { store, coming: Arc::default(), published: None }
    }

    pub(super) fn and_log(self, published: watch::Receiver<Published>) -> Self {
        Self { published: Some(published), ..self }
    }

    /// Locks the transfers, and drops idle pushes and ended claims.
    fn coming(&self) -> MutexGuard<'_, IncomingTransfers> {
        let mut coming = self.coming.lock().unwrap_or_else(PoisonError::into_inner);
        coming.given.retain(|_, given| given.goes_on());
        coming.wanted.retain(|claim| Arc::strong_count(claim) > 1);
        coming.asked.retain(|claim| Arc::strong_count(claim) > 1);
        coming
    }

    /// Records that a request from `from` is being handled.
    pub(super) fn giving(&self, from: Option<BlobSender>) -> PushGuard<'_> {
        let node = from.map(|BlobSender { node, heard }| {
            let last_active = (Instant::now(), heard.bytes());
            let first = IncomingPush { digests: DigestSet::default(), heard, active_requests: 0, last_active };
            self.coming().given.entry(node).or_insert(first).active_requests += 1;
            node
        });
        PushGuard { of: self, node }
    }

    /// Records that this voter is about to obtain these blobs, so that its member waits for them.
    pub(super) fn want(&self, digests: &[Digest]) -> Claim {
        claim(&mut self.coming().wanted, digests)
    }

    /// Records that these blobs were requested from other nodes, so that a push waits for the response.
    pub(super) fn ask(&self, digests: &[Digest]) -> Claim {
        claim(&mut self.coming().asked, digests)
    }

    /// As [`Arrivals::ask`], after removing the blobs that are present or being pushed from `digests`.
    pub(super) async fn request_unless_pushed(&self, digests: &mut Vec<Digest>) -> Claim {
        *digests = self.lacking(std::mem::take(digests)).await;
        let mut coming = self.coming();
        digests.retain(|digest| !coming.pushes_any(&[*digest]));
        claim(&mut coming.asked, digests)
    }

    /// Waits for those of these blobs that are being pushed. Returns the ones that are still missing. Cancel safe.
    pub(super) async fn wait_for_pushes(&self, digests: Vec<Digest>) -> Vec<Digest> {
        let left = self.wait(digests, |left| self.coming().pushes_any(left), Duration::ZERO, |_| ()).await;
        // The sender is busy with something else, so no later call waits for this push.
        self.coming()
            .given
            .values_mut()
            .filter(|given| has_any(&given.digests, &left))
            .for_each(|given| given.digests.clear());
        left
    }

    /// Waits for blobs, and returns the missing ones once none has been in transit for `grace`, or the transfer has
    /// stalled.
    async fn wait(
        &self,
        digests: Vec<Digest>,
        is_coming: impl Fn(&[Digest]) -> bool,
        grace: Duration,
        came: impl Fn(&[Digest]),
    ) -> Vec<Digest> {
        let mut left = self.lacking(digests).await;
        let (mut moved, mut was_coming) = (Instant::now(), Instant::now());
        while !left.is_empty() && moved.elapsed() < ARRIVAL_STALLED_MAX {
            if is_coming(&left) {
                was_coming = Instant::now();
            } else if was_coming.elapsed() >= grace {
                // Some may have arrived since the last check.
                return self.lacking(left).await;
            }
            sleep(ARRIVAL_LOOK_EACH).await;
            let still = self.lacking(left.clone()).await;
            if still.len() < left.len() {
                let lacking: DigestSet = still.iter().copied().collect();
                left.retain(|digest| !lacking.contains(digest));
                came(&left);
                moved = Instant::now();
            }
            left = still;
        }
        left
    }

    async fn lacking(&self, digests: Vec<Digest>) -> Vec<Digest> {
        if digests.is_empty() {
            return digests;
        }
        let (store, all) = (Arc::clone(&self.store), digests.clone());
        spawn_blocking(move || store.lacking(&digests)).await.unwrap_or(all)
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

    fn brings(&self, digests: &[Digest]) -> bool {
        let coming = self.coming();
        coming.pushes_any(digests) || coming.wanted.iter().any(|wanted| has_any(wanted, digests))
    }

    fn watch<'a>(&'a self, digests: Vec<Digest>, came: &'a (dyn Fn(&[Digest]) + Sync)) -> Waiting<'a> {
        Box::pin(async move {
            self.wait(digests, |left| self.brings(left), VOTER_ASKS_WITHIN, came).await;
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

    fn giving(arrivals: &Arrivals, node: NodeId) -> PushGuard<'_> {
        arrivals.giving(Some(BlobSender { node, heard: BytesReceived::default() }))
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
        let busy = giving(&arrivals, 2);
        giving(&arrivals, 1).expect(&[a]).await;
        let mut asked = vec![a, b];
        arrivals.request_unless_pushed(&mut asked).await;
        assert_eq!(asked, [b]);
        assert_eq!(seconds(arrivals.wait_for_pushes(vec![a])).await, GIVER_QUIET_MAX.as_secs());
        busy.expect(&[a, b]).await;
        assert_eq!(seconds(arrivals.wait_for_pushes(vec![a])).await, ARRIVAL_STALLED_MAX.as_secs());
        assert!(!arrivals.brings(&[a, b]), "nobody waits for that giver again");
        busy.expect(&[a]).await;
        busy.ends();
        arrivals.giving(None).expect(&[a]).await;
        assert!(!arrivals.brings(&[a]));
    }

    #[tokio::test(start_paused = true)]
    async fn member_waits_for_wanted_blobs_and_a_push_briefly_for_requested_ones() {
        let (_temp, arrivals, [a, b]) = arrivals();
        let (wanted, _asked) = (arrivals.want(&[a, b]), arrivals.ask(&[a]));
        assert_eq!(seconds(giving(&arrivals, 1).expect(&[b])).await, 0);
        assert_eq!(seconds(giving(&arrivals, 1).expect(&[a])).await, GIVER_WAITS_MAX.as_secs());
        assert_eq!(seconds(arrivals.watch(vec![a], &|_| ())).await, ARRIVAL_STALLED_MAX.as_secs());
        drop(wanted);
        assert_eq!(seconds(arrivals.watch(vec![a], &|_| ())).await, 0, "nobody brings it");
    }
}
