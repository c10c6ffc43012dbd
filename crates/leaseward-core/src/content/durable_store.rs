//! Where durable content lives: on a quorum of voters, or in a table that all nodes share.
//!
//! Invariant: only this module tells the two apart. A shared table holds every blob of a version before the version is
//! proposed, even if its entry carries a delta. Local stores are then caches, and no version depends on its base.

use std::sync::Arc;

use leaseward_raft::{Frames, NodeId, Replica};
use leaseward_state::Revision;
use leaseward_state::config::Digest;
use leaseward_sync::EncodedManifest;
use tokio::time::Instant;
use tracing::debug;

use super::quorum::Change;
use super::shared::{BlobTable, Maintenance};
use super::{QuorumContent, missing_everywhere};
use crate::error::{Error, Result};

/// How often a publish stores what the table lacks before it gives up.
const STORE_ATTEMPTS: usize = 3;

/// Where durable content lives.
#[derive(Clone)]
pub(super) enum DurableStore {
    Voters,
    Table(Arc<BlobTable>),
}

impl DurableStore {
    pub(super) fn for_replica(replica: &Replica) -> Self {
        replica.content_database().map_or(Self::Voters, |database| Self::Table(Arc::new(BlobTable::new(database))))
    }
}

impl QuorumContent {
    /// Returns the other nodes whose copies count towards durability.
    pub(super) fn durable_peers(&self) -> Vec<NodeId> {
        match &self.durable_store {
            DurableStore::Voters => self.other_voters(),
            DurableStore::Table(_) => Vec::new(),
        }
    }

    /// Makes blobs durable, and present on this node. Voters may be sent `change` in their place.
    pub(super) async fn make_durable(&self, change: Option<Arc<Change>>, digests: &[Digest]) -> Result<()> {
        self.obtain(digests).await?;
        match &self.durable_store {
            DurableStore::Voters => self.store_on_quorum(change, digests).await,
            DurableStore::Table(table) => self.store_in(table, digests).await,
        }
    }

    /// Stores what a version needs besides the delta in its log entry.
    pub(super) async fn make_inline_durable(&self, version: &EncodedManifest) -> Result<()> {
        let DurableStore::Table(table) = &self.durable_store else { return Ok(()) };
        let digests: Vec<Digest> = version.chunk_names().into_iter().chain([version.name()]).collect();
        self.store_in(table, &digests).await
    }

    /// Returns whether every version up to `revision` is durable without its base.
    pub(super) async fn is_durable(&self, revision: Revision) -> bool {
        match &self.durable_store {
            // Voters report their content as complete although they lack the lost versions.
            DurableStore::Voters if revision > Revision(0) && self.lost.next_retry().is_some() => false,
            DurableStore::Voters => self.quorum_holds(revision).await,
            DurableStore::Table(_) => true,
        }
    }

    /// Returns whether a blob that this node cannot obtain is known to have no durable copy.
    pub(crate) async fn quorum_lacks(&self, digest: Digest) -> bool {
        match &self.durable_store {
            DurableStore::Voters => self.voters_lack(digest).await,
            DurableStore::Table(table) => table.read(&mut &[digest][..]).await.is_ok_and(|frames| frames.is_empty()),
        }
    }

    /// Returns the next verified frames that need no peer, and advances `left`. `None` leaves the rest to the peers.
    pub(super) async fn shared_frames(&self, left: &mut &[Digest]) -> Option<Frames> {
        let DurableStore::Table(table) = &self.durable_store else { return None };
        // Peers respond sooner than a statement times out.
        if self.replica.leasing().problem.is_some() {
            return None;
        }
        let frames = table.read(left).await.inspect_err(|error| debug!(%error, "cannot read blobs from the database"));
        frames.ok().filter(|frames| !frames.is_empty())
    }

    /// Repairs and collects the durable content that is outside the local store, until it is dropped.
    pub(crate) async fn maintain_durable_store(self) {
        if let DurableStore::Table(table) = self.durable_store.clone() {
            Maintenance::new(self, table).run().await;
        }
    }

    async fn obtain(&self, digests: &[Digest]) -> Result<()> {
        let missing = self.fetch_or_build(self.lacking(digests).await).await?;
        missing.first().map_or(Ok(()), |first| Err(missing_everywhere(&missing, digests.len(), *first)))
    }

    async fn store_in(&self, table: &BlobTable, digests: &[Digest]) -> Result<()> {
        for _ in 0..STORE_ATTEMPTS {
            let began = Instant::now();
            let missing = table.claim(digests).await?;
            if missing.is_empty() {
                return Ok(());
            }
            self.obtain(&missing).await?;
            // After a long upload the first blobs are claimed again, so that their protection outlasts the commit.
            if table.upload(&self.store, &missing).await?.is_empty() && began.elapsed() < self.retention / 10 {
                return Ok(());
            }
        }
        Err(Error::Unavailable(
            "failed to store the content in the database; check this node's disk, or raise storage.content_kept".into(),
        ))
    }
}
