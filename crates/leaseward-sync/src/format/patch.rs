//! The rsync algorithm between one voter and a publisher that lacks the previous version.
//!
//! The voter lists the blobs that it lacks and those that they replace ([`parts`]). For each part it returns block
//! checksums of the old blobs ([`Outline::signature`]). The publisher sends the bytes that match no block
//! ([`Outline::patch`]).
//!
//! Invariants:
//! - Checksums are only hints. Output is stored under its own hash, so a collision produces a blob that no manifest
//!   references.
//! - No input causes a panic, or allocates more than a small multiple of [`BLOB_BYTES_MAX`].
//!
//! Patches do not exploit similarity between different paths. A node that has both versions uses a
//! [delta](crate::format::delta) instead.

use std::io::Read as _;

use fast_rsync::{Signature, SignatureOptions};
use leaseward_state::config::{Digest, Manifest};

use crate::error::Result;
use crate::format::delta::pairing::{aligned_runs, replaced};
use crate::format::delta::{bad, plain_bytes};
use crate::format::tables::DigestSet;
use crate::limits::{
    BLOB_BYTES_MAX, BLOB_ZSTD_LEVEL, FRAMES_PER_REQUEST_MAX, PATCH_BLOCK_BYTES, PATCH_HASH_BYTES, PATCH_PART_BYTES,
};

/// Blobs that a voter lacks, and the blobs that it has which probably contain most of their bytes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Part {
    /// The replaced blobs. If there are none, the new blobs are sent in full.
    pub old: Vec<Digest>,
    /// The missing blobs, in manifest order.
    pub new: Vec<Digest>,
}

/// Groups the chunks of `next` that are `missing`, each once, with the chunks that they replace at the same path in
/// `base`.
#[must_use]
pub fn parts(base: &Manifest, next: &Manifest, mut missing: DigestSet) -> Vec<Part> {
    let (mut unpatched, mut parts, mut capacity) = (Part::default(), Vec::<Part>::new(), 0);
    for (old, new) in replaced(base, next, &mut missing) {
        for (old, new) in aligned_runs((&old, &new), PATCH_PART_BYTES, 1) {
            let (old_bytes, new_bytes) = (plain_bytes(old), plain_bytes(new));
            // An edit costs at least one block, and content of very different sizes has little in common.
            if old_bytes.min(new_bytes) < 2 * u64::from(PATCH_BLOCK_BYTES) || old_bytes > 8 * new_bytes {
                unpatched.new.extend(new.iter().map(|chunk| chunk.digest));
                continue;
            }

            let bytes = old_bytes.max(new_bytes);
            if bytes > capacity {
                parts.push(Part::default());
                capacity = PATCH_PART_BYTES;
            }
            capacity = capacity.saturating_sub(bytes);
            let part = parts.last_mut().expect("a part was pushed above");
            part.old.extend(old.iter().map(|chunk| chunk.digest));
            part.new.extend(new.iter().map(|chunk| chunk.digest));
        }
    }
    parts.extend((!unpatched.new.is_empty()).then_some(unpatched));
    parts
}

impl Part {
    /// Encodes parts for transfer: for each, the old and the new digests. Each list follows its length as 4
    /// little-endian bytes.
    #[must_use]
    pub fn join(parts: &[Self]) -> Vec<u8> {
        let mut bytes = Vec::new();
        for digests in parts.iter().flat_map(|part| [&part.old, &part.new]) {
            write_list(&mut bytes, digests.iter().map(|digest| digest.0));
        }
        bytes
    }

    /// Decodes the output of [`Part::join`].
    ///
    /// # Errors
    /// [`crate::Error::BadDelta`] for malformed input.
    pub fn split(mut bytes: &[u8]) -> Result<Vec<Self>> {
        let mut parts = Vec::new();
        while !bytes.is_empty() {
            parts.push(Self { old: read_list(&mut bytes, Digest)?, new: read_list(&mut bytes, Digest)? });
        }
        Ok(parts)
    }
}

/// The inputs and output sizes of a patch. Sent as the signature request and as the patch's header.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Outline {
    /// The old blobs, which the patch treats as one concatenated input.
    pub old: Vec<Digest>,
    /// The size of each blob that the patch produces.
    pub sizes: Vec<u32>,
}

