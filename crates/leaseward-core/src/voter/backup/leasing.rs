//! Recovers a cluster whose leasing database lost commits, and converts a cluster between the backends.
//!
//! Invariants:
//! - The config content is durable on the new backend before the new generation can start.
//! - If commits may be lost, the new generation starts only after the longest TTL and grace period that they could
//!   have set. Servers that no grace period fences are paused.

use std::sync::Arc;
use std::time::Duration;

use leaseward_raft::net::connector::Connector;
use leaseward_raft::replica::restore::{StoppedNode, Transition};
use leaseward_raft::runtime::clock::wall_millis;
use leaseward_raft::storage::cluster_id::ClusterId;
use leaseward_raft::tls::Tls;
use leaseward_raft::{Backend, Database, Settings, VotingEligibility};
use leaseward_state::{Generation, Revision, ServerName, SetName, UnixMillis};
use leaseward_sync::BlobStore;
use tokio::time::{Instant, sleep_until};

use super::BackupError;
use super::marks::UsedGenerations;
use super::restore::{longest_grace, longest_ttl, refused, spawn};
use crate::content::shared::{download_all, upload_all};

/// A stopped node, for a change of its cluster's leasing. It cannot start until this is dropped.
///
/// Both operations work in place, and keep the old files in `generation-N` in the data directory. After an error or a
/// cancellation, repeat the operation.
pub struct OfflineLeasing {
    node: StoppedNode,
    settings: Settings,
    database: Database,
    on_wait: Box<dyn Fn(Duration) + Send + Sync>,
}

/// What a new generation starts with.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct KeptState {
    /// The last revision that was kept.
    pub revision: Revision,
    /// The time of that write.
    pub last_write: UnixMillis,
    /// Whether the state came from the database, and not from the data directory.
    pub is_from_database: bool,
    /// The number of servers.
    pub servers: usize,
    /// The number of config sets.
    pub sets: usize,
    /// The number of timers.
    pub timers: usize,
    /// The other nodes.
    pub others: Vec<String>,
    /// The nodes that cannot lead until they are promoted.
    pub demoted: Vec<String>,
    /// The servers that were paused, because they may run on an unknown machine and need a proof of death.
    pub paused: Vec<ServerName>,
    /// The config versions whose content neither this node nor the database has.
    pub missing: Vec<(SetName, u64)>,
}

impl OfflineLeasing {
    /// Locks the data directory. The arguments are those with which the node starts on PostgreSQL.
    ///
    /// # Errors
    /// [`BackupError`], with `LW0606` if the node is running.
    pub fn open(settings: Settings, database: Database, tls: Option<Tls>) -> Result<Self, BackupError> {
        let connector = tls.map_or(settings.transport.into(), |tls| Connector::Migrating(settings.transport, tls));
        let node = StoppedNode::open(settings.clone(), database.clone(), connector).map_err(refused)?;
        Ok(Self { node, settings, database, on_wait: Box::new(|_| ()) })
    }

    /// Sets a function that is told how long an operation is about to wait for the old generation's leases.
    #[must_use]
    pub fn on_wait(self, notify: impl Fn(Duration) + Send + Sync + 'static) -> Self {
        Self { on_wait: Box::new(notify), ..self }
    }

    /// Returns the generation of the data directory, unless it is empty.
    #[must_use]
    pub fn generation(&self) -> Option<Generation> {
        self.node.identity().ok().map(|identity| Generation(identity.generation))
    }

    /// Starts a new generation from the database's state or this node's, whichever is further ahead. Leave the other
    /// nodes running: they then stop by themselves, and join it at their next start. With an empty data directory, this
    /// node becomes the only one.
    ///
    /// `generation` is required if a node does not respond. It declares that the node is down, and must be above every
    /// generation that the cluster ever had. Without it, intact tables are left alone and the result is `None`.
    ///
    /// # Errors
    /// [`BackupError`] if a node still serves or is further ahead, or the tables are another cluster's.
    pub async fn recover(&mut self, generation: Option<Generation>) -> Result<Option<KeptState>, BackupError> {
        let Some(mut next) = self.node.begin_recovery(generation).await.map_err(refused)? else { return Ok(None) };

        // The tables and the node may both have gone back to before a generation that a backup or the agent has seen.
        let (chosen, mut taken) =
            (ClusterId::of(next.cluster), UsedGenerations::by(ClusterId::first(next.cluster).id()));
        taken.search_data(&self.settings.data);
        next.cluster = chosen.restored(taken.next(generation)?.max(chosen.generation()), next.cluster).id();

        let kept = self.prepare(&mut next, Backend::Postgres).await?;
        self.node.finish_recovery(&next).await.map_err(refused)?;
        Ok(Some(kept))
    }

    /// Converts this node to the backend `to`. Stop all nodes, and convert each. For PostgreSQL, first demote all nodes
    /// but one, and begin with that one. Returns `None` if the state was converted before, here or by that node.
    ///
    /// # Errors
    /// [`BackupError`] if the cluster runs, commits could be lost, or the tables are another cluster's.
    pub async fn convert(&mut self, to: Backend) -> Result<Option<KeptState>, BackupError> {
        let Some(mut next) = self.node.begin_conversion(to).await.map_err(refused)? else { return Ok(None) };
        let kept = self.prepare(&mut next, to).await?;
        self.node.finish_conversion(to, &next).await.map_err(refused)?;
        Ok(Some(kept))
    }

    async fn prepare(&self, next: &mut Transition, to: Backend) -> Result<KeptState, BackupError> {
        let (mut safe_at, mut paused) = (Instant::now(), Vec::new());
        // Known sessions need no wait here: the new generation keeps their leases closed for their TTL.
        if next.may_lack_commits {
            let wait = longest_ttl(&next.state).max(self.database.max_ttl)
                + longest_grace(&next.state).max(self.database.max_grace);
            let wait = wait.max(next.recorded_wait);
            (self.on_wait)(wait);
            safe_at += wait;
            paused = next.state.pause_servers_without_grace();
            next.state.give_up_unknown_runs(UnixMillis(wall_millis()));
        }

        let missing = self.copy_content(next, to).await?;
        sleep_until(safe_at).await;

        let (state, nodes) = (&next.state, &next.membership.nodes);
        let demoted = nodes.values().filter(|node| node.standing == VotingEligibility::Learner);
        Ok(KeptState {
            revision: state.revision(),
            last_write: state.now(),
            is_from_database: next.is_from_database,
            servers: state.servers().count(),
            sets: state.sets().count(),
            timers: state.timers().count(),
            others: nodes.iter().filter(|(id, _)| **id != next.node).map(|(_, node)| node.name.clone()).collect(),
            demoted: demoted.map(|node| node.name.clone()).collect(),
            paused,
            missing,
        })
    }

    /// Returns the versions whose content is nowhere.
    async fn copy_content(&self, next: &Transition, to: Backend) -> Result<Vec<(SetName, u64)>, BackupError> {
        let dir = self.settings.data.join("blobs");
        let store = Arc::new(spawn(move || BlobStore::open(&dir).map_err(|error| failed(error.code(), &error))).await?);
        let missing = match to {
            Backend::Raft => download_all(&self.database, next.cluster, &next.state, &store).await,
            Backend::Postgres => upload_all(&self.database, next.cluster, &next.state, &store).await,
        };
        missing.map_err(|error| failed(error.code(), &error))
    }
}

fn failed(code: &str, error: &impl std::fmt::Display) -> BackupError {
    BackupError::Directory { code: code.to_owned(), why: format!("cannot copy the config content: {error}") }
}
