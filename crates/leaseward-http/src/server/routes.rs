//! Routes to define, start, stop, move, pause and remove servers.

mod actions;
mod incidents;
mod logs;

use axum::Json;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::Response;
use leaseward_failover::placement::{Load, Unfit, candidates, move_objection, rank};
use leaseward_failover::restart_objection;
use leaseward_failover::validate::{UnsatisfiableSpec, misfit};
use leaseward_state::command::Condition;
use leaseward_state::policy::Pause;
use leaseward_state::server::{ServerSpec, Wanted};
use leaseward_state::{Code, Command, MachineName, Refusal, Reply, Revision, ServerName};
use serde::Deserialize;
use utoipa::IntoParams;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::model::{Server, ServerList};
use super::spec::ServerFile;
use super::standby::{has_pending_check, move_blocker};
use super::{history, instances, view};
use crate::access::reader::Reader;
use crate::api::Api;
use crate::desired::Kind;
use crate::desired::secrets::restored;
use crate::extract::{Body, Freshness, NoParams, Params, Write, name, not_found};
use crate::limits::{ADDRESS_RELEASE_POLL, ADDRESS_RELEASE_WAIT};
use crate::model::{BeginPause, History, Operation, Problem};
use crate::page::Page;
use crate::problem;
use crate::response::{AtRevision, Fault, tagged};
use crate::routes::ListParams;
use crate::routes::operations::accepted;
use crate::routes::policy::from_now;

pub(crate) fn routes() -> OpenApiRouter<Api> {
    OpenApiRouter::new()
        .routes(routes!(list))
        .routes(routes!(get, put, remove))
        .routes(routes!(start))
        .routes(routes!(stop))
        .routes(routes!(relocate))
        .routes(routes!(restart))
        .routes(routes!(failback))
        .routes(routes!(pause))
        .routes(routes!(resume))
        .routes(routes!(incidents))
        .merge(logs::routes())
        .merge(incidents::routes())
        .merge(actions::routes())
}

/// Options for defining a server.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct DefineParams {
    /// Accept the spec even if no machine could run it, or if it leaves no spare capacity for the loss of a machine.
    #[serde(default)]
    force: bool,
}

/// Lists servers.
#[utoipa::path(get, path = "/v1/servers", params(ListParams), responses((status = 200, body = ServerList)))]
async fn list(
    State(api): State<Api>,
    reader: Reader,
    fresh: Freshness,
    Params(params): Params<ListParams>,
) -> Result<AtRevision<Json<ServerList>>, Fault> {
    let page = Page::open(&api, &fresh, params.limit, params.page.as_deref()).await?;
    let all = page.state.servers().filter(|(name, _)| name.as_str().starts_with(&params.prefix));
    let (servers, next_page) = page.take(&api, all, |(name, _)| name.to_string());
    let items =
        servers.into_iter().map(|(name, server)| redact(&reader, view::server(&page.state, name, server))).collect();
    // They are apart from `items`, because released clients cannot read their specs.
    let per_machine = page
        .state
        .per_machine_servers()
        .filter(|(name, _)| params.page.is_none() && name.as_str().starts_with(&params.prefix))
        .map(|(name, server)| redact(&reader, instances::server(&page.state, name, server)))
        .collect();
    Ok(AtRevision(page.revision, Json(ServerList { revision: page.revision.into(), items, per_machine, next_page })))
}

/// Returns a server.
#[utoipa::path(
    get, path = "/v1/servers/{name}", params(("name" = String, Path)), responses((status = 200, body = Server))
)]
async fn get(
    State(api): State<Api>,
    reader: Reader,
    fresh: Freshness,
    Path(server): Path<String>,
    Params(NoParams {}): Params<NoParams>,
) -> Result<AtRevision<Response>, Fault> {
    let server: ServerName = name(&server)?;
    let state = api.read(&fresh).await?;
    let found = state.server(&server).ok_or_else(|| not_found("server", &server))?;
    let object = redact(&reader, instances::server(&state, &server, found));
    Ok(AtRevision(state.revision(), tagged(StatusCode::OK, found.version, object)))
}

fn server_response(
    api: &Api,
    server: &ServerName,
    committed: Revision,
    status: StatusCode,
) -> Result<AtRevision<Response>, Fault> {
    let state = api.state_after(committed, "the change")?;
    let found = state.server(server).ok_or_else(|| not_found("server", server))?;
    Ok(AtRevision(state.revision(), tagged(status, found.version, instances::server(&state, server, found))))
}

