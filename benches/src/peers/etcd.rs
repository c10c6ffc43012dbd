//! etcd in the comparison, and the gRPC client that is used against both etcd and Leaseward.
//!
//! An acquire is one transaction that puts a key under the client's etcd lease if the key does not exist.

use std::net::SocketAddr;

use leaseward_tests::etcd::{Client as Grpc, Etcd, Stream, pb};

use super::system::{Client, NODES, OUTSTANDING, System};
use crate::holder::{Holder, Result, TTL};

const TTL_SECONDS: i64 = TTL.as_secs() as i64;

pub(super) struct Members(Etcd);

impl Members {
    async fn status(&self, node: usize) -> Result<pb::StatusResponse> {
        Ok(Grpc::connect(self.address(node)).await?.status().await?)
    }
}

impl System for Members {
    type Client = Session;

    fn missing() -> Option<&'static str> {
        (!Etcd::is_installed()).then_some("etcd-server")
    }

    async fn start() -> Result<Self> {
        Ok(Self(Etcd::start(NODES).await))
    }

    fn address(&self, node: usize) -> SocketAddr {
        self.0.address(node)
    }

    fn pid(&self, node: usize) -> u32 {
        self.0.processes.pid(node)
    }

    async fn version(&self) -> Result<String> {
        Ok(self.status(0).await?.version)
    }

    async fn is_leader(&self, node: usize) -> Result<bool> {
        let status = self.status(node).await?;
        Ok(status.header.is_some_and(|header| header.member_id == status.leader))
    }

    fn kill(&mut self, node: usize) {
        self.0.processes.kill(node);
    }

    async fn restart(&mut self, node: usize) -> Result<()> {
        Ok(self.0.processes.restart(node)?)
    }

    fn print_logs(&self) {
        self.0.processes.print_logs();
    }
}

/// A connection with an etcd lease, which corresponds to a Leaseward session.
pub(super) struct Session {
    client: Grpc,
    lease: i64,
}

impl Holder for Session {
    async fn connect(address: SocketAddr) -> Result<Self> {
        let client = Grpc::connect(address).await?;
        let lease = client.grant(TTL_SECONDS).await?.id;
        Ok(Self { client, lease })
    }

    async fn acquire(&mut self, name: &str) -> Result<bool> {
        let absent = pb::Compare {
            target: pb::Compare::CREATE,
            key: name.into(),
            create_revision: Some(0),
            ..Default::default()
        };
        let put = pb::PutRequest { key: name.into(), value: "bench".into(), lease: self.lease, ..Default::default() };
        let success = vec![pb::RequestOp { request_put: Some(put), ..Default::default() }];
        Ok(self.client.txn(&pb::TxnRequest { compare: vec![absent], success, failure: Vec::new() }).await?.succeeded)
    }

    async fn close(self) -> Result<()> {
        self.client.call::<_, ()>("Lease/LeaseRevoke", &pb::LeaseRevokeRequest { id: self.lease }).await?;
        Ok(())
    }
}

impl Client for Session {
    const IS_GRPC: bool = true;

    type Renewer = (Stream<pb::LeaseKeepAliveRequest, pb::LeaseKeepAliveResponse>, Vec<i64>);

    async fn renewer(address: SocketAddr) -> Result<Self::Renewer> {
        let (client, mut leases) = (Grpc::connect(address).await?, Vec::new());
        for _ in 0..OUTSTANDING {
            leases.push(client.grant(TTL_SECONDS).await?.id);
        }
        Ok((client.stream("Lease/LeaseKeepAlive").await?, leases))
    }

    async fn renew((stream, leases): &mut Self::Renewer) -> Result<()> {
        leases.iter().try_for_each(|&id| stream.send(&pb::LeaseKeepAliveRequest { id }))?;
        for _ in 0..OUTSTANDING {
            let ttl = stream.next().await?.ttl;
            if ttl != TTL_SECONDS {
                return Err(format!("a renewal returned a TTL of {ttl} s").into());
            }
        }
        Ok(())
    }

    async fn write(address: SocketAddr) -> Result<()> {
        let client = Grpc::connect(address).await?;
        client.put("probe", "bench").await?;
        Ok(())
    }
}
