//! Persists the last known node addresses, because the nodes in `cluster.join` may have been replaced.
//!
//! Invariants: configured addresses are tried first, and changing `cluster.join` discards the saved addresses.

use std::path::{Path, PathBuf};

use leaseward_os::{Durability, Replacement, spawn_blocking};
use leaseward_state::MachineName;
use tracing::{debug, warn};

use super::own_node::OwnNode;
use crate::client::Client;
use crate::client::balance::{Balancer, rank};

/// A file in the agent's directory. Its first line is `cluster.join`, and each further line is an address.
pub struct AddressBook {
    path: PathBuf,
    join: Vec<String>,
    nodes: Vec<String>,
}

impl AddressBook {
    /// Loads the addresses that were saved under this `cluster.join`.
    #[must_use]
    pub fn open(data: &Path, join: &[String]) -> Self {
        let (path, join) = (data.join("nodes"), join.to_vec());
        let text = std::fs::read_to_string(&path).unwrap_or_default();
        // An operator deletes the cluster ID to join another cluster, so the saved addresses no longer apply.
        let has_cluster = data.join("cluster").exists();
        let nodes = text
            .split_once('\n')
            .filter(|(addresses_of, _)| has_cluster && *addresses_of == join.join(","))
            .map_or("", |(_, nodes)| nodes);
        Self { path, join, nodes: nodes.lines().map(str::to_owned).collect() }
    }

    /// Returns the configured addresses and then the saved ones, each in this machine's order of preference.
    #[must_use]
    pub fn addresses(&self, machine: &MachineName) -> Vec<String> {
        let mut saved: Vec<_> = self.nodes.iter().filter(|node| !self.join.contains(node)).cloned().collect();
        let mut configured = self.join.clone();
        rank(machine, &mut configured);
        rank(machine, &mut saved);
        [configured, saved].concat()
    }

    /// Keeps the client and the file up to date, until it is dropped.
    pub async fn keep(mut self, client: Client, mut balancer: Balancer, own_node: OwnNode) {
        let mut failures = 0_u32;
        loop {
            let learned = balancer.learn().await;
            match &learned {
                // A node that has not joined yet returns an empty list.
                Ok(nodes) if !nodes.is_empty() && *nodes != self.nodes => self.write(nodes).await,
                // The first attempt may come before this machine's own voter has opened.
                Err(error) if failures == 1 => {
                    warn!(tried = ?client.addresses(), %error, "cannot reach any cluster node; retrying");
                }
                _ => {}
            }
            failures = if learned.is_ok() { 0 } else { failures.saturating_add(1) };
            tokio::select! {
                () = balancer.rebalance() => {}
                // The agent needs the other nodes as soon as its own voter fails.
                () = own_node.members_changed() => {}
            }
        }
    }

    async fn write(&mut self, nodes: &[String]) {
        let (path, text) = (self.path.clone(), format!("{}\n{}\n", self.join.join(","), nodes.join("\n")));
        let write = move || Replacement::new(&path, Durability::Atomic).write(text.as_bytes());
        match spawn_blocking(write).await {
            Ok(Ok(())) => self.nodes = nodes.to_vec(),
            failed => debug!(path = %self.path.display(), ?failed, "cannot save the node addresses"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn saved_addresses_are_dropped_for_another_cluster() {
        let data = tempfile::tempdir().unwrap();
        let addresses_of =
            |join: &str| AddressBook::open(data.path(), &[join.to_owned()]).addresses(&MachineName::new("m1").unwrap());
        std::fs::write(data.path().join("nodes"), "a:1\nb:1\na:1\n").unwrap();
        assert_eq!(addresses_of("a:1"), ["a:1"], "the cluster ID was removed");
        std::fs::write(data.path().join("cluster"), "").unwrap();
        assert_eq!(addresses_of("a:1"), ["a:1", "b:1"]);
        assert_eq!(addresses_of("c:1"), ["c:1"]);
    }
}
