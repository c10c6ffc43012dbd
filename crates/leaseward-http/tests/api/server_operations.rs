//! Tests drain, pause, restart, confirm-dead, the cluster policy, predictions and server history.

use leaseward_state::command::{Assign, ServerReport};
use leaseward_state::propose::Propose;
use leaseward_state::server::{Cause, Certificate, Exit, FenceProof, HookStep, IdleCause, ServerStatus, StuckStep};
use leaseward_state::{Command, FencingToken, MachineName, Reply, ServerName, SessionId};
use leaseward_test_support::wait;
use serde_json::{Value, json};

use crate::harness::{Cluster, execute};

async fn assign(
    cluster: &Cluster,
    server: &str,
    at: (&str, SessionId),
    after: Option<u64>,
    fence: Option<FenceProof>,
) -> FencingToken {
    let node = &cluster.nodes[0];
    let assign = Assign {
        server: ServerName::new(server).unwrap(),
        machine: MachineName::new(at.0).unwrap(),
        session: at.1,
        after: after.map(FencingToken),
        cause: if fence.is_some() { Cause::MachineLost } else { Cause::Started },
        fence,
        term: node.leading().expect("the node is the leader"),
    };
    match node.propose_internal(Command::Assign(assign).into()).await.unwrap().reply {
        Reply::Granted { grant, .. } => grant.token,
        other => panic!("{other:?}"),
    }
}

async fn report(cluster: &Cluster, server: &str, token: FencingToken, report: ServerReport) {
    let server = ServerName::new(server).unwrap();
    let reply = cluster.nodes[0].propose(Command::ReportServer { server, token, report }.into()).await.unwrap().reply;
    assert_eq!(reply, Reply::Done);
}

async fn report_status(cluster: &Cluster, token: FencingToken, status: ServerStatus) {
    report(cluster, "pay", token, ServerReport::Status { status, restarts: 0 }).await;
}

/// `pay` runs on m1, and m2 is connected.
async fn running() -> (Cluster, SessionId, SessionId, FencingToken) {
    let cluster = Cluster::start(1).await;
    let (first, second) = (cluster.machine("m1").await, cluster.machine("m2").await);
    let spec = json!({ "command": ["/usr/bin/pay"], "candidates": ["m1", "m2"] });
    cluster.put("/v1/servers/pay", spec).await.ok(201);
    let token = assign(&cluster, "pay", ("m1", first), None, None).await;
    report_status(&cluster, token, ServerStatus::Running { pid: 7 }).await;
    (cluster, first, second, token)
}

