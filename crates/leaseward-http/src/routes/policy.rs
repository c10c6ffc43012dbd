//! Routes for the cluster policy and maintenance mode.

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::Response;
use leaseward_failover::validate::policy_misfit;
use leaseward_raft::net::wire::{Purpose, RpcRequest, RpcResponse};
use leaseward_raft::runtime::clock::wall_millis;
use leaseward_state::lease::LeaseCommand;
use leaseward_state::policy::{
    Pause, SetKeyHistory, {self},
};
use leaseward_state::propose::NotCommitted;
use leaseward_state::{Command, UnixMillis};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::{CandidatesParams, no_eligible_machine};
use crate::api::Api;
use crate::extract::{Body, Freshness, NoParams, Params, Write};
use crate::limits::LEADER_CLOCK_TIMEOUT;
use crate::model::policy::KeyPolicy;
use crate::model::{BeginPause, Duration, LeasePolicy, Policy, Problem};
use crate::problem;
use crate::response::{AtRevision, Fault, tagged};

pub(crate) fn routes() -> OpenApiRouter<Api> {
    OpenApiRouter::new()
        .routes(routes!(get, put))
        .routes(routes!(get_leases, put_leases))
        .routes(routes!(get_keys, put_keys))
        .routes(routes!(begin, end))
}

/// Returns the policy of the cluster.
#[utoipa::path(get, path = "/v1/policy", responses((status = 200, body = Policy)))]
async fn get(
    State(api): State<Api>,
    fresh: Freshness,
    Params(NoParams {}): Params<NoParams>,
) -> Result<AtRevision<Response>, Fault> {
    let state = api.read(&fresh).await?;
    Ok(policy_response(&state))
}

fn policy_response(state: &leaseward_state::State) -> AtRevision<Response> {
    AtRevision(state.revision(), tagged(StatusCode::OK, state.policy().version, Policy::from(state.policy())))
}

/// Replaces the policy of the cluster.
#[utoipa::path(put, path = "/v1/policy", params(CandidatesParams), request_body = Policy, responses((status = 200, body = Policy)))]
async fn put(
    State(api): State<Api>,
    Params(params): Params<CandidatesParams>,
    write: Write,
    Body(body): Body<Policy>,
) -> Result<AtRevision<Response>, Fault> {
    let voters_min = match body.voters_min {
        0 => policy::VOTERS_MIN_DEFAULT.min(body.voters_max),
        given => given,
    };
    let policy = Policy { voters_min, ..body }.into_stored()?;
    if !params.force {
        check_satisfiable(&*api.read_linearizable().await?, &policy)?;
    }
    replace(&api, &write, policy, write.version()).await
}

/// Refuses new `candidates` that are all unknown.
pub(crate) fn check_satisfiable(state: &leaseward_state::State, new: &policy::Policy) -> Result<(), Box<Problem>> {
    policy_misfit(state, &new.candidates).map_or(Ok(()), |reasons| Err(no_eligible_machine("policy", &reasons)))
}

async fn replace(
    api: &Api,
    write: &Write,
    policy: policy::Policy,
    if_version: Option<u64>,
) -> Result<AtRevision<Response>, Fault> {
    let command = Command::PutPolicy { policy: Box::new(policy), if_version };
    let (revision, _) = api.commit_single(write, command).await?;
    Ok(policy_response(&*api.state_after(revision, "the policy")?))
}

/// Returns the cluster's limits on leases.
#[utoipa::path(get, path = "/v1/policy/leases", responses((status = 200, body = LeasePolicy)))]
async fn get_leases(
    State(api): State<Api>,
    fresh: Freshness,
    Params(NoParams {}): Params<NoParams>,
) -> Result<AtRevision<Json<LeasePolicy>>, Fault> {
    let state = api.read(&fresh).await?;
    Ok(AtRevision(state.revision(), Json(LeasePolicy { max_ttl: Duration::from_millis(state.max_ttl_ms()) })))
}

