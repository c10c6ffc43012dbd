//! Chooses the node that a client connects to.
//!
//! The first handshake to finish wins, so that a dead node costs little time. But a node that is cut off from the leader
//! may be much nearer than one that works. So after a failure, the attempts that lost continue. The client moves to one
//! of them as soon as it is open, unless the winner has served a request by then.
//!
//! Invariants:
//! - Before its first connection, a client asks all its addresses. If the nodes that respond belong to different
//!   clusters, it uses none of them.
//! - A client reaches every node that accepts connections, however near the others are, and never waits for one.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use leaseward_os::TaskSet;
use leaseward_raft_proto::cluster_id::{ClusterId, ClusterRelation};
use leaseward_raft_proto::net::connection::{CallError, Connection};
use leaseward_raft_proto::net::connector::Connector;
use leaseward_raft_proto::net::wire::{Hello, PROTOCOL, Purpose};
use leaseward_raft_proto::net::{Opening, Path};
use leaseward_raft_proto::types::NodeId;
use leaseward_state::Code;
use leaseward_state::rules::SafetyRule;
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

/// A client's attempts to connect, and what it remembers of earlier ones.
pub(super) struct Dialer(Mutex<Attempts>);

struct Attempts {
    /// At most one for each address.
    openings: Vec<Arc<Opening>>,
    /// The nodes that have failed a request since the last success, in that order.
    failed: Vec<NodeId>,
    /// The path of the latest connection.
    path: Path,
    /// Why the latest attempt for each address has failed, since that connection.
    causes: BTreeMap<String, String>,
}

impl Attempts {
    /// Removes the attempts that have ended without a connection, and keeps their causes.
    fn remove_failed(&mut self) {
        for opening in self.openings.extract_if(.., |opening| !opening.is_alive()) {
            let cause = match opening.failure() {
                Some((CallError::Broken(why) | CallError::Refused { why, .. }, _)) => why,
                Some((CallError::Timeout | CallError::Silent, _)) => "the handshake timed out".to_owned(),
                None => continue,
            };
            self.causes.insert(opening.address().to_owned(), cause);
        }
    }

    /// Returns a value that is lower for a more promising node.
    fn rank(&self, node: NodeId) -> Option<usize> {
        self.failed.iter().position(|failed| *failed == node)
    }
}

impl Dialer {
    /// Returns a dialer that expects nodes at this distance.
    pub(super) fn new(round_trip: Duration) -> Self {
        let path = Path::assuming(round_trip);
        Self(Mutex::new(Attempts { openings: Vec::new(), failed: Vec::new(), path, causes: BTreeMap::new() }))
    }

    fn lock(&self) -> MutexGuard<'_, Attempts> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the longest round trip among the latest connection and the handshakes in progress.
    pub(super) fn round_trip(&self) -> Duration {
        let attempts = self.lock();
        attempts.openings.iter().map(|it| it.path().round_trip()).fold(attempts.path.round_trip(), Duration::max)
    }

    pub(super) fn record_failure(&self, node: NodeId) {
        let failed = &mut self.lock().failed;
        failed.retain(|other| *other != node);
        failed.push(node);
    }

    /// Records that the connected node has reached the leader, so that no other is needed.
    pub(super) fn record_success(&self) {
        let mut attempts = self.lock();
        attempts.failed.clear();
        attempts.openings.clear();
    }

    /// Records that the client uses this connection from now on.
    pub(super) fn record_choice(&self, connection: &Connection) {
        let mut attempts = self.lock();
        attempts.path = connection.path().clone();
        attempts.causes.clear();
        let keeps_others = !attempts.failed.is_empty() && !SafetyRule::DistantNode.is_disabled();
        attempts.openings.retain(|opening| keeps_others && opening.address() != connection.address());
    }

    /// Completes once a connection is open to a node that is more promising than `node`, which has failed before.
    /// Cancel safe.
    pub(super) async fn better_than(&self, node: NodeId) {
        let mut rivals = TaskSet::new();
        {
            let attempts = self.lock();
            for opening in attempts.openings.iter().filter(|_| attempts.rank(node).is_some()) {
                let opening = Arc::clone(opening);
                rivals.spawn(async move { opening.finished().await });
            }
        }
        while let Some(opened) = rivals.join_next().await {
            let attempts = self.lock();
            if matches!(opened, Ok(Ok(other)) if !other.is_closed() && attempts.rank(other.node()) < attempts.rank(node))
            {
                return;
            }
        }
        std::future::pending::<()>().await;
    }

