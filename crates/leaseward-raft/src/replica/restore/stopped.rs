//! A stopped node with its database, and the steps that recovery and conversion share.
//!
//! Invariants:
//! - Tables of another lineage or a later schema version are never written to.
//! - The old generation's files are moved aside, and only after the database holds what replaces them.

use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt;
use std::time::Duration;

use leaseward_postgres::{BULK_WITHIN, Database, Head, SCHEMA_VERSION, Tables};
use leaseward_state::{Code, Generation, State, UnixMillis};
use tokio::time::sleep;

use super::peers::{Peer, Peers};
use crate::database::mark;
use crate::database::offline::{self, Image, Verdict};
use crate::net::connector::Connector;
use crate::replica::aside::set_aside;
use crate::replica::error::StartError;
use crate::replica::log::attach::{CONVERTING, refused, settle_exemption};
use crate::replica::membership::upgrade::FINISH_MARKER;
use crate::replica::survivor::read_image;
use crate::runtime::background;
use crate::runtime::disk::sync_names;
use crate::settings::Settings;
use crate::storage::cluster_id::ClusterId;
use crate::storage::identity::{Backend, DataDir, Identity, write_durably};
use crate::storage::snapshot::Snapshots;
use crate::stored::{LogPosition, Membership};
use crate::types::NodeId;

/// Why the tables are halted after a conversion to Raft. The text is stored and compared, so it must not change.
pub(super) const CONVERTED: &str = "the cluster was converted to Raft: run `leaseward leasing convert --to raft`";

/// A node whose leasing is recovered or converted. It cannot start until this is dropped.
///
/// Each operation has two steps, between which the caller copies the config content and waits. It can be repeated
/// after an error or a cancellation. Every method fails with a [`StartError`] that says what to do.
pub struct StoppedNode {
    pub(super) settings: Settings,
    pub(super) connector: Connector,
    pub(super) database: Database,
    pub(super) tables: Tables,
    pub(super) data: DataDir,
}

/// The last state of a generation that has ended, and the generation that follows it.
#[derive(Debug)]
pub struct Transition {
    /// The ID of the new generation.
    pub cluster: u128,
    /// The ID that the tables have now, unless they are empty.
    pub(super) replaces: Option<u128>,
    /// The last known state of the old generation.
    pub state: State,
    /// Whether the state was read from the database, and not from the data directory.
    pub is_from_database: bool,
    /// Whether sessions may exist that the state does not know.
    pub may_lack_commits: bool,
    /// How long those sessions can last, by the recorded settings of the leaders.
    pub recorded_wait: Duration,
    /// The nodes of the new generation.
    pub membership: Membership,
    /// This node's ID in the new generation.
    pub node: NodeId,
    pub(super) index: u64,
}

impl Transition {
    /// Returns the start of the new generation. The log index continues, because new nodes take their IDs from it.
    pub(super) fn image(&self, at: UnixMillis) -> Result<Image, StartError> {
        let state = next_state(&self.state, generation_of(self.cluster), at)?;
        Ok(Image { cluster: self.cluster, index: self.index + 1, state, membership: self.membership.clone() })
    }
}

pub(super) fn next_state(state: &State, generation: u16, at: UnixMillis) -> Result<State, StartError> {
    let out_of_range = || format!("generation {generation} is out of range for fencing tokens");
    state.restored_as(Generation(generation), at).ok_or_else(|| refused(Code::BadValue, out_of_range()))
}

pub(super) fn generation_of(cluster: u128) -> u16 {
    ClusterId::of(cluster).generation().0
}

pub(super) fn is_converted(head: &Head) -> bool {
    head.halted.as_deref() == Some(CONVERTED)
}

pub(super) fn changed_meanwhile() -> StartError {
    let reason = "a command on another node changed the tables: run this one again to see if it is still needed";
    refused(Code::OutdatedView, reason.into())
}

