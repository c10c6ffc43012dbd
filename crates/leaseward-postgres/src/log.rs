//! Appends to the log and reads it.

use crate::error::DatabaseError;
use crate::head::{Head, Leadership, Position, SIGNED, leads};
use crate::tables::{Tables, column, number};

/// The most entries in one poll.
const POLL_ENTRIES: u64 = 1_024;

/// A poll ends with the entry that exceeds this many bytes.
const POLL_BYTES: u64 = 256 << 10;

/// What a row and its index entry take in addition to the entry, in bytes.
const ROW_BYTES: u64 = 80;

/// The tables at one moment.
#[derive(Debug, Clone, Default)]
pub struct Poll {
    /// The `head` row.
    pub head: Head,
    /// The entry at the index that the caller wanted to verify, if it is there.
    pub verified: Option<Position>,
    /// Entries in order. They may go beyond [`Head::confirmed_index`].
    pub entries: Vec<Vec<u8>>,
}

impl Tables {
    /// Appends an entry after `last_index`, which also counts as [`Tables::confirm`]. Returns whether it did.
    pub async fn append(
        &mut self,
        leadership: Leadership,
        last_index: u64,
        entry: &[u8],
    ) -> Result<bool, DatabaseError> {
        modelled!(self, append(leadership, last_index, entry));
        let sql = format!(
            "WITH won AS (
                 UPDATE @.head SET beat = beat + 1, confirmed_index = $4, last_index = $4 + 1,
                     log_bytes = log_bytes + length($5) + {ROW_BYTES}, {SIGNED}
                 WHERE {} AND last_index = $4 RETURNING last_index
             ) INSERT INTO @.log SELECT last_index, $2, $3, $5 FROM won RETURNING 1",
            leads()
        );
        Ok(!self.query(&sql, &leadership.and([last_index.into(), entry.into()])).await?.is_empty())
    }

    /// Reads the `head` row, the position of the entry `verify`, and some entries after `after` if the log reaches
    /// back that far. Returns `None` if the row or a table is missing.
    pub async fn poll(&mut self, verify: u64, after: Option<u64>) -> Result<Option<Poll>, DatabaseError> {
        modelled!(self, poll(verify, after));
        let sql = format!(
            "SELECT {}, known.term AS known_term, known.leader AS known_leader, ARRAY(
                 SELECT entry FROM (
                     SELECT log_index, entry, sum(length(entry)) OVER (ORDER BY log_index) - length(entry) AS before
                     FROM @.log WHERE log_index > $2 AND log_index <= $2 + {POLL_ENTRIES} AND first_index <= $2
                 ) AS next WHERE before < {POLL_BYTES} ORDER BY log_index
             ) AS entries
             FROM @.head LEFT JOIN @.log AS known ON known.log_index = $1 LIMIT 1",
            Head::columns()
        );

        let rows = match self.query(&sql, &[verify.into(), after.unwrap_or(0).into()]).await {
            Err(DatabaseError::NoTables(_)) => return Ok(None),
            rows => rows?,
        };

        let Some(row) = rows.first() else { return Ok(None) };
        let verified = match column::<Option<i64>>(row, "known_term")? {
            Some(term) => {
                Some(Position { index: verify, term: term.cast_unsigned(), leader: number(row, "known_leader")? })
            }
            None => None,
        };
        Ok(Some(Poll { head: Head::from_row(row)?, verified, entries: column(row, "entries")? }))
    }
}
