//! Serves deltas to members that change versions: the committed delta, or one computed on demand.
//!
//! Invariant: memory holds one delta in progress and a few cached ones. A member that gets no delta fetches blobs.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use leaseward_os::internal::spawn_blocking;
use leaseward_raft::consensus::state_machine::Published;
use leaseward_state::config::Digest;
use leaseward_state::config::delta::SharedBytes;
use leaseward_state::{SetName, State};
use leaseward_sync::format::delta::{self, Delta, Form};
use leaseward_sync::limits::DELTA_SENT_BYTES_MAX;
use leaseward_sync::{BlobStore, EncodedManifest};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::timeout;
use tracing::debug;

/// A member may learn of a version a moment before this voter does.
const KNOWN_WITHIN: Duration = Duration::from_secs(1);

/// The number of computed deltas to cache. Members that were offline request the same ones in turn.
const MADE_KEPT: usize = 4;

type CachedDelta = ((Digest, Digest), Option<SharedBytes>);

/// Computes and caches deltas.
pub(super) struct Deltas {
    turns: Arc<Semaphore>,
    made: Mutex<VecDeque<CachedDelta>>,
}

impl Default for Deltas {
    fn default() -> Self {
        Self { turns: Arc::new(Semaphore::new(1)), made: Mutex::default() }
    }
}

impl Deltas {
    /// Waits for the permit to hold a delta in memory. Only one task has it at a time.
    pub(super) async fn turn(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.turns).acquire_owned().await.ok()
    }

    pub(super) async fn find(
        self: &Arc<Self>,
        store: &Arc<BlobStore>,
        mut published: watch::Receiver<Published>,
        set: &SetName,
        base: Digest,
        next: Digest,
    ) -> Option<SharedBytes> {
        let known = published.wait_for(|published| {
            let set = published.state.set(set);
            set.is_some_and(|set| set.versions.values().any(|version| version.manifest == next))
        });
        let state = Arc::clone(&timeout(KNOWN_WITHIN, known).await.ok()?.ok()?.state);
        if let Some(delta) = committed(&state, set, base, next) {
            return Some(delta);
        }
        // A delta from the empty tree is no better than the blobs themselves.
        if base == leaseward_sync::empty_tree() {
            return None;
        }
        let remembered = || self.made().iter().find(|(names, _)| *names == (base, next)).map(|(_, made)| made.clone());
        if let Some(made) = remembered() {
            return made;
        }
        let turn = self.turn().await?;
        if let Some(made) = remembered() {
            return made;
        }
        let (deltas, store, form) = (Arc::clone(self), Arc::clone(store), Form::beside_log_at(state.feature_level()));
        // The task continues if the request is cancelled, so the next request finds the result.
        let made = spawn_blocking(move || {
            let _turn = turn;
            // A failure is not cached, because the blobs may still be in transit.
            let made = make(&store, form, base, next).map(|made| made.map(SharedBytes::from));
            made.inspect(|made| deltas.remember((base, next), made.clone()))
        });
        made.await.ok()?.inspect_err(|error| debug!(%set, %error, "failed to compute a delta for a member")).ok()?
    }

    /// Caches the delta between two manifests, or the fact that there is none.
    pub(super) fn remember(&self, names: (Digest, Digest), delta: Option<SharedBytes>) {
        let mut kept = self.made();
        kept.push_back((names, delta));
        if kept.len() > MADE_KEPT {
            kept.pop_front();
        }
    }

    fn made(&self) -> std::sync::MutexGuard<'_, VecDeque<CachedDelta>> {
        self.made.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the delta between two manifests of a set, if a log entry carried it.
pub(crate) fn committed(state: &State, set: &SetName, base: Digest, next: Digest) -> Option<SharedBytes> {
    let versions = state.set(set)?.versions.values().filter(|version| version.manifest == next);
    let mut inline = versions.filter_map(|version| Some(&version.delta.as_ref()?.bytes));
    inline.find(|bytes| Delta::open(bytes.as_slice()).is_ok_and(|delta| delta.base() == base)).cloned()
}

fn make(store: &BlobStore, form: Form, base: Digest, next: Digest) -> leaseward_sync::Result<Option<Vec<u8>>> {
    let base = EncodedManifest::read_named(store.get(base)?, base, None)?;
    let next = EncodedManifest::read_named(store.get(next)?, next, Some(&base))?;
    delta::encode(form, &base, &next, &|chunk| store.get(chunk.digest), DELTA_SENT_BYTES_MAX)
}
