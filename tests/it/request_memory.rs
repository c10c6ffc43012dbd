//! Sends long names, long lists and deep nesting to every route that takes a body, and bounds what each request costs.

use std::fs;
use std::time::Duration;

use leaseward_tests::{Lab, Plan};
use rustix::process::{Pid, Resource, Rlimit, prlimit};
use serde_json::{Value, json};

/// The memory that any request may take, in bytes. Parsing the largest spec file takes most of it.
const MEMORY_BASE: usize = 32 << 20;

/// The multiple of its size that a request may take beyond that.
const MEMORY_FACTOR: usize = 6;

/// Ample for an unoptimized build on a busy machine, but not for work that is quadratic in the size.
const TIME_MAX: Duration = Duration::from_secs(60);

/// Returns the size of the largest body that a route accepts, as `limits.md` states it.
fn body_limit(path: &str) -> usize {
    match path {
        "/v1/kv/key" | "/v1/kv/imports/{id}/extend" => 3 << 20,
        "/v1/blobs/missing" => 4 << 20,
        "/v1/blobs/{digest}" => 16 << 20,
        _ if path.starts_with("/v1/apply") || path.ends_with("/changes") => 16 << 20,
        "/v1/blobs" | "/v1/blobs/patch" => leaseward_http::limits::FRAMES_BYTES_MAX,
        _ => 256 << 10,
    }
}

