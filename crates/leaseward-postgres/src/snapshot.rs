//! Stores snapshots, and deletes the log behind them.
//!
//! Invariant: `head` names a snapshot only after all of its chunks are stored.

use crate::error::DatabaseError;
use crate::head::{Head, Leadership, SIGNED, leads};
use crate::tables::{DURABLE, Tables, column};

/// The size of a snapshot's chunks, in bytes. Larger commits would delay the leader's.
pub const PIECE_BYTES: usize = 1 << 20;

impl Tables {
    /// Stores a chunk of the snapshot at `index`. Chunks count from 0.
    pub async fn put_piece(
        &mut self,
        cluster: u128,
        index: u64,
        chunk: u64,
        bytes: &[u8],
    ) -> Result<(), DatabaseError> {
        modelled!(self, put_piece(chunk, bytes));
        let sql = format!(
            "INSERT INTO @.snapshot SELECT $1, $2, $3, $4 WHERE {DURABLE}
             ON CONFLICT (cluster, log_index, piece) DO UPDATE SET bytes = $4"
        );
        self.query(&sql, &[cluster.into(), index.into(), chunk.into(), bytes.into()]).await.map(drop)
    }

    /// Reads a chunk of the snapshot that `head` names. Returns `None` if it is gone.
    pub async fn piece(&mut self, head: &Head, chunk: u64) -> Result<Option<Vec<u8>>, DatabaseError> {
        modelled!(self, piece(chunk));
        let sql = "SELECT bytes FROM @.snapshot WHERE cluster = $1 AND log_index = $2 AND piece = $3";
        let rows = self.query(sql, &[head.leadership.cluster.into(), head.snapshot_index.into(), chunk.into()]).await?;
        rows.first().map(|row| column(row, "bytes")).transpose()
    }

    /// Makes the stored snapshot at `index` the successor of that in `observed`, if the leader is the same. The log is
    /// kept from the previous snapshot on, for nodes that were away briefly.
    pub async fn switch_snapshot(
        &mut self,
        observed: &Head,
        index: u64,
        chunk_count: u64,
    ) -> Result<(), DatabaseError> {
        let sql = format!(
            "UPDATE @.head SET first_index = snapshot_index, snapshot_index = $4, snapshot_pieces = $5,
                 confirmed_index = greatest(confirmed_index, $4), log_bytes = log_bytes - $6, {SIGNED}
             WHERE {} AND snapshot_index = $7",
            leads()
        );
        let values = [index.into(), chunk_count.into(), observed.log_bytes.into(), observed.snapshot_index.into()];
        self.query(&sql, &observed.leadership.and(values)).await.map(drop)
    }

    /// Deletes the entries and snapshots that the cluster no longer needs, and the uploads that the leaders before
    /// this one abandoned. `began` is the first entry of this leader's term.
    pub async fn purge(&mut self, leadership: Leadership, began: u64) -> Result<(), DatabaseError> {
        let sql = format!(
            "WITH kept AS (SELECT first_index, snapshot_index FROM @.head WHERE {}),
                 old_log AS (DELETE FROM @.log WHERE log_index < (SELECT first_index FROM kept))
             DELETE FROM @.snapshot USING kept
             WHERE cluster <> $1 OR log_index <> snapshot_index AND log_index < greatest(snapshot_index, $4)",
            leads()
        );
        self.query(&sql, &leadership.and([began.into()])).await.map(drop)
    }
}
