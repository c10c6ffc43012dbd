//! Runs a voter inside a host program, on a runtime of its own.
//!
//! A busy host therefore cannot delay heartbeats, and a node can stop without the host's runtime.
//!
//! Invariants:
//! - A node counts as stopped only after its runtime is gone, and with it all its tasks and sockets.
//! - The node's thread holds nothing that keeps the node running.

pub(crate) mod startup;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, Weak};
use std::time::Duration;

use leaseward_os::{spawn, spawn_on};
use leaseward_raft::storage::sled_store::SledStore;
use leaseward_raft::{BoxedFuture, DatabaseError, Hosting, Replica, Settings, Start, StartOptions};
use leaseward_state::Code;
use tokio::runtime::Runtime;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tracing::warn;

use self::startup::StartWait;
use super::backup::schedule::BackupSchedule;
use super::log_filter::NodeLog;
use super::{Voter, security};
use crate::client::Client;
use crate::error::{Error, Result};
use crate::limits::BLOB_PIN_DURATION;

/// With two workers, a large request does not delay renewals.
const WORKERS: usize = 2;

/// How long a stopping leader tries to transfer its leadership.
const STEP_DOWN_TIMEOUT: Duration = Duration::from_secs(3);

/// How long callers wait for a node to stop. Only a disk that hangs takes longer.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);

/// How long a start waits for aborted tasks to drop their handles to an earlier node.
const HANDLES_DROP_TIMEOUT: Duration = Duration::from_secs(1);

/// The interval of the checks that nothing wakes.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// How often a node checks whether its cluster has excluded it.
const EXCLUSION_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// How to start a node.
pub(crate) struct Launch {
    pub(crate) settings: Settings,
    pub(crate) start: Start,
    pub(crate) options: StartOptions,
    /// Whether to create a CA first.
    pub(crate) creates_ca: bool,
    pub(crate) wait: StartWait,
    pub(crate) backups: BackupSchedule,
    /// Saves the peers' IP addresses for as long as the node runs.
    pub(crate) saved_addresses: BoxedFuture<'static, ()>,
}

/// The handle that the clones of a `Cluster` share.
pub(crate) struct EmbeddedNode {
    shared: Arc<Shared>,
    /// Set only on demand, so that a handle to a stopped node does not keep the node's state and files.
    lent: OnceLock<Arc<Voter>>,
}

/// What a node's thread shares with its handle.
struct Shared {
    data: PathBuf,
    address: SocketAddr,
    voter: OnceLock<Weak<Voter>>,
    error: OnceLock<Error>,
    listening: CancellationToken,
    started: CancellationToken,
    /// The node has been ready once.
    settled: CancellationToken,
    /// The node's client, and all that were made from it, are dropped.
    abandoned: CancellationToken,
    killed: CancellationToken,
    stopped: CancellationToken,
}

/// A node of this process that may still hold its directory and its port.
#[derive(Clone)]
struct RegisteredNode {
    shared: Arc<Shared>,
    handle: Weak<EmbeddedNode>,
    closing: CancellationToken,
}

fn registry() -> MutexGuard<'static, Vec<RegisteredNode>> {
    static NODES: Mutex<Vec<RegisteredNode>> = Mutex::new(Vec::new());
    let mut nodes = NODES.lock().expect("the lock is not poisoned");
    nodes.retain(|node| !node.shared.stopped.is_cancelled());
    nodes
}

/// Waits for the nodes of this process that use the directory or the address, and are about to stop.
pub(crate) async fn wait_for_predecessors(data: &Path, address: SocketAddr) {
    let nodes = registry().clone();
    for RegisteredNode { shared, handle, closing } in nodes {
        if shared.data == data || shared.address == address {
            timeout(HANDLES_DROP_TIMEOUT, shared.stopped.cancelled()).await.ok();
            if handle.strong_count() == 0 || closing.is_cancelled() {
                timeout(STOP_TIMEOUT, shared.stopped.cancelled()).await.ok();
            }
        }
    }
}

