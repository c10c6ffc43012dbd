//! Ends a request when its caller loses access: its token is revoked or expires, it signs out, or the cluster gets
//! its first token.

use std::error::Error;
use std::future::pending;
use std::io;
use std::time::Duration;

use axum::body::{Body, HttpBody};
use axum::extract::Request;
use axum::http::header;
use axum::middleware::Next;
use axum::response::Response;
use futures_util::StreamExt;
use futures_util::stream::unfold;
use http_body_util::LengthLimitError;
use leaseward_raft::runtime::clock::wall_millis;
use leaseward_state::access::signed_in;
use leaseward_state::{Code, Revision};
use tokio::time::sleep;

use super::caller::Caller;
use super::challenge;
use crate::api::Api;
use crate::problem;

/// Serves a request, and streams its response, for as long as the caller keeps the access that it had at the
/// revision `since`.
pub(super) async fn while_allowed(
    api: &Api,
    caller: Option<&Caller>,
    since: Revision,
    request: Request,
    next: Next,
) -> Response {
    let is_read = request.method().is_safe();
    let mut lost = Box::pin(access_lost(api, caller, since));
    // Such a request can take its own caller's access away, and must still report that it succeeded.
    if !is_read && (request.uri().path().starts_with("/v1/tokens/") || request.uri().path() == "/v1/console/sign-out") {
        return run_after_body(request, next, lost).await;
    }

    let response = tokio::select! {
        biased;
        reason = &mut lost => return access_lost_response(reason, is_read),
        response = next.run(request) => response,
    };
    if response.body().size_hint().exact().is_some() {
        return response;
    }

    // An event stream has no end of its own. Any other body must not look complete.
    let is_events = response
        .headers()
        .get(header::CONTENT_TYPE)
        .is_some_and(|kind| kind.as_bytes().starts_with(b"text/event-stream"));
    response.map(|body| {
        Body::from_stream(unfold(Some((body.into_data_stream(), lost)), move |rest| async move {
            let (mut chunks, mut lost) = rest?;
            tokio::select! {
                biased;
                reason = &mut lost => (!is_events).then(|| (Err(io::Error::other(reason)), None)),
                chunk = chunks.next() => Some((chunk?.map_err(io::Error::other), Some((chunks, lost)))),
            }
        }))
    })
}

/// Watches the caller only until the body has arrived. The state machine checks the rest.
async fn run_after_body(request: Request, next: Next, lost: impl Future<Output = &'static str>) -> Response {
    let (head, body) = request.into_parts();
    let body = tokio::select! {
        biased;
        reason = lost => return access_lost_response(reason, true),
        body = axum::body::to_bytes(body, crate::limits::BODY_BYTES_MAX) => body,
    };
    match body {
        Ok(body) => next.run(Request::from_parts(head, body.into())).await,
        Err(error) => {
            let is_too_large = error.source().is_some_and(<dyn Error>::is::<LengthLimitError>);
            let code = if is_too_large { Code::BodyTooLarge } else { Code::BadValue };
            challenge(problem::of(code, format!("cannot read the request body: {error}")).into())
        }
    }
}

fn access_lost_response(reason: &str, had_no_effect: bool) -> Response {
    let outcome = if had_no_effect { "" } else { "; what it committed before then stays in effect" };
    challenge(problem::of(Code::Unauthenticated, format!("{reason} during the request{outcome}")).into())
}

/// Completes, with the reason, when this node learns that the caller has lost access.
fn access_lost(
    api: &Api,
    caller: Option<&Caller>,
    since: Revision,
) -> impl Future<Output = &'static str> + Send + use<> {
    let mut published = api.replica.published();
    let token = caller.and_then(Caller::token).map(|(name, token)| (name, token.hash, token.until));
    let sign_in = caller.and_then(|caller| caller.sign_in);

    async move {
        let expired = async {
            match token.as_ref().and_then(|(.., until)| *until) {
                Some(until) => sleep(Duration::from_millis(until.0.saturating_sub(wall_millis()))).await,
                None => pending().await,
            }
        };

        let changed = async {
            let lost = published.wait_for(|published| match (&token, published.state.access()) {
                // The request was authorized against a newer state than this.
                _ if published.state.revision() < since => false,
                (Some((name, hash, _)), access) => match sign_in {
                    Some(secret) => signed_in(&published.state, name, secret, published.state.now()).is_none(),
                    None => access.tokens.get(name).is_none_or(|now| now.hash != *hash),
                },
                (None, access) => access.is_on(),
            });
            // A node that stops ends its requests by itself.
            if lost.await.is_err() {
                pending::<()>().await;
            }
        };

        tokio::select! {
            () = expired => "the access token expired",
            () = changed => if token.is_some() { "the access token was revoked" } else { "access control was enabled" },
        }
    }
}