    /// Returns the attempt for an address, which an earlier call may have started.
    fn opening(&self, connector: &Connector, instance: u128, address: &str) -> Arc<Opening> {
        let mut attempts = self.lock();
        attempts.remove_failed();
        if let Some(running) = attempts.openings.iter().find(|opening| opening.address() == address) {
            return Arc::clone(running);
        }

        let hello = Hello { protocol: PROTOCOL, cluster: None, node: None, instance, purpose: Purpose::Client };
        let path = Path::assuming(attempts.path.round_trip());
        let (connector, target, measured) = (connector.clone(), address.to_owned(), path.clone());
        let open = async move { Connection::open_on(&connector, &target, &hello, measured).await };
        let opening = Arc::new(Opening::start(address, path, open));
        attempts.openings.push(Arc::clone(&opening));
        opening
    }

    /// Returns the error of a request that was not sent, with the cause for each address.
    pub(super) fn cannot_connect(&self, addresses: &[String]) -> CallError {
        let mut attempts = self.lock();
        attempts.remove_failed();
        let describe = |address: &String| {
            format!("{address}: {}", attempts.causes.get(address).map_or("no response", String::as_str))
        };
        CallError::Broken(match addresses {
            [] => "no node address is configured".to_owned(),
            _ => format!("cannot connect to {}", addresses.iter().map(describe).collect::<Vec<_>>().join("; ")),
        })
    }

    /// Returns the most promising connection that an earlier attempt has opened meanwhile.
    fn ready(&self, pin: &ClusterPin) -> Option<Connection> {
        let mut attempts = self.lock();
        // A node of another cluster may be replaced at any time, so its connection is not kept.
        attempts.openings.retain(|it| pin.is_unset() || it.connection().is_none_or(|open| pin.is_of(open.cluster())));
        let open = attempts.openings.iter().filter_map(|opening| opening.connection());
        open.filter(|_| !pin.is_unset()).min_by_key(|connection| attempts.rank(connection.node()))
    }

    /// Connects to the node whose turn it is, and also to the next one whenever that fails or takes long. Returns the
    /// first connection with its turn. Cancel safe: the attempts continue.
    pub(super) async fn open(
        &self,
        connector: &Connector,
        pin: &ClusterPin,
        instance: u128,
        addresses: &[String],
        first: usize,
    ) -> Result<(usize, Connection), CallError> {
        let turn_of = |ready: &Connection| {
            (first..first + addresses.len()).find(|turn| addresses[turn % addresses.len()] == ready.address())
        };
        let opened = match self.ready(pin).and_then(|ready| Some((turn_of(&ready)?, ready))) {
            Some(ready) => Ok(ready),
            None => race(pin, addresses, first, |address| self.opening(connector, instance, address)).await,
        };
        opened.inspect(|(_, connection)| self.record_choice(connection)).map_err(|error| {
            // The nodes that did respond were rejected.
            self.lock().openings.retain(|opening| opening.connection().is_none());
            if matches!(error, CallError::Refused { .. }) { error } else { self.cannot_connect(addresses) }
        })
    }
}

async fn race(
    pin: &ClusterPin,
    addresses: &[String],
    first: usize,
    start: impl Fn(&str) -> Arc<Opening>,
) -> Result<(usize, Connection), CallError> {
    let address = |turn: usize| &addresses[turn % addresses.len()];
    let attempt = |turn| {
        let opening = start(address(turn));
        async move { opening.wait().await.map(|connection| (turn, connection)) }
    };

    // A client without a pin tries every address at once, to compare their clusters.
    let mut turns = first..first + addresses.len();
    let compares = pin.is_unset();
    let mut last_error = CallError::Silent;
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
                let deadline = Instant::now() + COMPARE_CLUSTERS_WITHIN + chosen.path().round_trip();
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
