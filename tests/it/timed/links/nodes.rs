//! Three nodes in one process, each behind a relay that identifies the sender.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use leaseward_raft::{Replica, Settings, Start, StartOptions, Timing};
use leaseward_state::propose::Propose as _;
use leaseward_tests::relay::{Link, Relay, Source};
use leaseward_tests::{WAIT_MAX, eventually, free_port};
use tempfile::TempDir;

pub(super) fn local() -> SocketAddr {
    SocketAddr::from((Ipv4Addr::LOCALHOST, free_port()))
}

/// The nodes, and the relay in front of each.
pub(super) struct Nodes {
    pub(super) dir: TempDir,
    pub(super) listen: Vec<SocketAddr>,
    pub(super) advertised: Vec<SocketAddr>,
    pub(super) relays: Vec<Relay>,
    pub(super) nodes: Vec<Option<Replica>>,
    pub(super) timing: Timing,
}

impl Nodes {
    pub(super) async fn start() -> Self {
        Self::timed(Timing::default()).await
    }

    pub(super) async fn timed(timing: Timing) -> Self {
        let dir = TempDir::new().expect("a directory");
        let listen: Vec<_> = (0..3).map(|_| local()).collect();
        let advertised: Vec<_> = (0..3).map(|_| local()).collect();
        let mut relays = Vec::new();
        for i in 0..3 {
            relays.push(Relay::start(advertised[i], listen[i]).await);
        }
        let mut nodes = Self { dir, listen, advertised, relays, nodes: vec![None; 3], timing };
        for i in 0..3 {
            nodes.start_node(i).await;
        }
        // Every node must know it. One that knows only the previous step needs the first node, which may be cut off
        // next.
        let sees_all_voters =
            |node: &Replica| matches!(&node.status().membership.voters[..], [voters] if voters.len() == 3);
        eventually("all vote, and know it", async || nodes.nodes.iter().flatten().all(sees_all_voters)).await;
        nodes
    }

    pub(super) fn settings(&self, i: usize) -> Settings {
        Settings {
            advertise: self.advertised[i].to_string(),
            timing: self.timing,
            segment_bytes: 256 << 10,
            snapshot_after_bytes: 512 << 10,
            log_bytes_kept: 64 << 10,
            free_bytes_min: 0,
            propose_within: WAIT_MAX,
            fatal: Arc::new(|reason| panic!("{reason}")),
            ..Settings::new(format!("n{i}"), self.dir.path().join(format!("n{i}")), self.listen[i])
        }
    }

    pub(super) async fn start_node(&mut self, i: usize) {
        let join = || Start::Join { addresses: vec![self.advertised[0].to_string()], replace: false };
        let start = if i == 0 { Start::Bootstrap } else { join() };
        self.nodes[i] =
            Some(Replica::start(self.settings(i), start, StartOptions::default()).await.expect("it starts"));
    }

    pub(super) async fn stop_node(&mut self, i: usize) {
        self.nodes[i].take().expect("it runs").stop().await;
    }

    pub(super) fn node(&self, i: usize) -> &Replica {
        self.nodes[i].as_ref().expect("it runs")
    }

    pub(super) fn source(&self, i: usize) -> Source {
        Source::Node(self.node(i).node())
    }

    /// Returns the one that leads, not counting `except`.
    pub(super) async fn leader(&self, except: Option<usize>) -> usize {
        let is_leader =
            |i: &usize| Some(*i) != except && self.nodes[*i].as_ref().is_some_and(|n| n.leading().is_some());
        eventually("one leads", async || (0..3).any(|i| is_leader(&i))).await;
        (0..3).find(is_leader).expect("one leads")
    }

    /// Sets the state of the connections that one node opens to another.
    pub(super) fn link(&self, from: usize, to: usize, link: Link) {
        self.relays[to].set(self.source(from), link);
    }

    pub(super) fn both(&self, first: usize, other: usize, link: Link) {
        self.link(first, other, link);
        self.link(other, first, link);
    }
}
