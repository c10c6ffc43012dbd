//! Receives a snapshot from the leader in chunks, and installs it. An interrupted transfer resumes.

use std::io;

use leaseward_state::Code;
use openraft::{Snapshot, SnapshotMeta};
use tracing::{error, warn};

use crate::limits::SNAPSHOT_CHUNK_BYTES;
use crate::net::wire::RpcResponse;
use crate::replica::log::RaftLog;
use crate::replica::rpc::{PeerServer, failed};
use crate::runtime::background;
use crate::storage::cache::Cache;
use crate::storage::snapshot::SnapshotHead;
use crate::stored::{LogPosition, StoredMembership, Vote};
use crate::types::SnapshotFile;

/// Names of transfers become file names.
fn is_plain(name: &str) -> bool {
    name.len() < 100 && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_'))
}

impl PeerServer {
    /// Returns the response for a snapshot that cannot be stored. The leader retries at once, so each cause is logged once.
    fn cannot_store(&self, error: &io::Error) -> RpcResponse {
        let is_full = matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded);
        let (code, why) =
            (if is_full { Code::DiskFull } else { Code::Io }, format!("cannot store the snapshot: {error}"));
        if self.health.incoming_failure.lock().expect("lock is not poisoned").replace(why.clone()).as_ref()
            != Some(&why)
        {
            let directory = self.node.settings().data.display();
            error!(code = code.as_str(), %error, %directory, "cannot store the leader's snapshot, so this node cannot catch up");
        }
        failed(code, why)
    }

    pub(super) async fn snapshot_begin(&self, transfer: String, size: u64) -> RpcResponse {
        if !is_plain(&transfer) {
            return failed(Code::MalformedMessage, "invalid snapshot transfer ID");
        }
        let snapshots = self.snapshots.clone();
        let cache = self.health.disk().cache().filter(|_| !self.health.disk().has_space_for(size));
        let resume = move || {
            snapshots.forget_incoming(&transfer).ok();
            cache.inspect(Cache::free_space);
            std::fs::metadata(snapshots.incoming(&transfer)).map_or(0, |meta| meta.len())
        };
        let received = background::blocking(resume).await.unwrap_or(0);
        RpcResponse::SnapshotAt(if received <= size { received } else { 0 })
    }

    pub(super) async fn snapshot_chunk(&self, transfer: String, offset: u64, bytes: Vec<u8>) -> RpcResponse {
        if !is_plain(&transfer) || bytes.len() > SNAPSHOT_CHUNK_BYTES {
            return failed(Code::MalformedMessage, "the snapshot chunk is too large or has an invalid transfer ID");
        }
        let path = self.snapshots.incoming(&transfer);
        let write = move || -> io::Result<()> {
            use std::os::unix::fs::FileExt;
            let file = std::fs::OpenOptions::new().create(true).truncate(false).write(true).open(path)?;
            file.write_all_at(&bytes, offset)?;
            // Only what is durable is counted as received after a restart.
            file.sync_data()
        };
        match background::blocking(write).await {
            Ok(Ok(())) => RpcResponse::Done,
            Ok(Err(error)) => self.cannot_store(&error),
            Err(error) => failed(Code::Internal, error.to_string()),
        }
    }

    pub(super) async fn snapshot_end(
        &self,
        core: &RaftLog,
        vote: Vote,
        transfer: &str,
        last: Option<LogPosition>,
        membership: StoredMembership,
    ) -> RpcResponse {
        if !is_plain(transfer) {
            return failed(Code::MalformedMessage, "invalid snapshot transfer ID");
        }
        if let Err(halted) = self.health.check_leaders_log(core, &vote, last.into_iter()).await {
            return halted;
        }

        let path = self.snapshots.incoming(transfer);
        let (snapshots, received_path) = (self.snapshots.clone(), path.clone());
        let read = background::blocking(move || {
            // A chunk whose response was lost may not be synced yet.
            std::fs::File::open(&received_path)?.sync_all()?;
            snapshots.read(&received_path)
        });
        let read = read.await;
        let (head, state) = match read {
            Ok(Ok(read)) => read,
            Err(error) => return failed(Code::Internal, error.to_string()),
            Ok(Err(error)) => {
                warn!(%error, "cannot read the snapshot received from the leader; it will be transferred again");
                background::blocking(move || std::fs::remove_file(path)).await.ok();
                return failed(Code::CorruptData, error.to_string());
            }
        };

        // The snapshot gets its final name first, so that a crash during the installation does not lose it. An outdated
        // snapshot is not adopted, and the core ignores it.
        let (snapshots, applied) = (self.snapshots.clone(), head.applied.clone());
        let adopted = background::blocking(move || {
            let newer = |(_, newest): (_, SnapshotHead)| applied.position > newest.applied.position;
            snapshots.newest_head().and_then(|newest| match newest.is_none_or(newer) {
                true => snapshots.adopt(&path, &applied),
                false => Ok(SnapshotFile { size: std::fs::metadata(&path)?.len(), path }),
            })
        });
        let snapshot = match adopted.await.unwrap_or_else(|error| Err(io::Error::other(error))) {
            Ok(snapshot) => snapshot,
            Err(error) => return self.cannot_store(&error),
        };
        self.health.incoming_failure.lock().expect("lock is not poisoned").take();

        let meta = SnapshotMeta { last_log_id: last.map(Into::into), last_membership: membership.into() };
        self.snapshots.swap_received(Some((snapshot.path.clone(), head, state)));
        let snapshot = Snapshot { meta, snapshot };
        core.log.last_ack().give_to_all();
        let installed = core.raft.install_full_snapshot(vote.into(), snapshot).await;
        self.snapshots.swap_received(None);
        match installed {
            Ok(response) => RpcResponse::SnapshotInstalled { vote: response.vote.into() },
            Err(error) => failed(Code::Internal, error.to_string()),
        }
    }
}
