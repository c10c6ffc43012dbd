//! Prepares a config version for its commit.
//!
//! Invariant: a prepared version either has every blob on a quorum, or has a delta that fits its log entry. The delta's
//! base is the newest version, which a quorum must be able to rebuild after older ones are dropped. In both cases this
//! voter has parsed the manifest and holds every blob that the newest version lacks.
//!
//! Deltas against older versions are not supported.

use std::sync::Arc;

use leaseward_os::spawn_blocking;
use leaseward_state::config::delta::InlineDelta;
use leaseward_state::config::{Chunk, Digest};
use leaseward_state::limits::DELTA_BYTES_MAX;
use leaseward_sync::format::delta::{
    Form, {self},
};
use leaseward_sync::limits::DELTA_SENT_BYTES_MAX;
use leaseward_sync::{BlobStore, DigestSet, EncodedManifest};
use tracing::{debug, warn};

use super::quorum::Change;
use super::{QuorumContent, missing_everywhere};
use crate::error::Result;
use crate::limits::DELTA_PACK_BYTES;

/// A config version that is safe to commit, from [`QuorumContent::ready`].
#[derive(Debug, Clone)]
pub struct PreparedVersion {
    /// Number of regular files.
    pub files: u64,
    /// Total size of the files, in bytes.
    pub bytes: u64,
    /// The delta from the newest version, for the log entry. If `None`, a quorum of voters holds every blob.
    pub delta: Option<InlineDelta>,
}

impl QuorumContent {
    /// Validates `manifest` and prepares it for a commit, as an inline delta or by replicating its blobs. `base` is one
    /// of:
    /// - `Some(Some((number, digest)))`: the set's newest version and its manifest.
    /// - `Some(None)`: the set has no version yet.
    /// - `None`: replicate all content to a quorum, whatever its size.
    ///
    /// # Errors
    /// [`Error::Failed`](crate::Error::Failed) if a blob is missing (`LW0801`) or the manifest is invalid;
    /// [`Error::Unavailable`](crate::Error::Unavailable) if too few voters store the blobs.
    pub async fn ready(&self, base: Option<Option<(u64, Digest)>>, manifest: Digest) -> Result<PreparedVersion> {
        let ready = self.prepare(base, manifest).await?;
        self.prepared.insert(manifest, ready.clone());
        Ok(ready)
    }

    pub(super) async fn prepare(
        &self,
        base: Option<Option<(u64, Digest)>>,
        manifest: Digest,
    ) -> Result<PreparedVersion> {
        let old = base.flatten().map(|(_, old)| old);
        // The old manifest speeds up parsing the new one, which mostly equals it. It is not worth fetching for that.
        let old_manifest = match old {
            Some(old) if self.lacking(&[old]).await.is_empty() => self.manifest_now(old, None).await.ok(),
            _ => None,
        };
        let next = self.manifest_with_base(manifest, old_manifest.as_ref()).await?;
        self.check_links(&next, None).await?;
        let (files, bytes) = next.totals();

        let change = match base {
            Some(base) if self.can_be_delta_base(base).await => self.change(base, &next).await?,
            _ => None,
        };
        if let Some(change) = &change {
            if change.fits_entry(self.replica.network_allowance()) {
                self.check_manifest(Arc::clone(&next), old_manifest).await?;
                self.make_inline_durable(&next).await?;
                let base = base.flatten().map_or(0, |(number, _)| number);
                return Ok(PreparedVersion {
                    files,
                    bytes,
                    delta: Some(InlineDelta { base, bytes: change.delta.clone() }),
                });
            }
            self.deltas.insert((change.base, manifest), Some(change.delta.clone()));
        }

        // The log entry will carry no delta, so every blob must be durable before the commit.
        let mut referenced = vec![manifest];
        if let Some(old) = old
            && let Ok(old) = self.manifest(old).await
        {
            // Voters are queried in batches. With the new chunks first, the later batches normally find nothing
            // missing.
            referenced.extend(delta::only_in(&next, &old).iter().map(|chunk| chunk.digest));
        }
        let first: DigestSet = referenced.iter().copied().collect();
        referenced.extend(next.chunk_names().into_iter().filter(|name| !first.contains(name)));
        self.make_durable(change.map(Arc::new), &referenced).await?;
        self.check_manifest(next, old_manifest).await?;
        Ok(PreparedVersion { files, bytes, delta: None })
    }

    /// Refuses a manifest that does not match its blobs. The blobs must be present.
    async fn check_manifest(&self, next: Arc<EncodedManifest>, old: Option<Arc<EncodedManifest>>) -> Result<()> {
        self.with_store(move |store| store.check_manifest(&next, &old.unwrap_or_default())).await
    }

