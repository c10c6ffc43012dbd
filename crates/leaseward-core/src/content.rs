//! Stores config content on voters, and replicates it before a version may reference it.
//!
//! Invariant: for every blob of a committed manifest, a quorum of voters durably holds either the blob or the means to
//! rebuild it: the log entry with the version's delta, and the base version's blobs. Published content therefore
//! travels in its log entry or reaches a quorum first. This is checked again before the commit, for every entry point.
//! With a leasing database, a table takes the place of the quorum: see `durable_store`.

mod catch_up;
mod delta_commit;
mod deltas;
mod disk_full;
mod durable_store;
pub(crate) mod exposure;
mod forward;
mod gc_pins;
mod in_flight;
mod lost;
mod publication;
mod quorum;
mod read_through;
mod ready;
mod recent;
pub(crate) mod shared;
mod threads;
mod timeouts;

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use leaseward_os::TaskSet;
use leaseward_raft::net::wire::RpcResponse;
use leaseward_raft::{BlobSender, Blobs, BoxedFuture, Frames, NodeId, Published, Replica};
use leaseward_state::config::Digest;
use leaseward_state::config::delta::SharedBytes;
use leaseward_state::{Code, SetName, State};
use leaseward_sync::format::delta::Delta;
use leaseward_sync::limits::{FRAMES_BYTES_MAX, FRAMES_PER_REQUEST_MAX};
use leaseward_sync::{BlobStore, DigestSet, EncodedManifest};
use tokio::sync::{Notify, watch};
use tracing::warn;

use self::delta_commit::DurableRevision;
use self::deltas::Deltas;
use self::disk_full::DiskFullBackoff;
use self::durable_store::DurableStore;
use self::forward::Backlogs;
use self::gc_pins::GcPins;
use self::publication::Prepared;
use self::quorum::OutgoingTransfers;
use self::recent::ManifestCache;
use self::threads::spawn_blocking;
use self::timeouts::FetchTimeout;
use crate::error::{Error, Result};
use crate::limits::{BLOB_PIN_DURATION, CONCURRENT_TRANSFERS_MAX, DELTA_APPLY_TIMEOUT, DELTA_POLL_INTERVAL};

pub use self::in_flight::Arrivals;
pub use self::ready::PreparedVersion;
pub(crate) use self::ready::apply_delta;

/// The timeout of a blob request to a peer. A slow disk may have to sync many blobs.
const PEER_TIMEOUT: Duration = Duration::from_secs(30);

/// Serves the blob requests of peers and clients from this node's store.
pub(crate) struct LocalBlobs {
    store: Arc<BlobStore>,
    pins: Arc<GcPins>,
    deltas: Arc<Deltas>,
    arrivals: Arrivals,
    published: watch::Receiver<Published>,
    demand: Arc<Notify>,
}

impl Blobs for LocalBlobs {
    fn missing<'a>(&'a self, from: Option<BlobSender>, digests: &'a [Digest]) -> BoxedFuture<'a, Vec<Digest>> {
        let (store, digests) = (Arc::clone(&self.store), digests.to_vec());
        // Pin before the lookup, so that a blob that is reported present cannot be collected.
        self.pins.pin(&digests);
        Box::pin(async move {
            let (requested, push) = (digests.clone(), self.arrivals.begin_push(from));
            // Register the push before the lookup too, so that this voter no longer fetches these blobs itself.
            push.expect(&requested).await;
            let find_missing = move || store.settle().map(|()| store.missing(&digests));
            let Ok(Ok(missing)) = spawn_blocking(find_missing).await else { return requested };
            let incoming: DigestSet = missing.iter().copied().collect();
            push.cancel_expected(requested.iter().filter(|digest| !incoming.contains(digest)));
            missing
        })
    }