/// Replaces the cluster's limits on leases.
///
/// Leases that are already held keep their TTL.
#[utoipa::path(put, path = "/v1/policy/leases", request_body = LeasePolicy, responses((status = 200, body = LeasePolicy)))]
async fn put_leases(
    State(api): State<Api>,
    Params(NoParams {}): Params<NoParams>,
    write: Write,
    Body(body): Body<LeasePolicy>,
) -> Result<AtRevision<Json<LeasePolicy>>, Fault> {
    write.without_condition()?;
    let (revision, _) =
        api.commit_single(&write, LeaseCommand::SetMaxTtl { ttl_ms: body.max_ttl.millis() }.into()).await?;
    Ok(AtRevision(revision, Json(body)))
}

/// Returns the cluster's limits on the history of keys.
#[utoipa::path(get, path = "/v1/policy/keys", responses((status = 200, body = KeyPolicy)))]
async fn get_keys(
    State(api): State<Api>,
    fresh: Freshness,
    Params(NoParams {}): Params<NoParams>,
) -> Result<AtRevision<Json<KeyPolicy>>, Fault> {
    let state = api.read(&fresh).await?;
    Ok(AtRevision(state.revision(), Json(KeyPolicy::from_state(&state))))
}

/// Replaces the cluster's limits on the history of keys.
///
/// Lower limits compact the history, so a watcher that is further behind must list the keys again.
#[utoipa::path(put, path = "/v1/policy/keys", request_body = KeyPolicy, responses((status = 200, body = KeyPolicy)))]
async fn put_keys(
    State(api): State<Api>,
    Params(NoParams {}): Params<NoParams>,
    write: Write,
    Body(body): Body<KeyPolicy>,
) -> Result<AtRevision<Json<KeyPolicy>>, Fault> {
    write.without_condition()?;
    let (revision, _) = api.commit_single(&write, SetKeyHistory(body.to_stored()?).into()).await?;
    Ok(AtRevision(revision, Json(KeyPolicy::from_state(&*api.state_after(revision, "the policy")?))))
}

/// Starts maintenance.
///
/// No server is moved or restarted until maintenance ends. Leases and fencing stay in effect.
#[utoipa::path(
    post, path = "/v1/maintenance", request_body = BeginPause, responses((status = 200, body = Policy))
)]
async fn begin(
    State(api): State<Api>,
    Params(NoParams {}): Params<NoParams>,
    write: Write,
    Body(body): Body<BeginPause>,
) -> Result<AtRevision<Response>, Fault> {
    write.without_version()?;
    maintain(&api, &write, Some(Pause { why: body.reason, until: from_now(&api, body.lasting).await? })).await
}

/// Ends maintenance.
#[utoipa::path(delete, path = "/v1/maintenance", responses((status = 200, body = Policy)))]
async fn end(
    State(api): State<Api>,
    Params(NoParams {}): Params<NoParams>,
    write: Write,
) -> Result<AtRevision<Response>, Fault> {
    write.without_version()?;
    maintain(&api, &write, None).await
}

/// Changes only the maintenance mode. A concurrent change of the policy is a retryable conflict.
async fn maintain(api: &Api, write: &Write, maintenance: Option<Pause>) -> Result<AtRevision<Response>, Fault> {
    let current = api.read_linearizable().await?.policy().clone();
    let version = current.version;
    replace(api, write, policy::Policy { maintenance, ..current }, Some(version)).await
}

/// Returns the end of a period that begins now. It reads the leader's wall clock, which will stamp the command.
pub(crate) async fn from_now(api: &Api, lasting: Option<Duration>) -> Result<Option<UnixMillis>, Fault> {
    let Some(lasting) = lasting else { return Ok(None) };
    // The read waits for an election to end.
    api.read_linearizable().await?;
    let now = leader_clock(api).await.ok_or_else(|| problem::of_not_committed(&NotCommitted::NoLeader))?;
    Ok(Some(UnixMillis(now.saturating_add(lasting.millis()))))
}

/// Returns the wall clock of the leader, if it responds.
pub(crate) async fn leader_clock(api: &Api) -> Option<u64> {
    let (leader, _) = api.replica.leader()?;
    if leader == api.replica.node() {
        return Some(wall_millis());
    }
    match api.replica.ask(leader, Purpose::Control, &RpcRequest::Stats, LEADER_CLOCK_TIMEOUT).await {
        Ok(RpcResponse::Stats { wall_ms, .. }) => Some(wall_ms),
        _ => None,
    }
}
