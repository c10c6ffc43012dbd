//! Sends a snapshot to a follower. This reads from the disk, so it must not run on the consensus thread.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::time::Duration;

use openraft::Snapshot;
use openraft::error::{Fatal, StreamingError, Unreachable};
use openraft::raft::SnapshotResponse;

use crate::consensus::outgoing_snapshots::Outgoing;
use crate::limits::{SNAPSHOT_INSTALL_BYTES_PER_SECOND, SNAPSHOT_PIECE_BYTES};
use crate::net::links::Links;
use crate::net::wire::{Purpose, RpcRequest, RpcResponse};
use crate::runtime::background::may_block;
use crate::stored::{StoredMembership, Vote};
use crate::types::{NodeId, TypeConfig};

#[derive(Debug, thiserror::Error)]
#[error("unexpected response: {0}")]
pub(super) struct UnexpectedResponse(pub(super) String);

pub(super) struct SnapshotSender {
    pub(super) links: Links,
    pub(super) outgoing: Outgoing,
    pub(super) node: NodeId,
    pub(super) address: String,
}

impl SnapshotSender {
    /// Sends a snapshot in chunks, resuming at the receiver's offset.
    pub(super) async fn send(
        self,
        vote: Vote,
        snapshot: Snapshot<TypeConfig>,
        within: Duration,
    ) -> Result<SnapshotResponse<NodeId>, StreamingError<TypeConfig, Fatal<NodeId>>> {
        // An immediate retry would fail too, and any error but `Unreachable` makes openraft retry without a pause.
        let later = |error: &(dyn std::error::Error + 'static)| {
            StreamingError::Unreachable(Unreachable::from(openraft::AnyError::error(error.to_string())))
        };
        let piece_within = within.max(Duration::from_secs(5));
        let call = async |ask: &RpcRequest, within: Duration| {
            self.links.call(self.node, &self.address, Purpose::Bulk, ask, within).await.map_err(|e| later(&e))
        };
        let unreadable = |error: std::io::Error| {
            self.outgoing.suspect_damage();
            later(&error)
        };
        let file = may_block(|| File::open(&snapshot.snapshot.path)).map_err(unreadable)?;
        let size = file.metadata().map_err(unreadable)?.len();
        let transfer = format!("{}-{size}", snapshot.meta.snapshot_id);
        let last_index = snapshot.meta.last_log_id.map_or(0, |last| last.index);
        self.outgoing.goes_on(self.node, last_index);
        let RpcResponse::SnapshotAt(mut at) =
            call(&RpcRequest::SnapshotBegin { vote, transfer: transfer.clone(), size }, piece_within).await?
        else {
            return Err(later(&UnexpectedResponse("SnapshotBegin".into())));
        };
        while at < size {
            let mut bytes = vec![0; SNAPSHOT_PIECE_BYTES.min((size - at) as usize)];
            may_block(|| file.read_exact_at(&mut bytes, at)).map_err(unreadable)?;
            let length = bytes.len() as u64;
            match call(&RpcRequest::SnapshotPiece { transfer: transfer.clone(), offset: at, bytes }, piece_within)
                .await?
            {
                RpcResponse::Done => {
                    at += length;
                    self.outgoing.goes_on(self.node, last_index);
                }
                other => return Err(later(&UnexpectedResponse(format!("{other:?}")))),
            }
        }
        let last = snapshot.meta.last_log_id.map(Into::into);
        let membership = StoredMembership::from(&snapshot.meta.last_membership);
        let installed_within = piece_within + Duration::from_secs(size / SNAPSHOT_INSTALL_BYTES_PER_SECOND);
        match call(&RpcRequest::SnapshotEnd { vote, transfer, last, membership }, installed_within).await? {
            RpcResponse::SnapshotInstalled { vote } => Ok(SnapshotResponse::new(vote.into())),
            other => {
                self.outgoing.suspect_damage();
                Err(later(&UnexpectedResponse(format!("{other:?}"))))
            }
        }
    }
}
