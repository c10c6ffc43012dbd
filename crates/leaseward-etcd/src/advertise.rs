//! Keeps this node's client URL in the cluster's state, from which every node builds the member list.

use std::net::SocketAddr;
use std::time::Duration;

use leaseward_raft::Replica;
use leaseward_raft::net::transport::Transport;
use leaseward_state::Command;
use leaseward_state::kv::KvCommand;
use leaseward_state::propose::Propose;
use tokio::time::sleep;

/// How often a node retries, and checks whether its cluster has moved to TLS.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Where and how clients reach this node.
#[derive(Debug, Clone)]
pub struct Endpoint {
    /// The listener's address.
    pub listen: SocketAddr,
    /// Replaces the client URL that follows from it.
    pub advertise: Option<String>,
    /// Whether clients may use TLS 1.2.
    pub allows_tls12: bool,
}

impl Endpoint {
    /// Returns the hosts that the node's certificate must cover for this port, in addition to the node's own.
    #[must_use]
    pub fn hosts(&self) -> Vec<String> {
        let url = self.advertise.as_deref().and_then(|url| url.parse::<hyper::Uri>().ok());
        let advertised = url.and_then(|url| Some(url.host()?.trim_matches(['[', ']']).to_owned()));
        let listening = Some(self.listen.ip()).filter(|ip| !ip.is_unspecified());
        advertised.into_iter().chain(listening.map(|ip| ip.to_string())).collect()
    }

    /// Returns `None` while a node that listens on all addresses has not joined.
    pub(crate) fn url(&self, replica: &Replica) -> Option<String> {
        if self.advertise.is_some() {
            return self.advertise.clone();
        }
        let address = if self.listen.ip().is_unspecified() {
            let own = replica.status().membership.nodes.remove(&replica.node())?;
            format!("{}:{}", own.peer_address.rsplit_once(':')?.0, self.listen.port())
        } else {
            self.listen.to_string()
        };
        let scheme = if accepts_plaintext(replica, self.listen.ip().is_loopback()) { "http" } else { "https" };
        Some(format!("{scheme}://{address}"))
    }

    pub(crate) async fn keep_recorded(&self, replica: &Replica) {
        let mut recorded = None;
        loop {
            let url = self.url(replica);
            if url != recorded && record(replica, url.clone()).await {
                recorded = url;
            }
            sleep(RECHECK_INTERVAL).await;
        }
    }
}

pub(crate) fn accepts_plaintext(replica: &Replica, is_loopback: bool) -> bool {
    (is_loopback || replica.transport() == Transport::PlainAnywhere) && !replica.requires_tls()
}

/// Removes the client URL that an earlier run of this node has left, if any.
pub async fn withdraw_client_url(replica: Replica) {
    while !record(&replica, None).await {
        sleep(RECHECK_INTERVAL).await;
    }
}

/// Returns whether the state now has this URL.
async fn record(replica: &Replica, url: Option<String>) -> bool {
    let (node, Ok(now)) = (replica.node(), replica.read().await) else { return false };
    if now.state.kv().client_url(node) == url.as_deref() {
        return true;
    }
    let command = Command::from(KvCommand::SetClientUrl { node, url });
    replica.propose(command.into()).await.is_ok_and(|done| done.reply.kv_number().is_ok())
}
