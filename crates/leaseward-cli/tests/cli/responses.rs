//! Tests how commands handle errors, slow responses and malicious responses from the cluster.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::Stdio;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::channel;
use std::time::Duration;

use leaseward_test_support::wait::block_until;
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::fake::{Fake, Response, WAIT_MAX, lease, ok, refusal, set, stderr, version};

/// Returns the path without its query.
fn strip_query(path: &str) -> &str {
    path.split('?').next().unwrap_or_default()
}

/// Creates a token file against a cluster with this response. Returns the error output if the file was kept.
fn stderr_if_file_kept(response: Response) -> Option<String> {
    let fake = Fake::start(move |_, _| response.clone());
    let output = fake.run(&["token", "create", "ops", "--role", "admin", "--to", "ops.token"]);
    assert!(!output.status.success());
    let file = std::fs::read_to_string(fake.home.path().join("ops.token"));
    file.ok().map(|secret| {
        assert!(secret.starts_with("lw"), "{secret}");
        stderr(&output)
    })
}

#[test]
fn token_file_is_kept_if_the_outcome_is_unknown() {
    let responses = [
        (200, b"it is done".to_vec()),
        (502, b"a proxy speaks".to_vec()),
        refusal(500, "LW0600", "its disk is full"),
        refusal(504, "LW0502", "the leader changed"),
    ];
    for response in responses {
        let error_text = stderr_if_file_kept(response).expect("the file is there");
        assert!(error_text.contains("ops.token") && error_text.contains("may be valid"), "{error_text}");
    }
    for refused in
        [refusal(403, "LW0403", "no"), refusal(409, "LW0409", "it is there"), refusal(503, "LW0503", "too much")]
    {
        assert_eq!(stderr_if_file_kept(refused), None);
    }
}

#[test]
fn delayed_lease_is_neither_held_nor_free() {
    let fake_with_state = |state: &'static str| {
        Fake::start(move |_, path| match strip_query(path) {
            "/v1/cluster" => ok(&json!({ "revision": "7" })),
            "/v1/events" => ok(&json!({ "revision": "7", "compacted": "0", "items": [] })),
            "/v1/leases/x" if !state.is_empty() => ok(&lease("x", state)),
            _ => refusal(404, "LW0404", "it does not exist"),
        })
    };
    for (state, condition, code) in [
        ("delayed", "lease/x=held", 7),
        ("delayed", "lease/x=free", 7),
        ("held", "lease/x=held", 0),
        ("held", "lease/x=free", 7),
        ("", "lease/x=free", 0),
        ("", "lease/x=held", 7),
    ] {
        let time_limit = if code == 0 { "60s" } else { "500ms" };
        let output = fake_with_state(state).run(&["wait", condition, "--timeout", time_limit]);
        assert_eq!(output.status.code(), Some(code), "{state}, {condition}: {}", stderr(&output));
    }
}

#[test]
fn lease_wait_outlasts_the_request_timeout() {
    let (release, released) = channel();
    let released = Mutex::new(released);
    let fake = Fake::start(move |_, _| {
        released.lock().expect("no panic").recv_timeout(WAIT_MAX).ok();
        ok(&lease("x", "held"))
    });
    let mut waiter = fake.command(&["lease", "acquire", "x", "--wait", "5m", "--timeout", "500ms"]);
    let waiter = waiter.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().expect("it starts");
    block_until("the waiter has sent its request", || !fake.requests().is_empty());

    // This request starts later and has the same timeout, so the waiter's has passed when it fails.
    let impatient = fake.run(&["lease", "acquire", "x", "--timeout", "500ms"]);
    release.send(()).expect("the fake runs");
    drop(release);

    assert_eq!(impatient.status.code(), Some(7), "{}", stderr(&impatient));
    let output = waiter.wait_with_output().expect("it ends");
    assert!(output.status.success(), "{}", stderr(&output));
}

/// Runs a command that waits for its outcome.
fn run_and_wait(fake: &Fake, arguments: &[&str]) -> std::process::Output {
    fake.command(arguments).env_remove("LEASEWARD_NO_WAIT").output().expect("it starts")
}

/// A server that runs as process `pid`, of a specification with this command.
fn server(command: &str, pid: u32) -> Value {
    json!({ "name": "pay", "version": 2, "wanted": "running", "phase": "running", "token": "7", "status": "", "pid": pid,
            "restarts": 0, "failures": [], "spec": { "command": [command] }, "created": "1", "modified": "9" })
}

