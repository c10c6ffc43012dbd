//! Serves a server's logs, which are fetched only from the agent of the machine that stores them.

use axum::Json;
use axum::extract::{Path, State};
use leaseward_raft::limits::PRINTED_WITHIN;
use leaseward_raft::net::wire::{AgentQueryKind, AgentQueryResult};
use leaseward_state::{Code, MachineName, ServerName};
use serde::Deserialize;
use utoipa::IntoParams;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::access::reader::Reader;
use crate::api::Api;
use crate::extract::{Freshness, Params, name, not_found};
use crate::limits::LINES_USUAL;
use crate::problem;
use crate::response::{At, Fault};
use crate::server::model::ServerOutput;

pub(crate) fn routes() -> OpenApiRouter<Api> {
    OpenApiRouter::new().routes(routes!(printed))
}

#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct LogParams {
    /// The machine to read from. Default: the one where the server runs or last ran.
    #[serde(default)]
    machine: Option<String>,
    /// Number of lines from the end. Default: 200. The output is limited to 256 KiB.
    #[serde(default)]
    lines: Option<u32>,
}

/// Returns the last lines of a server's logs.
///
/// The machine's agent reads the logs, so they are unavailable while it is unreachable.
#[utoipa::path(
    get, path = "/v1/servers/{name}/logs", params(("name" = String, Path), LogParams),
    responses((status = 200, body = ServerOutput))
)]
async fn printed(
    State(api): State<Api>,
    reader: Reader,
    fresh: Freshness,
    Path(server): Path<String>,
    Params(which): Params<LogParams>,
) -> Result<At<Json<ServerOutput>>, Fault> {
    reader.check_logs()?;
    let server: ServerName = name(&server)?;
    let state = api.read(&fresh).await?;
    let found = state.server(&server).ok_or_else(|| not_found("server", &server))?;
    let machine: MachineName = match &which.machine {
        Some(machine) => name(machine)?,
        None => {
            let at = found.assignment().map(|at| at.machine.clone()).or_else(|| found.last_machine.clone());
            at.ok_or_else(|| problem::of(Code::NotFound, format!("{server} has not run anywhere yet")))?
        }
    };
    let at = state.machine(&machine).ok_or_else(|| not_found("machine", &machine))?;
    let unheard = |why: String| {
        problem::of(Code::AgentUnreachable, format!("cannot read the logs of {server} from {machine}: {why}"))
    };
    if at.session.is_none() {
        return Err(unheard("its agent is not connected".into()).into());
    }
    let lines = which.lines.unwrap_or(LINES_USUAL);
    match api.replica.told(machine.clone(), AgentQueryKind::Printed { server: server.clone(), lines }).await {
        Some(AgentQueryResult::Lines(lines)) => {
            let output = ServerOutput { server: server.to_string(), machine: machine.to_string(), lines };
            Ok(At(state.revision(), Json(output)))
        }
        Some(AgentQueryResult::Failed { code, why }) => {
            Err(problem::with_code(&code, format!("{machine}: {why}")).into())
        }
        Some(_) => Err(problem::of(Code::NotFound, format!("{server} has no logs on {machine}")).into()),
        None => Err(unheard(format!("timed out after {} s waiting for its agent", PRINTED_WITHIN.as_secs())).into()),
    }
}
