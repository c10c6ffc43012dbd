//! Routes to define, inspect, move and remove services.

use axum::Json;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::Response;
use leaseward_failover::companion_obstacle;
use leaseward_state::service::{ReplicaAction, ServiceAction};
use leaseward_state::{Code, Event, Refusal, Revision, ServiceName};
use serde::Deserialize;
use utoipa::IntoParams;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::model::{Service, ServiceList};
use super::spec::ServiceFile;
use super::view;
use crate::access::reader::Reader;
use crate::api::Api;
use crate::desired::Kind;
use crate::desired::secrets::restored;
use crate::extract::{Body, Freshness, NoParams, Params, Write, name, not_found};
use crate::model::EventList;
use crate::page::Page;
use crate::response::{AtRevision, Fault, tagged};
use crate::routes::ListParams;
use crate::view::describe::describe_in;
use crate::{outcome, problem};

pub(crate) fn routes() -> OpenApiRouter<Api> {
    OpenApiRouter::new()
        .routes(routes!(list))
        .routes(routes!(get, put, remove))
        .routes(routes!(relocate))
        .routes(routes!(history))
}

/// Lists services.
#[utoipa::path(get, path = "/v1/services", params(ListParams), responses((status = 200, body = ServiceList)))]
async fn list(
    State(api): State<Api>,
    reader: Reader,
    fresh: Freshness,
    Params(params): Params<ListParams>,
) -> Result<AtRevision<Json<ServiceList>>, Fault> {
    let page = Page::open(&api, &fresh, params.limit, params.page.as_deref()).await?;
    let all = page.state.services().filter(|(name, _)| name.as_str().starts_with(&params.prefix));
    let (services, next_page) = page.take(&api, all, |(name, _)| name.to_string());
    let items = services.into_iter().map(|(name, it)| redact(&reader, view::service(&page.state, name, it))).collect();
    Ok(AtRevision(page.revision, Json(ServiceList { revision: page.revision.into(), items, next_page })))
}

#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct GetParams {
    /// Also return the outcome of the move that was just requested, to this server.
    #[serde(default)]
    moved_to: Option<String>,
}

/// Returns a service.
#[utoipa::path(
    get, path = "/v1/services/{name}", params(("name" = String, Path), GetParams),
    responses((status = 200, body = Service))
)]
async fn get(
    State(api): State<Api>,
    reader: Reader,
    fresh: Freshness,
    Path(service): Path<String>,
    Params(params): Params<GetParams>,
) -> Result<AtRevision<Response>, Fault> {
    let service: ServiceName = name(&service)?;
    let state = api.read(&fresh).await?;
    let found = state.service(&service).ok_or_else(|| not_found("service", &service))?;
    let mut object = redact(&reader, view::service(&state, &service, found));
    object.outcome = params.moved_to.map(|to| outcome::service::moved(&object, &to));
    Ok(AtRevision(state.revision(), tagged(StatusCode::OK, found.version, object)))
}

fn changed(
    api: &Api,
    service: &ServiceName,
    committed: Revision,
    status: StatusCode,
) -> Result<AtRevision<Response>, Fault> {
    let state = api.state_after(committed, "the change")?;
    let found = state.service(service).ok_or_else(|| not_found("service", service))?;
    let status = if found.created == committed { StatusCode::CREATED } else { status };
    Ok(AtRevision(state.revision(), tagged(status, found.version, view::service(&state, service, found))))
}

