//! The backup file format: a zstd stream of envelopes, followed by the BLAKE3 hash of all preceding bytes. The
//! envelopes are the header, the state records, the blobs in stored form, and a trailer with the counts. One more
//! envelope may follow, with the encrypted CA.
//!
//! Invariants:
//! - An envelope is used only after its checksum is verified. Nothing is restored until the trailer and hash are
//!   verified.
//! - Allocations are bounded, even for a hostile file.
//! - The format is persistent, and changes only through new envelope versions.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom, Write};

use blake3::Hasher;
use leaseward_raft::codec::{self, CodecError, ENVELOPE_BYTES, Kind};
use leaseward_raft::limits::STATE_RECORD_BYTES_MAX;
use leaseward_state::config::Digest;
use leaseward_state::record::{Record, RecordKey};
use leaseward_state::{Code, Generation, Revision, UnixMillis};
use leaseward_sync::format::frame::FRAME_BYTES_MAX;
use serde::{Deserialize, Serialize};

const HEAD: Kind = Kind { name: "backup head", code: 0x50, version: 1, max: 64 << 10 };
const RECORD: Kind = Kind { name: "backup record", code: 0x51, version: 1, max: STATE_RECORD_BYTES_MAX };
const BLOB: Kind = Kind { name: "backup blob", code: 0x52, version: 1, max: FRAME_BYTES_MAX + DIGEST_BYTES };
const END: Kind = Kind { name: "backup end", code: 0x53, version: 1, max: 256 };
const CA: Kind = Kind { name: "backup CA", code: 0x54, version: 1, max: 1 << 20 };

const DIGEST_BYTES: usize = 32;

/// Blobs are compressed already; records compress well at any level.
const ZSTD_LEVEL: i32 = 1;

/// The header of a backup file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Head {
    /// The Leaseward version that wrote the backup.
    pub version: String,
    /// The cluster ID.
    pub cluster: u128,
    /// The cluster's recovery generation, which increases with each restore.
    pub generation: Generation,
    /// The last revision included.
    pub revision: Revision,
    /// The feature level that a node must support to restore the backup.
    pub feature_level: u32,
    /// Creation time, by the wall clock of the node that wrote the backup.
    pub at: UnixMillis,
}

/// The trailer of a backup file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct End {
    records: u64,
    blobs: u64,
}

/// A failure to read, verify or restore a backup.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// An I/O error (`LW0600`, or `LW0605` for a full disk).
    #[error("{0}")]
    Io(#[from] io::Error),
    /// The file is truncated, corrupt or lacks content (`LW0615`).
    #[error("the backup is truncated or corrupt: {0}")]
    NotWhole(String),
    /// A newer Leaseward version wrote the backup (`LW0601`).
    #[error("the backup was made by a newer version: {0}")]
    Newer(String),
    /// The restore request is invalid, for example its generation is too low (`LW0104`).
    #[error("{0}")]
    Unfit(String),
    /// A data directory cannot be used.
    #[error("{why}")]
    Directory {
        /// The stable error code.
        code: String,
        /// The reason.
        why: String,
    },
}

impl BackupError {
    /// Returns the stable error code, for `leaseward explain`.
    #[must_use]
    pub fn code(&self) -> &str {
        match self {
            Self::Io(error) if error.kind() == io::ErrorKind::StorageFull => Code::DiskFull.as_str(),
            Self::Io(_) => Code::Io.as_str(),
            Self::NotWhole(_) => Code::CorruptBackup.as_str(),
            Self::Newer(_) => Code::NewerFormat.as_str(),
            Self::Unfit(_) => Code::BadValue.as_str(),
            Self::Directory { code, .. } => code,
        }
    }
}

fn corrupt(error: CodecError) -> BackupError {
    match error {
        CodecError::Newer { .. } => BackupError::Newer(error.to_string()),
        other => BackupError::NotWhole(other.to_string()),
    }
}

