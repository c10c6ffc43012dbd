//! Asks every node for its status, its clock and what it knows of its own health.
//!
//! Invariant: a node is asked for more than its status only if its feature level has the request. An older one would
//! drop the connection.

use std::collections::BTreeSet;
use std::time::Duration;

use leaseward_os::TaskSet;
use leaseward_raft::net::connection::CallError;
use leaseward_raft::net::wire::{NodeStatus, Purpose, RpcRequest, RpcResponse};
use leaseward_raft::runtime::clock::wall_millis;
use leaseward_raft::{NodeId, NodeInfo, Replica, VotingEligibility};
use leaseward_state::machine::{NodeHealth, NodeHealthPoll};
use leaseward_state::poll::Respond;
use leaseward_state::rules::SafetyRule;
use leaseward_state::{Code, Revision};
use tokio::time::{Instant, sleep};

use crate::limits::{CONTENT_LATE_AFTER, SURVEY_TIMEOUT};

/// The nodes of the cluster, as one of them sees them.
#[derive(Debug, Clone, Default)]
pub struct Survey {
    /// All nodes, by ascending ID.
    pub nodes: Vec<SurveyedNode>,
}

/// A node's place in the membership, with its response to the survey.
#[derive(Debug, Clone)]
pub struct SurveyedNode {
    /// The node's ID.
    pub id: NodeId,
    /// The node's name, addresses and right to vote.
    pub info: NodeInfo,
    /// Whether the node leads.
    pub leads: bool,
    /// Whether the node votes.
    pub votes: bool,
    /// How many entries the node is behind the leader, if both responded.
    pub lag: Option<u64>,
    /// Whether it is a running voter that lacks committed entries, so that it could not help to commit another.
    pub is_behind: bool,
    /// The node's response, or the default if the node is unreachable.
    pub response: NodeResponse,
}

/// A node's response. An unreachable node has the default.
#[derive(Debug, Clone, Default)]
pub struct NodeResponse {
    /// The node's status, and the time that the request took.
    pub status: Option<(NodeStatus, Duration)>,
    /// Whether the node responded and is in service.
    pub is_up: bool,
    /// Why the node is out of service.
    pub out_of_service: Option<String>,
    /// The response of a different node at its address.
    pub instead: Option<String>,
    /// Whether its disk is too full for config content and proposals.
    pub is_disk_full: bool,
    /// Whether it lacks config content that it should have by now.
    pub lacks_content: bool,
    /// How far its wall clock is ahead of the asking node's. The error is at most half the round trip.
    pub ahead_ms: Option<i64>,
    /// The 99th percentile of its recent disk syncs.
    pub fsync_p99_us: Option<u64>,
    /// The code and the cause, if it cannot use the leasing database.
    pub database_problem: Option<(String, String)>,
    /// What only the node itself can know.
    pub health: NodeHealth,
}

impl SurveyedNode {
    /// Returns whether it may ever vote, and so lead.
    pub(crate) fn may_vote(&self) -> bool {
        self.info.standing != VotingEligibility::Learner
    }

    /// Returns whether it could vote now. In an idle cluster, a voter with a stalled disk responds and is not behind.
    fn is_working_voter(&self) -> bool {
        self.votes && self.response.is_up && !self.response.health.is_disk_stalled
    }
}