/// Defines a server, or replaces its spec.
///
/// A running server continues under the new spec. It moves if its machine no longer satisfies `candidates`, `labels` or
/// `anti_affinity`, and another machine can take it. A spec that restarts a paused server needs `force`.
#[utoipa::path(
    put, path = "/v1/servers/{name}", params(("name" = String, Path), DefineParams), request_body = ServerFile,
    responses((status = 200, body = Server), (status = 201, body = Server, description = "The server was created"))
)]
async fn put(
    State(api): State<Api>,
    Path(server): Path<String>,
    Params(params): Params<DefineParams>,
    write: Write,
    Body(file): Body<ServerFile>,
) -> Result<AtRevision<Response>, Fault> {
    let server: ServerName = name(&server)?;
    if file.name.as_ref().is_some_and(|name| name != server.as_str()) {
        return Err(problem::of(Code::Invalid, format!("`name` must match the name in the URL, {server}")).into());
    }

    let state = api.read_linearizable().await?;
    let spec = restored(&state, Kind::Server, server.as_str(), file)?.to_stored()?;
    // A retry must not be refused because of its own effect.
    if !params.force && api.stored_reply(&write, 0, &state).is_none() {
        check_satisfiable(&state, &server, &spec)?;
        check_restart(&state, &server, &spec)?;
        super::unit::survey(&api, &state, &server, &spec).await.verdict(write.dry_run)?;
    }

    // The previous request may just have removed one of the addresses from a running server.
    let released = async {
        while api.local_state().releasing_server(&server, &spec).is_some() {
            tokio::time::sleep(ADDRESS_RELEASE_POLL).await;
        }
    };
    tokio::time::timeout(ADDRESS_RELEASE_WAIT, released).await.ok();

    let command = Command::replace_server(&state, server.clone(), spec, write.version());
    let (revision, _) = api.commit_single(&write, command).await?;
    let is_new = api.local_state().server(&server).is_some_and(|found| found.created == revision);
    server_response(&api, &server, revision, if is_new { StatusCode::CREATED } else { StatusCode::OK })
}

/// Refuses a spec that would restart a paused server. The rollout of a per-machine server waits for the pause instead.
pub(crate) fn check_restart(
    state: &leaseward_state::State,
    server: &ServerName,
    spec: &ServerSpec,
) -> Result<(), Box<Problem>> {
    if state.restarts_for(server, spec) { check_unpaused(state, server, "its new spec") } else { Ok(()) }
}

/// Refuses what would restart a server, if that is paused or the cluster is in maintenance mode.
pub(crate) fn check_unpaused(
    state: &leaseward_state::State,
    server: &ServerName,
    cause: &str,
) -> Result<(), Box<Problem>> {
    let Some(running) = state.server(server).filter(|it| it.is_staying()) else { return Ok(()) };
    let Some(pause) = state.pause_of(running) else { return Ok(()) };
    let (condition, end) = match running.paused {
        Some(_) => ("it is paused", format!("server resume {server}")),
        None => ("the cluster is in maintenance mode", "maintenance off".to_owned()),
    };
    let mut problem =
        problem::of(Code::WrongState, format!("{cause} would restart {server}, but {condition}: {}", pause.why));
    problem.hint = format!("apply again after `leaseward {end}`, or with --force to restart it now");
    Err(problem.into())
}

/// Refuses a spec that the cluster cannot satisfy, however long it waits.
pub(crate) fn check_satisfiable(
    state: &leaseward_state::State,
    server: &ServerName,
    spec: &ServerSpec,
) -> Result<(), Box<Problem>> {
    // Instances need no spare capacity, because they do not fail over.
    match misfit(state, server, &ServerSpec { migrates: spec.migrates && !spec.per_machine, ..spec.clone() }) {
        None => Ok(()),
        Some(reason @ UnsatisfiableSpec::Nowhere(_)) => {
            Err(problem::of(Code::NoEligibleMachine, reason.to_string()).into())
        }
        Some(reason @ UnsatisfiableSpec::NoSpare { .. }) => {
            Err(problem::of(Code::NoSpareCapacity, reason.to_string()).into())
        }
    }
}

/// Removes a server that is not running.
#[utoipa::path(delete, path = "/v1/servers/{name}", params(("name" = String, Path)), responses((status = 204)))]
async fn remove(
    State(api): State<Api>,
    Path(server): Path<String>,
    Params(NoParams {}): Params<NoParams>,
    write: Write,
) -> Result<AtRevision<StatusCode>, Fault> {
    let command = Command::RemoveServer { server: name(&server)?, if_version: write.version() };
    let (revision, _) = api.commit_single(&write, command).await?;
    Ok(AtRevision(revision, StatusCode::NO_CONTENT))
}

