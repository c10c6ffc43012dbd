//! Serves health probes and Prometheus metrics from this node's local state.

use std::fmt::{Display, Write as _};
use std::time::Duration;

use axum::Json;
use axum::extract::{Path, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use leaseward_state::config::SyncState;
use leaseward_state::propose::Propose;
use leaseward_state::state::ConfigSet;
use leaseward_state::{Code, MachineName, ServerName, SetName, State as ClusterState};
use serde::Deserialize;
use utoipa::IntoParams;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::api::Api;
use crate::extract::{Consistency, Freshness, NoParams, Params, name, not_found};
use crate::model::{self, ServerHealth, ServerPhase};
use crate::response::{At, Fault};
use crate::routes::cluster::{count, takes_part};
use crate::{problem, view};

pub(crate) fn routes() -> OpenApiRouter<Api> {
    OpenApiRouter::new().routes(routes!(livez)).routes(routes!(readyz)).routes(routes!(server)).routes(routes!(metrics))
}

/// Liveness probe: returns 200 while the process responds.
#[utoipa::path(get, path = "/livez", responses((status = 200, body = String, content_type = "text/plain")))]
async fn livez() -> &'static str {
    "ok\n"
}

/// Readiness probe: returns 200 if this node is in contact with a leader and is not quarantined.
#[utoipa::path(get, path = "/readyz", responses((status = 200, body = String, content_type = "text/plain")))]
async fn readyz(State(api): State<Api>) -> Result<String, Fault> {
    if let Some(why) = api.replica.status().quarantined {
        return Err(problem::of(Code::Quarantined, why).into());
    }
    match api.leader_heard() {
        Some(leader) => Ok(format!("ok, {leader} leads\n")),
        None => Err(problem::of(Code::Unavailable, "this node has no contact with a leader").into()),
    }
}

#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct HealthParams {
    /// Return 200 only if the server runs on this machine.
    #[serde(default)]
    machine: Option<String>,
}

