//! The encoding of everything stored or sent: bincode in a checksummed envelope. Only this module uses bincode.
//!
//! Invariants:
//! - Decoding never panics, and never allocates more than the length of its input.
//! - Trailing bytes and unknown versions are errors, and are never skipped.
//! - Stored types have no serde attributes that change their encoding.

use bincode::Options;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// First byte of every envelope.
const MAGIC: u8 = 0x4c;

/// Bytes of an envelope before its payload: magic, kind, version (2), length (4), crc32c (4).
pub const ENVELOPE_BYTES: usize = 12;

/// Why a value cannot be encoded or decoded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CodecError {
    /// The bytes do not start with an envelope header, or the envelope is of another kind.
    #[error("not a {0} record")]
    Foreign(&'static str),
    /// The envelope has a format that this build does not know.
    #[error("format {found} of {kind} is newer than {known}, the newest this version reads")]
    Newer {
        /// The kind of record.
        kind: &'static str,
        /// The format version of the data.
        found: u16,
        /// The newest known format.
        known: u16,
    },
    /// The payload exceeds its limit.
    #[error("{kind} of {size} bytes; at most {max} are allowed")]
    TooLarge {
        /// The kind of record.
        kind: &'static str,
        /// The payload's size, in bytes.
        size: usize,
        /// The limit, in bytes.
        max: usize,
    },
    /// The bytes are truncated or corrupt.
    #[error("{0} is damaged")]
    Damaged(&'static str),
}

/// A kind of envelope.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Kind {
    /// The name that error messages use.
    pub name: &'static str,
    /// The kind byte.
    pub code: u8,
    /// The newest format, and the one that is written.
    pub version: u16,
    /// The largest payload, in bytes.
    pub max: usize,
}

/// Has no limit, for which bincode would compile every type again, and pass over each value twice.
fn options() -> impl Options {
    bincode::DefaultOptions::new().with_fixint_encoding().reject_trailing_bytes()
}

fn append<T: Serialize>(out: &mut Vec<u8>, value: &T) {
    options().serialize_into(out, value).expect("plain types without serde attributes encode");
}

/// Encodes `value`, without an envelope.
///
/// # Panics
/// If the type cannot be encoded, which is a bug in the type.
pub fn encode<T: Serialize>(value: &T) -> Vec<u8> {
    let mut out = Vec::with_capacity(encoded_len(value));
    append(&mut out, value);
    out
}

/// Decodes a value from bytes without an envelope.
///
/// # Errors
/// [`CodecError::Damaged`] if the bytes do not hold such a value, or have trailing data.
pub fn decode<T: DeserializeOwned>(kind: &'static str, bytes: &[u8]) -> Result<T, CodecError> {
    options().with_limit(bytes.len() as u64).deserialize(bytes).map_err(|_| CodecError::Damaged(kind))
}

/// Returns the encoded size of `value` in bytes, without an envelope.
pub fn encoded_len<T: Serialize>(value: &T) -> usize {
    options().serialized_size(value).map_or(usize::MAX, |size| size as usize)
}

/// Returns `payload` in an envelope.
#[must_use]
pub fn seal(kind: Kind, payload: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(ENVELOPE_BYTES + payload.len());
    out.extend_from_slice(&[0; ENVELOPE_BYTES]);
    out.extend_from_slice(payload);
    put_head(kind, &mut out);
    out
}

/// Returns `value` in an envelope. It is encoded in place, because a message can hold megabytes.
///
/// # Errors
/// [`CodecError::TooLarge`] if it exceeds the kind's limit.
///
/// # Panics
/// As [`encode`].
pub fn seal_value<T: Serialize>(kind: Kind, value: &T) -> Result<Vec<u8>, CodecError> {
    let size = encoded_len(value);
    if size > kind.max {
        return Err(CodecError::TooLarge { kind: kind.name, size, max: kind.max });
    }
    let mut out = Vec::with_capacity(ENVELOPE_BYTES + size);
    out.extend_from_slice(&[0; ENVELOPE_BYTES]);
    append(&mut out, value);
    put_head(kind, &mut out);
    Ok(out)
}

/// Writes the header of an envelope in front of the payload that is already in `out`.
fn put_head(kind: Kind, out: &mut [u8]) {
    let (head, payload) = out.split_at_mut(ENVELOPE_BYTES);
    head[0] = MAGIC;
    head[1] = kind.code;
    head[2..4].copy_from_slice(&kind.version.to_be_bytes());
    head[4..8].copy_from_slice(&(payload.len() as u32).to_be_bytes());
    let sum = checksum(&head[..8], payload);
    head[8..].copy_from_slice(&sum.to_be_bytes());
}

