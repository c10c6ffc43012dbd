//! Routes to list, create and revoke join tokens.

use axum::Json;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use leaseward_raft::runtime::clock::wall_millis;
use leaseward_state::tls::{self, TlsChange};
use leaseward_state::{State as ClusterState, TokenName, UnixMillis};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::api::Api;
use crate::extract::{Body, Freshness, NoParams, Params, Write, digest, name};
use crate::limits::JOIN_TOKEN_TTL;
use crate::model::{CreateJoinToken, JoinToken, JoinTokenList};
use crate::page::Page;
use crate::response::{AtRevision, Fault};
use crate::routes::ListParams;
use crate::routes::tls::commit;

pub(crate) fn routes() -> OpenApiRouter<Api> {
    OpenApiRouter::new().routes(routes!(list)).routes(routes!(create, revoke))
}

pub(super) fn token_view(state: &ClusterState, name: &TokenName, token: &tls::JoinToken) -> JoinToken {
    JoinToken {
        name: name.to_string(),
        role: token.role.to_string(),
        machine: token.machine.as_ref().map(ToString::to_string),
        until: token.until.into(),
        used_by: token.used_by.as_ref().map(|user| user.name.to_string()),
        by: state.join_token_creator(name).map(ToString::to_string),
    }
}

/// Lists join tokens.
#[utoipa::path(get, path = "/v1/join-tokens", params(ListParams), responses((status = 200, body = JoinTokenList)))]
async fn list(
    State(api): State<Api>,
    fresh: Freshness,
    Params(params): Params<ListParams>,
) -> Result<AtRevision<Json<JoinTokenList>>, Fault> {
    let page = Page::open(&api, &fresh, params.limit, params.page.as_deref()).await?;
    let all = page.state.tls().join_tokens.iter().filter(|(name, _)| name.as_str().starts_with(&params.prefix));
    let (tokens, next_page) = page.take(&api, all, |(name, _)| name.to_string());
    let items = tokens.into_iter().map(|(name, token)| token_view(&page.state, name, token)).collect();
    Ok(AtRevision(page.revision, Json(JoinTokenList { revision: page.revision.into(), items, next_page })))
}

/// Creates a join token, which enrols one machine.
///
/// It replaces a join token of the same name.
#[utoipa::path(
    put, path = "/v1/join-tokens/{name}", params(("name" = String, Path)), request_body = CreateJoinToken,
    responses((status = 201, body = JoinToken))
)]
async fn create(
    State(api): State<Api>,
    Params(NoParams {}): Params<NoParams>,
    write: Write,
    Path(token): Path<String>,
    Body(body): Body<CreateJoinToken>,
) -> Result<AtRevision<(StatusCode, Json<JoinToken>)>, Fault> {
    let token_name: TokenName = name(&token)?;
    let token = tls::JoinToken {
        hash: digest(&body.secret_hash)?,
        role: body.role.parse().map_err(|refusal| api.refusal_fault(&refusal))?,
        machine: body.machine.as_deref().map(name).transpose()?,
        replace: body.replace,
        gateway: body.gateway,
        until: UnixMillis(wall_millis().saturating_add(body.ttl.unwrap_or(JOIN_TOKEN_TTL.into()).millis())),
        used_by: None,
    };
    let revision = commit(&api, &write, TlsChange::JoinToken(token_name.clone(), Some(token.clone()))).await?;
    Ok(AtRevision(revision, (StatusCode::CREATED, Json(token_view(&api.local_state(), &token_name, &token)))))
}

/// Revokes a join token.
#[utoipa::path(delete, path = "/v1/join-tokens/{name}", params(("name" = String, Path)), responses((status = 204)))]
async fn revoke(
    State(api): State<Api>,
    Params(NoParams {}): Params<NoParams>,
    write: Write,
    Path(token): Path<String>,
) -> Result<AtRevision<StatusCode>, Fault> {
    Ok(AtRevision(commit(&api, &write, TlsChange::JoinToken(name(&token)?, None)).await?, StatusCode::NO_CONTENT))
}
