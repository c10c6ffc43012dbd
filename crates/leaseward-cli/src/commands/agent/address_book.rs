//! Persists the last known node addresses, because the nodes in `cluster.join` may have been replaced.
//!
//! Invariants: configured addresses are tried first, and changing `cluster.join` discards the saved addresses.

use std::path::{Path, PathBuf};

use leaseward::client::Client;
use leaseward::client::balance::Balancer;
use tracing::{debug, warn};

/// A file in the agent's directory: `cluster.join` in its first line, then an address in each.
pub(super) struct AddressBook {
    path: PathBuf,
    join: String,
    nodes: Vec<String>,
}

impl AddressBook {
    /// Returns what is known under this `cluster.join`.
    pub(super) fn open(data: &Path, join: &[String]) -> Self {
        let (path, join) = (data.join("nodes"), join.join(","));
        let text = std::fs::read_to_string(&path).unwrap_or_default();
        // Whoever has a machine forget its cluster means another one.
        let has_cluster = data.join("cluster").exists();
        let nodes =
            text.split_once('\n').filter(|(known, _)| has_cluster && *known == join).map_or("", |(_, nodes)| nodes);
        Self { path, join, nodes: nodes.lines().map(str::to_owned).collect() }
    }

    /// Returns these addresses, and the others that are known after them.
    pub(super) fn after(&self, first: &[String]) -> Vec<String> {
        first.iter().chain(self.nodes.iter().filter(|node| !first.contains(node))).cloned().collect()
    }

    /// Keeps the client and the file up to date, until it is dropped.
    pub(super) async fn keep(mut self, client: Client, mut balancer: Balancer) {
        let mut was_heard = true;
        loop {
            let learned = balancer.learn().await;
            match &learned {
                // One that has yet to join knows none.
                Ok(nodes) if !nodes.is_empty() && *nodes != self.nodes => self.write(nodes).await,
                Err(error) if was_heard => {
                    warn!(tried = ?client.addresses(), %error, "cannot reach any cluster node; retrying");
                }
                _ => {}
            }
            was_heard = learned.is_ok();
            balancer.rebalance().await;
        }
    }

    async fn write(&mut self, nodes: &[String]) {
        let (path, text) = (self.path.clone(), format!("{}\n{}\n", self.join, nodes.join("\n")));
        let write = move || {
            let next = path.with_extension("tmp");
            std::fs::write(&next, text)?;
            std::fs::File::open(&next)?.sync_all()?;
            std::fs::rename(next, path)
        };
        match tokio::task::spawn_blocking(write).await {
            Ok(Ok(())) => self.nodes = nodes.to_vec(),
            failed => debug!(path = %self.path.display(), ?failed, "cannot save the node addresses"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_machine_that_is_sent_elsewhere_knows_nobody_of_before() {
        let data = tempfile::tempdir().unwrap();
        let known = |join: &str| AddressBook::open(data.path(), &[join.to_owned()]).after(&[join.to_owned()]);
        std::fs::write(data.path().join("nodes"), "a:1\nb:1\na:1\n").unwrap();
        assert_eq!(known("a:1"), ["a:1"], "it has forgotten its cluster");
        std::fs::write(data.path().join("cluster"), "").unwrap();
        assert_eq!(known("a:1"), ["a:1", "b:1"]);
        assert_eq!(known("c:1"), ["c:1"]);
    }
}
