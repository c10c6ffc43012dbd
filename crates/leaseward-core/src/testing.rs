//! A cluster inside a test's process, with crashes, restarts and partitions. It needs no privileges.
//!
//! Give each instance of your program the handle of one node, then break that node:
//!
//! ```
//! use std::time::Duration;
//!
//! use leaseward::testing::TestCluster;
//!
//! # #[tokio::main] async fn main() -> leaseward::Result<()> {
//! let cluster = TestCluster::start(3).await?;
//! let first = cluster.node(0).lease("job")?.ttl(Duration::from_secs(2)).acquire().await?;
//!
//! cluster.isolate(0);
//! let second = cluster.node(1).lease("job")?.acquire().await?;
//! assert!(first.check().is_err(), "the old holder knows before the new one starts");
//! assert!(second.token() > first.token());
//! # Ok(()) }
//! ```
//!
//! The nodes use real files, loopback sockets and clocks, so do not pause Tokio's time.

mod network;

use std::net::{Ipv4Addr, TcpListener};
use std::sync::Arc;
use std::time::Duration;

use leaseward_raft::StartOptions;
use leaseward_state::Code;
use tempfile::TempDir;
use tokio::time::{sleep, timeout};

use self::network::{Host, Network};
use crate::cluster::Cluster;
use crate::error::{Error, Result};
use crate::voter::embedded::EmbeddedNode;

/// How long a test cluster may take to form or to elect a leader, on a busy machine.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(60);

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The most voters that a cluster chooses by default.
const NODES_MAX: usize = 5;

/// A cluster of embedded nodes, numbered from 0 and named `n0`, `n1` and so on. Methods panic on any other number.
///
/// Dropping it kills the nodes, blocks until they have stopped, and removes their directories.
pub struct TestCluster {
    nodes: Vec<(Cluster, Arc<EmbeddedNode>)>,
    /// They stay bound while a node is down, so that no parallel test gets its port.
    listeners: Vec<Arc<TcpListener>>,
    network: Network,
    dir: TempDir,
}

fn setup_error(error: std::io::Error) -> Error {
    Error::Start { code: Code::Io.into(), why: format!("cannot set up the test cluster: {error}") }
}

impl TestCluster {
    /// Starts 1, 3 or 5 nodes with [short timeouts](crate::Builder::fast), and waits until all of them vote.
    ///
    /// # Errors
    /// [`Error::Start`] for another size, or if a node cannot start; [`Error::Unavailable`] after 60 s.
    pub async fn start(size: usize) -> Result<Self> {
        if size.is_multiple_of(2) || size > NODES_MAX {
            let why = format!("a test cluster has 1, 3 or 5 nodes, not {size}");
            return Err(Error::Start { code: Code::BadValue.into(), why });
        }
        let dir = tempfile::Builder::new().prefix("leaseward-test-").tempdir().map_err(setup_error)?;
        let mut cluster = Self { nodes: Vec::new(), listeners: Vec::new(), network: Network::default(), dir };
        let formed = timeout(SETTLE_TIMEOUT, cluster.form(size)).await;
        formed.map_err(|_| Error::Unavailable("timed out forming the test cluster".into()))??;
        Ok(cluster)
    }