    fn get(&self, digest: Digest) -> BoxedFuture<'_, Option<Vec<u8>>> {
        let store = Arc::clone(&self.store);
        Box::pin(async move {
            match spawn_blocking(move || store.get(digest)).await {
                Ok(Ok(bytes)) => Some(bytes),
                Ok(Err(error)) => {
                    if error.code() != Code::ContentMissing {
                        warn!(%digest, %error, "failed to read a blob");
                    }
                    self.demand.notify_one();
                    None
                }
                Err(_) => None,
            }
        })
    }

    fn put(&self, blobs: Vec<(Digest, Vec<u8>)>) -> BoxedFuture<'_, Result<(), (String, String)>> {
        let store = Arc::clone(&self.store);
        self.pins.pin(blobs.iter().map(|(digest, _)| digest));
        Box::pin(async move { blob_result(spawn_blocking(move || store.put_many(&blobs)).await) })
    }

    fn frames<'a>(&'a self, digests: &'a [Digest]) -> BoxedFuture<'a, (Frames, Vec<Digest>)> {
        let (store, digests) = (Arc::clone(&self.store), digests.to_vec());
        Box::pin(async move {
            let requested = digests.clone();
            let (frames, missing) =
                spawn_blocking(move || read_frames(&store, &digests)).await.unwrap_or((Vec::new(), requested));
            if !missing.is_empty() {
                self.demand.notify_one();
            }
            (frames, missing)
        })
    }

    fn put_frames(&self, from: Option<BlobSender>, frames: Frames) -> BoxedFuture<'_, Result<(), (String, String)>> {
        let store = Arc::clone(&self.store);
        self.pins.pin(frames.iter().map(|(digest, _)| digest));
        Box::pin(async move {
            let push = self.arrivals.begin_push(from);
            blob_result(spawn_blocking(move || store.put_checked(&frames)).await).inspect_err(|_| push.fail())
        })
    }

    fn put_delta(&self, from: Option<BlobSender>, delta: SharedBytes) -> BoxedFuture<'_, Result<(), (String, String)>> {
        let store = Arc::clone(&self.store);
        Box::pin(async move {
            let _push = self.arrivals.begin_push(from);
            let permit = self.deltas.permit().await;
            let deltas = Arc::clone(&self.deltas);
            let apply = move || {
                // The permit moves into the task, which continues even if the request is cancelled.
                let _permit = permit;
                let opened = Delta::open(delta.as_slice())?;
                apply_delta(&store, delta.as_slice(), opened.next())?;
                deltas.insert((opened.base(), opened.next()), Some(delta.clone()));
                Ok(())
            };
            blob_result(spawn_blocking(apply).await)
        })
    }

    fn delta<'a>(&'a self, set: &'a SetName, base: Digest, next: Digest) -> BoxedFuture<'a, Option<SharedBytes>> {
        Box::pin(async move {
            let delta = self.deltas.find(&self.store, self.published.clone(), set, base, next).await;
            if delta.is_none() {
                self.demand.notify_one();
            }
            delta
        })
    }
}

/// Returns the first blobs that fit in one response, and the digests of the missing blobs.
fn read_frames(store: &BlobStore, digests: &[Digest]) -> (Frames, Vec<Digest>) {
    let (mut frames, mut missing, mut bytes) = (Vec::new(), Vec::new(), 0);
    for digest in digests {
        match store.get_frame(*digest) {
            Ok(frame) => {
                bytes += frame.len();
                if bytes > FRAMES_BYTES_MAX && !frames.is_empty() {
                    break;
                }
                frames.push((*digest, frame.into()));
            }
            Err(error) => {
                if error.code() != Code::ContentMissing {
                    warn!(%digest, %error, "failed to read a blob");
                }
                missing.push(*digest);
            }
        }
    }
    (frames, missing)
}

fn blob_result(
    result: Result<leaseward_sync::Result<()>, tokio::task::JoinError>,
) -> std::result::Result<(), (String, String)> {
    match result {
        Ok(Ok(())) => Ok(()),
        Ok(Err(error)) => Err((error.code().to_owned(), error.to_string())),
        Err(error) => Err((Code::CorruptData.into(), error.to_string())),
    }
}

