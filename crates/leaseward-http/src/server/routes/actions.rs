//! Routes that act on a server's processes: exec, reload, kill and suspend.

mod instance;

use axum::Json;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::Response;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use leaseward_raft::limits::ACTION_POLL;
use leaseward_raft::net::wire::{AgentQueryResult, ServerAction};
use leaseward_state::limits::SPEC_BYTES_MAX;
use leaseward_state::policy::Pause;
use leaseward_state::server::{Exit, Wanted};
use leaseward_state::{Code, Command, Revision, ServerName};
use serde::Deserialize;
use tokio::time::timeout;
use utoipa::IntoParams;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use self::instance::{Instance, Ticket};
use super::server_response;
use crate::api::Api;
use crate::extract::{Body, NoParams, Params, Write, name};
use crate::limits::{ACTION_TIMEOUT, WAIT_MAX};
use crate::model::{BeginPause, Duration, Operation};
use crate::problem;
use crate::response::{AtRevision, Fault};
use crate::routes::operations::accepted;
use crate::routes::policy::from_now;
use crate::server::instances::check_single;
use crate::server::model::{ExecCommand, ExecResult, Server};

pub(super) fn routes() -> OpenApiRouter<Api> {
    OpenApiRouter::new().routes(routes!(exec)).routes(routes!(reload)).routes(routes!(kill)).routes(routes!(suspend))
}

fn timeout_ms(requested: Option<Duration>) -> Result<u64, Fault> {
    let (timeout, max) = (requested.unwrap_or(ACTION_TIMEOUT.into()), Duration::from(WAIT_MAX));
    if timeout.millis() == 0 || timeout > max {
        return Err(problem::of(Code::Invalid, format!("`timeout` must be between 1ms and {max}")).into());
    }
    Ok(timeout.millis())
}

/// Runs a command in a server's context, and returns its output.
///
/// The command has the server's namespaces, user, environment and working directory. The status is 200 whatever its
/// exit code. It runs at most once per `Idempotency-Key`.
#[utoipa::path(
    post, path = "/v1/servers/{name}/exec", params(("name" = String, Path)), request_body = ExecCommand,
    responses((status = 200, body = ExecResult))
)]
async fn exec(
    State(api): State<Api>,
    Path(server): Path<String>,
    Params(NoParams {}): Params<NoParams>,
    write: Write,
    Body(body): Body<ExecCommand>,
) -> Result<AtRevision<Json<ExecResult>>, Fault> {
    write.without_condition()?;
    let server = name(&server)?;
    let argv = body.command;
    let timeout_ms = timeout_ms(body.timeout)?;
    let line = argv.join(" ");
    if argv.first().is_none_or(String::is_empty) || line.len() > SPEC_BYTES_MAX || line.contains('\0') {
        let reason = format!("`command` must name a program, and have at most {SPEC_BYTES_MAX} bytes and no NUL");
        return Err(problem::of(Code::Invalid, reason).into());
    }

    let state = api.read_linearizable().await?;
    let instance = Instance::find(&api, &write, &state, &server, "exec").await?;
    drop(state);
    let ticket = instance.record(&write).await?;
    let output = instance.run(ticket, ServerAction::Exec { argv, timeout_ms }).await?;
    let AgentQueryResult::Output { exit, stdout, stderr, truncated } = output else {
        return Err(problem::of(Code::Internal, "the agent returned no output for the command").into());
    };

    let result = ExecResult {
        machine: instance.machine.to_string(),
        token: instance.token.into(),
        exit_code: exit.map(|exit| match exit {
            Exit::Code(code) => code,
            // As a shell reports it.
            Exit::Signal(signal) => signal.saturating_add(128),
            // SIGKILL, together with the server.
            Exit::Unseen => 137,
        }),
        stdout_base64: BASE64_STANDARD.encode(stdout),
        stderr_base64: BASE64_STANDARD.encode(stderr),
        truncated,
    };
    Ok(AtRevision(ticket.id, Json(result)))
}

#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct ReloadParams {
    /// Time after which a reload command is killed. Default: 1m. Maximum: 10m.
    #[serde(default)]
    #[param(value_type = Option<String>)]
    timeout: Option<Duration>,
}

/// Reloads a server with its `reload` command, its `reload_signal`, its unit or its OCF agent.
///
/// The instances of a per-machine server reload one at a time, until one fails.
#[utoipa::path(
    post, path = "/v1/servers/{name}/reload", params(("name" = String, Path), ReloadParams),
    responses((status = 200, body = Server))
)]
async fn reload(
    State(api): State<Api>,
    Path(server): Path<String>,
    Params(params): Params<ReloadParams>,
    write: Write,
) -> Result<AtRevision<Response>, Fault> {
    write.without_condition()?;
    let server = name(&server)?;
    let timeout_ms = timeout_ms(params.timeout)?;
    let state = api.read_linearizable().await?;
    let running: Vec<_> = state
        .instances(&server)
        .into_iter()
        .filter(|(_, server, _)| server.is_staying())
        .map(|(name, ..)| name)
        .collect();
    let mut instances = Vec::new();
    for name in if running.is_empty() { vec![&server] } else { running } {
        instances.push(Instance::find(&api, &write, &state, name, "reload").await?);
    }
    drop(state);
    let ticket = instances[0].record_for(&write, &server).await?;
    for instance in &instances {
        instance.run(ticket, ServerAction::Reload { timeout_ms }).await?;
    }
    server_response(&api, &server, ticket.id, StatusCode::OK)
}

