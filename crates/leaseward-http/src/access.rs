//! Authenticates and authorizes requests, by the access token in `Authorization: Bearer` or by the local socket.
//!
//! Invariants:
//! - While any token exists, only health probes, the console's files and the OpenAPI document are served without one.
//!   A console link is checked by its own route.
//! - `Api::commit` authorizes each command again, whichever route produced it, and so does the state machine.
//! - The recorded author of a change includes the name of the caller's token.
//! - A request, and the stream of its response, end when the caller loses access.
//! - A cluster that requires TLS is never open: without tokens, it serves only root and the agent's user, locally.

pub(crate) mod caller;
mod host;
pub(crate) mod reader;
pub(crate) mod redact;
mod revocation;
pub(crate) mod source;

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::{Extensions, HeaderMap, HeaderValue, Method, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use leaseward_raft::net::origin::Origin;
use leaseward_raft::tls::tokens::{
    Bearer, {self},
};
use leaseward_state::access::{AccessToken, Credential, Permission, Role, SignInSecret};
use leaseward_state::config::Digest;
use leaseward_state::{Code, SetName, State as ClusterState, TokenName, UnixMillis};
use tokio::time::timeout;

use crate::access::caller::Caller;
use crate::access::reader::is_restricted;
use crate::access::revocation::while_allowed;
use crate::access::source::Source;
use crate::api::Api;
use crate::limits::FIRST_READ_TIMEOUT;
use crate::problem;
use crate::response::Fault;

/// The prefix of every access token. The secret and the name follow it.
pub const TOKEN_PREFIX: &str = tokens::ACCESS_PREFIX;

/// Formats a token as a client presents it.
#[must_use]
pub fn spell(name: &TokenName, secret: &str) -> String {
    tokens::spell(name, secret)
}

/// Returns the hash that the cluster stores in place of a secret.
#[must_use]
pub fn hash(secret: &str) -> Digest {
    tokens::hash(secret)
}

/// Authenticates the caller, and serves the request if the caller may make it.
pub(crate) async fn check(State(api): State<Api>, mut request: Request, next: Next) -> Response {
    let (source, path) = (Source::from_extensions(request.extensions()), request.uri().path());
    let is_metrics = path == "/metrics";
    match source {
        Source::Socket(_) => return next.run(request).await,
        Source::Plaintext(_) if api.replica.requires_tls() => {
            return Fault::from(problem::of(Code::TlsRequired, "this cluster accepts only HTTPS")).into_response();
        }
        // Load balancers and monitoring must move to TLS before it is required.
        Source::Plaintext(origin) => {
            if let Some(route) = ["/metrics", "/readyz", "/v1/health"].into_iter().find(|route| path.starts_with(route))
            {
                api.replica.note_plaintext_probe(&origin, route);
            }
        }
        _ => {}
    }

    if !request.method().is_safe()
        && let Err(fault) = check_same_origin(request.headers())
    {
        return fault.into_response();
    }

    let Some(permission) = required_permission(request.method(), request.uri().path()) else {
        return next.run(request).await;
    };
    // A stale backup must work without a leader.
    let is_stale_backup = request.uri().path() == "/v1/backup"
        && request.uri().query().is_some_and(|query| query.split('&').any(|pair| pair == "consistency=stale"));
    let needs_leader = !request.method().is_safe() || permission == Permission::Administer && !is_stale_backup;
    let state = match authorization_state(&api, needs_leader, is_stale_backup).await {
        Ok(state) => state,
        Err(fault) => return fault.into_response(),
    };

    if !state.access().is_on() {
        if let Err(fault) = check_tokenless(&api, &mut request, &permission) {
            return fault.into_response();
        }
        return serve(&api, &state, None, request, next).await;
    }

    let now = UnixMillis(leaseward_raft::runtime::clock::wall_millis());
    // Every role may read metrics.
    let authorize =
        |caller: Caller| if is_metrics { Ok(caller) } else { caller.authorize(&permission).map(|()| caller) };
    let identified = bearer(&state, request.headers(), now);
    note_token(&api, &state, &request, identified.as_ref().err());
    match identified.and_then(authorize) {
        Ok(caller) => {
            request.extensions_mut().insert(caller.clone());
            serve(&api, &state, Some(&caller), request, next).await
        }
        Err(fault) => challenge(fault),
    }
}

/// Serves an authorized request, without the output of programs that the caller may not read.
async fn serve(api: &Api, state: &ClusterState, token: Option<&Caller>, request: Request, next: Next) -> Response {
    let path = request.uri().path();
    // A publisher needs to see why the check of its own set failed.
    let set = path.strip_prefix("/v1/configs/").and_then(|rest| rest.split('/').next());
    let permission = set.and_then(|set| set.parse().ok()).map_or(Permission::Operate, Permission::Publish);
    // A value must arrive unchanged, whatever text it contains.
    let is_inputs = set.is_some() && path.split('/').nth(4) == Some("inputs");
    let is_value = path.starts_with("/v1/kv/") || path.starts_with("/v1/leases") || is_inputs;
    let caller = request.extensions().get::<Caller>();
    let hides_output = request.method().is_safe()
        && !is_value
        && caller.is_some_and(|it| is_restricted(state, it) && !it.token.may(&permission));

    let response = while_allowed(api, token, state.revision(), request, next).await;
    if hides_output { redact::hide_output(response) } else { response }
}

/// Records the use of a request's token, or logs its refusal.
fn note_token(api: &Api, state: &ClusterState, request: &Request, refusal: Option<&Fault>) {
    let name = request.headers().get(header::AUTHORIZATION).map(|value| parse_bearer(value).map(|it| it.name));
    match (name, refusal) {
        (Some(Some(name)), None) => api.replica.note_token_use(state.access(), &name),
        (Some(name), Some(Fault::Problem(problem))) => {
            let source = Source::from_extensions(request.extensions());
            api.replica.note_refusal(
                "api",
                name.as_ref().map(TokenName::as_str),
                source.origin().map(Arc::as_ref),
                &problem.detail,
            );
        }
        _ => {}
    }
}

/// Returns whether a caller may do everything while the cluster has no tokens.
pub(crate) fn is_trusted(api: &Api, origin: &Origin) -> bool {
    api.replica.trusts_local_users() || origin.is_privileged()
}

/// Returns whether the caller of a read is an administrator. Call it after the read, which may bring the first token.
pub(crate) fn is_admin(api: &Api, request: &Extensions) -> bool {
    match (request.get::<Caller>(), Source::from_extensions(request)) {
        (Some(caller), _) => caller.authorize(&Permission::Administer).is_ok(),
        (None, Source::Socket(_)) => true,
        (None, source) => {
            !api.local_state().access().is_on() && source.origin().is_none_or(|origin| is_trusted(api, origin))
        }
    }
}

/// Without tokens, a user other than root and the agent's own may only hold leases, and read what holds no secret.
fn check_tokenless(api: &Api, request: &mut Request, permission: &Permission) -> Result<(), Fault> {
    let origin = Source::from_extensions(request.extensions()).origin().cloned();
    if api.replica.requires_tls() && !origin.as_ref().is_some_and(|origin| origin.is_privileged()) {
        let reason = "this node knows no access token: create one as root on a node, with `leaseward token create`";
        return Err(problem::of(Code::Unauthenticated, reason).into());
    }

    let Some(origin) = origin else { return Ok(()) };
    if origin.is_loopback() {
        host::check(api, request.headers())?;
    }
    if is_trusted(api, &origin) {
        return Ok(());
    }

    // A stand-in token with the holder role lets the usual authorization enforce that limit.
    let token = AccessToken {
        hash: Digest([0; 32]),
        roles: vec![Role::Holder(String::new())],
        until: None,
        by: String::new(),
        made: UnixMillis(0),
    };
    let caller = Caller { name: String::new(), token: Arc::new(token), origin: Some(origin), sign_in: None };
    caller.authorize(permission)?;
    request.extensions_mut().insert(caller);
    Ok(())
}

/// Returns the response for a caller that is refused.
fn challenge(fault: Fault) -> Response {
    let mut response = fault.into_response();
    if response.status() == axum::http::StatusCode::UNAUTHORIZED {
        response.headers_mut().insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
    }
    response
}

/// Refuses a browser's cross-origin request. While the cluster has no tokens, any page in a browser inside the network
/// could otherwise act with its user's access.
pub(crate) fn check_same_origin(headers: &HeaderMap) -> Result<(), Fault> {
    let header_text = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
    let refused = |page: &str| {
        let detail =
            format!("cross-origin request from {page} refused: only the console served at this address is allowed");
        Err(problem::of(Code::PermissionDenied, detail).into())
    };

    match header_text("sec-fetch-site") {
        Some("same-origin" | "none") => return Ok(()),
        Some(_) => return refused(header_text("origin").unwrap_or("another page")),
        // Browsers omit this header on unencrypted connections.
        None => {}
    }

    let Some(origin) = headers.get(header::ORIGIN) else { return Ok(()) };
    let origin = origin.to_str().unwrap_or("an invalid origin");
    let site = origin.split_once("://").map(|(_, site)| site);
    // A page cannot set `X-Forwarded-Host` without a CORS preflight, which this API never grants.
    let own_hosts = [header_text("host"), header_text("x-forwarded-host")];
    if site.is_some_and(|site| own_hosts.into_iter().flatten().any(|host| host.eq_ignore_ascii_case(site))) {
        return Ok(());
    }
    refused(origin)
}

/// Returns the state by which a request is authorized. A node that has just started may not know of any token yet, so
/// it needs one linearizable read before it serves a write or an administrator's read. For other reads it only attempts
/// that: without a quorum, they are authorized by the local state.
async fn authorization_state(api: &Api, needs_leader: bool, reads_log: bool) -> Result<Arc<ClusterState>, Fault> {
    let local = api.local_state();
    if local.access().is_on() || api.shared.has_caught_up() {
        return Ok(local);
    }
    let now = if !needs_leader {
        match timeout(FIRST_READ_TIMEOUT + api.replica.network_allowance(), api.read_linearizable()).await {
            Ok(Ok(now)) => now,
            // Its response would include entries that are not applied yet, so the tokens in those count.
            _ if reads_log => {
                let state = api.replica.state_at_end_of_log().await;
                return state.map(Arc::new).map_err(|error| problem::with_code(error.code(), error.to_string()).into());
            }
            Ok(Err(_)) | Err(_) => return Ok(local),
        }
    } else {
        api.read_linearizable().await?
    };
    api.shared.mark_caught_up();
    Ok(now)
}

/// Returns the permission that a request needs, as far as its path shows, or `None` if it needs none.
pub(crate) fn required_permission(method: &Method, path: &str) -> Option<Permission> {
    let mut parts = path.strip_prefix("/v1/").unwrap_or_default().split('/');
    let (noun, name, verb) = (parts.next().unwrap_or_default(), parts.next().unwrap_or_default(), parts.next());
    Some(match (method.is_safe(), noun) {
        (true, "") => match path {
            "/metrics" => Permission::Look,
            // Health probes, and the console's files.
            _ => return None,
        },
        (true, "health" | "openapi.json") => return None,
        (true, "backup") | (false, "tls") | (_, "tokens" | "join-tokens") => Permission::Administer,
        // A member's files are unpublished, and its templates may have put keys into them.
        (true, "configs") if verb == Some("members") && parts.nth(1) == Some("files") => Permission::Operate,
        (true, _) => Permission::Look,
        // `kv/request.rs` checks the keys.
        (false, "kv") if matches!(name, "key" | "keys") => Permission::Look,
        (false, "apply") if name == "compare" => Permission::Look,
        (false, "console") if path == "/v1/console/sign-in" => return None,
        (false, "console") => Permission::Look,
        (false, "nodes" | "receivers") => Permission::Administer,
        (false, "cluster") if name != "transfer-leader" => Permission::Administer,
        (false, "blobs") => Permission::PublishSome,
        // The specific leases and sets are checked with the commands.
        (false, "sessions" | "leases" | "leases:renew" | "leases:keepalive" | "transaction") => Permission::HoldSome,
        (false, "configs") => match (SetName::new(name), verb) {
            (Ok(set), Some("publish" | "rollback" | "changes" | "adopt" | "rollout" | "sync")) => {
                Permission::Publish(set)
            }
            _ => Permission::Operate,
        },
        (false, _) => Permission::Operate,
    })
}

fn parse_bearer(authorization: &HeaderValue) -> Option<Bearer> {
    let (kind, token) = authorization.to_str().ok()?.split_once(' ')?;
    Bearer::parse(token.trim()).filter(|_| kind.eq_ignore_ascii_case("bearer"))
}

pub(crate) fn bearer(state: &ClusterState, headers: &HeaderMap, now: UnixMillis) -> Result<Caller, Fault> {
    let unknown = |reason: &str| Fault::from(problem::of(Code::Unauthenticated, reason));
    let authorization =
        headers.get(header::AUTHORIZATION).ok_or_else(|| unknown("this cluster requires an access token"))?;
    let bearer = parse_bearer(authorization).ok_or_else(|| {
        let is_bearer = authorization.as_bytes().get(..7).is_some_and(|kind| kind.eq_ignore_ascii_case(b"bearer "));
        unknown(match is_bearer {
            true => "this is not an access token: use the whole text that `leaseward token create` gave you",
            false => "`Authorization` must be `Bearer` followed by a token from `leaseward token create`",
        })
    })?;
    if let Credential::Token(secret) = bearer.credential()
        && let Some(caller) = Caller::signed_in(state, &bearer.name, SignInSecret::Browser(secret), now)
    {
        return Ok(caller);
    }
    let found = bearer.verify(state.access(), now).map_err(|error| unknown(&error.why))?;
    Ok(Caller { name: bearer.name.to_string(), token: Arc::new(found.clone()), origin: None, sign_in: None })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_write_needs_a_permission_and_the_default_is_operator() {
        let set = Permission::Publish(SetName::new("app").unwrap());
        for (method, path, expected) in [
            ("GET", "/livez", None),
            ("GET", "/console/config.js", None),
            ("GET", "/v1/health/server/pay", None),
            ("GET", "/metrics", Some(Permission::Look)),
            ("GET", "/v1/configs/app/versions/1/files/a", Some(Permission::Look)),
            ("GET", "/v1/backup", Some(Permission::Administer)),
            ("GET", "/v1/tokens", Some(Permission::Administer)),
            ("PUT", "/v1/tokens/ci", Some(Permission::Administer)),
            ("GET", "/v1/configs/app/members/m1/files", Some(Permission::Operate)),
            ("GET", "/v1/configs/app/members/m1/files/a", Some(Permission::Operate)),
            ("GET", "/v1/configs/app/members/files/directory", Some(Permission::Look)),
            ("POST", "/v1/configs/app/publish", Some(set.clone())),
            ("POST", "/v1/configs/app/rollout", Some(set)),
            ("POST", "/v1/configs/%61pp/publish", Some(Permission::Operate)),
            ("PUT", "/v1/configs/app/policy", Some(Permission::Operate)),
            ("DELETE", "/v1/configs/app", Some(Permission::Operate)),
            ("POST", "/v1/configs/app/pin", Some(Permission::Operate)),
            ("POST", "/v1/leases:revoke", Some(Permission::Operate)),
            ("DELETE", "/v1/nodes/3", Some(Permission::Administer)),
            ("POST", "/v1/cluster/finish-upgrade", Some(Permission::Administer)),
            ("POST", "/v1/cluster/transfer-leader", Some(Permission::Operate)),
            ("POST", "/v1/something/new", Some(Permission::Operate)),
            ("POST", "/", Some(Permission::Operate)),
        ] {
            assert_eq!(required_permission(&method.parse().unwrap(), path), expected, "{method} {path}");
        }
    }
}
