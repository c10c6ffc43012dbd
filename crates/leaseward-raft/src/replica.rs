//! [`Replica`], the handle to a running node.
//!
//! `start.rs` assembles a node from these parts. Each has private fields, and holds only parts listed before it.
//!
//! | Part | Module | Responsibility |
//! |---|---|---|
//! | `LocalNode` | `local` | Identity, settings, peer connections, tasks and the data directory |
//! | `NodeView` | `view` | The applied state, the leader and the membership, as this node knows them |
//! | `Content` | `blobs` | The attached store of config content |
//! | `Health` | `health` | Quarantine, divergence and disk space |
//! | `Forwarder` | `forward` | Proposals, renewals and reads through the leader |
//! | `Certificates` | `certificates` | The CA, enrolment and plaintext use |
//! | `Members` | `membership` | Joins, removals, autopilot and upgrades |
//! | `PeerServer` | `rpc` | Requests from peers and clients |
//!
//! Invariants:
//! - An idle background loop holds its part weakly. After the last handle, the parts are dropped in reverse order.
//! - The consensus core starts only after the peers have confirmed that the data directory was not rolled back.
//! - A failure of the core is fatal to the node, because the core's metrics would keep reporting it as healthy.

pub(crate) mod agent_queries;
mod aside;
pub(crate) mod blobs;
mod certificates;
mod error;
pub mod forward;
pub(crate) mod health;
pub(crate) mod housekeeping;
mod leader_transfer;
pub(crate) mod leasing;
mod local;
mod log;
pub(crate) mod membership;
pub(crate) mod open;
pub mod restore;
pub(crate) mod rpc;
mod start;
pub(crate) mod stats;
mod stop;
pub mod survivor;
pub(crate) mod unopened;
mod view;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use leaseward_os::TaskSet;
use leaseward_state::{MachineName, Revision, Term, UnixMillis};
use tokio::sync::watch;

use crate::consensus::sessions::Sessions;
use crate::consensus::state_machine::Published;
use crate::consensus::wakeups::{Subscription, Topic};
use crate::limits::AGENT_QUERY_TIMEOUT;
use crate::net::connection::CallError;
use crate::net::connector::Connector;
use crate::net::wire::{AgentQueryKind, AgentQueryResult, NodeStatus, Purpose, RpcRequest, RpcResponse};
use crate::replica::agent_queries::first;
use crate::replica::blobs::Content;
use crate::replica::certificates::Certificates;
use crate::replica::forward::Forwarder;
use crate::replica::health::Health;
use crate::replica::local::LocalNode;
use crate::replica::membership::readiness::NotReadyReason;
use crate::replica::membership::{Members, handover};
use crate::replica::rpc::PeerServer;
use crate::replica::view::NodeView;
use crate::stored::Membership;
use crate::tls::Tls;
use crate::types::{NodeId, NodeInfo};

pub use self::error::StartError;

/// How a data directory without an identity gets one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Start {
    /// The node creates a new cluster.
    Bootstrap,
    /// The node joins the cluster that one of these addresses belongs to.
    Join {
        /// Peer addresses, `host:port`.
        addresses: Vec<String>,
        /// Whether the node replaces one of the same name, whose disk is lost.
        replace: bool,
    },
}

/// Further choices for [`Replica::start`].
#[derive(Clone, Default)]
pub struct StartOptions {
    /// The node's TLS credentials. Until it is enrolled, and without them, [`Settings::transport`](crate::Settings)
    /// applies.
    pub tls: Option<Tls>,
    /// With [`Start::Join`]: form a new cluster if every listed node, this one included, has none.
    pub form_cluster: bool,
    /// A socket that is already bound to [`Settings::listen`](crate::Settings).
    pub listener: Option<Arc<std::net::TcpListener>>,
    /// Opens the streams to other nodes, in place of the transport and the TLS credentials.
    pub connector: Option<Connector>,
    /// The database that holds the log, in place of Raft. It must be set for all of a cluster's nodes, or for none.
    pub database: Option<crate::Database>,
    /// Further host names and IP addresses for the certificate that the cluster's CA issues to this node.
    pub certified_hosts: Vec<String>,
    /// A runtime with one thread, for Raft alone. It must outlive the node. By default, Raft shares the caller's
    /// runtime.
    pub consensus_runtime: Option<tokio::runtime::Handle>,
}

/// A node of a cluster. Clones share it.
#[derive(Clone)]
pub struct Replica {
    parts: Arc<Parts>,
}

/// Only the handle and the startup code see all parts together.
struct Parts {
    failure: stop::Failure,
    registry: prometheus::Registry,
    server: Arc<PeerServer>,
    members: Arc<Members>,
    certificates: Arc<Certificates>,
    forwarder: Arc<Forwarder>,
    health: Arc<Health>,
    content: Arc<Content>,
    view: Arc<NodeView>,
    node: Arc<LocalNode>,
}

