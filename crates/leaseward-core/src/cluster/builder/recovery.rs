//! Restores or recovers a stopped embedded node, with the code of `backup restore` and `node recover`.

use std::path::PathBuf;
use std::time::Duration;

use leaseward_raft::{BoxedFuture, ListedPeers, probe_listed};
use leaseward_state::{Code, Generation};
use tracing::warn;

use super::Builder;
use crate::error::{Error, Result};
use crate::voter::backup::recover::recover_in_place;
use crate::voter::backup::restore::Restore;
use crate::voter::backup::{BackupError, Restored};

impl Builder {
    /// Replaces this node's data with a backup, and returns the cluster's new generation. Call it once, on one node,
    /// while all nodes are stopped. The old data moves to a subdirectory.
    ///
    /// Afterwards, [start](Builder::start) this node as usual and the others with empty data directories, and call
    /// [`Cluster::resume_leases`](crate::Cluster::resume_leases).
    ///
    /// Fencing tokens grow with the generation. `None` picks the next one after all that the data directory and the
    /// backup's directory show. Pass a higher one if the cluster has been restored elsewhere since.
    ///
    /// # Errors
    /// [`Error::Failed`] with `LW0409` if another node runs, `LW0606` if this one does, `LW0615` for a damaged backup,
    /// or `LW0616` if the directory holds another cluster.
    ///
    /// # Cancel safety
    /// An interrupted call must be repeated before the node can start.
    pub fn restore(
        &self,
        backup: impl Into<PathBuf>,
        generation: Option<Generation>,
    ) -> BoxedFuture<'_, Result<Generation>> {
        self.restore_from(backup.into(), generation)
    }

    /// Not generic, so that a program does not compile the restore again.
    fn restore_from(&self, backup: PathBuf, generation: Option<Generation>) -> BoxedFuture<'_, Result<Generation>> {
        Box::pin(async move {
            let (data, peers) = self.check_stopped().await?;
            let restored = Restore::among(&peers, backup, data, generation).in_place().await.map_err(failed)?;
            Ok(generation_of(restored))
        })
    }

    /// Like [`Builder::restore`], from this node's own data, after a majority of the voters is lost for good. Writes
    /// that only those voters had are lost too.
    ///
    /// # Errors
    /// As [`Builder::restore`].
    pub fn recover(&self, generation: Option<Generation>) -> BoxedFuture<'_, Result<Generation>> {
        Box::pin(async move {
            let (data, _) = self.check_stopped().await?;
            let recovered = recover_in_place(data, Duration::ZERO, generation, drop).await.map_err(failed)?;
            if !recovered.omitted.is_empty() {
                warn!(versions = ?recovered.omitted, "this node lacked the content of config versions; publish them again");
            }
            Ok(generation_of(recovered.restored))
        })
    }

    /// Returns the data directory and the peers. Any running peer is in the way: instances that lost their volumes may
    /// have formed a new, empty cluster, which would run every singleton a second time.
    async fn check_stopped(&self) -> Result<(PathBuf, Vec<String>)> {
        let (data, listen) = self.check()?;
        let peers = self.peer_addresses()?;
        if self.database.is_some() {
            let why = "this node keeps its log in PostgreSQL: recover it with `backup::OfflineLeasing`".to_owned();
            return Err(Error::Failed { code: Code::BackendMismatch.into(), why });
        }
        if let ListedPeers::Running(address) = probe_listed(&self.settings(String::new(), data, listen), &peers).await {
            let why = format!("the node at {address} is running, and nothing was changed: stop every instance first");
            return Err(Error::Failed { code: Code::AlreadyExists.into(), why });
        }
        Ok((data.to_owned(), peers))
    }
}

fn failed(error: BackupError) -> Error {
    Error::Failed { code: error.code().to_owned(), why: error.to_string() }
}

fn generation_of(Restored { generation, mark, .. }: Restored) -> Generation {
    if let Err(why) = mark {
        warn!(generation = generation.0, why, "cannot record the generation; pass a higher one to the next restore");
    }
    generation
}
