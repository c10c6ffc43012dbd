//! What is on its way to this voter, so that nothing crosses its cable twice.
//!
//! A quorum does not wait for a slow voter. That one learns of a version while it is still being given it, and so does its member: all three
//! would bring the same blobs.
//! Must stay true: this saves bytes and proves nothing; the store alone says what is here. Whoever waits goes on without it when the
//! giver is quiet for [`GIVER_QUIET_MAX`], or nothing that he waits for came for [`ARRIVAL_STALLED_MAX`].

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use leaseward_raft::net::BytesHeard;
use leaseward_state::config::Digest;
use leaseward_sync::{BlobStore, DigestSet};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};

use crate::limits::{ARRIVAL_LOOK_EACH, ARRIVAL_STALLED_MAX, GIVER_BYTES_MIN, GIVER_QUIET_MAX, VOTER_ASKS_WITHIN};

/// A voter's store, and what is on its way into it. Clones share it.
#[derive(Clone)]
pub struct Arrivals {
    store: Arc<BlobStore>,
    /// What other nodes send on their connections for content. A question of megabytes is a long silence to whoever only answers it.
    heard: BytesHeard,
    coming: Arc<Mutex<Coming>>,
}

struct Coming {
    /// What another voter was told is missing, and so gives.
    given: DigestSet,
    /// What this one has asked for.
    fetched: DigestSet,
    /// Questions of givers that wait for this voter.
    at_work: usize,
    /// When a giver was last known to be at it, and how many bytes were heard by then.
    stirred: (Instant, u64),
}

/// A giver waits for this voter, until it is dropped.
pub(super) struct AtWork<'a>(&'a Arrivals);

impl Drop for AtWork<'_> {
    fn drop(&mut self) {
        self.0.coming().at_work -= 1;
    }
}

/// Blobs that this voter fetches, until it is dropped.
pub(super) struct Claim<'a> {
    of: &'a Arrivals,
    pub(super) digests: Vec<Digest>,
}

impl Drop for Claim<'_> {
    fn drop(&mut self) {
        take_out(&mut self.of.coming().fetched, &self.digests);
    }
}

impl std::fmt::Debug for Arrivals {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Arrivals").finish_non_exhaustive()
    }
}

impl Arrivals {
    pub(super) fn new(store: Arc<BlobStore>, heard: BytesHeard) -> Self {
        let (given, fetched) = Default::default();
        let coming = Coming { given, fetched, at_work: 0, stirred: (Instant::now(), 0) };
        Self { store, heard, coming: Arc::new(Mutex::new(coming)) }
    }

    pub(crate) fn store(&self) -> &BlobStore {
        &self.store
    }

