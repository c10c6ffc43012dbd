//! Shows what a set's templates can read of the cluster.
//!
//! Invariant: the response has only keys that the caller could read directly.

use axum::Json;
use axum::extract::{Path, State};
use axum::http::header;
use axum::response::{IntoResponse, Response};
use leaseward_state::SetName;
use leaseward_state::kv::KeyRange;
use serde::Deserialize;
use utoipa::IntoParams;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::find;
use crate::api::Api;
use crate::extract::{Freshness, Params, name, not_found};
use crate::kv::request::KeyRequest;
use crate::response::{AtRevision, Fault};

pub(crate) fn routes() -> OpenApiRouter<Api> {
    OpenApiRouter::new().routes(routes!(inputs))
}

#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct InputParams {
    /// Omit the keys that the publisher of this version could not read.
    #[serde(default, deserialize_with = "crate::model::number::optional_version")]
    version: Option<u64>,
}

/// Returns the machines, servers, services and keys that a set's templates can read.
///
/// `prefixes` lists the policy's key prefixes that are included, and `denied` those for which a right is missing.
#[utoipa::path(
    get, path = "/v1/configs/{set}/inputs", params(("set" = String, Path), InputParams),
    responses((status = 200, body = serde_json::Value))
)]
async fn inputs(
    State(api): State<Api>,
    caller: KeyRequest,
    fresh: Freshness,
    Path(set): Path<String>,
    Params(InputParams { version }): Params<InputParams>,
) -> Result<AtRevision<Response>, Fault> {
    let set: SetName = name(&set)?;
    let state = api.read(&fresh).await?;
    state.set(&set).ok_or_else(|| not_found("config", &set))?;
    version.map(|number| find(&state, &set, number)).transpose()?;
    let inputs = state.template_inputs(&set, &|prefix| {
        caller.check(&api, &state, &KeyRange::prefix(prefix)).is_ok()
            && version.is_none_or(|number| state.version_may_read(&set, number, prefix))
    });
    Ok(AtRevision(state.revision(), ([(header::CACHE_CONTROL, "no-store")], Json(inputs)).into_response()))
}
