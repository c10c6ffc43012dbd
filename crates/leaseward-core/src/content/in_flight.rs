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
    /// What came through the log.
    published: Option<watch::Receiver<Published>>,
}

#[derive(Default)]
struct IncomingTransfers {
    given: BTreeMap<NodeId, IncomingPush>,
    /// What this voter is going to have in one way or another.
    wanted: Claims,
    /// What it has asked for in questions that are not answered yet.
    asked: Claims,
}

/// Each counts until it is kept here alone.
type Claims = Vec<Claim>;

/// Blobs that this voter sees to, until it is dropped.
pub(super) type Claim = Arc<DigestSet>;

/// The blobs that another voter is pushing because this one reported them missing.
struct IncomingPush {
    digests: DigestSet,
    heard: BytesReceived,
    /// Its questions that wait for this voter.
    at_work: usize,
    /// When it was last known to be at it, and how many bytes were heard by then.
    stirred: (Instant, u64),
}

impl IncomingPush {
    fn goes_on(&mut self) -> bool {
        if self.at_work > 0 || self.heard.bytes() - self.stirred.1 >= GIVER_BYTES_MIN {
            self.stirred = (Instant::now(), self.heard.bytes());
        }
        self.stirred.0.elapsed() < GIVER_QUIET_MAX
    }
}

impl IncomingTransfers {
    fn gives_any(&self, digests: &[Digest]) -> bool {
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

    /// Leaves these to the giver, and waits a moment for those that others were asked for.
    pub(super) async fn expect(&self, digests: &[Digest]) {
        self.with(|given| given.digests.extend(digests));
        let until = Instant::now() + GIVER_WAITS_MAX;
        let is_asked = || self.of.coming().asked.iter().any(|asked| has_any(asked, digests));
        while self.node.is_some() && Instant::now() < until && is_asked() {
            sleep(ARRIVAL_LOOK_EACH).await;
        }
    }

    /// Notes that he is not going to give these.
    pub(super) fn expect_no_more<'a>(&self, digests: impl Iterator<Item = &'a Digest>) {
        self.with(|given| digests.for_each(|digest| _ = given.digests.remove(digest)));
    }

    /// Notes that he gives up.
    pub(super) fn ends(&self) {
        self.with(|given| given.digests.clear());
    }
}

impl Drop for PushGuard<'_> {
    fn drop(&mut self) {
        self.with(|given| given.at_work -= 1);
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

    /// Returns what is coming; of a giver that is quiet, nothing.
    fn coming(&self) -> MutexGuard<'_, IncomingTransfers> {
        let mut coming = self.coming.lock().unwrap_or_else(PoisonError::into_inner);
        coming.given.retain(|_, given| given.goes_on());
        coming.wanted.retain(|claim| Arc::strong_count(claim) > 1);
        coming.asked.retain(|claim| Arc::strong_count(claim) > 1);
        coming
    }

    /// Notes that somebody waits for this voter.
    pub(super) fn giving(&self, from: Option<BlobSender>) -> PushGuard<'_> {
        let node = from.map(|BlobSender { node, heard }| {
            let stirred = (Instant::now(), heard.bytes());
            let first = IncomingPush { digests: DigestSet::default(), heard, at_work: 0, stirred };
            self.coming().given.entry(node).or_insert(first).at_work += 1;
            node
        });
        PushGuard { of: self, node }
    }

    /// Notes that this voter is going to have these: its member waits for them.
    pub(super) fn want(&self, digests: &[Digest]) -> Claim {
        claim(&mut self.coming().wanted, digests)
    }

    /// Notes that others are asked for these: a giver waits for the answer.
    pub(super) fn ask(&self, digests: &[Digest]) -> Claim {
        claim(&mut self.coming().asked, digests)
    }

    /// As [`Arrivals::ask`], after taking from them what somebody gives, or has given.
    pub(super) async fn ask_unless_given(&self, digests: &mut Vec<Digest>) -> Claim {
        *digests = self.lacking(std::mem::take(digests)).await;
        let mut coming = self.coming();
        digests.retain(|digest| !coming.gives_any(&[*digest]));
        claim(&mut coming.asked, digests)
    }

    /// Waits for those of these blobs that are being given, and returns those that are not here then. Cancel safe.
    pub(super) async fn after_givers(&self, digests: Vec<Digest>) -> Vec<Digest> {
        let left = self.wait(digests, |left| self.coming().gives_any(left), Duration::ZERO, |_| ()).await;
        // He is at something else: nobody waits for him again.
        self.coming()
            .given
            .values_mut()
            .filter(|given| has_any(&given.digests, &left))
            .for_each(|given| given.digests.clear());
        left
    }

    /// Returns those that are not here when none of them was on its way for `grace`, or nothing comes of it.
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
                // They may have come just now.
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
        coming.gives_any(digests) || coming.wanted.iter().any(|wanted| has_any(wanted, digests))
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

    /// Returns after how many whole seconds it ended.
    async fn seconds(wait: impl Future) -> u64 {
        let began = Instant::now();
        wait.await;
        began.elapsed().as_secs()
    }

    #[tokio::test(start_paused = true)]
    async fn what_is_given_is_not_fetched_until_its_own_giver_is_quiet_or_fails_or_gives_something_else_for_long() {
        let (_temp, arrivals, [a, b]) = arrivals();
        let busy = giving(&arrivals, 2);
        giving(&arrivals, 1).expect(&[a]).await;
        let mut asked = vec![a, b];
        arrivals.ask_unless_given(&mut asked).await;
        assert_eq!(asked, [b]);
        assert_eq!(seconds(arrivals.after_givers(vec![a])).await, GIVER_QUIET_MAX.as_secs());
        busy.expect(&[a, b]).await;
        assert_eq!(seconds(arrivals.after_givers(vec![a])).await, ARRIVAL_STALLED_MAX.as_secs());
        assert!(!arrivals.brings(&[a, b]), "nobody waits for that giver again");
        busy.expect(&[a]).await;
        busy.ends();
        arrivals.giving(None).expect(&[a]).await;
        assert!(!arrivals.brings(&[a]));
    }

    #[tokio::test(start_paused = true)]
    async fn a_member_waits_for_what_its_voter_wants_and_a_giver_for_a_moment_for_what_was_asked() {
        let (_temp, arrivals, [a, b]) = arrivals();
        let (wanted, _asked) = (arrivals.want(&[a, b]), arrivals.ask(&[a]));
        assert_eq!(seconds(giving(&arrivals, 1).expect(&[b])).await, 0);
        assert_eq!(seconds(giving(&arrivals, 1).expect(&[a])).await, GIVER_WAITS_MAX.as_secs());
        assert_eq!(seconds(arrivals.watch(vec![a], &|_| ())).await, ARRIVAL_STALLED_MAX.as_secs());
        drop(wanted);
        assert_eq!(seconds(arrivals.watch(vec![a], &|_| ())).await, 0, "nobody brings it");
    }
}
