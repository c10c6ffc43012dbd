//! Serves deltas to members that change versions: the committed delta, or one computed on demand.
//!
//! Invariant: memory holds one delta in progress and a few cached ones. A member that gets no delta fetches blobs.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use leaseward_os::spawn_blocking;
use leaseward_raft::Published;
use leaseward_state::config::Digest;
use leaseward_state::config::delta::SharedBytes;
use leaseward_state::{SetName, State};
use leaseward_sync::format::delta::{
    Delta, Form, {self},
};
use leaseward_sync::limits::DELTA_SENT_BYTES_MAX;
use leaseward_sync::{BlobStore, EncodedManifest};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::timeout;
use tracing::debug;

/// A member may learn of a version a moment before this voter does.
const VERSION_WAIT_MAX: Duration = Duration::from_secs(1);

/// The number of computed deltas to cache. Members that were offline request the same ones in turn.
const CACHED_MAX: usize = 4;

type CachedDelta = ((Digest, Digest), Option<SharedBytes>);

/// Computes and caches deltas.
pub(super) struct Deltas {
    permits: Arc<Semaphore>,
    cache: Mutex<VecDeque<CachedDelta>>,
}

impl Default for Deltas {
    fn default() -> Self {
        Self { permits: Arc::new(Semaphore::new(1)), cache: Mutex::default() }
    }
}

impl Deltas {
    /// Waits for the permit to hold a delta in memory. Only one task has it at a time.
    pub(super) async fn permit(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.permits).acquire_owned().await.ok()
    }

    pub(super) async fn find(
        self: &Arc<Self>,
        store: &Arc<BlobStore>,
        mut published: watch::Receiver<Published>,
        set: &SetName,
        base: Digest,
        next: Digest,
    ) -> Option<SharedBytes> {
        let committed_here = published.wait_for(|published| {
            let set = published.state.set(set);
            set.is_some_and(|set| set.versions.values().any(|version| version.manifest == next))
        });
        let state = Arc::clone(&timeout(VERSION_WAIT_MAX, committed_here).await.ok()?.ok()?.state);
        if let Some(delta) = committed(&state, set, base, next) {
            return Some(delta);
        }

        // A delta from the empty tree is no better than the blobs themselves.
        if base == leaseward_sync::empty_tree() {
            return None;
        }

        let cached = || {
            self.cache().iter().find(|(manifests, _)| *manifests == (base, next)).map(|(_, computed)| computed.clone())
        };
        if let Some(computed) = cached() {
            return computed;
        }

        // The previous holder of the permit may have computed the same delta, so check the cache again.
        let permit = self.permit().await?;
        if let Some(computed) = cached() {
            return computed;
        }

        let (deltas, store) = (Arc::clone(self), Arc::clone(store));
        // The task continues if the request is cancelled, so the next request finds the result.
        let computed = spawn_blocking(move || {
            let _permit = permit;
            // A failure is not cached, because the blobs may still be in transit.
            let computed = compute(&store, base, next).map(|computed| computed.map(SharedBytes::from));
            computed.inspect(|computed| deltas.insert((base, next), computed.clone()))
        });
        computed.await.ok()?.inspect_err(|error| debug!(%set, %error, "failed to compute a delta for a member")).ok()?
    }

    /// Caches the delta between two manifests, or the fact that there is none.
    pub(super) fn insert(&self, manifests: (Digest, Digest), delta: Option<SharedBytes>) {
        let mut cache = self.cache();
        cache.push_back((manifests, delta));
        if cache.len() > CACHED_MAX {
            cache.pop_front();
        }
    }

    fn cache(&self) -> std::sync::MutexGuard<'_, VecDeque<CachedDelta>> {
        self.cache.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the delta between two manifests of a set, if a log entry carried it.
pub(crate) fn committed(state: &State, set: &SetName, base: Digest, next: Digest) -> Option<SharedBytes> {
    let versions = state.set(set)?.versions.values().filter(|version| version.manifest == next);
    let mut inline = versions.filter_map(|version| Some(&version.delta.as_ref()?.bytes));
    inline.find(|bytes| Delta::open(bytes.as_slice()).is_ok_and(|delta| delta.base() == base)).cloned()
}

fn compute(store: &BlobStore, base: Digest, next: Digest) -> leaseward_sync::Result<Option<Vec<u8>>> {
    let base = EncodedManifest::read_named(store.get(base)?, base, None)?;
    let next = EncodedManifest::read_named(store.get(next)?, next, Some(&base))?;
    delta::encode(Form::SomeParts, &base, &next, &|chunk| store.get(chunk.digest), DELTA_SENT_BYTES_MAX)
}
