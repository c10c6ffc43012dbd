//! Routes that sign a browser in to the console with a single-use link.
//!
//! Invariants: only a valid link reaches the log, and a sign-in cannot create another link.

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use leaseward_raft::tls::tokens::{Secret, hash, spell};
use leaseward_state::access::{SignInCommand, SignInSecret, SignInStep};
use leaseward_state::{Code, TokenName};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::access::caller::Caller;
use crate::api::Api;
use crate::extract::{Body, NoParams, Params, Write, digest, name};
use crate::model::sign_in::{ConsoleLink, ConsoleSignIn, ConsoleToken, CreateConsoleLink};
use crate::problem;
use crate::response::{AtRevision, Fault};

/// The token that callers on the local socket sign in as.
const LOCAL_TOKEN: &str = "local-console";

pub(crate) fn routes() -> OpenApiRouter<Api> {
    OpenApiRouter::new().routes(routes!(create_link)).routes(routes!(sign_in)).routes(routes!(sign_out))
}

/// Creates a link that signs one browser in as the caller's token.
///
/// The link is `/console/#/sign-in/SECRET.TOKEN` on any voter, and is valid for five minutes.
#[utoipa::path(
    post, path = "/v1/console/links", request_body = CreateConsoleLink, responses((status = 200, body = ConsoleLink))
)]
async fn create_link(
    State(api): State<Api>,
    Params(NoParams {}): Params<NoParams>,
    write: Write,
    Body(body): Body<CreateConsoleLink>,
) -> Result<AtRevision<Json<ConsoleLink>>, Fault> {
    write.without_condition()?;
    let secret = digest(&body.secret_hash)?;
    let state = api.read_linearizable().await?;

    let status = api.replica.status();
    let credentials = api.replica.tls().and_then(leaseward_raft::tls::Tls::credentials);
    let link = ConsoleLink {
        token: None,
        api_address: status.membership.nodes.get(&api.replica.node()).map(|node| node.api_address.clone()),
        fingerprint: credentials.map(|own| own.certificate.fingerprint.to_string()),
    };

    if !state.access().is_on() {
        if api.replica.requires_tls() {
            let reason =
                "the console needs an access token, and none exists: run `leaseward token create admin --role admin`";
            return Err(problem::of(Code::WrongState, reason).into());
        }
        return Ok(AtRevision(state.revision(), Json(link)));
    }

    let command = match &write.caller {
        Some(caller) if caller.sign_in.is_some() => {
            let reason = "a console sign-in cannot create a link: run `leaseward console` with an access token";
            return Err(problem::of(Code::PermissionDenied, reason).into());
        }
        Some(caller) => SignInCommand { token: name(caller.name())?, step: SignInStep::Link(secret) },
        None => SignInCommand { token: name(LOCAL_TOKEN)?, step: SignInStep::LocalLink(secret) },
    };
    let token = Some(command.token.to_string());
    let (revision, _) = api.commit_single(&write, command.into()).await?;
    Ok(AtRevision(revision, Json(ConsoleLink { token, ..link })))
}

/// Exchanges a link for a bearer token that lasts up to eight hours.
///
/// The link works once, even with an `Idempotency-Key`. Only the HTTP API accepts the resulting token.
#[utoipa::path(
    post, path = "/v1/console/sign-in", request_body = ConsoleSignIn, responses((status = 200, body = ConsoleToken))
)]
async fn sign_in(
    State(api): State<Api>,
    Params(NoParams {}): Params<NoParams>,
    mut write: Write,
    Body(body): Body<ConsoleSignIn>,
) -> Result<AtRevision<Json<ConsoleToken>>, Fault> {
    write.without_condition()?;
    let (link, token) = body.code.split_once('.').ok_or_else(invalid_link)?;
    let link = hash(link);
    let token = TokenName::new(token).map_err(|_| invalid_link())?;
    let state = api.read_linearizable().await?;
    // The leader's clock stamped the link, so this node's clock must not judge it.
    let caller = Caller::signed_in(&state, &token, SignInSecret::Link(link), state.now());
    write.caller = Some(caller.ok_or_else(invalid_link)?);
    let Secret(secret) = Secret::generate();
    let command = SignInCommand { token: token.clone(), step: SignInStep::Redeem(link, hash(&secret)) };
    let (revision, _) = api.commit_single(&write, command.into()).await?;
    let state = api.state_after(revision, "the sign-in")?;
    // A concurrent request with the same idempotency key shares the reply, but not the secret.
    Caller::signed_in(&state, &token, SignInSecret::Browser(hash(&secret)), state.now()).ok_or_else(invalid_link)?;
    Ok(AtRevision(revision, Json(ConsoleToken { token: spell(&token, &secret) })))
}

fn invalid_link() -> Fault {
    let mut problem =
        problem::of(Code::Unauthenticated, "the sign-in link was already used, has expired or is incomplete");
    "run `leaseward console` for a new link".clone_into(&mut problem.hint);
    problem.into()
}

/// Ends the caller's console sign-in.
///
/// An ordinary access token stays valid.
#[utoipa::path(post, path = "/v1/console/sign-out", responses((status = 204)))]
async fn sign_out(
    State(api): State<Api>,
    Params(NoParams {}): Params<NoParams>,
    write: Write,
) -> Result<AtRevision<StatusCode>, Fault> {
    write.without_condition()?;
    let mut revision = api.local_state().revision();
    if let Some(caller) = &write.caller
        && let Some(SignInSecret::Browser(secret)) = caller.sign_in
    {
        let command = SignInCommand { token: name(caller.name())?, step: SignInStep::End(secret) };
        revision = api.commit_single(&write, command.into()).await?.0;
    }
    Ok(AtRevision(revision, StatusCode::NO_CONTENT))
}