    /// Returns what is coming; of a giver that is quiet, nothing.
    fn coming(&self) -> MutexGuard<'_, Coming> {
        let mut coming = self.coming.lock().unwrap_or_else(PoisonError::into_inner);
        let ((at, bytes), heard) = (coming.stirred, self.heard.bytes());
        if coming.at_work > 0 || heard - bytes >= GIVER_BYTES_MIN {
            coming.stirred = (Instant::now(), heard);
        } else if at.elapsed() >= GIVER_QUIET_MAX {
            coming.given = DigestSet::default();
        }
        coming
    }

    /// Notes that a giver waits for this voter: it is not quiet.
    pub(super) fn at_work(&self) -> AtWork<'_> {
        self.coming().at_work += 1;
        AtWork(self)
    }

    /// Leaves these to a giver who asks which of them are missing. Waits for those that are being fetched, for less long than he does.
    pub(super) async fn expect(&self, digests: &[Digest]) {
        let until = Instant::now() + ARRIVAL_STALLED_MAX;
        loop {
            {
                let mut coming = self.coming();
                if until <= Instant::now() || !has_any(&coming.fetched, digests) {
                    return coming.given.extend(digests);
                }
            }
            sleep(ARRIVAL_LOOK_EACH).await;
        }
    }

    /// Notes that nobody is going to give these.
    pub(super) fn expect_no_more<'a>(&self, digests: impl IntoIterator<Item = &'a Digest>) {
        take_out(&mut self.coming().given, digests);
    }

    /// Leaves to this voter those of these blobs that nobody gives it, and returns the others besides.
    pub(super) fn claim(&self, digests: Vec<Digest>) -> (Claim<'_>, Vec<Digest>) {
        let mut coming = self.coming();
        let (given, digests): (Vec<_>, Vec<_>) = digests.into_iter().partition(|digest| coming.given.contains(digest));
        coming.fetched.extend(&digests);
        (Claim { of: self, digests }, given)
    }

    /// Waits for those of these blobs that are being given, and leaves to this voter what is not here then. Cancel safe.
    pub(super) async fn claim_rest(&self, digests: Vec<Digest>) -> Claim<'_> {
        let is_given = |left: &[Digest]| has_any(&self.coming().given, left);
        let left = self.wait(digests, is_given, Duration::ZERO, |_| ()).await;
        self.expect_no_more(&left);
        self.claim(left).0
    }

    /// Returns whether one of these is given or fetched.
    pub(crate) fn brings(&self, digests: &[Digest]) -> bool {
        let coming = self.coming();
        has_any(&coming.given, digests) || has_any(&coming.fetched, digests)
    }

    /// Waits for as long as this voter gets these blobs, or may be about to ask for them. `came` hears of each that was not here at first.
    /// Cancel safe.
    pub(crate) async fn watch(&self, digests: Vec<Digest>, came: impl Fn(&[Digest])) {
        self.wait(digests, |left| self.brings(left), VOTER_ASKS_WITHIN, came).await;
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

fn has_any(set: &DigestSet, digests: &[Digest]) -> bool {
    !set.is_empty() && digests.iter().any(|digest| set.contains(digest))
}

fn take_out<'a>(set: &mut DigestSet, digests: impl IntoIterator<Item = &'a Digest>) {
    for digest in digests {
        set.remove(digest);
    }
    if set.is_empty() {
        set.shrink_to_fit();
    }
}

#[cfg(test)]
mod tests {
    use leaseward_sync::digest_of;
    use tokio::time::timeout;

    use super::*;

    fn arrivals() -> (tempfile::TempDir, Arrivals, [Digest; 2]) {
        let temp = tempfile::tempdir().unwrap();
        let arrivals = Arrivals::new(Arc::new(BlobStore::open(temp.path()).unwrap()), BytesHeard::default());
        (temp, arrivals, [b"a", b"b"].map(|blob| digest_of(blob)))
    }

    /// Returns after how many whole seconds it ended.
    async fn seconds(wait: impl Future) -> u64 {
        let began = Instant::now();
        wait.await;
        began.elapsed().as_secs()
    }

    #[tokio::test(start_paused = true)]
    async fn what_is_given_is_not_fetched_until_its_giver_is_quiet_or_gives_something_else_for_long() {
        let (_temp, arrivals, [a, b]) = arrivals();
        let expect = async || {
            let _asked = arrivals.at_work();
            arrivals.expect(&[a]).await;
        };
        expect().await;
        let (claim, given) = arrivals.claim(vec![a, b]);
        assert_eq!((&claim.digests[..], &given[..]), (&[b][..], &[a][..]));
        assert_eq!(seconds(arrivals.claim_rest(given)).await, GIVER_QUIET_MAX.as_secs());
        expect().await;
        let _busy = arrivals.at_work();
        assert_eq!(seconds(arrivals.claim_rest(vec![a])).await, ARRIVAL_STALLED_MAX.as_secs());
        assert!(!arrivals.brings(&[a]), "nobody waits for that giver again");
        expect().await;
        arrivals.store.put(a, b"a").unwrap();
        assert_eq!(arrivals.claim_rest(vec![a]).await.digests, []);
    }

    #[tokio::test(start_paused = true)]
    async fn a_giver_and_a_member_wait_for_what_is_fetched_within_a_bound() {
        let (_temp, arrivals, [a, b]) = arrivals();
        let (claim, _) = arrivals.claim(vec![a]);
        assert!(timeout(Duration::ZERO, arrivals.expect(&[b])).await.is_ok());
        assert_eq!(seconds(arrivals.expect(&[a])).await, ARRIVAL_STALLED_MAX.as_secs());
        assert_eq!(seconds(arrivals.watch(vec![a], |_| ())).await, ARRIVAL_STALLED_MAX.as_secs());
        drop(claim);
        assert_eq!(seconds(arrivals.watch(vec![a], |_| ())).await, 0, "nobody brings it");
    }
}