/// Kills a server and keeps it stopped.
///
/// There is no `pre_stop` hook and no grace period, and a stop in progress is cut short. It is not counted as a failure.
#[utoipa::path(
    post, path = "/v1/servers/{name}/kill", params(("name" = String, Path)), responses((status = 202, body = Operation))
)]
async fn kill(
    State(api): State<Api>,
    Path(server): Path<String>,
    Params(NoParams {}): Params<NoParams>,
    write: Write,
) -> Result<AtRevision<Response>, Fault> {
    write.without_condition()?;
    let server: ServerName = name(&server)?;
    let state = api.read_linearizable().await?;
    check_single(&state, &server, "kill").map_err(|refusal| api.refusal_fault(&refusal))?;

    let stop =
        || api.commit(&write, 1, Vec::new(), Command::SetWanted { server: server.clone(), wanted: Wanted::Stopped });
    // A repeated request must spare a server that was started again.
    let stopped_at = api.stored_reply(&write, 1, &state).map(|stored| stored.revision);
    let has_target = state.server(&server).is_some_and(|found| {
        found.assignment().is_some_and(|at| {
            stopped_at.is_none_or(|stopped| found.wanted == Wanted::Stopped && at.token.revision() < stopped)
        })
    });
    if write.dry_run || !has_target {
        return accepted(&api, stop().await?.0);
    }

    let instance = Instance::find(&api, &write, &state, &server, "kill").await?;
    // Both steps are safe to repeat.
    instance.run(Ticket { may_start: true, ..instance.record(&write).await? }, ServerAction::AnnounceKill).await?;
    let (id, _) = stop().await?;
    instance.run(Ticket { id, may_start: true }, ServerAction::Kill).await?;
    accepted(&api, id)
}

/// Pauses a server and freezes its processes, until the pause ends.
///
/// The server keeps its lease, addresses and mounts.
#[utoipa::path(
    post, path = "/v1/servers/{name}/suspend", params(("name" = String, Path)), request_body = BeginPause,
    responses((status = 200, body = Server))
)]
async fn suspend(
    State(api): State<Api>,
    Path(server): Path<String>,
    Params(NoParams {}): Params<NoParams>,
    write: Write,
    Body(body): Body<BeginPause>,
) -> Result<AtRevision<Response>, Fault> {
    write.without_condition()?;
    let server: ServerName = name(&server)?;
    let state = api.read_linearizable().await?;
    let instance = Instance::find(&api, &write, &state, &server, "suspend").await?;
    let ticket = instance.record(&write).await?;
    let pause = |step, pause| api.commit(&write, step, Vec::new(), Command::Pause { server: server.clone(), pause });
    let (revision, _) = pause(1, Some(Pause { why: body.reason, until: from_now(&api, body.lasting).await? })).await?;
    if let Err(fault) = instance.run(ticket, ServerAction::Suspend).await {
        pause(2, state.server(&server).and_then(|found| found.paused.clone())).await?;
        return Err(fault);
    }
    // The agent's report follows through the log.
    let mut published = api.replica.published();
    timeout(ACTION_POLL, published.wait_for(|now| is_suspended(&now.state, &server))).await.ok();
    server_response(&api, &server, revision, StatusCode::OK)
}

fn is_suspended(state: &leaseward_state::State, server: &ServerName) -> bool {
    state.server(server).is_some_and(crate::server::view::is_suspended)
}

/// Continues a suspended server whose pause ended at revision `id`, and fails if it stays frozen. Its agent does that
/// by itself too, except in maintenance mode, but tells nobody the outcome.
pub(super) async fn thaw(api: &Api, write: &Write, server: &ServerName, id: Revision) -> Result<(), Fault> {
    let state = api.state_after(id, "the change")?;
    let mut names: Vec<_> = state.instances(server).into_iter().map(|(name, ..)| name).collect();
    names.push(server);
    for name in names {
        if state.server(name).is_some_and(|found| found.paused.is_none()) && is_suspended(&state, name) {
            let instance = Instance::find(api, write, &state, name, "resume").await?;
            instance.run(Ticket { id, may_start: true }, ServerAction::Resume).await?;
            // The agent's report follows through the log.
            let mut published = api.replica.published();
            timeout(ACTION_POLL, published.wait_for(|now| !is_suspended(&now.state, name))).await.ok();
        }
    }
    Ok(())
}