impl Survey {
    /// Asks all nodes at the same time. It needs no leader.
    pub async fn take(replica: &Replica) -> Self {
        let mut probes = TaskSet::new();
        let (leader, membership) = (replica.status().leader, replica.shown_membership());
        for (id, info) in membership.nodes {
            let (replica, leads) = (replica.clone(), leader == Some(id));
            let votes = votes(&membership.voters, id);
            probes.spawn(async move {
                let response = response_of(&replica, id).await;
                SurveyedNode { id, info, leads, votes: votes || leads, lag: None, is_behind: false, response }
            });
        }

        let mut survey = Self { nodes: probes.join_all().await };
        survey.nodes.sort_by_key(|node| node.id);

        // The leader's log grows during the survey, and a peer may have just come back. So a node that seems to be
        // behind or cut off is asked again.
        let leader = survey.nodes.iter().find(|node| node.leads).and_then(|node| node.response.status.as_ref());
        let (newest, committed) = leader.map(|(status, _)| (status.last_index, status.applied_index)).unzip();
        let has_log = replica.leasing().database.is_none() && !SafetyRule::VoterBehind.is_disabled();
        let deadline = Instant::now() + SURVEY_TIMEOUT + replica.network_allowance();
        loop {
            for node in &mut survey.nodes {
                let last_index = node.response.status.as_ref().map(|(status, _)| status.last_index);
                node.lag = newest.zip(last_index).map(|(newest, index)| newest.saturating_sub(index));
                node.is_behind = has_log && node.votes && node.response.is_up && last_index < committed;
            }
            let cut_off: Vec<_> = survey.broken_links().into_iter().map(|(from, _)| from.id).collect();
            let is_doubtful = |node: &SurveyedNode| node.is_behind || cut_off.contains(&node.id);
            let doubtful: Vec<_> = (0..survey.nodes.len()).filter(|index| is_doubtful(&survey.nodes[*index])).collect();
            if doubtful.is_empty() || Instant::now() >= deadline {
                return survey;
            }
            sleep(SURVEY_TIMEOUT / 20).await;
            for index in doubtful {
                survey.nodes[index].response = response_of(replica, survey.nodes[index].id).await;
            }
        }
    }

    /// Returns each pair of running voters of which the first cannot reach the second. A pair appears once.
    pub(crate) fn broken_links(&self) -> Vec<(&SurveyedNode, &SurveyedNode)> {
        let is_checked = !SafetyRule::VoterLinks.is_disabled();
        let voters = || self.nodes.iter().filter(|node| node.votes && node.response.is_up && is_checked);
        let misses = |from: &SurveyedNode, to: &SurveyedNode| from.response.health.unreachable.contains(&to.id);
        let pairs = voters().flat_map(|from| voters().map(move |to| (from, to)));
        pairs.filter(|(from, to)| misses(from, to) && (from.id < to.id || !misses(to, from))).collect()
    }

    /// Returns how many voters would still work without the nodes of these names, and the most votes that one of them
    /// could get over the links that work.
    #[must_use]
    pub fn voters_without(&self, lost: &[String]) -> (usize, usize) {
        let is_left = |node: &&SurveyedNode| node.is_working_voter() && !lost.contains(&node.info.name);
        let left = || self.nodes.iter().filter(is_left).map(|node| node.id);
        let broken: Vec<_> = self.broken_links().into_iter().map(|(from, to)| (from.id, to.id)).collect();
        let votes = |candidate| {
            left().filter(|id| !broken.contains(&(candidate, *id)) && !broken.contains(&(*id, candidate))).count()
        };
        (left().count(), left().map(votes).max().unwrap_or_default())
    }

    /// Returns a node through which renewals succeed now, and its leader. It matters to a node that has no leader.
    #[must_use]
    pub fn node_with_leader(&self) -> Option<(&SurveyedNode, &SurveyedNode)> {
        self.nodes.iter().filter(|node| node.response.is_up).find_map(|node| {
            let (leader, health) = (node.response.status.as_ref()?.0.leader?, &node.response.health);
            let leader = self.nodes.iter().find(|other| other.id == leader && !other.response.is_up)?;
            let renews = health.renewal_gap?.ended_ago_ms.is_some() && health.reached.contains(&leader.id);
            renews.then_some((node, leader))
        })
    }

    /// Describes the snapshot that a node is receiving, if it is.
    pub(crate) fn transfer_to(&self, id: NodeId) -> Option<String> {
        let (sent, size) = self.nodes.iter().find(|node| node.leads)?.response.health.transfers.get(&id)?;
        Some(format!("it has received {}% of a snapshot of {:.1} MB", sent * 100 / size.max(&1), *size as f64 / 1e6))
    }

    /// Returns how many voters may fail, whichever they are, if the cluster needs `needed` of them.
    #[must_use]
    pub fn spare_voters(&self, needed: usize) -> usize {
        let is_able = |node: &&SurveyedNode| {
            let response = &node.response;
            node.is_working_voter() && !node.is_behind && !response.is_disk_full && response.database_problem.is_none()
        };
        let mut able: BTreeSet<_> = self.nodes.iter().filter(is_able).map(|node| node.id).collect();

        // The voters that remain all reach each other, so any quorum of them elects a leader.
        for (from, to) in self.broken_links() {
            if able.contains(&from.id) {
                able.remove(&to.id);
            }
        }
        able.len().saturating_sub(needed)
    }
}