#[test]
fn apply_waits_for_the_new_process() {
    let poll_count = AtomicUsize::new(0);
    let fake = Fake::start(move |method, path| match (method, strip_query(path)) {
        ("PUT", "/v1/servers/pay") => ok(&server("new", 41)),
        // The previous process keeps running for a while.
        (_, "/v1/servers/pay") => match poll_count.fetch_add(1, Ordering::Relaxed) {
            0 => ok(&server("old", 41)),
            polls => ok(&server("new", if polls < 4 { 41 } else { 42 })),
        },
        (_, "/v1/cluster") => ok(&json!({ "revision": "7" })),
        _ => ok(&json!({ "revision": "7", "compacted": "0", "items": [] })),
    });
    std::fs::write(fake.home.path().join("pay.toml"), "command = [\"new\"]\n").expect("written");
    let output = run_and_wait(&fake, &["server", "apply", "-f", "pay.toml", "--timeout", "60s"]);
    assert!(output.status.success(), "{}", stderr(&output));
    let polls =
        fake.requests().iter().filter(|request| request.contains("GET") && request.contains("/v1/servers/pay")).count();
    assert_eq!(polls, 5, "{:?}", fake.requests());
}

/// A cluster that accepts every change and never completes one.
fn stalled() -> Fake {
    Fake::start(|method, path| match (method, strip_query(path)) {
        (_, "/v1/operations/57" | "/v1/servers/pay/restart") => {
            ok(&json!({ "id": "57", "verb": "restart", "subject": "server/pay", "phase": "running", "sentence": "",
                "steps": [], "asked": "2026-01-01T00:00:00Z" }))
        }
        (_, "/v1/servers/pay") => ok(&server("old", 41)),
        ("PUT", "/v1/leases/x") => refusal(409, "LW0202", "x is held by ops"),
        (_, "/v1/leases/x") => ok(&lease("x", "held")),
        (_, "/v1/configs/app") => ok(&set("app", 4)),
        (_, "/v1/configs/app/changes") => ok(&version("app", 4)),
        (_, "/v1/configs/app/members") => {
            let member = json!({ "machine": "m1", "connected": true, "applied": 3, "phase": "behind", "at": null });
            ok(&json!({ "revision": "7", "version": 4, "items": [member], "next_page": null }))
        }
        (_, "/v1/nodes") => {
            let node = |id: u64| {
                json!({ "id": id, "name": format!("n{id}"), "role": "voter", "witness": false, "up": true,
                    "peer_address": "", "api_address": "" })
            };
            ok(&json!({ "revision": "7", "items": [node(1), node(2)] }))
        }
        _ => {
            // Keeps the event long poll from spinning.
            std::thread::sleep(Duration::from_millis(20));
            ok(&json!({ "revision": "7", "compacted": "0", "items": [] }))
        }
    })
}

#[test]
fn timeout_is_not_reported_as_success() {
    let cases = [
        ("wait op/57", 7, "LW0504: timed out after 5s waiting for operation 57; it was still running"),
        ("server restart pay", 7, "LW0504: timed out after 5s waiting for operation 57; it was still running"),
        ("wait lease/x=free", 7, "LW0504: timed out after 5s waiting for lease/x=free"),
        ("wait config/app=synced", 7, "LW0504: timed out after 5s waiting for config/app=synced"),
        ("server apply -f pay.toml", 7, "LW0504: timed out after 5s waiting for server pay to start"),
        ("config put app a --text x", 7, "LW0504: timed out after 5s waiting for members to apply app v4"),
        ("lease acquire x --wait 1s", 5, "LW0202: timed out waiting for lease x: x is held by ops"),
        ("lease acquire x", 5, "LW0202: x is held by ops"),
        ("node replace n1 --with n2", 7, "LW0504: timed out after 5s waiting for n2 to replace n1"),
    ];
    std::thread::scope(|scope| {
        for (line, code, expected) in cases {
            scope.spawn(move || {
                let fake = stalled();
                std::fs::write(fake.home.path().join("pay.toml"), "command = [\"new\"]\n").expect("written");
                let arguments: Vec<_> = line.split(' ').chain(["--yes", "--timeout=5s"]).collect();
                let output = run_and_wait(&fake, &arguments);
                let text = stderr(&output);
                assert_eq!(output.status.code(), Some(code), "{line}: {text}");
                assert!(text.contains(expected), "{line}: {text}");
                // A second restart would not help.
                assert!(line != "server restart pay" || text.contains("leaseward wait op/57"), "{text}");
            });
        }
    });
}

