//! Moves blobs to and from the `blob` table, on one connection that the log does not use.
//!
//! Invariants:
//! - A statement carries about 1 MiB, or one larger blob. Full writes are paced, so the leader's commits get through.
//! - Every frame that is read is verified. A damaged row is deleted, so that it counts as missing for all nodes.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use leaseward_raft::postgres::{BULK_WITHIN, Leadership, PIECE_BYTES, Tables};
use leaseward_raft::{Database, DatabaseError, Frames};
use leaseward_state::config::Digest;
use leaseward_sync::BlobStore;
use leaseward_sync::format::frame;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};
use tracing::warn;

use crate::content::{blocking, with_store};
use crate::error::{Error, Result};

/// The most rows in a statement. A row holds up to 2 KiB inline, which an update copies.
const ROWS: usize = 512;

/// The most rows in a delete, which also touches every page of their frames.
const DELETED_ROWS: usize = 32;

/// The `blob` table. Concurrent callers take turns by statement.
pub(in crate::content) struct BlobTable {
    tables: Mutex<Tables>,
    has_discarded: AtomicBool,
}

impl BlobTable {
    pub(in crate::content) fn new(database: &Database) -> Self {
        Self { tables: Mutex::new(Tables::new(database.clone(), BULK_WITHIN)), has_discarded: AtomicBool::new(false) }
    }

    pub(super) async fn create(&self) -> Result<()> {
        self.tables.lock().await.create_schema().await.map_err(failed)
    }

    /// Returns the missing blobs, each once. The others are safe from collection for `content_kept`.
    pub(in crate::content) async fn claim(&self, digests: &[Digest]) -> Result<Vec<Digest>> {
        let mut missing: BTreeSet<Digest> = digests.iter().copied().collect();
        for batch in digests.chunks(ROWS) {
            for present in or_empty(self.tables.lock().await.claim_blobs(batch).await)? {
                missing.remove(&present);
            }
        }
        Ok(missing.into_iter().collect())
    }

    /// Stores distinct blobs. Returns those that `store` cannot supply.
    pub(in crate::content) async fn upload(&self, store: &Arc<BlobStore>, mut left: &[Digest]) -> Result<Vec<Digest>> {
        let mut missing = Vec::new();
        while !left.is_empty() {
            let next = left[..left.len().min(ROWS)].to_vec();
            let batch = with_store(store, move |store| Ok(Batch::read(store, next))).await?;
            left = &left[batch.frames.len() + batch.missing.len()..];
            missing.extend(batch.missing);
            if batch.frames.is_empty() {
                continue;
            }
            let mut tables = self.tables.lock().await;
            let began = Instant::now();
            tables.put_blobs(&batch.frames).await.map_err(failed)?;
            if !left.is_empty() {
                // Holds the connection, so that concurrent uploads pause too.
                sleep(began.elapsed() / 2).await;
            }
        }
        Ok(missing)
    }

    /// Returns the next frames and advances `left`, skipping missing and damaged blobs. Empty only at the end.
    pub(in crate::content) async fn read(&self, left: &mut &[Digest]) -> Result<Frames> {
        while !left.is_empty() {
            let rows = or_empty(self.tables.lock().await.blobs(&left[..left.len().min(ROWS)]).await)?;
            let (returned, rest) = left.split_at(if rows.is_empty() { left.len() } else { rows.len() });
            *left = rest;
            let found: Frames =
                returned.iter().zip(rows).filter_map(|(digest, frame)| Some((*digest, frame?.into()))).collect();
            let (intact, damaged): (Frames, Frames) = blocking(move || {
                let origin = Path::new("the blob table");
                Ok(found
                    .into_iter()
                    .partition(|(digest, bytes)| frame::verify(*digest, bytes.as_slice(), origin).is_ok()))
            })
            .await?;
            for (digest, bytes) in damaged {
                warn!(%digest, "discarding a corrupt blob in the database");
                self.tables.lock().await.discard_blob(digest, bytes.as_slice()).await.map_err(failed)?;
                self.has_discarded.store(true, Ordering::Relaxed);
            }
            if !intact.is_empty() {
                return Ok(intact);
            }
        }
        Ok(Frames::new())
    }

    /// Returns whether a read has discarded a row since the last call.
    pub(super) fn take_discarded(&self) -> bool {
        self.has_discarded.swap(false, Ordering::Relaxed)
    }

    /// Returns all digests, ascending, with their marks.
    pub(super) async fn list(&self) -> Result<Vec<(Digest, Option<u64>)>> {
        let mut rows = Vec::new();
        loop {
            let after = rows.last().map(|(digest, _)| *digest);
            let page = or_empty(self.tables.lock().await.list_blobs(after).await)?;
            if page.is_empty() {
                return Ok(rows);
            }
            rows.extend(page);
        }
    }

    /// Marks blobs as unused. Returns the marks.
    pub(super) async fn mark(&self, leadership: Leadership, digests: &[Digest]) -> Result<Vec<u64>> {
        let mut marks = Vec::new();
        for batch in digests.chunks(ROWS) {
            marks.extend(self.tables.lock().await.mark_blobs(leadership, batch).await.map_err(failed)?);
        }
        Ok(marks)
    }

    /// Deletes the blobs that still have `mark`. Returns how many.
    pub(super) async fn sweep(&self, leadership: Leadership, digests: &[Digest], mark: u64) -> Result<usize> {
        let mut removed = 0;
        for batch in digests.chunks(DELETED_ROWS) {
            let began = Instant::now();
            removed += self.tables.lock().await.sweep_blobs(leadership, batch, mark).await.map_err(failed)?;
            sleep(began.elapsed()).await;
        }
        Ok(removed)
    }
}

/// The frames for one statement.
#[derive(Default)]
struct Batch {
    frames: Vec<(Digest, Vec<u8>)>,
    missing: Vec<Digest>,
}

impl Batch {
    fn read(store: &BlobStore, digests: Vec<Digest>) -> Self {
        let (mut batch, mut bytes) = (Self::default(), 0);
        for digest in digests {
            match store.get_frame(digest) {
                Ok(frame) => {
                    bytes += frame.len();
                    batch.frames.push((digest, frame));
                }
                Err(_) => batch.missing.push(digest),
            }
            if bytes >= PIECE_BYTES {
                break;
            }
        }
        batch
    }
}

/// A missing table holds nothing.
fn or_empty<T>(rows: Result<Vec<T>, DatabaseError>) -> Result<Vec<T>> {
    match rows {
        Err(DatabaseError::NoTables(_)) => Ok(Vec::new()),
        rows => rows.map_err(failed),
    }
}

fn failed(error: DatabaseError) -> Error {
    let why = format!("cannot access config content in the database: {error}");
    match error {
        DatabaseError::Unavailable(_) => Error::Unavailable(why),
        other => Error::Failed { code: other.code().into(), why },
    }
}
