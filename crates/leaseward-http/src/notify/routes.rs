//! Routes to define, inspect and test receivers.

use axum::Json;
use axum::extract::{Path, State};
use axum::http::{Extensions, StatusCode};
use axum::response::Response;
use leaseward_state::Code;
use leaseward_state::notify::{NotifyCommand, ReceiverName};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::model::{Receiver, ReceiverList, ReceiverTest};
use super::spec::ReceiverFile;
use super::view;
use crate::access::is_admin;
use crate::api::Api;
use crate::desired::Kind;
use crate::desired::secrets::restored;
use crate::extract::{Body, Freshness, NoParams, Params, Write, name, not_found};
use crate::page::Page;
use crate::problem;
use crate::response::{AtRevision, Fault, tagged};
use crate::routes::ListParams;

pub(crate) fn routes() -> OpenApiRouter<Api> {
    OpenApiRouter::new().routes(routes!(list)).routes(routes!(get, put, remove)).routes(routes!(send_sample))
}

/// Lists the receivers of notifications.
#[utoipa::path(get, path = "/v1/receivers", params(ListParams), responses((status = 200, body = ReceiverList)))]
async fn list(
    State(api): State<Api>,
    request: Extensions,
    fresh: Freshness,
    Params(params): Params<ListParams>,
) -> Result<AtRevision<Json<ReceiverList>>, Fault> {
    let page = Page::open(&api, &fresh, params.limit, params.page.as_deref()).await?;
    let all = page.state.receivers().filter(|(name, _)| name.as_str().starts_with(&params.prefix));
    let (receivers, next_page) = page.take(&api, all, |(name, _)| name.to_string());
    let shows_spec = is_admin(&api, &request);
    let items = receivers.into_iter().filter_map(|(name, _)| view::receiver(&page.state, name, shows_spec)).collect();
    Ok(AtRevision(page.revision, Json(ReceiverList { revision: page.revision.into(), items, next_page })))
}

/// Returns a receiver.
#[utoipa::path(
    get, path = "/v1/receivers/{name}", params(("name" = String, Path)),
    responses((status = 200, body = Receiver))
)]
async fn get(
    State(api): State<Api>,
    Path(receiver): Path<String>,
    Params(NoParams {}): Params<NoParams>,
    request: Extensions,
    fresh: Freshness,
) -> Result<AtRevision<Response>, Fault> {
    let receiver = name(&receiver)?;
    let state = api.read(&fresh).await?;
    let found = view::receiver(&state, &receiver, is_admin(&api, &request));
    let found = found.ok_or_else(|| not_found("receiver", &receiver))?;
    Ok(AtRevision(state.revision(), tagged(StatusCode::OK, found.version, found)))
}

/// Defines a receiver, or replaces its spec.
///
/// Needs the admin role. The backlog is kept, and is sent with the new spec.
#[utoipa::path(
    put, path = "/v1/receivers/{name}", params(("name" = String, Path)), request_body = ReceiverFile,
    responses(
        (status = 200, body = Receiver),
        (status = 201, body = Receiver, description = "The receiver was created")
    )
)]
async fn put(
    State(api): State<Api>,
    Path(receiver): Path<String>,
    Params(NoParams {}): Params<NoParams>,
    write: Write,
    Body(file): Body<ReceiverFile>,
) -> Result<AtRevision<Response>, Fault> {
    if file.name.as_ref().is_some_and(|name| *name != receiver) {
        return Err(problem::of(Code::Invalid, format!("`name` must match the name in the URL, {receiver}")).into());
    }
    let receiver: ReceiverName = name(&receiver)?;
    let file = restored(&*api.read_linearizable().await?, Kind::Receiver, receiver.as_str(), file)?;
    let spec = Box::new(file.to_stored()?);
    let command = NotifyCommand::Put { name: receiver.clone(), spec, if_version: write.version() };
    let (revision, _) = api.commit_single(&write, command.into()).await?;
    let state = api.state_after(revision, "the change")?;
    let found = view::receiver(&state, &receiver, true).ok_or_else(|| not_found("receiver", &receiver))?;
    let is_new = state.receiver(&receiver).is_some_and(|stored| stored.created == revision);
    Ok(AtRevision(
        state.revision(),
        tagged(if is_new { StatusCode::CREATED } else { StatusCode::OK }, found.version, found),
    ))
}

/// Removes a receiver and its backlog.
///
/// Needs the admin role.
#[utoipa::path(
    delete, path = "/v1/receivers/{name}", params(("name" = String, Path)),
    responses((status = 204))
)]
async fn remove(
    State(api): State<Api>,
    Path(receiver): Path<String>,
    Params(NoParams {}): Params<NoParams>,
    write: Write,
) -> Result<AtRevision<StatusCode>, Fault> {
    let command = NotifyCommand::Remove { name: name(&receiver)?, if_version: write.version() };
    Ok(AtRevision(api.commit_single(&write, command.into()).await?.0, StatusCode::NO_CONTENT))
}

/// Sends a sample notification from the leader, and waits for the result.
///
/// Needs the admin role. The leader makes one attempt, outside the backlog. The status is 200 even if that fails.
#[utoipa::path(
    post, path = "/v1/receivers/{name}/test", params(("name" = String, Path)),
    responses((status = 200, body = ReceiverTest))
)]
async fn send_sample(
    State(api): State<Api>,
    Path(receiver): Path<String>,
    Params(NoParams {}): Params<NoParams>,
    write: Write,
) -> Result<AtRevision<Json<ReceiverTest>>, Fault> {
    write.without_condition()?;
    let receiver: ReceiverName = name(&receiver)?;
    let (requested, _) = api.commit_single(&write, NotifyCommand::Test { name: receiver.clone() }.into()).await?;
    api.state_after(requested, "the test")?;

    let mut objects = api.replica.objects();
    loop {
        let state = objects.state();
        // A receiver that was created after the request only shares the name.
        let found = state.receiver(&receiver).filter(|found| found.created < requested);
        let latest = found.ok_or_else(|| not_found("receiver", &receiver))?.test.clone();
        if let Some(result) = latest.filter(|result| result.requested >= requested) {
            return Ok(AtRevision(state.revision(), Json(ReceiverTest { node: result.node, error: result.error })));
        }
        drop(state);
        if !objects.changed().await {
            return Err(problem::of(Code::OutcomeUnknown, "this node stopped before the test ended").into());
        }
    }
}
