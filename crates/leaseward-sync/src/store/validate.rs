//! Validates an untrusted manifest against the stored blobs, at the cost of one header read per changed chunk.
//!
//! Invariants:
//! - Chunk sizes are correct, because quotas and members' space checks rely on them.
//! - No file claims the digest of a different file in this or the previous version, because members would reuse that
//!   file.
//!
//! The digest of a new multi-chunk file is not verified here, since that requires reading all of it. Members verify it
//! while writing, and reject a mismatch.

use std::os::unix::fs::FileExt as _;

use leaseward_state::config::{Chunk, Digest, Manifest, ManifestNode};

use super::BlobStore;
use crate::DigestMap;
use crate::error::{Error, Result};
use crate::format::frame;

impl BlobStore {
    /// Checks the entries of `next` that differ from `old` against the intact blobs in this store.
    ///
    /// # Errors
    /// [`Error::IllegalTree`] with the first path whose entry is wrong.
    pub fn check_manifest(&self, next: &Manifest, old: &Manifest) -> Result<()> {
        let (mut by_digest, mut sizes) = (None, None);
        let mut before = old.entries.iter().peekable();
        for entry in &next.entries {
            let ManifestNode::File { digest, chunks, .. } = &entry.node else { continue };
            while before.next_if(|existing| existing.path < entry.path).is_some() {}
            let existing = before.peek().filter(|existing| existing.path == entry.path).map(|existing| &existing.node);
            let old_chunks = existing.map_or(&[][..], ManifestNode::chunks);
            if old_chunks == chunks && matches!(existing, Some(ManifestNode::File { digest: was, .. }) if was == digest)
            {
                continue;
            }

            let old_chunks: DigestMap<u32> = old_chunks.iter().map(|chunk| (chunk.digest, chunk.size)).collect();
            for chunk in chunks.iter().filter(|chunk| old_chunks.get(&chunk.digest) != Some(&chunk.size)) {
                // A lagging voter may lack the previous version's blobs, so fall back to its manifest.
                let before = || sizes.get_or_insert_with(|| sizes_in(old)).get(&chunk.digest).copied();
                if let Some(size) = self.size_of(*chunk).or_else(before).filter(|size| *size != chunk.size) {
                    let reason = format!("chunk {} has {size} bytes, not {}", chunk.digest, chunk.size);
                    return Err(Error::illegal(&entry.path, reason));
                }
            }

            // Hashing a whole file is slow, so do it only if another file has this digest with different chunks.
            if chunks.len() > 1 {
                let by_digest = by_digest.get_or_insert_with(|| files_by_digest(old, next));
                if by_digest.get(digest).is_some_and(Option::is_none)
                    && self.file_digest(chunks).is_some_and(|actual| actual != *digest)
                {
                    return Err(Error::illegal(
                        &entry.path,
                        "the digest belongs to another file and does not match the chunks",
                    ));
                }
            }
        }
        Ok(())
    }

    /// Returns the size of a chunk's blob, if the store has it.
    fn size_of(&self, chunk: Chunk) -> Option<u32> {
        let (_, file, location) = self.open_pack(chunk.digest).ok()?;
        let mut header = [0; frame::HEADER];
        file.read_exact_at(&mut header, u64::from(location.offset)).ok()?;
        if frame::plain_length(&header) == chunk.size {
            return Some(chunk.size);
        }
        // A damaged header is not the manifest's fault.
        self.get(chunk.digest).ok()?.len().try_into().ok()
    }

    fn file_digest(&self, chunks: &[Chunk]) -> Option<Digest> {
        let mut hasher = blake3::Hasher::new();
        for chunk in chunks {
            hasher.update(&self.get(chunk.digest).ok()?);
        }
        Some(Digest(hasher.finalize().into()))
    }
}

fn sizes_in(manifest: &Manifest) -> DigestMap<u32> {
    manifest.chunks().map(|chunk| (chunk.digest, chunk.size)).collect()
}

/// Maps each file digest to its chunks, or to `None` if two files with that digest have different chunks.
fn files_by_digest<'a>(old: &'a Manifest, next: &'a Manifest) -> DigestMap<Option<&'a [Chunk]>> {
    let mut by_digest = DigestMap::default();
    for entry in old.entries.iter().chain(&next.entries) {
        if let ManifestNode::File { digest, chunks, .. } = &entry.node {
            by_digest
                .entry(*digest)
                .or_insert(Some(chunks.as_slice()))
                .take_if(|existing| *existing != chunks.as_slice());
        }
    }
    by_digest
}
