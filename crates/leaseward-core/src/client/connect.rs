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
pub(crate) fn is_tls_error(code: &str) -> bool {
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

    // A client without a pin tries every address at once, to compare their clusters.
    let mut turns = first..first + addresses.len();
    let compares = pin.is_unset();
    let mut last_error = CallError::Broken("no node address is configured".into());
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
            None => return Err(last_error),
            Some(Err(_)) => continue,
            Some(Ok(Err(error))) => error,
            Some(Ok(Ok((mut chosen_turn, mut chosen)))) => {
                // Prefer the latest generation, and within it the earliest turn.
                let deadline = Instant::now() + COMPARE_CLUSTERS_WITHIN;
                while compares && let Ok(Some(other)) = timeout_at(deadline, opening.join_next()).await {
                    let Ok(Ok((other_turn, other))) = other else { continue };
                    match ClusterId::of(chosen.cluster()).meets(ClusterId::of(other.cluster())) {
                        ClusterRelation::Foreign => return Err(ambiguous(address(chosen_turn), address(other_turn))),
                        ClusterRelation::Later => (chosen_turn, chosen) = (other_turn, other),
                        ClusterRelation::Same if other_turn < chosen_turn => {
                            (chosen_turn, chosen) = (other_turn, other);
                        }
                        ClusterRelation::Same | ClusterRelation::Earlier => {}
                    }
                }

                match pin.check_and_update(chosen.cluster()) {
                    Ok(()) => return Ok((chosen_turn, chosen)),
                    Err(error) => error,
                }
            }
        };

        debug!(%error, "cannot connect");
        last_error = match (last_error, error) {
            // Rejected credentials explain more than a node that is down.
            (CallError::Refused { code, why }, _) if is_tls_error(&code) || code == Code::Unauthenticated => {
                CallError::Refused { code, why }
            }
            (_, CallError::Refused { code, why }) if code == Code::Unavailable => CallError::Broken(why),
            (_, error) => error,
        };
    }
}

fn ambiguous(first: &str, other: &str) -> CallError {
    let why = format!("{first} and {other} belong to different clusters: list the addresses of only one");
    CallError::Refused { code: Code::ForeignCluster.into(), why }
}
