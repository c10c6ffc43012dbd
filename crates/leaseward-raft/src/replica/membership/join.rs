//! Joins a node with a new data directory to an existing cluster.

use std::time::Duration;

use leaseward_state::Code;
use tokio::time::{Instant, sleep};
use tracing::{debug, info, warn};

use crate::net::connection::CallError;
use crate::net::connector::Connector;
use crate::net::wire::{Hello, NodeStatus, PROTOCOL, Purpose, RpcRequest, RpcResponse};
use crate::replica::error::StartError;
use crate::replica::local::{EXCHANGE_TIMEOUT, open_all};
use crate::replica::membership::older_peers;
use crate::replica::membership::upgrade::REPORT_TIMEOUT;
use crate::settings::Settings;
use crate::types::NodeId;

/// The cluster that accepted this node, and the ID that it assigned.
pub(crate) struct Joined {
    pub(crate) cluster: u128,
    pub(crate) node: NodeId,
}

/// Nodes that start together fail to join for a moment, which needs no warning.
pub(crate) const WARN_AFTER: Duration = Duration::from_secs(10);

/// Asks the nodes in the order in which they respond, until one accepts this node. There is no timeout: the cluster may be starting too.
/// `cluster` is the one in this node's database, if it has a database.
pub(crate) async fn request_join(
    settings: &Settings,
    connector: &Connector,
    addresses: &[String],
    replace: bool,
    cluster: Option<u128>,
    instance: u128,
) -> Result<Joined, StartError> {
    let info = settings.node_info();
    let hello = Hello { protocol: PROTOCOL, cluster, node: None, instance, purpose: Purpose::Client };
    let request = RpcRequest::Join { info, replace, feature_level: settings.feature_level };
    let (began, mut warned) = (Instant::now(), false);
    info!(?addresses, "joining the cluster");

    loop {
        let (mut quarantined, mut last) = (Vec::new(), String::new());
        let mut attempts = open_all(connector, addresses, &hello);
        while let Some(Ok((address, opened))) = attempts.join_next().await {
            // A peer that does not report its release gets no request, because it may be too old.
            let reported = async {
                let peer = opened?;
                let status = peer.call(&RpcRequest::Status, REPORT_TIMEOUT + peer.path().allowance()).await?;
                Ok::<_, CallError>((peer, status))
            };
            let reported = reported.await;
            if let Ok((_, RpcResponse::Status(status))) = &reported {
                check_releases(settings, connector, &hello, status).await?;
            }
            match async { reported?.0.call(&request, EXCHANGE_TIMEOUT).await }.await {
                Ok(RpcResponse::Joined { cluster, node }) => {
                    info!(node, cluster = format!("{cluster:032x}"), "joined");
                    return Ok(Joined { cluster, node });
                }
                Ok(RpcResponse::Failed { code, why }) | Err(CallError::Refused { code, why }) => {
                    debug!(address, code, why, "join request refused");
                    last = format!("{address}: {code}: {why}");
                    match Code::parse(&code) {
                        // That node is quarantined, but the next one may not be.
                        Some(Code::Quarantined) => quarantined.push(why),
                        Some(Code::WrongCluster) => {
                            let why = format!("the cluster at {address} does not use this node's database and schema");
                            return Err(StartError::Refused { code: Code::BackendMismatch.into(), why });
                        }
                        _ if is_transient(&code) => {}
                        _ => return Err(StartError::Refused { code, why }),
                    }
                }
                Ok(other) => last = format!("{address}: unexpected response to the join request: {other:?}"),
                Err(error) => last = format!("{address}: {error}"),
            }
        }

        if quarantined.len() == addresses.len()
            && let Some(why) = quarantined.pop()
        {
            return Err(StartError::Refused { code: Code::Quarantined.into(), why });
        }
        if !warned && began.elapsed() >= WARN_AFTER {
            warned = true;
            warn!(
                ?addresses,
                why = last,
                "cannot join the cluster; retrying. To form a new cluster of these nodes, {}",
                settings.hosting().pick("set cluster.bootstrap_expect", "use `Builder::bootstrap`")
            );
        }
        sleep(Duration::from_millis(100)).await;
    }
}

