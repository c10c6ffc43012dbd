//! Moves snapshots between files and the database, and keeps the tables bounded. It uses connections of its own, so
//! the leader's beat does not wait for it.

use std::fmt::Display;
use std::fs::File;
use std::io::{self, Read, Write};
use std::sync::Arc;
use std::time::Duration;

use leaseward_postgres::{BULK_WITHIN, DatabaseError, Head, Leadership, PIECE_BYTES, Tables};
use leaseward_state::{Code, State};
use tokio::time::{Instant, sleep};
use tracing::{debug, info, warn};

use super::{DatabaseLog, Job};
use crate::consensus::state_machine::Published;
use crate::limits::SNAPSHOT_VERIFY_INTERVAL;
use crate::runtime::background;
use crate::storage::snapshot::{SnapshotError, Snapshots};
use crate::storage::store::AppliedPosition;

/// How often the leader checks the size of the log, and that the tables are complete.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// How often, per chunk, the leader verifies the stored snapshot while some node may need it.
const VERIFY_INTERVAL_PER_CHUNK: Duration = Duration::from_secs(5);

fn file_error(error: impl Display) -> DatabaseError {
    DatabaseError::Setup(format!("cannot copy a snapshot between the database and the data directory: {error}"))
}

/// Unlike `tokio::fs`, this is deterministic in the simulation.
async fn file_io<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> Result<T, DatabaseError> {
    background::blocking(work).await.map_err(file_error)?.map_err(file_error)
}

/// Writes a snapshot file, and stores it in the database. Returns the number of chunks.
pub(super) async fn upload(
    tables: &mut Tables,
    snapshots: &Snapshots,
    state: Arc<State>,
    applied: AppliedPosition,
) -> Result<u64, DatabaseError> {
    let (writer, index) = (snapshots.clone(), applied.position.map_or(0, |at| at.index));
    let written = background::blocking(move || writer.write(&state, &applied)).await;
    let written = written.map_err(file_error)?.map_err(file_error)?;
    let file = Arc::new(file_io(move || File::open(written.path)).await?);
    let chunk_count = written.size.div_ceil(PIECE_BYTES as u64);
    for chunk in 0..chunk_count {
        let (file, mut bytes) = (Arc::clone(&file), Vec::with_capacity(PIECE_BYTES));
        let bytes = file_io(move || file.take(PIECE_BYTES as u64).read_to_end(&mut bytes).map(|_| bytes)).await?;
        tables.put_piece(snapshots.cluster(), index, chunk, &bytes).await?;
    }
    Ok(chunk_count)
}

/// Reads the snapshot that `head` names, through a temporary file. Returns `None` if a chunk is gone.
pub(super) async fn download(
    tables: &mut Tables,
    snapshots: &Snapshots,
    head: &Head,
) -> Result<Option<(State, AppliedPosition)>, DatabaseError> {
    fetch(tables, snapshots, head).await?.transpose().map_err(file_error)
}

/// As [`download`], but tells a damaged snapshot from a failed transfer.
async fn fetch(
    tables: &mut Tables,
    snapshots: &Snapshots,
    head: &Head,
) -> Result<Option<Result<(State, AppliedPosition), SnapshotError>>, DatabaseError> {
    let (snapshots, path) = (snapshots.clone(), snapshots.incoming("database"));
    let created = path.clone();
    let mut file = file_io(move || File::create(created)).await?;
    for chunk in 0..head.snapshot_pieces {
        let Some(bytes) = tables.piece(head, chunk).await? else { return Ok(None) };
        file = file_io(move || file.write_all(&bytes).map(|()| file)).await?;
    }
    let read = background::blocking(move || (snapshots.read(&path), std::fs::remove_file(path)).0).await;
    match read.map_err(file_error)? {
        Err(SnapshotError::Io(error)) => Err(file_error(error)),
        read => Ok(Some(read.map(|(head, state)| (state, head.applied)))),
    }
}