impl Replica {
    /// Waits until the consensus core runs. Cancel safe. Waits forever on a quarantined node.
    pub async fn ready(&self) {
        self.parts.health.started().await;
    }

    /// Waits until the consensus core runs, or the node is quarantined. Cancel safe.
    ///
    /// # Errors
    /// The reason for the quarantine.
    pub async fn ready_or_kept_out(&self) -> Result<(), String> {
        self.parts.health.started_or_quarantined().await;
        self.parts.health.quarantined().map_or(Ok(()), Err)
    }

    /// Returns this node's ID.
    #[must_use]
    pub fn node(&self) -> NodeId {
        self.parts.node.id()
    }

    /// Returns the cluster's ID.
    #[must_use]
    pub fn cluster(&self) -> u128 {
        self.parts.node.identity().cluster
    }

    /// Watches this node's state, which may lag behind the leader's.
    #[must_use]
    pub fn published(&self) -> watch::Receiver<Published> {
        self.parts.view.published()
    }

    /// Follows everything but leases, sessions and keys, for work that is too costly to repeat after each acquire.
    #[must_use]
    pub fn objects(&self) -> Subscription {
        self.parts.view.subscribe([Topic::Objects])
    }

    /// Follows the key-value store.
    #[must_use]
    pub fn keys(&self) -> Subscription {
        self.parts.view.subscribe([Topic::Keys])
    }

    /// Watches the term in which this node leads and has applied the entries of earlier terms.
    #[must_use]
    pub fn leadership(&self) -> Option<watch::Receiver<Option<Term>>> {
        Some(self.parts.view.core()?.leadership.clone())
    }

    /// Returns the leader that this node knows of, if any.
    #[must_use]
    pub fn leader(&self) -> Option<(NodeId, NodeInfo)> {
        self.parts.view.leader()
    }

    /// Returns the time since the leader's last message or, on the leader, since a quorum's last acknowledgement.
    /// `None` if this process has received neither. Received entries may not be applied yet: see
    /// [`Replica::state_age`].
    #[must_use]
    pub fn leader_contact_age(&self) -> Option<Duration> {
        self.parts.view.leader_contact_age()
    }

    /// Returns how long ago this node had applied all that its leader had committed or, on the leader, the time since a
    /// quorum's last acknowledgement. `None` if neither has happened in this process.
    #[must_use]
    pub fn state_age(&self) -> Option<Duration> {
        self.parts.view.state_age()
    }

    /// Returns whether this node's state has been out of date for three election timeouts, or was never current.
    #[must_use]
    pub fn is_leaderless(&self) -> bool {
        self.parts.view.is_leaderless()
    }

    /// Returns the cluster time that has passed since the entry with this stamp and revision.
    #[must_use]
    pub fn age_of(&self, at: UnixMillis, revision: Revision) -> Duration {
        let state = self.parts.view.state();
        let idle_ms = self.parts.view.core().map_or(0, |core| core.time.now().0.saturating_sub(state.elapsed().0));
        Duration::from_millis(state.age_ms(at, revision) + idle_ms)
    }

    /// Returns the sessions' timekeeper.
    #[must_use]
    pub fn sessions(&self) -> Option<&Sessions> {
        Some(&self.parts.view.core()?.sessions)
    }

    /// Returns this node's term, leader, log positions and membership.
    #[must_use]
    pub fn status(&self) -> NodeStatus {
        self.parts.health.status()
    }

    /// Returns the membership as people should see it. A node that waits for its peers shows the voters that it waits
    /// for. During a handover of the only vote, both nodes are voters, because the cluster needs both.
    #[must_use]
    pub fn shown_membership(&self) -> Membership {
        let mut membership = match self.parts.view.core() {
            Some(_) => self.status().membership,
            None => self.parts.view.membership_at_start().clone(),
        };
        if let Some((from, to)) = handover::in_progress(&membership) {
            membership.voters = vec![[from, to].into()];
        }
        membership
    }

    /// Completes once the log writer and the apply loop have each shown that they are idle or advancing. It needs no
    /// leader, and never completes while one of them hangs. Cancel safe.
    pub async fn responsive(&self) {
        let store = self.parts.view.log_store().clone();
        if let Ok(reached) = crate::runtime::background::blocking(move || store.writer().ping()).await {
            reached.await.ok();
        }
        if let Some(core) = self.parts.view.core() {
            core.log.applies(self.published()).await;
        }
    }

    /// Returns whether this node's disk was too full for proposals at the last check.
    #[must_use]
    pub fn is_disk_full(&self) -> bool {
        self.parts.health.is_disk_full()
    }

    /// Describes for how long this node's disk has been stalled, if it is.
    #[must_use]
    pub fn stalled_disk(&self) -> Option<String> {
        self.parts.health.stalled_disk()
    }

