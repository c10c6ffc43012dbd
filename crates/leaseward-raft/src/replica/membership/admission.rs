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
use leaseward_state::Code;
use tokio::time::{Instant, sleep, timeout};
use tracing::{error, warn};

use crate::consensus::confirm::is_quorum;
use crate::limits::{RECALL_MISSED_AFTER, SILENT_MAX};
use crate::net::connection::CallError;
use crate::net::wire::{Hello, NodeStatus, PROTOCOL, Purpose, RpcRequest, RpcResponse};
use crate::replica::membership::join::exchange;
use crate::replica::open::Opened;
use crate::replica::rpc::cluster_in;
use crate::replica::shared::Shared;
use crate::rules::{Rule, broken};
use crate::storage::cluster_id::{ClusterId, ClusterRelation};
use crate::stored::Membership;
use crate::types::NodeId;

/// A peer that says nothing of us for so long is asked again in the next round.
const RECALLED_WITHIN: Duration = Duration::from_millis(300);

/// The longest that this becomes: a dead one must not hold up the others' words.
const RECALLED_WITHIN_MAX: Duration = Duration::from_secs(1);

const NOBODY_TO_JOIN: &str =
    ". The node knows no other voter; if there is none to join, see `leaseward explain LW0603`";

/// The progress of the startup check for a disk rollback.
struct RollbackCheck {
    me: NodeId,
    /// The members as its own disk has them, and as each other node has said that is further on: voters come and go while one is away.
    views: BTreeMap<NodeId, Membership>,
    /// Those who remember nothing against it, and itself.
    answered: BTreeSet<NodeId>,
}

impl RollbackCheck {
    fn is_enough(&self) -> bool {
        self.views.values().any(|view| match view.voters.iter().any(|voters| voters.contains(&self.me)) {
            true => is_quorum(view, &self.answered),
            false => view.voters.iter().flatten().any(|id| self.answered.contains(id)),
        })
    }

    /// Returns all other nodes, with their addresses.
    fn others(&self) -> BTreeMap<NodeId, &str> {
        let nodes = self.views.values().flat_map(|view| &view.nodes);
        nodes.filter(|(id, _)| **id != self.me).map(|(id, node)| (*id, node.peer_address.as_str())).collect()
    }

    /// Returns those who are yet to answer: voters, and with `all` those who stand by.
    fn missed(&self, all: bool) -> BTreeMap<NodeId, &str> {
        let votes = |id| self.views.values().flat_map(|view| &view.voters).any(|voters| voters.contains(&id));
        let mut missed = self.others();
        missed.retain(|id, _| !self.answered.contains(id) && (all || votes(*id)));
        missed
    }

    /// Takes a node's word of the members, if it has entries beyond `known`, as of which our own hold, and is not kept out itself.
    fn learn(&mut self, said: NodeStatus, known: u64) {
        if said.node != self.me && said.quarantined.is_none() && said.last_index.max(said.applied_index) > known {
            self.views.insert(said.node, said.membership);
        }
    }
}

impl Shared {
    /// Asks the peers what they remember. Returns false if this node must take no part. Meanwhile it may be given up by whoever wanted it.
    /// `join`: where it asks who its peers are, if its disk does not say.
    pub(crate) async fn recall(node: &Weak<Self>, opened: &Opened, join: &[String]) -> bool {
        if let Some(this) = node.upgrade()
            && let Some(why) = this.divergence()
        {
            this.quarantine(why);
            return false;
        }
        if broken(Rule::Recall) {
            return true;
        }
        // With a database, no commit depends on this node's disk. One round then shows whether it is a running node's copy.
        let holds_log = node.upgrade().is_none_or(|this| this.database.is_none());
        let Some((me, timing)) = node.upgrade().map(|shared| (shared.identity.node, shared.settings.timing)) else {
            return false;
        };
        let own = &opened.membership;
        let (is_only_voter, join) = match own.voters.is_empty() {
            true => (false, join),
            false => (own.voters.iter().flatten().all(|id| *id == me), &[][..]),
        };
        if holds_log && own.voters.is_empty() && join.is_empty() {
            let why = format!(
                "node {me} has lost its log, and `cluster.join` lists no peer that could report which entries \
                     it acknowledged"
            );
            node.upgrade().inspect(|this| this.quarantine(why));
            return false;
        }
        let last_index = opened.log.last().map_or(0, |last| last.index);
        let mut hearing =
            RollbackCheck { me, views: BTreeMap::from([(me, own.clone())]), answered: BTreeSet::from([me]) };
        // Somebody does not know yet whether another process is this node: its word is waited for.
        let mut unclear: BTreeMap<NodeId, Instant> = BTreeMap::new();
        let (begun, mut said, mut is_again) = (Instant::now(), false, false);
        // Nodes that are busy with everybody who comes back at once answer late: each time they have twice as long.
        // The only voter has one try.
        let mut within = if is_only_voter { RECALLED_WITHIN_MAX.max(timing.election_max) } else { RECALLED_WITHIN };
        loop {
            let Some(this) = node.upgrade() else { return false };
            let (links, ask) = (&this.links, &RpcRequest::Recall { node: me, last_index });
            let calls = hearing
                .missed(is_only_voter)
                .into_iter()
                .map(|(id, address)| async move { (id, links.call(id, address, Purpose::Control, ask, within).await) });
            // Most starts have no need of that.
            let others = if std::mem::replace(&mut is_again, true) { hearing.others() } else { BTreeMap::new() };
            let (answers, statuses) = tokio::join!(join_all(calls), this.statuses(&others, join, within));
            let asked: BTreeSet<NodeId> = answers.iter().map(|(id, _)| *id).collect();
            for status in statuses {
                hearing.learn(status, opened.membership_as_of);
            }
            for (id, answer) in answers {
                match answer {
                    Ok(RpcResponse::Recalled { acknowledged }) => {
                        if let Some(acknowledged) = acknowledged.filter(|index| *index > last_index) {
                            let advice = if is_only_voter { NOBODY_TO_JOIN } else { "" };
                            this.quarantine(format!(
                                "node {me} acknowledged entry {acknowledged}, but its log ends at {last_index}: \
                                 this data directory was restored from a backup, copied, or lost writes{advice}"
                            ));
                            return false;
                        }
                        hearing.answered.insert(id);
                        unclear.remove(&id);
                    }
                    Err(CallError::Refused { code, why })
                        if code == Code::Quarantined || holds_log && this.is_over(&code, &why) =>
                    {
                        this.quarantine(why);
                        return false;
                    }
                    Err(CallError::Refused { code, .. }) if code == Code::NodeInstanceUnclear => {
                        unclear.insert(id, Instant::now());
                    }
                    Ok(_) | Err(_) => {}
                }
            }
            unclear.retain(|_, said| said.elapsed() < SILENT_MAX);
            // Whom it has only just heard of may be the one who remembers.
            let are_all_asked = hearing.missed(false).keys().all(|id| asked.contains(id));
            if (!holds_log || hearing.is_enough()) && are_all_asked && unclear.is_empty() {
                return true;
            }
            if begun.elapsed() >= RECALL_MISSED_AFTER && !std::mem::replace(&mut said, true) {
                warn!(
                    missed = ?hearing.missed(false).keys(),
                    ?join,
                    "waiting for a majority of the known voters to confirm that this node has lost no log entries. \
                     If they were permanently replaced, restart it with an empty data directory and \
                     `cluster.replace = true`"
                );
            }
            drop(this);
            within = (within * 2).min(RECALLED_WITHIN_MAX);
            sleep(Duration::from_millis(50)).await;
        }
    }