impl StoppedNode {
    /// Locks the data directory. `connector` reaches the other nodes.
    pub fn open(settings: Settings, database: Database, connector: Connector) -> Result<Self, StartError> {
        super::check_finished(&settings.data)?;
        let data = DataDir::open(&settings.data)?;
        settle_exemption(&data, &database)?;
        Ok(Self { settings, connector, tables: Tables::new(database.clone(), BULK_WITHIN), database, data })
    }

    /// Returns the identity in the data directory.
    pub fn identity(&self) -> Result<Identity, StartError> {
        let reason = || format!("{} holds no node's data: check `node.data`", self.data.path().display());
        self.data.identity().cloned().ok_or_else(|| refused(Code::NotFound, reason()))
    }

    fn io(&self, error: std::io::Error) -> StartError {
        StartError::Io { what: format!("cannot update {}", self.data.path().display()), error }
    }

    /// Reads the `head` row, and refuses tables that this node must not replace.
    pub(super) async fn head(&mut self) -> Result<Option<Head>, StartError> {
        let Some(head) = self.tables.head().await? else { return Ok(None) };
        if head.version > SCHEMA_VERSION {
            let reason = format!("the database has schema version {}: use the release that wrote it", head.version);
            return Err(refused(Code::NewerFormat, reason));
        }
        let lineage = |cluster| ClusterId::of(cluster).lineage();
        if self.data.identity().is_some_and(|identity| lineage(identity.cluster) != lineage(head.leadership.cluster)) {
            let reason =
                format!("the tables in {} belong to another cluster: check the URL and the schema", self.database);
            return Err(refused(Code::WrongCluster, reason));
        }
        Ok(Some(head))
    }

    /// Halts the tables, unless they are halted already. Returns the row, which no leader can change from then on.
    pub(super) async fn halt(&mut self, observed: &Head, reason: &str) -> Result<Head, StartError> {
        self.tables.halt(observed.leadership.cluster, reason).await?;
        let head = self
            .head()
            .await?
            .filter(|head| head.leadership.cluster == observed.leadership.cluster && head.halted.is_some());
        head.ok_or_else(changed_meanwhile)
    }

    /// Returns whether a leader writes to the tables.
    pub(super) async fn has_leader(&mut self, observed: &Head) -> Result<bool, StartError> {
        if observed.halted.is_some() {
            return Ok(false);
        }
        sleep(self.settings.timing.election_max).await;
        Ok(self.head().await?.is_some_and(|head| head.beat != observed.beat))
    }

    /// Checks the tables as this node would at its start. `applied` is the last entry of its stored state.
    pub(super) async fn verdict(&mut self, head: &Head, applied: Option<LogPosition>) -> Result<Verdict, StartError> {
        let stored_cluster = head.leadership.cluster;
        let (cluster, last_committed) =
            match self.data.identity().filter(|identity| identity.generation >= generation_of(stored_cluster)) {
                Some(identity) => {
                    let last_committed = mark::read(self.data.path(), identity.cluster).into_iter().chain(applied);
                    (identity.cluster, last_committed.max_by_key(|at| at.index))
                }
                None => (stored_cluster, None),
            };
        Ok(offline::check(&mut self.tables, cluster, last_committed, self.database.lossless_failover).await?)
    }

    /// Returns the node's state, if it has received one, with the last entry that it had applied.
    pub(super) async fn local(&self) -> Result<(Option<Image>, Option<LogPosition>), StartError> {
        let Some(identity) = self.data.identity() else { return Ok((None, None)) };
        match read_image(&self.data, identity).await {
            Ok((image, applied)) => Ok((Some(image), applied)),
            Err(error) if error.code() == Code::NotFound => Ok((None, None)),
            Err(error) => Err(error),
        }
    }

    pub(super) async fn load(&mut self, head: &Head) -> Result<Option<Image>, StartError> {
        Ok(offline::load(&mut self.tables, head, self.data.path()).await?)
    }

    pub(super) fn check_listed(&self, membership: &Membership) -> Result<NodeId, StartError> {
        let node = self.identity()?.node;
        let name = &self.settings.name;
        if membership.nodes.get(&node).is_none_or(|listed| listed.name != *name) {
            let reason = format!(
                "the cluster has no node {name} with the ID {node}: use another node, then join this one again"
            );
            return Err(refused(Code::Quarantined, reason));
        }
        Ok(node)
    }

