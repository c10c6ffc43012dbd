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

pub(crate) fn hide(response: Response) -> Response {
    let kind = response.headers().get(header::CONTENT_TYPE).map_or(&[][..], |kind| kind.as_bytes());
    if !kind.starts_with(b"application/json") && !kind.starts_with(b"text/event-stream") {
        return response;
    }
    let (mut head, body) = response.into_parts();
    head.headers.remove(header::CONTENT_LENGTH);
    let chunks = body.into_data_stream().map_ok(|chunk| Bytes::from(cut(&String::from_utf8_lossy(&chunk))));
    Response::from_parts(head, Body::from_stream(chunks))
}

/// Ends each JSON string where a program's output begins.
pub(crate) fn cut(mut json: &str) -> String {
    let mut redacted = String::with_capacity(json.len());
    while let Some((before, output)) = json.split_once(OUTPUT_FOLLOWS) {
        redacted.extend([before, "; its output needs the operator role"]);
        let mut is_escaped = false;
        let end = output.find(|c| {
            let ends = c == '"' && !is_escaped;
            is_escaped = c == '\\' && !is_escaped;
            ends
        });
        json = &output[end.unwrap_or(output.len())..];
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
    }
}