    /// Returns how these nodes are, and whoever of this cluster is at the addresses `join`, as far as they say so in time.
    async fn statuses(&self, nodes: &BTreeMap<NodeId, &str>, join: &[String], within: Duration) -> Vec<NodeStatus> {
        let (cluster, instance) = (Some(self.identity.cluster), self.instance);
        let hello = Hello { protocol: PROTOCOL, cluster, node: None, instance, purpose: Purpose::Client };
        let known = nodes
            .iter()
            .map(|(id, address)| self.links.call(*id, address, Purpose::Control, &RpcRequest::Status, within));
        let named = join
            .iter()
            .map(|address| timeout(within, exchange(self.links.connector(), address, &hello, &RpcRequest::Status)));
        let (known, named) = tokio::join!(join_all(known), join_all(named));
        let answers = known.into_iter().chain(named.into_iter().flatten());
        answers
            .filter_map(|answer| if let Ok(RpcResponse::Status(status)) = answer { Some(*status) } else { None })
            .collect()
    }

    /// Returns whether a node said that this cluster was restored meanwhile, and lives on as another one. Who only has the address of a
    /// node of ours says nothing of the others: its disk may be gone, and it began a cluster of its own.
    fn is_over(&self, code: &str, why: &str) -> bool {
        let other = cluster_in(why).filter(|_| code == Code::WrongCluster).map(ClusterId::of);
        other.is_some_and(|other| ClusterId::of(self.identity.cluster).meets(other) == ClusterRelation::Later)
    }

    fn quarantine(&self, why: String) {
        error!(
            why,
            "{}: this node is quarantined. Move its data directory away and restart it with `cluster.replace = \
             true`: it joins under a new ID and copies all data from its peers",
            Code::Quarantined
        );
        self.keep_out(Some(why));
        // Whoever waits for the core learns that there will be none.
        self.core_started.send_modify(|_| ());
    }

    /// Says why this node takes no part, or that it does.
    pub(crate) fn keep_out(&self, why: Option<String>) {
        *self.quarantined.lock().expect("lock is not poisoned") = why;
    }

    /// Returns why this node is kept out of its cluster, if it is.
    pub(crate) fn quarantined(&self) -> Option<String> {
        let stopped = || self.core.get()?.log.health()?.stopped().map(|(code, why)| format!("{why} ({code})"));
        self.divergence().or_else(stopped).or_else(|| self.quarantined.lock().expect("lock is not poisoned").clone())
    }
}

#[cfg(test)]
mod tests {
    use leaseward_state::Revision;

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

    /// Node 1 knows 6 as the only voter, who is gone; 2 has answered.
    fn hearing() -> RollbackCheck {
        RollbackCheck { me: 1, views: BTreeMap::from([(1, members(&[6]))]), answered: BTreeSet::from([1, 2]) }
    }

    #[test]
    fn who_learns_that_it_has_a_vote_needs_a_quorum() {
        let mut hearing = hearing();
        hearing.learn(status(2, &[1, 2, 3, 4, 5], 20), 10);
        assert!(!hearing.is_enough());
        hearing.answered.insert(3);
        assert!(hearing.is_enough());
    }

    #[test]
    fn who_is_behind_or_kept_out_names_no_voters() {
        let mut hearing = hearing();
        hearing.learn(status(2, &[2], 10), 10);
        hearing.learn(NodeStatus { quarantined: Some("why".into()), ..status(2, &[2], 20) }, 10);
        assert!(!hearing.is_enough());
        hearing.learn(status(2, &[2], 20), 10);
        assert!(hearing.is_enough());
    }
}
