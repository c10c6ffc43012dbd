//! Keeps two recoveries of one cluster from running side by side.
//!
//! A recovered or restored node starts without peers, so Raft never meets a second one. Each would run every server.
//! Until other nodes have joined it, the node therefore probes its former peers: before it serves, and then periodically.
//!
//! Invariants:
//! - A node listens before it probes. Of two that start together and can reach each other, at least one sees the other.
//! - A node that is still deciding, or has given way, refuses agents and old nodes without telling its ID. So no agent
//!   pins itself to that ID, and no old node stands down for it.
//! - A node that gives way stands down, as in `superseded.rs`. It changes none of its data.

use std::collections::BTreeMap;
use std::sync::Weak;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::join_all;
use leaseward_state::rules::SafetyRule;
use leaseward_state::{Code, State};
use tokio::time::{sleep, timeout};

use super::Health;
use super::marker::former_peers;
use crate::limits::{CONNECT_TIMEOUT, CONNECT_WAIT, HELLO_TIMEOUT};
use crate::net::connection::{CallError, Connection};
use crate::net::connector::Connector;
use crate::net::wire::{Hello, own_cluster};
use crate::replica::local::LocalNode;
use crate::replica::restore::peers::Peers;
use crate::storage::cluster_id::{ClusterId, ClusterRelation};
use crate::stored::Membership;
use crate::tls::{ClientTls, TlsError};

/// The pause between the probes of a node that serves.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);

/// The pause before a rival that is still deciding is probed again.
const RETRY_AFTER: Duration = Duration::from_millis(100);

/// The probes for which a node waits for a rival with a lower ID to give way. One that has peers never does.
const PATIENCE: u32 = 5;

/// The former peers of a recovered node, and how to call them.
pub(crate) struct Rivals {
    peers: Peers,
    hello: Hello,
}

/// Another generation of this cluster at a former peer's address.
struct Rival<'a> {
    address: &'a String,
    cluster: ClusterId,
    is_deciding: bool,
    /// Whether it is an earlier recovery that no other node has joined.
    serves_alone: bool,
}

impl Rivals {
    /// Returns `None` unless the node was recovered or restored, and is still the only one of its cluster.
    pub(crate) fn of(node: &LocalNode, state: &State, membership: &Membership, connector: Connector) -> Option<Self> {
        if node.database().is_some() || membership.nodes.len() != 1 || SafetyRule::StandDown.is_disabled() {
            return None;
        }
        let names = Some(former_peers(&node.settings().data)).filter(|names| !names.is_empty())?;
        // A rival may have revoked this node's certificate, but it tells its ID to an anonymous caller too.
        let anonymous = state.tls().trust.current.as_ref().map(|ca| Connector::Program(ClientTls::pinned(ca.id), None));
        let connectors = std::iter::once(connector).chain(anonymous).collect();
        Some(Self { peers: Peers { cluster: node.identity().cluster, connectors, names }, hello: node.client_hello() })
    }

    /// Returns once the node may serve, or has stood down. `is_unused` says that it has never served.
    pub(crate) async fn decide(&self, health: &Weak<Health>, is_unused: bool) {
        // At a restart, the leases of the node's servers run out meanwhile.
        let time_limit = if is_unused { CONNECT_TIMEOUT + HELLO_TIMEOUT } else { CONNECT_WAIT };
        loop {
            let rivals = self.probe_all(time_limit).await;
            let mut winner = rivals.iter().find(|rival| match rival.is_deciding {
                true => rival.cluster.id() > self.peers.cluster,
                false => rival.serves_alone || self.is_contested_by(rival),
            });
            // An earlier generation that works has writes that this one lacks, and runs the servers.
            if winner.is_none() && is_unused {
                winner = self.working(&rivals).await;
            }

            let Some(health) = health.upgrade() else { return };
            if let Some(winner) = winner {
                health.stop_superseded(winner.cluster.id(), winner.address).await;
            } else if rivals.iter().any(|rival| rival.is_deciding) {
                // That node may have probed this one before it listened, and then does not give way.
                drop(health);
                sleep(RETRY_AFTER).await;
                continue;
            }
            return health.is_deciding.store(false, Ordering::SeqCst);
        }
    }

