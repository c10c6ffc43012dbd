//! Spreads agents over the voters, and keeps their lists of nodes current.
//!
//! Each machine ranks the addresses by a hash with its name. Machines thus divide evenly among the voters, and those of
//! a lost voter divide evenly among the rest. An agent on a node ranks that node first.
//!
//! Invariant: an agent gives up a working connection only for an open one to a node that has just proved to be current.

use std::sync::atomic::Ordering;
use std::time::Duration;

use leaseward_os::TaskSet;
use leaseward_raft_proto::net::connection::Connection;
use leaseward_raft_proto::net::wire::{NodeStatus, RpcRequest, RpcResponse};
use leaseward_raft_proto::runtime::random;
use leaseward_raft_proto::types::VotingEligibility;
use leaseward_state::MachineName;
use tokio::time::{sleep, timeout};
use tracing::debug;

use crate::client::{Client, retire};
use crate::error::Result;

/// The shortest time between two rounds.
const ROUND_MIN: Duration = Duration::from_secs(5);

/// The longest time between two rounds.
const ROUND_MAX: Duration = Duration::from_secs(40);

/// A node that takes longer to respond, or to apply what is committed, is too far away or too busy to move to. An
/// agent whose current node is distant adds the allowance for that distance.
const PROBE_TIMEOUT: Duration = Duration::from_millis(200);

/// Sorts addresses into a machine's order of preference.
pub fn rank(machine: &MachineName, addresses: &mut [String]) {
    addresses.sort_by_cached_key(|address| weight(machine, address));
}

fn weight(machine: &MachineName, address: &str) -> u64 {
    use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
    BuildHasherDefault::<DefaultHasher>::default().hash_one((machine.as_str(), address))
}

/// Keeps an agent's client at its preferred node. Call [`Balancer::learn`] and [`Balancer::rebalance`] in turn.
pub struct Balancer {
    client: Client,
    reader: Client,
    machine: MachineName,
    own_node: Option<(u64, String)>,
    /// Node IDs and addresses, best first. Empty if the last request for them failed.
    preferred: Vec<(u64, String)>,
    voters: usize,
    /// Configured addresses that no node advertises. They may select another network, so they take precedence.
    aliases: Vec<String>,
}

impl Balancer {
    /// Creates a balancer for the client that an agent renews with. `own_node` is the ID and address of the agent's
    /// node.
    #[must_use]
    pub fn new(client: &Client, machine: MachineName, own_node: Option<(u64, String)>) -> Self {
        let (reader, aliases) = (client.sharing(), client.addresses());
        Self { client: client.clone(), reader, machine, own_node, preferred: Vec::new(), voters: 0, aliases }
    }

    /// Runs rounds until it is dropped.
    pub async fn run(mut self) {
        loop {
            self.learn().await.ok();
            self.rebalance().await;
        }
    }

    /// As [`Client::learn`].
    ///
    /// # Errors
    /// As [`Client::status`].
    pub async fn learn(&mut self) -> Result<Vec<String>> {
        (self.preferred, self.voters) = (Vec::new(), 0);
        let NodeStatus { membership, .. } = self.reader.status().await?;
        let mut nodes: Vec<_> = membership.nodes.iter().collect();
        nodes.sort_by_key(|(_, node)| weight(&self.machine, &node.peer_address));
        self.client.add_addresses(nodes.iter().map(|(_, node)| &node.peer_address));
        self.aliases.retain(|alias| nodes.iter().all(|(_, node)| node.peer_address != *alias));
        nodes.retain(|(id, _)| membership.voters.iter().any(|voters| voters.contains(id)));
        self.voters = nodes.len();
        let voters = nodes
            .into_iter()
            .filter(|(_, node)| node.standing != VotingEligibility::Witness)
            .map(|(id, node)| (*id, node.peer_address.clone()));
        self.preferred = self.own_node.clone().into_iter().chain(voters).collect();
        Ok(membership.nodes.into_values().map(|node| node.peer_address).collect())
    }