/// Writes a backup.
pub(super) struct Writer<W: Write> {
    out: zstd::stream::write::Encoder<'static, Hashing<W>>,
    records: u64,
    blobs: u64,
}

impl<W: Write> Writer<W> {
    pub(super) fn new(out: W, head: &Head) -> io::Result<Self> {
        let out = zstd::stream::write::Encoder::new(Hashing { out, hasher: Hasher::new() }, ZSTD_LEVEL)?;
        let mut writer = Self { out, records: 0, blobs: 0 };
        writer.put(HEAD, &codec::encode(head))?;
        Ok(writer)
    }

    pub(super) fn record(&mut self, record: &(RecordKey, Record)) -> io::Result<()> {
        self.records += 1;
        self.put(RECORD, &codec::encode(record))
    }

    pub(super) fn blob(&mut self, digest: Digest, frame: &[u8]) -> io::Result<()> {
        self.blobs += 1;
        self.put(BLOB, &[&digest.0, frame].concat())
    }

    /// Writes the trailer and the hash. Returns the underlying writer.
    pub(super) fn finish(mut self) -> io::Result<W> {
        let end = End { records: self.records, blobs: self.blobs };
        self.put(END, &codec::encode(&end))?;
        let Hashing { mut out, hasher } = self.out.finish()?;
        out.write_all(hasher.finalize().as_bytes())?;
        Ok(out)
    }

    fn put(&mut self, kind: Kind, payload: &[u8]) -> io::Result<()> {
        self.out.write_all(&codec::seal(kind, payload))
    }
}

/// Adds an encrypted CA to a finished backup that has none. The file must be open for reading and writing.
///
/// # Errors
/// If the file cannot be changed, or its hash is wrong.
pub fn append_ca(mut file: &File, sealed: &[u8]) -> io::Result<()> {
    // The new hash must not vouch for bytes that were already damaged.
    file.rewind()?;
    let mut old = HashingReader { from: file, hasher: Hasher::new(), held: Vec::new() };
    let length = io::copy(&mut old, &mut io::sink())?;

    // A second zstd frame takes the place of the hash.
    let frame = zstd::encode_all(codec::seal(CA, sealed).as_slice(), ZSTD_LEVEL)?;
    file.seek(SeekFrom::Start(length))?;
    file.write_all(&frame)?;
    file.write_all(old.hasher.update(&frame).finalize().as_bytes())
}

/// Hashes the bytes that pass through it.
struct Hashing<W> {
    out: W,
    hasher: Hasher,
}

impl<W: Write> Write for Hashing<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.out.write(bytes)?;
        self.hasher.update(&bytes[..written]);
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

/// Withholds the last bytes of the input, which are the hash of the rest, and verifies them at the end.
struct HashingReader<R> {
    from: R,
    hasher: Hasher,
    held: Vec<u8>,
}

impl<R: Read> Read for HashingReader<R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        if into.is_empty() {
            return Ok(0);
        }

        let mut buffer = vec![0; into.len()];
        loop {
            let count = match self.from.read(&mut buffer) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                other => other?,
            };
            if count == 0 {
                return match self.held == self.hasher.finalize().as_bytes() {
                    true => Ok(0),
                    false => Err(io::Error::new(io::ErrorKind::InvalidData, WRONG_HASH)),
                };
            }

            self.held.extend_from_slice(&buffer[..count]);
            // This never exceeds the number of bytes just read, so it fits in the buffer.
            let releasable = self.held.len().saturating_sub(DIGEST_BYTES);
            if releasable > 0 {
                let taken = releasable.min(into.len());
                into[..taken].copy_from_slice(&self.held[..taken]);
                self.hasher.update(&self.held[..taken]);
                self.held.drain(..taken);
                return Ok(taken);
            }
        }
    }
}

const WRONG_HASH: &str = "hash mismatch";

/// A state record, or a blob in its stored form with its digest.
#[derive(Debug)]
pub(super) enum Part {
    Record(Box<(RecordKey, Record)>),
    Blob(Digest, Vec<u8>),
}

