//! [`Replica`], the handle to a running node, and its startup and shutdown.
//!
//! Invariants:
//! - The consensus core starts only after the peers have confirmed that the data directory was not rolled back.
//! - A failure of the core is fatal to the node, because the core's metrics would keep reporting it as healthy.

pub(crate) mod agent_queries;
pub(crate) mod blobs;
pub(crate) mod divergence;
pub mod forward;
pub(crate) mod housekeeping;
mod membership;
pub(crate) mod open;
pub mod restore;
pub(crate) mod rpc;
pub mod survivor;

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::thread::JoinHandle;
use std::time::Duration;

use leaseward_state::{Revision, Term};
use openraft::error::{InitializeError, RaftError};
use openraft::{Config, SnapshotPolicy};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tracing::{info, warn};

use crate::consensus::cluster_time::ClusterTime;
use crate::consensus::confirm::{Confirmer, Rounds};
use crate::consensus::election::{self, Elections, LeaderContact};
use crate::consensus::freshness::Freshness;
use crate::consensus::leader_contact::{Ballots, LastLeaderAck};
use crate::consensus::leader_ready;
use crate::consensus::log_store::LogStore;
use crate::consensus::network::{CoreMetrics, Network};
use crate::consensus::outgoing_snapshots::Outgoing;
use crate::consensus::peer_acks::PeerTracker;
use crate::consensus::proposer::Batcher;
use crate::consensus::sessions::Sessions;
use crate::consensus::state_digest::DigestHistory;
use crate::consensus::state_machine::Published;
use crate::limits::{APPEND_BYTES_MAX, APPEND_ENTRIES_MAX, DISK_WAIT_MIN, FRAME_BYTES_MAX};
use crate::net::BytesReceived;
use crate::net::connection::CallError;
use crate::net::links::Links;
use crate::net::listener;
use crate::net::wire::{Hello, NodeStatus, PROTOCOL, Purpose, RpcRequest, RpcResponse};
use crate::replica::agent_queries::AgentQueries;
use crate::replica::blobs::{Blobs, PublishCheck};
use crate::replica::divergence::Divergence;
use crate::replica::membership::autopilot;
use crate::replica::membership::join;
use crate::replica::membership::removal;
use crate::replica::open::Opened;
use crate::replica::rpc::Server;
use crate::runtime::background;
use crate::runtime::clock::{GrantClock, KernelClock};
use crate::runtime::random;
use crate::settings::Settings;
use crate::storage::cluster_id::ClusterId;
use crate::storage::identity::{DataDir, Identity, IdentityError};
use crate::storage::snapshot::Snapshots;
use crate::storage::wal::WalError;
use crate::types::{NodeId, NodeInfo, Raft};

/// How a data directory without an identity gets one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Start {
    /// It begins a new cluster.
    Bootstrap,
    /// It joins the cluster that one of these addresses belongs to.
    Join {
        /// Peer addresses, `host:port`.
        addresses: Vec<String>,
        /// Whether it takes the place of the node of its name, whose disk is gone.
        replace: bool,
    },
}

/// Why a node cannot start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The data directory cannot be used.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The log cannot be used.
    #[error(transparent)]
    Log(#[from] WalError),
    /// The operating system refused.
    #[error("{what}: {error}")]
    Io {
        /// What was tried.
        what: String,
        /// What it said.
        error: std::io::Error,
    },
    /// The cluster does not let it in.
    #[error("{code}: {why}")]
    Refused {
        /// The stable code.
        code: String,
        /// The reason.
        why: String,
    },
    /// openraft does not start.
    #[error("cannot start the consensus core: {0}")]
    Core(String),
}

impl StartError {
    /// Returns the stable code.
    #[must_use]
    pub fn code(&self) -> &str {
        match self {
            Self::Identity(error) => error.code(),
            Self::Log(WalError::Newer(_)) => "LW0601",
            Self::Log(WalError::Foreign { .. }) => "LW0603",
            Self::Log(WalError::Io(error)) | Self::Io { error, .. }
                if error.kind() == std::io::ErrorKind::StorageFull =>
            {
                "LW0605"
            }
            Self::Log(WalError::Rotten { .. } | WalError::Hole(_)) => "LW0604",
            Self::Log(WalError::Io(_)) | Self::Io { .. } => "LW0600",
            Self::Refused { code, .. } => code,
            Self::Core(_) => "LW0607",
        }
    }
}

