//! Fetches a version as a delta from the live one, or else as the missing blobs.
//!
//! Invariants:
//! - Only verified blobs that were requested, or decoded from a requested delta, are kept.
//! - Fetched blobs survive a failed attempt, so a retry fetches only the rest.
//! - A voter that returns wrong data is tried last, and cannot prolong an attempt indefinitely.
//! - Concurrent requests, request sizes and deltas are bounded.
//! - Cached blobs never use space that the tree needs. Blobs that do not fit are fetched during the build.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, PoisonError};

use leaseward_os::{TaskSet, spawn_blocking};
use leaseward_state::config::spec::Layout;
use leaseward_state::config::{Chunk, Digest, Manifest};
use leaseward_state::name::SetName;
use tokio::runtime::Handle;
use tokio::sync::RwLock;
use tokio::time::{Instant, sleep};

use super::cache::Cache;
use super::disk::Disk;
use super::{Blob, FetchError, Source, Supplied, WantedVersion};
use crate::error::Error;
use crate::format::delta::{Delta, bad};
use crate::format::frame;
use crate::install::tree::ChunkBytes;
use crate::limits::{
    BLOB_WAIT_POLL_INTERVAL, CORRUPT_TRIES, DELTA_SENT_BYTES_MAX, FRAMES_BYTES_MAX, FRAMES_PER_REQUEST_MAX,
};
use crate::progress::Progress;
use crate::{EncodedManifest, Space, empty_tree};

/// Why an attempt failed.
#[derive(Debug)]
pub(crate) enum AttemptError {
    /// The source did not supply the content. `is_answered` is as in [`FetchError`].
    Source { why: String, is_answered: bool },
    /// A failure on this machine.
    Local(Error),
}

impl From<Error> for AttemptError {
    fn from(error: Error) -> Self {
        Self::Local(error)
    }
}

impl From<FetchError> for AttemptError {
    fn from(error: FetchError) -> Self {
        Self::Source { why: error.to_string(), is_answered: error.is_answered }
    }
}

impl std::fmt::Display for AttemptError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Source { why, .. } => f.write_str(why),
            Self::Local(error) => write!(f, "{}", leaseward_state::Failure::coded(error.code(), error)),
        }
    }
}

/// Runs `work` on a blocking thread. It completes even if the caller is dropped.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Error> + Send + 'static,
) -> Result<T, Error> {
    match spawn_blocking(work).await {
        Ok(outcome) => outcome,
        Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        Err(error) => Err(Error::io("run a task on", "a blocking thread", std::io::Error::other(error))),
    }
}

/// One fetch for a set: its source, its destination and its limits.
#[derive(Clone)]
pub(crate) struct Fetch {
    pub(crate) source: Arc<dyn Source>,
    pub(crate) disk: Arc<Mutex<Disk>>,
    pub(crate) cache: Arc<Cache>,
    pub(crate) set: SetName,
    /// The maximum number of concurrent requests.
    pub(crate) parallel: usize,
    /// Whether blobs that this machine's voter holds are read from it during the build, instead of being cached.
    pub(crate) uses_local_voter: bool,
    /// The manifests whose blobs stay cached once the fetched manifest is known; other blobs are dropped. `None` if
    /// nothing was fetched for another version.
    pub(crate) retained_manifests: Option<Arc<[Digest]>>,
    pub(crate) gate: CacheGate,
    pub(crate) progress: Arc<Progress>,
}

/// Guards the cache writes of one fetch. Once closed, it rejects writes from threads still working on a cancelled
/// fetch.
#[derive(Debug, Clone, Default)]
pub(crate) struct CacheGate(Arc<RwLock<Closed>>);

#[derive(Debug, Default)]
struct Closed(bool);

impl CacheGate {
    /// Rejects further writes, and waits for those in progress.
    pub(crate) async fn close(&self) {
        self.0.write().await.0 = true;
    }

    /// Like [`blocking`], for work that writes to the cache.
    async fn guard_write<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, Error> + Send + 'static,
    ) -> Result<T, AttemptError> {
        let gate = Arc::clone(&self.0).read_owned().await;
        if gate.0 {
            return Err(AttemptError::Source { why: "the fetch was cancelled".to_owned(), is_answered: false });
        }
        let work = blocking(move || {
            let done = work();
            drop(gate);
            done
        });
        Ok(work.await?)
    }
}

