//! The disk and wire format of a blob: a short header and the payload, compressed if that saves space.
//!
//! Invariants:
//! - [`unpack`] returns bytes only if they match the requested digest.
//! - A malicious frame cannot cause an allocation above the blob size limit.
//! - A format change requires a new version number.

use std::path::Path;
use std::sync::{Mutex, PoisonError};

use leaseward_state::config::Digest;
use zstd::bulk::{Compressor, Decompressor};

use crate::digest_of;
use crate::error::{Error, Result};
use crate::limits::{BLOB_BYTES_MAX, BLOB_ZSTD_LEVEL, POOLED_CONTEXTS_MAX};

const MAGIC: [u8; 4] = *b"LWBF";
const VERSION: u8 = 1;
const RAW: u8 = 0;
const ZSTD: u8 = 1;
/// Like [`RAW`], but compression is deferred to the store, which needs space for both forms while it compresses.
const DEFERRED: u8 = 2;
/// Magic 4, version 1, method 1, zero 2, plain length 4, crc32c 4 (of the first twelve bytes and the payload).
pub(crate) const HEADER: usize = 16;

/// The maximum size of a frame: an incompressible blob and the header.
pub const FRAME_BYTES_MAX: usize = BLOB_BYTES_MAX + HEADER;

/// The maximum overhead per blob in the output of [`join`].
pub const JOINED_BYTES_MORE: usize = JOINED_PREFIX_BYTES + HEADER;

/// The digest and the length that precede each frame in the output of [`join`].
const JOINED_PREFIX_BYTES: usize = 32 + 4;

static PACKERS: ContextPool<Compressor<'static>> = ContextPool(Mutex::new(Vec::new()));
static UNPACKERS: ContextPool<Decompressor<'static>> = ContextPool(Mutex::new(Vec::new()));

/// A pool of zstd contexts. Creating one costs more than compressing a small file.
struct ContextPool<T>(Mutex<Vec<T>>);

impl<T> ContextPool<T> {
    fn with_context<R>(
        &self,
        make: impl FnOnce() -> std::io::Result<T>,
        work: impl FnOnce(&mut T) -> std::io::Result<R>,
    ) -> std::io::Result<R> {
        // A panic under the lock cannot leave the list inconsistent.
        let lock = || self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let spare = lock().pop();
        let mut context = spare.map_or_else(make, Ok)?;
        let done = work(&mut context)?;
        let mut spares = lock();
        if spares.len() < POOLED_CONTEXTS_MAX {
            spares.push(context);
        }
        Ok(done)
    }
}

/// Returns the frame of these plain bytes.
///
/// # Errors
/// [`Error::TooLarge`] above [`BLOB_BYTES_MAX`].
pub fn pack(plain: &[u8]) -> Result<Vec<u8>> {
    check_size(plain)?;
    let mut frame = vec![0; HEADER + zstd::zstd_safe::compress_bound(plain.len())];
    // A failure to compress only costs space.
    let compressed = PACKERS.with_context(
        || Compressor::new(BLOB_ZSTD_LEVEL),
        |packer| packer.compress_to_buffer(plain, &mut frame[HEADER..]),
    );
    let method = match compressed.ok().filter(|size| *size < plain.len()) {
        Some(size) => {
            frame.truncate(HEADER + size);
            // Callers budget memory by a frame's length, so release the spare capacity.
            frame.shrink_to_fit();
            ZSTD
        }
        None => {
            frame.truncate(HEADER);
            frame.extend_from_slice(plain);
            RAW
        }
    };
    seal(&mut frame, method, plain.len());
    Ok(frame)
}

/// Like [`pack`], but defers compression. Used to reduce latency when the receiver is on the same machine.
///
/// # Errors
/// As [`pack`].
pub fn pack_later(plain: &[u8]) -> Result<Vec<u8>> {
    check_size(plain)?;
    let mut frame = Vec::with_capacity(HEADER + plain.len());
    frame.resize(HEADER, 0);
    frame.extend_from_slice(plain);
    seal(&mut frame, DEFERRED, plain.len());
    Ok(frame)
}

