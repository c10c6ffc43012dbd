//! Routes that report the progress of long-running operations.

use axum::Json;
use axum::extract::{Path, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use leaseward_raft::runtime::clock::wall_millis;
use leaseward_state::{Revision, UnixMillis};
use serde::Deserialize;
use utoipa::IntoParams;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::api::Api;
use crate::extract::{Freshness, Params, not_found};
use crate::limits::STABLE_FOR;
use crate::model::{Duration, Operation, OperationList, StringU64};
use crate::page::{Page, number_key};
use crate::response::{AtRevision, Fault};
use crate::routes::policy::leader_clock;
use crate::view::operation::{self, Steadiness};

pub(crate) fn routes() -> OpenApiRouter<Api> {
    OpenApiRouter::new().routes(routes!(list)).routes(routes!(get))
}

/// Returns the response to a write that starts an operation: 202, its current state, and the URL to poll.
pub(crate) fn accepted(api: &Api, id: Revision) -> Result<AtRevision<Response>, Fault> {
    let state = api.state_after(id, "the operation")?;
    let steadiness = Steadiness { stable_for: STABLE_FOR.into(), now: state.now() };
    let operation = operation::all(&state, steadiness, [id]).pop().ok_or_else(|| not_found("operation", id))?;
    let place = [(header::LOCATION, format!("/v1/operations/{id}"))];
    Ok(AtRevision(state.revision(), (StatusCode::ACCEPTED, place, Json(operation)).into_response()))
}

/// Reads the clock by which operations are judged. Call it before the state is read, so that the state has every crash
/// until that time.
async fn steadiness(api: &Api, stable_for: Option<Duration>) -> Steadiness {
    let stable_for = stable_for.unwrap_or(STABLE_FOR.into());
    let asks_leader = stable_for.millis() > 0 && api.reachable_leader().is_some();
    let now = if asks_leader { leader_clock(api).await } else { None };
    Steadiness { stable_for, now: UnixMillis(now.unwrap_or_else(wall_millis)) }
}

#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct GetParams {
    /// How long each server that the operation starts must stay up before it is done. Default: 3s.
    #[serde(default)]
    #[param(value_type = Option<String>)]
    stable_for: Option<Duration>,
}

#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct OperationParams {
    /// Items per page. Default: 200. Maximum: 1000.
    #[serde(default)]
    limit: Option<u32>,
    /// The `next_page` value of the previous page.
    #[serde(default)]
    page: Option<String>,
    /// Return only operations in progress.
    #[serde(default)]
    running: bool,
}

/// Lists the operations in the event history.
#[utoipa::path(
    get, path = "/v1/operations", params(OperationParams), responses((status = 200, body = OperationList))
)]
async fn list(
    State(api): State<Api>,
    fresh: Freshness,
    Params(params): Params<OperationParams>,
) -> Result<AtRevision<Json<OperationList>>, Fault> {
    let steadiness = steadiness(&api, None).await;
    let page = Page::open(&api, &fresh, params.limit, params.page.as_deref()).await?;
    let matching = operation::ids(&page.state)
        .filter(|id| !params.running || operation::is_in_progress(&page.state, steadiness, *id));
    let (ids, next_page) = page.take(&api, matching, |id| number_key(id.0));
    let items = operation::all(&page.state, steadiness, ids);
    Ok(AtRevision(page.revision, Json(OperationList { revision: page.revision.into(), items, next_page })))
}

/// Returns an operation.
#[utoipa::path(
    get, path = "/v1/operations/{id}", params(("id" = String, Path), GetParams),
    responses((status = 200, body = Operation))
)]
async fn get(
    State(api): State<Api>,
    fresh: Freshness,
    Path(id): Path<String>,
    Params(params): Params<GetParams>,
) -> Result<AtRevision<Json<Operation>>, Fault> {
    let steadiness = steadiness(&api, params.stable_for).await;
    let state = api.read(&fresh).await?;
    let found = id.parse::<StringU64>().ok().and_then(|id| operation::all(&state, steadiness, [id.into()]).pop());
    let found = found.ok_or_else(|| not_found("operation", &id))?;
    Ok(AtRevision(state.revision(), Json(found)))
}
