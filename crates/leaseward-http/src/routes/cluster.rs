//! Serves the cluster status and the OpenAPI document.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::extract::State;
use axum::{Extension, Json};
use leaseward_state::config::{MemberSync, SyncState};
use leaseward_state::internal::{HostConflict, host_conflicts};
use leaseward_state::server::FenceLevel;
use leaseward_state::state::ConfigSet;
use leaseward_state::{Code, MachineName, SetName, State as ClusterState};
use serde_json::Value;
use tokio::time::timeout;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::api::Api;
use crate::extract::{Consistency, Freshness, NoParams, Params};
use crate::limits::CLAIM_REPORTED_FOR;
use crate::model::{
    ClusterStatus, Count, DatabaseProblem, Duration, Health, Leasing, Node, NodeRole, ServerPhase, StatusReport,
};
use crate::node_stats::Samples;
use crate::response::{At, Fault};
use crate::routes::check_not_quarantined;
use crate::routes::nodes::nodes;
use crate::{capabilities, config, leasing, server};

pub(crate) fn routes() -> OpenApiRouter<Api> {
    OpenApiRouter::new().routes(routes!(status)).routes(routes!(openapi))
}

/// Returns the cluster status.
///
/// Without a leader, the status comes from the responding node's local state.
#[utoipa::path(get, path = "/v1/cluster", responses((status = 200, body = StatusReport)))]
async fn status(
    State(api): State<Api>,
    fresh: Freshness,
    Params(NoParams {}): Params<NoParams>,
) -> Result<At<Json<StatusReport>>, Fault> {
    let stale = fresh.consistency() == Consistency::Stale;
    // Lost commits stop every node, so no other one has a better status.
    let has_stopped = matches!(api.replica.leasing().problem, Some((Code::DatabaseLostCommits, _)));
    check_not_quarantined(&api, stale || has_stopped)?;
    let here = api.read_here(&fresh)?;
    let read = async {
        match stale {
            true => None,
            false => {
                timeout(leasing::status_read_timeout(&api.replica), api.read(&fresh)).await.ok().and_then(Result::ok)
            }
        }
    };
    let probe = async {
        let nodes = nodes(&api).await;
        (Samples::take(&api.replica, &nodes).await, nodes)
    };
    let (state, (samples, nodes), node_problems) = tokio::join!(read, probe, leasing::node_problems(&api.replica));
    let answers = state.is_some() || (stale && !has_stopped && api.leader_heard().is_some());
    let state = state.unwrap_or(here);
    let status = api.replica.status();
    let leader = api.leader_name().filter(|_| answers);
    let cluster = format!("{:032x}", api.replica.cluster());
    let leasing = Leasing { node_problems, ..leasing::local(&api.replica, &state) };
    let faults =
        samples.disk_warnings().chain(host_warnings(&api, &state)).chain(lost_content(&api.content.lost_versions()));
    let mut said = summary(cluster, &state, nodes, leader, status.term, &leasing, faults.collect());
    said.warnings.extend_from_slice(&leasing.warnings);
    said.warnings.extend(crate::advice::all(&api.replica, &state, status.membership.nodes.len()));
    said.warnings.extend(crate::notify::view::warnings(&state));
    said.warnings.extend(samples.clock_warning());
    let node_stats = samples.stats(said.leader.as_deref());
    if !answers {
        let since =
            api.state_as_of().map_or_else(String::new, |as_of| format!(", {} ago", Duration::from(as_of.elapsed())));
        let warning = format!(
            "leases, servers and machines are shown as of the last contact with a leader{since}; servers are \
             stopped on every machine that cannot renew its session"
        );
        said.warnings.insert(0, warning);
    }
    let restore_wait = state.restore_wait().map(Duration::from);
    Ok(At(state.revision(), Json(StatusReport { status: said, leasing: Some(leasing), node_stats, restore_wait })))
}

/// Describes the machines whose names a second host uses, or has lately taken.
fn host_warnings<'a>(api: &'a Api, state: &'a ClusterState) -> impl Iterator<Item = String> {
    host_conflicts(state).filter_map(|(name, conflict)| match conflict {
        HostConflict::Claimed(at, revision) => (api.replica.age_of(at, revision) < CLAIM_REPORTED_FOR).then(|| {
            format!(
                "another host claims the name of machine {name}, probably with a copy of its disk; stop that host's \
                 agent, or give it its own name and an empty data directory"
            )
        }),
        HostConflict::TakenOver(..) => None,
    })
}