    /// Returns a version's delta, if it fits in the log entry or is worth sending out of band.
    async fn change(&self, base: Option<(u64, Digest)>, next: &Arc<EncodedManifest>) -> Result<Option<Change>> {
        let (number, old) = match base {
            None => (0, Arc::default()),
            // If the old version is unreadable here, the new one is published without a delta.
            Some((number, digest)) => match self.manifest(digest).await {
                Ok(old) => (number, old),
                Err(error) => {
                    warn!(version = number, %error, "cannot read the newest version; publishing without a delta");
                    return Ok(None);
                }
            },
        };

        // The encoder reads both the added and the removed chunks. A missing added chunk fails the publish; a missing
        // removed chunk only rules out the delta.
        let fresh = delta::only_in(next, &old);
        let digests: Vec<Digest> = fresh.iter().map(|chunk| chunk.digest).collect();
        let total = digests.len();
        let missing = self.fetch_or_build(self.lacking(&digests).await).await?;
        if let Some(first) = missing.first() {
            return Err(missing_everywhere(&missing, total, *first));
        }
        let removed = delta::only_in(&old, next);
        let digests: Vec<Digest> = removed.iter().map(|chunk| chunk.digest).collect();
        if !self.fetch_or_build(self.lacking(&digests).await).await?.is_empty() {
            return Ok(None);
        }

        let (removed_bytes, fresh_bytes) = (delta::plain_bytes(&removed), delta::plain_bytes(&fresh));
        let plain_bytes = removed_bytes + fresh_bytes;
        // Megabytes of edits justify a delta, however much new content comes with them.
        let has_edits = delta::is_edit(removed_bytes, fresh_bytes.min(4 * DELTA_SENT_BYTES_MAX as u64));
        let (form, bytes_max) = match has_edits {
            true => (Form::SomeParts, DELTA_SENT_BYTES_MAX),
            false => (Form::Parts, DELTA_BYTES_MAX),
        };

        if has_large_additions(&old, next, &fresh) {
            // The content must be compressed to become durable before the commit, so start that now.
            let store = Arc::clone(&self.store);
            drop(spawn_blocking(move || store.compress()));
        }

        let base = old.name();
        let next = Arc::clone(next);
        let permit = self.deltas.permit().await;
        let encode = move |store: &BlobStore| {
            let _permit = permit;
            delta::encode(form, &old, &next, &|chunk| store.get(chunk.digest), bytes_max)
        };
        match self.with_store(encode).await {
            Ok(bytes) => Ok(bytes.map(|bytes| Change { base, fresh, plain_bytes, delta: bytes.into() })),
            Err(error) => {
                debug!(version = number, %error, "failed to compute a delta from the newest version");
                Ok(None)
            }
        }
    }
}

/// Returns whether `fresh` has so much content at new paths that it is unlikely to fit in a log entry. Text compresses
/// to about a third.
fn has_large_additions(old: &EncodedManifest, next: &EncodedManifest, fresh: &[Chunk]) -> bool {
    let threshold = 4 * DELTA_BYTES_MAX as u64;
    if delta::plain_bytes(fresh) <= threshold {
        return false;
    }
    let fresh: DigestSet = fresh.iter().map(|chunk| chunk.digest).collect();
    let new =
        next.entries.iter().filter(|entry| old.entry(&entry.path).is_none()).flat_map(|entry| entry.node.chunks());
    new.filter(|chunk| fresh.contains(&chunk.digest)).map(|chunk| u64::from(chunk.size)).sum::<u64>() > threshold
}

/// Applies a delta to a store that has its base. Returns the number of blobs stored.
pub(crate) fn apply_delta(store: &BlobStore, bytes: &[u8], next: Digest) -> leaseward_sync::Result<usize> {
    let delta = delta::Delta::open(bytes)?;
    let base = if delta.base() == leaseward_sync::empty_tree() {
        EncodedManifest::default()
    } else {
        EncodedManifest::read_named(store.get(delta.base())?, delta.base(), None)?
    };
    if delta.next() != next {
        return Err(leaseward_sync::Error::BadDelta { why: "the delta is for another version".to_owned() });
    }
    let put = |blobs: Vec<(Digest, Vec<u8>)>| store.put_plain(blobs.iter().map(|(name, bytes)| (*name, &bytes[..])));
    let (mut waiting, mut bytes, mut blobs) = (Vec::new(), 0, 1);
    let manifest = delta.decode(&base, &|chunk| store.get(chunk.digest), &mut |chunks| {
        blobs += chunks.len();
        bytes += chunks.iter().map(|(_, plain)| plain.len()).sum::<usize>();
        waiting.extend(chunks);
        if bytes >= DELTA_PACK_BYTES {
            bytes = 0;
            put(std::mem::take(&mut waiting))?;
        }
        Ok(())
    })?;
    put(waiting)?;
    // The manifest is stored last, because its presence stops other tasks from requesting the delta.
    store.put_plain(std::iter::once((next, manifest.text())))?;
    Ok(blobs)
}
