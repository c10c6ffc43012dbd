//! Routes that report the progress of long-running operations.

use axum::Json;
use axum::extract::{Path, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use leaseward_state::Revision;
use serde::Deserialize;
use utoipa::IntoParams;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::api::Api;
use crate::extract::{Freshness, NoParams, Params, not_found};
use crate::model::{Operation, OperationList, StringU64};
use crate::page::{Page, number_key};
use crate::response::{AtRevision, Fault};
use crate::view::operation;

pub(crate) fn routes() -> OpenApiRouter<Api> {
    OpenApiRouter::new().routes(routes!(list)).routes(routes!(get))
}

/// Returns the response to a write that starts an operation: 202, its current state, and the URL to poll.
pub(crate) fn accepted(api: &Api, id: Revision) -> Result<AtRevision<Response>, Fault> {
    let state = api.state_after(id, "the operation")?;
    let operation = operation::all(&state, [id]).pop().ok_or_else(|| not_found("operation", id))?;
    let place = [(header::LOCATION, format!("/v1/operations/{id}"))];
    Ok(AtRevision(state.revision(), (StatusCode::ACCEPTED, place, Json(operation)).into_response()))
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
    let page = Page::open(&api, &fresh, params.limit, params.page.as_deref()).await?;
    let matching =
        operation::ids(&page.state).filter(|id| !params.running || operation::is_in_progress(&page.state, *id));
    let (ids, next_page) = page.take(&api, matching, |id| number_key(id.0));
    let items = operation::all(&page.state, ids);
    Ok(AtRevision(page.revision, Json(OperationList { revision: page.revision.into(), items, next_page })))
}

/// Returns an operation.
#[utoipa::path(
    get, path = "/v1/operations/{id}", params(("id" = String, Path)), responses((status = 200, body = Operation))
)]
async fn get(
    State(api): State<Api>,
    fresh: Freshness,
    Path(id): Path<String>,
    Params(NoParams {}): Params<NoParams>,
) -> Result<AtRevision<Json<Operation>>, Fault> {
    let state = api.read(&fresh).await?;
    let found = id.parse::<StringU64>().ok().and_then(|id| operation::all(&state, [id.into()]).pop());
    let found = found.ok_or_else(|| not_found("operation", &id))?;
    Ok(AtRevision(state.revision(), Json(found)))
}
