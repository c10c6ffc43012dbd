//! Predicts the failovers that the loss of given machines would cause.

use axum::Json;
use axum::extract::State;
use leaseward_failover::predict::{foresee_deaths, loss_of};
use leaseward_state::MachineName;
use serde::Deserialize;
use utoipa::IntoParams;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::api::Api;
use crate::extract::{Freshness, Params, name, not_found};
use crate::model::Prediction;
use crate::response::{At, Fault};
use crate::service;
use crate::view::prediction::prediction;

pub(crate) fn routes() -> OpenApiRouter<Api> {
    OpenApiRouter::new().routes(routes!(deaths))
}

#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct WhatIfParams {
    /// Comma-separated names of the machines that are assumed to fail.
    down: String,
}

/// Predicts which servers would move where, and how long that would take, if the given machines crashed.
///
/// Nothing changes: the leader's failover planner runs on a copy of the state.
#[utoipa::path(get, path = "/v1/whatif", params(WhatIfParams), responses((status = 200, body = Prediction)))]
async fn deaths(
    State(api): State<Api>,
    fresh: Freshness,
    Params(params): Params<WhatIfParams>,
) -> Result<At<Json<Prediction>>, Fault> {
    let state = api.read(&fresh).await?;
    let mut machines = Vec::new();
    for item in params.down.split(',').map(str::trim) {
        let machine: MachineName = name(item)?;
        state.machine(&machine).ok_or_else(|| not_found("machine", &machine))?;
        machines.push(machine);
    }
    let names: Vec<_> = machines.iter().map(ToString::to_string).collect();
    let event = format!("{} down", names.join(", "));
    let servers = prediction(&state, event, &foresee_deaths(&state, &machines));
    Ok(At(state.revision(), Json(service::view::predict(servers, &state, &loss_of(&state, &machines)))))
}
