//! Tests event streams and long polls.

use leaseward_http::limits::STREAM_CHECK_INTERVAL;
use serde_json::{Value, json};
use tokio::time::{Instant, timeout};

use crate::harness::{Cluster, WAIT_MAX, execute};

/// A stream, read event by event.
struct Stream {
    response: reqwest::Response,
    read: String,
}

/// One event of a stream.
#[derive(Debug)]
struct Line {
    event: String,
    id: Option<String>,
    data: Value,
}

impl Stream {
    async fn open(cluster: &Cluster, query: &str, last: Option<&str>) -> Self {
        let mut request = cluster.request("GET", &format!("/v1/events{query}")).header("accept", "text/event-stream");
        if let Some(last) = last {
            request = request.header("last-event-id", last);
        }
        let response = timeout(WAIT_MAX, request.send()).await.expect("in time").unwrap();
        assert_eq!(response.headers()["content-type"], "text/event-stream");
        Self { response, read: String::new() }
    }

    async fn next(&mut self) -> Line {
        // One timeout for the whole event, because keepalive comments never stop.
        timeout(WAIT_MAX, self.read()).await.expect("in time")
    }

    async fn read(&mut self) -> Line {
        loop {
            if let Some((block, rest)) = self.read.split_once("\n\n") {
                let (block, rest) = (block.to_owned(), rest.to_owned());
                self.read = rest;
                let field = |name: &str| {
                    let prefix = format!("{name}: ");
                    block.lines().find_map(|line| line.strip_prefix(&prefix)).map(ToOwned::to_owned)
                };
                if let (Some(event), Some(data)) = (field("event"), field("data")) {
                    return Line { event, id: field("id"), data: serde_json::from_str(&data).unwrap() };
                }
                continue;
            }
            let more = self.response.chunk().await.unwrap().expect("the stream stays open");
            self.read.push_str(std::str::from_utf8(&more).unwrap());
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stream_resumes_after_the_last_event_id() {
    let cluster = Cluster::start(1).await;
    let session = cluster.session("job").await;
    let mut stream = Stream::open(&cluster, "?kinds=lease&prefix=batch/", None).await;
    let snapshot = stream.next().await;
    assert_eq!((snapshot.event.as_str(), snapshot.id.as_deref()), ("snapshot", snapshot.data["revision"].as_str()));

    let acquire = |name: &str| {
        execute(
            cluster.request("PUT", &format!("/v1/leases/{name}")).json(&json!({ "session": session, "holder": "h" })),
        )
    };
    let mut tokens = Vec::new();
    for name in ["other/x", "batch/a", "batch/b", "batch/c"] {
        tokens.push(acquire(name).await.ok(200)["token"].as_str().unwrap().to_owned());
    }
    let first = stream.next().await;
    assert_eq!((first.event.as_str(), &first.data["subject"]), ("change", &"batch/a".into()));
    assert_eq!(first.id.as_deref(), Some(tokens[1].as_str()), "its id is its revision");
    assert_eq!((&first.data["kind"], &first.data["data"]["token"]), (&"lease".into(), &tokens[1].as_str().into()));
    assert_eq!(first.data["text"], format!("batch/a granted to h, token {}", tokens[1]));
    drop(stream);

    let mut resumed = Stream::open(&cluster, "?kinds=lease&prefix=batch/", first.id.as_deref()).await;
    assert_eq!(resumed.next().await.data["subject"], "batch/b");
    assert_eq!(resumed.next().await.data["subject"], "batch/c");
    cluster.delete(&format!("/v1/sessions/{session}")).await.ok(204);
    let ended: Vec<Line> = [resumed.next().await, resumed.next().await, resumed.next().await].into();
    assert!(ended.iter().all(|line| line.data["data"]["why"] == "released"));
    assert_eq!(
        ended.iter().map(|line| line.id.is_some()).collect::<Vec<_>>(),
        [false, false, true],
        "only the last event of an entry is a place to resume"
    );
    let mut after = Stream::open(&cluster, &format!("?kinds=lease&after={}", tokens[2]), None).await;
    assert_eq!(after.next().await.data["subject"], "batch/c");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reader_from_before_a_restore_starts_over() {
    let cluster = Cluster::start(1).await;
    let mut stream = Stream::open(&cluster, "?kinds=session", Some("1000000")).await;
    let compacted = stream.next().await;
    assert_eq!((compacted.event.as_str(), &compacted.data["after"]), ("compacted", &"1000000".into()));
    let snapshot = stream.next().await;
    assert_eq!((snapshot.event.as_str(), snapshot.id.as_deref()), ("snapshot", snapshot.data["revision"].as_str()));
    let session = cluster.session("job").await;
    assert_eq!(stream.next().await.data["subject"], session, "later events arrive");

    let refused = cluster.get("/v1/events?after=1000000&wait=20s").await.problem(410, "LW0207");
    assert!(refused["detail"].as_str().unwrap().contains("before a restore"), "{refused}");
    // This node may merely be lagging.
    cluster.get("/v1/events?after=1000000&consistency=stale").await.ok(200);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn revision_stream_reports_entries_without_events() {
    let cluster = Cluster::start(1).await;
    let mut stream = Stream::open(&cluster, "?revisions=100ms", Some("1000000")).await;
    let number = |line: &Line| line.data["revision"].as_str().and_then(|text| text.parse::<u64>().ok()).unwrap();
    let first = stream.next().await;
    assert_eq!((first.event.as_str(), first.id.clone()), ("revision", Some(number(&first).to_string())));

    let (holder, contender) = (cluster.session("one").await, cluster.session("other").await);
    cluster.put("/v1/leases/a", json!({ "session": holder, "holder": "h" })).await.ok(200);
    let before: u64 = cluster.get("/v1/events").await.ok(200)["revision"].as_str().unwrap().parse().unwrap();
    // The lease is held: an entry that changes nothing, and nothing happened.
    let held = cluster.request("PUT", "/v1/leases/a").json(&json!({ "session": contender, "holder": "h" }));
    assert!(execute(held).await.status.is_client_error());
    while number(&stream.next().await) <= before {}
    let events = cluster.get(&format!("/v1/events?after={before}")).await.ok(200);
    assert_eq!(events["items"], json!([]));

    for wrong in
        ["?revisions=1s&kinds=lease", "?revisions=1s&prefix=a", "?revisions=1s&after=1", "?revisions=1s&limit=1"]
    {
        let stream = cluster.request("GET", &format!("/v1/events{wrong}")).header("accept", "text/event-stream");
        execute(stream).await.problem(422, "LW0101");
    }
    for wrong in ["?before=9", "?since=2026-01-01T00:00:00Z", "?until=2026-01-01T00:00:00Z"] {
        let stream = cluster.request("GET", &format!("/v1/events{wrong}")).header("accept", "text/event-stream");
        execute(stream).await.problem(422, "LW0101");
    }
    cluster.get("/v1/events?before=9&after=1").await.problem(422, "LW0101");
    cluster.get("/v1/events?since=yesterday").await.problem(422, "LW0101");
    let long_ago = cluster.get("/v1/events?kinds=cluster,token,session&until=2001-01-01T00:00:00Z").await.ok(200);
    assert_eq!(long_ago["items"], json!([]));
    cluster.get("/v1/events?revisions=1s").await.problem(422, "LW0101");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn long_poll_waits_for_an_event() {
    let cluster = Cluster::start(1).await;
    let session = cluster.session("job").await;
    let newest = cluster.get("/v1/events?limit=1").await.ok(200);
    assert_eq!(newest["items"][0]["kind"], "session");
    let revision = newest["revision"].as_str().unwrap().to_owned();
    let empty = cluster.get(&format!("/v1/events?after={revision}&wait=50ms")).await.ok(200);
    assert_eq!(empty["items"], json!([]));

    let path = format!("/v1/events?kinds=lease&after={revision}&wait=20s");
    let waiting = tokio::spawn(execute(cluster.request("GET", &path)));
    cluster.put("/v1/leases/a", json!({ "session": session, "holder": "h" })).await.ok(200);
    let found = timeout(WAIT_MAX, waiting).await.expect("in time").unwrap().ok(200);
    assert_eq!(found["items"][0]["subject"], "a");

    let unknown = cluster.get("/v1/events?kinds=leases").await.problem(422, "LW0101");
    assert!(unknown["detail"].as_str().unwrap().contains("did you mean `lease`?"), "{unknown}");
    cluster.get("/v1/events?wait=2h").await.problem(422, "LW0101");
    let stream = cluster.request("GET", "/v1/events").header("accept", "text/event-stream");
    execute(stream.header("last-event-id", "x")).await.problem(422, "LW0101");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn isolated_node_does_not_appear_idle() {
    let cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let at = |path: &str| cluster.request_at(leader, "GET", path);
    let mut streams = Vec::new();
    for query in ["", "?revisions=1s", "?max_staleness=2s", "?consistency=stale"] {
        streams.push(at(&format!("/v1/events{query}")).header("accept", "text/event-stream").send().await.unwrap());
    }
    let began = Instant::now();
    let cut = async {
        for node in (0..3).filter(|node| *node != leader) {
            cluster.nodes[node].stop().await;
        }
        began.elapsed().as_secs() < 2
    };
    let [short, long] = ["2s", "5m"].map(|wait| execute(at(&format!("/v1/events?kinds=lease&wait={wait}"))));
    let (short, long, was_in_time) = tokio::join!(short, long, cut);
    assert!(long.status == 503 && (short.status == 503 || !was_in_time), "{short:?} {long:?}");

    let unbounded = streams.pop().unwrap();
    for stream in streams {
        assert_eq!(stream.status(), 200);
        timeout(WAIT_MAX, stream.text()).await.expect("the stream ends").unwrap();
    }
    timeout(2 * STREAM_CHECK_INTERVAL, unbounded.text()).await.expect_err("the stream stays open");
    let metrics = at("/metrics").send().await.unwrap().text().await.unwrap();
    assert!(metrics.contains("_is_leader 0\n") && metrics.contains("_has_leader 0\n"), "{metrics}");
}
