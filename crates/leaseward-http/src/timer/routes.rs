//! Routes to define, run, stop, pause and inspect timers. A slash in a timer's name is sent as `%2F`.

use axum::Json;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::Response;
use leaseward_core::internal::check_zone;
use leaseward_core::timer::run_id;
use leaseward_failover::validate::timer_misfit;
use leaseward_state::timer::{Occurrence, StopRun, TimerCommand, TimerExtension, TimerSpec};
use leaseward_state::{Code, Command, Revision, TimerName};
use serde::Deserialize;
use utoipa::IntoParams;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::model::{RequestedRun, StoppedRun, Timer, TimerHistory, TimerList};
use super::spec::TimerFile;
use super::view;
use crate::access::reader::Reader;
use crate::api::Api;
use crate::desired::Kind;
use crate::desired::secrets::restored;
use crate::extract::{Body, Freshness, NoParams, Params, Write, name, not_found};
use crate::model::{Problem, Time};
use crate::page::Page;
use crate::response::{AtRevision, Fault, tagged};
use crate::routes::{CandidatesParams, ListParams, no_eligible_machine};
use crate::{outcome, problem};

pub(crate) fn routes() -> OpenApiRouter<Api> {
    OpenApiRouter::new()
        .routes(routes!(list))
        .routes(routes!(get, put, remove))
        .routes(routes!(run))
        .routes(routes!(stop))
        .routes(routes!(pause))
        .routes(routes!(resume))
        .routes(routes!(history))
        .merge(super::logs::routes())
}

/// Lists timers.
#[utoipa::path(get, path = "/v1/timers", params(ListParams), responses((status = 200, body = TimerList)))]
async fn list(
    State(api): State<Api>,
    reader: Reader,
    fresh: Freshness,
    Params(params): Params<ListParams>,
) -> Result<AtRevision<Json<TimerList>>, Fault> {
    let page = Page::open(&api, &fresh, params.limit, params.page.as_deref()).await?;
    let all = page.state.timers().filter(|(name, _)| name.as_str().starts_with(&params.prefix));
    let (timers, next_page) = page.take(&api, all, |(name, _)| name.to_string());
    let items =
        timers.into_iter().map(|(name, timer)| redact(&reader, view::timer(&page.state, name, timer))).collect();
    Ok(AtRevision(page.revision, Json(TimerList { revision: page.revision.into(), items, next_page })))
}

/// Returns a timer.
///
/// Send a slash in its name as `%2F`.
#[utoipa::path(
    get, path = "/v1/timers/{name}", params(("name" = String, Path)),
    responses((status = 200, body = Timer))
)]
async fn get(
    State(api): State<Api>,
    Path(timer): Path<String>,
    Params(NoParams {}): Params<NoParams>,
    reader: Reader,
    fresh: Freshness,
) -> Result<AtRevision<Response>, Fault> {
    let timer = name(&timer)?;
    let state = api.read(&fresh).await?;
    let found = state.timer(&timer).ok_or_else(|| not_found("timer", &timer))?;
    Ok(AtRevision(
        state.revision(),
        tagged(StatusCode::OK, found.version, redact(&reader, view::timer(&state, &timer, found))),
    ))
}

#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct HistoryParams {
    /// Also return the outcome of the run with this ID.
    #[serde(default)]
    run: Option<String>,
    /// Also return the outcome of stopping the run with this ID.
    #[serde(default)]
    stopped: Option<String>,
}

/// Returns a timer's latest attempts and skipped runs.
#[utoipa::path(
    get, path = "/v1/timers/{name}/history", params(("name" = String, Path), HistoryParams),
    responses((status = 200, body = TimerHistory))
)]
async fn history(
    State(api): State<Api>,
    Path(timer): Path<String>,
    Params(params): Params<HistoryParams>,
    reader: Reader,
    fresh: Freshness,
) -> Result<AtRevision<Json<TimerHistory>>, Fault> {
    let timer = name(&timer)?;
    let state = api.read(&fresh).await?;
    let found = state.timer(&timer).ok_or_else(|| not_found("timer", &timer))?;
    let shows_output = reader.check_logs().is_ok();
    let items: Vec<_> =
        state.timer_history(&timer).map(|entry| view::entry(&state, &timer, entry, shows_output)).collect();

    let shown = |id: &str| occurrence(&timer, id).map(|_| view::timer(&state, &timer, found));
    let outcome = match (params.run, params.stopped) {
        (None, None) => None,
        (Some(id), None) => Some(outcome::timer::run(&shown(&id)?, &items, &id)),
        (None, Some(id)) => Some(outcome::timer::stop(&shown(&id)?, &items, &id)),
        (Some(_), Some(_)) => return Err(problem::of(Code::Invalid, "give `run` or `stopped`, not both").into()),
    };
    Ok(AtRevision(state.revision(), Json(TimerHistory { items, outcome })))
}

