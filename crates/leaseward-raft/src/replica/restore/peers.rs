//! Requests the status of the other nodes, on behalf of a stopped node.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use leaseward_state::Revision;
use tokio::time::timeout;

use super::StoppedNode;
use crate::net::connection::{CallError, Connection};
use crate::net::wire::{Hello, PROTOCOL, Purpose, RpcRequest, RpcResponse};
use crate::runtime::random;
use crate::storage::cluster_id::ClusterId;
use crate::stored::Membership;

const ANSWER_WITHIN: Duration = Duration::from_secs(5);

/// What is known of another node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Peer {
    /// No node of this lineage responds at its address.
    Silent,
    /// It runs, but refuses the request for this reason.
    Refuses(String),
    /// It serves, or will when it reaches its database.
    Active,
    /// It runs, but has stopped serving.
    Halted { generation: u16, revision: Revision },
}

impl StoppedNode {
    /// Asks every other node of these memberships. Returns each with its name.
    pub(super) async fn query_peers(&self, cluster: u128, memberships: &[&Membership]) -> Vec<(String, Peer)> {
        let me = self.data.identity().map(|own| (own.node, &self.settings.name));
        let nodes = memberships.iter().flat_map(|membership| &membership.nodes);
        let others = nodes.filter(|(id, node)| Some((**id, &node.name)) != me);
        let others: BTreeMap<_, _> = others.map(|(_, node)| (node.peer_address.clone(), node.name.clone())).collect();
        let asked = others.into_iter().map(|(address, name)| async move {
            let peer = match self.ask(cluster, &address).await {
                Ok(peer) => peer,
                Err(refusal @ CallError::Refused { .. }) => Peer::Refuses(refusal.to_string()),
                _ => Peer::Silent,
            };
            (name, peer)
        });
        join_all(asked).await
    }

    async fn ask(&self, cluster: u128, address: &str) -> Result<Peer, CallError> {
        let instance = random::unique();
        let hello = Hello { protocol: PROTOCOL, cluster: None, node: None, instance, purpose: Purpose::Client };
        let opened = timeout(ANSWER_WITHIN, Connection::open_with(&self.connector, address, &hello)).await;
        let Some(connection) = opened.ok().transpose()? else { return Ok(Peer::Silent) };
        let found = ClusterId::of(connection.cluster());
        if found.lineage() != ClusterId::of(cluster).lineage() {
            return Ok(Peer::Silent);
        }
        Ok(match connection.call(&RpcRequest::Status, ANSWER_WITHIN).await {
            Ok(RpcResponse::Status(status)) if status.quarantined.is_some() => {
                Peer::Halted { generation: found.generation().0, revision: status.revision }
            }
            Ok(RpcResponse::Failed { code, why }) => Peer::Refuses(format!("{code}: {why}")),
            // It completed the handshake, so it runs, however slow it is.
            _ => Peer::Active,
        })
    }
}
