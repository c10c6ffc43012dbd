//! Making a backup on a voter, piece by piece, while the cluster goes on.
//!
//! Must stay true: it is one moment of the state, as new as the question; nothing that this moment names is collected here on the
//! way, however long that is; memory holds a few pieces and the names of blobs, whatever the
//! size; it needs no room on this disk. An error ends the stream without its end, so nobody takes it for whole.

use std::collections::BTreeSet;
use std::io::{self, Write};
use std::path::Path;
use std::sync::Arc;

use leaseward_raft::Frames;
use leaseward_raft::clock::wall_millis;
use leaseward_state::config::{Digest, Version};
use leaseward_state::{Revision, State, UnixMillis};
use leaseward_sync::{DigestSet, frame, manifest};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use super::format::{Head, Writer};
use crate::content::QuorumContent;
use crate::error::Result;
use crate::limits::{MADE_LOOK_EACH, MADE_WITHIN};

/// Bytes of a piece.
const PIECE_BYTES: usize = 256 << 10;

/// Pieces that wait for who reads them.
const PIECES_WAITING: usize = 4;

/// A backup on its way.
#[derive(Debug)]
pub struct Backup {
    /// The last revision that is in it.
    pub revision: Revision,
    /// Its bytes, piece by piece. An error is the last one.
    pub pieces: mpsc::Receiver<io::Result<Vec<u8>>>,
}

impl QuorumContent {
    /// Returns a backup of the cluster as it is now. Dropping it ends the making of it.
    ///
    /// # Errors
    /// [`crate::Error::Unavailable`] if nobody leads.
    pub async fn backup(&self) -> Result<Backup> {
        let state = self.replica().read().await?.state;
        self.keep_for_backup(&state);
        let head = Head {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            cluster: self.replica().cluster(),
            generation: state.generation(),
            revision: state.revision(),
            feature_level: state.feature_level(),
            at: UnixMillis(wall_millis()),
        };
        let (send, pieces) = mpsc::channel(PIECES_WAITING);
        let (content, handle, revision) = (self.clone(), Handle::current(), state.revision());
        tokio::task::spawn_blocking(move || {
            let pieces = Pieces { send: send.clone(), piece: Vec::new() };
            match content.write_backup(pieces, &head, &state, &handle) {
                Ok(()) => info!(%revision, "made a backup"),
                Err(error) => {
                    warn!(%revision, %error, "a backup was not made");
                    send.blocking_send(Err(error)).ok();
                }
            }
        });
        Ok(Backup { revision, pieces })
    }

    fn write_backup(&self, out: Pieces, head: &Head, state: &Arc<State>, handle: &Handle) -> io::Result<()> {
        let mut writer = Writer::new(out, head)?;
        for record in state.records() {
            writer.record(&record)?;
        }
        // Apart, as a file may hold the very bytes of a manifest.
        let (mut trees, mut written) = (DigestSet::default(), DigestSet::default());
        for (_, set) in state.sets() {
            // Ascending, so that what a delta builds on is here before it.
            for version in set.versions.values().filter(|version| trees.insert(version.manifest)) {
                self.write_version(&mut writer, version, &mut written, handle)?;
            }
        }
        writer.finish()?.flush_last()
    }

    fn write_version(
        &self,
        writer: &mut Writer<Pieces>,
        version: &Version,
        written: &mut DigestSet,
        handle: &Handle,
    ) -> io::Result<()> {
        if let Err(error) = handle.block_on(self.version(version, None)) {
            info!(version = version.number, %error, "what is not here comes into the backup from other nodes");
        }
        let mut chunks = BTreeSet::new();
        self.read_through([version.manifest], handle, |name, stored| {
            let plain = frame::unpack(name, stored, Path::new("a manifest"));
            chunks = plain.and_then(|plain| manifest::decode(&plain)).map_err(io::Error::other)?.chunk_names();
            if written.insert(name) { writer.blob(name, stored) } else { Ok(()) }
        })?;
        let new = chunks.into_iter().filter(|digest| written.insert(*digest));
        self.read_through(new, handle, |digest, stored| writer.blob(digest, stored))
    }

    /// Gives `take` each of these blobs in its stored form. What had no room here, or is damaged, comes from other nodes.
    fn read_through(
        &self,
        digests: impl IntoIterator<Item = Digest>,
        handle: &Handle,
        mut take: impl FnMut(Digest, &[u8]) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut lacking = Vec::new();
        for digest in digests {
            match self.store().get_frame(digest) {
                Ok(stored) => take(digest, &stored)?,
                Err(_) => lacking.push(digest),
            }
        }
        while !lacking.is_empty() {
            let frames = handle.block_on(self.frames_once_made(&lacking)).map_err(io::Error::other)?;
            frames.iter().try_for_each(|(digest, stored)| take(*digest, stored.as_slice()))?;
            let taken: DigestSet = frames.iter().map(|(digest, _)| *digest).collect();
            lacking.retain(|digest| !taken.contains(digest));
        }
        Ok(())
    }

    /// As [`QuorumContent::frames_elsewhere`]. Others may make a version from its delta only now that they are asked for it.
    async fn frames_once_made(&self, digests: &[Digest]) -> Result<Frames> {
        let until = Instant::now() + MADE_WITHIN;
        loop {
            match self.frames_elsewhere(digests).await {
                Err(_) if Instant::now() < until => sleep(MADE_LOOK_EACH).await,
                done => return done,
            }
        }
    }
}

/// Gathers bytes into pieces, and waits while nobody takes them.
struct Pieces {
    send: mpsc::Sender<io::Result<Vec<u8>>>,
    piece: Vec<u8>,
}

impl Pieces {
    fn send(&mut self) -> io::Result<()> {
        let piece = std::mem::take(&mut self.piece);
        let gone = |_| io::Error::new(io::ErrorKind::BrokenPipe, "nobody takes the backup any more");
        self.send.blocking_send(Ok(piece)).map_err(gone)
    }

    fn flush_last(mut self) -> io::Result<()> {
        if self.piece.is_empty() { Ok(()) } else { self.send() }
    }
}

impl Write for Pieces {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.piece.extend_from_slice(bytes);
        if self.piece.len() >= PIECE_BYTES {
            self.send()?;
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
