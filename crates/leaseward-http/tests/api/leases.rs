//! Leases and sessions, from the first acquire to a handover.

use std::sync::Arc;
use std::time::Duration;

use leaseward_state::LeaseName;
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

use crate::harness::{Cluster, WAIT_MAX, eventually, execute};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lease_is_acquired_read_renewed_and_released() {
    let cluster = Cluster::start(1).await;
    let session = cluster.session("job").await;
    let body = json!({ "session": session, "holder": "job", "meta": { "pid": "4711" } });
    let response = cluster.put("/v1/leases/batch/nightly", body.clone()).await;
    assert_eq!(response.header("leaseward-served-by"), "n1");
    assert_eq!(response.header("leaseward-leader"), "n1");
    let tag = response.header("etag").to_owned();
    let lease = response.ok(200);
    assert_eq!(
        (&lease["name"], &lease["state"], &lease["holder"]),
        (&"batch/nightly".into(), &"held".into(), &"job".into())
    );
    assert_eq!((&lease["ttl"], &lease["meta"]["pid"]), (&"1h".into(), &"4711".into()));
    let token = lease["token"].as_str().expect("tokens are text").to_owned();
    assert_eq!(tag, format!("\"v{token}\""), "its version is the entry that changed it last");
    assert!(lease["remaining"].is_string(), "this node leads: {lease}");
    assert!(lease["held_since"].as_str().unwrap().ends_with('Z'));

    assert_eq!(
        cluster.put("/v1/leases/batch/nightly", body).await.ok(200)["token"],
        token,
        "a repeated acquire is idempotent"
    );
    assert_eq!(cluster.get("/v1/leases/batch/nightly").await.ok(200)["token"], token);
    let list = cluster.get("/v1/leases?prefix=batch/").await.ok(200);
    assert_eq!(list["items"].as_array().unwrap().len(), 1);
    assert!(list["revision"].is_string() && list["next_page"].is_null());

    let renewed =
        cluster.post("/v1/leases:renew", json!({ "sessions": [{ "session": session }, { "session": "999" }] }));
    let renewed = renewed.await.ok(200);
    assert_eq!(renewed["sessions"][0]["alive"], true);
    assert_eq!(renewed["sessions"][0]["leases"], json!([{ "name": "batch/nightly", "token": token }]));
    assert_eq!(renewed["sessions"][1]["alive"], false);
    let leases_revision = renewed["sessions"][0]["leases_revision"].clone();
    let body = json!({ "sessions": [{ "session": session, "known": leases_revision }] });
    assert!(cluster.post("/v1/leases:renew", body).await.ok(200)["sessions"][0]["leases"].is_null());

    let sessions = cluster.get("/v1/sessions").await.ok(200);
    assert_eq!(sessions["items"][0]["leases"][0]["name"], "batch/nightly");
    assert_eq!(cluster.get(&format!("/v1/sessions/{session}")).await.ok(200)["owner"], "client");

    let stale = cluster.delete("/v1/leases/batch/nightly?token=1").await.problem(409, "LW0203");
    assert_eq!(stale["current_token"], token);
    cluster.delete(&format!("/v1/leases/batch/nightly?token={token}")).await.ok(204);
    cluster.get("/v1/leases/batch/nightly").await.problem(404, "LW0404");
    cluster.delete(&format!("/v1/sessions/{session}")).await.ok(204);
    cluster.get(&format!("/v1/sessions/{session}")).await.problem(410, "LW0204");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acquire_opens_its_session_in_the_same_entry() {
    let cluster = Cluster::start(1).await;
    let revision = || cluster.nodes[0].published().borrow().state.revision().0;
    // A cluster's first command is preceded by one that sets the feature level.
    cluster.session("job").await;
    let before = revision();
    let response = cluster.put("/v1/leases/a", json!({ "holder": "h", "ttl": "1h", "meta": { "k": "v" } })).await;
    assert_eq!(response.header("leaseward-revision"), (before + 1).to_string());
    let lease = response.ok(200);
    assert_eq!(revision(), before + 1, "one entry opens the session and grants the lease");
    assert_eq!((&lease["holder"], &lease["ttl"], &lease["meta"]["k"]), (&"h".into(), &"1h".into(), &"v".into()));
    let session = cluster.get(&format!("/v1/sessions/{}", lease["session"].as_str().unwrap())).await.ok(200);
    assert_eq!((&session["name"], &session["leases"][0]["name"]), (&"h".into(), &"a".into()));

    cluster.put("/v1/leases/a", json!({ "holder": "other" })).await.problem(409, "LW0202");
    assert_eq!(revision(), before + 2, "a refused acquire is also one entry");
    assert_eq!(cluster.get("/v1/sessions").await.ok(200)["items"].as_array().unwrap().len(), 2);

    let fenced = cluster.request("PUT", "/v1/leases/b").header("leaseward-fence", "a;1");
    execute(fenced.json(&json!({ "holder": "h" }))).await.problem(422, "LW0107");
    assert_eq!(revision(), before + 2, "nothing was proposed");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn errors_carry_their_codes() {
    let cluster = Cluster::start(1).await;
    let too_short = cluster.put("/v1/leases/a", json!({ "holder": "h", "ttl": "100ms" })).await.problem(422, "LW0102");
    assert!(too_short["detail"].as_str().unwrap().contains("200"), "{too_short}");
    let unknown = cluster.put("/v1/leases/a", json!({ "hodler": "h" })).await.problem(422, "LW0103");
    assert!(unknown["detail"].as_str().unwrap().contains("did you mean `holder`?"), "{unknown}");
    let unknown = cluster.get("/v1/leases?prefx=a").await.problem(422, "LW0103");
    assert!(unknown["detail"].as_str().unwrap().contains("did you mean `prefix`?"), "{unknown}");
    let unknown = cluster.get("/v1/leases?consistency=stael").await.problem(422, "LW0101");
    assert!(unknown["detail"].as_str().unwrap().contains("did you mean `stale`?"), "{unknown}");
    cluster.get("/v1/leases?limit=many").await.problem(422, "LW0101");
    cluster.get("/v1/leases?limit=0").await.problem(422, "LW0101");
    cluster.get("/v1/leases?page=nonsense").await.problem(422, "LW0101");
    cluster.put("/v1/leases/a", json!({ "holder": "h", "ttl": "soon" })).await.problem(422, "LW0101");
    cluster.put("/v1/leases/a", json!({ "holder": "h", "wait": "1d" })).await.problem(422, "LW0101");
    cluster.put("/v1/leases/a%20b", json!({ "holder": "h" })).await.problem(422, "LW0101");
    cluster.put("/v1/leases/server/x", json!({ "holder": "h" })).await.problem(409, "LW0413");
    cluster.put("/v1/leases/a", json!({ "holder": "h", "session": "999" })).await.problem(410, "LW0204");
    cluster.get("/v1/nothing").await.problem(404, "LW0109");
    execute(cluster.request("PATCH", "/v1/leases")).await.problem(405, "LW0108");
    execute(cluster.request("POST", "/v1/sessions").body("{}")).await.problem(415, "LW0111");
    let cut = cluster.request("POST", "/v1/sessions").header("content-type", "application/json").body("{\"name\":");
    execute(cut).await.problem(400, "LW0104");
    let long = json!({ "name": "x".repeat(300 << 10) });
    cluster.post("/v1/sessions", long).await.problem(413, "LW0110");
    let late = cluster.request("GET", "/v1/leases").header("leaseward-timeout-ms", "soon");
    execute(late).await.problem(422, "LW0101");
    let versioned = cluster.request("POST", "/v1/sessions").header("if-match", "\"v1\"").json(&json!({ "name": "x" }));
    execute(versioned).await.problem(422, "LW0107");
    assert_eq!(cluster.get("/v1/sessions").await.ok(200)["items"], json!([]), "no refused acquire left a session");

    // HTTP clients would resolve `..` before sending the request.
    let mut raw = tokio::net::TcpStream::connect(cluster.address(0)).await.unwrap();
    raw.write_all(b"GET /v1/leases/a/../b HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n").await.unwrap();
    let mut text = String::new();
    timeout(WAIT_MAX, raw.read_to_string(&mut text)).await.expect("in time").unwrap();
    assert!(text.starts_with("HTTP/1.1 422") && text.contains("LW0101"), "{text}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cancelled_waiter_leaves_the_queue() {
    let cluster = Cluster::start(1).await;
    let (first, second) = (cluster.session("first").await, cluster.session("second").await);
    cluster.put("/v1/leases/a", json!({ "session": first, "holder": "first" })).await.ok(200);
    let name = LeaseName::new("a").unwrap();
    let waiters = || cluster.nodes[0].published().borrow().state.lease(&name).map_or(0, |lease| lease.waiters.len());

    let body = json!({ "session": second, "holder": "second", "wait": "300ms" });
    let late = cluster.put("/v1/leases/a", body).await.problem(409, "LW0202");
    assert_eq!(late["holder"], "first");
    assert!(late["waited"].is_string(), "{late}");
    assert_eq!(waiters(), 0, "the waiter left before the response");

    let body = json!({ "session": second, "holder": "second", "wait": "1m" });
    let disconnected = tokio::spawn(execute(cluster.request("PUT", "/v1/leases/a").json(&body)));
    eventually("the waiter is queued", || waiters() == 1).await;
    disconnected.abort();
    eventually("a disconnected waiter leaves the queue", || waiters() == 0).await;

    let slow = cluster.request("PUT", "/v1/leases/a").json(&body).header("leaseward-timeout-ms", "200");
    execute(slow).await.problem(504, "LW0502");
    eventually("a timed-out waiter leaves the queue", || waiters() == 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn grant_under_an_idempotency_key_survives_a_disconnect() {
    let cluster = Cluster::start(1).await;
    let body = json!({ "holder": "person", "ttl": "1m" });
    let put = |i: u64| {
        let request = cluster.request("PUT", &format!("/v1/leases/a{i}")).json(&body);
        request.header("idempotency-key", format!("key-{i}"))
    };
    for i in 0..40 {
        // Disconnect while the request is in flight.
        let disconnected = tokio::spawn(execute(put(i)));
        tokio::time::sleep(Duration::from_micros(i * 100)).await;
        disconnected.abort();
        execute(put(i)).await.ok(200);
    }
    // The cleanup after the disconnected clients has finished by now.
    cluster.session("last").await;
    for i in 0..40 {
        let lease = cluster.get(&format!("/v1/leases/a{i}")).await.ok(200);
        assert_eq!((&lease["state"], &lease["holder"]), (&"held".into(), &"person".into()), "a{i}: {lease}");
    }
}

/// A caller that waits long retries at a second node with the same key. Once one node has responded, the other sees the
/// caller disconnect, and may not know of the grant yet.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn grant_that_one_node_reported_is_not_withdrawn_by_another() {
    let cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let follower = (leader + 1) % 3;
    let first = cluster.session("first").await;
    for i in 0..40 {
        let path = format!("/v1/leases/a{i}");
        let held = cluster.put(&path, json!({ "session": first, "holder": "first" })).await.ok(200);
        let body = json!({ "holder": "person", "ttl": "1m", "wait": "1m" });
        let put =
            |node| cluster.request_at(node, "PUT", &path).json(&body).header("idempotency-key", format!("key-{i}"));
        let connected = tokio::spawn(execute(put(leader)));
        let disconnected = tokio::spawn(execute(put(follower)));
        let name = LeaseName::new(format!("a{i}")).unwrap();
        let waits = |node: usize| {
            let state = Arc::clone(&cluster.nodes[node].published().borrow().state);
            state.lease(&name).is_some_and(|lease| lease.waiters.len() == 1)
        };
        eventually("the waiter is queued", || waits(leader) && waits(follower)).await;
        let release = format!("{path}?token={}", held["token"].as_str().expect("a token"));
        let release = tokio::spawn(execute(cluster.request_at(leader, "DELETE", &release)));
        connected.await.expect("no panic").ok(200);
        disconnected.abort();
        release.await.expect("no panic").ok(204);
    }
    // The cleanup after the disconnected clients has finished by now.
    cluster.session("last").await;
    for i in 0..40 {
        let lease = cluster.get(&format!("/v1/leases/a{i}")).await.ok(200);
        assert_eq!((&lease["state"], &lease["holder"]), (&"held".into(), &"person".into()), "a{i}: {lease}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn revoked_lease_waits_until_its_holders_validity_ends() {
    let cluster = Cluster::start(1).await;
    let session = cluster.session("job").await;
    let held = cluster.put("/v1/leases/a", json!({ "session": session, "holder": "job" })).await.ok(200);
    cluster.post("/v1/leases:revoke", json!({ "name": "a", "token": "1" })).await.problem(409, "LW0203");
    cluster.post("/v1/leases:revoke", json!({ "name": "a" })).await.ok(204);
    let delayed = cluster.get("/v1/leases/a").await.ok(200);
    assert_eq!(
        (&delayed["state"], &delayed["token"], &delayed["holder"]),
        (&"delayed".into(), &held["token"], &json!(null))
    );
    cluster.put("/v1/leases/a", json!({ "holder": "other" })).await.problem(409, "LW0205");
    cluster.post("/v1/leases:revoke", json!({ "name": "b" })).await.problem(404, "LW0404");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idempotency_key_deduplicates_requests() {
    let cluster = Cluster::start(1).await;
    let open = |key: &str| {
        let request = cluster.request("POST", "/v1/sessions").header("idempotency-key", key);
        execute(request.json(&json!({ "name": "x", "ttl": "1h" })))
    };
    let (first, again, other) = (open("k1").await.ok(201), open("k1").await.ok(201), open("k2").await.ok(201));
    assert_eq!(first["id"], again["id"], "a retry returns the same session");
    assert_ne!(first["id"], other["id"]);

    let acquire = || {
        let request = cluster.request("PUT", "/v1/leases/a").header("idempotency-key", "k1");
        execute(request.json(&json!({ "holder": "h", "ttl": "1h" })))
    };
    let (first, again) = (acquire().await.ok(200), acquire().await.ok(200));
    assert_eq!((&first["session"], &first["token"]), (&again["session"], &again["token"]));
    assert_eq!(cluster.get("/v1/sessions").await.ok(200)["items"].as_array().unwrap().len(), 3);

    // Another holder that uses the same key gets its own response, and does not take the lease.
    let theirs = cluster.request("PUT", "/v1/leases/a").header("idempotency-key", "k1");
    execute(theirs.json(&json!({ "holder": "other", "ttl": "1h" }))).await.problem(409, "LW0202");
    let held = cluster.get("/v1/leases/a").await.ok(200);
    assert_eq!((&held["holder"], &held["token"]), (&json!("h"), &first["token"]), "it lost its lease: {held}");

    // The query is part of the request's identity.
    let release = |token: &serde_json::Value| {
        execute(
            cluster
                .request("DELETE", &format!("/v1/leases/a?token={}", token.as_str().expect("a number as text")))
                .header("idempotency-key", "k1"),
        )
    };
    release(&first["token"]).await.ok(204);
    let second = cluster.put("/v1/leases/a", json!({ "holder": "h", "ttl": "1h" })).await.ok(200);
    release(&first["token"]).await.ok(204);
    assert_eq!(cluster.get("/v1/leases/a").await.ok(200)["token"], second["token"], "it was released once");
    release(&second["token"]).await.ok(204);
    cluster.get("/v1/leases/a").await.problem(404, "LW0404");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn list_pages_share_one_revision() {
    let cluster = Cluster::start(1).await;
    let session = cluster.session("job").await;
    for i in 0..5 {
        cluster.put(&format!("/v1/leases/l{i}"), json!({ "session": session, "holder": "h" })).await.ok(200);
    }
    let first = cluster.get("/v1/leases?limit=2").await.ok(200);
    let names = |list: &serde_json::Value| {
        list["items"]
            .as_array()
            .unwrap()
            .iter()
            .map(|lease| lease["name"].as_str().unwrap().to_owned())
            .collect::<Vec<_>>()
    };
    assert_eq!(names(&first), ["l0", "l1"]);
    cluster.put("/v1/leases/l9", json!({ "session": session, "holder": "h" })).await.ok(200);
    let (mut page, mut seen) = (first.clone(), names(&first));
    while let Some(next) = page["next_page"].as_str().map(ToOwned::to_owned) {
        page = cluster.get(&format!("/v1/leases?limit=2&page={next}")).await.ok(200);
        assert_eq!(page["revision"], first["revision"]);
        seen.extend(names(&page));
    }
    assert_eq!(seen, ["l0", "l1", "l2", "l3", "l4"], "later writes are not listed");
}

mod timed {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn waiter_is_granted_on_release() {
        let cluster = Cluster::start(3).await;
        let follower = (cluster.leader().await + 1) % 3;
        let first = cluster.session("first").await;
        let held = cluster.put("/v1/leases/a", json!({ "session": first, "holder": "first" })).await.ok(200);
        let refused = cluster.put("/v1/leases/a", json!({ "holder": "second" })).await.problem(409, "LW0202");
        assert_eq!((&refused["holder"], &refused["current_token"]), (&"first".into(), &held["token"]));

        // The session that is opened for the waiter is shorter than its wait: it must be kept alive meanwhile.
        let body = json!({ "holder": "second", "ttl": "3s", "wait": "1m" });
        let waiting = tokio::spawn(execute(cluster.request_at(follower, "PUT", "/v1/leases/a").json(&body)));
        let name = LeaseName::new("a").unwrap();
        let waiters =
            || cluster.nodes[0].published().borrow().state.lease(&name).map_or(0, |lease| lease.waiters.len());
        eventually("the waiter is queued", || waiters() == 1).await;
        assert_eq!(cluster.get("/v1/leases/a").await.ok(200)["waiting"][0]["holder"], "second");
        tokio::time::sleep(Duration::from_secs(4)).await;
        assert_eq!(waiters(), 1, "the waiter's session outlives its TTL");

        let token = held["token"].as_str().unwrap();
        cluster.delete(&format!("/v1/leases/a?token={token}")).await.ok(204);
        let granted = timeout(WAIT_MAX, waiting).await.expect("in time").unwrap().ok(200);
        assert_eq!(granted["holder"], "second");
        let number = |lease: &serde_json::Value| lease["token"].as_str().unwrap().parse::<u64>().unwrap();
        assert!(number(&granted) > number(&held), "tokens grow");
        let session = granted["session"].as_str().unwrap();
        cluster.delete(&format!("/v1/sessions/{session}")).await.ok(204);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn released_session_can_be_reused_and_then_expires_with_its_new_lease() {
        let cluster = Cluster::start(1).await;
        let first = cluster.put("/v1/leases/first", json!({ "holder": "a", "ttl": "3s" })).await.ok(200);
        cluster.delete(&format!("/v1/leases/first?token={}", first["token"].as_str().unwrap())).await.ok(204);
        cluster.put("/v1/leases/second", json!({ "holder": "a", "session": first["session"] })).await.ok(200);
        eventually("the session ends", || cluster.nodes[0].published().borrow().state.sessions().count() == 0).await;
        assert_eq!(cluster.get("/v1/events?kinds=session&limit=1").await.ok(200)["items"][0]["data"]["why"], "expired");
    }
}
