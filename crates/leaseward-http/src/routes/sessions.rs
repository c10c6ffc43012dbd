//! Routes to list, open, renew and end sessions.

use axum::Json;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::Response;
use leaseward_raft::net::wire::{self, Renewal};
use leaseward_state::{Code, Command, FencingToken, LeaseName, Refusal, Reply, Revision, SessionId};
use tokio::time::{Duration, Instant};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::api::Api;
use crate::extract::{Body, Consistency, Freshness, NoParams, Params, Write, name};
use crate::limits::{REMAINING_TIMEOUT, RENEWALS_MAX, STALE_REMAINING_TIMEOUT, TTL_MS_DEFAULT};
use crate::model::{self, KeepAlive, Lease, OpenSession, Renew, Renewed, RenewedOne, Session, SessionList};
use crate::page::{Page, number_key};
use crate::response::{AtRevision, Fault, tagged};
use crate::routes::ListParams;
use crate::{problem, view};

pub(crate) fn routes() -> OpenApiRouter<Api> {
    OpenApiRouter::new()
        .routes(routes!(list, open))
        .routes(routes!(get, end))
        .routes(routes!(renew))
        .routes(routes!(keep_alive))
}

/// Returns the remaining time of sessions for a read. A follower queries the leader.
pub(super) async fn remaining(api: &Api, fresh: &Freshness, sessions: Vec<SessionId>) -> view::Remaining {
    let time_limit = match fresh.consistency() {
        Consistency::Stale if api.reachable_leader().is_none() => return view::Remaining::new(),
        Consistency::Stale => STALE_REMAINING_TIMEOUT,
        Consistency::Linearizable | Consistency::Leader => REMAINING_TIMEOUT,
    };
    api.replica.remaining(sessions, time_limit).await
}

/// Returns the remaining time of a session if this node leads. A write does not spend a round trip on it.
pub(super) fn local_remaining(api: &Api, session: SessionId) -> view::Remaining {
    api.replica.sessions().map(|sessions| sessions.remaining_of(&[session])).unwrap_or_default()
}

/// Lists open sessions.
#[utoipa::path(get, path = "/v1/sessions", params(ListParams), responses((status = 200, body = SessionList)))]
async fn list(
    State(api): State<Api>,
    fresh: Freshness,
    Params(params): Params<ListParams>,
) -> Result<AtRevision<Json<SessionList>>, Fault> {
    let page = Page::open(&api, &fresh, params.limit, params.page.as_deref()).await?;
    let all = page.state.sessions().filter(|(_, session)| session.owner.name().starts_with(&params.prefix));
    let (sessions, next_page) = page.take(&api, all, |(id, _)| number_key(id.0));
    let remaining = remaining(&api, &fresh, sessions.iter().map(|(id, _)| **id).collect()).await;
    let items = sessions.into_iter().map(|(_, session)| view::session(&page.state, &remaining, session)).collect();
    Ok(AtRevision(page.revision, Json(SessionList { revision: page.revision.into(), items, next_page })))
}

/// Returns an open session.
#[utoipa::path(
    get, path = "/v1/sessions/{id}", params(("id" = String, Path)), responses((status = 200, body = Session))
)]
async fn get(
    State(api): State<Api>,
    fresh: Freshness,
    Path(id): Path<String>,
    Params(NoParams {}): Params<NoParams>,
) -> Result<AtRevision<Response>, Fault> {
    let id = session_id(&id)?;
    let state = api.read(&fresh).await?;
    let found = state.session(id).ok_or_else(|| api.refusal_fault(&Refusal::NoSession { session: id }))?;
    let object = view::session(&state, &remaining(&api, &fresh, vec![id]).await, found);
    Ok(AtRevision(state.revision(), tagged(StatusCode::OK, found.leases_revision.0, object)))
}

/// Opens a session.
///
/// Renew it immediately, and then every quarter of its time to live.
#[utoipa::path(post, path = "/v1/sessions", request_body = OpenSession, responses((status = 201, body = Session)))]
async fn open(
    State(api): State<Api>,
    Params(NoParams {}): Params<NoParams>,
    write: Write,
    Body(body): Body<OpenSession>,
) -> Result<AtRevision<Response>, Fault> {
    write.without_condition()?;
    let ttl_ms = body.ttl.map_or(TTL_MS_DEFAULT, model::Duration::millis);
    let command = Command::OpenSession { name: body.name, ttl_ms };
    let (revision, reply) = api.commit_single(&write, command).await?;
    let Reply::Session(id) = reply else { return Err(problem::of(Code::Internal, "no session was opened").into()) };
    let state = api.state_after(revision, "the session")?;
    let found = state.session(id).ok_or_else(|| api.refusal_fault(&Refusal::NoSession { session: id }))?;
    let object = view::session(&state, &local_remaining(&api, id), found);
    Ok(AtRevision(revision, tagged(StatusCode::CREATED, found.leases_revision.0, object)))
}