    async fn form(&mut self, size: usize) -> Result<()> {
        for node in 0..size {
            let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).map_err(setup_error)?;
            let address = listener.local_addr().map_err(setup_error)?.to_string();
            self.listeners.push(Arc::new(listener));
            self.network.send_modify(|hosts| hosts.push(Host { address, is_up: true, side: 0 }));
            let started = self.launch(node).await?;
            self.nodes.push(started);
        }
        for (_, node) in &self.nodes {
            loop {
                let published = node.running()?.replica().published();
                if matches!(&published.borrow().applied.membership.membership.voters[..], [all] if all.len() == size) {
                    break;
                }
                sleep(POLL_INTERVAL).await;
            }
        }
        Ok(())
    }

    async fn launch(&self, node: usize) -> Result<(Cluster, Arc<EmbeddedNode>)> {
        let (name, listener) = (format!("n{node}"), &self.listeners[node]);
        let mut peers = self.peers();
        peers.remove(node);
        let options = StartOptions {
            listener: Some(Arc::clone(listener)),
            connector: Some(network::connector(&self.network, node)),
            ..StartOptions::default()
        };
        let builder = Cluster::builder().data_dir(self.dir.path().join(&name)).node(name).peers(peers).fast();
        builder.listen(listener.local_addr().map_err(setup_error)?).launch(options).await
    }

    fn peers(&self) -> Vec<String> {
        self.network.borrow().iter().map(|host| host.address.clone()).collect()
    }

    /// Returns the handle of a node. It shares the node's crashes and partitions.
    #[must_use]
    pub fn node(&self, node: usize) -> Cluster {
        self.nodes[node].0.clone()
    }

    /// Returns the peer addresses, for [`Cluster::connect`]. Such a remote handle reaches every side of a partition.
    #[must_use]
    pub fn addresses(&self) -> String {
        self.peers().join(",")
    }

    /// Returns the temporary directory that holds the nodes' data directories.
    #[must_use]
    pub fn dir(&self) -> &std::path::Path {
        self.dir.path()
    }

    /// Waits until a node leads with a quorum, and returns its number. Cancel safe.
    ///
    /// # Errors
    /// [`Error::Unavailable`] at once if no majority of the nodes runs and is connected, and otherwise after 60 s.
    pub async fn leader(&self) -> Result<usize> {
        let find = async {
            loop {
                let majority = self.majority();
                if majority.is_empty() {
                    return Err(Error::Unavailable("no majority of the test cluster runs and is connected".into()));
                }
                for node in majority {
                    let Ok(voter) = self.nodes[node].1.running() else { continue };
                    let leads = || voter.replica().leadership().is_some_and(|leadership| leadership.borrow().is_some());
                    if leads() && voter.replica().read().await.is_ok() && leads() {
                        return Ok(node);
                    }
                }
                sleep(POLL_INTERVAL).await;
            }
        };
        timeout(SETTLE_TIMEOUT, find).await.map_err(|_| Error::Unavailable("the test cluster has no leader".into()))?
    }

    /// Returns the running nodes that reach a majority.
    fn majority(&self) -> Vec<usize> {
        let hosts = self.network.borrow();
        let running = || (0..hosts.len()).filter(|node| self.nodes[*node].1.running().is_ok());
        let reached = |node: usize| running().filter(|other| hosts[*other].side == hosts[node].side).count();
        running().filter(|node| reached(*node) * 2 > hosts.len()).collect()
    }

    /// Crashes a node together with its handle. Nothing is released or handed over, so other nodes get its leases only
    /// after their TTL.
    ///
    /// The handle's leases are lost at once, its singletons are stopped, and its requests fail with `LW0630`. The
    /// node's port stays reserved, so other clients see a silent node, as after a power loss.
    pub async fn kill(&self, node: usize) {
        self.crash(node);
        self.nodes[node].1.join().await;
    }

    fn crash(&self, node: usize) {
        let (handle, embedded) = &self.nodes[node];
        // In this order, because a node whose client closes would hand over its leadership.
        embedded.kill();
        handle.client().close();
        self.network.send_modify(|hosts| hosts[node].is_up = false);
    }

    /// Starts a node again with its data and its address, after killing it if it runs. Returns its new handle; the old
    /// one stays closed. It does not wait for a quorum, and a partition stays in place.
    ///
    /// # Errors
    /// As [`Builder::start`](crate::Builder::start).
    pub async fn restart(&mut self, node: usize) -> Result<Cluster> {
        self.kill(node).await;
        self.nodes[node] = self.launch(node).await?;
        self.network.send_modify(|hosts| hosts[node].is_up = true);
        Ok(self.node(node))
    }

    /// Cuts these nodes and their handles off from all others, in both directions. They still reach each other.
    /// Earlier partitions among the other nodes stay in place.
    pub fn partition(&self, nodes: &[usize]) {
        self.network.send_modify(|hosts| {
            let side = hosts.iter().map(|host| host.side + 1).max().unwrap_or_default();
            nodes.iter().for_each(|node| hosts[*node].side = side);
        });
    }

    /// Cuts one node and its handle off from all others.
    pub fn isolate(&self, node: usize) {
        self.partition(&[node]);
    }

    /// Ends all partitions.
    pub fn heal(&self) {
        self.network.send_modify(|hosts| hosts.iter_mut().for_each(|host| host.side = 0));
    }
}

impl Drop for TestCluster {
    fn drop(&mut self) {
        (0..self.nodes.len()).for_each(|node| self.crash(node));
        self.nodes.iter().for_each(|(_, node)| node.join_blocking());
    }
}
