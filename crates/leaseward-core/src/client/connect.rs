//! Chooses the node that a client connects to.
//!
//! Invariant: before its first connection, a client asks all its addresses. If the nodes that respond belong to
//! different clusters, it uses none of them.

use leaseward_os::internal::TaskSet;
use leaseward_raft_proto::cluster_id::{ClusterId, ClusterRelation};
use leaseward_raft_proto::net::connection::{CallError, Connection};
use leaseward_raft_proto::net::connector::Connector;
use leaseward_raft_proto::net::wire::{Hello, PROTOCOL, Purpose};
use leaseward_state::Code;
use tokio::time::{Instant, sleep, timeout_at};
use tracing::debug;

use crate::client::cluster_id::ClusterPin;
use crate::limits::{COMPARE_CLUSTERS_WITHIN, CONNECT_STAGGER};

/// Returns whether a code is that of a failed handshake or a refused certificate.
pub(crate) fn is_about_tls(code: &str) -> bool {
    use Code::{
        BadCertificate, CertificateExpired, CertificateRevoked, ClockSkew, TlsRequired, TlsUnavailable, WrongCa,
    };
    matches!(
        Code::parse(code),
        Some(
            WrongCa
                | CertificateExpired
                | ClockSkew
                | CertificateRevoked
                | TlsRequired
                | TlsUnavailable
                | BadCertificate
        )
    )
}

/// Connects to the node whose turn it is, and also to the next one whenever that fails or takes long. Returns the
/// first connection with its turn.
pub(super) async fn open(
    connector: &Connector,
    pin: &ClusterPin,
    instance: u128,
    addresses: &[String],
    first: usize,
) -> Result<(usize, Connection), CallError> {
    let address = |turn: usize| &addresses[turn % addresses.len()];
    let attempt = |turn| {
        let (connector, address) = (connector.clone(), address(turn).clone());
        let hello = Hello { protocol: PROTOCOL, cluster: None, node: None, instance, purpose: Purpose::Client };
        async move { Connection::open_with(&connector, &address, &hello).await.map(|connection| (turn, connection)) }
    };
    let (mut turns, compares) = (first..first + addresses.len(), pin.is_unset());
    let mut last = CallError::Broken("no node address is configured".into());
    let mut opening = TaskSet::new();
    loop {
        for turn in turns.by_ref().take(if compares { usize::MAX } else { 1 }) {
            opening.spawn(attempt(turn));
        }
        let opened = tokio::select! {
            opened = opening.join_next() => opened,
            () = sleep(CONNECT_STAGGER) => continue,
        };
        let error = match opened {
            None => return Err(last),
            Some(Err(_)) => continue,
            Some(Ok(Err(error))) => error,
            Some(Ok(Ok(mut chosen))) => {
                let deadline = Instant::now() + COMPARE_CLUSTERS_WITHIN;
                while compares && let Ok(Some(other)) = timeout_at(deadline, opening.join_next()).await {
                    let Ok(Ok(other)) = other else { continue };
                    match ClusterId::of(chosen.1.cluster()).meets(ClusterId::of(other.1.cluster())) {
                        ClusterRelation::Foreign => return Err(ambiguous(address(chosen.0), address(other.0))),
                        ClusterRelation::Later => chosen = other,
                        ClusterRelation::Same if other.0 < chosen.0 => chosen = other,
                        ClusterRelation::Same | ClusterRelation::Earlier => {}
                    }
                }
                match pin.meet(chosen.1.cluster()) {
                    Ok(()) => return Ok(chosen),
                    Err(error) => error,
                }
            }
        };
        debug!(%error, "cannot connect");
        last = match (last, error) {
            // Rejected credentials explain more than a node that is down.
            (CallError::Refused { code, why }, _) if is_about_tls(&code) || code == Code::Unauthenticated => {
                CallError::Refused { code, why }
            }
            (_, CallError::Refused { code, why }) if code == Code::Unavailable => CallError::Broken(why),
            (_, error) => error,
        };
    }
}

fn ambiguous(one: &str, other: &str) -> CallError {
    let why = format!("{one} and {other} belong to different clusters: list the addresses of only one");
    CallError::Refused { code: Code::ForeignCluster.into(), why }
}
