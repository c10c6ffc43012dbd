//! Tests authentication and authorization.

use std::time::Duration;

use leaseward_http::access::{hash, spell};
use leaseward_state::TokenName;
use reqwest::RequestBuilder;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::configs;
use crate::harness::{Cluster, Response, WAIT_MAX, eventually, execute};

fn bearer(request: RequestBuilder, name: &str) -> RequestBuilder {
    request.bearer_auth(spell(&TokenName::new(name).unwrap(), &secret(name)))
}

fn secret(name: &str) -> String {
    format!("secret-of-{name}")
}

async fn put_token(cluster: &Cluster, by: &str, name: &str, roles: &[&str], ttl: Option<&str>) -> Response {
    let body = json!({ "secret_hash": hash(&secret(name)).to_string(), "roles": roles, "ttl": ttl, "by": "ops" });
    execute(bearer(cluster.request("PUT", &format!("/v1/tokens/{name}")), by).json(&body)).await
}

async fn post(cluster: &Cluster, by: &str, path: &str, body: Value) -> Response {
    execute(bearer(cluster.request("POST", path), by).json(&body)).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn roles_are_checked_per_command_on_every_route() {
    let cluster = Cluster::start(2).await;
    assert_eq!(configs::publish(&cluster, b"max = 500\n", "while everybody may").await, 1);
    let manifest = cluster.get("/v1/configs/app/versions/1").await.ok(200)["version"]["manifest"].clone();
    let list = cluster.get("/v1/tokens").await.ok(200);
    assert_eq!((&list["on"], &list["items"]), (&json!(false), &json!([])));
    put_token(&cluster, "root", "late", &["admin"], Some("1h")).await.problem(422, "LW0101");
    put_token(&cluster, "root", "odd", &["root"], None).await.problem(422, "LW0101");
    put_token(&cluster, "root", "root", &["admin"], None).await.ok(201);

    let unknown = cluster.get("/v1/configs").await;
    assert_eq!(unknown.header("www-authenticate"), "Bearer");
    unknown.problem(401, "LW0401");
    cluster.get("/metrics").await.problem(401, "LW0401");
    execute(cluster.request("GET", "/v1/configs").bearer_auth("lwt1.wrong.root")).await.problem(401, "LW0401");
    execute(cluster.request("GET", "/v1/configs").bearer_auth("root")).await.problem(401, "LW0401");
    execute(cluster.request("GET", "/v1/configs").basic_auth("root", Some("x"))).await.problem(401, "LW0401");
    assert_eq!(cluster.get("/livez").await.status, 200);
    eventually("the other node has applied the token", || cluster.nodes[1].published().borrow().state.access().is_on())
        .await;
    execute(cluster.request_at(1, "GET", "/v1/configs")).await.problem(401, "LW0401");
    execute(bearer(cluster.request_at(1, "GET", "/v1/configs"), "root")).await.ok(200);

    put_token(&cluster, "root", "root", &["admin"], None).await.problem(412, "LW0409");
    put_token(&cluster, "root", "ci", &["publisher:app", "holder:batch/"], None).await.ok(201);
    put_token(&cluster, "root", "brief", &["viewer"], Some("0s")).await.ok(201);
    put_token(&cluster, "ci", "mine", &["admin"], None).await.problem(403, "LW0403");
    execute(bearer(cluster.request("GET", "/v1/configs"), "brief")).await.problem(401, "LW0401");
    let list = execute(bearer(cluster.request("GET", "/v1/tokens"), "root")).await.ok(200);
    assert_eq!(list["items"][0]["over"], true, "{list}");
    assert!(!list.to_string().contains(&hash(&secret("ci")).to_string()), "not even a hash is shown");

    // The right to one of two sets is not enough, and no part of the transaction is applied.
    let part = |set: &str| json!({ "do": "publish", "set": set, "manifest": manifest, "author": "ann" });
    let both = json!({ "operations": [part("app"), part("web")] });
    let refused = post(&cluster, "ci", "/v1/transaction", both).await.problem(403, "LW0403");
    assert!(refused["detail"].as_str().unwrap().contains("config/web"), "{refused}");
    post(&cluster, "ci", "/v1/transaction", json!({ "operations": [part("app")] })).await.ok(200);
    let newest = execute(bearer(cluster.request("GET", "/v1/configs/app"), "ci")).await.ok(200);
    assert_eq!((&newest["version"], &newest["newest"]["author"]), (&json!(2), &json!("ann (ci)")));
    post(&cluster, "ci", "/v1/configs/web/publish", json!({ "manifest": manifest })).await.problem(403, "LW0403");
    let stop = json!({ "operations": [{ "do": "remove_server", "server": "pay" }] });
    post(&cluster, "ci", "/v1/transaction", stop).await.problem(403, "LW0403");

    // Acquiring a lease needs a role for its prefix, and so does ending one.
    let session = post(&cluster, "ci", "/v1/sessions", json!({ "name": "job", "ttl": "1h" })).await.ok(201);
    let take = async |by: &str, lease: &str, session: &Value| {
        let body = json!({ "session": session["id"], "holder": by });
        execute(bearer(cluster.request("PUT", &format!("/v1/leases/{lease}")), by).json(&body)).await
    };
    take("ci", "batch/nightly", &session).await.ok(200);
    take("ci", "other", &session).await.problem(403, "LW0403");
    take("ci", "config-edit/app", &session).await.ok(200);
    take("ci", "config-edit/web", &session).await.problem(403, "LW0403");
    let theirs = post(&cluster, "root", "/v1/sessions", json!({ "name": "op", "ttl": "1h" })).await.ok(201);
    take("root", "other", &theirs).await.ok(200);
    let renew = |id: &Value| json!({ "sessions": [{ "session": id, "known": "0" }] });
    post(&cluster, "ci", "/v1/leases:renew", renew(&session["id"])).await.ok(200);
    post(&cluster, "ci", "/v1/leases:renew", renew(&theirs["id"])).await.problem(403, "LW0403");
    post(&cluster, "root", "/v1/leases:renew", renew(&theirs["id"])).await.ok(200);
    let end = |id: &Value| bearer(cluster.request("DELETE", &format!("/v1/sessions/{}", id.as_str().unwrap())), "ci");
    execute(end(&theirs["id"])).await.problem(403, "LW0403");
    // Nor may the caller add a lease to that session, whose owner could then not renew it.
    take("ci", "batch/theirs", &theirs).await.problem(403, "LW0403");
    take("root", "batch/ours", &theirs).await.ok(200);
    execute(end(&session["id"])).await.ok(204);

    // The same idempotency key from two callers makes two requests.
    let open = async |by: &str| {
        let request = bearer(cluster.request("POST", "/v1/sessions"), by).header("idempotency-key", "k");
        execute(request.json(&json!({ "name": "job", "ttl": "1h" }))).await.ok(201)["id"].clone()
    };
    let (ours, again, theirs) = (open("ci").await, open("ci").await, open("root").await);
    assert_eq!(ours, again);
    assert_ne!(ours, theirs);

    // A stream ends when its caller loses access.
    let subscribe =
        |by: &str| bearer(cluster.request("GET", "/v1/events").header("accept", "text/event-stream"), by).send();
    let (mut revoked, mut unaffected) = (subscribe("ci").await.unwrap(), subscribe("root").await.unwrap());
    assert_eq!((revoked.status().as_u16(), unaffected.status().as_u16()), (200, 200));
    put_token(&cluster, "root", "short", &["viewer"], Some("3s")).await.ok(201);
    let mut expired = subscribe("short").await.unwrap();
    // On a very slow machine, the token has expired already.
    assert!([200, 401].contains(&expired.status().as_u16()), "{expired:?}");
    read_to_end(&mut expired).await;
    execute(bearer(cluster.request("DELETE", "/v1/tokens/ci"), "root")).await.ok(204);
    read_to_end(&mut revoked).await;
    let ended = timeout(Duration::from_millis(300), read_to_end(&mut unaffected)).await;
    assert!(ended.is_err(), "another token's stream ended");

    execute(bearer(cluster.request("DELETE", "/v1/tokens/root"), "root")).await.problem(409, "LW0413");
    for name in ["brief", "short", "root"] {
        execute(bearer(cluster.request("DELETE", &format!("/v1/tokens/{name}")), "root")).await.ok(204);
    }
    cluster.get("/v1/configs").await.ok(200);

    // A stream without a token ends when the first token is created.
    let anonymous = cluster.request("GET", "/v1/events").header("accept", "text/event-stream").send().await;
    let mut anonymous = anonymous.unwrap();
    assert_eq!(anonymous.status().as_u16(), 200);
    put_token(&cluster, "root", "root", &["admin"], None).await.ok(201);
    read_to_end(&mut anonymous).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_that_missed_the_first_token_shows_nothing_without_one() {
    for _ in 0..3 {
        let cluster = Cluster::start(3).await;
        let leader = cluster.leader().await;
        put_token(&cluster, "root", "root", &["admin"], None).await.ok(201);
        for node in (0..3).filter(|node| *node != leader) {
            execute(cluster.request_at(node, "GET", "/v1/configs?consistency=stale")).await.problem(401, "LW0401");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_a_quorum_reads_show_local_state_but_no_tokens() {
    let cluster = Cluster::start(3).await;
    for node in [1, 2] {
        cluster.nodes[node].stop().await;
    }
    let get = async |path| execute(cluster.request("GET", path)).await;
    get("/v1/configs?consistency=stale").await.ok(200);
    assert!(!get("/v1/tokens?consistency=stale").await.status.is_success());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cross_origin_writes_are_refused() {
    let cluster = Cluster::start(1).await;
    let address = cluster.address(0).to_string();
    let (ours, theirs) = (format!("http://{address}"), "http://evil.example".to_owned());
    let send_with = async |headers: &[(&'static str, &str)]| {
        let mut request = cluster.request("POST", "/v1/cluster/transfer-leader");
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        execute(request).await
    };
    for foreign in [
        &[("origin", theirs.as_str())][..],
        &[("origin", "null")],
        &[("origin", "http://127.0.0.1:1")],
        &[("sec-fetch-site", "cross-site"), ("origin", &ours)],
        &[("sec-fetch-site", "same-site")],
        &[("origin", &theirs), ("x-forwarded-host", "lw.example")],
    ] {
        let refused = send_with(foreign).await.problem(403, "LW0403");
        assert!(refused["detail"].as_str().unwrap().contains("cross-origin request"), "{refused}");
    }
    for own in [
        &[][..],
        &[("origin", ours.as_str())],
        &[("sec-fetch-site", "same-origin"), ("origin", &theirs)],
        &[("sec-fetch-site", "none")],
        &[("origin", "https://LW.example"), ("x-forwarded-host", "lw.example")],
    ] {
        let response = send_with(own).await;
        assert_ne!(response.status, 403, "{own:?}: {response:?}");
    }
    let read = cluster.request("GET", "/v1/configs").header("origin", &theirs);
    execute(read).await.ok(200);
}

/// Reads a stream until it ends.
async fn read_to_end(stream: &mut reqwest::Response) {
    let end = async { while stream.chunk().await.expect("the stream ends cleanly").is_some() {} };
    timeout(WAIT_MAX, end).await.expect("the stream ends");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn revocation_ends_a_wait_an_upload_and_the_renewals_of_a_token() {
    let cluster = Cluster::start(1).await;
    for (name, role) in [("root", "admin"), ("old", "admin"), ("ann", "holder:job"), ("bob", "holder:job")] {
        put_token(&cluster, "root", name, &[role], None).await.ok(201);
    }
    let open = async |by| post(&cluster, by, "/v1/sessions", json!({ "name": by, "ttl": "1h" })).await.ok(201);
    let (ann, bob) = (open("ann").await["id"].clone(), open("bob").await["id"].clone());
    let take = |by, path, session| {
        execute(
            bearer(cluster.request("PUT", path), by).json(&json!({ "session": session, "holder": by, "wait": "1m" })),
        )
    };
    let renew = |session| json!({ "sessions": [{ "session": session }] });
    let revoke =
        async |name| execute(bearer(cluster.request("DELETE", &format!("/v1/tokens/{name}")), "root")).await.ok(204);
    take("ann", "/v1/leases/job", &ann).await.ok(200);
    take("bob", "/v1/leases/job2", &ann).await.problem(403, "LW0403");
    post(&cluster, "bob", "/v1/leases:renew", renew(&ann)).await.problem(403, "LW0403");

    let waiters = || cluster.nodes[0].published().borrow().state.lease(&"job".parse().unwrap()).unwrap().waiters.len();
    let (waited, _) = tokio::join!(take("bob", "/v1/leases/job", &bob), async {
        eventually("bob waits", || waiters() == 1).await;
        revoke("bob").await
    });
    waited.problem(401, "LW0401");
    assert_eq!(waiters(), 0);
    assert_eq!(post(&cluster, "root", "/v1/leases:renew", renew(&bob)).await.ok(200)["sessions"][0]["alive"], false);

    let body = json!({ "secret_hash": hash("x").to_string(), "roles": ["admin"], "by": "x" }).to_string();
    let token = spell(&TokenName::new("old").unwrap(), &secret("old"));
    let head = format!(
        "PUT /v1/tokens/backdoor HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {token}\r\n\
         Content-Type: application/json\r\nExpect: 100-continue\r\nContent-Length: {}\r\n\r\n",
        body.len()
    );
    let mut upload = BufReader::new(TcpStream::connect(cluster.address(0)).await.unwrap()).lines();
    upload.get_mut().write_all(head.as_bytes()).await.unwrap();
    assert_eq!(upload.next_line().await.unwrap().unwrap(), "HTTP/1.1 100 Continue");
    revoke("old").await;
    upload.get_mut().write_all(body.as_bytes()).await.ok();
    while upload.next_line().await.is_ok_and(|line| line.is_some_and(|line| !line.starts_with("HTTP/"))) {}
    let tokens = execute(bearer(cluster.request("GET", "/v1/tokens"), "root")).await.ok(200);
    assert!(!tokens.to_string().contains("backdoor"), "{tokens}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_token_shows_its_roles_for_keys_and_its_creator() {
    let (cluster, roles) = (Cluster::start(1).await, ["keys:/service/", "keys:"]);
    put_token(&cluster, "root", "root", &["admin"], None).await.ok(201);
    put_token(&cluster, "root", "app", &["keys:a\n"], None).await.problem(422, "LW0101");
    let token = put_token(&cluster, "root", "app", &roles, None).await.ok(201);
    assert_eq!((&token["roles"], &token["by"]), (&json!(roles), &json!("ops (root)")));
    assert_eq!(execute(bearer(cluster.request("GET", "/v1/whoami"), "app")).await.ok(200)["roles"], json!(roles));
}
