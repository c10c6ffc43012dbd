//! Compresses bytes into one zstd frame against a prefix that both sides have.
//!
//! Invariants:
//! - Compression stops as soon as the output exceeds its limit.
//! - No frame expands beyond the size that the reader expects.

use std::io::Write;

use zstd::zstd_safe::{CParameter, DCtx};

use super::{Stop, bad};
use crate::error::{Error, Result};
use crate::limits::{BLOB_ZSTD_LEVEL, DELTA_LARGE_BYTES, DELTA_TABLE_BYTES_MAX, DELTA_ZSTD_LEVEL};

/// The size of the match table at the blob compression level, as a power of two.
const HASH_LOG_DEFAULT: u32 = 14;

/// Compresses `inputs`, which total `size` bytes, against `prefix` into a frame of at most `max_bytes`.
pub(super) fn compress_with_prefix(
    prefix: &[u8],
    inputs: impl IntoIterator<Item = Result<impl AsRef<[u8]>>>,
    size: usize,
    max_bytes: usize,
) -> Result<Vec<u8>, Stop> {
    let failed = |error: std::io::Error| match error.kind() {
        std::io::ErrorKind::FileTooLarge => Stop::TooLong,
        _ => Error::io("compress", "a delta", error).into(),
    };
    let is_large = prefix.len() + size > DELTA_LARGE_BYTES;
    let level = if is_large { BLOB_ZSTD_LEVEL } else { DELTA_ZSTD_LEVEL };
    let bounded = BoundedWriter { out: Vec::new(), max_bytes };
    let mut encoder = zstd::stream::write::Encoder::with_ref_prefix(bounded, level, prefix).map_err(failed)?;

    // The window reaches from the last byte back to the first one of the prefix.
    let window = (prefix.len() + size).max(1 << 10).next_power_of_two().trailing_zeros();
    encoder.set_pledged_src_size(Some(size as u64)).map_err(failed)?;
    encoder.window_log(window).map_err(failed)?;

    // The level's default table covers a few hundred kilobytes. Up to a few megabytes, a larger table is fast and finds
    // more than long-distance matching, which is the only option beyond that.
    if prefix.len() > DELTA_TABLE_BYTES_MAX {
        encoder.long_distance_matching(true).map_err(failed)?;
    } else if is_large {
        // The table indexes every third position of the prefix.
        let entries = (prefix.len() / 4).next_power_of_two().trailing_zeros();
        encoder.set_parameter(CParameter::HashLog(entries.max(HASH_LOG_DEFAULT))).map_err(failed)?;
    }

    for input in inputs {
        encoder.write_all(input?.as_ref()).map_err(failed)?;
    }
    Ok(encoder.finish().map_err(failed)?.out)
}

/// A writer that fails once it would exceed `max_bytes`.
struct BoundedWriter {
    out: Vec<u8>,
    max_bytes: usize,
}

impl Write for BoundedWriter {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        if self.out.len() + bytes.len() > self.max_bytes {
            return Err(std::io::ErrorKind::FileTooLarge.into());
        }
        self.out.write(bytes)
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

/// Decompresses a frame against `prefix`. The result must have exactly `size` bytes.
pub(super) fn expand(frame: &[u8], prefix: &[u8], size: usize) -> Result<Vec<u8>> {
    let mut context = DCtx::try_create().ok_or_else(|| bad("out of memory for decompression"))?;
    context.ref_prefix(prefix).map_err(|_| bad("decompression failed"))?;
    let mut plain = Vec::with_capacity(size);
    context.decompress(&mut plain, frame).map_err(|_| bad("decompression failed"))?;
    if plain.len() != size {
        return Err(bad("length mismatch"));
    }
    Ok(plain)
}