fn texts<'a>(object: &'a Value, list: &str, key: &str) -> Vec<&'a str> {
    object[list].as_array().unwrap().iter().map(|item| item[key].as_str().unwrap()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn prediction_shows_what_would_move_and_how_long_it_would_take() {
    let (cluster, _, second, _) = running().await;
    // A move that would happen anyway, such as this failback to m1, is not part of any prediction.
    let back = json!({ "command": ["/usr/bin/back"], "candidates": ["m1", "m2"], "failback": "auto-after 1h" });
    cluster.put("/v1/servers/back", back).await.ok(201);
    let token = assign(&cluster, "back", ("m2", second), None, None).await;
    let running = ServerReport::Status { status: ServerStatus::Running { pid: 9 }, restarts: 0 };
    report(&cluster, "back", token, running).await;
    let down = cluster.get("/v1/whatif?down=m1").await.ok(200);
    assert_eq!(down["event"], "m1 down");
    assert_eq!(texts(&down, "servers", "to"), ["m2"]);
    let moved = &down["servers"][0];
    // The session of an hour with the drift of the clocks on both sides, and the grace of F2.
    assert_eq!((&moved["from"], &moved["wait"]), (&"m1".into(), &"3607300ms".into()));
    assert!(moved["start"].is_string(), "as long as it took the last time: {moved}");
    let both = cluster.get("/v1/whatif?down=m1,m2").await.ok(200);
    assert_eq!(both["servers"][1]["to"], Value::Null);
    assert!(both["servers"][1]["why_not"].as_str().unwrap().contains("m2: its agent is not connected"), "{both}");
    let other = cluster.get("/v1/whatif?down=m2").await.ok(200);
    assert_eq!(texts(&other, "servers", "server"), ["back"]);
    cluster.get("/v1/whatif?down=m9").await.problem(404, "LW0404");
    cluster.get("/v1/whatif").await.problem(422, "LW0101");

    let stop = execute(cluster.request("POST", "/v1/servers/pay/stop?dry_run=true")).await.ok(200);
    assert_eq!(stop["servers"][0]["sentence"], "pay stops on m1");
    let restart = execute(cluster.request("POST", "/v1/servers/pay/restart?dry_run=true")).await.ok(200);
    assert_eq!((&restart["servers"][0]["from"], &restart["servers"][0]["to"]), (&"m1".into(), &"m1".into()));
    // The server has never stopped, so the prediction assumes its whole grace period.
    assert_eq!(restart["servers"][0]["wait"], "30s");
    let drain = cluster.post("/v1/machines/m1/drain?dry_run=true", json!({ "reason": "r" })).await.ok(200);
    assert_eq!(texts(&drain, "servers", "to"), ["m2"]);
    execute(cluster.request("POST", "/v1/servers/pay/stop?dry_run=perhaps")).await.problem(422, "LW0101");
    assert_eq!(cluster.get("/v1/servers/pay").await.ok(200)["phase"], "running", "nothing was done");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failover_is_reported_phase_by_phase_against_its_bound() {
    let (cluster, first, second, token) = running().await;
    assert_eq!(cluster.get("/v1/servers/pay/history").await.ok(200)["items"], json!([]));
    let node = &cluster.nodes[0];
    let term = node.leading().expect("the node is the leader");
    let (server, machine) = (ServerName::new("pay").unwrap(), |name: &str| MachineName::new(name).unwrap());
    let suspect = |suspected| Command::Suspect { machine: machine("m1"), session: first, suspected, term };
    let prepare = Command::Prepare { server: server.clone(), token, machine: machine("m2"), term };
    let ready = Command::ReportPrepared { machine: machine("m2"), server, token, lacking: None };
    let close = Command::CloseSessions { sessions: vec![first], term };
    // A suspicion that is cleared is not part of the later incident.
    for command in [suspect(true), suspect(false), suspect(true), prepare, ready, close] {
        let reply = node.propose_internal(command.into()).await.unwrap().reply;
        assert!(!matches!(reply, Reply::Refused(_)), "{reply:?}");
    }
    let open = cluster.get("/v1/servers/pay/history").await.ok(200);
    assert_eq!(open["items"][0]["ended"], Value::Null);
    let next = assign(&cluster, "pay", ("m2", second), Some(token.0), Some(FenceProof::Grace(100))).await;
    report_status(&cluster, next, ServerStatus::Preparing { step: "mount".into() }).await;
    report_status(&cluster, next, ServerStatus::Starting { pid: 8 }).await;
    report_status(&cluster, next, ServerStatus::Running { pid: 8 }).await;
    let history = cluster.get("/v1/servers/pay/history").await.ok(200);
    let incident = &history["items"][0];
    assert_eq!(
        (&incident["cause"], &incident["from"], &incident["to"]),
        (&"machine_lost".into(), &"m1".into(), &"m2".into())
    );
    let phases = texts(incident, "phases", "name");
    assert_eq!(
        phases,
        ["last_renewal", "suspect", "prepared", "prepared", "expired", "fenced", "decided", "mount", "exec", "ready"]
    );
    assert_eq!(incident["bound"], "3607300ms");
    assert!(incident["sentence"].as_str().unwrap().contains("or longer if a leader change"), "{incident}");
    assert!(incident["took"].is_string() && incident["out_of_service"].is_string(), "{incident}");

    // A crash and its restart in place.
    report(&cluster, "pay", next, ServerReport::Crashed { restarts: 1, why: "exit 1".into() }).await;
    report_status(&cluster, next, ServerStatus::Running { pid: 9 }).await;
    let history = cluster.get("/v1/servers/pay/history").await.ok(200);
    assert_eq!(texts(&history, "items", "cause"), ["machine_lost", "crashed"]);
    // Stopped by an operator, it is not interrupted.
    execute(cluster.request("POST", "/v1/servers/pay/stop")).await.ok(202);
    let certificate = Certificate { token: next, boot_id: "b".into(), proven_at_boottime_ns: 1, exit: Exit::Code(0) };
    report(&cluster, "pay", next, ServerReport::Dead { certificate, failure: None }).await;
    let history = cluster.get("/v1/servers/pay/history").await.ok(200);
    assert_eq!(history["items"].as_array().unwrap().len(), 2);
    cluster.get("/v1/servers/nobody/history").await.problem(404, "LW0404");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn outage_without_a_quorum_has_an_unknown_length() {
    let (cluster, first, second, token) = running().await;
    let node = &cluster.nodes[0];
    let close =
        Command::CloseSessions { sessions: vec![first, second], term: node.leading().expect("the node is the leader") };
    assert_eq!(node.propose_internal(close.into()).await.unwrap().reply, Reply::Done);
    let back = cluster.machine("m2").await;
    let next = assign(&cluster, "pay", ("m2", back), Some(token.0), Some(FenceProof::Grace(100))).await;
    report_status(&cluster, next, ServerStatus::Running { pid: 8 }).await;
    let history = cluster.get("/v1/servers/pay/history").await.ok(200);
    let sentence = history["items"][0]["sentence"].as_str().unwrap();
    assert!(
        sentence.contains(" or longer: most machines were lost at once") && !sentence.contains("at most"),
        "{sentence}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn drain_completes_when_the_machine_is_empty() {
    let (cluster, _, second, token) = running().await;
    let drain = cluster.post("/v1/machines/m1/drain", json!({ "reason": "firmware", "for": "2h" })).await.ok(202);
    assert_eq!(
        (&drain["verb"], &drain["subject"], &drain["phase"]),
        (&"drain".into(), &"machine/m1".into(), &"running".into())
    );
    let machine = cluster.get("/v1/machines/m1").await.ok(200);
    assert_eq!((&machine["cordoned"], &machine["cordon"]["drains"]), (&"firmware".into(), &true.into()));
    assert!(machine["cordon"]["until"].is_string(), "{machine}");
    let id = drain["id"].as_str().unwrap();
    let follow = async || cluster.get(&format!("/v1/operations/{id}?stable_for=0s")).await.ok(200);

    let node = &cluster.nodes[0];
    let to = leaseward_state::server::Destination {
        machine: MachineName::new("m2").unwrap(),
        cause: Cause::Drained,
        back_to: None,
    };
    let relocate =
        Command::Relocate { server: ServerName::new("pay").unwrap(), token, to, term: node.leading().unwrap() };
    assert_eq!(node.propose_internal(relocate.into()).await.unwrap().reply, Reply::Done);
    let certificate = Certificate { token, boot_id: "b".into(), proven_at_boottime_ns: 1, exit: Exit::Code(0) };
    report(&cluster, "pay", token, ServerReport::Dead { certificate, failure: None }).await;
    assert_eq!(follow().await["phase"], "running", "it is not up elsewhere yet");
    let next = assign(&cluster, "pay", ("m2", second), Some(token.0), None).await;
    report_status(&cluster, next, ServerStatus::Running { pid: 8 }).await;
    let done = follow().await;
    assert_eq!((&done["phase"], &done["sentence"]), (&"done".into(), &"m1 runs no server".into()));
    assert!(
        texts(&done, "steps", "text").iter().any(|text| text.contains("because its machine is draining")),
        "{done}"
    );
    let mark = json!({ "reason": "odd", "quarantine": true, "for": "1s" });
    let marked = cluster.post("/v1/machines/m1/cordon", mark).await.ok(200);
    assert_eq!(marked["cordon"]["until"], machine["cordon"]["until"], "the drain ends no sooner");
    assert_eq!((&marked["cordon"]["quarantine"], &marked["cordon"]["drains"]), (&true.into(), &true.into()));
    execute(cluster.request("POST", "/v1/machines/m1/resume")).await.ok(200);
    assert_eq!(follow().await["phase"], "superseded");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn drain_reports_servers_that_cannot_move() {
    let (cluster, ..) = running().await;
    cluster.post("/v1/machines/m2/cordon", json!({ "reason": "new disk" })).await.ok(200);
    let reason = "m2: cordoned: new disk";
    let prediction = cluster.post("/v1/machines/m1/drain?dry_run=true", json!({ "reason": "r" })).await.ok(200);
    assert_eq!(prediction["sentence"], "no server would change; 1 could not move");
    assert_eq!(prediction["servers"][0]["sentence"], format!("pay stays on m1: {reason}"));

    let drain = cluster.post("/v1/machines/m1/drain", json!({ "reason": "r" })).await.ok(202);
    assert_eq!(drain["waits"], json!([{ "server": "pay", "why": reason }]));
    let explanation = cluster.get("/v1/explain/server/pay").await.ok(200);
    let because = explanation["because"].as_array().unwrap();
    assert!(because.contains(&format!("m1 is draining, but the server cannot move: {reason}").into()), "{explanation}");
    let again = cluster.get("/v1/whatif?down=m2").await.ok(200);
    assert_eq!(again["servers"], json!([]), "it stays either way");

    execute(cluster.request("POST", "/v1/machines/m2/resume")).await.ok(200);
    let id = drain["id"].as_str().unwrap();
    assert_eq!(cluster.get(&format!("/v1/operations/{id}")).await.ok(200)["waits"], json!([]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pauses_maintenance_and_policies_are_set_and_shown() {
    let (cluster, ..) = running().await;
    let paused = cluster.post("/v1/servers/pay/pause", json!({ "reason": "surgery", "for": "1h" })).await.ok(200);
    assert_eq!(paused["paused"]["reason"], "surgery");
    assert!(paused["paused"]["until"].is_string(), "{paused}");
    assert!(execute(cluster.request("POST", "/v1/servers/pay/resume")).await.ok(200)["paused"].is_null());

    let defaults = cluster.get("/v1/policy").await;
    assert_eq!(defaults.header("etag"), "\"v0\"");
    let mut policy = defaults.ok(200);
    assert_eq!((&policy["concurrent_starts"], &policy["brake"]), (&8.into(), &"3s".into()));
    policy["concurrent_starts"] = json!(2);
    let first = cluster.request("PUT", "/v1/policy").header("if-none-match", "*").json(&policy);
    assert_eq!(execute(first).await.ok(200)["version"], 1);
    let stale = cluster.request("PUT", "/v1/policy").header("if-match", "\"v7\"").json(&policy);
    execute(stale).await.problem(412, "LW0412");
    policy["brake_percent"] = json!(101);
    cluster.put("/v1/policy", policy).await.problem(422, "LW0101");

    let on = cluster.post("/v1/maintenance", json!({ "reason": "switches" })).await.ok(200);
    assert_eq!((&on["maintenance"]["reason"], &on["concurrent_starts"]), (&"switches".into(), &2.into()));
    assert_eq!(cluster.get("/v1/servers/pay").await.ok(200)["paused"]["reason"], "switches", "so is every server");
    assert!(cluster.delete("/v1/maintenance").await.ok(200)["maintenance"].is_null());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn confirm_dead_needs_the_name_of_a_lost_machine() {
    let (cluster, first, ..) = running().await;
    let confirmation = json!({ "confirm": "m1", "by": "ann@host" });
    cluster.post("/v1/machines/m1/confirm-dead", json!({ "confirm": "m2", "by": "ann" })).await.problem(422, "LW0101");
    cluster.post("/v1/machines/m1/confirm-dead", confirmation.clone()).await.problem(409, "LW0413");
    let node = &cluster.nodes[0];
    let term = node.leading().expect("the node is the leader");
    node.propose_internal(Command::CloseSessions { sessions: vec![first], term }.into()).await.unwrap();
    assert_eq!(cluster.get("/v1/servers/pay").await.ok(200)["phase"], "fencing");
    cluster.post("/v1/machines/m1/confirm-dead", confirmation).await.ok(200);
    assert_eq!(cluster.get("/v1/servers/pay").await.ok(200)["phase"], "fenced");
    let events = cluster.get("/v1/events?kinds=machine,server").await.ok(200);
    let texts = texts(&events, "items", "text");
    assert!(texts.contains(&"m1 confirmed dead by ann@host"), "{texts:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failback_moves_to_the_first_candidate() {
    let (cluster, ..) = running().await;
    let no_op = execute(cluster.request("POST", "/v1/servers/pay/failback")).await.ok(202);
    let no_op = cluster.get(&format!("/v1/operations/{}?stable_for=0s", no_op["id"].as_str().unwrap())).await.ok(200);
    assert_eq!((&no_op["phase"], &no_op["to"]), (&"done".into(), &"m1".into()), "the server is already on m1");
    let spec = json!({ "command": ["/usr/bin/pay"], "candidates": ["m2", "m1"] });
    cluster.put("/v1/servers/pay", spec).await.ok(200);
    let back = execute(cluster.request("POST", "/v1/servers/pay/failback")).await.ok(202);
    assert_eq!((&back["phase"], &back["to"]), (&"running".into(), &"m2".into()));
    cluster.put("/v1/servers/any", json!({ "command": ["/bin/true"] })).await.ok(201);
    execute(cluster.request("POST", "/v1/servers/any/failback")).await.problem(409, "LW0413");
    execute(cluster.request("POST", "/v1/servers/any/restart")).await.problem(409, "LW0413");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn abnormal_states_are_warnings() {
    let (cluster, _, _, token) = running().await;
    let warnings = async || cluster.get("/v1/cluster").await.ok(200)["warnings"].to_string();
    assert_eq!(warnings().await, "[]");
    cluster.post("/v1/maintenance", json!({ "reason": "switches" })).await.ok(200);
    assert!(warnings().await.contains("maintenance: nothing is moved or restarted: switches"));
    cluster.delete("/v1/maintenance").await.ok(200);
    let cordon = json!({ "reason": "flapping", "quarantine": true });
    cluster.post("/v1/machines/m2/cordon", cordon).await.ok(200);
    assert!(warnings().await.contains("machine m2 is quarantined: flapping"));
    report_status(&cluster, token, ServerStatus::Idle { pid: 0, cause: IdleCause::Suspended }).await;
    assert!(warnings().await.contains("server pay is suspended") && !warnings().await.contains("health"));
    assert_eq!(cluster.get("/v1/servers/pay").await.ok(200)["suspended"], true);
    cluster.get("/v1/health/server/pay").await.ok(503);
    report_status(
        &cluster,
        token,
        ServerStatus::Stuck { step: StuckStep::Hook(HookStep::Unmount), why: "/srv is busy".into() },
    )
    .await;
    report_status(&cluster, token, ServerStatus::Stopping).await;
    assert!(warnings().await.contains("server pay: exited; cleanup is stuck at unmount: /srv is busy"));
    assert_eq!(cluster.get("/v1/servers/pay").await.ok(200)["phase"], "stuck");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn request_that_interrupts_nothing_does_not_claim_the_next_failover() {
    for request in ["move?to=m1", "failback", "start", "move?to=m2"] {
        let (cluster, first, second, token) = running().await;
        let operation = execute(cluster.request("POST", &format!("/v1/servers/pay/{request}"))).await.ok(202);
        let pending = cluster.get("/v1/servers/pay/history").await.ok(200);
        assert_eq!(texts(&pending, "items", "cause").len(), usize::from(request == "move?to=m2"), "{request}");
        let close = Command::CloseSessions { sessions: vec![first], term: cluster.nodes[0].leading().unwrap() };
        cluster.nodes[0].propose_internal(close.into()).await.unwrap();
        let next = assign(&cluster, "pay", ("m2", second), Some(token.0), Some(FenceProof::Grace(100))).await;
        report_status(&cluster, next, ServerStatus::Running { pid: 8 }).await;
        let history = cluster.get("/v1/servers/pay/history").await.ok(200);
        assert_eq!(texts(&history, "items", "cause"), ["machine_lost"], "{request}");
        let later =
            cluster.get(&format!("/v1/operations/{}?stable_for=0s", operation["id"].as_str().unwrap())).await.ok(200);
        assert_eq!(later["phase"], "done", "{request}");
        assert!(operation["phase"] != "done" || later == operation, "{later}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn status_explain_and_history_begin_with_the_same_obstacle() {
    let (cluster, session, _, token) = running().await;
    cluster.post("/v1/machines/m2/cordon", json!({ "reason": "new disk" })).await.ok(200);
    let (node, term) = (&cluster.nodes[0], cluster.nodes[0].leading().unwrap());
    let (machine, server) = ("m1".parse().unwrap(), "pay".parse().unwrap());
    for (command, obstacle) in [
        (Command::Suspect { machine, session, suspected: true, term }, "m1 is unreachable"),
        (Command::CloseSessions { sessions: vec![session], term }, "dead"),
        (Command::ProveDead { server, token, proof: FenceProof::Grace(100), term }, "m2: cordoned: new disk"),
    ] {
        node.propose_internal(command.into()).await.unwrap();
        for path in ["/v1/cluster", "/v1/explain/server/pay"] {
            let sentence = cluster.get(path).await.ok(200)["sentence"].to_string();
            assert!(sentence.contains(obstacle), "{sentence}");
        }
    }
    let history = cluster.get("/v1/servers/pay/history").await.ok(200);
    assert!(texts(&history, "items", "sentence")[0].ends_with("m2: cordoned: new disk"), "{history}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn machine_with_a_server_is_removed_or_revoked_only_by_force() {
    let cluster = Cluster::start(2).await;
    for name in ["n2", "m1"] {
        let session = cluster.machine(name).await;
        cluster.put(&format!("/v1/servers/on-{name}"), json!({ "command": ["/usr/bin/pay"] })).await.ok(201);
        assign(&cluster, &format!("on-{name}"), (name, session), None, None).await;
    }
    let node = format!("/v1/nodes/{}", cluster.nodes[1].node());
    for refused in [
        cluster.delete(&node).await,
        cluster.post(&format!("{node}/replace"), json!({ "with": 99 })).await,
        cluster.post("/v1/tls/revoke", json!({ "name": "m1" })).await,
    ] {
        assert!(refused.problem(409, "LW0413")["detail"].to_string().contains("it runs server/on-"));
    }
    // The node forwards the change to the leader, which must not check again.
    execute(cluster.request_at(1, "DELETE", &format!("{node}?force=true"))).await.ok(204);
}

mod timed {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn without_a_quorum_no_server_counts_as_healthy_for_longer_than_it_may_run() {
        let cluster = Cluster::start(3).await;
        let leader = cluster.leader().await;
        let session = cluster.machine_with_ttl("m1", 8_000).await;
        cluster.put("/v1/servers/pay", json!({ "command": ["/usr/bin/pay"] })).await.ok(201);
        let assign = Assign {
            server: ServerName::new("pay").unwrap(),
            machine: MachineName::new("m1").unwrap(),
            session,
            after: None,
            cause: Cause::Started,
            fence: None,
            term: cluster.nodes[leader].leading().expect("the node is the leader"),
        };
        let Reply::Granted { grant, .. } =
            cluster.nodes[leader].propose_internal(Command::Assign(assign).into()).await.unwrap().reply
        else {
            panic!("it is not placed")
        };
        let running = ServerReport::Status { status: ServerStatus::Running { pid: 7 }, restarts: 0 };
        let server = ServerName::new("pay").unwrap();
        let report = Command::ReportServer { server, token: grant.token, report: running };
        cluster.nodes[leader].propose_internal(report.into()).await.unwrap();
        let witness = (leader + 1) % 3;
        let health = async || execute(cluster.request_at(witness, "GET", "/v1/health/server/pay")).await;
        wait::eventually("the witness knows that it runs", async || health().await.status == 200).await;
        cluster.nodes[leader].stop().await;
        cluster.nodes[(leader + 2) % 3].stop().await;
        wait::eventually("the health check fails", async || health().await.status == 503).await;
        health().await.problem(503, "LW0505");
        let status = execute(cluster.request_at(witness, "GET", "/v1/cluster")).await.ok(200);
        assert!(status["warnings"][0].as_str().unwrap().contains("as of the last contact with a leader"), "{status}");
    }
}
