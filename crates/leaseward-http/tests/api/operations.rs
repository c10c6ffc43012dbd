//! Tests the lifecycle of operations: accepted, running, done, failed, superseded and compacted.

use std::time::Duration;

use leaseward_state::command::{Assign, ServerReport};
use leaseward_state::machine::DrainCommand;
use leaseward_state::propose::Propose;
use leaseward_state::server::{Cause, Certificate, Destination, Exit, FenceProof, ServerStatus};
use leaseward_state::{Command, FencingToken, MachineName, Reply, Revision, ServerName, SessionId};
use leaseward_test_support::wait::eventually;
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::harness::{Cluster, execute};

/// Simulates the leader and the machines.
struct Fixture {
    cluster: Cluster,
    server: ServerName,
}

impl Fixture {
    async fn new() -> Self {
        let cluster = Cluster::start(1).await;
        cluster.put("/v1/servers/pay", json!({ "command": ["/usr/bin/pay"] })).await.ok(201);
        Self { cluster, server: ServerName::new("pay").unwrap() }
    }

    async fn request(&self, verb: &str) -> Value {
        let response = execute(self.cluster.request("POST", &format!("/v1/servers/pay/{verb}"))).await;
        let location = response.header("location").to_owned();
        let operation = response.ok(202);
        assert_eq!(location, format!("/v1/operations/{}", operation["id"].as_str().unwrap()));
        operation
    }

    async fn follow(&self, operation: &Value) -> Value {
        self.follow_steady(operation, "0s").await
    }

    async fn follow_steady(&self, operation: &Value, stable_for: &str) -> Value {
        let id = operation["id"].as_str().unwrap();
        self.cluster.get(&format!("/v1/operations/{id}?stable_for={stable_for}")).await.ok(200)
    }

    async fn phase(&self, operation: &Value) -> String {
        self.follow(operation).await["phase"].as_str().unwrap().to_owned()
    }

    async fn assign(&self, machine: &str, session: SessionId, after: Option<FencingToken>) -> FencingToken {
        let node = &self.cluster.nodes[0];
        let assign = Assign {
            server: self.server.clone(),
            machine: MachineName::new(machine).unwrap(),
            session,
            after,
            fence: None::<FenceProof>,
            cause: Cause::Started,
            term: node.leading().expect("the node is the leader"),
        };
        match node.propose_internal(Command::Assign(assign).into()).await.unwrap().reply {
            Reply::Granted { grant, .. } => grant.token,
            other => panic!("{other:?}"),
        }
    }

    async fn report(&self, token: FencingToken, report: ServerReport) {
        let command = Command::ReportServer { server: self.server.clone(), token, report };
        let reply = self.cluster.nodes[0].propose(command.into()).await.unwrap().reply;
        assert_eq!(reply, Reply::Done);
    }

    async fn report_running(&self, token: FencingToken) {
        self.report(token, ServerReport::Status { status: ServerStatus::Running { pid: 7 }, restarts: 0 }).await;
    }

    async fn report_dead(&self, token: FencingToken) {
        let certificate = Certificate { token, boot_id: "b".into(), proven_at_boottime_ns: 1, exit: Exit::Signal(15) };
        self.report(token, ServerReport::Dead { certificate, failure: None }).await;
    }
}

