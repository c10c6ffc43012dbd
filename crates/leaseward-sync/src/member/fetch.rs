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

use leaseward_os::internal::{TaskSet, spawn_blocking};
use leaseward_state::config::spec::Layout;
use leaseward_state::config::{Chunk, Digest, Manifest};
use leaseward_state::internal::CodedError;
use leaseward_state::name::SetName;
use tokio::runtime::Handle;
use tokio::sync::RwLock;
use tokio::time::{Instant, sleep};

use super::cache::Cache;
use super::disk::Disk;
use super::{Blob, FetchError, GivenBy, Source, WantedVersion};
use crate::error::Error;
use crate::format::delta::{Delta, bad};
use crate::format::frame;
use crate::install::tree::ChunkBytes;
use crate::limits::{BLOB_WAIT_POLL_EACH, CORRUPT_TRIES, DELTA_SENT_BYTES_MAX, FRAMES_ASKED_MAX, FRAMES_BYTES_MAX};
use crate::progress::Progress;
use crate::{EncodedManifest, Space, empty_tree};

/// Why an attempt failed.
#[derive(Debug)]
pub(crate) enum Failure {
    /// The source did not supply the content. `is_answered` is as in [`FetchError`].
    Source { why: String, is_answered: bool },
    /// A failure on this machine.
    Local(Error),
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self::Local(error)
    }
}

impl From<FetchError> for Failure {
    fn from(error: FetchError) -> Self {
        Self::Source { why: error.to_string(), is_answered: error.is_answered }
    }
}

