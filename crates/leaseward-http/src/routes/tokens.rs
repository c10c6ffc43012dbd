//! Routes to list, create and revoke access tokens.

use axum::Json;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use leaseward_raft::runtime::clock::wall_millis;
use leaseward_state::access::{AccessToken, KEYS_READ_ROLE, KEYS_ROLE, Role};
use leaseward_state::command::create_key_token;
use leaseward_state::{Code, Command, State as ClusterState, TokenName, UnixMillis};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::api::Api;
use crate::extract::{Body, Freshness, NoParams, OptionalBody, Params, Write, digest, name, not_found};
use crate::model::{CreateToken, RevokeToken, Token, TokenDetails, TokenList};
use crate::page::Page;
use crate::problem;
use crate::response::{AtRevision, Fault};
use crate::routes::{ListParams, join_tokens};

pub(crate) fn routes() -> OpenApiRouter<Api> {
    OpenApiRouter::new().routes(routes!(list)).routes(routes!(get, create, revoke))
}

fn token_view(state: &ClusterState, name: &TokenName, token: &AccessToken) -> Token {
    Token {
        name: name.to_string(),
        roles: state.role_names(name, &token.roles),
        until: token.until.map(Into::into),
        over: token.is_over(UnixMillis(leaseward_raft::runtime::clock::wall_millis())),
        by: token.by.clone(),
        made: token.made.into(),
    }
}

/// Lists access tokens.
///
/// While there are none, requests need no token.
#[utoipa::path(get, path = "/v1/tokens", params(ListParams), responses((status = 200, body = TokenList)))]
async fn list(
    State(api): State<Api>,
    fresh: Freshness,
    Params(params): Params<ListParams>,
) -> Result<AtRevision<Json<TokenList>>, Fault> {
    let page = Page::open(&api, &fresh, params.limit, params.page.as_deref()).await?;
    let access = page.state.access();
    let all = access.tokens.iter().filter(|(name, _)| name.as_str().starts_with(&params.prefix));
    let (tokens, next_page) = page.take(&api, all, |(name, _)| name.to_string());
    let items = tokens.into_iter().map(|(name, token)| token_view(&page.state, name, token)).collect();
    Ok(AtRevision(
        page.revision,
        Json(TokenList { revision: page.revision.into(), on: access.is_on(), items, next_page }),
    ))
}

/// Returns an access token, with what it has created.
#[utoipa::path(
    get, path = "/v1/tokens/{name}", params(("name" = String, Path)), responses((status = 200, body = TokenDetails))
)]
async fn get(
    State(api): State<Api>,
    fresh: Freshness,
    Path(token): Path<String>,
    Params(NoParams {}): Params<NoParams>,
) -> Result<AtRevision<Json<TokenDetails>>, Fault> {
    let (name, state): (TokenName, _) = (name(&token)?, api.read(&fresh).await?);
    let token = state.access().tokens.get(&name).ok_or_else(|| not_found("token", &name))?;

    // An author is the token's name, which follows the user's name if the client gave one.
    let is_author = |by: &str| by == name.as_str() || by.ends_with(&format!(" ({name})"));
    let tokens = state.access().tokens.iter().filter(|(other, token)| **other != name && is_author(&token.by));
    let join_tokens = state.tls().join_tokens.iter().filter(|(join, _)| state.join_token_creator(join) == Some(&name));
    let details = TokenDetails {
        token: token_view(&state, &name, token),
        tokens: tokens.map(|(name, token)| token_view(&state, name, token)).collect(),
        join_tokens: join_tokens.map(|(name, token)| join_tokens::token_view(&state, name, token)).collect(),
        key_sets: state.sets_reading_keys_as(&name).map(ToString::to_string).collect(),
    };
    Ok(AtRevision(state.revision(), Json(details)))
}

/// Creates an access token.
///
/// The first token must have the `admin` role. Once it exists, requests require a token.
#[utoipa::path(
    put, path = "/v1/tokens/{name}", params(("name" = String, Path)), request_body = CreateToken,
    responses((status = 201, body = Token))
)]
async fn create(
    State(api): State<Api>,
    Path(token): Path<String>,
    Params(NoParams {}): Params<NoParams>,
    write: Write,
    Body(body): Body<CreateToken>,
) -> Result<AtRevision<(StatusCode, Json<Token>)>, Fault> {
    write.without_condition()?;
    let name: TokenName = name(&token)?;

    let [writable, read_only] = [KEYS_ROLE, KEYS_READ_ROLE]
        .map(|kind| body.roles.iter().filter_map(|role| role.strip_prefix(kind)).map(str::to_owned).collect());
    let roles = body.roles.iter().filter(|role| !role.starts_with(KEYS_ROLE) && !role.starts_with(KEYS_READ_ROLE));
    let roles = roles.map(|role| role.parse::<Role>()).collect::<Result<_, _>>();
    let token = AccessToken {
        hash: digest(&body.secret_hash)?,
        roles: roles.map_err(|refusal| api.refusal_fault(&refusal))?,
        // Expiry is checked against the same clock.
        until: body.ttl.map(|ttl| UnixMillis(wall_millis().saturating_add(ttl.millis()))),
        by: body.by,
        made: UnixMillis(0),
    };

    let command = create_key_token(name.clone(), token, writable, read_only);
    let (revision, _) = api.commit_single(&write, command).await?;

    let state = api.local_state();
    let found = state.access().tokens.get(&name);
    let found = found.ok_or_else(|| {
        problem::of(
            Code::OutcomeUnknown,
            "the token was created, but this node has not applied that yet, or the token is already revoked",
        )
    })?;
    Ok(AtRevision(revision, (StatusCode::CREATED, Json(token_view(&state, &name, found)))))
}

/// Revokes an access token.
///
/// Once the last one is revoked, requests no longer need a token.
#[utoipa::path(
    delete, path = "/v1/tokens/{name}", params(("name" = String, Path)), request_body = RevokeToken,
    responses((status = 204))
)]
async fn revoke(
    State(api): State<Api>,
    Path(token): Path<String>,
    Params(NoParams {}): Params<NoParams>,
    write: Write,
    OptionalBody(body): OptionalBody<RevokeToken>,
) -> Result<AtRevision<StatusCode>, Fault> {
    write.without_condition()?;
    let command = Command::ChangeToken { name: name(&token)?, token: None, by: body.by };
    let (revision, _) = api.commit_single(&write, command).await?;
    Ok(AtRevision(revision, StatusCode::NO_CONTENT))
}