impl Fetch {
    /// Fetches the missing blobs of a version. Returns its manifest, and whether every blob is now local: on a nearly
    /// full disk, some are left for the build to fetch. Cancel safe: fetched blobs stay cached.
    pub(crate) async fn version(&self, want: WantedVersion) -> Result<(Arc<EncodedManifest>, bool), AttemptError> {
        if let Some(tree) = self.local_manifest(want.manifest).await? {
            return Ok((tree, true));
        }
        let tree = Arc::new(self.manifest(want).await?);
        let (fetch, manifest) = (self.clone(), Arc::clone(&tree));
        let check = move || {
            let (blobs, space) = fetch.missing(want.manifest, &manifest)?;
            let missing_count = blobs.len();
            let blobs = fetch.chunks_that_fit(blobs, space)?;
            Ok((blobs.len() == missing_count, blobs))
        };
        let (is_all_local, blobs) = blocking(check).await?;
        self.fetch_all(self.wait_for_local_voter(blobs).await?).await?;
        Ok((tree, is_all_local))
    }

    /// Waits for the chunks that this machine's voter is receiving, and returns those that must still be fetched.
    /// Cancel safe.
    async fn wait_for_local_voter(&self, mut blobs: Vec<BlobRef>) -> Result<Vec<BlobRef>, Error> {
        if blobs.is_empty() {
            return Ok(blobs);
        }

        let sizes: BTreeMap<Digest, u64> = blobs.iter().map(|blob| (blob.digest, blob.size.into())).collect();
        let Progress { done, total } = &*self.progress;
        let before = done.load(Ordering::Relaxed);
        total.fetch_add(bytes(&blobs), Ordering::Relaxed);
        let arrived = |arrived: &[Digest]| {
            done.fetch_add(arrived.iter().filter_map(|digest| sizes.get(digest)).sum(), Ordering::Relaxed);
        };

        self.source.wait_here(sizes.keys().copied().collect(), &arrived).await;
        let (fetch, total_bytes) = (self.clone(), bytes(&blobs));
        let remaining = blocking(move || {
            if fetch.can_use_local_voter() {
                blobs.retain(|blob| !fetch.source.is_here(blob.digest));
            }
            Ok(blobs)
        });
        let remaining = remaining.await?;

        // The remaining chunks are counted again when they are fetched.
        done.store(before + total_bytes - bytes(&remaining), Ordering::Relaxed);
        total.fetch_sub(bytes(&remaining), Ordering::Relaxed);
        Ok(remaining)
    }

    /// Returns as many of the first chunks as the cache can hold while leaving space for `tree`.
    fn chunks_that_fit(&self, mut blobs: Vec<BlobRef>, tree: Space) -> Result<Vec<BlobRef>, Error> {
        let target = self.disk.lock().unwrap_or_else(PoisonError::into_inner).target();
        let mut capacity = self.cache.capacity_left(&target, tree.bytes)?;
        let fits = |blob: &&BlobRef| {
            // Count the uncompressed size, because the stored size is not known yet.
            let remaining = capacity.checked_sub(u64::from(blob.size));
            capacity = remaining.unwrap_or(capacity);
            remaining.is_some()
        };
        let fit = blobs.iter().take_while(fits).count();
        if fit < blobs.len() {
            tracing::info!(set = %self.set, fit, of = blobs.len(),
                "low disk space; the remaining chunks will be fetched during staging");
        }
        blobs.truncate(fit);
        Ok(blobs)
    }