impl Outline {
    /// Encodes the outline for transfer: the digests and the sizes, each list after its length. Numbers are 4
    /// little-endian bytes.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        write_list(&mut bytes, self.old.iter().map(|digest| digest.0));
        write_list(&mut bytes, self.sizes.iter().map(|size| size.to_le_bytes()));
        bytes
    }

    /// Returns the outline that these bytes begin with, and the rest.
    ///
    /// # Errors
    /// [`crate::Error::BadDelta`] if it is truncated or exceeds the limits of a patch.
    pub fn decode(mut bytes: &[u8]) -> Result<(Self, &[u8])> {
        let outline = Self { old: read_list(&mut bytes, Digest)?, sizes: read_list(&mut bytes, u32::from_le_bytes)? };
        if outline.old.len().max(outline.sizes.len()) > FRAMES_PER_REQUEST_MAX
            || outline.bytes() > BLOB_BYTES_MAX as u64
        {
            return Err(bad("the declared size exceeds the limit"));
        }
        Ok((outline, bytes))
    }

    fn bytes(&self) -> u64 {
        self.sizes.iter().copied().map(u64::from).sum()
    }

    /// Returns the librsync signature of the old bytes. The block size grows if they outnumber the new bytes, so the
    /// signature never costs more than a thirtieth of what it can save.
    #[must_use]
    pub fn signature(&self, old: &[u8]) -> Vec<u8> {
        let times = (old.len() as u64 / self.bytes().max(1)).clamp(1, BLOB_BYTES_MAX as u64 >> 10) as u32;
        let options = SignatureOptions { block_size: times * PATCH_BLOCK_BYTES, crypto_hash_size: PATCH_HASH_BYTES };
        Signature::calculate(old, options).into_serialized()
    }

    /// Returns the outline, followed by a librsync delta in one zstd frame. The delta produces `new` from the bytes
    /// that have this signature.
    ///
    /// # Errors
    /// [`crate::Error::BadDelta`] for an invalid signature.
    pub fn patch(&self, signature: Vec<u8>, new: &[u8]) -> Result<Vec<u8>> {
        // A block size of zero would make the search loop forever.
        if signature.get(4..8) == Some(&[0; 4]) {
            return Err(bad("the signature's block size is zero"));
        }
        let signature = Signature::deserialize(signature).map_err(bad)?;
        let mut steps = Vec::new();
        fast_rsync::diff(&signature.index(), new, &mut steps).map_err(bad)?;
        let mut bytes = self.encode();
        bytes.append(&mut zstd::bulk::compress(&steps, BLOB_ZSTD_LEVEL).map_err(bad)?);
        Ok(bytes)
    }

    /// Applies a patch to the old bytes and returns the new blobs, concatenated. [`Outline::blobs`] splits them.
    ///
    /// # Errors
    /// [`crate::Error::BadDelta`] if the patch does not fit the old bytes, or its output size differs from the outline.
    pub fn apply(&self, old: &[u8], patch: &[u8]) -> Result<Vec<u8>> {
        let size = self.bytes() as usize;
        let mut decoder = zstd::stream::read::Decoder::with_buffer(patch).map_err(bad)?;
        decoder.window_log_max(BLOB_BYTES_MAX.ilog2()).map_err(bad)?;
        let mut steps = Vec::new();
        // A block reference is shorter than its block, so the longest valid patch is all new bytes plus a short header.
        decoder.take(self.bytes() + u64::from(PATCH_BLOCK_BYTES)).read_to_end(&mut steps).map_err(bad)?;
        let mut new = Vec::with_capacity(size);
        fast_rsync::apply_limited(old, &steps, &mut new, size).map_err(bad)?;
        if new.len() == size { Ok(new) } else { Err(bad("length mismatch")) }
    }

    /// Splits the output of [`Outline::apply`] into blobs.
    pub fn blobs<'a>(&self, mut new: &'a [u8]) -> impl Iterator<Item = &'a [u8]> {
        self.sizes.iter().map_while(move |size| new.split_off(..*size as usize))
    }
}

fn write_list<const N: usize>(bytes: &mut Vec<u8>, list: impl ExactSizeIterator<Item = [u8; N]>) {
    bytes.extend_from_slice(&(list.len() as u32).to_le_bytes());
    bytes.extend(list.flatten());
}

fn read_list<const N: usize, T>(bytes: &mut &[u8], read: impl Fn([u8; N]) -> T) -> Result<Vec<T>> {
    let truncated = || bad("truncated patch message");
    let (count, rest) = bytes.split_first_chunk().ok_or_else(truncated)?;
    let list = rest.as_chunks::<N>().0.get(..u32::from_le_bytes(*count) as usize).ok_or_else(truncated)?;
    *bytes = &rest[list.len() * N..];
    Ok(list.iter().copied().map(read).collect())
}

#[cfg(test)]
#[path = "patch_tests.rs"]
mod tests;
