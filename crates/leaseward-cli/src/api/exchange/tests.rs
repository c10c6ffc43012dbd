//! Requests to nodes on loopback that are slow, silent or refusing.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::Router;
use axum::http::HeaderMap;
use axum::routing::{get, put};
use leaseward_http::problem;
use leaseward_os::SocketPath;
use leaseward_test_support::wait::until;
use reqwest::StatusCode;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::time::{Instant, sleep};

use super::*;
use crate::api::target::Target;

const WAIT_MAX: Duration = Duration::from_secs(20);

/// Returns the address of a node whose process is stopped: the kernel accepts connections, but nothing reads them.
async fn stopped() -> (TcpListener, String) {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("an address").to_string();
    (listener, address)
}

/// Starts a node that responds after a delay, and passes liveness probes meanwhile. Returns its address and the
/// idempotency keys that it received.
async fn alive(delay: Duration) -> (String, Arc<Mutex<Vec<String>>>) {
    node(move || sleep(delay), true).await
}

/// As [`alive`], but without passing liveness probes.
async fn failing_probes(delay: Duration) -> (String, Arc<Mutex<Vec<String>>>) {
    node(move || sleep(delay), false).await
}

/// Starts a node that responds once the future from `delay` has completed.
async fn node<F: Future<Output = ()> + Send + 'static>(
    delay: impl Fn() -> F + Clone + Send + Sync + 'static,
    passes_probes: bool,
) -> (String, Arc<Mutex<Vec<String>>>) {
    let read_delay = delay.clone();
    let keys: Arc<Mutex<Vec<String>>> = Arc::default();
    let received_keys = Arc::clone(&keys);
    let change = async move |headers: HeaderMap, _: axum::body::Bytes| {
        let key = headers["idempotency-key"].to_str().expect("text").to_owned();
        received_keys.lock().expect("no panic").push(key);
        delay().await;
        axum::Json(json!({ "done": true }))
    };
    let read = async move || {
        read_delay().await;
        axum::Json(json!({ "read": true }))
    };
    let livez = async move || {
        sleep(if passes_probes { Duration::ZERO } else { WAIT_MAX }).await;
        "ok"
    };
    let router = Router::new().route("/livez", get(livez)).route("/read", get(read)).route("/change", put(change));
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("an address").to_string();
    tokio::spawn(axum::serve(listener, router).into_future());
    (address, keys)
}

/// Starts a node that refuses every request with this code.
async fn refusing(code: &'static str) -> String {
    refusing_after(code, Duration::ZERO, true).await
}

/// As [`refusing`], after a delay. `passes_probes` says whether it passes liveness probes meanwhile.
async fn refusing_after(code: &'static str, delay: Duration, passes_probes: bool) -> String {
    let refuse = async move || {
        sleep(delay).await;
        let problem = problem::with_code(code, "it does not do that");
        (StatusCode::from_u16(problem.status).expect("a status"), axum::Json(problem))
    };
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("an address").to_string();
    let livez = async move || {
        sleep(if passes_probes { Duration::ZERO } else { WAIT_MAX }).await;
        "ok"
    };
    let router = Router::new().route("/livez", get(livez)).route("/read", get(refuse)).route("/change", put(refuse));
    tokio::spawn(axum::serve(listener, router).into_future());
    address
}

/// Starts a node that sends this text, and then closes the connection.
async fn disconnecting(response: &'static str) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("an address").to_string();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            if stream.read(&mut [0; 4096]).await.is_err() {
                continue;
            }
            stream.write_all(response.as_bytes()).await.ok();
        }
    });
    address
}

#[tokio::test]
async fn request_without_a_token_falls_back_to_the_socket() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("agent.sock");
    let (guarded, socket) = (refusing("LW0401").await, format!("unix:{}", path.display()));
    let api = || client(&[&guarded, &socket]);
    assert_eq!(api().get_bytes("/read").await.expect_err("no agent listens").code, "LW0401");

    let listener =
        SocketPath::new(&path).and_then(|path| tokio::net::UnixListener::bind(path.address())).expect("a socket");
    let router = Router::new().route("/read", get(|| std::future::ready("local")));
    tokio::spawn(axum::serve(listener, router).into_future());
    assert_eq!(api().get_bytes("/read").await.expect("the agent responds"), b"local");
    api().download("/read", &mut |_| Ok(())).await.expect("the agent responds");
}

