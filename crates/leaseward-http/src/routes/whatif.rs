//! Predicts the failovers that the loss of given machines would cause.

use axum::Json;
use axum::extract::State;
use leaseward_core::internal::problems::Survey;
use leaseward_failover::predict::{Prediction as ServerPrediction, loss_of, predict_deaths};
use leaseward_state::server::Server;
use leaseward_state::text::counted;
use leaseward_state::{MachineName, ServerName};
use serde::Deserialize;
use utoipa::IntoParams;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::api::Api;
use crate::extract::{Freshness, Params, name, not_found};
use crate::model::Prediction;
use crate::response::{AtRevision, Fault};
use crate::service;
use crate::view::prediction::prediction;

pub(crate) fn routes() -> OpenApiRouter<Api> {
    OpenApiRouter::new().routes(routes!(deaths))
}

#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct WhatIfParams {
    /// Comma-separated names of the machines and nodes that are assumed to fail.
    down: String,
}

/// Predicts which servers would move where, and how long that would take, if the given machines crashed.
///
/// Nothing changes: the leader's failover planner runs on a copy of the state. If too few voters would remain, the
/// summary begins with `the cluster would lose its quorum`, and every running server stops.
#[utoipa::path(get, path = "/v1/whatif", params(WhatIfParams), responses((status = 200, body = Prediction)))]
async fn deaths(
    State(api): State<Api>,
    fresh: Freshness,
    Params(params): Params<WhatIfParams>,
) -> Result<AtRevision<Json<Prediction>>, Fault> {
    let state = api.read(&fresh).await?;
    let survey = Survey::take(&api.replica).await;
    let (mut names, mut machines) = (Vec::new(), Vec::new());
    for item in params.down.split(',').map(str::trim) {
        let host: MachineName = name(item)?;
        names.push(host.to_string());
        if state.machine(&host).is_some() {
            machines.push(host);
        } else if survey.nodes.iter().all(|node| node.info.name != item) {
            return Err(not_found("machine", &host));
        }
    }
    let event = format!("{} down", names.join(", "));

    // The planner assumes a leader that commits its decisions.
    let voters = survey.nodes.iter().filter(|node| node.votes).count();
    let ((left, in_contact), needed) = (survey.voters_without(&names), api.replica.voters_needed(voters));
    if in_contact < needed {
        let cause = if left < needed { format!("and it needs {needed}") } else { "but cannot reach each other".into() };
        let sentence = format!(
            "the cluster would lose its quorum: {left} of {} would remain, {cause}; every server would stop, and none \
             would fail over",
            counted(voters, "voter")
        );
        return Ok(AtRevision(
            state.revision(),
            Json(Prediction { sentence, ..prediction(&state, event, &all_stop(&state)) }),
        ));
    }

    let servers = prediction(&state, event, &predict_deaths(&state, &machines));
    Ok(AtRevision(state.revision(), Json(service::view::predict(servers, &state, &loss_of(&state, &machines)))))
}

fn all_stop(state: &leaseward_state::State) -> Vec<ServerPrediction> {
    let stop = |(name, server): (&ServerName, &Server)| {
        let (from, why_not) =
            (Some(server.assignment()?.machine.clone()), Some("the cluster has no quorum".to_owned()));
        Some(ServerPrediction {
            server: name.clone(),
            from,
            to: None,
            wait_ms: None,
            start_ms: None,
            why_not,
            fence_hook: None,
            queue: None,
        })
    };
    state.servers().filter_map(stop).collect()
}
