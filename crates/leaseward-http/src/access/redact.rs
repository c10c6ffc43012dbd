//! Hides the output of failed hooks from restricted readers, because it can quote a server's log or a private file.
//!
//! The API has one string for a failure, and many sentences quote one. So every string of a response is read as a
//! [`Failure`], and a new route or field is covered without a change here.
//!
//! Invariant: a string that cannot be read ends the response. A JSON document and a streamed event each arrive in one
//! chunk.

use std::future::ready;
use std::io;

use axum::body::{Body, Bytes};
use axum::http::header;
use axum::response::Response;
use futures_util::TryStreamExt;
use leaseward_state::Failure;
use leaseward_state::text::escape_json;

pub(super) fn hide_output(response: Response) -> Response {
    let kind = response.headers().get(header::CONTENT_TYPE).map_or(&[][..], |kind| kind.as_bytes());
    let kinds = ["application/json", "application/problem+json", "text/event-stream"];
    if !kinds.iter().any(|text| kind.starts_with(text.as_bytes())) {
        return response;
    }
    let (mut head, body) = response.into_parts();
    head.headers.remove(header::CONTENT_LENGTH);
    let chunks = body.into_data_stream().map_err(io::Error::other);
    let chunks = chunks.and_then(|chunk| ready(redact(&String::from_utf8_lossy(&chunk)).map(Bytes::from)));
    Response::from_parts(head, Body::from_stream(chunks))
}

/// Returns what a restricted reader sees of a failure, if that is not all of it.
fn restricted(failure: &Failure) -> Option<String> {
    if failure.output().is_some() {
        return Some(format!("{}; its output needs the operator role", failure.public()));
    }
    let public = failure.without_stored_arguments();
    (public != *failure).then(|| public.to_string())
}

/// Replaces each failure in a chunk with its restricted form, and keeps all other bytes.
pub(crate) fn redact(mut json: &str) -> io::Result<String> {
    let mut shown = String::with_capacity(json.len());
    while let Some(start) = json.find('"') {
        let mut strings = serde_json::Deserializer::from_str(&json[start..]).into_iter::<Failure>();
        let failure = strings.next().ok_or(io::ErrorKind::UnexpectedEof)??;
        let (read, rest) = json.split_at(start + strings.byte_offset());
        match restricted(&failure) {
            Some(text) => shown.extend([&read[..start], &escape_json(&serde_json::to_string(&text)?, false)]),
            None => shown.push_str(read),
        }
        json = rest;
    }
    Ok(shown + json)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::redact;

    #[test]
    fn output_is_hidden_whatever_it_contains() {
        let document = |reason: &str| json!({ "a": [reason, reason], "b": "kept" }).to_string();
        for output in ["", "key", "\"key\"", "key\\", "\\\"ü\n; output: key"] {
            let shown = redact(&document(&format!("exit 1; output: {output}"))).unwrap();
            assert_eq!(shown, document("exit 1; its output needs the operator role"));
        }
        let stored = document("mount -t cifs -o password=\"key\" //a/b /c: exit 32");
        assert_eq!(redact(&stored).unwrap(), document("mount (hidden): exit 32"));
    }

    #[test]
    fn event_without_output_keeps_its_bytes() {
        let event = "event: server\ndata: {\"z\":\"a\\u2028\",\"a\":[1.0]}\n\n";
        assert_eq!(redact(event).unwrap(), event);
    }

    #[test]
    fn chunk_that_ends_inside_a_string_is_an_error() {
        assert!(redact("{\"why\":\"exit 1; out").is_err());
    }
}