/// Reads a backup, part by part.
pub(super) struct Reader<'a> {
    from: Box<dyn Read + 'a>,
    records: u64,
    blobs: u64,
    /// The size of the records so far.
    pub(super) record_bytes: u64,
    /// The encrypted CA, once the end has been read.
    pub(super) sealed_ca: Option<Vec<u8>>,
}

impl<'a> Reader<'a> {
    /// Reads the header.
    pub(super) fn open(from: impl Read + 'a) -> Result<(Self, Head), BackupError> {
        let hashed = HashingReader { from, hasher: Hasher::new(), held: Vec::new() };
        let decoder = zstd::stream::read::Decoder::new(hashed)?;
        let mut reader = Self { from: Box::new(decoder), records: 0, blobs: 0, record_bytes: 0, sealed_ca: None };
        let (head, payload) = reader.envelope()?;
        codec::open_head(HEAD, &head).map_err(corrupt)?;
        Ok((reader, codec::decode(HEAD.name, &payload).map_err(corrupt)?))
    }

    /// Returns the next part, or `None` after the trailer, once its counts and the hash are verified.
    pub(super) fn next(&mut self) -> Result<Option<Part>, BackupError> {
        let (head, payload) = self.envelope()?;
        match head[1] {
            code if code == RECORD.code => {
                self.records += 1;
                self.record_bytes += payload.len() as u64;
                Ok(Some(Part::Record(Box::new(codec::decode(RECORD.name, &payload).map_err(corrupt)?))))
            }
            code if code == BLOB.code => {
                self.blobs += 1;
                let (digest, frame) = payload
                    .split_first_chunk::<DIGEST_BYTES>()
                    .ok_or_else(|| BackupError::NotWhole("a blob has no digest".into()))?;
                Ok(Some(Part::Blob(Digest(*digest), frame.to_vec())))
            }
            code if code == END.code => {
                let end: End = codec::decode(END.name, &payload).map_err(corrupt)?;
                if (end.records, end.blobs) != (self.records, self.blobs) {
                    return Err(BackupError::NotWhole("the record or blob count does not match the trailer".into()));
                }
                self.read_rest().map(|()| None)
            }
            other => Err(BackupError::NotWhole(format!("unknown envelope kind {other:#x}"))),
        }
    }

    /// Reads what follows the trailer. Reaching the end of the file checks its hash.
    fn read_rest(&mut self) -> Result<(), BackupError> {
        let mut rest = Vec::new();
        let limit = ENVELOPE_BYTES + CA.max + 1;
        self.from.by_ref().take(limit as u64).read_to_end(&mut rest).map_err(read_error)?;
        if !rest.is_empty() {
            self.sealed_ca = Some(codec::open(CA, &rest).map_err(corrupt)?.to_vec());
        }
        Ok(())
    }

    fn envelope(&mut self) -> Result<([u8; ENVELOPE_BYTES], Vec<u8>), BackupError> {
        let mut head = [0; ENVELOPE_BYTES];
        self.from.read_exact(&mut head).map_err(read_error)?;
        let kind = [RECORD, BLOB, END].into_iter().find(|kind| kind.code == head[1]).unwrap_or(HEAD);
        let mut payload = vec![0; codec::open_head(kind, &head).map_err(corrupt)?];
        self.from.read_exact(&mut payload).map_err(read_error)?;
        codec::open_body(kind, &head, &payload).map_err(corrupt)?;
        Ok((head, payload))
    }
}

/// Classifies an error: a truncated stream or failed decompression is corruption, and anything else is an I/O error.
fn read_error(error: io::Error) -> BackupError {
    if error.raw_os_error().is_some() {
        return BackupError::Io(error);
    }
    match error.kind() {
        io::ErrorKind::UnexpectedEof => BackupError::NotWhole("unexpected end of file".into()),
        io::ErrorKind::InvalidData => BackupError::NotWhole(error.to_string()),
        _ => BackupError::NotWhole(format!("decompression failed: {error}")),
    }
}
