//! Tells a leader whose commit is slow from one that died while it held the lock on the `head` row.
//!
//! An update commits only when the last message of its statement arrives. If that is lost, the server process waits
//! for its client and keeps the lock.
//!
//! Invariant: only a process that holds this lock and waits for its client is terminated. Its write was not
//! acknowledged, so no node relies on it.

use crate::error::DatabaseError;
use crate::tables::{Tables, number};

/// Returns whether a transaction has locked the row, and terminates it if it is abandoned. Call it only once the beat
/// has stalled. A takeover must not wait for the lock instead: it would hold it for a whole commit even if it lost.
///
/// # Errors
/// Also if the row is locked and `is_overdue`. The next connection then prefers another host.
pub async fn is_head_locked(tables: &mut Tables, is_overdue: bool) -> Result<bool, DatabaseError> {
    modelled!(tables, is_head_locked());
    let holder = "FROM pg_stat_activity WHERE backend_xid = (SELECT xmax FROM @.head)";
    let rows = match tables.query(&format!("SELECT pid::bigint {holder}"), &[]).await {
        // An administrator has revoked access to the view.
        Err(DatabaseError::Setup(_)) => return Ok(false),
        rows => rows?,
    };
    let Some(pid) = rows.first().map(|row| number(row, "pid")).transpose()? else { return Ok(false) };

    // A holder in `ClientRead` waits for its client, which may be gone, so that process is terminated.
    let terminate = format!("SELECT pg_terminate_backend(pid) {holder} AND wait_event = 'ClientRead'");
    match tables.query(&terminate, &[]).await {
        Err(error @ DatabaseError::Unavailable(_)) => Err(error),
        Ok(terminated) if !terminated.is_empty() => Ok(true),
        _ if is_overdue => {
            tables.avoid_host();
            Err(DatabaseError::Unavailable(format!(
                "the database's process {pid} has locked the table head and does not commit; see pg_stat_activity"
            )))
        }
        _ => Ok(true),
    }
}