/// Returns JSON values of about `size` bytes that suit a field, or else any field.
fn hostile_values(size: usize) -> Vec<String> {
    let list = |item: &str| format!("[{}{item}]", format!("{item},").repeat(size / (item.len() + 1)));
    let entries: Vec<_> = (0..size / 13).map(|number| format!(r#""{number:07}":"""#)).collect();
    let nested = |open: &str, close: &str| open.repeat(size / 6) + "1" + &close.repeat(size / 6);
    vec![
        format!(r#""{}""#, "a".repeat(size)),
        format!(r#"{{"{}":1}}"#, "a".repeat(size)),
        list("{}"),
        list(r#""""#),
        list(r#""aaaaaaaaaa""#),
        format!("{{{}}}", entries.join(",")),
        nested("[", "]"),
        nested(r#"{"a":"#, "}"),
    ]
}

fn hostile_specs(size: usize) -> Vec<String> {
    let keys: Vec<_> = (0..size / 20).map(|number| format!("k{number}=1\n")).collect();
    vec![
        format!("[{}]\n{}", "a".repeat(size / 2), keys.concat()),
        format!("command=[{}]", "1,".repeat(size / 2)),
        format!("command={}", "[".repeat(size)),
        format!("{}a=1", "a.".repeat(size / 2)),
        "[[a]]\n".repeat(size / 6),
        "a=1\n".repeat(size / 4),
        "=\n".repeat(size / 2),
        "'' ".repeat(size / 3),
        "]".repeat(size),
    ]
}

struct Meter {
    http: reqwest::Client,
    api: String,
    pid: u32,
}

impl Meter {
    fn status_bytes(&self, field: &str) -> usize {
        let status = fs::read_to_string(format!("/proc/{}/status", self.pid)).expect("the voter runs");
        let line = status.lines().find_map(|line| line.strip_prefix(field)).expect("a field");
        line.trim().trim_end_matches(" kB").parse::<usize>().expect("a number") << 10
    }

    /// Returns the response's text, or `None` if the voter closed the connection before it had read the body.
    async fn send(&self, method: &str, path: &str, body: String) -> Option<String> {
        let (size, label) = (body.len(), format!("{method} {path} {body:.60}"));
        fs::write(format!("/proc/{}/clear_refs", self.pid), "5").expect("the peak is reset");
        let before = self.status_bytes("VmHWM:");

        let request =
            self.http.request(method.to_uppercase().parse().expect("a method"), format!("{}{path}", self.api));
        let text = match request.header("content-type", "application/json").body(body).send().await {
            Ok(response) => response.text().await.ok(),
            Err(error) => {
                assert!(!error.is_timeout(), "{label} timed out");
                None
            }
        };

        let taken = self.status_bytes("VmHWM:").saturating_sub(before);
        assert!(taken <= MEMORY_BASE + MEMORY_FACTOR * size, "{size} bytes took {} MiB: {label}", taken >> 20);
        text
    }
}

/// Returns the fields of a request's schema that can be large, at most one of each type.
fn large_fields<'a>(document: &'a Value, operation: &'a Value) -> Vec<&'a str> {
    let reference = operation["requestBody"]["content"]["application/json"]["schema"]["$ref"].as_str();
    let schema = reference.and_then(|reference| document.pointer(&reference[1..]));
    let fields = || schema.and_then(|schema| schema["properties"].as_object()).into_iter().flatten();
    let first_of = |kind| fields().find(|(_, field)| field["type"].to_string().contains(kind));
    let found: Vec<_> = ["string", "array", "object"].into_iter().filter_map(first_of).map(|it| &**it.0).collect();
    if found.is_empty() { vec!["unknown"] } else { found }
}

#[tokio::test]
async fn no_request_takes_more_than_a_small_multiple_of_its_size() {
    let mut lab = Lab::start(Plan { voters: 1, ..Plan::default() }).await;
    let http = reqwest::Client::builder().no_proxy().timeout(TIME_MAX).build().expect("a client");
    let meter = Meter { http, api: format!("http://{}", lab.api(0)), pid: lab.voter_pid(0) };
    let cap = Some((meter.status_bytes("VmData:") + (2 << 30)) as u64);
    let (pid, limit) = (Pid::from_raw(meter.pid.cast_signed()), Rlimit { current: cap, maximum: cap });
    prlimit(pid, Resource::Data, limit).expect("the memory is capped");

    let (document, mut routes) = (leaseward_http::document(), 0);
    for (template, item) in document["paths"].as_object().expect("paths") {
        let with_digest = template.replace("{digest}", &"0".repeat(64));
        let parts: Vec<_> = with_digest.split('/').map(|part| if part.starts_with('{') { "0" } else { part }).collect();
        let (path, limit) = (parts.join("/"), body_limit(template));
        let query = if path == "/v1/kv/key" { "?key=k" } else { "" };
        let operations = item.as_object().expect("operations").iter();
        for (method, operation) in operations.filter(|(_, operation)| operation.get("requestBody").is_some()) {
            routes += 1;
            let url = format!("{path}{query}");
            for value in hostile_values(limit.min(2 << 20) - 100) {
                for field in large_fields(&document, operation) {
                    let text = meter.send(method, &url, format!(r#"{{"{field}":{value}}}"#)).await;
                    assert!(
                        text.is_none_or(|text| !text.contains("length limit")),
                        "{method} {path} has a lower limit"
                    );
                }
            }
            let text = meter.send(method, &url, " ".repeat(limit + 1)).await;
            assert!(text.is_none_or(|text| text.contains("LW0110")), "{method} {path} has a higher limit");
        }
    }
    assert!(routes > 40, "only {routes} routes take a body");

    for spec in [30 << 10, 250 << 10, 1 << 20].into_iter().flat_map(hostile_specs) {
        let text = meter.send("post", "/v1/apply/compare", json!({ "specs": { "servers/a.toml": spec } }).to_string());
        assert!(text.await.expect("a response").contains(if spec.len() > 256 << 10 { "LW0110" } else { "LW01" }));
    }
    let changes = vec![json!({ "object": "x" }); 100_000];
    meter.send("post", "/v1/apply/plan", json!({ "changes": changes }).to_string()).await;

    for (size, is_stored) in [((1_536 << 10) - 1, true), (1_536 << 10, false)] {
        let text = meter.send("put", "/v1/kv/key?key=k", json!({ "value": "x".repeat(size) }).to_string()).await;
        assert_eq!(!text.expect("a response").contains("LW0105"), is_stored);
    }
    assert!(lab.is_voter_alive(0));
}
