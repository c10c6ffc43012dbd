//! [`Form::Whole`]: all added chunks as one frame, compressed against all removed chunks, each in manifest order.
//!
//! Invariants:
//! - Stored versions may have this format. Only tests encode it, to check the decoder.
//! - All chunks are in memory at once, up to [`DELTA_PLAIN_BYTES_MAX`].

use leaseward_state::config::Chunk;

use super::compress::{compress_with_prefix, expand};
use super::{Body, Delta, Form, KeepChunks, ReadChunk, Stop, bad, only_in, plain_bytes, read_exactly};
use crate::error::Result;
use crate::limits::DELTA_PLAIN_BYTES_MAX;
use crate::{EncodedManifest, digest_of};

pub(super) fn encode(
    base: &EncodedManifest,
    next: &EncodedManifest,
    read: &ReadChunk<'_>,
    max_bytes: usize,
) -> Result<Body, Stop> {
    let (removed, added) = (only_in(base, next), only_in(next, base));
    let size = plain_bytes(&added);
    if plain_bytes(&removed) + size > DELTA_PLAIN_BYTES_MAX as u64 {
        return Err(Stop::TooLong);
    }

    let manifest = compress_with_prefix(base.text(), [Ok(next.text())], next.text().len(), max_bytes)?;
    let chunks = match size {
        0 => Vec::new(),
        _ => compress_with_prefix(&joined(&removed, read)?, added.into_iter().map(read), size as usize, max_bytes)?,
    };
    Ok(Body { form: Form::Whole, manifest, chunks, chunk_bytes: size })
}

pub(super) fn decode(
    delta: &Delta<'_>,
    base: &EncodedManifest,
    read: &ReadChunk<'_>,
    keep: &mut KeepChunks<'_>,
) -> Result<EncodedManifest> {
    let next = delta.manifest(base.text(), base)?;
    let (removed, added) = (only_in(base, &next), only_in(&next, base));
    let size = plain_bytes(&added);
    if size != delta.chunk_bytes || plain_bytes(&removed) + size > DELTA_PLAIN_BYTES_MAX as u64 {
        return Err(bad("the chunks do not match the manifest"));
    }
    if added.is_empty() {
        return if delta.chunks.is_empty() {
            Ok(next)
        } else {
            Err(bad("found chunks that the manifest does not reference"))
        };
    }

    let plain = expand(delta.chunks, &joined(&removed, read)?, size as usize)?;
    let mut remaining = plain.as_slice();
    let cut = |chunk: Chunk| match remaining.split_off(..chunk.size as usize) {
        Some(bytes) if digest_of(bytes) == chunk.digest => Ok((chunk.digest, bytes.to_vec())),
        _ => Err(bad(format!("digest mismatch for chunk {}", chunk.digest))),
    };
    keep(added.into_iter().map(cut).collect::<Result<_>>()?)?;
    Ok(next)
}

fn joined(chunks: &[Chunk], read: &ReadChunk<'_>) -> Result<Vec<u8>> {
    let mut bytes = Vec::with_capacity(plain_bytes(chunks) as usize);
    for chunk in chunks {
        bytes.append(&mut read_exactly(read, *chunk)?);
    }
    Ok(bytes)
}