/// A node of a cluster. Clones share it.
#[derive(Clone)]
pub struct Replica {
    pub(crate) shared: Arc<Shared>,
}

pub(crate) struct Shared {
    pub(crate) settings: Settings,
    pub(crate) identity: Identity,
    pub(crate) instance: u128,
    pub(crate) links: Links,
    pub(crate) memory: Arc<PeerTracker>,
    pub(crate) heard: Arc<LeaderContact>,
    pub(crate) fresh: Freshness,
    pub(crate) snapshots: Snapshots,
    pub(crate) outgoing: Outgoing,
    pub(crate) blobs: OnceLock<Arc<dyn Blobs>>,
    /// The revision up to which the content of config versions is here.
    pub(crate) content_complete: std::sync::atomic::AtomicU64,
    pub(crate) core: OnceLock<Core>,
    pub(crate) quarantined: Mutex<Option<String>>,
    pub(crate) divergence: watch::Sender<Option<Divergence>>,
    pub(crate) digests: DigestHistory,
    /// The same log as the core's, for when the core does not run.
    pub(crate) log: LogStore,
    /// The operator's choice, if there is one.
    pub(crate) trusts_local_users: OnceLock<bool>,
    pub(crate) publish_check: OnceLock<Weak<dyn PublishCheck>>,
    pub(crate) disk_full: AtomicBool,
    pub(crate) bulk_heard: Mutex<BTreeMap<NodeId, BytesReceived>>,
    pub(crate) sequence: std::sync::atomic::AtomicU64,
    /// What people ask machines that speak with this node.
    pub(crate) questions: AgentQueries,
    published: watch::Receiver<Published>,
    pub(crate) core_started: watch::Sender<bool>,
    /// Everything that runs for this node; it ends with the handle.
    tasks: Mutex<JoinSet<()>>,
    keeper: Mutex<Option<JoinHandle<()>>>,
    /// Kept for its lock on the directory.
    data: Mutex<Option<DataDir>>,
}

pub(crate) struct Core {
    pub(crate) raft: Raft,
    pub(crate) log: LogStore,
    pub(crate) confirmer: Confirmer,
    pub(crate) batcher: Batcher,
    pub(crate) sessions: Sessions,
    pub(crate) reign: watch::Receiver<Option<Term>>,
    pub(crate) elections: Elections,
    pub(crate) changing: tokio::sync::Mutex<()>,
}

impl Replica {
    /// Starts a node. Returns once it listens; it takes part when its peers have said that it may
    /// ([`Replica::ready`]).
    ///
    /// # Errors
    /// [`StartError`], with a stable code.
    pub async fn start(settings: Settings, start: Start) -> Result<Self, StartError> {
        Self::start_with_clock(settings, start, Box::new(KernelClock)).await
    }