#[tokio::test]
async fn node_with_a_full_disk_is_skipped() {
    let (full, (healthy, _)) = (refusing("LW0605").await, alive(Duration::ZERO).await);
    let change = async |api: Api| api.call::<Value>(Method::PUT, "/change", Some(&json!({}))).await;
    change(client(&[&full, &healthy])).await.expect("the other node accepts it");
    assert_eq!(change(client(&[&full])).await.expect_err("no node accepts it").code, "LW0605");
}

#[tokio::test]
async fn command_that_has_made_a_change_does_not_end_with_a_code_that_denies_it() {
    let (mut api, (healthy, _)) = (client(&[&refusing("LW0501").await]), alive(Duration::ZERO).await);
    let fail = async |api: &Api| api.get_bytes("/read").await.expect_err("it is refused").for_command();
    assert_eq!(fail(&api).await.code, "LW0501");

    let refusing = std::mem::replace(&mut api.target.api, vec![healthy]);
    api.call::<Value>(Method::PUT, "/change", Some(&json!({}))).await.expect("it is accepted");
    api.target.api = refusing;
    let error = fail(&api).await;
    assert!(error.code == "LW0502" && error.to_string().contains("was applied: PUT /change"), "{error}");
}

fn client(addresses: &[&String]) -> Api {
    client_with_timeout(addresses, WAIT_MAX)
}

fn client_with_timeout(addresses: &[&String], timeout: Duration) -> Api {
    let api = addresses.iter().map(|address| (*address).clone()).collect();
    Api::new(&Target { api, timeout, ..Target::default() })
}

#[tokio::test]
async fn many_silent_nodes_share_the_timeout() {
    let (_listener, silent) = stopped().await;
    let (alive, _) = alive(Duration::ZERO).await;
    // At a second each, the first 30 nodes would use up the timeout. Their share of it is a twentieth.
    let nodes = [&[&silent; 30][..], &[&alive], &[&silent; 570]].concat();
    assert_eq!(client(&nodes).get::<Value>("/read").await.expect("it is tried in time")["read"], true);
}

#[tokio::test]
async fn unknown_outcome_survives_another_nodes_refusal() {
    let silence_limit = PING_AFTER_IDLE + SILENT_AFTER;
    let outcome_unknown_node = refusing_after("LW0502", silence_limit * 3 / 2, false).await;
    let stale = refusing_after("LW0505", silence_limit, true).await;
    let done = client(&[&outcome_unknown_node, &stale]).call::<Value>(Method::PUT, "/change", Some(&json!({}))).await;
    let error = done.expect_err("the outcome is unknown");
    assert_eq!(error.code, "LW0502", "{error}");
}

#[tokio::test]
async fn all_attempts_share_one_deadline() {
    let timeout = SILENT_AFTER * 3;
    // These nodes pass their probes, so no other node is tried meanwhile.
    let late = refusing_after("LW0505", timeout / 2, true).await;
    let (slow, _) = alive(WAIT_MAX).await;
    let (_silent, silent) = stopped().await;
    for addresses in [[&late, &slow, &silent], [&slow, &late, &silent], [&silent, &late, &slow]] {
        // With a deadline for each, these would take longer than `WAIT_MAX`.
        let addresses = [&addresses[..], &[&slow; 20]].concat();
        let began = Instant::now();
        let error =
            client_with_timeout(&addresses, timeout).get::<Value>("/read").await.expect_err("no node responds in time");
        assert_eq!(error.code, "LW0501", "{error}");
        assert!(began.elapsed() < WAIT_MAX, "{:?}", began.elapsed());
    }
}