impl EmbeddedNode {
    /// Starts a node, and returns once it listens. It runs until `client` is closed or dropped.
    pub(crate) async fn start(launch: Launch, client: &Client) -> Result<Arc<Self>> {
        let shared = Arc::new(Shared {
            data: launch.settings.data.clone(),
            address: launch.settings.listen,
            voter: OnceLock::new(),
            error: OnceLock::new(),
            listening: CancellationToken::new(),
            started: CancellationToken::new(),
            settled: CancellationToken::new(),
            abandoned: CancellationToken::new(),
            killed: CancellationToken::new(),
            stopped: CancellationToken::new(),
        });
        let node = Arc::new(Self { shared: Arc::clone(&shared), lent: OnceLock::new() });

        // The observer is made before `keep`, so it does not keep the node running.
        let observer = client.another();
        client.keep(Some(Arc::new(shared.abandoned.clone().drop_guard())));
        registry().push(RegisteredNode {
            shared: Arc::clone(&shared),
            handle: Arc::downgrade(&node),
            closing: client.closing(),
        });

        // The guard marks the node as stopped even if its thread panics or fails to start.
        let log = NodeLog::new();
        let stopped = shared.stopped.clone().drop_guard();
        let run = move || {
            let outcome = shared.run(launch, observer, log);
            shared.error.get_or_init(|| outcome.err().unwrap_or_else(Error::shut_down));
            drop(stopped);
        };
        std::thread::Builder::new().name("leaseward".into()).spawn(run).map_err(|error| no_threads(&error))?;
        node.reaches(&node.shared.listening).await?;
        Ok(node)
    }

    /// Wathe node's for as long as the node's [`StartWait`] says.
    pub(crate) async fn started(&self) -> Result<()> {
        self.reaches(&self.shared.started).await
    }

    /// Waits until the node counts in its cluster, and is in contact with a leader.
    pub(crate) async fn ready(&self) -> Result<()> {
        self.reaches(&self.shared.settled).await?;
        while self.running()?.replica().is_leaderless() {
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    async fn reaches(&self, stage: &CancellationToken) -> Result<()> {
        stage.run_until_cancelled(self.stopped()).await.map_or(Ok(()), Err)
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.shared.address
    }

    /// Returns the voter, unless the node has stopped.
    pub(crate) fn running(&self) -> Result<Arc<Voter>> {
        match self.shared.error.get() {
            Some(error) => Err(error.clone()),
            None => self.shared.voter.get().and_then(Weak::upgrade).ok_or_else(Error::shut_down),
        }
    }

    /// Returns the voter, and keeps it for as long as this handle.
    pub(crate) fn lend(&self) -> Option<&Arc<Voter>> {
        self.lent.get().or_else(|| self.running().ok().map(|voter| self.lent.get_or_init(|| voter)))
    }

    /// Stops the node without a transfer of leadership.
    pub(crate) fn kill(&self) {
        self.shared.killed.cancel();
    }

    /// Waits until the node has stopped, and returns why.
    pub(crate) async fn stopped(&self) -> Error {
        self.shared.stopped.cancelled().await;
        self.shared.error.get_or_init(|| failure("its thread panicked")).clone()
    }

    /// Waits, for a bounded time, until a node that was told to stop has stopped.
    pub(crate) async fn join(&self) {
        if timeout(STOP_TIMEOUT, self.stopped()).await.is_err() {
            warn!(dir = %self.shared.data.display(), "timed out waiting for the node to stop; its disk may hang");
        }
    }

    /// As [`EmbeddedNode::join`], but blocks the thread.
    pub(crate) fn join_blocking(&self) {
        let mut waited = Duration::ZERO;
        while !self.shared.stopped.is_cancelled() && waited < STOP_TIMEOUT {
            std::thread::sleep(POLL_INTERVAL);
            waited += POLL_INTERVAL;
        }
    }
}

impl From<DatabaseError> for Error {
    fn from(error: DatabaseError) -> Self {
        Self::Start { code: error.code().into(), why: error.to_string() }
    }
}

fn own_runtime(log: &NodeLog, workers: usize, name: &str) -> Result<Runtime> {
    let log = log.clone();
    let install = move || log.install();
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(workers)
        .thread_name(name)
        .on_thread_start(install.clone())
        .on_thread_unpark(install)
        .enable_all()
        .build()
        .map_err(|error| no_threads(&error))
}

/// The threads of an embedded agent, so that a busy host cannot delay its renewals. Dropping it ends their tasks.
pub(crate) struct AgentRuntime(Option<Runtime>);

impl AgentRuntime {
    pub(crate) fn start() -> Result<Self> {
        Ok(Self(Some(own_runtime(&NodeLog::new(), WORKERS, "leaseward-agent")?)))
    }

    /// Starts `work` at once. The returned future has its result, or passes on its panic.
    pub(crate) fn run<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> BoxedFuture<'static, T> {
        let task = self.0.as_ref().expect("it is taken only when it is dropped").spawn(work);
        Box::pin(async { task.await.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic())) })
    }
}

