//! Startup check for a disk rollback: the node asks its peers which entries it has acknowledged before.
//!
//! Invariants:
//! - The node neither votes nor acknowledges entries until a quorum, itself included, has responded. The quorum is
//!   of the voters that it knows, or of those reported by a peer with a newer log.
//! - A node without a log first asks who the voters are.
//! - A sole voter asks the standbys once, and does not wait for those that are unreachable.
//! - A quarantined node reports the reason to every caller.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Weak;
use std::time::Duration;

use futures_util::future::join_all;
use leaseward_os::TaskSet;
use leaseward_state::Code;
use tokio::time::{Instant, sleep, timeout};
use tracing::warn;

use crate::consensus::confirm::is_quorum;
use crate::limits::{PEER_WAIT_LOGGED_AFTER, SILENT_MAX};
use crate::net::connection::{CallError, Connection};
use crate::net::wire::{Hello, NodeStatus, RpcRequest, RpcResponse, own_cluster};
use crate::replica::local::exchange;
use crate::replica::membership::Members;
use crate::replica::open::OpenedStores;
use crate::rules::{Rule, broken};
use crate::storage::cluster_id::{ClusterId, ClusterRelation};
use crate::stored::Membership;
use crate::types::NodeId;

/// A peer that does not respond within this time is asked again in the next round.
const ROUND_TIMEOUT: Duration = Duration::from_millis(300);

/// The longest timeout: a dead peer must not delay the responses of the others.
const ROUND_TIMEOUT_MAX: Duration = Duration::from_secs(1);

const NO_NODE_TO_JOIN: &str =
    ". The node knows no other voter; if there is none to join, see `leaseward explain LW0603`";

/// The progress of the startup check for a disk rollback.
struct RollbackCheck {
    own_id: NodeId,
    /// The membership on this node's disk, and that of each peer with a newer log. Voters change while a node is down.
    views: BTreeMap<NodeId, Membership>,
    /// This node, and the peers that know of no entry that it has lost.
    confirmed: BTreeSet<NodeId>,
}

impl RollbackCheck {
    fn is_enough(&self) -> bool {
        self.views.values().any(|view| match view.voters.iter().any(|voters| voters.contains(&self.own_id)) {
            true => is_quorum(view, &self.confirmed),
            false => view.voters.iter().flatten().any(|id| self.confirmed.contains(id)),
        })
    }

    /// Returns all other nodes, with their addresses.
    fn others(&self) -> BTreeMap<NodeId, &str> {
        let nodes = self.views.values().flat_map(|view| &view.nodes);
        nodes.filter(|(id, _)| **id != self.own_id).map(|(id, node)| (*id, node.peer_address.as_str())).collect()
    }

    /// Returns the voters that have not responded, and with `with_standbys` also the standbys.
    fn missed(&self, with_standbys: bool) -> BTreeMap<NodeId, &str> {
        let votes = |id| self.views.values().flat_map(|view| &view.voters).any(|voters| voters.contains(&id));
        let mut missed = self.others();
        missed.retain(|id, _| !self.confirmed.contains(id) && (with_standbys || votes(*id)));
        missed
    }

    /// Records a peer's membership, if the peer is not quarantined and has entries after `known_index`, the index of
    /// ours.
    fn learn(&mut self, status: NodeStatus, known_index: u64) {
        if status.node != self.own_id
            && status.quarantined.is_none()
            && status.last_index.max(status.applied_index) > known_index
        {
            self.views.insert(status.node, status.membership);
        }
    }
}