    /// Finds a rival that was out of reach at the start. Returns once the node has peers, or has stood down.
    pub(crate) async fn watch(self, health: Weak<Health>) {
        let mut sightings = 0;
        loop {
            sleep(PROBE_INTERVAL).await;
            let rivals = self.probe_all(CONNECT_TIMEOUT + HELLO_TIMEOUT).await;
            let Some(health) = health.upgrade().filter(|it| it.view.membership().nodes.len() <= 1) else { return };

            let running = rivals.iter().filter(|rival| !rival.is_deciding && self.is_contested_by(rival));
            let rival = running.max_by_key(|rival| rival.cluster.id());
            sightings = rival.map_or(0, |_| sightings + 1);
            if let Some(winner) = rival.filter(|it| it.cluster.id() > self.peers.cluster || sightings > PATIENCE) {
                health.stop_superseded(winner.cluster.id(), winner.address).await;
                if let Some(log) = health.view.core().map(|core| core.log.clone()) {
                    log.shut_down().await;
                }
                return;
            }
        }
    }

    /// An earlier generation is not meant, because it stands down for this one.
    fn is_contested_by(&self, rival: &Rival<'_>) -> bool {
        rival.cluster.generation() >= ClusterId::of(self.peers.cluster).generation()
    }

    /// Returns the latest of the running rivals, if they have a leader or can elect one.
    async fn working<'a>(&self, rivals: &'a [Rival<'a>]) -> Option<&'a Rival<'a>> {
        let running = || rivals.iter().filter(|rival| !rival.is_deciding);
        let names: BTreeMap<_, _> = running().map(|rival| (rival.address.clone(), String::new())).collect();
        let peers = Peers { cluster: self.peers.cluster, connectors: self.peers.connectors.clone(), names };
        let is_working = peers.is_working().await;
        running().max_by_key(|rival| rival.cluster.id()).filter(|_| is_working)
    }

    async fn probe_all(&self, time_limit: Duration) -> Vec<Rival<'_>> {
        let probes = self.peers.names.keys().map(|address| timeout(time_limit, self.probe(address)));
        join_all(probes).await.into_iter().flatten().flatten().collect()
    }

    /// The handshake names this node's cluster, so a node of any other refuses it with its own ID.
    async fn probe<'a>(&self, address: &'a String) -> Option<Rival<'a>> {
        let own = ClusterId::of(self.peers.cluster);
        for connector in &self.peers.connectors {
            let Err(CallError::Refused { code, why }) = Connection::open_with(connector, address, &self.hello).await
            else {
                return None;
            };
            let (is_deciding, serves_alone) = (code == Code::NodeOpening, code == Code::AlreadyExists);
            if is_deciding || serves_alone || code == Code::WrongCluster {
                let cluster = own_cluster::decode(&why)?;
                let is_rival = cluster != own && cluster.lineage() == own.lineage();
                return is_rival.then_some(Rival { address, cluster, is_deciding, serves_alone });
            }
        }
        None
    }
}

impl Health {
    /// Refuses a handshake while the node must keep its ID from agents and old nodes, and responds to a rival's probe.
    pub(crate) fn check_rivalry(&self, hello: &Hello) -> Result<(), TlsError> {
        let refused = |code: Code, why: String| Err(TlsError::new(code, why));
        // Clients of every release retry after this code.
        let code = |for_nodes| if hello.node.is_some() { for_nodes } else { Code::Unavailable };
        // Read first, because a node that gives way sets its divergence before it clears this.
        let is_deciding = self.is_deciding.load(Ordering::SeqCst);
        if let Some(divergence) = self.divergence.borrow().as_ref().filter(|divergence| divergence.has_given_way) {
            return refused(code(Code::NodeFailed), divergence.why.clone());
        }

        let own = ClusterId::of(self.node.identity().cluster);
        // The caller may have no certificate yet, and so cannot ask whether this node has a leader.
        let is_recovered = own.generation().0 > 0;
        let serves_alone = || is_recovered && self.view.membership().nodes.len() == 1 && !self.is_halted();
        match hello.cluster.filter(|_| hello.node.is_none()).map(ClusterId::of) {
            Some(_) if is_deciding => refused(Code::NodeOpening, own_cluster::encode(own.id())),
            Some(prober) if own.meets(prober) == ClusterRelation::Later && serves_alone() => {
                refused(Code::AlreadyExists, own_cluster::encode(own.id()))
            }
            _ if is_deciding => refused(code(Code::NodeOpening), "it checks that no other node was recovered".into()),
            _ => Ok(()),
        }
    }
}
