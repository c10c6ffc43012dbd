//! Streams a backup from a running voter.
//!
//! Invariants:
//! - The backup is one snapshot of the state, at least as recent as the request unless a stale backup was requested.
//! - This voter does not garbage-collect the snapshot's blobs, however long the backup takes.
//! - The stream needs no disk space. Memory holds only a few buffers and the blob digests.
//! - An error ends the stream without its trailer, so a partial backup never passes verification.

use std::cell::OnceCell;
use std::io::{
    Write, {self},
};
use std::sync::Arc;

use leaseward_os::spawn_blocking;
use leaseward_raft::Frames;
use leaseward_state::config::{Digest, Version};
use leaseward_state::{Revision, State};
use leaseward_sync::DigestSet;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};
use tracing::{info, warn};

use super::write::{Completion, ReadError, Sink, Source, write};
use crate::content::QuorumContent;
use crate::error::{Error, Result};
use crate::limits::{BACKUP_LEADER_TIMEOUT, DELTA_APPLY_TIMEOUT, DELTA_POLL_INTERVAL};

/// The size of one chunk of the stream, in bytes.
const CHUNK_BYTES: usize = 256 << 10;

/// The number of chunks that are buffered for the reader.
const CHUNKS_QUEUED_MAX: usize = 4;

/// A backup being streamed. Dropping it cancels the backup.
#[derive(Debug)]
pub struct Backup {
    /// The last revision included.
    pub revision: Revision,
    /// The bytes of the backup file, in order. An error is the last item, and means that the file is incomplete.
    pub pieces: mpsc::Receiver<io::Result<Vec<u8>>>,
}

impl QuorumContent {
    /// Starts a backup of the cluster's current state. Later failures arrive through [`Backup::pieces`].
    ///
    /// # Errors
    /// [`crate::Error::Unavailable`] if there is no leader.
    pub async fn backup(&self) -> Result<Backup> {
        Ok(self.backup_of(self.replica().read().await?.state, true))
    }

    /// Like [`QuorumContent::backup`], but falls back to this node's log if no leader responds within 1 s. The backup
    /// may then lack the latest writes.
    ///
    /// # Errors
    /// [`Error::Failed`] if the log cannot be read.
    pub async fn stale_backup(&self) -> Result<Backup> {
        if let Ok(Ok(backup)) = timeout(BACKUP_LEADER_TIMEOUT, self.backup()).await {
            return Ok(backup);
        }
        let state = self.replica().state_at_end_of_log().await;
        let state = state.map_err(|error| Error::Failed { code: error.code().to_owned(), why: error.to_string() })?;
        Ok(self.backup_of(Arc::new(state), false))
    }

    pub(super) fn backup_of(&self, state: Arc<State>, has_quorum: bool) -> Backup {
        self.keep_for_backup(&state);
        let (send, pieces) = mpsc::channel(CHUNKS_QUEUED_MAX);
        let (cluster, revision) = (self.replica().cluster(), state.revision());
        let source = Nodes { content: self.clone(), runtime: Handle::current(), has_quorum, built_by: OnceCell::new() };
        spawn_blocking(move || {
            let pieces = ChunkWriter { send: send.clone(), chunk: Vec::new() };
            match write(pieces, cluster, &state, &source).and_then(ChunkWriter::flush_last) {
                Ok(()) => info!(%revision, "backup created"),
                Err(error) => {
                    warn!(%revision, %error, "backup failed");
                    send.blocking_send(Err(error)).ok();
                }
            }
        });
        Backup { revision, pieces }
    }
}

/// Reads content from this node, and from other nodes if it is corrupt here or did not fit on the disk.
struct Nodes {
    content: QuorumContent,
    runtime: Handle,
    /// Whether a quorum must confirm that a blob is lost.
    has_quorum: bool,
    /// The deadline for other nodes to build versions from their deltas, which they may do only on request.
    built_by: OnceCell<Instant>,
}

impl Source for Nodes {
    fn complete(&self, version: &Version) -> Completion {
        let store = self.content.store();
        match self.runtime.block_on(self.content.version(version, None)) {
            Ok(_) => Completion::Complete,
            // The failure to build it from its delta is reported as missing content.
            Err(_) if store.complete(version) == Completion::DiskFailed => Completion::DiskFailed,
            Err(error) => Completion::after(error.code()),
        }
    }

    fn read(&self, digests: Vec<Digest>, sink: Sink<'_>) -> Result<(), ReadError> {
        let mut missing = Vec::new();
        for digest in digests {
            match self.content.store().get_frame(digest) {
                Ok(stored) => sink(digest, &stored)?,
                Err(_) => missing.push(digest),
            }
        }

        while !missing.is_empty() {
            let frames = self.runtime.block_on(self.fetch(&missing))?;
            frames.iter().try_for_each(|(digest, stored)| sink(*digest, stored.as_slice()))?;
            let taken: DigestSet = frames.iter().map(|(digest, _)| *digest).collect();
            missing.retain(|digest| !taken.contains(digest));
        }
        Ok(())
    }
}

impl Nodes {
    async fn fetch(&self, digests: &[Digest]) -> Result<Frames, ReadError> {
        let error = loop {
            match self.content.frames_from_peers(digests).await {
                Ok(frames) => return Ok(frames),
                Err(error) if Instant::now() >= *self.built_by.get_or_init(|| Instant::now() + DELTA_APPLY_TIMEOUT) => {
                    break error;
                }
                Err(_) => sleep(DELTA_POLL_INTERVAL).await,
            }
        };

        if !self.has_quorum || self.content.quorum_lacks(digests[0]).await {
            return Err(ReadError::Lost(error.to_string()));
        }
        Err(io::Error::other(error).into())
    }
}

/// Collects bytes into chunks, and blocks while the reader's queue is full.
struct ChunkWriter {
    send: mpsc::Sender<io::Result<Vec<u8>>>,
    chunk: Vec<u8>,
}

impl ChunkWriter {
    fn send(&mut self) -> io::Result<()> {
        let chunk = std::mem::take(&mut self.chunk);
        let closed = |_| io::Error::new(io::ErrorKind::BrokenPipe, "the receiver closed the backup stream");
        self.send.blocking_send(Ok(chunk)).map_err(closed)
    }

    fn flush_last(mut self) -> io::Result<()> {
        if self.chunk.is_empty() { Ok(()) } else { self.send() }
    }
}

impl Write for ChunkWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.chunk.extend_from_slice(bytes);
        if self.chunk.len() >= CHUNK_BYTES {
            self.send()?;
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
