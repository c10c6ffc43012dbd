//! [`Replica`], the handle to a running node.
//!
//! Invariants:
//! - The consensus core starts only after the peers have confirmed that the data directory was not rolled back.
//! - A failure of the core is fatal to the node, because the core's metrics would keep reporting it as healthy.

pub(crate) mod agent_queries;
mod audit;
pub(crate) mod blobs;
mod certificates;
pub(crate) mod divergence;
mod error;
pub mod forward;
pub(crate) mod housekeeping;
pub(crate) mod leasing;
mod log;
mod membership;
pub(crate) mod open;
pub mod restore;
pub(crate) mod rpc;
mod shared;
mod start;
mod stats;
mod stop;
pub mod survivor;

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use leaseward_state::{MachineName, Revision, Term};
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::consensus::sessions::Sessions;
use crate::consensus::state_machine::Published;
use crate::consensus::wakeups::{Subscription, Topic};
use crate::limits::PRINTED_WITHIN;
use crate::net::connection::CallError;
use crate::net::connector::Connector;
use crate::net::wire::{
    AgentQueryKind, AgentQueryResult, Hello, NodeStatus, PROTOCOL, Purpose, RpcRequest, RpcResponse,
};
use crate::replica::agent_queries::first;
use crate::replica::blobs::{Blobs, PublishCheck};
use crate::replica::shared::Shared;
use crate::tls::Tls;
use crate::types::{NodeId, NodeInfo};

pub use self::error::StartError;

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

/// Further choices for [`Replica::start_with`].
#[derive(Clone, Default)]
#[non_exhaustive]
pub struct StartOptions {
    /// The node's TLS credentials. Until it is enrolled, and without them, [`Settings::transport`](crate::Settings) applies.
    pub tls: Option<Tls>,
    /// With [`Start::Join`]: form a new cluster if every listed node, this one included, has none.
    pub form_cluster: bool,
    /// A socket that is already bound to [`Settings::listen`](crate::Settings).
    pub listener: Option<Arc<std::net::TcpListener>>,
    /// Opens the streams to other nodes, in place of the transport and the TLS credentials.
    pub connector: Option<Connector>,
    /// The database that holds the log, in place of Raft. It must be set for all of a cluster's nodes, or for none.
    pub database: Option<crate::Database>,
}

/// A node of a cluster. Clones share it.
#[derive(Clone)]
pub struct Replica {
    pub(crate) shared: Arc<Shared>,
}

impl Replica {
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

    /// Follows everything but leases and sessions, for work that is too costly to repeat after each acquire.
    #[must_use]
    pub fn objects(&self) -> Subscription {
        self.shared.subscribe([Topic::Objects])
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
        self.shared.heard_leader_ago()
    }

    /// Returns how long ago the state of this node had everything that its leader had committed; on the leader, how long ago a
    /// quorum last followed it. `None` if neither ever was so in this run.
    #[must_use]
    pub fn state_age(&self) -> Option<Duration> {
        self.shared.state_age()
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

    /// Completes once the log writer and the apply loop have each shown that they are idle or advancing. It needs no
    /// leader, and never completes while one of them hangs. Cancel safe.
    #[doc(hidden)]
    pub async fn responsive(&self) {
        let store = self.shared.log.clone();
        if let Ok(reached) = crate::runtime::background::blocking(move || store.writer().ping()).await {
            reached.await.ok();
        }
        if let Some(core) = self.shared.core.get() {
            core.log.applies(self.published()).await;
        }
    }

    /// Returns whether this node's disk was too full for proposals when it looked last.
    #[must_use]
    pub fn is_disk_full(&self) -> bool {
        self.shared.disk_full.load(Ordering::Relaxed)
    }

    /// Returns how long the log has waited for its disk since this process began, all its syncs together.
    #[must_use]
    pub fn log_sync_time(&self) -> Duration {
        Duration::from_micros(self.shared.log.writer().stats().sync_us.load(Ordering::Relaxed))
    }

    /// Returns how long ago each follower was heard, if this node leads: its replication positions.
    #[must_use]
    pub fn replication(&self) -> Vec<(NodeId, Option<u64>)> {
        let Some(core) = self.shared.core.get() else { return Vec::new() };
        let metrics = core.log.metrics();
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

    /// Returns what a machine's agent says; `None` if it does not answer in time. Lines are at most the last
    /// [`crate::limits::PRINTED_BYTES_MAX`] of them.
    pub async fn told(&self, machine: MachineName, about: AgentQueryKind) -> Option<AgentQueryResult> {
        let mut asked = JoinSet::new();
        for node in self.status().membership.nodes.into_keys().filter(|node| *node != self.node()) {
            let replica = self.clone();
            let ask = RpcRequest::Told { machine: machine.clone(), about: about.clone() };
            asked.spawn(async move {
                // Not on the connection of the consensus: a node of an older release closes it when it is asked this.
                match replica.ask(node, Purpose::Bulk, &ask, PRINTED_WITHIN).await {
                    Ok(RpcResponse::Told(told)) => told,
                    Ok(_) | Err(_) => None,
                }
            });
        }
        let here = self.clone();
        asked.spawn(async move { here.shared.questions.ask(machine, about).await });
        first(asked).await
    }

    /// Returns why the state of this node must not be served, not even as a stale read.
    #[must_use]
    pub fn divergence(&self) -> Option<String> {
        self.shared.divergence()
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
        let address = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        let settings = crate::Settings { free_bytes_min: 0, ..crate::Settings::new("n1", dir.path(), address) };
        let node = Replica::start(settings, crate::Start::Bootstrap).await.unwrap();
        let ((release, released), (hang, hangs)) = (std::sync::mpsc::channel::<()>(), tokio::sync::oneshot::channel());
        let record = Record::new(RecordKind::Committed, crate::codec::encode(&None::<u64>));
        node.shared.log.writer().write(vec![record], Box::new(move |_| _ = (hang.send(()), released.recv())));
        hangs.await.unwrap();
        timeout(Duration::from_millis(200), node.responsive()).await.unwrap_err();
        drop(release);
        timeout(Duration::from_secs(60), node.responsive()).await.unwrap();
        node.stop().await;
    }
}