/// Defines a timer, or replaces its spec.
///
/// An attempt in progress keeps the old spec.
#[utoipa::path(
    put, path = "/v1/timers/{name}", params(("name" = String, Path), CandidatesParams), request_body = TimerFile,
    responses((status = 200, body = Timer), (status = 201, body = Timer, description = "The timer was created"))
)]
async fn put(
    State(api): State<Api>,
    Path(timer): Path<String>,
    Params(params): Params<CandidatesParams>,
    write: Write,
    Body(file): Body<TimerFile>,
) -> Result<AtRevision<Response>, Fault> {
    if file.name.as_ref().is_some_and(|name| *name != timer) {
        return Err(problem::of(Code::Invalid, format!("`name` must match the name in the URL, {timer}")).into());
    }
    let state = api.read_linearizable().await?;
    let (spec, extension) = stored(&state, &name(&timer)?, &restored(&state, Kind::Timer, &timer, file)?)?;
    // A retry must not be refused after it has taken effect.
    if !params.force && api.stored_reply(&write, 0, &state).is_none() {
        check_satisfiable(&state, &spec)?;
    }
    let put = |timer| {
        let stored = state.timer_extension(&timer);
        Command::from(TimerCommand::Put(timer, spec.into(), write.version())).extended(extension, stored)
    };
    change(&api, &write, &timer, put).await
}

/// Refuses a timer that no machine could ever run. Its config sets may be published later.
pub(crate) fn check_satisfiable(state: &leaseward_state::State, spec: &TimerSpec) -> Result<(), Box<Problem>> {
    timer_misfit(state, spec, |_| None).map_or(Ok(()), |reasons| Err(no_eligible_machine("timer", &reasons)))
}

/// Validates a spec, and returns the form that this cluster stores.
pub(crate) fn stored(
    state: &leaseward_state::State,
    timer: &TimerName,
    file: &TimerFile,
) -> Result<(TimerSpec, TimerExtension), Fault> {
    let refused = |refusal| Fault::from(problem::of_refusal(&refusal, state));
    let (spec, extension) = file.to_stored().map_err(refused)?;
    check_zone(&spec.schedule, state.timer(timer).map(|current| &current.spec.schedule)).map_err(refused)?;
    Ok((spec, extension))
}

/// Removes a timer and its history, and stops an attempt in progress.
#[utoipa::path(
    delete, path = "/v1/timers/{name}", params(("name" = String, Path)),
    responses((status = 204))
)]
async fn remove(
    State(api): State<Api>,
    Path(timer): Path<String>,
    Params(NoParams {}): Params<NoParams>,
    write: Write,
) -> Result<AtRevision<StatusCode>, Fault> {
    let command = TimerCommand::Remove(name(&timer)?, write.version());
    Ok(AtRevision(api.commit_single(&write, command.into()).await?.0, StatusCode::NO_CONTENT))
}

/// Requests a run outside the schedule.
///
/// It starts after the current run, also while the timer is paused. Requests share a run that has not started yet.
#[utoipa::path(
    post, path = "/v1/timers/{name}/run", params(("name" = String, Path)),
    responses((status = 200, body = RequestedRun))
)]
async fn run(
    State(api): State<Api>,
    Path(timer): Path<String>,
    Params(NoParams {}): Params<NoParams>,
    write: Write,
) -> Result<AtRevision<Json<RequestedRun>>, Fault> {
    write.without_version()?;
    let timer: TimerName = name(&timer)?;
    let (revision, reply) = api.commit_single(&write, TimerCommand::Trigger(timer.clone()).into()).await?;
    let request = reply.run().unwrap_or(revision);
    Ok(AtRevision(revision, Json(RequestedRun { run_id: run_id(&timer, Occurrence::Manual(request)) })))
}