fn lost_content(lost: &[(SetName, u64)]) -> Vec<String> {
    let describe = |versions: &[(SetName, u64)]| {
        let numbers: Vec<_> = versions.iter().map(|(_, number)| format!("v{number}")).collect();
        let fix = "publish the same files again, or lower keep_versions to drop old versions (LW0801)";
        format!("the content of config {} {} is lost: {fix}", versions[0].0, numbers.join(", "))
    };
    lost.chunk_by(|a, b| a.0 == b.0).map(describe).collect()
}

/// Returns the whole picture: pure. `faults` are the warnings that the state alone does not show.
pub(crate) fn summary(
    cluster: String,
    state: &ClusterState,
    nodes: Vec<Node>,
    leader: Option<String>,
    term: u64,
    leasing: &Leasing,
    faults: Vec<String>,
) -> ClusterStatus {
    let (voters, learners): (Vec<_>, Vec<_>) =
        nodes.into_iter().partition(|node| matches!(node.role, NodeRole::Leader | NodeRole::Voter));
    let mut warnings = warnings(state, &voters, &learners, leasing);
    warnings.extend(crate::advice::restore_wait(state).filter(|_| crate::advice::blocks_clients(state)));
    warnings.extend(faults);
    warnings.extend(capabilities::warnings(state));
    let (health, sentence) = health(&voters, leader.as_deref(), &warnings, leasing);
    let mut in_sync = Count::default();
    for (name, set, machine, _) in synced(state) {
        in_sync.all += 1;
        in_sync.of += u64::from(config::view::is_in_sync(state, name, set, machine));
    }
    ClusterStatus {
        cluster,
        health,
        sentence,
        leader,
        term,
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
        servers: count(state.servers().map(|(_, server)| server::view::label(server))),
        sets: state.sets().count() as u64,
        in_sync,
        warnings,
    }
}

fn count<'a>(words: impl Iterator<Item = &'a str>) -> BTreeMap<String, u64> {
    let mut counts = BTreeMap::new();
    for word in words {
        *counts.entry(word.to_owned()).or_default() += 1;
    }
    counts
}

/// Returns the voters that respond but cannot vote yet. Until a node has replayed its log, it reports an empty one.
fn starting(voters: &[Node]) -> impl Iterator<Item = &Node> {
    let whole_log = voters.iter().find(|node| node.role == NodeRole::Leader).and_then(|leader| leader.applied);
    voters.iter().filter(move |node| node.up && whole_log > Some(0) && node.lag >= whole_log)
}

fn health(voters: &[Node], leader: Option<&str>, warnings: &[String], leasing: &Leasing) -> (Health, String) {
    let (all, down) = (voters.len(), voters.iter().filter(|node| !node.up).count());
    let Some(leader) = leader else {
        let sentence = match &leasing.problem {
            Some(DatabaseProblem { code, detail }) => {
                format!("no leader: the leasing database is unusable ({code}): {detail}")
            }
            // A leader that this node cannot reach continues alone.
            None if leasing.database.is_some() => {
                format!("no contact with a leader: {down} of {all} voters unreachable")
            }
            None => format!("no leader: {down} of {all} voters down; nothing can be committed"),
        };
        return (Health::Down, sentence);
    };
    let able = voters.iter().filter(|node| node.up && !leasing.node_problems.contains_key(&node.name)).count();
    let spare = able.saturating_sub(leasing.voters_needed);
    if down > 0 {
        let room = match spare {
            0 => "no further failure can be tolerated".to_owned(),
            spare => format!("{spare} more may fail"),
        };
        return (Health::Degraded, format!("{down} of {all} voters down, {room}"));
    }
    match warnings.len() {
        0 => (Health::Ok, format!("all {all} voters up, {leader} leads, {spare} may fail")),
        1 => (Health::Degraded, warnings[0].clone()),
        more => (Health::Degraded, format!("{more} warnings, first: {}", warnings[0])),
    }
}

/// Returns what members said of each set. Who is none any more said things, too.
fn synced(state: &ClusterState) -> impl Iterator<Item = (&SetName, &ConfigSet, &MachineName, &MemberSync)> {
    state.sets().flat_map(move |(name, set)| {
        let said = move |(machine, _)| Some((name, set, machine, state.sync(name, machine)?));
        state.members_of(name, set).filter_map(said)
    })
}

