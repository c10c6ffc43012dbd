//! Serves health probes and Prometheus metrics. Each responds even without a leader.

use std::time::Duration;

use axum::Json;
use axum::extract::{Path, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use leaseward_core::internal::problems::Survey;
use leaseward_raft::NotReadyReason;
use leaseward_state::server::is_serving;
use leaseward_state::{Code, ServerName};
use serde::Deserialize;
use tokio::time::{Instant, timeout_at};
use utoipa::IntoParams;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::api::Api;
use crate::extract::{Consistency, Freshness, NoParams, Params, name, not_found};
use crate::limits::READINESS_TTL;
use crate::metrics::Peers;
use crate::model::{
    ServerHealth, {self},
};
use crate::problem;
use crate::response::{AtRevision, Fault};
use crate::routes::check_not_quarantined;
use crate::server::{instances, view};
use crate::view::nodes::{nodes, stats};

pub(crate) fn routes() -> OpenApiRouter<Api> {
    OpenApiRouter::new().routes(routes!(livez)).routes(routes!(readyz)).routes(routes!(server)).routes(routes!(metrics))
}

/// Liveness probe: returns 200 while the process responds.
#[utoipa::path(get, path = "/livez", responses((status = 200, body = String, content_type = "text/plain")))]
async fn livez() -> &'static str {
    "ok\n"
}

/// Readiness probe: returns 200 if this node can serve reads and writes.
///
/// The node must have completed a linearizable read within the last second, and must have free disk space and a log
/// writer that makes progress. A node that has just started must also have its vote, unless it stays a standby, and
/// the node that it replaces must be gone. A rolling deploy may then stop the next node.
#[utoipa::path(get, path = "/readyz", responses((status = 200, body = String, content_type = "text/plain")))]
async fn readyz(State(api): State<Api>) -> Result<String, Fault> {
    let unavailable = |reason| Fault::from(problem::of(Code::Unavailable, reason));
    if let Some(reason) = api.replica.status().quarantined {
        return Err(problem::of(Code::Quarantined, reason).into());
    }
    let leader = api.reachable_leader().ok_or_else(|| unavailable("this node has no contact with a leader"))?;
    if api.replica.is_disk_full() {
        return Err(problem::of(Code::DiskFull, "this node's disk is nearly full").into());
    }
    if let Some(reason) = api.replica.stalled_disk() {
        return Err(problem::of(
            Code::Unavailable,
            format!("this node's disk is stalled: {reason} ({})", Code::DiskSlow),
        )
        .into());
    }

    // Anyone may probe, so one check at a time serves all callers.
    let began = Instant::now();
    let mut last = api.shared.readiness.lock().await;
    let outcome = match *last {
        Some((at, outcome)) if at + READINESS_TTL > began && (outcome.is_ok() || at > began) => outcome,
        _ => {
            let outcome = check_serving(&api).await;
            *last = Some((Instant::now(), outcome));
            outcome
        }
    };
    outcome.map(|()| format!("ok, {leader} leads\n")).map_err(unavailable)
}

async fn check_serving(api: &Api) -> Result<(), &'static str> {
    let deadline = Instant::now() + crate::leasing::status_read_timeout(&api.replica);
    let responsive = timeout_at(deadline, api.replica.responsive()).await;
    responsive.map_err(|_| "this node's log writer or apply loop makes no progress")?;
    match timeout_at(deadline, api.replica.read()).await {
        Ok(Ok(_)) => api.replica.check_ready().await.map_err(NotReadyReason::text),
        _ => Err("this node cannot complete a linearizable read through the leader"),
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

/// Returns 200 only while a server passes its health checks, or has missed fewer than `misses`.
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
) -> Result<AtRevision<Response>, Fault> {
    let server: ServerName = name(&server)?;
    check_not_quarantined(&api, fresh.consistency() == Consistency::Stale)?;
    let fresh = fresh.or(Consistency::Stale);
    let state = api.read(&fresh).await?;

    let server = instances::probe_target(&state, &server, params.machine.as_deref()).cloned().unwrap_or(server);
    let found = state.server(&server).ok_or_else(|| not_found("server", &server))?;
    let object = view::server(&state, &server, found);

    let is_serving = is_serving(&state, &server);
    if is_serving {
        // A state older than the TTL proves nothing: the machine's session may have expired, and the server with it.
        let session = found.assignment().and_then(|at| state.session(at.session));
        let ttl = Duration::from_millis(session.map_or(0, |session| session.ttl_ms));
        let age = fresh.as_of().map(|as_of| as_of.elapsed());
        if age.is_none_or(|age| age > ttl) {
            let age_text = age
                .map_or_else(|| "an unknown time ago".to_owned(), |age| format!("{} ago", model::Duration::from(age)));
            let reason = format!("this node last saw {server} running {age_text}; its lease may have expired since");
            let mut late = problem::of(Code::TooStale, reason);
            "try another node: this one has no contact with a leader".clone_into(&mut late.hint);
            return Err(late.into());
        }
    }

    let is_on_machine = params.machine.is_none() || params.machine == object.machine;
    let status = if is_serving && is_on_machine { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    let health =
        ServerHealth { server: server.to_string(), phase: object.phase, machine: object.machine, token: object.token };
    Ok(AtRevision(state.revision(), (status, Json(health)).into_response()))
}

/// Returns metrics in the Prometheus text format.
#[utoipa::path(get, path = "/metrics", responses((status = 200, body = String, content_type = "text/plain")))]
async fn metrics(State(api): State<Api>, Params(NoParams {}): Params<NoParams>) -> Result<Response, Fault> {
    let survey = Survey::take(&api.replica).await;
    let leader = api.reachable_leader();
    let clock_offset_ms = stats(&survey, leader.as_deref()).get(&api.shared.name).and_then(|own| own.clock_offset_ms);
    let peers = Peers { nodes: nodes(&survey), survey, has_leader: leader.is_some(), clock_offset_ms };
    let page = api.shared.metrics.render(api.replica.clone(), peers, api.content.lost_versions()).await;
    let page = page.map_err(|error| problem::of(Code::Internal, format!("cannot render the metrics: {error}")))?;
    Ok(([(header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")], page).into_response())
}