impl std::fmt::Display for Failure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Source { why, .. } => f.write_str(why),
            Self::Local(error) => f.write_str(&CodedError::new(error.code(), error).lower()),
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
    pub(crate) relies_on_here: bool,
    /// The manifests whose blobs stay cached once the fetched manifest is known; other blobs are dropped. `None` if
    /// nothing was fetched for another version.
    pub(crate) keeps: Option<Arc<[Digest]>>,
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
    async fn pass<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Failure> {
        let gate = Arc::clone(&self.0).read_owned().await;
        if gate.0 {
            return Err(Failure::Source { why: "the fetch was cancelled".to_owned(), is_answered: false });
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
    pub(crate) async fn version(&self, want: WantedVersion) -> Result<(Arc<EncodedManifest>, bool), Failure> {
        if let Some(tree) = self.local_manifest(want.manifest).await? {
            return Ok((tree, true));
        }
        let tree = Arc::new(self.manifest(want).await?);
        let (fetch, manifest) = (self.clone(), Arc::clone(&tree));
        let look = move || {
            let (pieces, space) = fetch.missing(want.manifest, &manifest)?;
            let (all, pieces) = (pieces.len(), fetch.chunks_that_fit(pieces, space)?);
            Ok((pieces.len() == all, pieces))
        };
        let (is_all, pieces) = blocking(look).await?;
        self.all(self.wait_for_local_voter(pieces).await?).await?;
        Ok((tree, is_all))
    }

    /// Waits for the chunks that this machine's voter is receiving, and returns those that must still be fetched.
    /// Cancel safe.
    async fn wait_for_local_voter(&self, mut pieces: Vec<Piece>) -> Result<Vec<Piece>, Error> {
        if pieces.is_empty() {
            return Ok(pieces);
        }

        let sizes: BTreeMap<Digest, u64> = pieces.iter().map(|piece| (piece.digest, piece.size.into())).collect();
        let Progress { done, total } = &*self.progress;
        let before = done.load(Ordering::Relaxed);
        total.fetch_add(bytes(&pieces), Ordering::Relaxed);
        let came = |came: &[Digest]| {
            done.fetch_add(came.iter().filter_map(|digest| sizes.get(digest)).sum(), Ordering::Relaxed);
        };

        self.source.wait_here(sizes.keys().copied().collect(), &came).await;
        let (fetch, all) = (self.clone(), bytes(&pieces));
        let left = blocking(move || {
            if fetch.can_rely_on_here() {
                pieces.retain(|piece| !fetch.source.is_here(piece.digest));
            }
            Ok(pieces)
        });
        let left = left.await?;

        // The remaining chunks are counted again when they are fetched.
        done.store(before + all - bytes(&left), Ordering::Relaxed);
        total.fetch_sub(bytes(&left), Ordering::Relaxed);
        Ok(left)
    }

    /// Returns as many of the first chunks as the cache can hold while leaving space for `tree`.
    fn chunks_that_fit(&self, mut pieces: Vec<Piece>, tree: Space) -> Result<Vec<Piece>, Error> {
        let target = self.disk.lock().unwrap_or_else(PoisonError::into_inner).target();
        let mut room = self.cache.capacity_left(&target, tree.bytes)?;
        let has_room = |piece: &&Piece| {
            // Count the uncompressed size, because the stored size is not known yet.
            let left = room.checked_sub(u64::from(piece.size));
            room = left.unwrap_or(room);
            left.is_some()
        };
        let fit = pieces.iter().take_while(has_room).count();
        if fit < pieces.len() {
            tracing::info!(set = %self.set, fit, of = pieces.len(),
                "low disk space; the remaining chunks will be fetched during staging");
        }
        pieces.truncate(fit);
        Ok(pieces)
    }

    /// Returns a version's manifest if this machine's voter has it and all its chunks are local. No delta is needed
    /// then. Cancel safe.
    async fn local_manifest(&self, name: Digest) -> Result<Option<Arc<EncodedManifest>>, Failure> {
        let fetch = self.clone();
        let look = move || {
            if !fetch.can_rely_on_here() || !fetch.source.is_here(name) {
                return Ok(None);
            }
            // A manifest that is missing or corrupt here is fetched in the usual way.
            let plain = match fetch.source.read_here(name) {
                Some(Blob::Frame(frame)) => frame::unpack(name, frame.as_slice(), Path::new("this machine's voter")),
                _ => return Ok(None),
            };
            let live = fetch.disk.lock().unwrap_or_else(PoisonError::into_inner).whole();
            let read = |plain| EncodedManifest::read_named(plain, name, live.as_ref().map(|(_, live)| &**live));
            let Ok(tree) = plain.and_then(read) else { return Ok(None) };
            let is_whole = fetch.missing(name, &tree)?.0.is_empty();
            Ok(is_whole.then(|| Arc::new(tree)))
        };
        // Evict nothing: the manifest is not in the cache, so eviction could not tell which blobs are needed.
        Ok(blocking(look).await?)
    }

    /// Returns whether blobs may stay with this machine's voter until the build. The files layout does not allow that:
    /// it replaces files one by one, so their content must not disappear midway.
    fn can_rely_on_here(&self) -> bool {
        self.relies_on_here && self.disk.lock().unwrap_or_else(PoisonError::into_inner).layout() == Layout::Tree
    }

    /// Returns a version's manifest, and fetches it unless it is cached. Chunks that come with a delta are cached too.
    /// Cancel safe.
    pub(crate) async fn manifest(&self, want: WantedVersion) -> Result<EncodedManifest, Failure> {
        let tree = match self.cached(want.manifest).await? {
            Some(tree) => tree,
            None => match self.by_delta(want).await {
                Some(tree) => tree,
                None => self.whole_manifest(want.manifest).await?,
            },
        };
        if let Some(keeps) = self.keeps.clone() {
            let fetch = self.clone();
            self.gate.pass(move || drop_leftovers(&fetch.disk, &fetch.cache, &keeps)).await?;
        }
        Ok(tree)
    }

    /// Fetches the chunks that are not cached. Cancel safe: fetched chunks stay cached.
    pub(crate) async fn chunks(&self, chunks: Vec<Chunk>) -> Result<(), Failure> {
        let cache = Arc::clone(&self.cache);
        let lacking = blocking(move || {
            // Read each chunk instead of testing for it, because a power loss may have corrupted the cache.
            let lacking = chunks.into_iter().filter(|chunk| cache.get(chunk.digest).is_err());
            Ok(lacking.map(|Chunk { digest, size }| Piece { digest, size }).collect())
        });
        self.all(lacking.await?).await
    }

    /// Returns a manifest from the cache, if it is intact. The cache is not synced, so a power loss may have corrupted
    /// it.
    async fn cached(&self, digest: Digest) -> Result<Option<EncodedManifest>, Failure> {
        let cache = Arc::clone(&self.cache);
        match blocking(move || EncodedManifest::read(cache.get(digest)?.to_vec())).await {
            Ok(tree) => Ok(Some(tree)),
            Err(Error::BlobMissing { .. } | Error::BlobCorrupt { .. }) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    async fn whole_manifest(&self, digest: Digest) -> Result<EncodedManifest, Failure> {
        self.pieces(vec![Piece { digest, size: 0 }], 0).await?;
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
        let GivenBy { who, given: bytes } = self.source.delta(&self.set, base, want.manifest).await?;
        let (fetch, set) = (self.clone(), &self.set);
        match self.gate.pass(move || fetch.take_delta(bytes.as_slice(), base, want.manifest)).await {
            Ok(got) => got,
            Err(Failure::Source { .. }) => None,
            Err(Failure::Local(error)) => {
                // Only a malformed delta is the voter's fault. Other errors may come from local files.
                if matches!(error, Error::BadDelta { .. }) {
                    self.source.refuse(&who, &error.to_string());
                }
                tracing::info!(%set, version = want.number, %error, "cannot apply the delta; fetching blobs instead");
                None
            }
        }
    }

    /// Decodes a delta into the cache. Returns `None` if its chunks would not fit.
    fn take_delta(&self, bytes: &[u8], base: Digest, next: Digest) -> Result<Option<EncodedManifest>, Error> {
        if bytes.len() > DELTA_SENT_BYTES_MAX {
            return Err(bad("the size exceeds the limit"));
        }
        let delta = Delta::open(bytes)?;
        if (delta.base(), delta.next()) != (base, next) {
            return Err(bad("base or target version mismatch"));
        }

        let (lent, target) = {
            let disk = self.disk.lock().unwrap_or_else(PoisonError::into_inner);
            (disk.live_tree()?, disk.target())
        };
        // The tree needs at least as much space again.
        if delta.chunk_bytes() > self.cache.capacity_left(&target, delta.chunk_bytes())? {
            return Ok(None);
        }

        let keep = &mut |chunks| self.cache.keep_proven(chunks);
        let made = match &lent {
            // The delta's output is verified, so its input is verified only if the first attempt fails.
            Some(lent) => delta
                .decode(lent.spelled(), &|chunk| lent.read_unproven(chunk.digest), keep)
                .or_else(|_| delta.decode(lent.spelled(), &|chunk| lent.read(chunk.digest), keep))?,
            None => delta.decode(
                &EncodedManifest::default(),
                &|chunk| Err(Error::BlobMissing { digest: chunk.digest }),
                keep,
            )?,
        };

        // Cache the manifest last, because a retry that finds it requests no delta.
        self.cache.keep_proven([(next, made.text().to_vec())])?;
        Ok(Some(made))
    }

    /// Returns the chunks of a version that are nowhere on this machine, and the space that its tree needs.
    fn missing(&self, name: Digest, tree: &Manifest) -> Result<(Vec<Piece>, Space), Error> {
        let relies_on_here = self.can_rely_on_here();
        let is_held = |digest: Digest| self.cache.holds(digest) || relies_on_here && self.source.is_here(digest);

        let (needs, live) = {
            let mut disk = self.disk.lock().unwrap_or_else(PoisonError::into_inner);
            let mut needs = disk.needs(name, tree, &is_held, &self.cache);
            if let Err(Error::NotEnoughSpace { .. }) = &needs {
                // Cached chunks may be using the space, and can be fetched again.
                let mut kept = rollback_chunks(&disk);
                kept.insert(name);
                if let (Layout::Files, Some((_, live))) = (disk.layout(), disk.last_complete()) {
                    // Chunks of files that are already replaced exist only in the cache.
                    kept.extend(live.chunk_names());
                }
                self.cache.drop_others(&kept)?;
                self.cache.compact()?;
                needs = disk.needs(name, tree, &is_held, &self.cache);
            }
            (needs?, disk.live_files()?)
        };

        let stands = |digest| live.as_ref().is_some_and(|live| live.read(digest).is_ok());
        let mut missing = Vec::new();
        for Chunk { digest, size } in needs.fetch {
            // Read each chunk instead of testing for it, because a power loss may have corrupted the cache.
            if !is_held(digest) && !stands(digest) && self.cache.get(digest).is_err() {
                missing.push(Piece { digest, size });
            }
        }
        Ok((missing, needs.space))
    }

    /// Fetches all of `pieces`. Cancel safe: fetched blobs stay cached.
    async fn all(&self, pieces: Vec<Piece>) -> Result<(), Failure> {
        self.progress.expect(bytes(&pieces));
        let mut running: TaskSet<Result<(), Failure>> = TaskSet::new();
        let mut waiting = batches(pieces, FRAMES_BYTES_MAX / 2).into_iter().enumerate();
        loop {
            while running.len() < self.parallel
                && let Some((turn, batch)) = waiting.next()
            {
                let (fetch, size) = (self.clone(), bytes(&batch));
                running.spawn(async move {
                    fetch.pieces(batch, turn).await?;
                    fetch.progress.advance(size);
                    Ok(())
                });
            }
            match running.join_next().await {
                None => return Ok(()),
                Some(Ok(outcome)) => outcome?,
                Some(Err(error)) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
                Some(Err(error)) => return Err(Failure::Source { why: error.to_string(), is_answered: false }),
            }
        }
    }

    /// Fetches, verifies and caches one batch of blobs. `turn` selects the voter to try first.
    async fn pieces(&self, pieces: Vec<Piece>, mut turn: usize) -> Result<(), Failure> {
        let mut left: BTreeSet<Digest> = pieces.iter().map(|piece| piece.digest).collect();
        let mut tries = 0;
        while !left.is_empty() {
            let ask: Vec<Digest> = left.iter().copied().collect();
            let GivenBy { who, given } = self.source.fetch_many(&ask, turn).await?;
            let (cache, wanted) = (Arc::clone(&self.cache), left.clone());
            let (kept, wrong) = self.gate.pass(move || keep_wanted(&cache, &wanted, &given)).await?;
            left.retain(|digest| !kept.contains(digest));
            if let Some(why) = wrong {
                tracing::warn!(set = %self.set, who, why, "voter returned invalid content; preferring other voters");
                self.source.refuse(&who, &why);
                (tries, turn) = (tries + 1, turn + 1);
                if tries > CORRUPT_TRIES {
                    return Err(Failure::Source { why: format!("{who}: {why}"), is_answered: true });
                }
            }
        }
        Ok(())
    }
}

/// Fetches a blob from a blocking thread, while `goes_on` is true. Returns [`Error::BlobMissing`] if no voter supplies
/// it before `until`.
pub(crate) fn fetch_now(
    source: &dyn Source,
    handle: &Handle,
    digest: Digest,
    until: Instant,
    goes_on: &dyn Fn() -> bool,
) -> Result<ChunkBytes, Error> {
    let is_over = || !goes_on() || Instant::now() >= until;
    let given = async {
        while !is_over() {
            let mut asked = source.fetch(digest);
            let answer = loop {
                tokio::select! {
                    answer = &mut asked => break answer,
                    () = sleep(BLOB_WAIT_POLL_EACH) => {}
                }
                if is_over() {
                    return None;
                }
            };
            match answer {
                Ok(blob) => return Some(blob),
                // The voters responded, and none has the blob.
                Err(refused) if refused.is_answered => return None,
                Err(_) => sleep(BLOB_WAIT_POLL_EACH).await,
            }
        }
        None
    };

    match handle.block_on(given) {
        Some(Blob::Plain(plain)) => Ok(ChunkBytes::Claimed(plain)),
        Some(Blob::Frame(bytes)) => {
            let plain = frame::unpack(digest, bytes.as_slice(), Path::new("a voter"))?;
            Ok(ChunkBytes::Proven(Arc::new(plain)))
        }
        None => Err(Error::BlobMissing { digest }),
    }
}

/// Drops the cached blobs that neither the manifests in `keeps` nor a rollback need.
pub(crate) fn drop_leftovers(disk: &Mutex<Disk>, cache: &Cache, keeps: &[Digest]) -> Result<(), Error> {
    let mut kept = cache.named_by(keeps);
    kept.extend(rollback_chunks(&disk.lock().unwrap_or_else(PoisonError::into_inner)));
    cache.drop_others(&kept)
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
struct Piece {
    digest: Digest,
    size: u32,
}

fn bytes(pieces: &[Piece]) -> u64 {
    pieces.iter().map(|piece| u64::from(piece.size)).sum()
}

/// Splits `pieces` into requests of about `bytes` uncompressed bytes each, in order.
fn batches(pieces: Vec<Piece>, bytes: usize) -> Vec<Vec<Piece>> {
    let mut batches: Vec<Vec<Piece>> = Vec::new();
    let mut left = 0;
    for piece in pieces {
        match batches.last_mut() {
            Some(last) if left >= piece.size as usize && last.len() < FRAMES_ASKED_MAX => last.push(piece),
            _ => {
                left = bytes;
                batches.push(vec![piece]);
            }
        }
        left = left.saturating_sub(piece.size as usize);
    }
    batches
}

/// Caches the requested blobs of a response. Returns their digests, and what is wrong with the response, if anything.
fn keep_wanted(
    cache: &Cache,
    wanted: &BTreeSet<Digest>,
    given: &[(Digest, Blob)],
) -> Result<(BTreeSet<Digest>, Option<String>), Error> {
    let (mut kept, mut wrong) = (BTreeSet::new(), None);
    let asked = given.iter().filter(|(digest, _)| wanted.contains(digest)).map(|(digest, blob)| (*digest, blob));
    cache.keep(asked, &mut |digest, taken| match taken {
        Ok(()) => drop(kept.insert(digest)),
        Err(error) => wrong = Some(error.to_string()),
    })?;
    if kept.is_empty() && wrong.is_none() {
        wrong = Some("the response contains none of the requested blobs".to_owned());
    }
    Ok((kept, wrong))
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicU64;

    use super::*;
    use crate::digest_of;

    #[tokio::test]
    async fn closed_gate_waits_for_running_writes_and_rejects_later_ones() {
        let (gate, (begin, begun), (go_on, goes_on)) =
            (CacheGate::default(), tokio::sync::oneshot::channel(), std::sync::mpsc::channel());
        let kept = Arc::new(AtomicU64::new(0));
        let keep = |kept: &Arc<AtomicU64>| {
            let kept = Arc::clone(kept);
            move || {
                kept.fetch_add(1, Ordering::Relaxed);
                Ok(())
            }
        };
        let (passing, first) = (gate.clone(), keep(&kept));
        let slow = tokio::spawn(async move {
            let work = move || {
                begin.send(()).expect("the test waits");
                goes_on.recv().expect("the test goes on");
                first()
            };
            passing.pass(work).await.is_ok()
        });
        begun.await.unwrap();
        // Cancel the caller. The blocking thread keeps running.
        slow.abort();
        let mut closing = std::pin::pin!(gate.close());
        assert!(
            tokio::time::timeout(std::time::Duration::ZERO, &mut closing).await.is_err(),
            "something is on its way"
        );
        go_on.send(()).unwrap();
        closing.await;
        assert_eq!(kept.load(Ordering::Relaxed), 1);
        assert!(gate.pass(keep(&kept)).await.is_err());
        assert_eq!(kept.load(Ordering::Relaxed), 1);
    }

    #[test]
    fn requests_have_about_equal_sizes() {
        let piece = |size: u32| Piece { digest: digest_of(&size.to_le_bytes()), size };
        let sizes = |batches: Vec<Vec<Piece>>| -> Vec<Vec<u32>> {
            batches.iter().map(|batch| batch.iter().map(|piece| piece.size).collect()).collect()
        };
        let pieces = [3, 4, 5, 20, 1, 1].map(piece).to_vec();
        assert_eq!(sizes(batches(pieces, 10)), [vec![3, 4], vec![5], vec![20], vec![1, 1]]);
        assert_eq!(batches(Vec::new(), 10), Vec::<Vec<Piece>>::new());
    }
}