/// Gives a node the state of the snapshot, unless a newer snapshot has replaced it meanwhile.
pub(super) async fn install(log: &DatabaseLog, head: &Head) -> Result<(), DatabaseError> {
    let mut tables = Tables::new(log.node.database.clone(), BULK_WITHIN);
    if let Some((state, applied)) = download(&mut tables, &log.node.snapshots, head).await? {
        info!(revision = %state.revision(), "loaded the snapshot from the database");
        log.applier.install(state, applied).await;
    }
    Ok(())
}

/// Runs while this node leads, in the term that `began` at this index.
pub(super) async fn compact(log: Arc<DatabaseLog>, leadership: Leadership, began: u64) {
    let mut tables = Tables::new(log.node.database.clone(), BULK_WITHIN);
    let (mut purged, mut has_failed) = (None, false);
    // A retry stores the same snapshot, so failed uploads do not pile up.
    let mut pending = None;
    let mut verified = Instant::now();
    loop {
        sleep(CHECK_INTERVAL).await;
        let round = async {
            let Some(head) = tables.head().await?.filter(|head| !head.lacks_rows) else {
                // No other node may be there to notice.
                return tables.halt(leadership.cluster, "rows of the log or the snapshot were deleted").await.map(drop);
            };
            if head.leadership != leadership {
                return Ok(());
            }
            log.health.verified(&log.node.database, &head);
            log.health.survey(&mut tables).await?;

            if purged != Some(head.snapshot_index) {
                tables.purge(leadership, began).await?;
                (purged, pending) = (Some(head.snapshot_index), None);
            }

            let verify_interval = VERIFY_INTERVAL_PER_CHUNK * u32::try_from(head.snapshot_pieces).unwrap_or(u32::MAX);
            if verified.elapsed() > if is_needed(&log, &head) { verify_interval } else { SNAPSHOT_VERIFY_INTERVAL } {
                verified = Instant::now();
                if let Some(Err(error)) = fetch(&mut tables, &log.node.snapshots, &head).await? {
                    warn!(%error, "{}: replacing the snapshot in the database from memory", Code::CorruptData);
                    let now = log.node.published.borrow().clone();
                    pending = None;
                    return snapshot(&log, &mut tables, head, now).await;
                }
            }

            // Writing a large state must not cost more than the log does.
            let half = head.snapshot_pieces.saturating_sub(1) * PIECE_BYTES as u64 / 2;
            if log.applier.index() > head.snapshot_index
                && head.log_bytes > log.node.settings.snapshot_after_bytes.max(half)
            {
                let now = pending.get_or_insert_with(|| log.node.published.borrow().clone()).clone();
                snapshot(&log, &mut tables, head, now).await?;
            }
            Ok(())
        };

        match round.await {
            Ok(()) => has_failed = false,
            Err(error) if std::mem::replace(&mut has_failed, true) => debug!(%error, "cannot compact the log"),
            Err(error) => warn!(why = error.to_string(), "cannot compact the log in the database; retrying"),
        }
    }
}

/// Returns whether some node is not known to have what precedes the log.
fn is_needed(log: &DatabaseLog, head: &Head) -> bool {
    let metrics = log.metrics.borrow();
    let applied = |node| metrics.replication.as_ref()?.get(node).copied().flatten().map(|at| at.index);
    let mut others = metrics.membership_config.nodes().filter(|(id, _)| **id != metrics.id);
    others.any(|(id, _)| applied(id) < Some(head.first_index))
}

async fn snapshot(log: &DatabaseLog, tables: &mut Tables, head: Head, now: Published) -> Result<(), DatabaseError> {
    let Some(at) = now.applied.position else { return Ok(()) };
    let chunk_count = upload(tables, &log.node.snapshots, now.state, now.applied).await?;
    log.submit(Job::Snapshot(head, at.index, chunk_count));
    log.metrics.send_modify(|metrics| metrics.snapshot = Some(at.into()));
    info!(index = at.index, pieces = chunk_count, "wrote a snapshot to the database");
    Ok(())
}
