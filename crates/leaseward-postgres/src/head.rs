//! The `head` row: which cluster the tables belong to, who leads it, and where its log ends.
//!
//! Invariant: a leader's write succeeds only in its own term, on the timeline that the row names, and if Leaseward
//! itself wrote the row last. A restored dump fails the last check, because another transaction inserted the row.

use std::time::Duration;

use tokio_postgres::Row;

use crate::error::DatabaseError;
use crate::schema::SCHEMA_VERSION;
use crate::tables::{DURABLE, Tables, Value, column, number};

/// The server's timeline. It fails on a standby.
pub(crate) const TIMELINE: &str = "left(pg_walfile_name(pg_current_wal_lsn()), 8)";

/// Whether the row is the one that Leaseward wrote.
pub(crate) const ORIGINAL: &str = "(head.xmin = written_by AND head.tableoid = written_in)";

/// Part of every update that keeps the row valid.
pub(crate) const SIGNED: &str = "written_by = pg_current_xact_id()::xid";

/// The condition of a leader's write. `$1` to `$3` are those of [`Leadership::and`].
pub(crate) fn leads() -> String {
    format!("{} AND timeline = {TIMELINE}", is_current())
}

fn is_current() -> String {
    format!("head.cluster = $1 AND head.term = $2 AND head.leader = $3 AND halted IS NULL AND {ORIGINAL} AND {DURABLE}")
}

/// One term of one leader.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Leadership {
    /// The cluster ID.
    pub cluster: u128,
    /// The term, which each takeover increases.
    pub term: u64,
    /// The leader's node ID, or 0 before the first term.
    pub leader: u64,
}

impl Leadership {
    /// Returns the parameters of [`leads`], followed by `more`.
    pub(crate) fn and<'a>(self, more: impl IntoIterator<Item = Value<'a>>) -> Vec<Value<'a>> {
        [self.cluster.into(), self.term.into(), self.leader.into()].into_iter().chain(more).collect()
    }
}

/// Identifies an entry and the whole log before it, because a leader writes an index only once in a term.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Position {
    /// The entry's index.
    pub index: u64,
    /// The term in which it was written.
    pub term: u64,
    /// The node that wrote it.
    pub leader: u64,
}

/// The `head` row. `schema.sql` describes its columns.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Head {
    /// The version of the schema.
    pub version: u64,
    /// The newest term.
    pub leadership: Leadership,
    /// Grows while the leader is alive.
    pub beat: u64,
    /// The oldest entry that is kept.
    pub first_index: u64,
    /// The newest entry.
    pub last_index: u64,
    /// The newest entry that is known to be durable.
    pub confirmed_index: u64,
    /// The last entry that the snapshot covers.
    pub snapshot_index: u64,
    /// The number of the snapshot's chunks.
    pub snapshot_pieces: u64,
    /// The size of the log after the snapshot, in bytes.
    pub log_bytes: u64,
    /// The greatest [`Database::recovery_wait`](crate::Database::recovery_wait) of any leader of this generation.
    pub recovery_wait: Duration,
    /// Why the cluster is stopped, if it is.
    pub halted: Option<String>,
    /// The server's timeline.
    pub timeline: String,
    /// Whether the row was written on another timeline.
    pub is_promoted: bool,
    /// Whether the row was restored from a dump, or edited.
    pub is_copy: bool,
    /// Whether the start of the log or a chunk of the snapshot is missing.
    pub lacks_rows: bool,
    /// Whether the server runs with `fsync = on`.
    pub has_fsync: bool,
    /// Whether the server has `synchronous_standby_names`.
    pub has_synchronous_standby: bool,
}

impl Head {
    /// Returns the select list for [`Head::from_row`].
    pub(crate) fn columns() -> String {
        format!(
            "head.*, {TIMELINE} AS timeline_now, NOT {ORIGINAL} AS is_copy,
             NOT EXISTS (SELECT FROM @.log WHERE log_index = first_index) OR snapshot_pieces <>
                 (SELECT count(*) FROM @.snapshot WHERE cluster = head.cluster AND log_index = snapshot_index)
                 AS lacks_rows,
             current_setting('fsync') = 'on' AS has_fsync,
             current_setting('synchronous_standby_names') <> '' AS has_synchronous_standby"
        )
    }

    pub(crate) fn from_row(row: &Row) -> Result<Self, DatabaseError> {
        // An edited ID counts as another cluster's.
        let cluster = u128::from_str_radix(column(row, "cluster")?, 16).unwrap_or_default();
        let timeline: String = column(row, "timeline_now")?;
        Ok(Self {
            version: number(row, "version")?,
            leadership: Leadership { cluster, term: number(row, "term")?, leader: number(row, "leader")? },
            beat: number(row, "beat")?,
            first_index: number(row, "first_index")?,
            last_index: number(row, "last_index")?,
            confirmed_index: number(row, "confirmed_index")?,
            snapshot_index: number(row, "snapshot_index")?,
            snapshot_pieces: number(row, "snapshot_pieces")?,
            log_bytes: number(row, "log_bytes")?,
            recovery_wait: Duration::from_millis(number(row, "wait_ms")?),
            halted: column(row, "halted")?,
            is_promoted: timeline != column::<&str>(row, "timeline")?,
            timeline,
            is_copy: column(row, "is_copy")?,
            lacks_rows: column(row, "lacks_rows")?,
            has_fsync: column(row, "has_fsync")?,
            has_synchronous_standby: column(row, "has_synchronous_standby")?,
        })
    }
}