impl Drop for AgentRuntime {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

fn no_threads(error: &std::io::Error) -> Error {
    Error::Start { code: Code::Io.into(), why: format!("cannot start threads: {error}") }
}

fn failure(reason: &str) -> Error {
    Error::Failed { code: Code::NodeFailed.into(), why: format!("the node stopped after a fatal error: {reason}") }
}

impl Shared {
    /// The body of the node's thread.
    fn run(self: &Arc<Self>, mut launch: Launch, client: Client, log: NodeLog) -> Result<()> {
        log.install();
        let runtime = own_runtime(&log, WORKERS, "leaseward")?;
        let consensus = own_runtime(&log, 1, "leaseward-raft")?;
        launch.options.consensus_runtime = Some(consensus.handle().clone());
        // On a worker, because only workers pick up a subscriber that the host sets later.
        let served = runtime.block_on(spawn_on(runtime.handle(), Arc::clone(self).serve(launch, client)));
        drop((runtime, consensus));
        SledStore::close_unused(&self.data.join("state"));
        served.unwrap_or_else(|panic| Err(failure(&panic.to_string())))
    }

    async fn serve(self: Arc<Self>, launch: Launch, client: Client) -> Result<()> {
        let Launch { settings, start, mut options, creates_ca, wait, backups, saved_addresses } = launch;
        let preparing = startup::prepare(&settings, &start, &mut options, creates_ca);
        let Some(()) = self.abandoned.run_until_cancelled(preparing).await.transpose()? else { return Ok(()) };
        spawn(saved_addresses);
        if creates_ca && let Some(tls) = options.tls.clone() {
            security::create_cluster(settings.clone(), tls, options.database.clone()).await?;
        }

        let starting = Voter::start_with(settings, start, options, BLOB_PIN_DURATION);
        let Some(voter) = self.abandoned.run_until_cancelled(starting).await else { return Ok(()) };
        let voter = Arc::new(voter?);
        let replica = voter.replica();
        // A stale address may lead to another cluster.
        client.cluster_pin().check_and_update(replica.cluster()).ok();
        self.voter.get_or_init(|| Arc::downgrade(&voter));
        self.listening.cancel();

        let _backups = AbortOnDropHandle::new(spawn(backups.run(voter.content().clone())));
        let take_part = async {
            replica.ready().await;
            tokio::join!(follow_membership(replica, &client), wait.run(replica, &self.started, &self.settled));
            std::future::pending().await
        };
        let leave = async {
            client.closed().run_until_cancelled(self.unused(&voter)).await;
            replica.prepare_stop().await;
            timeout(STEP_DOWN_TIMEOUT, replica.step_down()).await.ok();
        };
        let outcome = tokio::select! {
            biased;
            reason = replica.failed() => Err(failure(&reason)),
            () = self.killed.cancelled() => Ok(()),
            () = leave => Ok(()),
            error = excluded(replica) => Err(error),
            never = take_part => never,
        };
        voter.stop().await;
        outcome
    }

    /// Waits until the host holds neither a client nor a clone of the voter.
    async fn unused(&self, voter: &Arc<Voter>) {
        self.abandoned.cancelled().await;
        while Arc::strong_count(voter) > 1 {
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// Waits until the node cannot take part in its cluster. Its program would otherwise look healthy, but cast no vote.
async fn excluded(replica: &Replica) -> Error {
    let mut why = replica.ready_or_kept_out().await.err();
    loop {
        if let Some(why) = why {
            let why = format!("{why}; to rejoin, {}", Hosting::Embedded.rejoin());
            return Error::Start { code: Code::Quarantined.into(), why };
        }
        sleep(EXCLUSION_CHECK_INTERVAL).await;
        why = replica.exclusion();
    }
}

/// Gives the client the address of every node, so that it can do without this one.
async fn follow_membership(replica: &Replica, client: &Client) {
    let (mut published, mut last_change) = (replica.published(), None);
    loop {
        let applied = published.borrow_and_update().applied.membership.clone();
        if last_change.replace(applied.at) != Some(applied.at) {
            client.add_addresses(applied.membership.nodes.values().map(|node| &node.peer_address));
        }
        // A busy cluster must not wake this task for every entry.
        sleep(POLL_INTERVAL).await;
        if published.changed().await.is_err() {
            return;
        }
    }
}