#[tokio::test]
async fn large_request_may_exceed_the_timeout_while_probes_pass() {
    let (time_limit, large_body) = (SILENT_AFTER * 6, json!("x".repeat(16 * LARGE_BYTES)));
    let change = async |node: String, body: &Value| {
        client_with_timeout(&[&node], time_limit).call::<Value>(Method::PUT, "/change", Some(body)).await.is_ok()
    };
    let done = tokio::join!(
        change(alive(time_limit * 3 / 2).await.0, &large_body),
        change(failing_probes(WAIT_MAX).await.0, &large_body),
        change(alive(WAIT_MAX).await.0, &Value::Null),
    );
    assert_eq!(done, (true, false, false));
}

#[tokio::test]
async fn late_probe_does_not_resend_a_large_request() {
    let ((first, _), (second, second_keys)) = (failing_probes(SILENT_AFTER * 3).await, alive(Duration::ZERO).await);
    let large_body = json!("x".repeat(LARGE_BYTES));
    client(&[&first, &second])
        .call::<Value>(Method::PUT, "/change", Some(&large_body))
        .await
        .expect("the first node responds");
    assert_eq!(second_keys.lock().expect("no panic").len(), 0);
}

#[tokio::test]
async fn response_timeout_applies_per_chunk() {
    let (listener, address) = stopped().await;
    tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await?;
        stream.set_nodelay(true)?;
        stream.read_exact(&mut [0; 4]).await?;
        stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 20\r\n\r\n").await?;
        for _ in 0..20 {
            sleep(SILENT_AFTER * 2 / 5).await;
            stream.write_all(b"x").await?;
        }
        // Closing with unread bytes would reset the connection.
        stream.read_to_end(&mut Vec::new()).await
    });
    assert_eq!(
        client_with_timeout(&[&address], SILENT_AFTER * 6).get_bytes("/read").await.expect("the body arrives").len(),
        20
    );
}

#[tokio::test]
async fn silent_node_delays_only_the_first_request() {
    let (_listener, silent) = stopped().await;
    let (alive, keys) = alive(Duration::ZERO).await;
    let api = client_with_timeout(&[&silent, &alive], WAIT_MAX * 100);
    let read = timeout(WAIT_MAX, api.get::<Value>("/read")).await.expect("its cost does not grow with the timeout");
    assert_eq!(read.expect("the other node responds")["read"], true);

    assert_eq!(api.first.load(Ordering::Relaxed), 1, "the next request starts at the node that responded");
    let done: Value = api.call(Method::PUT, "/change", Some(&json!({}))).await.expect("the other node responds");
    assert_eq!(done["done"], true);
    assert_eq!(keys.lock().expect("no panic").len(), 1);
}

#[tokio::test]
async fn quarantined_node_is_skipped() {
    let quarantined = refusing("LW0603").await;
    let (other, _) = alive(Duration::ZERO).await;
    assert_eq!(
        client(&[&quarantined, &other]).get::<Value>("/read").await.expect("the other node responds")["read"],
        true
    );
    let changed = client(&[&quarantined, &other]).call::<Value>(Method::PUT, "/change", Some(&json!({}))).await;
    assert_eq!(changed.expect("the other node responds")["done"], true);
    let refused = client(&[&quarantined]).get::<Value>("/read").await.expect_err("there is no other one");
    assert_eq!(refused.code, "LW0603");
}

#[tokio::test]
async fn resent_change_keeps_its_key_and_the_first_response_wins() {
    let (second, second_keys) = alive(WAIT_MAX).await;
    let received = Arc::clone(&second_keys);
    let second_received = move || {
        let received = Arc::clone(&received);
        until("the second node has the change", move || !received.lock().expect("no panic").is_empty())
    };
    let (first, first_keys) = node(second_received, false).await;
    let api = client(&[&first, &second]);
    let done: Value = api.call(Method::PUT, "/change", Some(&json!({}))).await.expect("the first node responds late");
    assert_eq!(done["done"], true);
    let keys = (first_keys.lock().expect("no panic").clone(), second_keys.lock().expect("no panic").clone());
    assert_eq!((keys.0.len(), &keys.0), (1, &keys.1));
}