    /// As [`Replica::start`], with a clock of the caller's for the sessions' deadlines.
    ///
    /// # Errors
    /// [`StartError`], with a stable code.
    pub async fn start_with_clock(
        settings: Settings,
        start: Start,
        clock: Box<dyn GrantClock>,
    ) -> Result<Self, StartError> {
        let mut data = DataDir::open(&settings.data)?;
        let instance = random::unique();
        let is_new = data.identity().is_none();
        let identity = match data.identity() {
            Some(identity) => identity.clone(),
            None => match &start {
                Start::Bootstrap => data.begin(ClusterId::first(random::unique()).id(), 1)?,
                Start::Join { addresses, replace } => {
                    let joined = join::ask(&settings, addresses, *replace, instance).await?;
                    data.claim(joined.cluster, joined.node, ClusterId::of(joined.cluster).generation().0)?
                }
            },
        };
        let bootstrap = data.is_beginning();
        if !data.is_in_place() {
            warn!(dir = %settings.data.display(), "this data directory was copied or moved; checking with peers");
        }
        let listener = settings
            .transport
            .listen(settings.listen)
            .await
            .map_err(|error| StartError::Io { what: format!("cannot listen on {}", settings.listen), error })?;
        let snapshots = Snapshots::open(&data.join("snapshots"), identity.cluster)
            .map_err(|error| StartError::Io { what: "cannot open the snapshots".into(), error })?;
        let clock: Arc<dyn GrantClock> = Arc::from(clock);
        let word = LastLeaderAck::on(Arc::clone(&clock));
        let (opened, published, keeper) = open::stores(&settings, &data, &identity, &snapshots, word).await?;

        let memory = PeerTracker::open(data.path(), identity.cluster);
        let links = Links::new(settings.transport, identity.cluster, identity.node, instance);
        let (core_started, _) = watch::channel(false);
        let shared = Arc::new(Shared {
            settings,
            identity,
            instance,
            links,
            memory: Arc::new(memory),
            heard: Arc::default(),
            fresh: Freshness::default(),
            snapshots,
            outgoing: Outgoing::default(),
            blobs: OnceLock::new(),
            content_complete: std::sync::atomic::AtomicU64::new(0),
            core: OnceLock::new(),
            quarantined: Mutex::new(None),
            divergence: watch::Sender::new(Divergence::recorded(data.path())),
            digests: opened.machine.digests(),
            log: opened.log.clone(),
            trusts_local_users: OnceLock::new(),
            publish_check: OnceLock::new(),
            disk_full: AtomicBool::new(false),
            bulk_heard: Mutex::default(),
            sequence: std::sync::atomic::AtomicU64::new(1),
            questions: AgentQueries::default(),
            published,
            core_started,
            tasks: Mutex::new(JoinSet::new()),
            keeper: Mutex::new(keeper),
            data: Mutex::new(Some(data)),
        });
        let server = Arc::new(Server(Arc::downgrade(&shared)));
        shared.spawn(listener::run(listener, server));
        let replica = Self { shared: Arc::clone(&shared) };
        let weak = Arc::downgrade(&shared);
        shared.spawn(async move {
            let join = if let Start::Join { addresses, .. } = &start { addresses.as_slice() } else { &[] };
            // Nobody remembers anything of a node that has never been.
            let has_no_past = is_new || bootstrap && opened.membership.voters.is_empty();
            let takes_part = has_no_past || Shared::recall(&weak, &opened, join).await;
            let Some(shared) = weak.upgrade() else { return };
            if takes_part {
                shared.start_core(opened, clock, bootstrap).await;
            } else {
                // Where it came first, its peers would take it for the node, and not the one that it is a copy of.
                shared.links.close().await;
            }
        });
        Ok(replica)
    }

    /// Gives the node the blobs that it serves. Only the first call counts.
    pub fn serve_blobs(&self, blobs: Arc<dyn Blobs>) {
        self.shared.blobs.set(blobs).ok();
    }

    /// Has every publication that enters the cluster at this node checked before it is proposed. Only the first call counts.
    pub fn check_publications(&self, check: Weak<dyn PublishCheck>) {
        self.shared.publish_check.set(check).ok();
    }

    /// Says that the content of every config version up to this revision is in the store of this node: it may vote.
    pub fn has_content_of(&self, revision: Revision) {
        self.shared.content_complete.store(revision.0, Ordering::Relaxed);
    }

    /// Waits until the node takes part in its cluster. Cancel safe. Waits forever on a quarantined node.
    pub async fn ready(&self) {
        let mut started = self.shared.core_started.subscribe();
        started.wait_for(|started| *started).await.ok();
    }

    /// Waits until the node takes part in its cluster, or is kept out of it. Cancel safe.
    ///
    /// # Errors
    /// Why it is kept out.
    pub async fn ready_or_kept_out(&self) -> Result<(), String> {
        let mut started = self.shared.core_started.subscribe();
        started.wait_for(|started| *started || self.shared.quarantined().is_some()).await.ok();
        self.shared.quarantined().map_or(Ok(()), Err)
    }

    /// Returns this node.
    #[must_use]
    pub fn node(&self) -> NodeId {
        self.shared.identity.node
    }

