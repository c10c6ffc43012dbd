//! Serves explanations of an object's status.

use axum::Json;
use axum::extract::{Path, State};
use leaseward_core::internal::problems::Survey;
use leaseward_state::{LeaseName, MachineName};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::api::Api;
use crate::extract::{Freshness, NoParams, Params, name, not_found};
use crate::model::{Explanation, Leasing};
use crate::response::{AtRevision, Fault};
use crate::view::explain;
use crate::view::nodes::{database_problems, nodes};
use crate::{capabilities, leasing};

pub(crate) fn routes() -> OpenApiRouter<Api> {
    OpenApiRouter::new().routes(routes!(object))
}

/// Explains the status of a server, service, timer, machine, lease, node, receiver or config set.
///
/// A node is probed during the request, which also works without a leader. A lease that does not exist is reported as
/// free.
#[utoipa::path(
    get, path = "/v1/explain/{kind}/{*name}",
    params(
        ("kind" = String, Path, description = "server, service, timer, machine, lease, node, receiver or config"),
        ("name" = String, Path, description = "May contain slashes")
    ),
    responses((status = 200, body = Explanation))
)]
async fn object(
    State(api): State<Api>,
    fresh: Freshness,
    Path((kind, what)): Path<(String, String)>,
    Params(NoParams {}): Params<NoParams>,
) -> Result<AtRevision<Json<Explanation>>, Fault> {
    let leader = api.leader_name();
    let explained = match kind.as_str() {
        "lease" => {
            let lease: LeaseName = name(&what)?;
            let state = api.read(&fresh).await?;
            explain::lease(&state, &super::leases::remaining(&api, &fresh, state.lease(&lease)).await, &lease)
        }
        "machine" => {
            let machine: MachineName = name(&what)?;
            explain::machine(&*api.read(&fresh).await?, &machine).ok_or_else(|| not_found("machine", &machine))?
        }
        "node" => {
            let state = api.read_local(&fresh.local())?;
            let survey = Survey::take(&api.replica).await;
            let (all, node_problems) = (nodes(&survey), database_problems(&survey));
            let leasing = Leasing { node_problems, ..leasing::local(&api.replica, &state) };
            let found = all.iter().find(|node| node.name == what || node.id.to_string() == what);
            let found = found.ok_or_else(|| not_found("node", &what))?;
            explain::node(&state, &all, found, &api.shared.name, leader.as_deref(), &leasing)
        }
        other => capabilities::explain(&api, &fresh, other, &what, leader.as_deref()).await?,
    };
    let revision = explained.revision.into();
    Ok(AtRevision(revision, Json(explained)))
}