/// Returns 200 only while a server passes its health checks.
///
/// Intended for load balancers. Reads the responding node's local state unless `consistency` is set. Also returns 503
/// if that state is older than the time that the server may run without a renewal.
#[utoipa::path(
    get, path = "/v1/health/server/{name}", params(("name" = String, Path), HealthParams),
    responses(
        (status = 200, body = ServerHealth),
        (status = 503, body = ServerHealth, description = "Not healthy; a Problem if this node cannot tell")
    )
)]
async fn server(
    State(api): State<Api>,
    fresh: Freshness,
    Path(server): Path<String>,
    Params(params): Params<HealthParams>,
) -> Result<At<Response>, Fault> {
    let server: ServerName = name(&server)?;
    takes_part(&api, fresh.consistency() == Consistency::Stale)?;
    let fresh = fresh.or(Consistency::Stale);
    let state = api.read(&fresh).await?;
    let found = state.server(&server).ok_or_else(|| not_found("server", &server))?;
    let object = view::server(&state, &server, found);
    if object.phase == ServerPhase::Running {
        // It ended with its machine's session, which nobody could renew since.
        let session = found.assignment().and_then(|at| state.session(at.session));
        let lasts = Duration::from_millis(session.map_or(0, |session| session.ttl_ms));
        let age = fresh.as_of().map(|as_of| as_of.elapsed());
        if age.is_none_or(|age| age > lasts) {
            let said = age
                .map_or_else(|| "an unknown time ago".to_owned(), |age| format!("{} ago", model::Duration::from(age)));
            let why = format!("this node last saw {server} running {said}; its lease may have expired since");
            let mut late = problem::of(Code::TooStale, why);
            "try another node: this one has no contact with a leader".clone_into(&mut late.hint);
            return Err(late.into());
        }
    }
    let is_there = params.machine.is_none() || params.machine == object.machine;
    let status =
        if object.phase == ServerPhase::Running && is_there { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    let health =
        ServerHealth { server: server.to_string(), phase: object.phase, machine: object.machine, token: object.token };
    Ok(At(state.revision(), (status, Json(health)).into_response()))
}

/// Returns metrics in the Prometheus text format.
#[utoipa::path(get, path = "/metrics", responses((status = 200, body = String, content_type = "text/plain")))]
async fn metrics(State(api): State<Api>, Params(NoParams {}): Params<NoParams>) -> Response {
    let status = api.replica.status();
    let mut page = Exposition::default();
    page.gauge("leaseward_raft_term", "Current Raft term", [("", status.term)]);
    let has_leader = api.leader_heard().is_some();
    let leads = has_leader && api.replica.leading().is_some();
    page.gauge(
        "leaseward_raft_is_leader",
        "Whether this node is the leader and in contact with a quorum",
        [("", u64::from(leads))],
    );
    let about = "Whether this node is in contact with a leader; if not, its cluster metrics may be stale";
    page.gauge("leaseward_raft_has_leader", about, [("", u64::from(has_leader))]);
    page.gauge("leaseward_raft_applied_index", "Index of the last applied log entry", [("", status.applied_index)]);
    page.gauge("leaseward_raft_last_index", "Index of the last log entry", [("", status.last_index)]);
    page.counter("leaseward_storage_log_syncs_total", "Number of log syncs to disk", status.log_syncs);
    let waited = api.replica.log_sync_time().as_secs_f64();
    page.counter("leaseward_storage_log_sync_seconds_total", "Total time spent syncing the log", waited);
    let wall = leaseward_raft::runtime::clock::wall_millis() / 1_000;
    page.gauge("leaseward_wall_clock_seconds", "Wall clock of this node, as Unix time", [("", wall)]);
    of_state(&mut page, &api.here());
    of_leasing(&mut page, &crate::leasing::local(&api.replica, &api.here()));
    if let Some(first) = crate::advice::certificate_expiries(&api.here()).into_values().min() {
        let about = "Earliest expiry of any machine's certificate, as Unix time";
        page.gauge("leaseward_certificate_expiry_timestamp_seconds", about, [("", first / 1_000)]);
    }
    let kind = [(header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")];
    (kind, page.0).into_response()
}

fn of_leasing(page: &mut Exposition, leasing: &model::Leasing) {
    page.gauge("leaseward_leasing_info", "The leasing backend", [(format!("{{backend=\"{}\"}}", leasing.backend), 1)]);
    if leasing.database.is_none() {
        return;
    }
    let about = "Whether this node can use the leasing database";
    page.gauge("leaseward_database_up", about, [("", u64::from(leasing.problem.is_none()))]);
    let has_stopped = leasing.problem.as_ref().is_some_and(|problem| problem.code == Code::DatabaseLostCommits);
    let about = "Whether this node has stopped because the database may have lost commits";
    page.gauge("leaseward_database_needs_recovery", about, [("", u64::from(has_stopped))]);
    page.gauge(
        "leaseward_database_warnings",
        "Settings that put commits or servers at risk",
        [("", leasing.warnings.len())],
    );
    let survived = leasing.survived_outage_ms.map(|ms| ("", Duration::from_millis(ms).as_secs_f64()));
    page.gauge("leaseward_database_survived_outage_seconds", "Longest database outage that stops no server", survived);
}

fn of_state(page: &mut Exposition, state: &ClusterState) {
    let labelled = |label: &str, counts: std::collections::BTreeMap<String, u64>| {
        counts.into_iter().map(|(word, count)| (format!("{{{label}=\"{word}\"}}"), count)).collect::<Vec<_>>()
    };
    let leases = count(state.leases().map(|(_, lease)| if lease.grant().is_some() { "held" } else { "delayed" }));
    let servers = count(state.servers().map(|(_, server)| view::phase(server).as_str()));
    let machines = count(state.machines().map(|(_, machine)| match machine.session {
        Some(_) => "connected",
        None => "lost",
    }));
    page.gauge("leaseward_revision", "The revision of this node's state", [("", state.revision().0)]);
    page.gauge("leaseward_sessions", "Open sessions", [("", state.sessions().count() as u64)]);
    page.gauge("leaseward_leases", "Leases by state", labelled("state", leases));
    page.gauge("leaseward_servers", "Servers by phase", labelled("phase", servers));
    page.gauge("leaseward_machines", "Machines by state", labelled("state", machines));
    let problems = state
        .network_reports()
        .map(|(machine, report)| state.service_faults(machine, report).len() + report.alerts.len());
    let about = "Faulty service links, address conflicts and flushed network fences";
    page.gauge("leaseward_network_problems", about, [("", problems.sum::<usize>())]);
    page.gauge(
        "leaseward_answers_kept",
        "Responses cached to deduplicate retries",
        [("", state.answers_kept() as u64)],
    );
    page.gauge("leaseward_events_kept", "Events in the event history", [("", state.events_kept() as u64)]);
    page.gauge("leaseward_config_sets", "Config sets", [("", state.sets().count() as u64)]);
    let versions = state.sets().map(|(name, set)| (format!("{{set=\"{name}\"}}"), set.head));
    page.gauge("leaseward_config_version", "Newest version of each config set", versions);
    let mut members = std::collections::BTreeMap::new();
    for (name, set) in state.sets() {
        for (at, machine) in state.members_of(name, set) {
            let member = view::member(state, name, set, at, machine);
            let phase = if member.connected { member.phase.as_str() } else { "lost" };
            *members.entry(format!("{{set=\"{name}\",state=\"{phase}\"}}")).or_insert(0) += 1;
        }
    }
    page.gauge(
        "leaseward_config_members",
        "Members of each config set by sync state; lost means disconnected",
        members,
    );
    let slowest = state.sets().filter_map(|(name, set)| {
        let took = synced_within(state, name, set)?;
        Some((format!("{{set=\"{name}\"}}"), took.as_secs_f64()))
    });
    let help = "Time from publishing the newest version to the last member report of applying it, including after \
        a repair; measured across two clocks";
    page.gauge("leaseward_config_sync_seconds", help, slowest);
}

/// Returns how long the slowest member took that has the newest version; `None` while nobody has it.
fn synced_within(state: &ClusterState, name: &SetName, set: &ConfigSet) -> Option<Duration> {
    let newest = set.newest()?;
    let took = |machine: &MachineName| {
        let sync = state.sync(name, machine)?;
        let is_there = sync.applied == newest.number && matches!(sync.state, SyncState::Applied);
        is_there.then(|| Duration::from_millis(sync.at.0.saturating_sub(newest.at.0)))
    };
    state.members_of(name, set).filter_map(|(machine, _)| took(machine)).max()
}

/// Prometheus' text form.
#[derive(Default)]
struct Exposition(String);

impl Exposition {
    fn gauge<L: AsRef<str>, V: Display>(&mut self, name: &str, help: &str, values: impl IntoIterator<Item = (L, V)>) {
        self.head(name, help, "gauge");
        for (labels, value) in values {
            // Writing to a string cannot fail.
            let _ = writeln!(self.0, "{name}{} {value}", labels.as_ref());
        }
    }

    fn counter(&mut self, name: &str, help: &str, value: impl Display) {
        self.head(name, help, "counter");
        let _ = writeln!(self.0, "{name} {value}");
    }

    fn head(&mut self, name: &str, help: &str, kind: &str) {
        let _ = writeln!(self.0, "# HELP {name} {help}.\n# TYPE {name} {kind}");
    }
}