    /// Returns the cluster.
    #[must_use]
    pub fn cluster(&self) -> u128 {
        self.shared.identity.cluster
    }

    /// Returns the state of this node as it goes on. It may be behind the leader's.
    #[must_use]
    pub fn published(&self) -> watch::Receiver<Published> {
        self.shared.published.clone()
    }

    /// Returns the term in which this node leads and has applied everything before it, as it goes on.
    #[must_use]
    pub fn reign(&self) -> Option<watch::Receiver<Option<Term>>> {
        Some(self.shared.core.get()?.reign.clone())
    }

    /// Returns the leader that this node knows of, if any.
    #[must_use]
    pub fn leader(&self) -> Option<(NodeId, NodeInfo)> {
        self.shared.leader()
    }

    /// Returns how long ago this node heard its leader; on the leader, how long ago a quorum last followed it. `None`
    /// if neither ever was so in this run. What this node has heard of may still be on its way into its state: see
    /// [`Replica::state_age`].
    #[must_use]
    pub fn heard_leader_ago(&self) -> Option<Duration> {
        let core = self.shared.core.get()?;
        let metrics = core.raft.metrics();
        let metrics = metrics.borrow();
        if metrics.current_leader == Some(self.shared.identity.node) {
            return metrics.millis_since_quorum_ack.map(Duration::from_millis);
        }
        self.shared.heard.ago()
    }

    /// Returns how long ago the state of this node had everything that its leader had committed; on the leader, how long ago a
    /// quorum last followed it. `None` if neither ever was so in this run.
    #[must_use]
    pub fn state_age(&self) -> Option<Duration> {
        let leader = self.shared.core.get()?.raft.metrics().borrow().current_leader;
        // Whoever leads since a moment ago was followed by nobody yet, and knows what it knew as a follower.
        let followed = self.heard_leader_ago().filter(|_| leader == Some(self.shared.identity.node));
        if followed.is_some() {
            return followed;
        }
        self.shared.fresh.as_of(self.shared.applied()).map(|at| at.elapsed())
    }

    /// Returns the sessions' timekeeper.
    #[must_use]
    pub fn sessions(&self) -> Option<&Sessions> {
        Some(&self.shared.core.get()?.sessions)
    }

    /// Returns how this node is.
    #[must_use]
    pub fn status(&self) -> NodeStatus {
        self.shared.status()
    }

    /// Returns whether this node's disk was too full for proposals when it looked last.
    #[must_use]
    pub fn is_disk_full(&self) -> bool {
        self.shared.disk_full.load(Ordering::Relaxed)
    }

    /// Returns how long the log has waited for its disk since this process began, all its syncs together.
    #[must_use]
    pub fn log_sync_time(&self) -> Duration {
        let stats = self.shared.core.get().map(|core| core.log.writer().stats());
        stats.map_or(Duration::ZERO, |stats| Duration::from_micros(stats.sync_us.load(Ordering::Relaxed)))
    }

    /// Returns how long ago each follower was heard, if this node leads: its replication positions.
    #[must_use]
    pub fn replication(&self) -> Vec<(NodeId, Option<u64>)> {
        let Some(core) = self.shared.core.get() else { return Vec::new() };
        let metrics = core.raft.metrics();
        let metrics = metrics.borrow();
        metrics
            .replication
            .as_ref()
            .map(|all| all.iter().map(|(id, at)| (*id, at.as_ref().map(|at| at.index))).collect())
            .unwrap_or_default()
    }

    /// Answers a question as if a client of this node had asked it.
    pub async fn ask_self(&self, ask: RpcRequest) -> RpcResponse {
        let hello = Hello {
            protocol: PROTOCOL,
            cluster: Some(self.shared.identity.cluster),
            node: None,
            instance: self.shared.instance,
            purpose: Purpose::Client,
        };
        Arc::clone(&self.shared).answer(&hello, ask).await
    }