#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct StopParams {
    /// Stop only the run with this ID. If it has ended, nothing is stopped, and `run_id` is null.
    #[serde(default)]
    run: Option<String>,
}

/// The inverse of [`run_id`].
pub(crate) fn occurrence(timer: &TimerName, id: &str) -> Result<Occurrence, Fault> {
    let parse = |rest: &str| match rest.strip_prefix("manual-") {
        Some(request) => Some(Occurrence::Manual(Revision(request.parse().ok()?))),
        None => Some(Occurrence::Scheduled(serde_json::from_value::<Time>(rest.into()).ok()?.into())),
    };
    id.strip_prefix(&format!("{timer}@")).and_then(parse).ok_or_else(|| {
        let reason =
            format!("`{id}` is not a run ID of timer/{timer}: copy one from `leaseward timer history {timer}`");
        problem::of(Code::Invalid, reason).into()
    })
}

/// Stops the current run, or else cancels a requested run.
///
/// The job gets SIGTERM and its `stop_grace`, during which the timer is `stopping`. The run is not retried, and the
/// schedule continues.
#[utoipa::path(
    post, path = "/v1/timers/{name}/stop", params(("name" = String, Path), StopParams),
    responses((status = 200, body = StoppedRun))
)]
async fn stop(
    State(api): State<Api>,
    Path(timer): Path<String>,
    Params(params): Params<StopParams>,
    write: Write,
) -> Result<AtRevision<Json<StoppedRun>>, Fault> {
    write.without_version()?;
    let timer: TimerName = name(&timer)?;
    let run = params.run.map(|id| occurrence(&timer, &id)).transpose()?;
    let (revision, reply) = api.commit_single(&write, StopRun { timer: timer.clone(), run }.into()).await?;
    let Some(began) = reply.run() else { return Ok(AtRevision(revision, Json(StoppedRun { run_id: None }))) };
    let state = api.state_after(revision, "the stop")?;
    Ok(AtRevision(revision, Json(StoppedRun { run_id: Some(view::run_at(&state, &timer, began)) })))
}

/// Pauses a timer.
///
/// An attempt in progress continues.
#[utoipa::path(
    post, path = "/v1/timers/{name}/pause", params(("name" = String, Path)),
    responses((status = 200, body = Timer))
)]
async fn pause(
    State(api): State<Api>,
    Path(timer): Path<String>,
    Params(NoParams {}): Params<NoParams>,
    write: Write,
) -> Result<AtRevision<Response>, Fault> {
    write.without_version()?;
    change(&api, &write, &timer, |timer| TimerCommand::SetPaused(timer, true)).await
}

/// Resumes a timer, without catching up on the pause.
#[utoipa::path(
    post, path = "/v1/timers/{name}/resume", params(("name" = String, Path)),
    responses((status = 200, body = Timer))
)]
async fn resume(
    State(api): State<Api>,
    Path(timer): Path<String>,
    Params(NoParams {}): Params<NoParams>,
    write: Write,
) -> Result<AtRevision<Response>, Fault> {
    write.without_version()?;
    change(&api, &write, &timer, |timer| TimerCommand::SetPaused(timer, false)).await
}

/// Commits a command and returns the changed timer.
async fn change<C: Into<Command>>(
    api: &Api,
    write: &Write,
    timer: &str,
    command: impl FnOnce(TimerName) -> C,
) -> Result<AtRevision<Response>, Fault> {
    let timer: TimerName = name(timer)?;
    let (revision, _) = api.commit_single(write, command(timer.clone()).into()).await?;
    let state = api.state_after(revision, "the change")?;
    let found = state.timer(&timer).ok_or_else(|| not_found("timer", &timer))?;
    let status = if found.created == revision { StatusCode::CREATED } else { StatusCode::OK };
    Ok(AtRevision(state.revision(), tagged(status, found.version, view::timer(&state, &timer, found))))
}

/// Hides the values that may be secrets from a restricted reader.
fn redact(reader: &Reader, mut timer: Timer) -> Timer {
    reader.hide_spec(&mut timer.spec);
    timer
}