impl Tables {
    /// Reads the row. Returns `None` if it or a table is missing.
    pub async fn head(&mut self) -> Result<Option<Head>, DatabaseError> {
        Ok(self.poll(0, None).await?.map(|poll| poll.head))
    }

    /// Shows that the leader is alive, and records that its log is durable up to `last_index`, where it must end.
    /// Returns whether it still leads. A read would not do: a primary without its synchronous standby serves reads.
    pub async fn confirm(&mut self, leadership: Leadership, last_index: u64) -> Result<bool, DatabaseError> {
        modelled!(self, confirm(leadership, last_index));
        let sql = format!(
            "UPDATE @.head SET beat = beat + 1, confirmed_index = $4, {SIGNED} WHERE {} AND last_index = $4 RETURNING 1",
            leads()
        );
        Ok(!self.query(&sql, &leadership.and([last_index.into()])).await?.is_empty())
    }

    /// Starts the next term with `node` as its leader, unless the row has changed since `observed`. With `is_invited`,
    /// a changed beat does not count. It accepts the timeline on which `observed` was read.
    pub async fn take_over(
        &mut self,
        observed: &Head,
        node: u64,
        is_invited: bool,
    ) -> Result<Option<Leadership>, DatabaseError> {
        modelled!(self, take_over(observed, node, is_invited));
        let sql = format!(
            "UPDATE @.head SET term = term + 1, leader = $4, beat = beat + 1, timeline = $5,
                 wait_ms = greatest(wait_ms, $8), {SIGNED}
             WHERE {} AND {TIMELINE} = $5 AND last_index = $6 AND (beat = $7 OR {is_invited}) RETURNING 1",
            is_current()
        );

        let wait_ms = self.database.recovery_wait().as_millis() as u64;
        let values = [
            node.into(),
            observed.timeline.as_str().into(),
            observed.last_index.into(),
            observed.beat.into(),
            wait_ms.into(),
        ];
        let has_won = !self.query(&sql, &observed.leadership.and(values)).await?.is_empty();
        Ok(has_won.then_some(Leadership { term: observed.leadership.term + 1, leader: node, ..observed.leadership }))
    }

    /// Stops a cluster until [`Tables::install`] replaces it. The first reason is kept. Returns whether the tables are
    /// that cluster's.
    pub async fn halt(&mut self, cluster: u128, reason: &str) -> Result<bool, DatabaseError> {
        let sql =
            format!("UPDATE @.head SET halted = coalesce(halted, $2) WHERE cluster = $1 AND {DURABLE} RETURNING 1");
        Ok(!self.query(&sql, &[cluster.into(), reason.into()]).await?.is_empty())
    }

    /// As [`Tables::halt`], but only on the timeline on which `observed` was read. A pooler may have switched to a
    /// server that has lost nothing.
    pub async fn halt_as_seen(&mut self, observed: &Head, reason: &str) -> Result<(), DatabaseError> {
        let sql = format!(
            "UPDATE @.head SET halted = $2 WHERE cluster = $1 AND halted IS NULL AND {TIMELINE} = $3 AND {DURABLE}"
        );
        self.query(&sql, &[observed.leadership.cluster.into(), reason.into(), observed.timeline.as_str().into()])
            .await
            .map(drop)
    }

    /// Makes the tables those of `cluster`, whose log starts with a snapshot at `index`, in term 0 of leader 0. The
    /// chunks must be stored already. Returns false, and changes nothing, unless the row is missing or belongs to the
    /// halted cluster `replaces`.
    pub async fn install(
        &mut self,
        cluster: u128,
        index: u64,
        chunk_count: u64,
        replaces: Option<u128>,
    ) -> Result<bool, DatabaseError> {
        modelled!(self, install(cluster, index, chunk_count));
        let columns = "version, cluster, timeline, written_in, written_by, halted, term, leader, beat, first_index, \
                       last_index, confirmed_index, snapshot_index, snapshot_pieces, log_bytes, wait_ms";
        let row = format!(
            "{SCHEMA_VERSION}, $1, {TIMELINE}, '@.head'::regclass::oid, pg_current_xact_id()::xid, NULL, 0, 0, 0, \
             $2, $2, $2, $2, $3, 0, 0"
        );
        let sql = format!(
            "WITH won AS (
                 INSERT INTO @.head ({columns}) SELECT {row} WHERE {DURABLE}
                 ON CONFLICT (single) DO UPDATE SET ({columns}) = ({row})
                 WHERE head.cluster = $4 AND head.halted IS NOT NULL RETURNING 1
             ), old_log AS (DELETE FROM @.log USING won WHERE log_index <> $2
             ), old_snapshots AS (DELETE FROM @.snapshot USING won WHERE cluster <> $1)
             INSERT INTO @.log SELECT $2, 0, 0, '' FROM won
             ON CONFLICT (log_index) DO UPDATE SET term = 0, leader = 0, entry = '' RETURNING 1"
        );

        let values = [cluster.into(), index.into(), chunk_count.into(), replaces.map_or("".into(), Value::from)];
        Ok(!self.query(&sql, &values).await?.is_empty())
    }
}