    /// Describes how this node's disk is slow or stalled, if it is.
    #[must_use]
    pub fn slow_disk(&self) -> Option<String> {
        self.parts.health.slow_disk()
    }

    /// Returns how long the log has waited for its disk since this process began, all its syncs together.
    #[must_use]
    pub fn log_sync_time(&self) -> Duration {
        Duration::from_micros(self.parts.view.log_store().writer().stats().sync_us.load(Ordering::Relaxed))
    }

    /// Returns the last replicated index of each node, if this node leads.
    #[must_use]
    pub fn replication(&self) -> Vec<(NodeId, Option<u64>)> {
        let Some(core) = self.parts.view.core() else { return Vec::new() };
        let metrics = core.log.metrics();
        let metrics = metrics.borrow();
        metrics
            .replication
            .as_ref()
            .map(|matched| matched.iter().map(|(id, at)| (*id, at.as_ref().map(|at| at.index))).collect())
            .unwrap_or_default()
    }

    /// Handles a request as if a client of this node had sent it.
    pub async fn ask_self(&self, request: RpcRequest) -> RpcResponse {
        Arc::clone(&self.parts.server).handle(&self.parts.node.client_hello(), request).await
    }

    /// Sends a request to another node of the cluster.
    ///
    /// # Errors
    /// [`CallError`]; the node may have received the request.
    pub async fn ask(
        &self,
        node: NodeId,
        purpose: Purpose,
        request: &RpcRequest,
        time_limit: Duration,
    ) -> Result<RpcResponse, CallError> {
        let address = self
            .status()
            .membership
            .nodes
            .get(&node)
            .map(|info| info.peer_address.clone())
            .ok_or_else(|| CallError::Broken(format!("there is no node {node}")))?;
        self.parts.node.links().call(node, &address, purpose, request, time_limit).await
    }

    /// Queries a machine's agent. Returns `None` if it does not respond in time. Logs are limited to their last
    /// [`crate::limits::SERVER_LOG_BYTES_MAX`] bytes.
    pub async fn query_agent(&self, machine: MachineName, kind: AgentQueryKind) -> Option<AgentQueryResult> {
        let mut tasks = TaskSet::new();
        for node in self.status().membership.nodes.into_keys().filter(|node| *node != self.node()) {
            let replica = self.clone();
            let request = RpcRequest::Told { machine: machine.clone(), about: kind.clone() };
            tasks.spawn(async move {
                // Not on the control connection, which a node of an older release would close at this request.
                match replica.ask(node, Purpose::Bulk, &request, AGENT_QUERY_TIMEOUT).await {
                    Ok(RpcResponse::Told(result)) => result,
                    Ok(_) | Err(_) => None,
                }
            });
        }
        let local = self.clone();
        tasks.spawn(async move { local.parts.server.agent_queries().submit(machine, kind).await });
        first(tasks).await
    }

    /// Returns why the state of this node must not be served, not even as a stale read.
    #[must_use]
    pub fn divergence(&self) -> Option<String> {
        self.parts.health.divergence()
    }

    /// Checks that this node counts in its cluster, so that another one may be stopped. Cancel safe.
    ///
    /// # Errors
    /// What it still waits for.
    pub fn check_ready(&self) -> crate::BoxedFuture<'_, Result<(), NotReadyReason>> {
        Box::pin(self.parts.members.check_ready())
    }

    /// Returns what runs this node.
    #[must_use]
    pub fn hosting(&self) -> crate::hosting::Hosting {
        self.parts.node.settings().hosting()
    }

    /// Returns why this node is out of its cluster until an operator acts: it was removed, superseded or quarantined.
    #[must_use]
    pub fn exclusion(&self) -> Option<String> {
        self.parts.health.exclusion()
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::timeout;

    use super::*;
    use crate::storage::wal::{Record, RecordKind};

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_node_whose_log_writer_hangs_is_not_responsive() {
        let dir = tempfile::tempdir().unwrap();
        let address = leaseward_test_support::ports::free_address();
        let settings = crate::Settings { free_bytes_min: 0, ..crate::Settings::new("n1", dir.path(), address) };
        let node = Replica::start(settings, crate::Start::Bootstrap, crate::StartOptions::default()).await.unwrap();
        let ((release, released), (hang, hangs)) = (std::sync::mpsc::channel::<()>(), tokio::sync::oneshot::channel());
        let record = Record::new(RecordKind::Committed, crate::codec::encode(&None::<u64>));
        node.parts
            .view
            .log_store()
            .writer()
            .write(vec![record], Box::new(move |_| _ = (hang.send(()), released.recv())));
        hangs.await.unwrap();
        timeout(Duration::from_millis(200), node.responsive()).await.unwrap_err();
        drop(release);
        timeout(Duration::from_secs(60), node.responsive()).await.unwrap();
        node.stop().await;
    }
}