/// Pulls a version for which the node lists these paths.
fn pull(entries: Value) -> (Fake, std::process::Output) {
    let fake = Fake::start(move |_, path| match strip_query(path) {
        "/v1/configs/app" => ok(&set("app", 1)),
        "/v1/configs/app/versions/1" => ok(&json!({ "version": version("app", 1), "entries": entries })),
        _ => (200, b"evil".to_vec()),
    });
    std::fs::create_dir(fake.home.path().join("elsewhere")).expect("a directory");
    let output = fake.run(&["config", "pull", "app", "--to", "here/pulled"]);
    (fake, output)
}

fn is_empty(dir: &Path) -> bool {
    std::fs::read_dir(dir).map_or(true, |mut there| there.next().is_none())
}

#[test]
fn malicious_listing_writes_nothing_outside_the_destination() {
    let file = |path: &str, mode: &str| {
        let digest = leaseward_sync::digest_of(b"evil").to_string();
        json!({ "path": path, "kind": "file", "mode": mode, "size": 4, "digest": digest })
    };
    let link = |path: &str, target: &str| json!({ "path": path, "kind": "symlink", "target": target });
    let dir = |path: &str| json!({ "path": path, "kind": "directory", "mode": "755" });
    for malicious in [
        json!([link("d", "../../elsewhere"), file("d/x", "644")]),
        json!([dir("a"), link("a/d", "../../../elsewhere"), file("a/d/x", "644")]),
        json!([dir("../../elsewhere/x")]),
        json!([link("../../elsewhere/x", "y")]),
        json!([file("d/../../../elsewhere/x", "644")]),
        json!([link("d", "/etc")]),
        json!([file("x", "4755")]),
    ] {
        let (fake, output) = pull(malicious.clone());
        let error_text = stderr(&output);
        assert!(!output.status.success() && error_text.contains("error LW0804"), "{malicious}: {error_text}");
        assert!(is_empty(&fake.home.path().join("elsewhere")), "{malicious}");
        assert!(is_empty(&fake.home.path().join("here")), "{malicious}");
    }
    let (fake, output) = pull(json!([dir("a"), link("a/l", "x"), file("a/x", "640")]));
    assert!(output.status.success(), "{}", stderr(&output));
    assert_eq!(std::fs::read(fake.home.path().join("here/pulled/a/l")).expect("it is there"), b"evil");
}

#[test]
fn wait_survives_a_loss_of_quorum() {
    let request_count = AtomicUsize::new(0);
    let fake = Fake::start(move |_, path| match (strip_query(path), request_count.fetch_add(1, Ordering::Relaxed)) {
        (_, 0) => refusal(503, "LW0501", "nobody leads"),
        ("/v1/leases/x", 1..4) => refusal(504, "LW0502", "the leader changed"),
        ("/v1/cluster", _) => ok(&json!({ "revision": "7" })),
        _ => ok(&lease("x", "held")),
    });
    let output = fake.run(&["wait", "lease/x=held", "--timeout", "60s"]);
    assert!(output.status.success(), "{}", stderr(&output));
    let never = Fake::start(|_, _| refusal(503, "LW0501", "nobody leads"));
    let output = never.run_with_timeout(&["wait", "lease/x=held", "--timeout", "5s"]);
    let error_text = stderr(&output);
    assert!(
        output.status.code() == Some(7) && error_text.contains("LW0504") && error_text.contains("nobody leads"),
        "{error_text}"
    );
    let (respond, may_respond) = channel::<()>();
    let may_respond = Mutex::new(may_respond);
    let slow = Fake::start(move |_, path| {
        if strip_query(path) == "/v1/leases/x" {
            may_respond.lock().expect("no panic").recv_timeout(WAIT_MAX).ok();
        }
        ok(&json!({ "revision": "7", "compacted": "0", "items": [] }))
    });
    let output = slow.run_with_timeout(&["wait", "lease/x=held", "--timeout", "500ms"]);
    drop(respond);
    assert_eq!(output.status.code(), Some(7), "{}", stderr(&output));
}