    /// Asks another node of the cluster.
    ///
    /// # Errors
    /// [`CallError`]; the question may have been heard.
    pub async fn ask(
        &self,
        node: NodeId,
        purpose: Purpose,
        ask: &RpcRequest,
        within: Duration,
    ) -> Result<RpcResponse, CallError> {
        let address = self
            .status()
            .membership
            .nodes
            .get(&node)
            .map(|info| info.peer_address.clone())
            .ok_or_else(|| CallError::Broken(format!("there is no node {node}")))?;
        self.shared.links.call(node, &address, purpose, ask, within).await
    }

    /// Stops the node. What is acknowledged is durable already; this only saves the others a timeout. When it
    /// returns, the data directory may be opened again.
    pub async fn stop(&self) {
        let mut tasks = std::mem::take(&mut *self.shared.tasks.lock().expect("lock is not poisoned"));
        tasks.abort_all();
        if self.shared.core.get().is_none() {
            // It waits for its peers, or is kept out: a task has the log and the state.
            tasks.shutdown().await;
        }
        let core = self.shared.core.get();
        if let Some(core) = core {
            // Those of a core that came about meanwhile.
            self.shared.tasks.lock().expect("lock is not poisoned").abort_all();
            self.shared.memory.as_leader(&core.raft);
            core.raft.shutdown().await.ok();
        }
        let shared = Arc::clone(&self.shared);
        let close = move || {
            shared.memory.close();
            shared.log.writer().close();
            let keeper = shared.keeper.lock().expect("lock is not poisoned").take();
            if let Some(keeper) = keeper {
                keeper.join().ok();
            }
            shared.data.lock().expect("lock is not poisoned").take();
        };
        background::blocking(close).await.ok();
    }
}