fn warnings(state: &ClusterState, voters: &[Node], others: &[Node], leasing: &Leasing) -> Vec<String> {
    let mut warnings = server::outage::warnings(state);
    for node in voters.iter().chain(others).filter(|node| node.up) {
        if let Some(DatabaseProblem { code, detail }) = leasing.node_problems.get(&node.name) {
            warnings.push(format!("node {} cannot use the database, so it cannot lead: {detail} ({code})", node.name));
        }
    }
    for node in starting(voters).filter(|_| leasing.database.is_none()) {
        warnings.push(format!("voter {} is still starting, and cannot vote yet", node.name));
    }
    for node in voters.iter().filter(|node| !node.up) {
        match (&node.quarantined, &node.instead) {
            (Some(why), _) => warnings.push(format!("voter {} is out of service: {why}", node.name)),
            (_, Some(why)) => {
                warnings
                    .push(format!("voter {} is unreachable; another node responds at its address: {why}", node.name));
            }
            (None, None) => warnings.push(format!("voter {} is unreachable", node.name)),
        }
    }
    for node in voters.iter().chain(others).filter(|node| node.disk_full) {
        warnings.push(format!("the disk of node {} is full: the node cannot store config or lead (LW0605)", node.name));
    }
    // Of a full disk that is no news, and who does not vote gets no vote without it.
    for node in voters.iter().filter(|node| node.up && node.lacks_content && !node.disk_full) {
        let what = "it is fetching the rest, and logs any blob that no voter has (LW0801)";
        warnings.push(format!("voter {} may be missing config content: {what}", node.name));
    }
    if let [alone] = voters
        && others.iter().any(|node| !node.up)
    {
        warnings.push(format!("{} is the only voter: losing it stops the cluster", alone.name));
    }
    for node in others.iter().filter(|node| !node.up) {
        warnings.push(match &node.quarantined {
            Some(why) => format!("node {} is out of service: {why}", node.name),
            None => format!("non-voting node {} is unreachable", node.name),
        });
    }
    warnings.extend(missing_votes(voters, others, state.policy().voters_max, leasing));
    for (name, machine) in state.machines().filter(|(_, machine)| machine.session.is_none()) {
        warnings.push(format!("machine {name} has been lost since {}", crate::model::Time::from(machine.since)));
    }
    if let Some(pause) = &state.policy().maintenance {
        let until = pause.until.map_or_else(String::new, |until| format!(" until {}", crate::model::Time::from(until)));
        warnings.push(format!("maintenance{until}: nothing is moved or restarted: {}", pause.why));
    }
    for (name, _) in state.drains().filter(|(_, drain)| drain.has_failed) {
        warnings
            .push(format!("the drain of machine {name} missed its deadline: see `leaseward explain machine/{name}`"));
    }
    let quarantined = |machine: &leaseward_state::machine::Machine| {
        machine.cordoned.as_ref().filter(|cordon| cordon.quarantine).map(|cordon| cordon.why.clone())
    };
    for (name, why) in state.machines().filter_map(|(name, machine)| Some((name, quarantined(machine)?))) {
        warnings.push(format!("machine {name} is quarantined: {why}"));
    }
    for (name, server) in state.servers() {
        if let Some((machine, link)) = server::view::link_outage(state, server) {
            warnings.push(format!("server {name} may be unreachable on {machine}: {link}"));
        }
    }
    for (name, fault) in state.machines().filter_map(|(name, _)| Some((name, state.disk_fault(name)?))) {
        warnings.push(format!("machine {name} may be unable to start servers: {fault}"));
    }
    for (machine, report) in state.network_reports() {
        let faults = state.service_faults(machine, report).into_values().map(|link| link.to_string());
        warnings.extend(faults.chain(report.alerts.clone()).map(|text| format!("machine {machine}: {text}")));
    }
    for (name, server) in state.servers() {
        if let Some(at) = server.assignment().filter(|at| at.fence.level == FenceLevel::F0) {
            warnings.push(format!(
                "server {name} runs unfenced on {}, which cannot guarantee to stop it in time (fence level F0)",
                at.machine
            ));
        }
        match server::view::phase(server) {
            ServerPhase::Stuck => {
                let status = server::view::server(state, name, server).status;
                warnings.push(format!("server {name}: {status}"));
            }
            ServerPhase::Failed => {
                warnings.push(format!("server {name} failed: {}", server::view::server(state, name, server).status));
            }
            ServerPhase::Running if server::view::is_suspended(server) => {
                warnings.push(format!("server {name} is suspended, and serves nothing until it is resumed"));
            }
            ServerPhase::Unhealthy => warnings.push(format!("server {name} is failing its health checks")),
            _ => {}
        }
    }
    for (set, _, machine, sync) in synced(state) {
        match &sync.state {
            SyncState::Rejected { version, why } => {
                warnings.push(format!("config {set} v{version} was rejected by {machine}: {why}"));
            }
            SyncState::Drifted { .. } => warnings.push(format!("config {set} has drifted on {machine}")),
            _ => {}
        }
    }
    warnings
}