/// Returns whether a frame's compression was deferred. Does not validate the frame.
pub(crate) fn is_compression_deferred(frame: &[u8]) -> bool {
    frame.get(5) == Some(&DEFERRED)
}

/// Compresses a validated frame if its compression was deferred.
pub(crate) fn compress_deferred(frame: Vec<u8>) -> Result<Vec<u8>> {
    if is_compression_deferred(&frame) { pack(&frame[HEADER..]) } else { Ok(frame) }
}

fn check_size(plain: &[u8]) -> Result<()> {
    let (what, size, limit) = ("bytes in a blob", plain.len() as u64, BLOB_BYTES_MAX as u64);
    if size > limit { Err(Error::TooLarge { what, size, limit }) } else { Ok(()) }
}

/// Fills in the header of a frame whose payload is already in place.
fn seal(frame: &mut [u8], method: u8, plain_bytes: usize) {
    frame[..4].copy_from_slice(&MAGIC);
    frame[4..8].copy_from_slice(&[VERSION, method, 0, 0]);
    frame[8..12].copy_from_slice(&(plain_bytes as u32).to_le_bytes());
    let crc = crc32c::crc32c_append(crc32c::crc32c(&frame[..12]), &frame[HEADER..]);
    frame[12..HEADER].copy_from_slice(&crc.to_le_bytes());
}

/// Validates a frame's header and checksum, but not its digest.
///
/// # Errors
/// [`Error::BlobCorrupt`] for anything that is not a frame.
pub fn check(digest: Digest, frame: &[u8], origin: &Path) -> Result<()> {
    parts(digest, frame, origin).map(drop)
}

/// Returns the uncompressed length in a frame's header, without validating the frame.
pub(crate) fn plain_length(header: &[u8; HEADER]) -> u32 {
    u32::from_le_bytes([header[8], header[9], header[10], header[11]])
}

/// The method, the plain length and the payload of a frame.
fn parts<'a>(digest: Digest, frame: &'a [u8], origin: &Path) -> Result<(u8, usize, &'a [u8])> {
    let corrupt = |why| Error::BlobCorrupt { path: origin.to_owned(), digest, why };
    let Some((header, payload)) = frame.split_at_checked(HEADER) else {
        return Err(corrupt("truncated header"));
    };
    let u32_at = |at: usize| u32::from_le_bytes([header[at], header[at + 1], header[at + 2], header[at + 3]]);
    if header[..4] != MAGIC || header[4] != VERSION || header[6..8] != [0, 0] {
        return Err(corrupt("unrecognized header"));
    }
    let length = u32_at(8) as usize;
    if length > BLOB_BYTES_MAX {
        return Err(corrupt("the declared size exceeds the blob size limit"));
    }
    if u32_at(12) != crc32c::crc32c_append(crc32c::crc32c(&header[..12]), payload) {
        return Err(corrupt("checksum mismatch"));
    }
    Ok((header[5], length, payload))
}

/// Returns the plain bytes of a frame that should hold `digest`. `origin` names the file or peer for the error.
///
/// # Errors
/// [`Error::BlobCorrupt`] for anything that is not exactly the frame of that content.
pub fn unpack(digest: Digest, frame: &[u8], origin: &Path) -> Result<Vec<u8>> {
    let corrupt = |why| Error::BlobCorrupt { path: origin.to_owned(), digest, why };
    let (method, length, payload) = parts(digest, frame, origin)?;
    let plain = match method {
        RAW | DEFERRED => payload.to_vec(),
        ZSTD => UNPACKERS
            .with_context(Decompressor::new, |unpacker| unpacker.decompress(payload, length))
            .map_err(|_| corrupt("decompression failed"))?,
        _ => return Err(corrupt("unknown compression method")),
    };
    if plain.len() != length {
        return Err(corrupt("length mismatch"));
    }
    if digest_of(&plain) != digest {
        return Err(corrupt("digest mismatch"));
    }
    Ok(plain)
}

