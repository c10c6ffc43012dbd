//! Entry points for the fuzz targets. Each returns whether a parser accepted the input, and panics only on a bug.

use axum::extract::FromRequestParts;
use axum::http::Request;
use axum::http::request::Parts;
use futures_util::FutureExt;
use leaseward_core::timer::run_id;
use leaseward_state::{State, TimerName, UnixMillis};
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};

use crate::access::redact::redact;
use crate::config::routes::blobs::forwarded_for;
use crate::extract::{Freshness, Params, Write, decode};
use crate::kv::request::parameter;
use crate::kv::routes::parse_page;
use crate::routes::events::{EventParams, Filter};
use crate::timer::routes::occurrence;
use crate::timer::spec::TimerFile;
use crate::{access, page};

/// Parses `METHOD URI` and the `NAME: VALUE` lines after it, as the access check and the extractors do.
pub fn request_head(text: &str) -> bool {
    let mut lines = text.lines();
    let Some((method, uri)) = lines.next().and_then(|line| line.split_once(' ')) else { return false };
    let mut request = Request::builder().method(method).uri(uri);
    for (name, value) in lines.filter_map(|line| line.split_once(": ")) {
        request = request.header(name, value);
    }
    let Ok((mut parts, ())) = request.body(()).map(Request::into_parts) else { return false };

    let is_open = access::required_permission(&parts.method, parts.uri.path()).is_none();
    assert!(!is_open || parts.method.is_safe() || parts.uri.path() == "/v1/console/sign-in", "a write is unguarded");
    assert!(access::bearer(&State::default(), &parts.headers, UnixMillis(0)).is_err(), "an unknown token is accepted");
    let _ = forwarded_for(&parts.headers);
    let _ = run_extractor::<Params<EventParams>>(&mut parts).and_then(|params| Filter::from_params(&params.0).ok());
    let write = run_extractor::<Write>(&mut parts);
    if let Some(write) = &write {
        let has = |name: &str| parts.headers.contains_key(name);
        assert_eq!(write.fence.is_some(), has("leaseward-fence"), "a fence is ignored");
        assert_eq!(write.version().is_some(), has("if-match") || has("if-none-match"), "a precondition is ignored");
    }
    write.is_some()
        & run_extractor::<Freshness>(&mut parts).is_some()
        & access::check_same_origin(&parts.headers).is_ok()
}

fn run_extractor<T: FromRequestParts<()>>(parts: &mut Parts) -> Option<T> {
    T::from_request_parts(parts, &()).now_or_never().expect("these extractors do not wait").ok()
}

/// Parses KV queries, page tokens, and the run IDs of a timer named `report`.
pub fn request_parameter(text: &str) -> bool {
    let cursor = page::unseal(text);
    if let Some((revision, key)) = &cursor {
        assert_eq!(page::unseal(&page::seal(*revision, key)), cursor);
    }
    let timer: TimerName = "report".parse().expect("a valid name");
    let run = occurrence(&timer, text).ok();
    if let Some(run) = run {
        assert_eq!(occurrence(&timer, &run_id(&timer, run)).ok(), Some(run));
    }
    let key = parameter(text, "key");
    let query = format!("prefix=a&key={}", percent_encode(&key, NON_ALPHANUMERIC));
    assert_eq!(parameter(&query, "key"), key, "a key keeps its exact bytes");
    !key.is_empty() | cursor.is_some() | run.is_some() | parse_page(text).is_some()
}

/// Derives a suggestion from the error for a JSON body, and redacts hook output from a JSON response.
pub fn json_text(text: &str) -> bool {
    let redacted = redact(&serde_json::json!([text, "kept"]).to_string()).expect("every string is complete");
    let [_, next]: [String; 2] = serde_json::from_str(&redacted).expect("redaction keeps the JSON valid");
    assert_eq!(next, "kept");
    decode::<TimerFile>(text.as_bytes()).is_ok()
}
