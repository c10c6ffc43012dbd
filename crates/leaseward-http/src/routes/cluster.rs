//! Serves the cluster status and the OpenAPI document.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::extract::State;
use axum::{Extension, Json};
use leaseward_core::internal::problems::{Sources, Survey, list};
use leaseward_raft::{NodeInfo, Replica};
use leaseward_state::notify::{Problem, Urgency};
use leaseward_state::{Code, State as ClusterState};
use serde_json::Value;
use tokio::time::timeout;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::api::Api;
use crate::extract::{Consistency, Freshness, NoParams, Params};
use crate::model::{ClusterStatus, Count, DatabaseProblem, Duration, Health, Leasing, Node, NodeRole, StatusReport};
use crate::response::{AtRevision, Fault};
use crate::routes::check_not_quarantined;
use crate::view::nodes;
use crate::{config, leasing, server};

pub(crate) fn routes() -> OpenApiRouter<Api> {
    OpenApiRouter::new().routes(routes!(status)).routes(routes!(openapi))
}

/// Returns the cluster status, with the list of current problems.
///
/// Without a leader, the status comes from the responding node's local state.
#[utoipa::path(get, path = "/v1/cluster", responses((status = 200, body = StatusReport)))]
async fn status(
    State(api): State<Api>,
    fresh: Freshness,
    Params(NoParams {}): Params<NoParams>,
) -> Result<AtRevision<Json<StatusReport>>, Fault> {
    let stale = fresh.consistency() == Consistency::Stale;
    // Lost commits stop every node, so no other one has a better status.
    let has_stopped = matches!(api.replica.leasing().problem, Some((Code::DatabaseLostCommits, _)));
    check_not_quarantined(&api, stale || has_stopped)?;

    let local = api.read_local(&fresh)?;
    let read = async {
        match stale {
            true => None,
            false => {
                timeout(leasing::status_read_timeout(&api.replica), api.read(&fresh)).await.ok().and_then(Result::ok)
            }
        }
    };
    let (state, survey) = tokio::join!(read, Survey::take(&api.replica));
    let has_leader = state.is_some() || (stale && !has_stopped && api.reachable_leader().is_some());

    let (state, replica) = (state.unwrap_or(local), &api.replica);
    let leasing = Leasing { node_problems: nodes::database_problems(&survey), ..leasing::local(replica, &state) };
    let lost_versions = &api.content.lost_versions();
    let problems = list(Sources { replica, state: &state, survey: &survey, lost_versions, has_leader });

    let leader = api.leader_name().filter(|_| has_leader);
    let status = summary(replica, &state, &survey, leader, &leasing, &problems);
    let report = StatusReport {
        node_stats: nodes::stats(&survey, status.leader.as_deref()),
        status,
        problems: problems.into_iter().map(nodes::problem).collect(),
        leasing: Some(leasing),
        feature_level: Some(state.feature_level()),
        restore_wait: state.restore_wait().map(Duration::from),
    };
    Ok(AtRevision(state.revision(), Json(report)))
}

fn summary(
    replica: &Replica,
    state: &ClusterState,
    survey: &Survey,
    leader: Option<String>,
    leasing: &Leasing,
    problems: &[Problem],
) -> ClusterStatus {
    let (voters, learners): (Vec<_>, Vec<_>) =
        nodes::nodes(survey).into_iter().partition(|node| matches!(node.role, NodeRole::Leader | NodeRole::Voter));
    let (health, mut sentence) =
        health(&voters, survey.spare_voters(leasing.voters_needed), leader.as_deref(), problems, leasing);
    // An operator who reads "no leader" might start a recovery.
    if let Some((node, leader)) = survey.node_with_leader().filter(|_| leader.is_none() && leasing.problem.is_none()) {
        let (leader, NodeInfo { name, api_address, .. }) = (&leader.info.name, &node.info);
        sentence = format!("this node cannot reach the leader {leader}, but {name} can: use --addr {api_address}");
    }

    let mut in_sync = Count::default();
    for (name, set) in state.sets() {
        let Count { of, all } = config::view::sync_count(state, name, set);
        in_sync = Count { of: in_sync.of + of, all: in_sync.all + all };
    }
    ClusterStatus {
        cluster: format!("{:032x}", replica.cluster()),
        health,
        sentence,
        leader,
        term: replica.status().term,
        revision: state.revision().into(),
        voters,
        learners,
        machines: count(state.machines().map(|(_, machine)| match (&machine.session, &machine.cordoned) {
            (None, _) => "lost",
            (Some(_), Some(_)) => "cordoned",
            (Some(_), None) => "connected",
        })),
        leases: count(state.leases().map(|(_, lease)| if lease.grant().is_some() { "held" } else { "delayed" })),
        sessions: state.sessions().count() as u64,
        servers: count(state.servers().map(|(name, server)| server::view::label(state, name, server))),
        sets: state.sets().count() as u64,
        in_sync,
        warnings: problems.iter().map(|it| it.text.clone()).collect(),
    }
}

fn count<'a>(labels: impl Iterator<Item = &'a str>) -> BTreeMap<String, u64> {
    let mut counts = BTreeMap::new();
    for label in labels {
        *counts.entry(label.to_owned()).or_default() += 1;
    }
    counts
}

fn health(
    voters: &[Node],
    spare: usize,
    leader: Option<&str>,
    problems: &[Problem],
    leasing: &Leasing,
) -> (Health, String) {
    let (total, down) = (voters.len(), voters.iter().filter(|node| !node.up).count());
    let Some(leader) = leader else {
        let sentence = match &leasing.problem {
            Some(DatabaseProblem { code, detail }) => {
                format!("no leader: the leasing database is unusable ({code}): {detail}")
            }
            // A leader that this node cannot reach continues alone.
            None if leasing.database.is_some() => {
                format!("no contact with a leader: {down} of {total} voters unreachable")
            }
            None => format!("no leader: {down} of {total} voters down; nothing can be committed"),
        };
        return (Health::Down, sentence);
    };

    let first = problems.iter().find(|it| it.degrades);
    if down > 0 {
        let tolerance = match spare {
            0 => "no further failure can be tolerated".to_owned(),
            spare => format!("{spare} more may fail"),
        };
        let critical = first.filter(|it| it.severity == Urgency::Critical);
        let critical = critical.map_or_else(String::new, |it| format!("; {}", it.text));
        return (Health::Degraded, format!("{down} of {total} voters down, {tolerance}{critical}"));
    }

    // The count is that of the whole list, which is shown below the sentence.
    match (first, problems.len()) {
        (None, _) if total == 1 => (Health::Ok, format!("1 voter up, {leader} leads, {spare} may fail")),
        (None, _) => (Health::Ok, format!("all {total} voters up, {leader} leads, {spare} may fail")),
        (Some(only), 1) => (Health::Degraded, only.text.clone()),
        (Some(first), all) => (Health::Degraded, format!("{all} problems, first: {}", first.text)),
    }
}

/// Returns the OpenAPI document of this API.
#[utoipa::path(get, path = "/v1/openapi.json", responses((status = 200, body = serde_json::Value)))]
async fn openapi(Extension(document): Extension<Arc<Value>>, Params(NoParams {}): Params<NoParams>) -> Json<Value> {
    Json(Value::clone(&document))
}