/// Starts a server, or retries a failed one.
#[utoipa::path(
    post, path = "/v1/servers/{name}/start", params(("name" = String, Path)),
    responses((status = 202, body = Operation))
)]
async fn start(
    State(api): State<Api>,
    Path(server): Path<String>,
    Params(NoParams {}): Params<NoParams>,
    write: Write,
) -> Result<AtRevision<Response>, Fault> {
    set_wanted(&api, &server, &write, Wanted::Running).await
}

/// Stops a server.
#[utoipa::path(
    post, path = "/v1/servers/{name}/stop", params(("name" = String, Path)),
    responses((status = 202, body = Operation))
)]
async fn stop(
    State(api): State<Api>,
    Path(server): Path<String>,
    Params(NoParams {}): Params<NoParams>,
    write: Write,
) -> Result<AtRevision<Response>, Fault> {
    set_wanted(&api, &server, &write, Wanted::Stopped).await
}

async fn set_wanted(api: &Api, server: &str, write: &Write, wanted: Wanted) -> Result<AtRevision<Response>, Fault> {
    let server: ServerName = name(server)?;
    let conditions = write.version().map(|version| Condition::Server(server.clone(), version)).into_iter().collect();
    let (revision, _) = api.commit(write, 0, conditions, Command::SetWanted { server, wanted }).await?;
    accepted(api, revision)
}

#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct MoveParams {
    /// The target machine.
    to: String,
    /// Whether to move the server back if it fails to start on the target. Default: true.
    #[serde(default)]
    rollback: Option<bool>,
}

/// Moves a server: stops it, then starts it on the target machine.
#[utoipa::path(
    post, path = "/v1/servers/{name}/move", params(("name" = String, Path), MoveParams),
    responses((status = 202, body = Operation))
)]
async fn relocate(
    State(api): State<Api>,
    Path(server): Path<String>,
    Params(params): Params<MoveParams>,
    write: Write,
) -> Result<AtRevision<Response>, Fault> {
    let server: ServerName = name(&server)?;
    write.without_version()?;
    let to: MachineName = name(&params.to)?;
    let mut state = api.read_linearizable().await?;
    if has_pending_check(&state, &server, &to) {
        // A machine repeats its checks in each new session, so a move would otherwise be refused after any reconnection.
        let mut published = api.replica.published();
        let checked = published.wait_for(|now| !has_pending_check(&now.state, &server, &to));
        tokio::time::timeout(crate::limits::FIRST_CHECK_WAIT, checked).await.ok();
        state = api.read_linearizable().await?;
    }
    // The server would stop and then start on another machine than the target. A retry skips this check.
    if api.stored_reply(&write, 0, &state).is_none()
        && state.instance(&server).is_none()
        && let Some(why) = move_blocker(&state, &server, &to).or_else(|| move_objection(&state, &server, &to))
    {
        let why = format!("{to} is not eligible: {why}");
        return Err(api.refusal_fault(&Refusal::InUse { kind: "server".into(), name: server.to_string(), why }));
    }
    let command = Command::Move { server, to, rollback: params.rollback.unwrap_or(true) };
    let (revision, _) = api.commit_single(&write, command).await?;
    accepted(&api, revision)
}

/// Restarts a server on its machine, with a new fencing token.
///
/// The instances of a per-machine server restart one at a time.
#[utoipa::path(
    post, path = "/v1/servers/{name}/restart", params(("name" = String, Path)),
    responses((status = 202, body = Operation))
)]
async fn restart(
    State(api): State<Api>,
    Path(server): Path<String>,
    Params(NoParams {}): Params<NoParams>,
    write: Write,
) -> Result<AtRevision<Response>, Fault> {
    write.without_version()?;
    let server: ServerName = name(&server)?;
    let command = Command::Restart { server: server.clone() };

    // A retry skips this check.
    let state = api.read_linearizable().await?;
    if api.stored_reply(&write, 0, &state).is_none()
        && let Some(why) = restart_objection(&state, &server)
    {
        return Err(api.refusal_fault(&Refusal::InUse { kind: "server".into(), name: server.to_string(), why }));
    }
    let (revision, _) = api.commit_single(&write, command).await?;
    accepted(&api, revision)
}

