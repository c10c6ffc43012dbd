//! Asks the other nodes before a new generation starts, on either backend.
//!
//! The running nodes would stand down for the new generation, and lose every write that it lacks.
//!
//! Invariant: a node that runs counts as having a leader, unless it shows that it has none.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use leaseward_state::rules::SafetyRule;
use leaseward_state::{Code, Generation, Revision};

use crate::consensus::confirm::is_quorum;
use crate::net::connection::{CallError, Connection};
use crate::net::connector::Connector;
use crate::net::wire::{Hello, PROTOCOL, Purpose, RpcRequest, RpcResponse};
use crate::replica::error::StartError;
use crate::replica::log::attach::refused;
use crate::runtime::random;
use crate::storage::cluster_id::ClusterId;
use crate::stored::Membership;
use crate::types::NodeId;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// What is known of another node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Peer {
    /// No node of this lineage responds at its address.
    Silent,
    /// It runs, but does not report its state, for this reason.
    Refuses(String),
    /// A leader has just confirmed a renewal through it.
    Serving,
    /// It has no leader, but serves once it reaches a quorum or its database.
    Waiting { generation: u16, node: NodeId, membership: Membership },
    /// It runs, but has stopped serving.
    Halted { generation: u16, revision: Revision },
}

/// The nodes that a stopped node or a backup knows of.
pub struct Peers {
    /// The ID of any generation of their cluster.
    pub cluster: u128,
    /// The credentials to try, the best first.
    pub connectors: Vec<Connector>,
    /// The name of the node at each peer address.
    pub names: BTreeMap<String, String>,
}

impl Peers {
    /// Checks that the cluster is down. Returns the latest generation of the nodes that respond.
    ///
    /// # Errors
    /// [`StartError`] with `LW0409` if a node has a leader, may have one, or is about to elect one.
    pub async fn check_down(&self) -> Result<Option<Generation>, StartError> {
        if SafetyRule::AskPeers.is_disabled() {
            return Ok(None);
        }
        latest_generation(&self.query().await).map_err(|reason| refused(Code::AlreadyExists, reason))
    }

    /// Returns whether a node has a leader.
    pub async fn has_leader(&self) -> bool {
        self.query().await.iter().any(|(_, peer)| *peer == Peer::Serving)
    }

    /// Returns whether the nodes that report their state have a leader, or can elect one.
    pub(crate) async fn is_working(&self) -> bool {
        let mut peers = self.query().await;
        peers.retain(|(_, peer)| !matches!(peer, Peer::Refuses(_)));
        latest_generation(&peers).is_err()
    }

    /// Asks all nodes at the same time. Returns each with its name.
    pub(super) async fn query(&self) -> Vec<(String, Peer)> {
        join_all(self.names.iter().map(|(address, name)| async { (name.clone(), self.query_one(address).await) })).await
    }

    async fn query_one(&self, address: &str) -> Peer {
        let mut refusal = None;
        for connector in &self.connectors {
            match self.query_with(connector, address).await {
                // This caller presents no certificate, so it is the node's that belongs to another cluster.
                Err(CallError::Refused { code, .. })
                    if code == Code::WrongCa && matches!(connector, Connector::Program(..)) =>
                {
                    return Peer::Silent;
                }
                Err(error @ CallError::Refused { .. }) => _ = refusal.get_or_insert(error.to_string()),
                Err(_) => {}
                Ok(Peer::Refuses(reason)) => return Peer::Refuses(refusal.unwrap_or(reason)),
                Ok(peer) => return peer,
            }
        }
        refusal.map_or(Peer::Silent, Peer::Refuses)
    }

    async fn query_with(&self, connector: &Connector, address: &str) -> Result<Peer, CallError> {
        let instance = random::unique();
        let hello = Hello { protocol: PROTOCOL, cluster: None, node: None, instance, purpose: Purpose::Client };
        let connection = Connection::open_with(connector, address, &hello).await?;
        let peer_cluster = ClusterId::of(connection.cluster());
        if peer_cluster.lineage() != ClusterId::of(self.cluster).lineage() {
            return Ok(Peer::Silent);
        }

        // It completed the handshake, so it runs, however slow it is.
        let unexpected = |response| match response {
            Ok(RpcResponse::Failed { code, why }) => Peer::Refuses(format!("{code}: {why}")),
            _ => Peer::Refuses("it sent no response".to_owned()),
        };
        let (status, generation) = match connection.call(&RpcRequest::Status, RESPONSE_TIMEOUT).await {
            Ok(RpcResponse::Status(status)) => (*status, peer_cluster.generation().0),
            other => return Ok(unexpected(other)),
        };
        if status.quarantined.is_some() {
            return Ok(Peer::Halted { generation, revision: status.revision });
        }

        // The status still names a leader that is long gone. A renewal succeeds only with a quorum.
        let waiting = Peer::Waiting { generation, node: status.node, membership: status.membership };
        Ok(match connection.call(&RpcRequest::Renew(Vec::new()), 2 * RESPONSE_TIMEOUT).await {
            Ok(RpcResponse::Renewed(Some(_))) => Peer::Serving,
            Ok(RpcResponse::Renewed(None) | RpcResponse::Failed { .. }) => waiting,
            other => unexpected(other),
        })
    }
}

/// Returns the latest generation of the nodes, or why no new one may start.
fn latest_generation(peers: &[(String, Peer)]) -> Result<Option<Generation>, String> {
    const FIX: &str = "start or join this node instead, or first stop the agent of every node";
    if let Some((name, _)) = peers.iter().find(|(_, peer)| *peer == Peer::Serving) {
        return Err(format!("{name} has a leader, so a new generation would discard a working cluster: {FIX}"));
    }

    let (mut latest, mut running) = (None, BTreeMap::<_, BTreeSet<_>>::new());
    for (name, peer) in peers {
        match peer {
            Peer::Silent | Peer::Serving => {}
            Peer::Refuses(reason) => {
                return Err(format!("{name} is running, and may have a leader ({reason}): stop its agent first"));
            }
            Peer::Halted { generation, .. } => latest = latest.max(Some(*generation)),
            Peer::Waiting { generation, node, membership } => {
                latest = latest.max(Some(*generation));
                running.entry(generation).or_default().insert(*node);
                if is_quorum(membership, &running[generation]) {
                    return Err(format!("most voters are running, among them {name}, and can elect a leader: {FIX}"));
                }
            }
        }
    }
    Ok(latest.map(Generation))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_nodes_that_cannot_have_a_leader_allow_a_new_generation() {
        let membership = Membership { voters: vec![[1, 2, 3].into()], ..Membership::default() };
        let waiting = |node| Peer::Waiting { generation: 4, node, membership: membership.clone() };
        let verdict = |peers: [Peer; 2]| latest_generation(&peers.map(|peer| ("n".to_owned(), peer))).ok();

        assert_eq!(verdict([Peer::Silent, Peer::Silent]), Some(None));
        assert_eq!(verdict([waiting(2), waiting(2)]), Some(Some(Generation(4))), "one node at two addresses");
        assert_eq!(
            verdict([waiting(2), Peer::Halted { generation: 7, revision: Revision(1) }]),
            Some(Some(Generation(7)))
        );
        for other in [waiting(3), Peer::Serving, Peer::Refuses(String::new())] {
            assert_eq!(verdict([waiting(2), other]), None);
        }
    }
}
