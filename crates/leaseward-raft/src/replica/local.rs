//! [`LocalNode`]: this node's identity and settings, and the connections, tasks and data directory that it owns.
//!
//! Invariant: the other parts of the node hold this one, so the data directory stays locked until they are dropped.

use std::sync::Mutex;
use std::thread::JoinHandle;
use std::time::Duration;

use leaseward_os::TaskSet;
use tracing::warn;

use crate::Database;
use crate::net::Executors;
use crate::net::connection::{CallError, Connection};
use crate::net::connector::Connector;
use crate::net::links::Links;
use crate::net::wire::{Hello, PROTOCOL, Purpose, RpcRequest, RpcResponse};
use crate::settings::Settings;
use crate::storage::identity::{DataDir, Identity};
use crate::types::NodeId;

/// A peer that does not respond to a probe within this time, plus a few round trips, is unreachable.
pub(super) const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) struct LocalNode {
    settings: Settings,
    identity: Identity,
    instance: u128,
    links: Links,
    executors: Executors,
    database: Option<Database>,
    tasks: Mutex<TaskSet<()>>,
    store_writer: Mutex<Option<JoinHandle<()>>>,
    stopping: tokio::sync::Mutex<()>,
    data: Mutex<Option<DataDir>>,
}

impl LocalNode {
    pub(super) fn new(
        settings: Settings,
        identity: Identity,
        instance: u128,
        (connector, executors): (Connector, Executors),
        database: Option<Database>,
        store_writer: Option<JoinHandle<()>>,
        data: DataDir,
    ) -> Self {
        let links = Links::new(executors.clone(), connector, identity.cluster, identity.node, instance);
        let (store_writer, data) = (Mutex::new(store_writer), Mutex::new(Some(data)));
        let (tasks, stopping) = Default::default();
        Self { settings, identity, instance, links, executors, database, tasks, store_writer, stopping, data }
    }

    pub(crate) fn settings(&self) -> &Settings {
        &self.settings
    }

    pub(crate) fn identity(&self) -> &Identity {
        &self.identity
    }

    pub(crate) fn id(&self) -> NodeId {
        self.identity.node
    }

    /// Returns the random ID that distinguishes this process from another with the same node ID.
    pub(crate) fn instance(&self) -> u128 {
        self.instance
    }

    pub(crate) fn links(&self) -> &Links {
        &self.links
    }

    pub(crate) fn executors(&self) -> &Executors {
        &self.executors
    }

    pub(crate) fn database(&self) -> Option<&Database> {
        self.database.as_ref()
    }

    pub(crate) fn voters_needed(&self, voters: usize) -> usize {
        if self.database.is_some() { 1 } else { voters / 2 + 1 }
    }

    /// Returns the handshake with which this node connects to its cluster as a client.
    pub(crate) fn client_hello(&self) -> Hello {
        let (cluster, instance) = (Some(self.identity.cluster), self.instance);
        Hello { protocol: PROTOCOL, cluster, node: None, instance, purpose: Purpose::Client }
    }

    /// Sends a request on the control connection to a peer.
    pub(crate) fn call(
        &self,
        peer: NodeId,
        address: &str,
        request: &RpcRequest,
        time_limit: Duration,
    ) -> impl Future<Output = Result<RpcResponse, CallError>> {
        self.links.call(peer, address, Purpose::Control, request, time_limit)
    }

    /// As [`Self::call`], for a request that changes the cluster. Sets `is_sent` once the peer may receive it.
    pub(crate) fn call_noting_send(
        &self,
        peer: NodeId,
        address: &str,
        request: &RpcRequest,
        time_limit: Duration,
        is_sent: &mut bool,
    ) -> impl Future<Output = Result<RpcResponse, CallError>> {
        self.links.call_noting_send(peer, address, Purpose::Control, request, time_limit, is_sent)
    }

    /// Returns whether a peer responds and is not quarantined.
    pub(crate) async fn probe(&self, peer: NodeId, address: &str) -> bool {
        let response = self.call(peer, address, &RpcRequest::Status, PROBE_TIMEOUT).await;
        matches!(response, Ok(RpcResponse::Status(status)) if status.quarantined.is_none())
    }

    /// Spawns a task that is aborted when the node stops or is dropped.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.tasks.lock().expect("lock is not poisoned").spawn(task);
    }

    pub(super) fn record_bootstrap(&self) {
        let recorded = self.data.lock().expect("lock is not poisoned").as_ref().map_or(Ok(()), DataDir::has_begun);
        if let Err(error) = recorded {
            warn!(%error, "cannot record the completed bootstrap in the data directory");
        }
    }

    /// Ends all tasks. Another call waits until the returned guard is dropped.
    pub(super) async fn begin_stop(&self) -> tokio::sync::MutexGuard<'_, ()> {
        let stopping = self.stopping.lock().await;
        // The second round ends the tasks of a core that started during the first.
        for _ in 0..2 {
            let mut tasks = std::mem::take(&mut *self.tasks.lock().expect("lock is not poisoned"));
            tasks.shutdown().await;
        }
        stopping
    }

    /// Blocks until the state store is closed, and unlocks the data directory.
    pub(super) fn release_data(&self) {
        let writer = self.store_writer.lock().expect("lock is not poisoned").take();
        if let Some(writer) = writer {
            writer.join().ok();
        }
        self.data.lock().expect("lock is not poisoned").take();
    }
}

/// The timeout of a request on a connection of its own. It covers a membership change.
pub(crate) const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(10);

/// Connects to all addresses at once, so that a silent one delays no other. Each result has its address.
pub(crate) fn open_all<'a>(
    connector: &Connector,
    addresses: impl IntoIterator<Item = &'a String>,
    hello: &Hello,
) -> TaskSet<(String, Result<Connection, CallError>)> {
    let mut attempts = TaskSet::new();
    for address in addresses {
        let (connector, address, hello) = (connector.clone(), address.clone(), hello.clone());
        attempts.spawn(async move {
            let opened = Connection::open_with(&connector, &address, &hello).await;
            (address, opened)
        });
    }
    attempts
}

/// Sends one request on a new connection.
pub(crate) async fn exchange(
    connector: &Connector,
    address: &str,
    hello: &Hello,
    request: &RpcRequest,
) -> Result<RpcResponse, CallError> {
    let connection = Connection::open_with(connector, address, hello).await?;
    connection.call(request, EXCHANGE_TIMEOUT).await
}
