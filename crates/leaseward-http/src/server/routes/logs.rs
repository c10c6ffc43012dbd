//! Serves a server's logs, which are fetched only from the agent of the machine that stores them.

use axum::Json;
use axum::extract::{Path, State};
use futures_util::future::join_all;
use leaseward_raft::net::wire::AgentQueryKind;
use leaseward_state::server::instance_name;
use leaseward_state::{Code, MachineName, ServerName, State as ClusterState};
use serde::Deserialize;
use utoipa::IntoParams;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::access::reader::Reader;
use crate::agent_logs::query_lines;
use crate::api::Api;
use crate::extract::{Freshness, Params, name, not_found};
use crate::limits::{LOG_LINES_DEFAULT, LOGGED_INSTANCES_MAX};
use crate::model::Problem;
use crate::problem;
use crate::response::{AtRevision, Fault};
use crate::server::model::ServerOutput;

pub(crate) fn routes() -> OpenApiRouter<Api> {
    OpenApiRouter::new().routes(routes!(printed))
}

#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct LogParams {
    /// The machine to read from. Default: the one where the server runs or last ran, or all of a per-machine server.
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
    Params(params): Params<LogParams>,
) -> Result<AtRevision<Json<ServerOutput>>, Fault> {
    reader.check_logs()?;
    let server: ServerName = name(&server)?;
    let state = api.read(&fresh).await?;
    let found = state.server(&server).ok_or_else(|| not_found("server", &server))?;

    let lines = params.lines.unwrap_or(LOG_LINES_DEFAULT);
    let machine: MachineName = match &params.machine {
        Some(machine) => name(machine)?,
        None if state.is_per_machine(&server) => {
            return Ok(AtRevision(state.revision(), Json(instance_logs(&api, &state, &server, lines).await?)));
        }
        None => {
            let at = found.assignment().map(|at| at.machine.clone()).or_else(|| found.last_machine.clone());
            at.ok_or_else(|| problem::of(Code::NotFound, format!("{server} has not run anywhere yet")))?
        }
    };
    state.machine(&machine).ok_or_else(|| not_found("machine", &machine))?;

    let lines = fetch(&api, &state, &server, &machine, lines).await?;
    Ok(AtRevision(
        state.revision(),
        Json(ServerOutput { server: server.to_string(), machine: machine.to_string(), lines }),
    ))
}

/// Returns the logs of each instance in turn, with its machine before each line.
async fn instance_logs(
    api: &Api,
    state: &ClusterState,
    server: &ServerName,
    lines: u32,
) -> Result<ServerOutput, Fault> {
    let machines: Vec<_> = state.instances(server).into_iter().map(|(.., instance)| &instance.machine).collect();
    if !(1..=LOGGED_INSTANCES_MAX).contains(&machines.len()) {
        let reason = format!("{server} has {} instances: choose the machine whose logs to read", machines.len());
        return Err(problem::of(Code::Invalid, reason).into());
    }
    let requests: Vec<_> = machines.iter().map(|machine| fetch(api, state, server, machine, lines)).collect();
    let logs = join_all(requests).await;
    let lines = machines.iter().zip(logs).flat_map(|(machine, log)| {
        let log = log.unwrap_or_else(|problem| vec![format!("({})", problem.detail)]);
        log.into_iter().map(move |line| format!("{machine}: {line}"))
    });
    let machine = machines.iter().map(|machine| machine.as_str()).collect::<Vec<_>>().join(", ");
    Ok(ServerOutput { server: server.to_string(), machine, lines: lines.collect() })
}

async fn fetch(
    api: &Api,
    state: &ClusterState,
    server: &ServerName,
    machine: &MachineName,
    lines: u32,
) -> Result<Vec<String>, Box<Problem>> {
    let instance = instance_name(server, machine).ok().filter(|_| state.is_per_machine(server));
    let server = instance.as_ref().unwrap_or(server);
    let query = AgentQueryKind::Printed { server: server.clone(), lines };
    match query_lines(api, state, server.as_str(), machine, query).await? {
        Some(lines) => Ok(lines),
        // The agent creates the log a moment after the assignment.
        None if state.server(server).is_some_and(|it| it.last_machine.as_ref() == Some(machine)) => Ok(Vec::new()),
        None => Err(problem::of(Code::NotFound, format!("{server} has no logs on {machine}")).into()),
    }
}