/// Refuses a cluster with a node that is too old. A peer of this release has checked the others itself.
async fn check_releases(
    settings: &Settings,
    connector: &Connector,
    hello: &Hello,
    peer: &NodeStatus,
) -> Result<(), StartError> {
    if !settings.needs_previous_level() || peer.feature_level >= settings.feature_level {
        return Ok(());
    }
    older_peers::check_one(peer)?;
    older_peers::check_all(connector, hello, &peer.membership, peer.node).await
}

/// Returns whether a join should be retried: there was no leader, the leader changed, or another membership change was
/// running. If a lost response hid a success, the retry replaces that unused learner of the same name.
fn is_transient(code: &str) -> bool {
    matches!(Code::parse(code), Some(Code::Unavailable | Code::OutcomeUnknown | Code::MembershipBusy))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use leaseward_state::feature::{FEATURE_LEVEL, PREVIOUS_LEVEL};
    use tokio::time::timeout;

    use super::*;
    use crate::net::listener::{self, Serve};
    use crate::net::wire::Welcome;

    /// A cluster that refuses joins with each of these codes in turn, and then accepts.
    #[derive(Default)]
    struct Busy {
        codes: Vec<&'static str>,
        /// It ignores the first request for its status, and then reports an old release.
        is_slow_and_old: bool,
        statuses: AtomicUsize,
        requests: AtomicUsize,
    }

    impl Serve for Busy {
        fn welcome(&self, _: &Hello) -> Welcome {
            Welcome::Welcome { cluster: 7, node: 1, instance: 1 }
        }

        async fn answer(self: Arc<Self>, _: Arc<Hello>, request: RpcRequest) -> RpcResponse {
            if request == RpcRequest::Status {
                if self.is_slow_and_old && self.statuses.fetch_add(1, Ordering::Relaxed) == 0 {
                    return std::future::pending().await;
                }
                let feature_level = if self.is_slow_and_old { PREVIOUS_LEVEL - 1 } else { FEATURE_LEVEL };
                return RpcResponse::Status(Box::new(NodeStatus { feature_level, ..NodeStatus::default() }));
            }
            match self.codes.get(self.requests.fetch_add(1, Ordering::Relaxed)) {
                Some(code) => RpcResponse::Failed { code: (*code).into(), why: "w".into() },
                None => RpcResponse::Joined { cluster: 7, node: 4 },
            }
        }

        fn hears(&self, _: &Hello) -> bool {
            true
        }

        fn gone(&self, _: &Hello) {}
    }

    async fn joins(codes: &[&'static str]) -> Result<Joined, StartError> {
        join(Busy { codes: codes.to_vec(), ..Busy::default() }).await
    }

    async fn join(cluster: Busy) -> Result<Joined, StartError> {
        let loopback = "127.0.0.1:0".parse().expect("an address");
        let socket = tokio::net::TcpListener::bind(loopback).await.expect("a free port");
        let address = socket.local_addr().expect("an address").to_string();
        let serving = tokio::spawn(listener::run(socket, Arc::new(cluster)));
        let settings = Settings::new("n", "unused", loopback);
        let joined = timeout(
            Duration::from_secs(20),
            request_join(&settings, &settings.transport.into(), &[address], false, None, 3),
        )
        .await
        .expect("it ends");
        serving.abort();
        joined
    }

    #[tokio::test]
    async fn join_is_retried_during_a_leader_change() {
        let joined = joins(&["LW0501", "LW0609", "LW0502"]).await.expect("admitted");
        assert_eq!((joined.cluster, joined.node), (7, 4));
    }

    #[tokio::test]
    async fn peer_that_has_not_reported_its_release_is_not_joined() {
        let refused = join(Busy { is_slow_and_old: true, ..Busy::default() }).await;
        assert!(matches!(refused, Err(StartError::Refused { code, .. }) if code == "LW0618"));
    }

    #[tokio::test]
    async fn permanent_refusal_ends_the_join() {
        let refused = joins(&["LW0609", "LW0608"]).await;
        assert!(matches!(refused, Err(StartError::Refused { code, .. }) if code == "LW0608"));
    }
}
