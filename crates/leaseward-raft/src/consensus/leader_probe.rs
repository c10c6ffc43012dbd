//! Checks from a follower that its leader can be called, on either backend.
//!
//! Heartbeats travel on connections that the leader opened, and renewals on those that its followers opened. So a
//! firewall or a full accept queue can stop every renewal while the heartbeats still arrive.
//!
//! Invariant: only a response from that leader, or another leader, clears the mark that it is unreachable.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use leaseward_os::Backoff;
use leaseward_state::rules::SafetyRule;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tracing::debug;

use crate::consensus::election::LeaderContact;
use crate::limits::SILENT_AFTER;
use crate::net::links::Links;
use crate::net::until_allowed;
use crate::net::wire::{Purpose, RpcRequest};
use crate::settings::Timing;
use crate::types::{Metrics, NodeId};

/// The pause between attempts to connect to the leader doubles from the first value to the last.
const RECHECK_FIRST: Duration = Duration::from_millis(5);
const RECHECK_LAST: Duration = Duration::from_millis(50);

/// A leader's ID and address.
type Leader = (NodeId, String);

pub(crate) struct LeaderProbe {
    pub(crate) node: NodeId,
    pub(crate) links: Links,
    pub(crate) contact: Arc<LeaderContact>,
    pub(crate) timing: Timing,
}

impl LeaderProbe {
    /// Probes each leader in turn, until the sender of `metrics` is gone. Cancel safe.
    pub(crate) async fn run(self, mut metrics: watch::Receiver<Metrics>) {
        let mut leader = None;
        loop {
            leader = tokio::select! {
                biased;
                next = self.next_leader(&mut metrics, leader.as_ref()) => match next {
                    Some(next) => next,
                    None => return,
                },
                () = self.probe(leader.as_ref()) => return,
            };
            self.contact.set_unreachable(None);
        }
    }

    /// Waits until the leader or its address differs from `current`. Returns `None` if the log has stopped.
    async fn next_leader(
        &self,
        metrics: &mut watch::Receiver<Metrics>,
        current: Option<&Leader>,
    ) -> Option<Option<Leader>> {
        loop {
            // Created before the check, so that no notification is missed.
            let next = self.contact.next();
            let leader = self.leader(&metrics.borrow_and_update());
            // The mark must outlast an election that fails, or the next one would wait for the election timeout.
            let is_electing = leader.is_none() && self.contact.unreachable().is_some();
            if leader.as_ref() != current && !is_electing {
                return Some(leader);
            }
            tokio::select! {
                changed = metrics.changed() => changed.ok()?,
                () = next => {}
            }
        }
    }

    /// A restarted node may have confirmed a leader from which openraft has had no append yet.
    fn leader(&self, metrics: &Metrics) -> Option<Leader> {
        let id = self.contact.successor(metrics.current_term).or(metrics.current_leader)?;
        Some((id, metrics.membership_config.membership().get_node(&id)?.peer_address.clone()))
    }

    /// Never returns.
    async fn probe(&self, leader: Option<&Leader>) {
        match leader.filter(|(id, _)| *id != self.node) {
            Some(leader) => _ = tokio::join!(self.watch_connection(leader), self.watch_responses(leader)),
            None => std::future::pending().await,
        }
    }

    /// Marks the leader as lost whenever it accepts no connection, which is at once if its process has ended.
    async fn watch_connection(&self, (leader, address): &Leader) {
        let mut backoff = Backoff::new(RECHECK_FIRST, RECHECK_LAST);
        loop {
            if let Ok(connection) = self.links.connection(*leader, address, Purpose::Control).await {
                connection.closed().await;
                debug!(leader, "the connection to the leader broke");
                backoff.reset();
            } else {
                // Repeated, because an append that was still in progress clears the mark.
                self.contact.lost_leader();
                sleep(backoff.fail()).await;
            }
        }
    }

    /// Marks the leader as unreachable while it does not respond. With the default timing, the pause and the timeout
    /// together stay below the longest election timeout, so this fault costs no more than a lost leader.
    async fn watch_responses(&self, leader: &Leader) {
        let default_timeout = self.timing.election_min.max(SILENT_AFTER);
        // The first ping may need a new connection, which takes three more round trips with TLS.
        let mut time_limit = default_timeout * 3;
        // A lost ping and its retransmission take two round trips.
        let allowance = || 2 * self.links.round_trip(leader.0);
        while !SafetyRule::LeaderProbe.is_disabled() {
            let mut response = pin!(self.response(leader));
            if until_allowed(Instant::now() + time_limit, allowance, &mut response).await.is_none() {
                debug!(leader = leader.0, "the leader does not respond");
                self.contact.set_unreachable(Some(leader.0));
                response.await;
                self.contact.set_unreachable(None);
            }
            time_limit = default_timeout;
            sleep(self.timing.election_min / 3).await;
        }
    }

    /// Pings the leader until it sends anything. On a slow link, a ping may wait behind other responses.
    async fn response(&self, (leader, address): &Leader) {
        loop {
            if let Ok(connection) = self.links.connection(*leader, address, Purpose::Control).await {
                let before = connection.bytes_heard();
                while !connection.is_closed() {
                    connection.call(&RpcRequest::Ping, self.timing.heartbeat).await.ok();
                    if connection.bytes_heard() != before {
                        return;
                    }
                    tokio::task::yield_now().await;
                }
            }
            sleep(RECHECK_LAST).await;
        }
    }
}