impl Members {
    /// Runs the startup check. Returns false if this node was quarantined or dropped. A node whose disk names no peers
    /// asks the addresses in `join` for them.
    pub(crate) async fn check_rollback(weak: &Weak<Self>, opened: &OpenedStores, join: &[String]) -> bool {
        if let Some(this) = weak.upgrade()
            && let Some(why) = this.health.divergence()
        {
            this.health.quarantine(why);
            return false;
        }
        if broken(Rule::Recall) {
            return true;
        }

        // With a database, no commit depends on this node's disk. One round then shows whether it is a running node's
        // copy.
        let holds_log = weak.upgrade().is_none_or(|this| this.node.database().is_none());
        let Some((own_id, timing)) = weak.upgrade().map(|this| (this.node.id(), this.node.settings().timing)) else {
            return false;
        };
        let own = &opened.membership;
        let (is_only_voter, join) = match own.voters.is_empty() {
            true => (false, join),
            false => (own.voters.iter().flatten().all(|id| *id == own_id), &[][..]),
        };
        if holds_log && own.voters.is_empty() && join.is_empty() {
            let Some(this) = weak.upgrade() else { return false };
            this.health.quarantine(format!(
                "node {own_id} has lost its log, and {} lists no peer that could report which entries it acknowledged",
                this.node.settings().hosting().peer_list()
            ));
            return false;
        }

        let last_index = opened.log.last().map_or(0, |last| last.index);
        let mut check = RollbackCheck {
            own_id,
            views: BTreeMap::from([(own_id, own.clone())]),
            confirmed: BTreeSet::from([own_id]),
        };
        // The peers that cannot tell yet whether another process runs as this node. The check waits for them.
        let mut undecided: BTreeMap<NodeId, Instant> = BTreeMap::new();
        let (started, mut warned, mut is_retry) = (Instant::now(), false, false);
        // Peers respond slowly when many nodes restart together, so the timeout doubles in each round. A sole voter
        // makes only one attempt.
        let mut time_limit = if is_only_voter { ROUND_TIMEOUT_MAX.max(timing.election_max) } else { ROUND_TIMEOUT };
        let mut listed_calls = TaskSet::new();

        loop {
            let Some(this) = weak.upgrade() else { return false };
            let (members, request) = (&*this, &RpcRequest::Recall { node: own_id, last_index });
            let calls = check.missed(is_only_voter).into_iter().map(|(id, address)| async move {
                let response = members.node.call(id, address, request, time_limit).await;
                let is_superseded = match &response {
                    Err(CallError::Refused { code, why }) if holds_log && *code == Code::WrongCluster => {
                        members.is_superseded(address, why).await
                    }
                    _ => false,
                };
                (id, response, is_superseded)
            });
            // Most starts need only the first round, so it requests no status from the known peers.
            let others = if std::mem::replace(&mut is_retry, true) { check.others() } else { BTreeMap::new() };
            let listed = this.listed_statuses(&mut listed_calls, join, time_limit);
            let (responses, statuses, listed) =
                tokio::join!(join_all(calls), this.statuses(&others, time_limit), listed);
            let queried: BTreeSet<NodeId> = responses.iter().map(|(id, ..)| *id).collect();

            for status in statuses.into_iter().chain(listed) {
                check.learn(status, opened.membership_as_of);
            }
            for (id, response, is_superseded) in responses {
                match response {
                    Ok(RpcResponse::Recalled { acknowledged }) => {
                        if let Some(acknowledged) = acknowledged.filter(|index| *index > last_index) {
                            let advice = if is_only_voter { NO_NODE_TO_JOIN } else { "" };
                            this.health.quarantine(format!(
                                "node {own_id} acknowledged entry {acknowledged}, but its log ends at {last_index}: \
                                 this data directory was restored from a backup, copied, or lost writes{advice}"
                            ));
                            return false;
                        }
                        check.confirmed.insert(id);
                        undecided.remove(&id);
                    }
                    Err(CallError::Refused { code, why }) if code == Code::Quarantined || is_superseded => {
                        this.health.quarantine(why);
                        return false;
                    }
                    Err(CallError::Refused { code, .. }) if code == Code::NodeInstanceUnclear => {
                        undecided.insert(id, Instant::now());
                    }
                    Ok(_) | Err(_) => {}
                }
            }

            undecided.retain(|_, at| at.elapsed() < SILENT_MAX);
            // A voter that was just discovered may be the one that knows of a lost entry.
            let are_all_queried = check.missed(false).keys().all(|id| queried.contains(id));
            if (!holds_log || check.is_enough()) && are_all_queried && undecided.is_empty() {
                return true;
            }

            if started.elapsed() >= PEER_WAIT_LOGGED_AFTER && !std::mem::replace(&mut warned, true) {
                warn!(
                    missed = ?check.missed(false).keys(),
                    ?join,
                    "waiting for a majority of the known voters to confirm that this node has lost no log entries. \
                     If they were permanently replaced, stop it, and {}",
                    this.node.settings().hosting().rejoin()
                );
            }

            // The pause must not keep the node alive.
            drop(this);
            time_limit = (time_limit * 2).min(ROUND_TIMEOUT_MAX);
            sleep(Duration::from_millis(50)).await;
        }
    }

    /// Returns the statuses that arrive in time from `nodes`.
    async fn statuses(&self, nodes: &BTreeMap<NodeId, &str>, time_limit: Duration) -> Vec<NodeStatus> {
        let calls = nodes.iter().map(|(id, address)| self.node.call(*id, address, &RpcRequest::Status, time_limit));
        join_all(calls).await.into_iter().filter_map(status_in).collect()
    }

