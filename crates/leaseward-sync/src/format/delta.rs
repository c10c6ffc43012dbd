//! Encodes a version as its difference from a base version. Small changes are committed and transferred this way.
//!
//! A delta has a header, the new manifest compressed against the old one, and the chunks that only the new version has.
//! A rename therefore costs only its manifest lines.
//!
//! Invariants:
//! - [`Delta::decode`] returns exactly the encoded manifest and chunks, or an error.
//! - No chunk is returned under a wrong digest.
//! - Equal trees produce equal deltas.
//! - No input causes a panic, or allocates more than twice
//!   [`DELTA_PLAIN_BYTES_MAX`](crate::limits::DELTA_PLAIN_BYTES_MAX).
//!
//! Deltas are not chained, and do not exploit similarity to unchanged files.

mod anchors;
mod compress;
pub(crate) mod pairing;
mod parts;
mod whole;

use leaseward_state::config::{Chunk, Digest, Manifest};

use crate::error::{Error, Result};
use crate::format::tables::DigestSet;
use crate::limits::{BLOB_BYTES_MAX, DELTA_PARTS_BYTES_MAX};
use crate::{EncodedManifest, digest_of};

const MAGIC: [u8; 4] = *b"LWDL";
/// Magic 4, form 1, zero 3, base 32, next 32, plain length of the manifest 4, length of its frame 4, plain length of
/// the chunks 4, crc32c 4 (of everything else).
const HEADER: usize = 88;
const BASE_AT: usize = 8;
const NEXT_AT: usize = 40;
const MANIFEST_BYTES_AT: usize = 72;
const MANIFEST_FRAME_BYTES_AT: usize = 76;
const CHUNK_BYTES_AT: usize = 80;
const CRC_AT: usize = 84;

/// How the chunks of a delta are written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Form {
    /// All chunks in one frame. Every release can read it.
    Whole = 1,
    /// A few chunks per frame: smaller, faster, and suitable for larger changes.
    Parts = 2,
    /// Like [`Form::Parts`], without the parts that do not fit, whose chunks must be fetched. Never used in the Raft
    /// log.
    SomeParts = 3,
}

/// Reads the uncompressed bytes of a chunk. Called from several threads.
pub type ReadChunk<'a> = dyn Fn(Chunk) -> Result<Vec<u8>> + Sync + 'a;

/// Receives a batch of decoded chunks with their digests.
pub type KeepChunks<'a> = dyn FnMut(Vec<(Digest, Vec<u8>)>) -> Result<()> + 'a;

/// Returns the chunks that are in `manifest` but not in `other`, each once, in the order of `manifest`.
#[must_use]
pub fn only_in(manifest: &Manifest, other: &Manifest) -> Vec<Chunk> {
    // Most files are equal in both, so a merge pass skips them without a table lookup.
    let mut other_entries = other.entries.iter().peekable();
    let (mut fresh, mut seen) = (Vec::<Chunk>::new(), DigestSet::default());
    for entry in &manifest.entries {
        while other_entries.next_if(|other_entry| other_entry.path < entry.path).is_some() {}
        let chunks = entry.node.chunks();
        if other_entries
            .peek()
            .is_none_or(|other_entry| other_entry.path != entry.path || other_entry.node.chunks() != chunks)
        {
            fresh.extend(chunks.iter().filter(|chunk| seen.insert(chunk.digest)));
        }
    }

    // A chunk that is new at its path may be in another file of `other`.
    if !fresh.is_empty() {
        for chunk in other.chunks() {
            seen.remove(&chunk.digest);
        }
        fresh.retain(|chunk| seen.contains(&chunk.digest));
    }
    fresh
}

/// Returns the total uncompressed size of `chunks`.
#[must_use]
pub fn plain_bytes(chunks: &[Chunk]) -> u64 {
    chunks.iter().map(|chunk| u64::from(chunk.size)).sum()
}

/// Returns whether `new_bytes` can plausibly be an edit of `old_bytes`. If little is replaced, a delta is about as
/// large as the blobs.
#[must_use]
pub fn is_edit(old_bytes: u64, new_bytes: u64) -> bool {
    4 * old_bytes >= new_bytes
}

/// The content of a delta after its header.
struct Body {
    form: Form,
    manifest: Vec<u8>,
    chunks: Vec<u8>,
    /// The uncompressed size of the chunks.
    chunk_bytes: u64,
}

/// Why no delta is made.
enum Stop {
    TooLong,
    Failed(Error),
}

impl From<Error> for Stop {
    fn from(error: Error) -> Self {
        Self::Failed(error)
    }
}

/// Returns the delta from `base` to `next`, or `None` if it would exceed `max_bytes` or the form's limit. `read`
/// supplies the chunks of both versions. [`Form::SomeParts`] is used only if a part is left out.
///
/// # Errors
/// Any error from `read`; [`Error::BadDelta`] for a chunk whose length differs from the manifest.
pub fn encode(
    form: Form,
    base: &EncodedManifest,
    next: &EncodedManifest,
    read: &ReadChunk<'_>,
    max_bytes: usize,
) -> Result<Option<Vec<u8>>> {
    let body = match form {
        _ if next.text().len() > BLOB_BYTES_MAX => Err(Stop::TooLong),
        Form::Whole => whole::encode(base, next, read, max_bytes),
        Form::Parts | Form::SomeParts => parts::encode(form, base, next, read, max_bytes),
    };
    let Body { form, manifest, chunks, chunk_bytes } = match body {
        Ok(body) => body,
        Err(Stop::TooLong) => return Ok(None),
        Err(Stop::Failed(error)) => return Err(error),
    };

    // The last field is a placeholder for the checksum.
    let lengths = [next.text().len() as u32, manifest.len() as u32, chunk_bytes as u32, 0].map(u32::to_le_bytes);
    let digests = [base.name().0, next.name().0];
    let mut out =
        [&MAGIC, &[form as u8, 0, 0, 0], digests.as_flattened(), lengths.as_flattened(), &manifest, &chunks].concat();
    let crc = checksum(&out);
    out[CRC_AT..HEADER].copy_from_slice(&crc.to_le_bytes());
    Ok((out.len() <= max_bytes).then_some(out))
}

