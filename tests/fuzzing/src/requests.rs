//! The paths, queries and headers of HTTP requests, page tokens, run IDs and webhook URLs.

use leaseward_core::internal::webhook_origin;
use leaseward_http::fuzzing::{json_text, request_head, request_parameter};

pub(crate) fn run(bytes: &[u8]) -> bool {
    let Ok(text) = std::str::from_utf8(bytes) else { return false };
    let origin = webhook_origin(text);
    if let Some(origin) = &origin {
        assert!(!origin.contains(['@', '?']) && origin.matches('/').count() == 2, "{origin} may reveal a secret");
    }
    origin.is_some() | request_head(text) | request_parameter(text) | json_text(text)
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let texts = [
        "GET /v1/events?kinds=lease,server&after=7&since=2026-11-21T14:02:00Z&wait=10s&limit=5&prefix=a%2Fb",
        "GET /v1/leases?consistency=stale&max_staleness=5s\nauthorization: Bearer lwt1.00.admin",
        "PUT /v1/servers/db?dry_run=true\nif-match: W/\"v42\"\nleaseward-fence: server/db;17\nidempotency-key: a",
        "POST /v1/configs/app/publish\nif-none-match: *\norigin: https://a:7420\nhost: a:7420",
        "POST /v1/blobs\nprefer: wait=1, forward=\"app\"\nsec-fetch-site: same-origin",
        "373a616c6661",
        "7.YWxmYQ",
        "prefix=a&k%65y=%FF+b%2B",
        "report@manual-512",
        "report@2027-03-28T01:00:00Z",
        "https://user:p%40ss@[2001:db8::1]:8443/hook?key=1",
        r#"{"every":"1h","misfire":"skip","command":["failed; output: \"text\""]}"#,
    ];
    texts.map(Vec::from).into()
}
