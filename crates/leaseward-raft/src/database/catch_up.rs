//! Applies the entries in the tables, on a follower and on a node that has just taken over.

use leaseward_postgres::{DatabaseError, Head, Tables};

use super::applier::decode;
use super::verify::{VerifyError, verify};
use super::{DatabaseLog, snapshots};

/// Why following or leading ended.
pub(super) enum Fault {
    Database(DatabaseError),
    Verify(VerifyError),
}

impl From<DatabaseError> for Fault {
    fn from(error: DatabaseError) -> Self {
        Self::Database(error)
    }
}

/// Verifies the tables, and applies some of the entries that are confirmed or not beyond `durable`.
pub(super) async fn catch_up(log: &DatabaseLog, tables: &mut Tables, durable: u64) -> Result<Head, Fault> {
    let (database, cluster) = (&log.node.database, log.node.identity.cluster);
    let (applied, last_committed) = (log.applier.applied(), log.applier.last_committed());
    let poll = tables.poll(last_committed.map_or(0, |at| at.index), applied.map(|at| at.index)).await?;
    let poll = verify(poll, cluster, last_committed, database.lossless_failover).map_err(Fault::Verify)?;
    let (head, from) = (poll.head, applied.map_or(0, |at| at.index));

    if from < head.first_index {
        snapshots::install(log, &head).await?;
    } else if let missing @ 1.. = head.confirmed_index.max(durable).saturating_sub(from) {
        let entries = poll.entries.iter().take(missing as usize).map(|bytes| decode(bytes));
        log.applier.apply(applied, entries.collect::<Result<_, _>>()?).await;
        if log.applier.index() == from && log.applier.is_open().await {
            let reason = format!("the database has lost the committed log entry {}", from + 1);
            return Err(Fault::Verify(VerifyError::VisibleLocally(Box::new(head), reason)));
        }
    }

    if head.recovery_wait > *log.wait.borrow() {
        log.wait.send_replace(head.recovery_wait);
    }
    log.health.verified(database, &head);
    Ok(head)
}
