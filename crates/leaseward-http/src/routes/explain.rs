//! Serves explanations of an object's status.

use axum::Json;
use axum::extract::{Path, State};
use leaseward_state::{LeaseName, MachineName, ServerName, ServiceName, SetName, TimerName};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::api::Api;
use crate::extract::{Freshness, NoParams, Params, name, not_found};
use crate::model::{Explanation, Leasing};
use crate::response::{At, Fault};
use crate::routes::nodes::nodes;
use crate::view::explain;
use crate::{leasing, suggest};

pub(crate) fn routes() -> OpenApiRouter<Api> {
    OpenApiRouter::new().routes(routes!(object))
}

const KINDS: [&str; 7] = ["server", "service", "timer", "machine", "lease", "node", "config"];

/// Explains the status of a server, service, timer, machine, lease, node or config set.
///
/// A node is probed during the request, which also works without a leader. A lease that does not exist is reported as
/// free.
#[utoipa::path(
    get, path = "/v1/explain/{kind}/{*name}",
    params(
        ("kind" = String, Path, description = "server, service, timer, machine, lease, node or config"),
        ("name" = String, Path, description = "May contain slashes")
    ),
    responses((status = 200, body = Explanation))
)]
async fn object(
    State(api): State<Api>,
    fresh: Freshness,
    Path((kind, what)): Path<(String, String)>,
    Params(NoParams {}): Params<NoParams>,
) -> Result<At<Json<Explanation>>, Fault> {
    let leader = api.leader_name();
    let explained = match kind.as_str() {
        "server" => {
            let server: ServerName = name(&what)?;
            let state = api.read(&fresh).await?;
            let found = state.server(&server).ok_or_else(|| not_found("server", &server))?;
            explain::server(&state, &server, found, leader.as_deref())
        }
        "lease" => {
            let lease: LeaseName = name(&what)?;
            let state = api.read(&fresh).await?;
            explain::lease(&state, &super::leases::remaining(&api, &fresh, state.lease(&lease)).await, &lease)
        }
        "machine" => {
            let machine: MachineName = name(&what)?;
            explain::machine(&*api.read(&fresh).await?, &machine).ok_or_else(|| not_found("machine", &machine))?
        }
        "service" => {
            let service: ServiceName = name(&what)?;
            explain::service(&*api.read(&fresh).await?, &service).ok_or_else(|| not_found("service", &service))?
        }
        "timer" => {
            let timer: TimerName = name(&what)?;
            explain::timer(&*api.read(&fresh).await?, &timer).ok_or_else(|| not_found("timer", &timer))?
        }
        "config" => {
            let set: SetName = name(&what)?;
            explain::config(&*api.read(&fresh).await?, &set).ok_or_else(|| not_found("config", &set))?
        }
        "node" => {
            let state = api.read_here(&fresh.here())?;
            let (all, node_problems) = tokio::join!(nodes(&api), leasing::node_problems(&api.replica));
            let leasing = Leasing { node_problems, ..leasing::local(&api.replica, &state) };
            let found = all.iter().find(|node| node.name == what || node.id.to_string() == what);
            let found = found.ok_or_else(|| not_found("node", &what))?;
            explain::node(&state, &all, found, &api.shared.name, leader.as_deref(), &leasing)
        }
        other => return Err(suggest::unknown_word("object kind", other, &KINDS).into()),
    };
    let revision = explained.revision.into();
    Ok(At(revision, Json(explained)))
}