async fn response_of(replica: &Replica, id: NodeId) -> NodeResponse {
    if id == replica.node() { own_response(replica) } else { query_node(replica, id).await }
}

/// While the voters change, both the old and the new ones need a quorum, so only a node among both can be counted on.
fn votes(voters: &[BTreeSet<NodeId>], id: NodeId) -> bool {
    !voters.is_empty() && voters.iter().all(|voters| voters.contains(&id))
}

fn response_from_status(replica: &Replica, status: NodeStatus, took: Duration) -> NodeResponse {
    NodeResponse {
        is_up: status.quarantined.is_none(),
        out_of_service: status.quarantined.clone(),
        lacks_content: is_late(replica, status.content_complete),
        status: Some((status, took)),
        ..NodeResponse::default()
    }
}

fn own_response(replica: &Replica) -> NodeResponse {
    NodeResponse {
        is_disk_full: replica.is_disk_full(),
        ahead_ms: Some(0),
        fsync_p99_us: replica.fsync_p99_us(),
        database_problem: replica.leasing().problem.map(|(code, reason)| (code.into(), reason)),
        health: replica.local_health(),
        ..response_from_status(replica, replica.status(), Duration::ZERO)
    }
}

async fn send_request(replica: &Replica, node: NodeId, request: RpcRequest) -> Result<RpcResponse, CallError> {
    replica.ask(node, Purpose::Control, &request, SURVEY_TIMEOUT).await
}

async fn query_node(replica: &Replica, node: NodeId) -> NodeResponse {
    let began = Instant::now();
    let status = match send_request(replica, node, RpcRequest::Status).await {
        Ok(RpcResponse::Status(status)) => *status,
        Err(CallError::Refused { code, why }) => {
            return match Code::parse(&code) {
                Some(Code::WrongCluster) => NodeResponse { instead: Some(why), ..NodeResponse::default() },
                Some(Code::NodeFailed | Code::NodeOpening) => {
                    NodeResponse { out_of_service: Some(why), ..NodeResponse::default() }
                }
                _ => NodeResponse::default(),
            };
        }
        _ => return NodeResponse::default(),
    };
    let mut response = response_from_status(replica, status, began.elapsed());

    let ask = async |request| send_request(replica, node, request).await.ok();
    let sent = wall_millis();
    let ((stats, received), full, health, database) = tokio::join!(
        async { (ask(RpcRequest::Stats).await, wall_millis()) },
        ask(RpcRequest::Full),
        ask(RpcRequest::Poll(NodeHealthPoll.into())),
        async { if replica.leasing().database.is_some() { ask(RpcRequest::DatabaseHealth).await } else { None } },
    );

    if let Some(RpcResponse::Stats { wall_ms, fsync_p99_us }) = stats {
        // A stall or a clock step on this node would look like an offset.
        let round_trip = received.checked_sub(sent).filter(|ms| u128::from(*ms) <= SURVEY_TIMEOUT.as_millis());
        response.ahead_ms = round_trip.and_then(|round_trip| wall_ms.checked_signed_diff(sent + round_trip / 2));
        response.fsync_p99_us = fsync_p99_us;
    }
    response.is_disk_full = matches!(full, Some(RpcResponse::Yes(true)));
    if let Some(RpcResponse::Polled(bytes)) = health {
        response.health = NodeHealthPoll::decode(bytes.as_slice()).unwrap_or_default();
    }
    if let Some(RpcResponse::Failed { code, why }) = database {
        response.database_problem = Some((code, why));
    }
    response
}

/// Returns whether a node that holds all content up to a revision should have more by now.
fn is_late(replica: &Replica, complete: Revision) -> bool {
    let state = std::sync::Arc::clone(&replica.published().borrow().state);
    let newer = state.sets().flat_map(|(_, set)| set.versions.values().rev().take_while(|new| new.revision > complete));
    newer.map(|version| replica.age_of(version.at, version.revision)).any(|age| age > CONTENT_LATE_AFTER)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_voter_counts_only_once_the_change_is_complete() {
        let (old, new) = (BTreeSet::from([1]), BTreeSet::from([1, 4, 6]));
        assert_eq!([votes(&[old, new.clone()], 4), votes(&[new], 4), votes(&[], 4)], [false, true, false]);
    }
}