/// Says which nodes should vote and do not yet: fewer may fail than there are nodes for.
fn missing_votes(voters: &[Node], others: &[Node], voters_max: u32, leasing: &Leasing) -> Option<String> {
    let waiting: Vec<_> = others.iter().filter(|node| node.up && node.role == NodeRole::Standby).collect();
    let may_vote = (voters.len() + waiting.len()).min(voters_max as usize);
    // With Raft, an even number of voters bears no more losses than one less.
    let wanted = if leasing.database.is_some() { voters.len() + waiting.len() } else { may_vote.saturating_sub(1) | 1 };
    let names: Vec<_> = waiting.iter().map(|node| node.name.as_str()).collect();
    (!waiting.is_empty() && wanted > voters.len()).then(|| {
        format!("only {} of {wanted} nodes are voters so far: waiting for {}", voters.len(), names.join(" and "))
    })
}

/// Returns the OpenAPI document of this API.
#[utoipa::path(get, path = "/v1/openapi.json", responses((status = 200, body = serde_json::Value)))]
async fn openapi(Extension(document): Extension<Arc<Value>>, Params(NoParams {}): Params<NoParams>) -> Json<Value> {
    Json(Value::clone(&document))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_voter_that_still_replays_its_log_is_starting() {
        let voters = [("n1", NodeRole::Leader, 0), ("n2", NodeRole::Voter, 899), ("n3", NodeRole::Voter, 900)]
            .map(|(name, role, lag)| Node { lag: Some(lag), applied: Some(900), ..node(name, role, true) });
        assert_eq!(starting(&voters).map(|node| &node.name).collect::<Vec<_>>(), ["n3"]);
        assert_eq!(starting(&voters[1..]).count(), 0);
    }

    fn node(name: &str, role: NodeRole, up: bool) -> Node {
        Node {
            id: 1,
            name: name.into(),
            role,
            witness: false,
            up,
            lag: None,
            applied: None,
            version: None,
            feature_level: None,
            quarantined: None,
            instead: None,
            disk_full: false,
            lacks_content: false,
            peer_address: String::new(),
            api_address: String::new(),
            answered_in: None,
        }
    }

    /// `1` votes, `2s` stands by, `3sx` does so and does not answer, `4l` learns only.
    fn says(text: &str) -> String {
        let voters = text.split(' ').filter(|word| !word.contains(['s', 'l'])).count();
        says_with(text, &Leasing { voters_needed: voters / 2 + 1, ..Leasing::default() })
    }

    fn says_with(text: &str, leasing: &Leasing) -> String {
        let node = |word: &str| {
            let role = match (word.contains('s'), word.contains('l')) {
                (true, _) => NodeRole::Standby,
                (_, true) => NodeRole::Learner,
                _ => NodeRole::Voter,
            };
            node(&format!("n{}", &word[..1]), role, !word.contains('x'))
        };
        let status = summary(
            String::new(),
            &ClusterState::default(),
            text.split(' ').map(node).collect(),
            Some("n1".into()),
            1,
            leasing,
            Vec::new(),
        );
        format!("{:?}: {}", status.health, status.sentence)
    }

    #[test]
    fn with_a_database_every_node_votes_and_one_is_enough() {
        let leasing = Leasing { voters_needed: 1, database: Some(String::new()), ..Leasing::default() };
        assert_eq!(says_with("1 2", &leasing), "Ok: all 2 voters up, n1 leads, 1 may fail");
        assert_eq!(says_with("1 2 3x", &leasing), "Degraded: 1 of 3 voters down, 1 more may fail");
        assert_eq!(says_with("1 2s", &leasing), "Degraded: only 1 of 2 nodes are voters so far: waiting for n2");
    }

    #[test]
    fn nodes_that_should_vote_and_do_not_yet_are_missed() {
        for (seen, expected) in [
            ("1", "Ok: all 1 voters up, n1 leads, 0 may fail"),
            ("1 2s", "Ok: all 1 voters up, n1 leads, 0 may fail"),
            ("1 2s 3s", "Degraded: only 1 of 3 nodes are voters so far: waiting for n2 and n3"),
            ("1 2 3s", "Degraded: only 2 of 3 nodes are voters so far: waiting for n3"),
            ("1 2s 3l", "Ok: all 1 voters up, n1 leads, 0 may fail"),
            ("1 2 3 4s", "Ok: all 3 voters up, n1 leads, 1 may fail"),
            ("1 2 3 4 5 6s 7s", "Ok: all 5 voters up, n1 leads, 2 may fail"),
            ("1 2 3x 4s", "Degraded: 1 of 3 voters down, no further failure can be tolerated"),
            ("1 2s 3sx", "Degraded: 2 warnings, first: n1 is the only voter: losing it stops the cluster"),
        ] {
            assert_eq!(says(seen), expected, "{seen}");
        }
    }
}