    /// Returns a version's manifest if this machine's voter has it and all its chunks are local. No delta is needed
    /// then. Cancel safe.
    async fn local_manifest(&self, name: Digest) -> Result<Option<Arc<EncodedManifest>>, AttemptError> {
        let fetch = self.clone();
        let check = move || {
            if !fetch.can_use_local_voter() || !fetch.source.is_here(name) {
                return Ok(None);
            }
            // A manifest that is missing or corrupt here is fetched in the usual way.
            let plain = match fetch.source.read_here(name) {
                Some(Blob::Frame(frame)) => frame::unpack(name, frame.as_slice(), Path::new("this machine's voter")),
                _ => return Ok(None),
            };
            let live = fetch.disk.lock().unwrap_or_else(PoisonError::into_inner).live_with_manifest();
            let read = |plain| EncodedManifest::read_named(plain, name, live.as_ref().map(|(_, live)| &**live));
            let Ok(tree) = plain.and_then(read) else { return Ok(None) };
            let is_complete = fetch.missing(name, &tree)?.0.is_empty();
            Ok(is_complete.then(|| Arc::new(tree)))
        };
        // Evict nothing: the manifest is not in the cache, so eviction could not tell which blobs are needed.
        Ok(blocking(check).await?)
    }

    /// Returns whether blobs may stay with this machine's voter until the build. The files layout does not allow that:
    /// it replaces files one by one, so their content must not disappear midway.
    fn can_use_local_voter(&self) -> bool {
        self.uses_local_voter && self.disk.lock().unwrap_or_else(PoisonError::into_inner).layout() == Layout::Tree
    }

    /// Returns a version's manifest, and fetches it unless it is cached. Chunks that come with a delta are cached too.
    /// Cancel safe.
    pub(crate) async fn manifest(&self, want: WantedVersion) -> Result<EncodedManifest, AttemptError> {
        let tree = match self.cached(want.manifest).await? {
            Some(tree) => tree,
            None => match self.by_delta(want).await {
                Some(tree) => tree,
                None => self.full_manifest(want.manifest).await?,
            },
        };
        if let Some(retained_manifests) = self.retained_manifests.clone() {
            let fetch = self.clone();
            self.gate.guard_write(move || drop_leftovers(&fetch.disk, &fetch.cache, &retained_manifests)).await?;
        }
        Ok(tree)
    }

    /// Fetches the chunks that are not cached. Cancel safe: fetched chunks stay cached.
    pub(crate) async fn chunks(&self, chunks: Vec<Chunk>) -> Result<(), AttemptError> {
        let cache = Arc::clone(&self.cache);
        let missing = blocking(move || {
            // Read each chunk instead of testing for it, because a power loss may have corrupted the cache.
            let missing = chunks.into_iter().filter(|chunk| cache.get(chunk.digest).is_err());
            Ok(missing.map(|Chunk { digest, size }| BlobRef { digest, size }).collect())
        });
        self.fetch_all(missing.await?).await
    }