/// Returns the payload length and checksum from an envelope's header.
///
/// # Errors
/// [`CodecError`] if the header is of another kind or a newer format, or the length exceeds the limit.
pub fn open_head(kind: Kind, head: &[u8; ENVELOPE_BYTES]) -> Result<usize, CodecError> {
    let [magic, code, v0, v1, l0, l1, l2, l3, ..] = *head;
    if magic != MAGIC || code != kind.code {
        return Err(CodecError::Foreign(kind.name));
    }
    let version = u16::from_be_bytes([v0, v1]);
    if version > kind.version {
        return Err(CodecError::Newer { kind: kind.name, found: version, known: kind.version });
    }
    let size = u32::from_be_bytes([l0, l1, l2, l3]) as usize;
    if size > kind.max {
        return Err(CodecError::TooLarge { kind: kind.name, size, max: kind.max });
    }
    Ok(size)
}

/// Verifies a payload against the checksum in its header.
///
/// # Errors
/// [`CodecError::Damaged`] if it does not match.
pub fn open_body(kind: Kind, head: &[u8; ENVELOPE_BYTES], payload: &[u8]) -> Result<(), CodecError> {
    let expected = u32::from_be_bytes([head[8], head[9], head[10], head[11]]);
    if checksum(&head[..8], payload) == expected { Ok(()) } else { Err(CodecError::Damaged(kind.name)) }
}

/// Returns the payload of a complete envelope.
///
/// # Errors
/// [`CodecError`] unless the bytes are exactly one intact envelope of this kind.
pub fn open(kind: Kind, bytes: &[u8]) -> Result<&[u8], CodecError> {
    let head: &[u8; ENVELOPE_BYTES] = bytes.first_chunk().ok_or(CodecError::Damaged(kind.name))?;
    let size = open_head(kind, head)?;
    let payload = &bytes[ENVELOPE_BYTES..];
    if payload.len() != size {
        return Err(CodecError::Damaged(kind.name));
    }
    open_body(kind, head, payload)?;
    Ok(payload)
}

fn checksum(head: &[u8], payload: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(head), payload)
}

#[cfg(test)]
mod tests {
    use super::*;

    const KIND: Kind = Kind { name: "test", code: 9, version: 2, max: 64 };

    #[test]
    fn truncation_and_bit_flips_are_errors() {
        let bytes = seal(KIND, &encode(&("hello", 7_u64)));
        assert!(open(KIND, &bytes).is_ok());
        for cut in 0..bytes.len() {
            assert!(open(KIND, &bytes[..cut]).is_err(), "cut at {cut}");
        }
        for bit in 0..bytes.len() * 8 {
            let mut flipped = bytes.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            // A flip may lower the version to a known one, but then the checksum does not match.
            assert!(open(KIND, &flipped).is_err(), "bit {bit}");
        }
    }

    #[test]
    fn a_huge_length_in_a_short_input_allocates_nothing() {
        let bytes = (1_u64 << 40).to_le_bytes();
        assert_eq!(decode::<String>("test", &bytes), Err(CodecError::Damaged("test")));
        assert_eq!(decode::<Vec<u64>>("test", &bytes), Err(CodecError::Damaged("test")));
    }

    #[test]
    fn deep_nesting_fails_without_stack_overflow() {
        use leaseward_state::Command;
        let nest = |command: Command| Command::Atomic { conditions: Vec::new(), commands: vec![command] };
        let end = Command::Atomic { conditions: Vec::new(), commands: Vec::new() };
        let nested = nest(end.clone());
        assert_eq!(decode("test", &encode(&nested)), Ok(nested.clone()));
        let (end, nested) = (encode(&end), encode(&nested));
        let level = &nested[..nested.len() - end.len()];
        let deep = [level.repeat(1_000_000), end].concat();
        assert_eq!(decode::<Command>("test", &deep), Err(CodecError::Damaged("test")));
        assert!(decode::<Command>("test", &nested).is_ok(), "the depth count is reset");
    }

    #[test]
    fn newer_format_is_reported() {
        let newer = seal(Kind { version: 3, ..KIND }, b"x");
        assert_eq!(open(KIND, &newer), Err(CodecError::Newer { kind: "test", found: 3, known: 2 }));
    }
}
