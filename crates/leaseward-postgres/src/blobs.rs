//! Stores config content, and deletes it in two steps: mark, then sweep.
//!
//! Invariants:
//! - A blob that was just stored or claimed has no mark. Each mark is new, and a sweep names the mark that it expects.
//! - Publishers lock rows in digest order and the collector skips locked rows, so they cannot deadlock.

use leaseward_state::config::Digest;
use tokio_postgres::Row;
use tokio_postgres::types::Type;

use crate::error::DatabaseError;
use crate::head::{Leadership, leads};
use crate::snapshot::PIECE_BYTES;
use crate::tables::{DURABLE, Tables, Value, column, number};

/// The most rows in one page of [`Tables::list_blobs`].
const PAGE_ROWS: usize = 8_192;

impl<'a> From<&'a [Digest]> for Value<'a> {
    fn from(digests: &'a [Digest]) -> Self {
        array(digests.iter().map(|digest| &digest.0[..]))
    }
}

fn array<'a>(items: impl Iterator<Item = &'a [u8]>) -> Value<'a> {
    Value(Box::new(items.collect::<Vec<_>>()), Type::BYTEA_ARRAY)
}

fn digest(row: &Row) -> Result<Digest, DatabaseError> {
    let bytes = column::<&[u8]>(row, "digest")?.try_into();
    bytes.map(Digest).map_err(|_| DatabaseError::Setup("a blob's digest is not 32 bytes long".into()))
}

impl Tables {
    /// Stores or replaces frames. Their digests must be distinct.
    pub async fn put_blobs(&mut self, frames: &[(Digest, Vec<u8>)]) -> Result<(), DatabaseError> {
        let sql = format!(
            "INSERT INTO @.blob (digest, frame) SELECT * FROM unnest($1, $2) WHERE {DURABLE} ORDER BY 1
             ON CONFLICT (digest) DO UPDATE SET frame = excluded.frame, mark = NULL"
        );
        let digests = array(frames.iter().map(|(digest, _)| &digest.0[..]));
        self.query(&sql, &[digests, array(frames.iter().map(|(_, frame)| &frame[..]))]).await.map(drop)
    }

    /// Returns those of `digests` that are present, and clears their marks. Writes nothing if none is marked.
    pub async fn claim_blobs(&mut self, digests: &[Digest]) -> Result<Vec<Digest>, DatabaseError> {
        let sql = format!(
            "WITH marked AS (
                 SELECT digest FROM @.blob WHERE digest = ANY($1) AND mark IS NOT NULL ORDER BY digest FOR UPDATE
             ), cleared AS (
                 UPDATE @.blob SET mark = NULL WHERE digest = ANY(ARRAY(TABLE marked)) AND {DURABLE} RETURNING digest
             ) SELECT digest FROM @.blob WHERE digest = ANY($1) AND mark IS NULL UNION ALL TABLE cleared"
        );
        self.query(&sql, &[digests.into()]).await?.iter().map(digest).collect()
    }

    /// Reads the first of `digests`, in order, up to the frame that reaches [`PIECE_BYTES`]. A missing blob is `None`.
    pub async fn blobs(&mut self, digests: &[Digest]) -> Result<Vec<Option<Vec<u8>>>, DatabaseError> {
        let sql = format!(
            "SELECT frame FROM (
                 SELECT place, frame,
                     sum(length(frame)) OVER (ORDER BY place) - coalesce(length(frame), 0) AS before
                 FROM unnest($1) WITH ORDINALITY AS wanted (digest, place) LEFT JOIN @.blob USING (digest)
             ) AS next WHERE coalesce(before, 0) < {PIECE_BYTES} ORDER BY place"
        );
        self.query(&sql, &[digests.into()]).await?.iter().map(|row| column(row, "frame")).collect()
    }

    /// Deletes a blob if it still has this damaged frame.
    pub async fn discard_blob(&mut self, digest: Digest, damaged: &[u8]) -> Result<(), DatabaseError> {
        let sql = format!("DELETE FROM @.blob WHERE digest = $1 AND frame = $2 AND {DURABLE}");
        self.query(&sql, &[digest.0[..].into(), damaged.into()]).await.map(drop)
    }

    /// Returns the next page of digests, ascending, with their marks. The page after the last is empty.
    pub async fn list_blobs(&mut self, after: Option<Digest>) -> Result<Vec<(Digest, Option<u64>)>, DatabaseError> {
        let sql = format!(
            "SELECT digest, coalesce(mark, 0) AS mark FROM @.blob WHERE digest > $1 ORDER BY digest LIMIT {PAGE_ROWS}"
        );
        let rows = self.query(&sql, &[after.as_ref().map_or(&[][..], |digest| &digest.0[..]).into()]).await?;
        rows.iter().map(|row| Ok((digest(row)?, Some(number(row, "mark")?).filter(|mark| *mark != 0)))).collect()
    }

    /// Marks unmarked blobs as unused, if `leadership` is current. Returns the mark, if any blob got it.
    pub async fn mark_blobs(
        &mut self,
        leadership: Leadership,
        digests: &[Digest],
    ) -> Result<Option<u64>, DatabaseError> {
        let rows = collectable("mark IS NULL");
        let sql = format!("UPDATE @.blob SET mark = pg_current_xact_id()::text::bigint WHERE {rows} RETURNING mark");
        self.query(&sql, &leadership.and([digests.into()])).await?.first().map(|row| number(row, "mark")).transpose()
    }

    /// Deletes those of `digests` that still have `mark`, if `leadership` is current. Returns how many.
    pub async fn sweep_blobs(
        &mut self,
        leadership: Leadership,
        digests: &[Digest],
        mark: u64,
    ) -> Result<usize, DatabaseError> {
        let sql = format!("DELETE FROM @.blob WHERE {} RETURNING 1", collectable("mark = $5"));
        Ok(self.query(&sql, &leadership.and([digests.into(), mark.into()])).await?.len())
    }
}

/// Selects the blobs among `$4` that meet `condition`, for the leader only.
fn collectable(condition: &str) -> String {
    format!(
        "EXISTS (SELECT FROM @.head WHERE {}) AND digest = ANY(ARRAY(
             SELECT digest FROM @.blob WHERE digest = ANY($4) AND {condition} FOR UPDATE SKIP LOCKED))",
        leads()
    )
}