/// Which blobs to request from other voters.
#[derive(Clone, Copy)]
enum FetchScope {
    All,
    /// Skips the blobs that another voter is pushing. A push can begin at any time.
    NotPushed,
}

/// One voter's access to the cluster's config content, from [`crate::voter::Voter::content`]. Clones share state.
///
/// Content consists of blobs addressed by digest: manifests, which list the files of a version, and file chunks.
#[derive(Clone)]
pub struct QuorumContent {
    replica: Replica,
    durable_store: DurableStore,
    store: Arc<BlobStore>,
    pins: Arc<GcPins>,
    /// How long content that no version references is kept.
    retention: Duration,
    deltas: Arc<Deltas>,
    /// Notified when a request needs content that is not here yet.
    demand: Arc<Notify>,
    recent: Arc<ManifestCache>,
    durable: Arc<DurableRevision>,
    prepared: Arc<Prepared>,
    disk_full: Arc<DiskFullBackoff>,
    time_limit: Arc<FetchTimeout>,
    backlogs: Arc<Backlogs>,
    outgoing: Arc<OutgoingTransfers>,
    arrivals: Arrivals,
    /// The revision up to which all deltas were applied here, as far as possible, or awaited until a timeout.
    built_up_to: Arc<AtomicU64>,
    /// The states that are being backed up.
    backups: Arc<Mutex<Vec<Weak<State>>>>,
    /// The manifests that were logged as incomplete on this node, each with the error code.
    logged_missing: Arc<Mutex<BTreeSet<(Digest, String)>>>,
    lost: Arc<lost::LostVersions>,
    exposures: Arc<exposure::Exposures>,
}

impl QuorumContent {
    /// Creates a handle for a replica and its blob store. Starts no background tasks.
    #[must_use]
    pub fn new(replica: Replica, store: Arc<BlobStore>) -> Self {
        Self {
            arrivals: Arrivals::new(Arc::clone(&store)).with_state(replica.published()),
            durable_store: DurableStore::for_replica(&replica),
            replica,
            store,
            pins: Arc::default(),
            retention: BLOB_PIN_DURATION,
            deltas: Arc::default(),
            demand: Arc::default(),
            recent: Arc::default(),
            durable: Arc::default(),
            prepared: Arc::default(),
            disk_full: Arc::default(),
            time_limit: Arc::default(),
            backlogs: Arc::default(),
            outgoing: Arc::default(),
            built_up_to: Arc::default(),
            backups: Arc::default(),
            logged_missing: Arc::default(),
            lost: Arc::default(),
            exposures: Arc::default(),
        }
    }

    /// Sets how long unreferenced content is protected from garbage collection. Default: [`BLOB_PIN_DURATION`].
    #[must_use]
    pub fn keeping(self, retention: Duration) -> Self {
        Self { retention, ..self }
    }

    /// Returns the handler for the blob requests of peers and clients.
    pub(crate) fn local(&self) -> LocalBlobs {
        LocalBlobs {
            store: Arc::clone(&self.store),
            pins: Arc::clone(&self.pins),
            deltas: Arc::clone(&self.deltas),
            arrivals: self.arrivals.clone(),
            published: self.replica.published(),
            demand: Arc::clone(&self.demand),
        }
    }

    /// Returns the replica of this voter.
    pub(crate) fn replica(&self) -> &Replica {
        &self.replica
    }

    /// Returns this voter's local blob store.
    #[must_use]
    pub fn store(&self) -> &Arc<BlobStore> {
        &self.store
    }

    /// Returns the local store with its incoming transfers, for [`crate::AgentConfig::blobs`].
    #[must_use]
    pub fn arrivals(&self) -> &Arrivals {
        &self.arrivals
    }