#[tokio::test]
async fn callers_timeout_applies_if_every_node_is_silent() {
    let (_listener, silent) = stopped().await;
    let mut api = client(&[&silent, &silent]);
    api.target.timeout = Duration::from_secs(3);
    let began = Instant::now();
    let refused = api.get::<Value>("/read").await.expect_err("no node responds");
    assert_eq!(refused.code, "LW0501");
    assert!(began.elapsed() >= api.target.timeout, "{:?}", began.elapsed());
}

async fn change(nodes: &[&String]) -> Result<Value, Diagnostic> {
    client(nodes).call(Method::PUT, "/change", Some(&json!({}))).await
}

/// As [`change`], for nodes that may use up the timeout.
async fn change_with_short_timeout(nodes: &[&String]) -> Result<Value, Diagnostic> {
    client_with_timeout(nodes, Duration::from_secs(3)).call(Method::PUT, "/change", Some(&json!({}))).await
}

#[tokio::test]
async fn change_without_a_response_has_an_unknown_outcome() {
    let closed_port = "127.0.0.1:1".to_owned();
    let (_listener, silent) = stopped().await;
    let unresponsive =
        [disconnecting("").await, disconnecting("HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\n{").await, silent];
    for unresponsive in &unresponsive {
        let refused = change_with_short_timeout(&[unresponsive]).await.expect_err("the node does not respond");
        assert_eq!((refused.code.as_str(), refused.exit_code()), ("LW0502", 7));
        let refused_with = async |code| {
            let refused = change_with_short_timeout(&[unresponsive, &closed_port, &refusing(code).await])
                .await
                .expect_err("no node applied it");
            assert_eq!(refused.code, "LW0502", "{code}");
            assert!(refused.to_string().contains(unresponsive.as_str()), "{refused}");
        };
        futures_util::future::join_all(["LW0501", "LW0505", "LW0603", "LW0401", "LW0403", "LW0503"].map(refused_with))
            .await;
        // This refusal concerns the change itself.
        let refused = change(&[unresponsive, &refusing("LW0412").await]).await.expect_err("it is refused");
        assert_eq!(refused.code, "LW0412");
        // A read can always be repeated.
        let mut api = client(&[unresponsive]);
        api.target.timeout = Duration::from_secs(1);
        assert_eq!(api.get::<Value>("/read").await.expect_err("the node does not respond").code, "LW0501");
    }
    // No node that could have made the change received it.
    for code in ["LW0501", "LW0603", "LW0401", "LW0412"] {
        let refused = change(&[&closed_port, &refusing(code).await]).await.expect_err("no node applied it");
        assert_eq!(refused.code, code);
    }
    assert_eq!(change(&[&closed_port]).await.expect_err("no node listens").code, "LW0501");
}

#[test]
fn reads_dry_runs_and_blobs_are_not_changes() {
    for (method, path, is_change) in [
        (Method::GET, "/v1/servers/x", false),
        (Method::PUT, "/v1/servers/x", true),
        (Method::PUT, "/v1/servers/x?dry_run=true", false),
        (Method::POST, "/v1/blobs/missing", false),
    ] {
        assert_eq!(changes(&method, path), is_change, "{method} {path}");
    }
}

mod timed {
    use super::*;

    #[tokio::test]
    async fn live_node_is_awaited_without_trying_others() {
        let (slow, slow_keys) = alive(PING_AFTER_IDLE + SILENT_AFTER * 2).await;
        let (other, other_keys) = alive(Duration::ZERO).await;
        let api = client(&[&slow, &other]);
        let done: Value = api.call(Method::PUT, "/change", Some(&json!({}))).await.expect("a response");
        assert_eq!(done["done"], true);
        assert_eq!((slow_keys.lock().expect("no panic").len(), other_keys.lock().expect("no panic").len()), (1, 0));
    }
}
