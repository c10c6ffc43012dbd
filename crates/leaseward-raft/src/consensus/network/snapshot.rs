//! Sends a snapshot to a follower. This reads from the disk, so it must not run on the consensus thread.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::time::Duration;

use openraft::errors::StreamingError;
use openraft::raft::SnapshotResponse;
use tokio::time::Instant;
use tracing::info;

use super::unreachable;
use crate::consensus::outgoing_snapshots::Outgoing;
use crate::limits::{SNAPSHOT_CHUNK_BYTES, SNAPSHOT_CHUNK_TIMEOUT_MIN, SNAPSHOT_INSTALL_BYTES_PER_SECOND};
use crate::net::links::Links;
use crate::net::wire::{Purpose, RpcRequest, RpcResponse};
use crate::runtime::background::may_block;
use crate::stored::{StoredMembership, Vote};
use crate::types::{NodeId, RaftSnapshot, TypeConfig};

const LOG_PROGRESS_EVERY: Duration = Duration::from_secs(30);

pub(super) struct SnapshotSender {
    pub(super) links: Links,
    pub(super) outgoing: Outgoing,
    pub(super) node: NodeId,
    pub(super) address: String,
}

impl Drop for SnapshotSender {
    fn drop(&mut self) {
        self.outgoing.set_progress(self.node, None);
    }
}

impl SnapshotSender {
    /// Sends a snapshot in chunks, resuming at the receiver's offset.
    pub(super) async fn send(
        self,
        vote: Vote,
        snapshot: RaftSnapshot,
        time_limit: Duration,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        // An immediate retry would fail too, and any error but `Unreachable` makes openraft retry without a pause.
        let retry_later = |error: String| -> StreamingError<TypeConfig> {
            self.outgoing.record_outcome(self.node, Some(error.clone()));
            unreachable(error)
        };
        let rejected = |response: RpcResponse, request: &str| match response {
            RpcResponse::Failed { code, why } => retry_later(format!("{why} ({code})")),
            other => retry_later(format!("unexpected response: {other:?} to {request}")),
        };
        let chunk_timeout = time_limit.max(SNAPSHOT_CHUNK_TIMEOUT_MIN);
        let call = async |request: &RpcRequest, time_limit: Duration| {
            self.links
                .call(self.node, &self.address, Purpose::Bulk, request, time_limit)
                .await
                .map_err(|error| retry_later(error.to_string()))
        };
        let unreadable = |error: std::io::Error| {
            self.outgoing.suspect_damage();
            retry_later(format!("the leader cannot read its snapshot: {error}"))
        };

        let file = may_block(|| File::open(&snapshot.snapshot.path)).map_err(unreadable)?;
        let size = file.metadata().map_err(unreadable)?.len();
        let (term, last_index) = snapshot.meta.last_log_id.map_or((0, 0), |last| (last.leader_id.term, last.index));
        let transfer = format!("{term}-{last_index}-{size}");
        self.outgoing.record_chunk(self.node, last_index);

        // The receiver reports how much of this transfer it already has.
        let begin = RpcRequest::SnapshotBegin { vote, transfer: transfer.clone(), size };
        let mut at = match call(&begin, chunk_timeout).await? {
            RpcResponse::SnapshotAt(at) => at,
            other => return Err(rejected(other, "SnapshotBegin")),
        };

        let (mut logged_at, is_resumed) = (Instant::now(), at > 0);
        while at < size {
            self.outgoing.set_progress(self.node, Some((at, size)));
            let mut bytes = vec![0; SNAPSHOT_CHUNK_BYTES.min((size - at) as usize)];
            may_block(|| file.read_exact_at(&mut bytes, at)).map_err(unreadable)?;
            let length = bytes.len() as u64;
            match call(&RpcRequest::SnapshotPiece { transfer: transfer.clone(), offset: at, bytes }, chunk_timeout)
                .await?
            {
                RpcResponse::Done => {
                    at += length;
                    if is_resumed {
                        // The transfer was only interrupted. One that begins anew may fail again as before.
                        self.outgoing.record_outcome(self.node, None);
                    }
                    if logged_at.elapsed() >= LOG_PROGRESS_EVERY {
                        logged_at = Instant::now();
                        info!(node = self.node, sent = at, size, "still sending a snapshot");
                    }
                    self.outgoing.record_chunk(self.node, last_index);
                }
                other => return Err(rejected(other, "SnapshotPiece")),
            }
        }

        // The receiver reads the whole file before it responds, so the timeout grows with the size.
        let last = snapshot.meta.last_log_id.map(Into::into);
        let membership = StoredMembership::from(&snapshot.meta.last_membership);
        let install_timeout = chunk_timeout + Duration::from_secs(size / SNAPSHOT_INSTALL_BYTES_PER_SECOND);
        match call(&RpcRequest::SnapshotEnd { vote, transfer, last, membership }, install_timeout).await? {
            RpcResponse::SnapshotInstalled { vote } => {
                self.outgoing.record_outcome(self.node, None);
                Ok(SnapshotResponse::new(vote.into()))
            }
            other => {
                // The receiver may have found the file corrupt, so have housekeeping verify this node's copy.
                self.outgoing.suspect_damage();
                Err(rejected(other, "SnapshotEnd"))
            }
        }
    }
}
