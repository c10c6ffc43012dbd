//! Renders a survey of the nodes, and the list of problems.

use std::collections::BTreeMap;

use leaseward_core::internal::problems::{Survey, SurveyedNode};
use leaseward_raft::VotingEligibility;
use leaseward_state::notify::Problem;

use crate::model::cluster::ClusterProblem;
use crate::model::{DatabaseProblem, Node, NodeRole, NodeStats};

/// Returns every node, by ascending ID.
pub(crate) fn nodes(survey: &Survey) -> Vec<Node> {
    let node = |SurveyedNode { id, info, leads, votes, lag, response, .. }: &SurveyedNode| {
        let status = response.status.as_ref().map(|(status, _)| status);
        Node {
            id: *id,
            name: info.name.clone(),
            role: match (leads, votes, info.standing) {
                (true, ..) => NodeRole::Leader,
                (_, true, _) => NodeRole::Voter,
                (.., VotingEligibility::Learner) => NodeRole::Learner,
                _ => NodeRole::Standby,
            },
            witness: info.standing == VotingEligibility::Witness,
            up: response.is_up,
            lag: *lag,
            applied: status.map(|status| status.applied_index),
            version: status.map(|status| status.version.clone()),
            feature_level: status.map(|status| status.feature_level),
            quarantined: response.out_of_service.clone(),
            instead: response.instead.clone(),
            disk_full: response.is_disk_full,
            lacks_content: response.lacks_content,
            peer_address: info.peer_address.clone(),
            api_address: info.api_address.clone(),
            answered_in: response.status.as_ref().map(|(_, latency)| (*latency).into()),
        }
    };
    survey.nodes.iter().map(node).collect()
}

/// Returns the measurements of the nodes that have any, with the clock offsets relative to the leader.
pub(crate) fn stats(survey: &Survey, leader: Option<&str>) -> BTreeMap<String, NodeStats> {
    let measured = || survey.nodes.iter().filter_map(|node| Some((node, node.response.ahead_ms?)));
    let leader_ms = measured().find(|(node, _)| Some(node.info.name.as_str()) == leader).map(|(_, ms)| ms);
    let stats = |(node, ahead_ms): (&SurveyedNode, i64)| {
        let clock_offset_ms = leader_ms.map(|leader_ms| ahead_ms.saturating_sub(leader_ms));
        let fsync_p99_ms = node.response.fsync_p99_us.and_then(|us| serde_json::Number::from_f64(us as f64 / 1e3));
        (node.info.name.clone(), NodeStats { clock_offset_ms, fsync_p99_ms })
    };
    measured().map(stats).collect()
}

/// Returns the nodes that respond but cannot use the leasing database.
pub(crate) fn database_problems(survey: &Survey) -> BTreeMap<String, DatabaseProblem> {
    let problem = |node: &SurveyedNode| {
        let (code, detail) = node.response.database_problem.clone()?;
        Some((node.info.name.clone(), DatabaseProblem { code, detail }))
    };
    survey.nodes.iter().filter_map(problem).collect()
}

pub(crate) fn problem(problem: Problem) -> ClusterProblem {
    ClusterProblem {
        id: problem.id(),
        object: problem.object(),
        severity: problem.severity.as_str().to_owned(),
        since: problem.since.unwrap_or_default().into(),
        kind: problem.kind,
        place: Some(problem.place).filter(|place| !place.is_empty()),
        text: problem.text,
        next: problem.next,
    }
}