/// Runs a command through a brief loss of quorum, until it has printed `until` twice. Returns its standard error.
fn run_through_quorum_loss(arguments: &[&str], until: &str) -> String {
    let request_count = AtomicUsize::new(0);
    let fake = Fake::start(move |_, path| {
        let quorum = !(1..9).contains(&request_count.fetch_add(1, Ordering::Relaxed));
        let event = json!({ "revision": "8", "part": 0, "at": "2026-01-01T00:00:00Z", "kind": "lease", "subject": "x",
                            "text": "x is free", "data": {} });
        match strip_query(path) {
            _ if !quorum => refusal(503, "LW0501", "nobody leads"),
            "/v1/cluster" => ok(&json!({ "revision": "7" })),
            "/v1/events" => {
                std::thread::sleep(Duration::from_millis(50));
                ok(&json!({ "revision": "8", "compacted": "0", "items": [event] }))
            }
            "/v1/leases" => ok(&json!({ "revision": "7", "items": [lease("x", "held")] })),
            _ => refusal(404, "LW0404", "it does not exist"),
        }
    });
    let mut child = fake.command(arguments).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("it starts");
    let lines = BufReader::new(child.stdout.take().expect("it is piped")).lines();
    let (sender, receiver) = channel();
    let began = Instant::now();
    std::thread::spawn(move || lines.map_while(Result::ok).try_for_each(|line| sender.send(line)));
    let mut seen = 0;
    while seen < 2 && began.elapsed() < WAIT_MAX {
        let Ok(line) = receiver.recv_timeout(WAIT_MAX) else { break };
        seen += usize::from(line.contains(until));
    }
    child.kill().ok();
    let error_text = stderr(&child.wait_with_output().expect("the process exits"));
    assert_eq!(seen, 2, "{error_text}");
    error_text
}

#[test]
fn watch_survives_a_loss_of_quorum_and_warns_once() {
    let events = run_through_quorum_loss(&["events", "-f", "--timeout=2s"], "x is free");
    let leases = run_through_quorum_loss(&["lease", "ls", "-w"], "x ");
    for error_text in [events, leases] {
        assert_eq!(error_text.matches("error LW0501").count(), 1, "{error_text}");
    }
}

#[test]
fn token_is_not_sent_to_a_server_that_is_not_leaseward() {
    let fake = Fake::start(|_, _| ok(&json!({ "items": [] })));
    std::fs::write(fake.home.path().join("token"), "lwt1.secret.name").expect("written");
    let output = fake.run(&["lease", "ls", "--timeout=1s", "--token-file=token"]);
    assert!(!output.status.success(), "{}", stderr(&output));
    let is_probe = |request: &String| ["GET /livez", "GET /v1/"].contains(&request.as_str());
    assert!(!fake.requests().is_empty() && fake.requests().iter().all(is_probe), "{:?}", fake.requests());
}

/// A node of 0.1.2, which serves no outcome. Each action on it has gone wrong.
fn previous_release() -> Fake {
    Fake::start(|_, path| match strip_query(path) {
        _ if ["stable_for=", "version=", "run="].iter().any(|key| path.contains(key)) => {
            refusal(422, "LW0103", "unknown key")
        }
        "/v1/operations/57" | "/v1/servers/pay/move" => {
            ok(&json!({ "id": "57", "verb": "move", "subject": "server/pay", "to": "m2", "phase": "done",
                "sentence": "pay runs on m2", "steps": [], "asked": "2026-01-01T00:00:00Z" }))
        }
        "/v1/servers" => ok(&json!({ "revision": "7", "items": [server("old", 41)] })),
        "/v1/servers/pay" => {
            let mut elsewhere = server("old", 41);
            elsewhere["machine"] = json!("m3");
            ok(&elsewhere)
        }
        "/v1/configs/app" => ok(&set("app", 4)),
        "/v1/configs/app/rollback" => ok(&version("app", 4)),
        "/v1/configs/app/members" => {
            let member = json!({ "machine": "m1", "connected": true, "applied": 3, "phase": "rejected", "version": 4 });
            ok(&json!({ "revision": "7", "version": 4, "items": [member] }))
        }
        "/v1/timers/job" => ok(&json!({ "name": "job", "version": 1, "spec": { "every": "1h" }, "state": "scheduled",
            "paused": false, "workers": 1, "next_runs": [] })),
        "/v1/timers/job/run" => ok(&json!({ "run_id": "job@manual-7" })),
        "/v1/timers/job/history" => {
            ok(&json!({ "items": [{ "run_id": "job@manual-7", "result": "failed", "retried": false }] }))
        }
        _ => ok(&json!({ "revision": "7", "compacted": "0", "items": [] })),
    })
}

#[test]
fn node_of_the_previous_release_causes_no_false_success() {
    for (line, expected) in [
        ("server move pay --to m2 --stable-for 10ms", "LW0301: pay runs on m3 instead of m2"),
        ("config rollback app --to 1", "LW0817: app v4 is published, but 1 member rejected it"),
        ("timer run job", "job@manual-7 failed"),
    ] {
        let arguments: Vec<_> = line.split(' ').chain(["--yes", "--timeout=60s"]).collect();
        let output = run_and_wait(&previous_release(), &arguments);
        assert!(output.status.code() == Some(1) && stderr(&output).contains(expected), "{line}: {}", stderr(&output));
    }
}