/// Moves a server to its first eligible candidate.
#[utoipa::path(
    post, path = "/v1/servers/{name}/failback", params(("name" = String, Path)),
    responses((status = 202, body = Operation))
)]
async fn failback(
    State(api): State<Api>,
    Path(server): Path<String>,
    Params(NoParams {}): Params<NoParams>,
    write: Write,
) -> Result<AtRevision<Response>, Fault> {
    write.without_version()?;
    let server: ServerName = name(&server)?;
    let state = api.read_linearizable().await?;

    // A retry returns the original operation, even if the target would differ now.
    if let Some(stored) =
        api.stored_reply(&write, 0, &state).filter(|stored| !matches!(stored.reply, Reply::Refused(_)))
    {
        return accepted(&api, stored.revision);
    }

    let stored_server = state.server(&server).ok_or_else(|| not_found("server", &server))?;
    let in_use = |why| api.refusal_fault(&Refusal::InUse { kind: "server".into(), name: server.to_string(), why });
    if state.is_per_machine(state.defined_as(&server)) {
        return Err(in_use("the instances of a per-machine server never move: move their service instead".into()));
    }
    let Some(candidates) = candidates(&state, stored_server) else {
        return Err(in_use("failback requires a list of `candidates`".into()));
    };

    let at = stored_server.assignment().map(|at| &at.machine);
    let ranking = rank(&state, &Load::of(&state), &server, stored_server);
    // As in a move, an operator may send an address back to a machine on which its check failed.
    let is_forgiven = |machine: &MachineName| {
        at.is_some()
            && matches!(ranking.choice.unfit.get(machine), Some(Unfit::FailedThere(_)))
            && stored_server.spec.restart.cluster == 0
            && move_objection(&state, &server, machine).is_none()
    };
    // The search ends at the current machine, so the server never moves to a less preferred candidate.
    let first = candidates
        .iter()
        .find(|machine| Some(*machine) == at || ranking.choice.fit.contains(*machine) || is_forgiven(machine));
    let Some(to) = first.cloned() else {
        let why = ranking.reasons().map(|(machine, why)| format!("{machine}: {why}")).collect::<Vec<_>>().join("; ");
        return Err(in_use(format!("no candidate is eligible: {why}")));
    };

    let (revision, _) = api.commit_single(&write, Command::Move { server, to, rollback: true }).await?;
    accepted(&api, revision)
}

/// Pauses a server, so that it is neither restarted nor moved.
///
/// Its lease is still renewed and still fences it.
#[utoipa::path(
    post, path = "/v1/servers/{name}/pause", params(("name" = String, Path)), request_body = BeginPause,
    responses((status = 200, body = Server))
)]
async fn pause(
    State(api): State<Api>,
    Path(server): Path<String>,
    Params(NoParams {}): Params<NoParams>,
    write: Write,
    Body(body): Body<BeginPause>,
) -> Result<AtRevision<Response>, Fault> {
    set_pause(&api, &server, &write, Some(Pause { why: body.reason, until: from_now(&api, body.lasting).await? })).await
}

/// Resumes a paused or suspended server.
#[utoipa::path(
    post, path = "/v1/servers/{name}/resume", params(("name" = String, Path)), responses((status = 200, body = Server))
)]
async fn resume(
    State(api): State<Api>,
    Path(server): Path<String>,
    Params(NoParams {}): Params<NoParams>,
    write: Write,
) -> Result<AtRevision<Response>, Fault> {
    set_pause(&api, &server, &write, None).await
}

async fn set_pause(
    api: &Api,
    server: &str,
    write: &Write,
    pause: Option<Pause>,
) -> Result<AtRevision<Response>, Fault> {
    write.without_version()?;
    let server: ServerName = name(server)?;
    let command = Command::Pause { server: server.clone(), pause };
    let (revision, _) = api.commit_single(write, command).await?;
    actions::thaw(api, write, &server, revision).await?;
    server_response(api, &server, revision, StatusCode::OK)
}

/// Returns a server's incidents from the event history, with their phases and the computed worst case.
#[utoipa::path(
    get, path = "/v1/servers/{name}/history", params(("name" = String, Path)), responses((status = 200, body = History))
)]
async fn incidents(
    State(api): State<Api>,
    fresh: Freshness,
    Path(server): Path<String>,
    Params(NoParams {}): Params<NoParams>,
) -> Result<AtRevision<Json<History>>, Fault> {
    let server: ServerName = name(&server)?;
    let state = api.read(&fresh).await?;
    state.server(&server).ok_or_else(|| not_found("server", &server))?;
    let mut history = history::incidents(&state, &server);
    if state.is_per_machine(&server) {
        history.items =
            state.instances(&server).iter().flat_map(|row| history::incidents(&state, row.0).items).collect();
        history.items.sort_by_key(|incident| incident.revision.0);
    }
    Ok(AtRevision(state.revision(), Json(history)))
}

/// Hides the values that may be secrets from a restricted reader.
fn redact(reader: &Reader, mut server: Server) -> Server {
    reader.hide_spec(&mut server.spec);
    server
}