fn texts(operation: &Value) -> Vec<&str> {
    operation["steps"].as_array().unwrap().iter().map(|step| step["text"].as_str().unwrap()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn move_is_tracked_until_the_first_passed_check() {
    let fixture = Fixture::new().await;
    let (first, second) = (fixture.cluster.machine("m1").await, fixture.cluster.machine("m2").await);
    let start = fixture.request("start").await;
    assert_eq!((&start["phase"], &start["sentence"]), (&"running".into(), &"waiting until pay runs".into()));
    let token = fixture.assign("m1", first, None).await;
    assert_eq!(fixture.phase(&start).await, "running");
    let began = Instant::now();
    fixture.report_running(token).await;
    let started = fixture.follow(&start).await;
    assert_eq!((&started["phase"], &started["sentence"]), (&"done".into(), &"pay runs".into()));
    assert!(started["out_of_service"].is_null(), "nothing was interrupted: {started}");

    // An idle cluster commits nothing, yet the default time passes.
    let running = async || fixture.cluster.get("/v1/operations?running=true").await.ok(200)["items"].clone();
    eventually("pay has stayed up", async || running().await == json!([])).await;
    assert!(began.elapsed() >= Duration::from_millis(2_900), "{:?}", began.elapsed());
    let again = fixture.request("start").await;
    assert_eq!(again["phase"], "done", "a no-op completes at once");
    assert_ne!(again["id"], start["id"]);

    let moving = fixture.request("move?to=m2").await;
    assert_eq!((&moving["verb"], &moving["to"], &moving["phase"]), (&"move".into(), &"m2".into(), &"running".into()));
    fixture.report(token, ServerReport::Status { status: ServerStatus::Stopping, restarts: 0 }).await;
    fixture.report_dead(token).await;
    let next = fixture.assign("m2", second, Some(token)).await;
    assert_eq!(fixture.phase(&moving).await, "running");
    fixture.report_running(next).await;
    let moved = fixture.follow(&moving).await;
    assert_eq!((&moved["phase"], &moved["sentence"]), (&"done".into(), &"pay runs on m2".into()));
    let steps = texts(&moved);
    let expected = [
        "pay is moving to m2",
        "pay on m1: stopping",
        "pay stopped on m1: signal 15",
        "pay assigned to m2",
        "pay on m2",
    ];
    assert!(
        steps.len() == expected.len() && steps.iter().zip(expected).all(|(step, expected)| step.starts_with(expected)),
        "{steps:?}"
    );
    assert!(moved["out_of_service"].is_string() && moved["ended"].is_string(), "{moved}");

    let stop = fixture.request("stop").await;
    assert_eq!(running().await[0]["id"], stop["id"], "no other operation is running");
    fixture.report_dead(next).await;
    assert_eq!(running().await, json!([]));
    let stopped = fixture.follow(&stop).await;
    assert_eq!((&stopped["phase"], &stopped["sentence"]), (&"done".into(), &"pay is stopped".into()));
    let all = fixture.cluster.get("/v1/operations").await.ok(200);
    let verbs: Vec<_> = all["items"].as_array().unwrap().iter().map(|item| item["verb"].as_str().unwrap()).collect();
    assert_eq!(verbs, ["start", "start", "move", "stop"]);
    let page = fixture.cluster.get("/v1/operations?limit=3").await.ok(200);
    let next = format!("/v1/operations?page={}", page["next_page"].as_str().unwrap());
    assert_eq!(fixture.cluster.get(&next).await.ok(200)["items"][0]["id"], stop["id"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_and_superseded_operations_are_reported() {
    let fixture = Fixture::new().await;
    let (first, _) = (fixture.cluster.machine("m1").await, fixture.cluster.machine("m2").await);
    let start = fixture.request("start").await;
    let stop = fixture.request("stop").await;
    assert_eq!(fixture.phase(&stop).await, "done", "it runs nowhere");
    let start = fixture.follow(&start).await;
    assert_eq!(start["phase"], "superseded");
    let by = format!("superseded by op/{}", stop["id"].as_str().unwrap());
    assert!(start["sentence"].as_str().unwrap().ends_with(&by), "{start}");

    let start = fixture.request("start").await;
    let token = fixture.assign("m1", first, None).await;
    fixture.report_running(token).await;
    let moving = fixture.request("move?to=m2").await;
    fixture.report_dead(token).await;
    // It cannot be started on the other one.
    let back = fixture.assign("m1", first, Some(token)).await;
    fixture.report_running(back).await;
    let moved = fixture.follow(&moving).await;
    assert_eq!(
        (&moved["phase"], &moved["sentence"]),
        (&"failed".into(), &"goal not reached (pay runs on m2): the server runs on m1 instead".into())
    );
    assert_eq!(fixture.phase(&start).await, "done", "later events do not change the outcome");

    for unknown in ["1", "0", "99999", "x", "18446744073709551615"] {
        fixture.cluster.get(&format!("/v1/operations/{unknown}")).await.problem(404, "LW0404");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn operation_is_not_done_unless_its_server_stays_up() {
    let fixture = Fixture::new().await;
    let (first, second) = (fixture.cluster.machine("m1").await, fixture.cluster.machine("m2").await);
    let token = fixture.assign("m1", first, None).await;
    fixture.report_running(token).await;
    let moving = fixture.request("move?to=m2").await;
    fixture.report_dead(token).await;
    let next = fixture.assign("m2", second, Some(token)).await;
    fixture.report_running(next).await;
    let settling = fixture.follow_steady(&moving, "1h").await;
    assert_eq!(settling["sentence"], "waiting until pay runs on m2 and pay has stayed up for 1h");

    let status = ServerStatus::Restarting { why: "exit 7".into() };
    fixture.report(next, ServerReport::Status { status, restarts: 0 }).await;
    let crashed = fixture.follow_steady(&moving, "1h").await;
    assert_eq!(crashed["waits"][0]["why"], "it must stay up for 1h, but failed on m2: exit 7");

    fixture.report_dead(next).await;
    fixture.report_running(fixture.assign("m1", first, Some(next)).await).await;
    let failed = fixture.follow_steady(&moving, "1h").await;
    assert_eq!(failed["phase"], "failed");
    assert!(failed["sentence"].as_str().unwrap().contains("runs on m1 instead, after it failed on m2"), "{failed}");
    assert!(texts(&failed).starts_with(&texts(&settling)), "{failed}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_retry_is_the_same_operation() {
    let fixture = Fixture::new().await;
    let once = || execute(fixture.cluster.request("POST", "/v1/servers/pay/stop").header("idempotency-key", "k"));
    let (first, second) = (once().await.ok(202), once().await.ok(202));
    assert_eq!(first["id"], second["id"]);
    assert_eq!(fixture.cluster.get("/v1/operations").await.ok(200)["items"].as_array().unwrap().len(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_drain_fails_if_a_server_does_not_survive_it() {
    let fixture = Fixture::new().await;
    let (node, server) = (&fixture.cluster.nodes[0], fixture.server.clone());
    let (m1, _) = (fixture.cluster.machine("m1").await, fixture.cluster.machine("m2").await);
    let token = fixture.assign("m1", m1, None).await;
    fixture.report_running(token).await;
    let drain = fixture.cluster.post("/v1/machines/m1/drain", json!({ "reason": "r" })).await.ok(202);
    fixture.cluster.machine("m3").await;
    let other = fixture.cluster.post("/v1/machines/m3/drain", json!({ "reason": "r" })).await.ok(202);
    let to = Destination { machine: "m2".parse().unwrap(), cause: Cause::Drained, back_to: None };
    let term = node.leading().expect("the node is the leader");
    node.propose_internal(Command::Relocate { server: server.clone(), token, to, term }.into()).await.unwrap();
    fixture.report_dead(token).await;
    assert_eq!(fixture.phase(&drain).await, "running");
    assert_eq!(fixture.phase(&other).await, "done");
    node.propose_internal(Command::GiveUp { server, why: "it crashes".into(), term }.into()).await.unwrap();
    assert_eq!(fixture.phase(&drain).await, "failed");
    assert_eq!(fixture.phase(&other).await, "done");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn missed_deadline_stays_a_failure_and_warns_until_the_machine_is_resumed() {
    let fixture = Fixture::new().await;
    let (cluster, node) = (&fixture.cluster, &fixture.cluster.nodes[0]);
    fixture.report_running(fixture.assign("m1", cluster.machine("m1").await, None).await).await;
    let begin = |deadline: &str| cluster.post("/v1/machines/m1/drain", json!({ "reason": "r", "deadline": deadline }));
    begin("0s").await.problem(422, "LW0101");
    let (first, second) = (begin("1h").await.ok(202), begin("1ms").await.ok(202));
    let (id, term) = (Revision(second["id"].as_str().unwrap().parse().unwrap()), node.leading().unwrap());
    let end = DrainCommand::End { machine: "m1".parse().unwrap(), id, obstacles: Some("server pay".into()), term };
    node.propose_internal(Command::from(end).into()).await.unwrap();
    let warns = async || cluster.get("/v1/cluster").await.text.contains("could not move every server");
    assert!(warns().await);
    cluster.post("/v1/machines/m1/resume", Value::Null).await.ok(200);
    assert!(!warns().await);
    for drain in [first, second] {
        let expected = "goal not reached (m1 runs no server): the deadline passed while waiting for server pay";
        assert_eq!(fixture.follow(&drain).await["sentence"], expected);
        assert_eq!(fixture.phase(&drain).await, "failed");
    }
}
