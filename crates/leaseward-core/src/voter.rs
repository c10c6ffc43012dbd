//! A cluster node: a Raft replica, its content store, and the failover and rollout loops that run while it leads.

pub(crate) mod adopt;
mod audit_log;
pub mod backup;
pub(crate) mod embedded;
pub(crate) mod fence_hook;
mod log_filter;
pub(crate) mod rollouts;
#[doc(hidden)]
pub mod security;
mod timers;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use leaseward_failover::manager::NodeManager;
use leaseward_failover::master::{self, LeaderClock};
use leaseward_raft::runtime::BoxedFuture;
use leaseward_raft::runtime::clock::{GrantClock, KernelClock, Reading};
use leaseward_raft::{Replica, Settings, Start, StartError, StartOptions};
use leaseward_state::order::Order;
use leaseward_state::server::{Placement, ServerStatus};
use leaseward_state::{Code, MachineName, State, UnixMillis};
use leaseward_sync::BlobStore;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tracing::warn;

use crate::content::QuorumContent;
#[doc(hidden)]
pub use crate::content::shared::{download_all, upload_all};
use crate::error::{Error, Result};
use crate::limits::PROMISED_FOR;

/// A running cluster node. [`crate::Builder`] starts one with the common settings. Dropping it aborts its background
/// tasks.
pub struct Voter {
    replica: Replica,
    content: Arc<QuorumContent>,
    /// Ends with the voter.
    _tasks: JoinSet<()>,
}

impl Voter {
    /// Starts a voter and returns once it listens. [`Replica::ready`] waits until it participates in the cluster.
    ///
    /// # Errors
    /// [`Error::Start`] if the data directory cannot be opened or the replica fails to start.
    pub async fn start(settings: Settings, start: Start) -> Result<Self> {
        Self::start_keeping(settings, start, PROMISED_FOR).await
    }

    /// Like [`Voter::start`], but pins unreferenced content for `content_kept` (and less than twice that). A publish
    /// that takes longer may have to resend its first blobs.
    ///
    /// # Errors
    /// As [`Voter::start`].
    pub fn start_keeping(
        settings: Settings,
        start: Start,
        content_kept: Duration,
    ) -> BoxedFuture<'static, Result<Self>> {
        Self::start_with(settings, start, StartOptions::default(), content_kept)
    }

    /// Like [`Voter::start_keeping`], with TLS or cluster formation.
    ///
    /// # Errors
    /// As [`Voter::start`].
    pub fn start_with(
        settings: Settings,
        start: Start,
        options: StartOptions,
        content_kept: Duration,
    ) -> BoxedFuture<'static, Result<Self>> {
        Box::pin(async move {
            let store = open_store(&settings.data.join("blobs"))?;
            let settings_data = settings.data.clone();
            let replica = Replica::start_with(settings, start, options).await.map_err(|error| start_error(&error))?;
            let fences = settings_data.join("fence");
            std::fs::create_dir_all(&fences).map_err(|error| Error::Start {
                code: Code::Io.into(),
                why: format!("cannot create {}: {error}", fences.display()),
            })?;
            let content = QuorumContent::new(replica.clone(), store).keeping(content_kept);
            let shared = Arc::new(content.clone());
            replica.check_publications(Arc::<QuorumContent>::downgrade(&shared));
            replica.serve_blobs(Arc::new(content.local()));
            let mut tasks = JoinSet::new();
            tasks.spawn(content.clone().catch_up());
            tasks.spawn(content.clone().maintain_home());
            tasks.spawn(audit_log::run(replica.published(), settings_data));
            tasks.spawn(run_master(replica.clone(), content, fences));
            Ok(Self { replica, content: shared, _tasks: tasks })
        })
    }

    /// Returns the Raft replica.
    #[must_use]
    pub fn replica(&self) -> &Replica {
        &self.replica
    }

    /// Returns this voter's handle to config content and backups.
    #[must_use]
    pub fn content(&self) -> &QuorumContent {
        &self.content
    }

    /// Stops the replica. Acknowledged writes are already durable.
    pub async fn stop(&self) {
        self.replica.stop().await;
    }
}

fn start_error(error: &StartError) -> Error {
    let why = if let StartError::Refused { why, .. } = error { why.clone() } else { error.to_string() };
    Error::Start { code: error.code().to_owned(), why }
}

/// Returns the error of a start that failed on a file.
pub(crate) fn file_error(path: &Path, error: &std::io::Error) -> Error {
    Error::Start { code: Code::Io.into(), why: format!("cannot write {}: {error}", path.display()) }
}

fn open_store(dir: &Path) -> Result<Arc<BlobStore>> {
    let opened = BlobStore::open(dir);
    opened.map(Arc::new).map_err(|error| Error::Start { code: error.code().to_owned(), why: error.to_string() })
}

async fn run_master(replica: Replica, content: QuorumContent, fences: PathBuf) {
    replica.ready().await;
    let Some(reign) = replica.reign() else { return };
    let mut objects = replica.objects();
    let (publish, states) = watch::channel(objects.state());
    let managers = Agents { states: states.clone() };
    let follow = async move {
        while objects.changed().await {
            publish.send_replace(objects.state());
        }
    };
    let clock = MasterClock { start: KernelClock.now() };
    tokio::select! {
        () = follow => {}
        () = timers::run(replica.clone(), reign.clone()) => {}
        () = fence_hook::run(replica.internal(), states.clone(), reign.clone(), replica.status().name, fences) => {}
        () = adopt::run(replica.clone(), content, states.clone(), reign.clone()) => {}
        () = rollouts::run(replica.internal(), states.clone(), reign.clone()) => {}
        () = master::run(replica.internal(), states, reign, managers, clock) => {}
    }
}

/// The master's clock: as slow as the leader's (rule R3), so that no grace is cut short.
struct MasterClock {
    start: Reading,
}

impl LeaderClock for MasterClock {
    fn now(&self) -> Duration {
        KernelClock.now().since(self.start)
    }

    fn wall(&self) -> UnixMillis {
        UnixMillis(leaseward_raft::runtime::clock::wall_millis())
    }
}

/// Our agents as node managers. An agent finds the order in its view of the state, which any voter sends it the
/// moment it is committed; here it is watched whether the order is taken.
struct Agents {
    states: watch::Receiver<Arc<State>>,
}

impl NodeManager for Agents {
    fn order(&self, machine: &MachineName, order: &Order) {
        let (mut states, machine, order) = (self.states.clone(), machine.clone(), order.clone());
        tokio::spawn(async move {
            let taken = states.wait_for(|state| !is_waiting(state, &order));
            if tokio::time::timeout(leaseward_failover::limits::ORDER_TAKEN_WITHIN, taken).await.is_err() {
                warn!(
                    %machine, server = %order.server, token = %order.token,
                    "{}: timed out waiting for the agent to act on its order", Code::OrderNotTaken
                );
            }
        });
    }
}

fn is_waiting(state: &State, order: &Order) -> bool {
    state.server(&order.server).is_some_and(|server| match &server.placement {
        Placement::Assigned(assignment) => {
            assignment.token == order.token && assignment.status == ServerStatus::Ordered
        }
        _ => false,
    })
}
