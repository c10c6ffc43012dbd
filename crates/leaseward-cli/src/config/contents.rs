//! Downloads the file contents of a config version.
//!
//! Invariants:
//! - Exported content matches the manifest byte for byte, or the command fails.
//! - Memory use is bounded by the chunks in flight, regardless of file size. Encrypted files are the exception: they
//!   are decrypted in one piece, and members accept none larger than
//!   [`RENDERED_BYTES_MAX`](leaseward_sync::limits::RENDERED_BYTES_MAX) bytes.

use std::io::{IsTerminal, Write, stdout};
use std::path::{Path, PathBuf};

use futures_util::stream::{self, LocalBoxStream, StreamExt};
use leaseward_http::model::{FileEntry, FileKind, ManifestListing};
use leaseward_state::Code;
use leaseward_state::config::Digest;
use leaseward_sync::digest_of;
use leaseward_sync::format::secret::{self, Key, is_sealed};

use super::local_files::failed;
use crate::api::route::Route;
use crate::output::diagnostic::Diagnostic;
use crate::output::printer;
use crate::session::Session;

/// The number of small files that are fetched concurrently.
const FILES_AT_ONCE: usize = 16;

/// The size of the largest file that is prefetched.
const PREFETCH_BYTES_MAX: u64 = 1 << 20;

/// Reads a key file, if one is named.
pub(super) fn read_key(path: Option<PathBuf>) -> Result<Option<Key>, Diagnostic> {
    path.map(|path| Key::read(&path)).transpose().map_err(|error| Diagnostic::new(error.code(), error.to_string()))
}

/// Returns a file's content, decrypted if a key is given.
pub(super) fn decrypted(key: Option<&Key>, path: &str, bytes: Vec<u8>) -> Result<Vec<u8>, Diagnostic> {
    match key {
        Some(key) => key.open(path, bytes).map_err(|error| Diagnostic::new(error.code(), error.to_string())),
        None => Ok(bytes),
    }
}

/// Downloads a file and verifies it against its listing.
pub(super) async fn file(session: &Session, set: &str, version: u64, entry: &FileEntry) -> Result<Vec<u8>, Diagnostic> {
    let bytes = session.api.get_bytes(Route::file(set, version, &entry.path)?).await?;
    verify_digest(set, version, entry, digest_of(&bytes))?;
    Ok(bytes)
}

fn verify_digest(set: &str, version: u64, entry: &FileEntry, received: Digest) -> Result<(), Diagnostic> {
    if entry.digest.as_deref() == Some(received.to_string().as_str()) {
        return Ok(());
    }
    Err(Diagnostic::new(
        Code::DigestMismatch,
        format!("{}: downloaded content does not match its digest in {set} v{version}", entry.path),
    )
    .hint("--addr host:port      try another node"))
}

/// Prints a file's content.
pub(super) async fn show(
    session: &Session,
    (set, version): (&str, u64),
    path: &str,
    key: Option<&Key>,
) -> Result<(), Diagnostic> {
    // Decryption and terminal output need the whole file. Other output is streamed.
    let is_buffered = key.is_some() || stdout().is_terminal();
    let (mut first, mut is_streaming) = (Vec::new(), false);
    let check_prefix = |first: &[u8]| match key {
        None if is_sealed(first) => {
            let error = Diagnostic::new(Code::UnusableEntry, format!("{path} is encrypted"));
            Err(error.hint("--key FILE      decrypt with the set's key"))
        }
        _ => Ok(()),
    };
    let mut on_chunk = |chunk: &[u8]| {
        if is_streaming {
            printer::bytes(chunk);
            return Ok(());
        }
        first.extend_from_slice(chunk);
        if !is_buffered && first.len() as u64 >= secret::MORE_BYTES {
            check_prefix(&first)?;
            printer::bytes(&first);
            (first, is_streaming) = (Vec::new(), true);
        }
        Ok(())
    };
    session.api.download(Route::file(set, version, path)?, &mut on_chunk).await?;
    check_prefix(&first)?;
    printer::content(&decrypted(key, path, first)?);
    Ok(())
}

fn is_prefetched(entry: &FileEntry) -> bool {
    entry.size.is_none_or(|size| size <= PREFETCH_BYTES_MAX)
}

/// The files of a version, each once and in the order of their paths.
pub(super) struct Contents<'a> {
    session: &'a Session,
    set: &'a str,
    version: u64,
    key: Option<&'a Key>,
    /// The small files, which are prefetched.
    small: LocalBoxStream<'a, Result<Vec<u8>, Diagnostic>>,
}

impl<'a> Contents<'a> {
    /// Starts fetching the files.
    pub(super) fn fetch(
        session: &'a Session,
        (set, version): (&'a str, u64),
        listing: &'a ManifestListing,
        key: Option<&'a Key>,
    ) -> Self {
        let files = listing.entries.iter().filter(|entry| entry.kind == FileKind::File && is_prefetched(entry));
        let small = stream::iter(files).map(move |entry| file(session, set, version, entry)).buffered(FILES_AT_ONCE);
        Self { session, set, version, key, small: small.boxed_local() }
    }

    /// Returns how many bytes are written for a file.
    pub(super) fn size(&self, entry: &FileEntry) -> u64 {
        let size = entry.size.unwrap_or(0);
        if self.key.is_some() { size.saturating_sub(secret::MORE_BYTES) } else { size }
    }

    /// Writes the next file.
    pub(super) async fn write(
        &mut self,
        entry: &FileEntry,
        out: &mut dyn Write,
        destination: &Path,
    ) -> Result<(), Diagnostic> {
        if !is_prefetched(entry) && self.key.is_none() {
            return self.stream(entry, out, destination).await;
        }
        let bytes = if is_prefetched(entry) {
            let none =
                || Diagnostic::new(Code::MalformedMessage, format!("{}: file content was not received", entry.path));
            self.small.next().await.ok_or_else(none)??
        } else {
            let mut bytes = Vec::new();
            self.stream(entry, &mut bytes, destination).await?;
            bytes
        };
        out.write_all(&decrypted(self.key, &entry.path, bytes)?).map_err(failed(destination))
    }

    async fn stream(&self, entry: &FileEntry, out: &mut dyn Write, destination: &Path) -> Result<(), Diagnostic> {
        let mut hasher = blake3::Hasher::new();
        let mut on_chunk = |chunk: &[u8]| {
            hasher.update(chunk);
            out.write_all(chunk).map_err(failed(destination))
        };
        self.session.api.download(Route::file(self.set, self.version, &entry.path)?, &mut on_chunk).await?;
        verify_digest(self.set, self.version, entry, Digest(*hasher.finalize().as_bytes()))
    }
}