/// Like [`unpack`], without returning the bytes.
///
/// # Errors
/// As [`unpack`].
pub fn verify(digest: Digest, frame: &[u8], origin: &Path) -> Result<()> {
    match parts(digest, frame, origin)? {
        (RAW | DEFERRED, length, plain) if plain.len() == length && digest_of(plain) == digest => Ok(()),
        _ => unpack(digest, frame, origin).map(drop),
    }
}

/// Concatenates frames, each preceded by its digest and its length.
#[must_use]
pub fn join<B: AsRef<[u8]>>(frames: &[(Digest, B)]) -> Vec<u8> {
    let mut joined =
        Vec::with_capacity(frames.iter().map(|(_, frame)| JOINED_PREFIX_BYTES + frame.as_ref().len()).sum());
    for (digest, frame) in frames {
        append(&mut joined, *digest, frame.as_ref());
    }
    joined
}

/// Appends a frame in the format of [`join`].
pub fn append(joined: &mut Vec<u8>, digest: Digest, frame: &[u8]) {
    joined.extend_from_slice(&digest.0);
    joined.extend_from_slice(&(frame.len() as u32).to_le_bytes());
    joined.extend_from_slice(frame);
}

/// Splits the output of [`join`] into frames, without verifying them. Returns `None` for malformed input.
#[must_use]
pub fn split(mut joined: &[u8]) -> Option<Vec<(Digest, &[u8])>> {
    let mut frames = Vec::new();
    while !joined.is_empty() {
        let (digest, rest) = joined.split_first_chunk::<32>()?;
        let (length, rest) = rest.split_first_chunk::<4>()?;
        let (frame, rest) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)?;
        frames.push((Digest(*digest), frame));
        joined = rest;
    }
    Some(frames)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn blobs() -> [Vec<u8>; 4] {
        let noise = (0..2000u32).flat_map(|i| *blake3::hash(&i.to_le_bytes()).as_bytes()).collect();
        [vec![], b"x".to_vec(), b"same ".repeat(4000), noise]
    }

    #[test]
    fn frame_round_trips_and_is_small() {
        for plain in blobs() {
            let frame = pack(&plain).unwrap();
            assert!(frame.len() <= plain.len() + HEADER);
            assert!(
                frame.capacity() <= plain.len().min(frame.len() * 2) + plain.len() / 64 + 1024,
                "nor does it hold more"
            );
            assert_eq!(unpack(digest_of(&plain), &frame, Path::new("here")).unwrap(), plain);
        }
        assert!(pack(&vec![0; BLOB_BYTES_MAX + 1]).is_err());
    }

    #[test]
    fn truncation_and_bit_flips_are_refused() {
        for plain in &blobs()[1..3] {
            let (digest, frame) = (digest_of(plain), pack(plain).unwrap());
            for length in 0..frame.len() {
                assert!(unpack(digest, &frame[..length], Path::new("here")).is_err());
            }
            for bit in 0..frame.len() * 8 {
                let mut bad = frame.clone();
                bad[bit / 8] ^= 1 << (bit % 8);
                assert!(unpack(digest, &bad, Path::new("here")).is_err(), "bit {bit}");
            }
        }
    }

    #[test]
    fn joined_frames_split_unless_truncated() {
        let frames: Vec<_> = blobs().iter().map(|plain| (digest_of(plain), pack(plain).unwrap())).collect();
        let joined = join(&frames);
        let decoded: Vec<_> =
            split(&joined).unwrap().into_iter().map(|(digest, frame)| (digest, frame.to_vec())).collect();
        assert_eq!(decoded, frames);
        assert_eq!(split(&[]), Some(Vec::new()));
        for length in (1..joined.len()).filter(|length| length % 97 == 0) {
            assert!(split(&joined[..length]).is_none_or(|some| some.len() < frames.len()));
        }
    }

    #[test]
    fn stored_format_is_stable() {
        let hex: String = pack(b"leaseward").unwrap().iter().map(|byte| format!("{byte:02x}")).collect();
        expect_test::expect!["4c57424601000000090000008aaa81d66c6561736577617264"].assert_eq(&hex);
    }
}
