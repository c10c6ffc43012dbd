//! etcd in the comparison, with default settings, over gRPC. The field numbers are those of `etcdserverpb/rpc.proto`.
//!
//! An acquire is one transaction that puts a key under the client's etcd lease if the key does not exist.

use std::net::SocketAddr;
use std::process::Command;

use super::grpc::{Channel, Message};
use super::processes::{Processes, addresses};
use super::system::{Client, NODES, OUTSTANDING, System};
use crate::holder::{Holder, Result, TTL};
use crate::sync::is_installed;

pub(super) struct Etcd {
    processes: Processes,
    clients: [SocketAddr; NODES],
}

impl Etcd {
    async fn status(&self, node: usize) -> Result<Message> {
        Channel::connect(self.clients[node]).await?.call("/etcdserverpb.Maintenance/Status", &Message::default()).await
    }
}

impl System for Etcd {
    type Client = Session;

    fn missing() -> Option<&'static str> {
        (!is_installed("etcd")).then_some("etcd-server")
    }

    async fn start() -> Result<Self> {
        let (clients, peers) = (addresses(), addresses());
        let members: Vec<_> = peers.iter().enumerate().map(|(node, peer)| format!("n{node}=http://{peer}")).collect();
        let processes = Processes::start(|node, data| {
            let (client, peer) = (format!("http://{}", clients[node]), format!("http://{}", peers[node]));
            let mut command = Command::new("etcd");
            command.args(["--name", &format!("n{node}"), "--initial-cluster", &members.join(",")]);
            command.args(["--listen-client-urls", &client, "--advertise-client-urls", &client]);
            command.args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer]);
            command.args(["--logger", "zap", "--log-level", "error", "--data-dir"]).arg(data.join("etcd"));
            Ok(command)
        })?;
        Ok(Self { processes, clients })
    }

    fn address(&self, node: usize) -> SocketAddr {
        self.clients[node]
    }

    async fn version(&self) -> Result<String> {
        Ok(String::from_utf8(self.status(0).await?.bytes(2))?)
    }

    async fn is_leader(&self, node: usize) -> Result<bool> {
        let status = self.status(node).await?;
        let (member, leader) = (Message(status.bytes(1)).number(2), status.number(4));
        Ok(member == leader)
    }

    fn kill(&mut self, node: usize) {
        self.processes.kill(node);
    }

    async fn restart(&mut self, node: usize) -> Result<()> {
        Ok(self.processes.restart(node)?)
    }

    fn print_logs(&self) {
        self.processes.print_logs();
    }
}

/// A connection with an etcd lease, which corresponds to a Leaseward session.
pub(super) struct Session {
    channel: Channel,
    lease: u64,
}

impl Holder for Session {
    async fn connect(address: SocketAddr) -> Result<Self> {
        let mut channel = Channel::connect(address).await?;
        Ok(Self { lease: grant(&mut channel).await?, channel })
    }

    async fn acquire(&mut self, name: &str) -> Result<bool> {
        // Compare { target: CREATE, key, create_revision: 0 }
        let absent = Message::default().with_number(2, 1).with_bytes(3, name.as_bytes()).with_number(5, 0);
        // PutRequest { key, value, lease }
        let put = Message::default().with_bytes(1, name.as_bytes()).with_bytes(2, b"bench").with_number(3, self.lease);
        // TxnRequest { compare, success: RequestOp { request_put } }
        let operation = Message::default().with_bytes(2, &put.0);
        let transaction = Message::default().with_bytes(1, &absent.0).with_bytes(2, &operation.0);
        let succeeded = self.channel.call("/etcdserverpb.KV/Txn", &transaction).await?.number(2);
        Ok(succeeded == 1)
    }

    async fn close(mut self) -> Result<()> {
        let request = Message::default().with_number(1, self.lease);
        self.channel.call("/etcdserverpb.Lease/LeaseRevoke", &request).await.map(drop)
    }
}

impl Client for Session {
    type Renewer = (Channel, Vec<u8>);

    async fn renewer(address: SocketAddr) -> Result<Self::Renewer> {
        let (mut channel, mut requests) = (Channel::connect(address).await?, Vec::new());
        for _ in 0..OUTSTANDING {
            let lease = grant(&mut channel).await?;
            requests.extend(Message::default().with_number(1, lease).framed());
        }
        channel.open("/etcdserverpb.Lease/LeaseKeepAlive");
        Ok((channel, requests))
    }

    async fn renew((channel, requests): &mut Self::Renewer) -> Result<()> {
        channel.send(requests);
        for _ in 0..OUTSTANDING {
            let ttl = channel.receive().await?.number(3);
            if ttl != TTL.as_secs() {
                return Err(format!("a renewal returned a TTL of {ttl} s").into());
            }
        }
        Ok(())
    }
}

/// Creates an etcd lease and returns its ID.
async fn grant(channel: &mut Channel) -> Result<u64> {
    let request = Message::default().with_number(1, TTL.as_secs());
    Ok(channel.call("/etcdserverpb.Lease/LeaseGrant", &request).await?.number(2))
}
