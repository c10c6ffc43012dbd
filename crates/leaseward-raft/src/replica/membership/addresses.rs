//! Lets a node return at a new address, also when every node has moved and there is no leader to record that.
//!
//! The node announces its address to its peers and to `cluster.join`. They use it at once, which is enough to elect a
//! leader, and the leader then records it in the membership.
//!
//! Invariant: the membership gets the address only of a node that passed its startup check, so a copied data directory
//! cannot take the original's place.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Weak;

use leaseward_os::TaskSet;
use openraft::ChangeMembers;
use tokio::time::{sleep, timeout};
use tracing::info;

use crate::limits::{ADDRESS_ANNOUNCE_INTERVAL, HELLO_TIMEOUT};
use crate::net::connection::Connection;
use crate::net::links::Links;
use crate::net::wire::{Hello, Purpose, RpcRequest, RpcResponse};
use crate::replica::membership::Members;
use crate::stored::Membership;
use crate::types::{NodeId, NodeInfo};

/// Returns `recorded` with the addresses of `actual`, if they differ.
fn moved(recorded: &NodeInfo, actual: &NodeInfo) -> Option<NodeInfo> {
    let (peer_address, api_address) = (actual.peer_address.clone(), actual.api_address.clone());
    Some(NodeInfo { peer_address, api_address, ..recorded.clone() }).filter(|new| new != recorded)
}

/// Runs until the node is gone. `on_disk` is the membership until the consensus core starts.
pub(crate) async fn run(weak: Weak<Members>, on_disk: Membership, join: Vec<String>) {
    let (mut is_first, mut announcing) = (true, TaskSet::new());
    while let Some(members) = weak.upgrade() {
        let (own_id, own, admitted) =
            (members.node.id(), members.node.settings().node_info(), members.view.core().is_some());
        let mut nodes = if admitted { members.view.membership().nodes } else { on_disk.nodes.clone() };
        let differs =
            |nodes: &BTreeMap<_, _>| nodes.get(&own_id).is_some_and(|recorded| moved(recorded, &own).is_some());
        // Until the change is applied, a peer may not have it.
        let has_moved = differs(&nodes) || differs(&members.view.current().applied.membership.membership.nodes);

        nodes.remove(&own_id);
        let member_addresses: BTreeSet<_> = nodes.values().map(|node| &node.peer_address).collect();
        let listed: BTreeSet<_> = join.iter().filter(|address| **address != own.peer_address).collect();
        let is_alone =
            !std::mem::take(&mut is_first) && !member_addresses.is_empty() && members.view.leader().is_none();
        if (has_moved || is_alone) && members.health.quarantined().is_none() {
            // A node that has not moved only looks for peers that have.
            let targets = if has_moved { &member_addresses | &listed } else { &listed - &member_addresses };
            let request = RpcRequest::Announce { info: own.clone(), admitted };
            let hello = Hello { node: Some(own_id), purpose: Purpose::Control, ..members.node.client_hello() };
            // A distant peer needs longer than one interval, and must not delay the others.
            for to in targets {
                announcing.spawn(announce(members.node.links().clone(), to.clone(), hello.clone(), request.clone()));
            }
            while announcing.try_join_next().is_some() {}
            members.record_address(own_id, &own).await;
        }

        drop(members);
        sleep(ADDRESS_ANNOUNCE_INTERVAL).await;
    }
}

async fn announce(links: Links, address: String, hello: Hello, request: RpcRequest) -> Option<()> {
    let peer = Connection::open_with(links.connector(), &address, &hello).await.ok()?;
    let time_limit = HELLO_TIMEOUT + peer.path().allowance();
    let RpcResponse::Status(status) = peer.call(&RpcRequest::Status, time_limit).await.ok()? else { return None };
    if status.quarantined.is_none()
        && let RpcResponse::Address(address) = peer.call(&request, time_limit).await.ok()?
    {
        links.redirect(peer.node(), address);
    }
    Some(())
}

impl Members {
    pub(crate) async fn handle_announcement(&self, from: &Hello, info: NodeInfo, admitted: bool) -> RpcResponse {
        if let Some(id) = from.node {
            self.node.links().redirect(id, info.peer_address.clone());
            if admitted {
                self.record_address(id, &info).await;
            }
        }
        RpcResponse::Address(self.node.settings().advertise.clone())
    }

    /// Records a node's addresses, if this node leads. After a failure the node announces them again.
    async fn record_address(&self, id: NodeId, actual: &NodeInfo) {
        if self.view.leading().is_none() {
            return;
        }
        let Ok(_one_at_a_time) = self.changing.try_lock() else { return };
        let Some(new) = self.view.membership().nodes.get(&id).and_then(|old| moved(old, actual)) else { return };
        let change = self.change(ChangeMembers::SetNodes(BTreeMap::from([(id, new)])));
        if let Ok(Ok(())) = timeout(ADDRESS_ANNOUNCE_INTERVAL + self.view.commit_allowance(), change).await {
            info!(node = id, address = actual.peer_address, "recorded a node's new address");
        }
    }
}
