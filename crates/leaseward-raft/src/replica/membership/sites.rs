//! What the leader learns from the other nodes before it moves a vote or the leadership by choice.
//!
//! The leader sees only its own links. A firewall between two other nodes would show when they must elect its successor.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::join_all;
use leaseward_state::machine::{NodeHealth, NodeHealthPoll};
use leaseward_state::poll::Respond;
use leaseward_state::{MachineName, State};

use crate::net::wire::{NodeStatus, RpcRequest, RpcResponse};
use crate::replica::local::PROBE_TIMEOUT;
use crate::replica::membership::Members;
use crate::types::{NodeId, NodeInfo, VotingEligibility};

/// The label that names a machine's site.
const ZONE_LABEL: &str = "zone";

/// The nodes that may fail together.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Site {
    /// A witness has no labels. It is taken to be apart from every zone.
    Witness,
    /// The node's machine has this `zone` label.
    Zone(String),
    /// The node has no such label, and counts as a site of its own.
    Unknown(NodeId),
}

impl Site {
    /// Returns a node's site.
    #[must_use]
    pub fn of(state: &State, id: NodeId, info: &NodeInfo) -> Self {
        let labels = || Some(state.label_sources(&MachineName::new(info.name.clone()).ok()?)?.effective());
        match info.standing {
            VotingEligibility::Witness => Self::Witness,
            _ => labels().and_then(|mut labels| labels.remove(ZONE_LABEL)).map_or(Self::Unknown(id), Self::Zone),
        }
    }

    /// Returns the site of more than half of these voters, if there is one.
    #[must_use]
    pub fn with_majority<'a>(voters: &[&'a Self]) -> Option<&'a Self> {
        voters.iter().copied().find(|site| 2 * voters.iter().filter(|other| *other == site).count() > voters.len())
    }
}

/// Returns whether two nodes report that they reach each other.
fn are_linked(reports: &BTreeMap<NodeId, NodeHealth>, first: NodeId, second: NodeId) -> bool {
    let reaches = |from, to| reports.get(&from).is_some_and(|report| report.reached.contains(&to));
    first == second || reaches(first, second) && reaches(second, first)
}

impl Members {
    /// Keeps a connection to every node with which this one may have to hold an election. That saves the handshakes
    /// then, and measures the round trips.
    pub(super) fn keep_links_open(&self) {
        let mut nodes = self.view.membership().nodes;
        nodes.retain(|_, node| node.standing != VotingEligibility::Learner);
        if self.node.database().is_none() && nodes.remove(&self.node.id()).is_some() {
            nodes.iter().for_each(|(id, node)| self.node.links().keep_open(*id, &node.peer_address));
        }
    }

    /// Returns what a node knows of itself, if it responds.
    pub(super) async fn report_of(&self, id: NodeId) -> Option<NodeHealth> {
        self.status_and_report(id).await.map(|(_, report)| report)
    }

    /// As [`Self::report_of`], with the node's status.
    pub(super) async fn status_and_report(&self, id: NodeId) -> Option<(NodeStatus, NodeHealth)> {
        if id == self.node.id() {
            return Some((self.health.status(), self.health.local()));
        }
        let address = self.view.membership().nodes.remove(&id)?.peer_address;
        let call = async |request| self.node.call(id, &address, &request, PROBE_TIMEOUT).await.ok();
        let RpcResponse::Status(status) = call(RpcRequest::Status).await? else { return None };
        status.quarantined.is_none().then_some(())?;
        let RpcResponse::Polled(bytes) = call(RpcRequest::Poll(NodeHealthPoll.into())).await? else { return None };
        Some((*status, NodeHealthPoll::decode(bytes.as_slice())?))
    }

    async fn reports(&self, nodes: &BTreeSet<NodeId>) -> BTreeMap<NodeId, NodeHealth> {
        let reports = nodes.iter().map(async |id| Some((*id, self.report_of(*id).await?)));
        join_all(reports).await.into_iter().flatten().collect()
    }

    /// Returns whether each of these nodes reaches all the others.
    pub(super) async fn are_all_linked(&self, nodes: &BTreeSet<NodeId>) -> bool {
        let reports = self.reports(nodes).await;
        nodes.iter().all(|first| nodes.iter().all(|second| are_linked(&reports, *first, *second)))
    }

    /// Returns the voters that would serve better than this node: those that reach every voter that it reaches, and
    /// whose report is `suitable`.
    pub(crate) async fn better_leaders(&self, suitable: fn(&NodeHealth) -> bool) -> BTreeSet<NodeId> {
        let membership = self.view.membership();
        let reports = self.reports(&membership.voters.iter().flatten().copied().collect()).await;
        let is_better = |id: &NodeId, report: &NodeHealth| {
            membership.nodes.get(id).is_some_and(|node| node.standing == VotingEligibility::Voter)
                && report.slow_disk.is_none()
                && suitable(report)
                && (self.node.database().is_some() || reports.keys().all(|other| are_linked(&reports, *id, *other)))
        };
        reports.iter().filter(|(id, report)| is_better(id, report)).map(|(id, _)| *id).collect()
    }
}