    /// Returns a manifest from the cache, if it is intact. The cache is not synced, so a power loss may have corrupted
    /// it.
    async fn cached(&self, digest: Digest) -> Result<Option<EncodedManifest>, AttemptError> {
        let cache = Arc::clone(&self.cache);
        match blocking(move || EncodedManifest::read(cache.get(digest)?.to_vec())).await {
            Ok(tree) => Ok(Some(tree)),
            Err(Error::BlobMissing { .. } | Error::BlobCorrupt { .. }) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    async fn full_manifest(&self, digest: Digest) -> Result<EncodedManifest, AttemptError> {
        self.fetch_batch(vec![BlobRef { digest, size: 0 }], 0).await?;
        let cache = Arc::clone(&self.cache);
        Ok(blocking(move || EncodedManifest::read(cache.get(digest)?.to_vec())).await?)
    }

    /// Fetches and applies a delta from the live version, and returns the new manifest. The new chunks are then cached.
    async fn by_delta(&self, want: WantedVersion) -> Option<EncodedManifest> {
        let disk = Arc::clone(&self.disk);
        let live = blocking(move || Ok(disk.lock().unwrap_or_else(PoisonError::into_inner).live())).await;
        let base = match live {
            Ok(Some(live)) => live.manifest,
            // Without a live version, request a delta from the empty tree.
            _ => empty_tree(),
        };
        let Supplied { who: supplier, given: bytes } = self.source.delta(&self.set, base, want.manifest).await?;
        let (fetch, set) = (self.clone(), &self.set);
        match self.gate.guard_write(move || fetch.apply_delta(bytes.as_slice(), base, want.manifest)).await {
            Ok(decoded) => decoded,
            Err(AttemptError::Source { .. }) => None,
            Err(AttemptError::Local(error)) => {
                // Only a malformed delta is the voter's fault. Other errors may come from local files.
                if matches!(error, Error::BadDelta { .. }) {
                    self.source.refuse(&supplier, &error.to_string());
                }
                tracing::info!(%set, version = want.number, %error, "cannot apply the delta; fetching blobs instead");
                None
            }
        }
    }

    /// Decodes a delta into the cache. Returns `None` if its chunks would not fit.
    fn apply_delta(&self, bytes: &[u8], base: Digest, next: Digest) -> Result<Option<EncodedManifest>, Error> {
        if bytes.len() > DELTA_SENT_BYTES_MAX {
            return Err(bad("the size exceeds the limit"));
        }
        let delta = Delta::open(bytes)?;
        if (delta.base(), delta.next()) != (base, next) {
            return Err(bad("base or target version mismatch"));
        }

        let (live_files, target) = {
            let disk = self.disk.lock().unwrap_or_else(PoisonError::into_inner);
            (disk.live_tree()?, disk.target())
        };
        // The tree needs at least as much space again.
        if delta.chunk_bytes() > self.cache.capacity_left(&target, delta.chunk_bytes())? {
            return Ok(None);
        }

        let keep = &mut |chunks| self.cache.insert_verified(chunks);
        let decoded = match &live_files {
            // The delta's output is verified, so its input is verified only if the first attempt fails.
            Some(live_files) => delta
                .decode(live_files.encoded_manifest(), &|chunk| live_files.read_unverified(chunk.digest), keep)
                .or_else(|_| {
                    delta.decode(live_files.encoded_manifest(), &|chunk| live_files.read(chunk.digest), keep)
                })?,
            None => delta.decode(
                &EncodedManifest::default(),
                &|chunk| Err(Error::BlobMissing { digest: chunk.digest }),
                keep,
            )?,
        };

        // Cache the manifest last, because a retry that finds it requests no delta.
        self.cache.insert_verified([(next, decoded.text().to_vec())])?;
        Ok(Some(decoded))
    }

    /// Returns the chunks of a version that are nowhere on this machine, and the space that its tree needs.
    fn missing(&self, name: Digest, tree: &Manifest) -> Result<(Vec<BlobRef>, Space), Error> {
        let uses_local_voter = self.can_use_local_voter();
        let is_held = |digest: Digest| self.cache.holds(digest) || uses_local_voter && self.source.is_here(digest);

        let (needs, live) = {
            let mut disk = self.disk.lock().unwrap_or_else(PoisonError::into_inner);
            let mut needs = disk.needs(name, tree, &is_held, &self.cache);
            if let Err(Error::NotEnoughSpace { .. }) = &needs {
                // Cached chunks may be using the space, and can be fetched again.
                let mut retained = rollback_chunks(&disk);
                retained.insert(name);
                if let (Layout::Files, Some((_, live))) = (disk.layout(), disk.last_complete()) {
                    // Chunks of files that are already replaced exist only in the cache.
                    retained.extend(live.chunk_names());
                }
                self.cache.drop_others(&retained)?;
                self.cache.compact()?;
                needs = disk.needs(name, tree, &is_held, &self.cache);
            }
            (needs?, disk.live_files()?)
        };

        let is_installed = |digest| live.as_ref().is_some_and(|live| live.read(digest).is_ok());
        let mut missing = Vec::new();
        for Chunk { digest, size } in needs.fetch {
            // Read each chunk instead of testing for it, because a power loss may have corrupted the cache.
            if !is_held(digest) && !is_installed(digest) && self.cache.get(digest).is_err() {
                missing.push(BlobRef { digest, size });
            }
        }
        Ok((missing, needs.space))
    }

    /// Fetches all of `blobs`. Cancel safe: fetched blobs stay cached.
    async fn fetch_all(&self, blobs: Vec<BlobRef>) -> Result<(), AttemptError> {
        self.progress.expect(bytes(&blobs));
        let mut running: TaskSet<Result<(), AttemptError>> = TaskSet::new();
        let mut waiting = batches(blobs, FRAMES_BYTES_MAX / 2).into_iter().enumerate();
        loop {
            while running.len() < self.parallel
                && let Some((voter_index, batch)) = waiting.next()
            {
                let (fetch, size) = (self.clone(), bytes(&batch));
                running.spawn(async move {
                    fetch.fetch_batch(batch, voter_index).await?;
                    fetch.progress.advance(size);
                    Ok(())
                });
            }
            match running.join_next().await {
                None => return Ok(()),
                Some(Ok(outcome)) => outcome?,
                Some(Err(error)) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
                Some(Err(error)) => return Err(AttemptError::Source { why: error.to_string(), is_answered: false }),
            }
        }
    }

    /// Fetches, verifies and caches one batch of blobs. `voter_index` selects the voter to try first.
    async fn fetch_batch(&self, blobs: Vec<BlobRef>, mut voter_index: usize) -> Result<(), AttemptError> {
        let mut remaining: BTreeSet<Digest> = blobs.iter().map(|blob| blob.digest).collect();
        let mut tries = 0;
        while !remaining.is_empty() {
            let digests: Vec<Digest> = remaining.iter().copied().collect();
            let Supplied { who: supplier, given: received } = self.source.fetch_many(&digests, voter_index).await?;
            let (cache, wanted) = (Arc::clone(&self.cache), remaining.clone());
            let (cached, problem) = self.gate.guard_write(move || cache_requested(&cache, &wanted, &received)).await?;
            remaining.retain(|digest| !cached.contains(digest));
            if let Some(why) = problem {
                tracing::warn!(set = %self.set, who = supplier, why, "voter returned invalid content; preferring other voters");
                self.source.refuse(&supplier, &why);
                (tries, voter_index) = (tries + 1, voter_index + 1);
                if tries > CORRUPT_TRIES {
                    return Err(AttemptError::Source { why: format!("{supplier}: {why}"), is_answered: true });
                }
            }
        }
        Ok(())
    }
}

/// Fetches a blob from a blocking thread, while `is_needed` is true. Returns [`Error::BlobMissing`] if no voter
/// supplies it before `until`.
pub(crate) fn fetch_now(
    source: &dyn Source,
    handle: &Handle,
    digest: Digest,
    until: Instant,
    is_needed: &dyn Fn() -> bool,
) -> Result<ChunkBytes, Error> {
    let should_stop = || !is_needed() || Instant::now() >= until;
    let fetch = async {
        while !should_stop() {
            let mut request = source.fetch(digest);
            let response = loop {
                tokio::select! {
                    response = &mut request => break response,
                    () = sleep(BLOB_WAIT_POLL_INTERVAL) => {}
                }
                if should_stop() {
                    return None;
                }
            };
            match response {
                Ok(blob) => return Some(blob),
                // The voters responded, and none has the blob.
                Err(refused) if refused.is_answered => return None,
                Err(_) => sleep(BLOB_WAIT_POLL_INTERVAL).await,
            }
        }
        None
    };

    match handle.block_on(fetch) {
        Some(Blob::Plain(plain)) => Ok(ChunkBytes::Unverified(plain)),
        Some(Blob::Frame(bytes)) => {
            let plain = frame::unpack(digest, bytes.as_slice(), Path::new("a voter"))?;
            Ok(ChunkBytes::Verified(Arc::new(plain)))
        }
        None => Err(Error::BlobMissing { digest }),
    }
}

/// Drops the cached blobs that neither the manifests in `retained_manifests` nor a rollback need.
pub(crate) fn drop_leftovers(disk: &Mutex<Disk>, cache: &Cache, retained_manifests: &[Digest]) -> Result<(), Error> {
    let mut retained = cache.referenced_by(retained_manifests);
    retained.extend(rollback_chunks(&disk.lock().unwrap_or_else(PoisonError::into_inner)));
    cache.drop_others(&retained)
}

/// Returns the chunks that a rollback in the files layout needs. They exist only in the cache.
pub(crate) fn rollback_chunks(disk: &Disk) -> BTreeSet<Digest> {
    match disk.layout() {
        Layout::Tree => BTreeSet::new(),
        Layout::Files => disk.previous_manifest().map(|(_, tree)| tree.chunk_names()).unwrap_or_default(),
    }
}

/// A blob to fetch, with its uncompressed size, or 0 if that is unknown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct BlobRef {
    digest: Digest,
    size: u32,
}

fn bytes(blobs: &[BlobRef]) -> u64 {
    blobs.iter().map(|blob| u64::from(blob.size)).sum()
}

/// Splits `blobs` into requests of about `bytes` uncompressed bytes each, in order.
fn batches(blobs: Vec<BlobRef>, bytes: usize) -> Vec<Vec<BlobRef>> {
    let mut batches: Vec<Vec<BlobRef>> = Vec::new();
    let mut remaining = 0;
    for blob in blobs {
        match batches.last_mut() {
            Some(last) if remaining >= blob.size as usize && last.len() < FRAMES_PER_REQUEST_MAX => last.push(blob),
            _ => {
                remaining = bytes;
                batches.push(vec![blob]);
            }
        }
        remaining = remaining.saturating_sub(blob.size as usize);
    }
    batches
}

/// Caches the requested blobs of a response. Returns their digests, and what is wrong with the response, if anything.
fn cache_requested(
    cache: &Cache,
    wanted: &BTreeSet<Digest>,
    received: &[(Digest, Blob)],
) -> Result<(BTreeSet<Digest>, Option<String>), Error> {
    let (mut cached, mut problem) = (BTreeSet::new(), None);
    let requested = received.iter().filter(|(digest, _)| wanted.contains(digest)).map(|(digest, blob)| (*digest, blob));
    cache.insert(requested, &mut |digest, result| match result {
        Ok(()) => drop(cached.insert(digest)),
        Err(error) => problem = Some(error.to_string()),
    })?;
    if cached.is_empty() && problem.is_none() {
        problem = Some("the response contains none of the requested blobs".to_owned());
    }
    Ok((cached, problem))
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicU64;

    use super::*;
    use crate::digest_of;

    #[tokio::test]
    async fn closed_gate_waits_for_running_writes_and_rejects_later_ones() {
        let (gate, (begin, started), (resume, resumed)) =
            (CacheGate::default(), tokio::sync::oneshot::channel(), std::sync::mpsc::channel());
        let cached = Arc::new(AtomicU64::new(0));
        let keep = |cached: &Arc<AtomicU64>| {
            let cached = Arc::clone(cached);
            move || {
                cached.fetch_add(1, Ordering::Relaxed);
                Ok(())
            }
        };
        let (passing, first) = (gate.clone(), keep(&cached));
        let slow = tokio::spawn(async move {
            let work = move || {
                begin.send(()).expect("the test waits");
                resumed.recv().expect("the test resumes the write");
                first()
            };
            passing.guard_write(work).await.is_ok()
        });
        started.await.unwrap();
        // Cancel the caller. The blocking thread keeps running.
        slow.abort();
        let mut closing = std::pin::pin!(gate.close());
        assert!(tokio::time::timeout(std::time::Duration::ZERO, &mut closing).await.is_err(), "a write is in progress");
        resume.send(()).unwrap();
        closing.await;
        assert_eq!(cached.load(Ordering::Relaxed), 1);
        assert!(gate.guard_write(keep(&cached)).await.is_err());
        assert_eq!(cached.load(Ordering::Relaxed), 1);
    }

    #[test]
    fn requests_have_about_equal_sizes() {
        let blob = |size: u32| BlobRef { digest: digest_of(&size.to_le_bytes()), size };
        let sizes = |batches: Vec<Vec<BlobRef>>| -> Vec<Vec<u32>> {
            batches.iter().map(|batch| batch.iter().map(|blob| blob.size).collect()).collect()
        };
        let blobs = [3, 4, 5, 20, 1, 1].map(blob).to_vec();
        assert_eq!(sizes(batches(blobs, 10)), [vec![3, 4], vec![5], vec![20], vec![1, 1]]);
        assert_eq!(batches(Vec::new(), 10), Vec::<Vec<BlobRef>>::new());
    }
}