    /// Returns the statuses that arrive in time from this cluster's nodes at the `join` addresses. A distant node
    /// responds in a later round, so `calls` outlives this one.
    async fn listed_statuses(
        &self,
        calls: &mut TaskSet<Result<RpcResponse, CallError>>,
        join: &[String],
        time_limit: Duration,
    ) -> Vec<NodeStatus> {
        for address in join {
            let address = address.clone();
            let (connector, hello) = (self.node.links().connector().clone(), self.node.client_hello());
            calls.spawn(async move { exchange(&connector, &address, &hello, &RpcRequest::Status).await });
        }
        let mut statuses = Vec::new();
        let collect = async {
            while let Some(response) = calls.join_next().await {
                statuses.extend(response.ok().and_then(status_in));
            }
        };
        timeout(time_limit, collect).await.ok();
        statuses
    }

    /// Returns whether the peer that sent this refusal belongs to a later generation of this cluster, created by a
    /// restore. An unrelated cluster proves nothing: the peer may have lost its disk and bootstrapped again.
    async fn is_superseded(&self, address: &str, refusal: &str) -> bool {
        // A refusal has no field for the cluster ID, but a client that expects no particular cluster receives it.
        let (own, hello) = (self.node.identity().cluster, Hello { cluster: None, ..self.node.client_hello() });
        let peer = Connection::open_with(self.node.links().connector(), address, &hello).await;
        is_later_generation(own, peer.ok().map(|peer| peer.cluster()), refusal)
    }
}

fn status_in(response: Result<RpcResponse, CallError>) -> Option<NodeStatus> {
    if let Ok(RpcResponse::Status(status)) = response { Some(*status) } else { None }
}

/// Returns whether a peer's cluster was restored from `own`. The refusal's text counts only if the handshake named no
/// other cluster.
fn is_later_generation(own: u128, handshake: Option<u128>, refusal: &str) -> bool {
    let other = handshake.filter(|other| *other != own).map(ClusterId::of).or_else(|| own_cluster::decode(refusal));
    other.is_some_and(|other| ClusterId::of(own).meets(other) == ClusterRelation::Later)
}

#[cfg(test)]
mod tests {
    use leaseward_state::{Generation, Revision};

    use super::*;

    fn members(voters: &[NodeId]) -> Membership {
        let nodes = (1..=6).map(|id| (id, crate::NodeInfo::default())).collect();
        Membership { voters: vec![voters.iter().copied().collect()], nodes }
    }

    fn status(node: NodeId, voters: &[NodeId], last_index: u64) -> NodeStatus {
        NodeStatus {
            node,
            name: String::new(),
            version: String::new(),
            term: 1,
            leader: None,
            last_index,
            applied_index: 0,
            revision: Revision(0),
            snapshot_index: 0,
            quarantined: None,
            membership: members(voters),
            log_syncs: 0,
            feature_level: 1,
            content_complete: Revision(0),
        }
    }

    /// Node 1 knows only voter 6, which is lost. Node 2 has responded.
    fn check() -> RollbackCheck {
        RollbackCheck { own_id: 1, views: BTreeMap::from([(1, members(&[6]))]), confirmed: BTreeSet::from([1, 2]) }
    }

    #[test]
    fn cluster_id_of_the_handshake_overrides_the_text_of_the_refusal() {
        let first = ClusterId::first(1 << 64);
        let (own, later, foreign) = (first.id(), first.restored(Generation(1), 7).id(), ClusterId::first(2 << 64).id());
        assert!(is_later_generation(own, Some(later), "reworded"));
        assert!(!is_later_generation(later, Some(own), "reworded"));
        assert!(!is_later_generation(own, Some(foreign), &own_cluster::encode(later)));
        for handshake in [None, Some(own)] {
            assert!(is_later_generation(own, handshake, &own_cluster::encode(later)));
            assert!(!is_later_generation(own, handshake, &own_cluster::encode(foreign)));
            assert!(!is_later_generation(own, handshake, "reworded"));
        }
    }

    #[test]
    fn node_that_learns_it_is_a_voter_needs_a_quorum() {
        let mut check = check();
        check.learn(status(2, &[1, 2, 3, 4, 5], 20), 10);
        assert!(!check.is_enough());
        check.confirmed.insert(3);
        assert!(check.is_enough());
    }

    #[test]
    fn membership_of_a_lagging_or_quarantined_peer_is_ignored() {
        let mut check = check();
        check.learn(status(2, &[2], 10), 10);
        check.learn(NodeStatus { quarantined: Some("why".into()), ..status(2, &[2], 20) }, 10);
        assert!(!check.is_enough());
        check.learn(status(2, &[2], 20), 10);
        assert!(check.is_enough());
    }
}
