//! A cluster of Debian's etcd on loopback, with default settings.

use std::net::SocketAddr;
use std::process::{Command, Stdio};
use std::time::Duration;

use tokio::time::timeout;

use super::grpc::Client;
use crate::processes::Processes;
use crate::{eventually, local};

/// The members of an etcd cluster, which are killed when it is dropped.
#[derive(Debug)]
pub struct Etcd {
    /// One process for each member.
    pub processes: Processes,
    clients: Vec<SocketAddr>,
}

impl Etcd {
    /// Returns whether the Debian package `etcd-server` is installed.
    #[must_use]
    pub fn is_installed() -> bool {
        Command::new("etcd").arg("--version").stdout(Stdio::null()).status().is_ok()
    }

    /// Starts an empty cluster, and waits until every member serves reads.
    ///
    /// # Panics
    /// If etcd does not start.
    pub async fn start(members: usize) -> Self {
        let (clients, peers): (Vec<_>, Vec<_>) = (0..members).map(|_| (local(), local())).unzip();
        let cluster: Vec<_> = peers.iter().enumerate().map(|(node, peer)| format!("n{node}=http://{peer}")).collect();
        let processes = Processes::start(members, |node, data| {
            let (client, peer) = (format!("http://{}", clients[node]), format!("http://{}", peers[node]));
            let mut command = Command::new("etcd");
            command.args(["--name", &format!("n{node}"), "--initial-cluster", &cluster.join(",")]);
            command.args(["--listen-client-urls", &client, "--advertise-client-urls", &client]);
            command.args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer]);
            command.args(["--logger", "zap", "--log-level", "error", "--data-dir"]).arg(data.join("etcd"));
            Ok(command)
        });
        let processes = processes.expect("etcd starts");
        for &address in &clients {
            eventually("etcd serves reads", move || serves_reads(address)).await;
        }
        Self { processes, clients }
    }

    /// Returns the address at which a member serves gRPC and JSON.
    #[must_use]
    pub fn address(&self, member: usize) -> SocketAddr {
        self.clients[member]
    }
}

async fn serves_reads(address: SocketAddr) -> bool {
    let read = async { Client::connect(address).await?.get("ready").await };
    matches!(timeout(Duration::from_secs(2), read).await, Ok(Ok(_)))
}