/// Defines a service, or replaces its spec.
///
/// A change of `activate` or `env` deactivates the service and activates it again.
#[utoipa::path(
    put, path = "/v1/services/{name}", params(("name" = String, Path)), request_body = ServiceFile,
    responses((status = 200, body = Service), (status = 201, body = Service, description = "The service was created"))
)]
async fn put(
    State(api): State<Api>,
    Path(service): Path<String>,
    Params(NoParams {}): Params<NoParams>,
    write: Write,
    Body(file): Body<ServiceFile>,
) -> Result<AtRevision<Response>, Fault> {
    let service: ServiceName = name(&service)?;
    if file.name.as_ref().is_some_and(|name| name != service.as_str()) {
        return Err(problem::of(Code::Invalid, format!("`name` must match the name in the URL, {service}")).into());
    }
    let state = api.read_linearizable().await?;
    let (spec, extension) = restored(&state, Kind::Service, service.as_str(), file)?.to_stored()?;
    let put = ServiceAction::Put { spec, if_version: write.version() }.on(&service);
    let command = put.extended(extension, state.service_extension(&service));
    drop(state);
    let (revision, _) = api.commit_single(&write, command).await?;
    changed(&api, &service, revision, StatusCode::OK)
}

/// Deactivates a service, then removes it.
///
/// The service remains visible, with `removing` set, until it is inactive.
#[utoipa::path(delete, path = "/v1/services/{name}", params(("name" = String, Path)), responses((status = 202)))]
async fn remove(
    State(api): State<Api>,
    Path(service): Path<String>,
    Params(NoParams {}): Params<NoParams>,
    write: Write,
) -> Result<AtRevision<StatusCode>, Fault> {
    let command = ServiceAction::Remove { if_version: write.version() }.on(&name(&service)?);
    let (revision, _) = api.commit_single(&write, command).await?;
    Ok(AtRevision(revision, StatusCode::ACCEPTED))
}

#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct MoveParams {
    /// The target server: a running candidate.
    to: String,
    /// Promote the target whatever its position, and lose the writes that it lacks.
    #[serde(default)]
    force: bool,
}

/// Moves a service: deactivates it, then activates it on the target server.
#[utoipa::path(
    post, path = "/v1/services/{name}/move", params(("name" = String, Path), MoveParams),
    responses((status = 202, body = Service))
)]
async fn relocate(
    State(api): State<Api>,
    Path(service): Path<String>,
    Params(params): Params<MoveParams>,
    write: Write,
) -> Result<AtRevision<Response>, Fault> {
    write.without_version()?;
    let service: ServiceName = name(&service)?;
    let to = name(&params.to)?;
    let state = api.read_linearizable().await?;
    // The move would take the companions down, and the leader would undo it. A retry skips this check.
    if !params.force
        && api.stored_reply(&write, 0, &state).is_none()
        && state.active_machine(&service).is_some()
        && let Some(why) = companion_obstacle(&state, &service, &to)
    {
        let why = format!("{why}; correct that, or stop that server first");
        return Err(api.refusal_fault(&Refusal::InUse { kind: "service".into(), name: service.to_string(), why }));
    }
    let command =
        if params.force { ReplicaAction::Force { to }.on(&service) } else { ServiceAction::Move { to }.on(&service) };
    let (revision, _) = api.commit_single(&write, command).await?;
    changed(&api, &service, revision, StatusCode::ACCEPTED)
}

/// Returns a service's events from the event history, also after its removal.
#[utoipa::path(
    get, path = "/v1/services/{name}/history", params(("name" = String, Path)),
    responses((status = 200, body = EventList))
)]
async fn history(
    State(api): State<Api>,
    fresh: Freshness,
    Path(service): Path<String>,
    Params(NoParams {}): Params<NoParams>,
) -> Result<AtRevision<Json<EventList>>, Fault> {
    let service: ServiceName = name(&service)?;
    let state = api.read(&fresh).await?;
    let own = state.event_history().filter(|it| matches!(&it.event, Event::Service(event) if event.service == service));
    let items: Vec<_> = own.map(|recorded| describe_in(&state, recorded)).collect();
    if items.is_empty() && state.service(&service).is_none() {
        return Err(not_found("service", &service));
    }
    let events = EventList { revision: state.revision().into(), compacted: state.compacted().into(), items };
    Ok(AtRevision(state.revision(), Json(events)))
}

/// Hides the values that may be secrets from a restricted reader.
fn redact(reader: &Reader, mut service: Service) -> Service {
    reader.hide_spec(&mut service.spec);
    service
}
