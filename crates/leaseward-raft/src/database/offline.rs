//! Reads or replaces the whole content of the tables, for a node that is not running.

use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::sync::Arc;

use leaseward_postgres::{DatabaseError, Head, Tables};
use leaseward_state::{State, Term};

use super::applier::decode;
use super::snapshots::{download, upload};
use super::verify::{VerifyError, verify};
use crate::consensus::state_machine::apply_batch;
use crate::storage::snapshot::Snapshots;
use crate::storage::store::AppliedPosition;
use crate::stored::{LogPosition, Membership, Payload, StoredMembership};
use crate::types::Batch;

/// A cluster as of one entry.
#[derive(Clone)]
pub(crate) struct Image {
    pub(crate) cluster: u128,
    pub(crate) index: u64,
    pub(crate) state: State,
    pub(crate) membership: Membership,
}

impl Image {
    /// Returns the position of the image as the first snapshot of a generation.
    pub(crate) fn as_start(&self) -> AppliedPosition {
        let position = Some(LogPosition { term: 0, node: 0, index: self.index });
        AppliedPosition { position, membership: StoredMembership { at: position, membership: self.membership.clone() } }
    }
}

/// Whether a node could use the tables.
pub(crate) enum Verdict {
    Intact,
    /// Every node can see this fault.
    VisibleToAll(String),
    /// Other nodes may continue despite this fault, until the tables are halted.
    VisibleLocally(String),
}

/// Checks the tables for a node that has applied the entry `last_committed`.
pub(crate) async fn check(
    tables: &mut Tables,
    cluster: u128,
    last_committed: Option<LogPosition>,
    lossless_failover: bool,
) -> Result<Verdict, DatabaseError> {
    let poll = tables.poll(last_committed.map_or(0, |at| at.index), None).await?;
    match verify(poll, cluster, last_committed, lossless_failover) {
        Ok(_) => Ok(Verdict::Intact),
        Err(VerifyError::VisibleToAll(reason)) => Ok(Verdict::VisibleToAll(reason)),
        Err(VerifyError::VisibleLocally(_, reason) | VerifyError::Behind(_, reason)) => {
            Ok(Verdict::VisibleLocally(reason))
        }
        Err(_) => Err(DatabaseError::Unavailable("the tables were replaced while they were read".into())),
    }
}

/// A directory for the snapshot in transit, apart from the node's own snapshots.
const SCRATCH: &str = "snapshots/transit";

fn scratch(data: &Path, cluster: u128) -> Result<Snapshots, DatabaseError> {
    let dir = data.join(SCRATCH);
    std::fs::remove_dir_all(&dir).ok();
    // The state may hold secrets.
    let created = DirBuilder::new().recursive(true).mode(0o700).create(&dir);
    created
        .and_then(|()| Snapshots::open(&dir, cluster))
        .map_err(|error| DatabaseError::Setup(format!("{}: {error}", dir.display())))
}

/// Returns the snapshot with as much of the log as follows it without a gap, confirmed or not. Returns `None` if the
/// snapshot is incomplete. `data` is the locked data directory.
pub(crate) async fn load(tables: &mut Tables, head: &Head, data: &Path) -> Result<Option<Image>, DatabaseError> {
    let cluster = head.leadership.cluster;
    let snapshot = download(tables, &scratch(data, cluster)?, head).await;
    std::fs::remove_dir_all(data.join(SCRATCH)).ok();
    let Some((state, applied)) = snapshot? else { return Ok(None) };
    let mut image = Image { cluster, index: head.snapshot_index, state, membership: applied.membership.membership };

    loop {
        let from = image.index;
        let poll = tables.poll(0, Some(from)).await?.filter(|poll| poll.head.leadership.cluster == cluster);
        for bytes in poll.into_iter().flat_map(|poll| poll.entries) {
            let entry = decode(&bytes)?;
            if entry.position.index != image.index + 1 {
                break;
            }
            image.index += 1;
            match entry.payload {
                Payload::Blank => {}
                Payload::Membership(membership) => image.membership = membership,
                Payload::Commands { at, requests, elapsed } => {
                    apply_batch(&mut image.state, Term(entry.position.term), Batch { at, elapsed, requests });
                    image.state.take_touched();
                }
            }
        }

        if image.index == from || image.index >= head.last_index {
            return Ok(Some(image));
        }
    }
}

/// Makes the tables those of a new cluster or generation. Returns false unless they are empty, or those of the halted
/// cluster `replaces`.
pub(crate) async fn store(
    tables: &mut Tables,
    image: Image,
    replaces: Option<u128>,
    data: &Path,
) -> Result<bool, DatabaseError> {
    let applied = image.as_start();
    let Image { cluster, index, state, .. } = image;
    let chunk_count = upload(tables, &scratch(data, cluster)?, Arc::new(state), applied).await;
    std::fs::remove_dir_all(data.join(SCRATCH)).ok();
    tables.install(cluster, index, chunk_count?, replaces).await
}
