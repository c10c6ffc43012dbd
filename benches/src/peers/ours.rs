//! Leaseward in the comparison, with default timing, through the library, HTTP or the etcd API.

use std::marker::PhantomData;
use std::net::SocketAddr;

use leaseward::Cluster;
use leaseward::types::{Command, Reply, Revision, SessionId};
use leaseward_http::model;
use leaseward_raft::net::wire::{Renewal, Renewed};
use leaseward_tests::{Lab, Plan, WAIT_MAX};

use super::etcd::Session;
use super::system::{Client, OUTSTANDING, System};
use crate::holder::{Holder, Http, Library, Result, TTL};
use crate::leases::quiet_plan;

/// One of Leaseward's client interfaces.
pub(super) trait Api: Client {
    const ADDRESS: fn(&Lab, usize) -> SocketAddr;
}

impl Api for Library {
    const ADDRESS: fn(&Lab, usize) -> SocketAddr = Lab::peer;
}

impl Api for Http {
    const ADDRESS: fn(&Lab, usize) -> SocketAddr = Lab::api;
}

impl Api for Session {
    const ADDRESS: fn(&Lab, usize) -> SocketAddr = Lab::etcd;
}

pub(super) struct Voters<A> {
    lab: Lab,
    api: PhantomData<A>,
}

impl<A: Api> System for Voters<A> {
    type Client = A;

    async fn start() -> Result<Self> {
        Ok(Self { lab: Lab::start(Plan { etcd: A::IS_GRPC, ..quiet_plan() }).await, api: PhantomData })
    }

    fn address(&self, node: usize) -> SocketAddr {
        A::ADDRESS(&self.lab, node)
    }

    fn pid(&self, node: usize) -> u32 {
        self.lab.voter_pid(node)
    }

    async fn version(&self) -> Result<String> {
        Ok(self.lab.works(&["--version"]).trim().to_owned())
    }

    async fn is_leader(&self, node: usize) -> Result<bool> {
        Ok(self.lab.leader().await == node)
    }

    fn kill(&mut self, node: usize) {
        self.lab.kill_voter(node);
    }

    async fn restart(&mut self, node: usize) -> Result<()> {
        self.lab.start_voter(node);
        self.lab.until("the cluster is healthy", async |lab| Some(lab.status().await?["health"] == "ok"), true).await;
        Ok(())
    }

    fn print_logs(&self) {
        self.lab.print_logs();
    }
}

impl Client for Library {
    type Renewer = (Cluster, Vec<Renewal>);

    async fn renewer(address: SocketAddr) -> Result<Self::Renewer> {
        let (cluster, mut renewals) = (Cluster::connect(&address.to_string()).await?, Vec::new());
        for _ in 0..OUTSTANDING {
            let session = open_session(&cluster).await?;
            renewals.push(Renewal { session, known: Revision(session.0) });
        }
        Ok((cluster, renewals))
    }

    async fn renew((cluster, renewals): &mut Self::Renewer) -> Result<()> {
        let results = cluster.client().renew(renewals.clone(), WAIT_MAX).await?.ok_or("no confirmed leader")?;
        all_renewed(results.iter().filter(|result| matches!(result, Renewed::Alive { .. })).count())
    }

    async fn write(address: SocketAddr) -> Result<()> {
        let cluster = Cluster::connect(&address.to_string()).await?;
        open_session(&cluster).await.map(drop)
    }
}

impl Client for Http {
    type Renewer = (Self, model::Renew);

    async fn renewer(address: SocketAddr) -> Result<Self::Renewer> {
        let (http, mut sessions) = (Self::connect(address).await?, Vec::new());
        for _ in 0..OUTSTANDING {
            let session = http.open_session().await?;
            sessions.push(model::RenewOne { session: session.id, known: session.leases_revision });
        }
        Ok((http, model::Renew { sessions }))
    }

    async fn renew((http, body): &mut Self::Renewer) -> Result<()> {
        let response = http.client.post(format!("{}/leases:renew", http.base)).json(body).send().await?;
        let results: model::Renewed = response.error_for_status()?.json().await?;
        all_renewed(results.sessions.iter().filter(|result| result.alive).count())
    }
}

async fn open_session(cluster: &Cluster) -> Result<SessionId> {
    match cluster.client().write(Command::OpenSession { name: "bench".into(), ttl_ms: TTL.as_millis() as u64 }).await? {
        Reply::Session(session) => Ok(session),
        other => Err(format!("cannot open a session: {other:?}").into()),
    }
}

fn all_renewed(count: usize) -> Result<()> {
    if count == OUTSTANDING { Ok(()) } else { Err(format!("{count} of {OUTSTANDING} sessions were renewed").into()) }
}