    /// Runs `work` on the store, on a blocking thread.
    async fn with_store<T: Send + 'static>(
        &self,
        work: impl FnOnce(&BlobStore) -> leaseward_sync::Result<T> + Send + 'static,
    ) -> Result<T> {
        with_store(&self.store, work).await
    }

    /// Returns the digests that this voter lacks, and pins the others against garbage collection, for an hour by
    /// default.
    ///
    /// Runs on a blocking thread, because a writer may hold the store's index while the disk stalls.
    pub async fn lacking(&self, digests: &[Digest]) -> Vec<Digest> {
        let (pins, requested) = (Arc::clone(&self.pins), digests.to_vec());
        let find_missing = move |store: &BlobStore| {
            pins.pin(&requested);
            Ok(store.lacking(&requested))
        };
        self.with_store(find_missing).await.unwrap_or_else(|_| digests.to_vec())
    }

    /// Verifies and stores blobs given in their stored form. They are not yet durable: a crash of this voter loses
    /// them.
    ///
    /// # Errors
    /// [`Error::Failed`] with the store's code.
    pub async fn keep<B: AsRef<[u8]> + Send + 'static>(&self, frames: Vec<(Digest, B)>) -> Result<()> {
        self.pins.pin(frames.iter().map(|(digest, _)| digest));
        self.with_store(move |store| store.put_loose(&frames)).await
    }

    /// Returns a verified blob. A missing one is fetched from another node and stored. Waits up to [`DELTA_APPLY_TIMEOUT`] if
    /// the blob has yet to be built from a committed delta.
    ///
    /// # Errors
    /// [`Error::Failed`], with `LW0801` if no reachable node has the blob.
    pub async fn get(&self, digest: Digest) -> Result<Vec<u8>> {
        match self.get_now(digest).await {
            Err(error) if error.code() == Code::ContentMissing => {
                self.wait_until_built(&[digest]).await;
                self.with_store(move |store| store.get(digest)).await
            }
            result => result,
        }
    }

    /// As [`QuorumContent::get`], but does not wait for a delta to be applied.
    async fn get_now(&self, digest: Digest) -> Result<Vec<u8>> {
        if let Ok(bytes) = self.with_store(move |store| store.get(digest)).await {
            return Ok(bytes);
        }
        // Check after any read error, because the store drops a blob that it finds corrupt.
        let missing = self.lacking(&[digest]).await;
        self.fetch(missing).await?;
        self.with_store(move |store| store.get(digest)).await
    }

    /// Waits until this voter has these blobs, or has applied every delta that is committed so far. Gives up after
    /// [`DELTA_APPLY_TIMEOUT`].
    async fn wait_until_built(&self, requested: &[Digest]) {
        let until = tokio::time::Instant::now() + DELTA_APPLY_TIMEOUT;
        let state = Arc::clone(&self.replica.published().borrow().state);
        let versions =
            state.sets().flat_map(|(_, set)| set.versions.values()).filter(|version| version.delta.is_some());
        let (manifests, revisions): (Vec<_>, Vec<_>) =
            versions.map(|version| (version.manifest, version.revision.0)).unzip();
        let newest = revisions.into_iter().max().unwrap_or(0);

        loop {
            // A manifest alone proves nothing, because it may have been fetched without its chunks.
            let is_all_built =
                newest <= self.built_up_to.load(Ordering::Acquire) && self.lacking(&manifests).await.is_empty();
            if is_all_built || self.lacking(requested).await.is_empty() {
                return;
            }
            if until <= tokio::time::Instant::now() {
                // The voter may be busy with a large fetch. Later requests for missing blobs must not all wait for it.
                self.built_up_to.fetch_max(newest, Ordering::Release);
                return;
            }
            self.demand.notify_one();
            tokio::time::sleep(DELTA_POLL_INTERVAL).await;
        }
    }

    /// Returns a parsed manifest, fetched from another node if necessary.
    ///
    /// # Errors
    /// As [`QuorumContent::get`], and [`Error::Failed`] if the blob is not a valid manifest.
    pub async fn manifest(&self, digest: Digest) -> Result<Arc<EncodedManifest>> {
        self.manifest_with_base(digest, None).await
    }

    /// As [`QuorumContent::manifest`], but faster if most entries equal those of `other`.
    async fn manifest_with_base(
        &self,
        digest: Digest,
        other: Option<&Arc<EncodedManifest>>,
    ) -> Result<Arc<EncodedManifest>> {
        match self.manifest_now(digest, other).await {
            Err(error) if error.code() == Code::ContentMissing => {
                self.wait_until_built(&[digest]).await;
                self.manifest_now(digest, other).await
            }
            result => result,
        }
    }

    /// As [`QuorumContent::manifest_with_base`], but does not wait for a delta to be applied.
    async fn manifest_now(&self, digest: Digest, other: Option<&Arc<EncodedManifest>>) -> Result<Arc<EncodedManifest>> {
        if let Some(tree) = self.recent.get(digest) {
            return Ok(tree);
        }
        let text = self.get_now(digest).await?;
        let recent = Arc::clone(&self.recent);
        let other = other.cloned();
        // Parsing a large manifest is slow, and would delay the renewals on this thread.
        self.with_store(move |_| recent.read(text, digest, other.as_deref())).await
    }

    /// Fetches blobs in concurrent batches, spread over the other voters. The blobs are stored, but not durable yet.
    /// Returns those that no node supplied.
    async fn fetch(&self, digests: Vec<Digest>) -> Result<Vec<Digest>> {
        self.fetch_in_scope(digests, FetchScope::All).await
    }

    async fn fetch_in_scope(&self, digests: Vec<Digest>, scope: FetchScope) -> Result<Vec<Digest>> {
        if digests.is_empty() {
            return Ok(digests);
        }

        self.pins.pin(&digests);
        let digests = self.fetch_shared(digests).await?;
        let (others, non_voters) = (self.other_voters(), self.other_non_voters());

        let mut running = TaskSet::new();
        let mut waiting: Vec<Vec<Digest>> = digests.chunks(FRAMES_PER_REQUEST_MAX / 8).map(<[_]>::to_vec).collect();
        waiting.reverse();
        let (mut rotation, mut missing) = (0, Vec::new());
        loop {
            while running.len() < CONCURRENT_TRANSFERS_MAX
                && let Some(batch) = waiting.pop()
            {
                // Each batch starts at the next voter, to spread the load. Non-voters are tried last.
                let (content, mut order) = (self.clone(), others.clone());
                if !order.is_empty() {
                    order.rotate_left(rotation % others.len());
                }
                rotation += 1;
                order.extend(&non_voters);
                running.spawn(async move { content.fetch_batch(&order, batch, scope).await });
            }

            match running.join_next().await {
                // A local read that failed earlier may succeed now.
                None => return self.with_store(move |store| Ok(unreadable(store, missing))).await,
                Some(Ok(left)) => missing.extend(left?),
                Some(Err(error)) => {
                    return Err(Error::Failed { code: Code::CorruptData.into(), why: error.to_string() });
                }
            }
        }
    }

    /// Fetches the blobs that need no peer, and returns the others.
    async fn fetch_shared(&self, mut digests: Vec<Digest>) -> Result<Vec<Digest>> {
        let (mut left, mut fetched) = (digests.as_slice(), DigestSet::default());
        while let Some(frames) = self.shared_frames(&mut left).await {
            fetched.extend(frames.iter().map(|(digest, _)| *digest));
            self.with_store(move |store| store.put_checked(&frames)).await?;
        }
        digests.retain(|digest| !fetched.contains(digest));
        Ok(digests)
    }

    /// As [`QuorumContent::fetch`], but waits for the blobs that another voter is already pushing.
    async fn fetch_unless_pushed(&self, digests: Vec<Digest>) -> Result<Vec<Digest>> {
        let _claim = self.arrivals.claim_planned(&digests);
        let left = self.fetch_in_scope(digests, FetchScope::NotPushed).await?;
        self.fetch(self.arrivals.wait_for_pushes(left).await).await
    }

    /// As [`QuorumContent::fetch`], and waits for deltas to supply the blobs that no other node has.
    async fn fetch_or_build(&self, digests: Vec<Digest>) -> Result<Vec<Digest>> {
        let missing = self.fetch(digests).await?;
        if missing.is_empty() {
            return Ok(missing);
        }
        self.wait_until_built(&missing).await;
        Ok(self.lacking(&missing).await)
    }

    /// Requests blobs from each node of `order` in turn, and returns the digests that no node supplied.
    async fn fetch_batch(&self, order: &[NodeId], mut left: Vec<Digest>, scope: FetchScope) -> Result<Vec<Digest>> {
        for id in order {
            let mut pending = left.clone();
            while !pending.is_empty() {
                let _request = match scope {
                    FetchScope::All => self.arrivals.claim_requested(&pending),
                    FetchScope::NotPushed => self.arrivals.request_unless_pushed(&mut pending).await,
                };
                if pending.is_empty() {
                    break;
                }
                let Ok(RpcResponse::Frames { frames, lacking }) = self.request_frames(*id, &pending).await else {
                    break;
                };

                let requested: BTreeSet<Digest> = pending.iter().copied().collect();
                let total = frames.len();
                let frames: Frames = frames.into_iter().filter(|(digest, _)| requested.contains(digest)).collect();
                if frames.len() < total {
                    warn!(node = id, "discarded unrequested blobs from a voter");
                }
                if frames.is_empty() {
                    break;
                }

                let received: BTreeSet<Digest> = frames.iter().map(|(digest, _)| *digest).collect();
                if let Err(error) = self.with_store(move |store| store.put_loose(&frames)).await {
                    if error.code() != Code::DigestMismatch {
                        return Err(error);
                    }
                    warn!(node = id, %error, "rejected a corrupt blob from a voter");
                    break;
                }

                // A blob that this node lacks stays in `left`, for the next node.
                pending.retain(|digest| !received.contains(digest) && !lacking.contains(digest));
                left.retain(|digest| !received.contains(digest));
            }
            if left.is_empty() {
                break;
            }
        }
        Ok(left)
    }

    /// Returns the other nodes that do not vote. A former voter may be the only node that has a blob.
    fn other_non_voters(&self) -> Vec<NodeId> {
        let membership = self.replica.status().membership;
        let voters: BTreeSet<NodeId> = membership.voters.iter().flatten().copied().collect();
        membership.nodes.keys().copied().filter(|id| *id != self.replica.node() && !voters.contains(id)).collect()
    }

    fn other_voters(&self) -> Vec<NodeId> {
        let membership = self.replica.status().membership;
        let own_id = self.replica.node();
        let voters: BTreeSet<NodeId> = membership.voters.iter().flatten().copied().filter(|id| *id != own_id).collect();
        voters.into_iter().collect()
    }
}

async fn with_store<T: Send + 'static>(
    store: &Arc<BlobStore>,
    work: impl FnOnce(&BlobStore) -> leaseward_sync::Result<T> + Send + 'static,
) -> Result<T> {
    let store = Arc::clone(store);
    blocking(move || work(&store)).await
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> leaseward_sync::Result<T> + Send + 'static) -> Result<T> {
    match spawn_blocking(work).await {
        Ok(result) => result.map_err(failed),
        Err(error) => Err(Error::Failed { code: Code::CorruptData.into(), why: error.to_string() }),
    }
}

/// Returns the blobs that cannot be read from the store.
fn unreadable(store: &BlobStore, mut digests: Vec<Digest>) -> Vec<Digest> {
    digests.retain(|digest| store.get(*digest).is_err());
    digests
}

fn missing_everywhere(missing: &[Digest], total: usize, first: Digest) -> Error {
    let why = format!("{} of {total} blobs were not found on any reachable voter, first: {first}", missing.len());
    Error::Failed { code: Code::ContentMissing.into(), why }
}

fn failed(error: leaseward_sync::Error) -> Error {
    Error::Failed { code: error.code().into(), why: error.to_string() }
}