    /// Moves the client to the best node that works, then waits until the next round is due.
    pub async fn rebalance(&self) {
        if self.client.cluster_pin().take_loaded() {
            self.find_latest_generation().await;
        }
        self.move_to_preferred().await;
        let turn = self.client.turn();
        sleep(ROUND_MIN).await;
        // With three known voters, the agent can still learn of new nodes after it has lost one.
        let connection = self.current().await.filter(|_| self.voters >= 3 && self.client.turn() == turn);
        let Some(connection) = connection else { return };
        let rest = ROUND_MAX.saturating_sub(ROUND_MIN);
        if timeout(random::between(rest / 2, rest), connection.retired()).await.is_ok() {
            drop(connection);
            // Many agents may have lost that node, and their renewals come first.
            sleep(random::between(ROUND_MIN / 5, ROUND_MIN)).await;
        }
    }

    /// Connects to every address once, which moves the client's pin to the latest generation. The cluster may have been
    /// restored while the agent was stopped, and its preferred node may still serve the old one. The agent's first
    /// renewal does not wait for this, because a silent node would delay it.
    async fn find_latest_generation(&self) {
        let clients = self.client.addresses().into_iter().map(|address| self.client.for_address(&address));
        clients.map(|client| async move { client.connection().await }).collect::<TaskSet<_>>().join_all().await;
    }

    async fn current(&self) -> Option<Connection> {
        self.client.shared.connection.lock().await.clone()
    }

    async fn move_to_preferred(&self) {
        let Some(current) = self.current().await.map(|connection| connection.node()) else { return };
        for (node, address) in self.preferred.iter().take_while(|(node, _)| *node != current) {
            let Some(connection) = self.probe(*node, address).await else { continue };
            let (address, connection) = self.through_alias(*node).await.unwrap_or((address, connection));
            let mut slot = self.client.shared.connection.lock().await;
            let (addresses, turn) = (self.client.addresses(), self.client.turn());
            let mut later = (1..=addresses.len()).map(|step| turn.wrapping_add(step));
            let Some(turn) = later.find(|turn| addresses[turn % addresses.len()] == *address) else { continue };
            self.client.shared.next.store(turn, Ordering::Relaxed);
            retire(&mut slot);
            self.client.shared.dialer.record_success();
            self.client.shared.dialer.record_choice(&connection);
            *slot = Some(connection);
            return debug!(address, "moved to a preferred node");
        }
    }

    /// Connects to another machine's node through a configured address, if one leads to it.
    async fn through_alias(&self, node: u64) -> Option<(&String, Connection)> {
        if self.own_node.as_ref().is_some_and(|(own_node, _)| *own_node == node) {
            return None;
        }
        for alias in &self.aliases {
            if let Some(connection) = self.probe(node, alias).await {
                return Some((alias, connection));
            }
        }
        None
    }

    /// Returns a connection to the node, if it reaches the leader and applies the log.
    async fn probe(&self, node: u64, address: &str) -> Option<Connection> {
        let connection = self.client.for_address(address).connection().await.ok().filter(|open| open.node() == node)?;
        let time_limit = PROBE_TIMEOUT + self.client.allowance();
        let Ok(RpcResponse::ReadPoint(Some(point))) = connection.call(&RpcRequest::ReadPoint, time_limit).await else {
            return None;
        };
        sleep(time_limit).await;
        let status = connection.call(&RpcRequest::Status, time_limit).await;
        matches!(status, Ok(RpcResponse::Status(status)) if status.applied_index >= point).then_some(connection)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn every_order_of_voters_is_equally_common() {
        let mut orders = BTreeMap::<_, u32>::new();
        for machine in 0..6_000 {
            let mut addresses = ["n1:7", "n2:7", "n3:7"].map(String::from);
            rank(&MachineName::new(format!("m{machine}")).unwrap(), &mut addresses);
            *orders.entry(addresses).or_default() += 1;
        }
        assert!(orders.values().all(|count| (850..1_150).contains(count)), "{orders:?}");
    }
}