fn checksum(bytes: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&bytes[..CRC_AT]), &bytes[HEADER..])
}

fn read_exactly(read: &ReadChunk<'_>, chunk: Chunk) -> Result<Vec<u8>> {
    let bytes = read(chunk)?;
    if bytes.len() == chunk.size as usize {
        Ok(bytes)
    } else {
        Err(bad("a chunk's length does not match the manifest"))
    }
}

/// A delta with a validated header and checksum.
#[derive(Debug, Clone, Copy)]
pub struct Delta<'a> {
    form: Form,
    base: Digest,
    next: Digest,
    manifest_bytes: usize,
    chunk_bytes: u64,
    manifest: &'a [u8],
    chunks: &'a [u8],
}

pub(crate) fn bad(reason: impl ToString) -> Error {
    Error::BadDelta { why: reason.to_string() }
}

impl<'a> Delta<'a> {
    /// Reads the header.
    ///
    /// # Errors
    /// [`Error::BadDelta`] for bytes that [`encode`] would not write.
    pub fn open(bytes: &'a [u8]) -> Result<Self> {
        let (header, body) = bytes.split_at_checked(HEADER).ok_or_else(|| bad("truncated header"))?;
        let matches_header = |form: &Form| header[..4] == MAGIC && header[4..8] == [*form as u8, 0, 0, 0];
        let form = [Form::Whole, Form::Parts, Form::SomeParts].into_iter().find(matches_header);
        let form = form.ok_or_else(|| bad("unrecognized header"))?;

        let u32_at = |at: usize| u32::from_le_bytes([header[at], header[at + 1], header[at + 2], header[at + 3]]);
        if u32_at(CRC_AT) != checksum(bytes) {
            return Err(bad("checksum mismatch"));
        }

        let digest = |at: usize| {
            let mut digest = [0; 32];
            digest.copy_from_slice(&header[at..at + 32]);
            Digest(digest)
        };
        let (manifest_bytes, chunk_bytes) = (u32_at(MANIFEST_BYTES_AT) as usize, u64::from(u32_at(CHUNK_BYTES_AT)));
        if manifest_bytes > BLOB_BYTES_MAX || chunk_bytes > DELTA_PARTS_BYTES_MAX {
            return Err(bad("the declared size exceeds the limit"));
        }
        let (manifest, chunks) =
            body.split_at_checked(u32_at(MANIFEST_FRAME_BYTES_AT) as usize).ok_or_else(|| bad("truncated manifest"))?;
        Ok(Self { form, base: digest(BASE_AT), next: digest(NEXT_AT), manifest_bytes, chunk_bytes, manifest, chunks })
    }

    /// Returns the digest of the base manifest.
    #[must_use]
    pub fn base(&self) -> Digest {
        self.base
    }

    /// Returns the digest of the resulting manifest.
    #[must_use]
    pub fn next(&self) -> Digest {
        self.next
    }

    /// Returns whether the delta produces every chunk that is new in the resulting manifest.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.form != Form::SomeParts
    }

    /// Returns the uncompressed size of the chunks that the delta produces. Even a malformed delta produces no more.
    #[must_use]
    pub fn chunk_bytes(&self) -> u64 {
        self.chunk_bytes
    }

    /// Applies the delta to `base` and returns the new manifest. `read` supplies chunks of `base`, and `keep` receives
    /// the new chunks in batches. After an error, `keep` may have received chunks that no manifest references.
    ///
    /// # Errors
    /// [`Error::BadDelta`] if `base` is another tree or a digest does not match; any error from `read` or `keep`;
    /// [`Error::BadManifest`], [`Error::IllegalTree`] or [`Error::TooLarge`] for the resulting manifest.
    pub fn decode(
        &self,
        base: &EncodedManifest,
        read: &ReadChunk<'_>,
        keep: &mut KeepChunks<'_>,
    ) -> Result<EncodedManifest> {
        match self.form {
            _ if base.name() != self.base => Err(bad("base version mismatch")),
            Form::Whole => whole::decode(self, base, read, keep),
            Form::Parts | Form::SomeParts => parts::decode(self, base, read, keep),
        }
    }

    /// Decompresses the new manifest against `prefix`, and verifies it.
    fn manifest(&self, prefix: &[u8], base: &EncodedManifest) -> Result<EncodedManifest> {
        let text = compress::expand(self.manifest, prefix, self.manifest_bytes)?;
        if digest_of(&text) != self.next {
            return Err(bad("manifest digest mismatch"));
        }
        EncodedManifest::read_named(text, self.next, Some(base))
    }
}

#[cfg(test)]
#[path = "delta_tests.rs"]
pub(crate) mod tests;