    /// Queries every other node of these memberships. Returns each with its name.
    pub(super) async fn query_peers(&self, cluster: u128, memberships: &[&Membership]) -> Vec<(String, Peer)> {
        self.peers(cluster, memberships).query().await
    }

    pub(super) fn peers(&self, cluster: u128, memberships: &[&Membership]) -> Peers {
        let own_node = self.data.identity().map(|identity| (identity.node, &self.settings.name));
        let nodes = memberships.iter().flat_map(|membership| &membership.nodes);
        let others = nodes.filter(|(id, node)| Some((**id, &node.name)) != own_node);
        let names = others.map(|(_, node)| (node.peer_address.clone(), node.name.clone())).collect();
        Peers { cluster, connectors: vec![self.connector.clone()], names }
    }

    /// Returns the target of an unfinished conversion.
    pub(super) fn converting(&self) -> Result<Option<(Backend, u128)>, StartError> {
        let marker = self.data.join(CONVERTING);
        let text = match fs::read_to_string(&marker) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            text => {
                text.map_err(|error| StartError::Io { what: format!("cannot read {}", marker.display()), error })?
            }
        };
        let target = [Backend::Raft, Backend::Postgres]
            .into_iter()
            .find_map(|to| Some((to, u128::from_str_radix(text.strip_prefix(&to.to_string())?.trim(), 16).ok()?)));
        let damaged = || refused(Code::CorruptData, format!("{} is damaged", marker.display()));
        target.map(Some).ok_or_else(damaged)
    }

    /// Keeps the node from starting until [`StoppedNode::mark_converted`].
    pub(super) fn mark_converting(&self, to: Backend, cluster: u128) -> Result<(), StartError> {
        let target = format!("{to} {cluster:032x}\n");
        write_durably(self.data.path(), CONVERTING, target.as_bytes()).map_err(|error| self.io(error))?;
        // Earlier releases do not know that file, but refuse this format.
        Ok(self.data.set_backend(Backend::Postgres)?)
    }

    pub(super) fn mark_converted(&self, backend: Backend) -> Result<(), StartError> {
        self.data.set_backend(backend)?;
        let removed = fs::remove_file(self.data.join(CONVERTING)).and_then(|()| sync_names(self.data.path()));
        removed.map_err(|error| self.io(error))
    }

    /// Moves the data directory to a generation, without any state.
    pub(super) fn enter(&mut self, cluster: u128, node: NodeId) -> Result<(), StartError> {
        match self.data.identity() {
            Some(identity) if identity.cluster == cluster => return Ok(()),
            Some(identity) => {
                _ = set_aside(self.data.path(), Some(identity.generation), &[]).map_err(|error| self.io(error))?;
            }
            None => self.data.set_backend(Backend::Postgres)?,
        }
        self.data.has_begun().map_err(|error| self.io(error))?;
        self.data.claim(cluster, node, generation_of(cluster))?;
        Ok(())
    }

    /// Moves the data directory to the generation that starts with `image`.
    pub(super) async fn start_from(&mut self, image: Image, node: NodeId) -> Result<(), StartError> {
        self.enter(image.cluster, node)?;
        if image.state.feature_level() < self.settings.feature_level {
            write_durably(self.data.path(), FINISH_MARKER, b"").map_err(|error| self.io(error))?;
        }
        let dir = self.data.join("snapshots");
        let write = move || {
            DirBuilder::new().recursive(true).mode(0o700).create(&dir)?;
            let written = Snapshots::open(&dir, image.cluster)?.write(&image.state, &image.as_start());
            written.map_err(std::io::Error::other)?;
            sync_names(&dir.join(".."))
        };
        let written = background::blocking(write).await.map_err(|error| StartError::Core(error.to_string()))?;
        written.map_err(|error| self.io(error))
    }
}