impl Shared {
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.tasks.lock().expect("lock is not poisoned").spawn(task);
    }

    pub(crate) fn info(&self) -> NodeInfo {
        NodeInfo {
            name: self.settings.name.clone(),
            peer_address: self.settings.advertise.clone(),
            api_address: self.settings.api_address.clone(),
            standing: self.settings.standing,
            replaces: None,
        }
    }

    async fn start_core(self: Arc<Self>, opened: Opened, clock: Arc<dyn GrantClock>, bootstrap: bool) {
        let Opened { log, machine, membership, .. } = opened;
        if election::has_rivals(self.identity.node, &membership) && log.resign(self.identity.node) {
            self.heard.lost_leader();
        }
        let heartbeat = self.settings.timing.heartbeat.as_millis() as u64;
        let config = Config {
            cluster_name: "leaseward".into(),
            heartbeat_interval: heartbeat,
            // Our own elections decide when to campaign (election.rs). For the core these two only say how long a
            // follower protects its leader: as long as a heartbeat takes.
            election_timeout_min: heartbeat + 1,
            election_timeout_max: heartbeat + 2,
            enable_elect: false,
            snapshot_policy: SnapshotPolicy::Never,
            // housekeeping.rs purges.
            max_in_snapshot_log_to_keep: u64::MAX,
            install_snapshot_timeout: 60_000,
            max_payload_entries: APPEND_ENTRIES_MAX,
            ..Config::default()
        };
        const { assert!(APPEND_BYTES_MAX < FRAME_BYTES_MAX, "an append fits a frame") };
        let config = match config.validate() {
            Ok(config) => Arc::new(config),
            Err(error) => return (self.settings.fatal)(&format!("invalid openraft configuration: {error}")),
        };
        let ballots = Ballots::of(log.word().clone());
        let metrics = CoreMetrics::default();
        let network = Network {
            links: self.links.clone(),
            ballots: ballots.clone(),
            outgoing: self.outgoing.clone(),
            promise: log.promise(),
            metrics: Arc::clone(&metrics),
        };
        let raft = match Raft::new(self.identity.node, config, network, log.clone(), machine).await {
            Ok(raft) => raft,
            Err(error) => return (self.settings.fatal)(&format!("cannot start the consensus core: {error}")),
        };
        metrics.get_or_init(|| raft.metrics());
        if bootstrap {
            let members = BTreeMap::from([(self.identity.node, self.info())]);
            match raft.initialize(members).await {
                Ok(()) => {}
                // It has begun, and its process ended before that was said.
                Err(RaftError::APIError(InitializeError::NotAllowed(_))) => {}
                Err(error) => return (self.settings.fatal)(&format!("cannot bootstrap the cluster: {error}")),
            }
        }
        let confirmer = Confirmer::start(Rounds {
            node: self.identity.node,
            raft: raft.clone(),
            log: log.clone(),
            patience: self.settings.timing.election_max.max(DISK_WAIT_MIN),
            links: self.links.clone(),
            memory: Arc::clone(&self.memory),
        });
        let (reign_sender, reign) = watch::channel(None);
        let batcher = Batcher::start(raft.clone(), ClusterTime::new(self.published.clone()));
        let elections = Elections {
            node: self.identity.node,
            raft: raft.clone(),
            log: log.clone(),
            links: self.links.clone(),
            heard: Arc::clone(&self.heard),
            timing: self.settings.timing,
            started: Instant::now(),
        };
        // Nothing here may keep the node alive once nobody wants it any more.
        let internal = Replica { shared: Arc::clone(&self) }.internal();
        let (published, reigns) = (self.published.clone(), reign.clone());
        let sessions = Sessions::start(Box::new(clock), confirmer.clone(), ballots, published, reigns, internal);
        if bootstrap {
            self.spawn(Self::begins(Arc::downgrade(&self), reign.clone()));
        }
        self.spawn(leader_ready::follow(raft.clone(), reign_sender));
        self.spawn_until_halted(elections.clone().run());
        self.spawn_until_halted(autopilot::run(Arc::downgrade(&self)));
        self.spawn_until_halted(removal::run(Arc::downgrade(&self)));
        self.spawn(divergence::run(Arc::downgrade(&self)));
        self.spawn(housekeeping::watchdog(raft.clone(), self.settings.fatal.clone()));
        let core =
            Core { raft, log, confirmer, batcher, sessions, reign, elections, changing: tokio::sync::Mutex::new(()) };
        if self.core.set(core).is_err() {
            return;
        }
        self.core_started.send_replace(true);
        info!(node = self.identity.node, "consensus started");
        let weak = Arc::downgrade(&self);
        drop(self);
        housekeeping::run(weak).await;
    }

    /// Waits until this node leads the cluster that begins with it: its first entries are durable.
    async fn begins(shared: Weak<Self>, mut reign: watch::Receiver<Option<Term>>) {
        if reign.wait_for(Option::is_some).await.is_err() {
            return;
        }
        let Some(shared) = shared.upgrade() else { return };
        let said = shared.data.lock().expect("lock is not poisoned").as_ref().map_or(Ok(()), DataDir::has_begun);
        if let Err(error) = said {
            warn!(%error, "cannot record the completed bootstrap in the data directory");
        }
    }

    pub(crate) fn status(&self) -> NodeStatus {
        let published = self.published.borrow();
        let mut status = NodeStatus {
            node: self.identity.node,
            name: self.settings.name.clone(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            term: 0,
            leader: None,
            last_index: 0,
            applied_index: published.applied.position.map_or(0, |position| position.index),
            revision: published.state.revision(),
            snapshot_index: 0,
            quarantined: self.quarantined(),
            membership: published.applied.membership.membership.clone(),
            log_syncs: 0,
            feature_level: self.settings.feature_level,
            content_complete: match self.blobs.get() {
                Some(_) => Revision(self.content_complete.load(Ordering::Relaxed)),
                // Whoever keeps no content lacks none.
                None => published.state.revision(),
            },
        };
        if let Some(core) = self.core.get() {
            let metrics = core.raft.metrics();
            let metrics = metrics.borrow();
            status.term = metrics.current_term;
            status.leader = metrics.current_leader;
            status.last_index = metrics.last_log_index.unwrap_or_default();
            status.snapshot_index = metrics.snapshot.map_or(0, |at| at.index);
            status.membership = metrics.membership_config.membership().into();
            status.log_syncs = core.log.writer().stats().syncs.load(Ordering::Relaxed);
        }
        status
    }

    pub(crate) fn published(&self) -> watch::Receiver<Published> {
        self.published.clone()
    }
}
