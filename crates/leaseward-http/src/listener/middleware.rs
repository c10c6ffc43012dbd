//! Enforces the request timeout, adds the common response headers and writes errors as problem documents.
//!
//! Invariants: every error has a code, a request ID and the known leader. Every response names its revision.

use std::time::Duration;

use axum::extract::{MatchedPath, Request, State};
use axum::http::{HeaderName, HeaderValue, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use leaseward_state::Code;
use tokio::time::timeout;
use tracing::{debug, warn};

use crate::api::Api;
use crate::extract::{AsOf, AsOfSlot, ChangeSlot};
use crate::limits::{REFUSAL_BYTES_MAX, REQUEST_WITHIN};
use crate::model::Problem;
use crate::model::problem::ProblemBody;
use crate::problem;
use crate::response::{Fault, PendingProblem, ResponseRevision};

const REVISION: HeaderName = HeaderName::from_static("leaseward-revision");

const CLUSTER: HeaderName = HeaderName::from_static("leaseward-cluster");
const LEADER: HeaderName = HeaderName::from_static("leaseward-leader");

const STALENESS: HeaderName = HeaderName::from_static("leaseward-staleness-ms");

const SERVED_BY: HeaderName = HeaderName::from_static("leaseward-served-by");

const REQUEST_ID: HeaderName = HeaderName::from_static("leaseward-request-id");

const TIMEOUT: &str = "leaseward-timeout-ms";

/// Marks a request that must be refused, because the remaining connections are reserved for renewals.
#[derive(Clone)]
pub(super) struct OverCapacity;

pub(crate) async fn no_route(request: Request) -> Fault {
    problem::of(Code::NoSuchRoute, format!("there is no route {}", request.uri().path())).into()
}

pub(crate) async fn no_method(request: Request) -> Fault {
    problem::of(
        Code::MethodNotAllowed,
        format!("{} does not support the method {}", request.uri().path(), request.method()),
    )
    .into()
}

/// Runs a request within its deadline, and adds the common headers to its response.
pub(crate) async fn finish(State(api): State<Api>, mut request: Request, next: Next) -> Response {
    let id = api.next_request_id();
    let as_of_slot = AsOfSlot::default();
    request.extensions_mut().insert(as_of_slot.clone());
    let change_slot = (!request.method().is_safe()).then(ChangeSlot::default);
    if let Some(slot) = &change_slot {
        request.extensions_mut().insert(slot.clone());
    }
    let (method, path) = (request.method().clone(), request.uri().path().to_owned());
    let route = request.extensions().get::<MatchedPath>().cloned();
    let has_capacity = request.extensions().get::<OverCapacity>().is_none();

    let mut response = match deadline(&request) {
        _ if !has_capacity => {
            let reason = "this node has too many API connections; the remaining ones are reserved for renewals";
            Fault::from(problem::of(Code::Overloaded, reason)).into_response()
        }
        Ok(time_limit) => match timeout(time_limit, next.run(request)).await {
            Ok(response) => response,
            Err(_) => timeout_fault(&method, time_limit).into_response(),
        },
        Err(fault) => fault.into_response(),
    };

    as_problem(&mut response).await;
    if change_slot.is_some_and(|slot| slot.has_changed()) {
        admit_change(&mut response);
    }
    if let Some(PendingProblem(mut problem)) = response.extensions_mut().remove::<PendingProblem>() {
        problem.instance = format!("urn:leaseward:request:{id}");
        problem.leader = api.leader_name();
        crate::leasing::add_cause(&api.replica, &mut problem);
        // A node that is unavailable logs the cause once, and not for each request or readiness probe.
        if problem.status >= 500 && !matches!(problem.status, 503 | 504) {
            warn!(%method, path, request = id, code = problem.code, detail = problem.detail, "request failed");
        } else {
            debug!(%method, path, request = id, code = problem.code, detail = problem.detail, "request refused");
        }
        write_problem(&mut response, &problem);
    }

    let revision = response.extensions().get::<ResponseRevision>().map(|response_revision| response_revision.0);
    let as_of = match as_of_slot.last() {
        Some(as_of) => as_of,
        // The response reflects what this request has just committed.
        None if revision.is_some() && !method.is_safe() => AsOf::Request,
        None => AsOf::Moment(api.state_as_of()),
    };
    let revision = revision.unwrap_or_else(|| api.local_state().revision());

    let headers = response.headers_mut();
    headers.insert(REVISION, HeaderValue::from(revision.0));
    headers.insert(LEADER, text(api.leader_name().as_deref().unwrap_or("-")));
    headers.insert(CLUSTER, text(&format!("{:032x}", api.replica.cluster())));
    headers.insert(STALENESS, staleness(as_of));
    headers.insert(SERVED_BY, text(&api.shared.name));
    headers.insert(REQUEST_ID, text(&id));

    api.shared.metrics.count_request(route.as_ref().map(MatchedPath::as_str), response.status());
    response
}

/// Replaces an error that promises that nothing was changed, for a request that has committed a step.
fn admit_change(response: &mut Response) {
    if let Some(PendingProblem(problem)) = response.extensions().get()
        && matches!(Code::parse(&problem.code), Some(Code::Unavailable | Code::Overloaded))
    {
        let detail = format!("the request was applied in full or in part, and then failed: {}", problem.detail);
        *response = Fault::from(problem::of(Code::OutcomeUnknown, detail)).into_response();
    }
}

/// Converts a rejection from the router or an extractor to a problem document.
async fn as_problem(response: &mut Response) {
    let status = response.status();
    let is_plain =
        response.headers().get(header::CONTENT_TYPE).is_none_or(|kind| kind.as_bytes().starts_with(b"text/"));
    if !is_plain || status.as_u16() < 400 || response.extensions().get::<PendingProblem>().is_some() {
        return;
    }
    let code = if status.is_server_error() { Code::Internal } else { Code::BadValue };
    let body = std::mem::take(response.body_mut());
    let body_bytes = axum::body::to_bytes(body, REFUSAL_BYTES_MAX).await.unwrap_or_default();
    let mut problem = problem::of(code, String::from_utf8_lossy(&body_bytes).into_owned());
    problem.status = status.as_u16();
    response.extensions_mut().insert(PendingProblem(Box::new(problem)));
}

/// Returns the age of the response's state in milliseconds, or `-` if it has never been current.
fn staleness(as_of: AsOf) -> HeaderValue {
    match as_of {
        AsOf::Request => HeaderValue::from(0_u64),
        AsOf::Moment(Some(as_of)) => HeaderValue::from(u64::try_from(as_of.elapsed().as_millis()).unwrap_or(u64::MAX)),
        AsOf::Moment(None) => HeaderValue::from_static("-"),
    }
}

fn text(value: &str) -> HeaderValue {
    HeaderValue::from_str(value).unwrap_or_else(|_| HeaderValue::from_static("?"))
}

pub(super) fn write_problem(response: &mut Response, problem: &Problem) {
    let body = ProblemBody { problem: problem.clone(), reason: response.extensions_mut().remove() };
    let body = serde_json::to_vec(&body).expect("a problem always serializes to JSON");
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/problem+json"));
    headers.remove(header::CONTENT_LENGTH);
    if let Some(wait) = problem.retry_after_ms {
        headers.insert(header::RETRY_AFTER, HeaderValue::from(wait.div_ceil(1_000)));
    }
    if let Some(version) = problem.current_version
        && let Ok(tag) = HeaderValue::from_str(&format!("\"v{version}\""))
    {
        headers.insert(header::ETAG, tag);
    }
    *response.body_mut() = body.into();
}

/// Returns the request's own timeout. The default is slightly longer than the longest long poll.
fn deadline(request: &Request) -> Result<Duration, Fault> {
    match request.headers().get(TIMEOUT) {
        None => Ok(REQUEST_WITHIN + crate::limits::WAIT_MAX),
        Some(value) => {
            value.to_str().ok().and_then(|text| text.parse().ok()).map(Duration::from_millis).ok_or_else(|| {
                problem::of(Code::Invalid, "Leaseward-Timeout-Ms must be a whole number of milliseconds").into()
            })
        }
    }
}

fn timeout_fault(method: &axum::http::Method, time_limit: Duration) -> Fault {
    let ms = time_limit.as_millis();
    if method.is_safe() {
        return problem::of(Code::Unavailable, format!("request timed out after {ms} ms")).into();
    }
    problem::of(Code::OutcomeUnknown, format!("request timed out after {ms} ms; the outcome is unknown")).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_after_a_commit_does_not_deny_the_change() {
        for (code, expected, status) in [
            (Code::Unavailable, Code::OutcomeUnknown, 504),
            (Code::Overloaded, Code::OutcomeUnknown, 504),
            (Code::NotFound, Code::NotFound, 404),
        ] {
            let mut response = Fault::from(problem::of(code, "the cause")).into_response();
            admit_change(&mut response);
            let PendingProblem(problem) = response.extensions().get().expect("a problem");
            assert!(problem.code == expected && problem.detail.ends_with("the cause"), "{problem:?}");
            assert_eq!(response.status(), status);
        }
    }
}