/// Ends a session and immediately releases its leases.
#[utoipa::path(delete, path = "/v1/sessions/{id}", params(("id" = String, Path)), responses((status = 204)))]
async fn end(
    State(api): State<Api>,
    Path(id): Path<String>,
    Params(NoParams {}): Params<NoParams>,
    write: Write,
) -> Result<AtRevision<StatusCode>, Fault> {
    write.without_condition()?;
    let command = Command::EndSession { session: session_id(&id)? };
    let (revision, _) = api.commit_single(&write, command).await?;
    Ok(AtRevision(revision, StatusCode::NO_CONTENT))
}

/// Renews sessions.
///
/// The response is sent only after a quorum has confirmed the leader in a round that began after the request arrived.
/// Nothing is written to the log.
#[utoipa::path(post, path = "/v1/leases:renew", request_body = Renew, responses((status = 200, body = Renewed)))]
async fn renew(
    State(api): State<Api>,
    Params(NoParams {}): Params<NoParams>,
    write: Write,
    Body(body): Body<Renew>,
) -> Result<Json<Renewed>, Fault> {
    write.without_condition()?;
    if body.sessions.len() > RENEWALS_MAX {
        return Err(problem::of(Code::Invalid, format!("a request may renew at most {RENEWALS_MAX} sessions")).into());
    }

    if let Some(caller) = &write.caller {
        let mut state = api.local_state();
        // This node cannot tell who owns a session that it has not applied yet.
        if body.sessions.iter().any(|renewal| renewal.session.0 > state.revision().0) {
            state = api.read_linearizable().await?;
        }
        body.sessions.iter().try_for_each(|renewal| caller.authorize_renewal(&state, renewal.session.into()))?;
    }

    body.sessions
        .iter()
        .for_each(|renewal| write.source.record_session_transport(&api.replica, renewal.session.into()));
    let renewals: Vec<_> = body
        .sessions
        .iter()
        .map(|renewal| Renewal { session: renewal.session.into(), known: renewal.known.into() })
        .collect();
    let results = confirmed(&api, renewals).await?;

    let sessions = body.sessions.iter().zip(results).map(|(renewal, result)| {
        let (alive, held) = match result {
            wire::Renewed::Alive { leases, .. } => (true, leases),
            wire::Renewed::Over => (false, None),
        };
        RenewedOne {
            session: renewal.session,
            alive,
            leases_revision: held.as_ref().map(|held| held.revision.into()),
            leases: held.map(|held| view::held(&held.leases)),
        }
    });
    Ok(Json(Renewed { sessions: sessions.collect() }))
}

/// Renews the session of a lease.
///
/// Fails with 409 or 410 unless the lease is still held under this token. The holder counts `ttl` from the moment at
/// which it sent the request.
#[utoipa::path(post, path = "/v1/leases:keepalive", request_body = KeepAlive, responses((status = 200, body = Lease)))]
async fn keep_alive(
    State(api): State<Api>,
    Params(NoParams {}): Params<NoParams>,
    write: Write,
    Body(body): Body<KeepAlive>,
) -> Result<Json<Lease>, Fault> {
    write.without_condition()?;
    let lease: LeaseName = name(&body.name)?;
    let token: FencingToken = body.token.into();
    let lost = |current| api.refusal_fault(&Refusal::StaleToken { lease: lease.to_string(), given: token, current });

    let mut state = api.local_state();
    if state.token(&lease) != Some(token) {
        // This node may not have applied the grant yet.
        state = api.read_linearizable().await?;
    }
    let held = state.lease(&lease).and_then(|stored_lease| {
        Some((stored_lease, stored_lease.grant().filter(|grant| grant.token == token)?.session))
    });
    let (stored_lease, session) = held.ok_or_else(|| lost(state.token(&lease)))?;

    if state.session_machine(session).is_some() {
        return Err(problem::of(
            Code::Invalid,
            format!("lease/{lease} belongs to a machine: only its agent renews it"),
        )
        .into());
    }
    if let Some(caller) = &write.caller {
        caller.authorize_renewal(&state, session)?;
    }

    write.source.record_session_transport(&api.replica, session);
    let sent = Instant::now();
    // Only the leader's response proves that the lease is still held.
    match confirmed(&api, vec![Renewal { session, known: Revision(0) }]).await?.pop() {
        Some(wire::Renewed::Alive { leases: Some(held), .. }) if held.leases.contains(&(lease.clone(), token)) => {
            let mut object = view::lease(&state, &view::Remaining::default(), &lease, stored_lease);
            object.remaining = object.ttl.map(|ttl| Duration::from(ttl).saturating_sub(sent.elapsed()).into());
            Ok(Json(object))
        }
        Some(wire::Renewed::Alive { .. }) => Err(lost(None)),
        Some(wire::Renewed::Over) | None => Err(api.refusal_fault(&Refusal::NoSession { session })),
    }
}

async fn confirmed(api: &Api, renewals: Vec<Renewal>) -> Result<Vec<wire::Renewed>, Fault> {
    api.replica.renew(renewals).await.ok_or_else(|| match api.replica.status().quarantined {
        Some(reason) => problem::of(Code::Quarantined, reason).into(),
        None => problem::of(Code::Unavailable, "no leader could confirm the renewal; nothing was renewed").into(),
    })
}

fn session_id(text: &str) -> Result<SessionId, Fault> {
    let id = text.parse().map_err(|_| problem::of(Code::Invalid, "the session ID must be a number"))?;
    Ok(SessionId(id))
}
