//! Hides the output of failed hooks from restricted readers, because it can quote a server's log or a private file.
//!
//! A stored failure reason is one string, in which only a marker separates the output from the rest.
//!
//! Failure reasons appear in many objects and events, so this filters whole responses. A JSON document and a streamed
//! event each arrive here in one chunk.

use axum::body::{Body, Bytes};
use axum::http::header;
use axum::response::Response;
use futures_util::TryStreamExt;
use leaseward_state::access::OUTPUT_FOLLOWS;
use leaseward_state::text::public_reason;

pub(crate) fn hide(response: Response) -> Response {
    let kind = response.headers().get(header::CONTENT_TYPE).map_or(&[][..], |kind| kind.as_bytes());
    let kinds = ["application/json", "application/problem+json", "text/event-stream"];
    if !kinds.iter().any(|text| kind.starts_with(text.as_bytes())) {
        return response;
    }
    let (mut head, body) = response.into_parts();
    head.headers.remove(header::CONTENT_LENGTH);
    let chunks = body.into_data_stream().map_ok(|chunk| Bytes::from(cut(&String::from_utf8_lossy(&chunk))));
    Response::from_parts(head, Body::from_stream(chunks))
}

/// Ends each JSON string where a program's output begins, and drops the arguments that earlier releases quoted.
pub(crate) fn cut(mut json: &str) -> String {
    let mut redacted = String::with_capacity(json.len());
    while let Some((before, rest)) = json.split_once('"') {
        let mut is_escaped = false;
        let end = rest.find(|c| {
            let ends = c == '"' && !is_escaped;
            is_escaped = c == '\\' && !is_escaped;
            ends
        });
        let text = &rest[..end.unwrap_or(rest.len())];
        let note = if text.contains(OUTPUT_FOLLOWS) { "; its output needs the operator role" } else { "" };
        redacted.extend([before, "\"", &public_reason(text), note, "\""]);
        json = rest.get(text.len() + 1..).unwrap_or_default();
    }
    redacted + json
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    #[test]
    fn output_is_cut_whatever_it_contains() {
        let document = |reason: &str| json!({ "a": [reason, reason], "b": "kept" }).to_string();
        for output in ["", "key", "\"key\"", "key\\", "\\\"ü\n; output: key"] {
            let cut = super::cut(&document(&format!("exit 1; output: {output}")));
            assert_eq!(cut, document("exit 1; its output needs the operator role"));
        }
        let stored = document("mount -t cifs -o password=\"key\" //a/b /c: exit 32");
        assert_eq!(super::cut(&stored), document("mount (hidden): exit 32"));
    }
}
