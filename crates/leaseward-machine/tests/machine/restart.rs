//! Tests the supervisor's response to crashes, hangs and expired deadlines.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on fails")]

use std::assert_matches;
use std::time::Duration;

use leaseward_machine::supervisor::Phase;
use leaseward_machine::{BootInstant, Error, StartOrder, StopMode, Supervisor, SupervisorEvent, SupervisorEventKind};
use leaseward_state::server::{Exit, HealthCheck, Probe, ServerSpec};
use leaseward_state::token::FencingToken;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::mpsc::Receiver;
use tokio::sync::watch::Sender;

use crate::support::node::{TOKEN, event_summaries, log_line, next, order, server_name, shell, spec, supervise};
use crate::support::{Fixture, WAIT_MAX, is_alive, wait_for};

#[tokio::test]
async fn crashing_server_restarts_until_its_budget_is_exhausted() {
    let fixture = Fixture::new(None);
    let (supervisor, _, mut events) = supervise(&fixture).await;
    supervisor.start(order(shell("exit 3"))).await.unwrap();
    assert_eq!(
        event_summaries(&mut events, "gave up").await,
        [
            "0: started",
            "0: ready",
            "0: exit 3, again in 0",
            "1: started",
            "1: ready",
            "1: exit 3, again in 20",
            "2: started",
            "2: ready",
            "2: exit 3",
            "2: gave up",
        ]
    );
    // If the program cannot be executed, the caller that ordered the start gets the error.
    let start = supervisor.start(StartOrder { token: FencingToken(8), ..order(spec(&["/no/such/program"])) }).await;
    assert_matches!(&start, Err(Error::Launch { why, .. }) if why.contains("/no/such/program"));
    let mut foreign = shell("exec sleep 60");
    foreign.user = Some("no-such-user".to_owned());
    let start = supervisor.start(StartOrder { token: FencingToken(9), ..order(foreign) }).await;
    assert_matches!(&start, Err(Error::Launch { why, .. }) if why.contains("no-such-user"));
}

/// Stands in for a server's port, and gives the health check the responses that the test chooses.
async fn health_endpoint() -> (Sender<&'static str>, HealthCheck) {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let (set, status) = tokio::sync::watch::channel("503 Busy");
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let mut request = [0; 1024];
            let _ = stream.read(&mut request).await;
            let response = format!("HTTP/1.1 {}\r\nContent-Length: 0\r\n\r\n", *status.borrow());
            let _ = stream.write_all(response.as_bytes()).await;
        }
    });
    let probe = Probe::Http(format!("http://{address}/health"));
    (set, HealthCheck { probe, interval_ms: 10, timeout_ms: 20_000, misses: 3 })
}

/// Starts a server, and returns once it has passed its health check.
async fn start_healthy(
    fixture: &Fixture,
    script: &str,
) -> (Supervisor, Receiver<SupervisorEvent>, Sender<&'static str>) {
    let (supervisor, _, mut events) = supervise(fixture).await;
    let (set, check) = health_endpoint().await;
    set.send_replace("200 OK");
    supervisor.start(order(ServerSpec { check: Some(check), ..shell(script) })).await.unwrap();
    event_summaries(&mut events, "ready").await;
    (supervisor, events, set)
}

#[tokio::test]
async fn paused_server_that_hangs_keeps_running_and_is_still_checked() {
    let fixture = Fixture::new(None);
    let (supervisor, mut events, set) = start_healthy(&fixture, "exec sleep 60").await;
    supervisor.hold([server_name()].into()).await.unwrap();
    for _ in 0..2 {
        set.send_replace("503 Busy");
        // The server is reported unhealthy, then hung, and no further event follows.
        event_summaries(&mut events, "unhealthy").await;
        event_summaries(&mut events, "unhealthy").await;
        set.send_replace("200 OK");
        assert_eq!(event_summaries(&mut events, "ready").await, ["0: ready"]);
    }
    set.send_replace("503 Busy");
    event_summaries(&mut events, "unhealthy").await;
    event_summaries(&mut events, "unhealthy").await;
    supervisor.hold([].into()).await.unwrap();
    assert_eq!(
        event_summaries(&mut events, "started").await,
        ["0: unhealthy", "0: signal 15, again in 0", "1: started"]
    );
    supervisor.stop(&server_name(), TOKEN, StopMode::Force).await.unwrap();
}

#[tokio::test]
async fn stopping_server_need_not_pass_its_check_and_gets_its_grace_period() {
    let fixture = Fixture::new(None);
    let script = "trap 'sleep 0.5; exit 5' TERM; echo it listens; while :; do sleep 0.01; done";
    let (supervisor, _events, set) = start_healthy(&fixture, script).await;
    log_line(&supervisor, "it listens").await;
    let (server, stop) = (server_name(), StopMode::Graceful { grace: WAIT_MAX });
    let closes = async { set.send_replace("503 Busy") };
    let (certificate, _) = tokio::join!(supervisor.stop(&server, TOKEN, stop), closes);
    assert_eq!(certificate.unwrap().exit, Exit::Code(5));
}

#[tokio::test]
async fn hung_server_is_killed_and_restarted_in_place() {
    let fixture = Fixture::new(None);
    let (supervisor, _, mut events) = supervise(&fixture).await;
    let (set, check) = health_endpoint().await;
    let mut spec = shell("exec sleep 60");
    spec.check = Some(check);
    supervisor.start(order(spec)).await.unwrap();
    assert_eq!(event_summaries(&mut events, "started").await, ["0: started"]);
    assert_eq!(supervisor.status().await.unwrap()[0].phase, Phase::Starting);
    set.send_replace("200 OK");
    assert_eq!(event_summaries(&mut events, "ready").await, ["0: ready"]);
    assert_eq!(supervisor.status().await.unwrap()[0].last_check, Some(Ok(())));
    set.send_replace("503 Busy");
    // The server is reported unhealthy, then hung, and is restarted.
    let expected = ["0: unhealthy", "0: unhealthy", "0: signal 15, again in 0", "1: started"];
    assert_eq!(event_summaries(&mut events, "started").await, expected);
    set.send_replace("302 Found");
    assert_eq!(event_summaries(&mut events, "ready").await, ["1: ready"]);
    supervisor.stop(&server_name(), TOKEN, StopMode::Force).await.unwrap();
}

#[tokio::test]
async fn tcp_and_hanging_command_checks_are_evaluated() {
    let fixture = Fixture::new(None);
    let (supervisor, _, mut events) = supervise(&fixture).await;
    let listener = std::net::TcpListener::bind(leaseward_test_support::ports::free_address()).unwrap();
    let mut tcp = shell("exec sleep 60");
    let probe = Probe::Tcp(listener.local_addr().unwrap().to_string());
    tcp.check = Some(HealthCheck { probe, interval_ms: 10, timeout_ms: 20_000, misses: 1 });
    supervisor.start(order(tcp)).await.unwrap();
    assert_eq!(event_summaries(&mut events, "ready").await, ["0: started", "0: ready"]);
    drop(listener);
    let expected = ["0: unhealthy", "0: signal 15, again in 0", "1: started"];
    assert_eq!(event_summaries(&mut events, "started").await, expected);
    supervisor.stop(&server_name(), TOKEN, StopMode::Force).await.unwrap();
    event_summaries(&mut events, "signal 9").await;

    // Under the same token the attempts go on. A check that hangs is killed with what it started.
    let mark = fixture.path().join("check-pid");
    let script = format!("sleep 77 & echo $! > {}; wait", mark.display());
    let mut hanging = shell("exec sleep 60");
    hanging.start_timeout_ms = 1;
    hanging.restart.in_place = 0;
    let probe = Probe::Command { command: ["sh", "-c", &script].map(str::to_owned).to_vec(), context: None };
    hanging.check = Some(HealthCheck { probe, interval_ms: 10, timeout_ms: 3_000, misses: 1 });
    let started = supervisor.start(order(hanging)).await.unwrap();
    assert!(started.attempt >= 1);
    let summaries = event_summaries(&mut events, "gave up").await;
    assert!(summaries.iter().any(|word| word.ends_with("unhealthy")), "{summaries:?}");
    let pid: u32 = std::fs::read_to_string(&mark).unwrap().trim().parse().unwrap();
    wait_for("the check's child to die", WAIT_MAX, || (!is_alive(pid)).then_some(()));
}

#[tokio::test]
async fn unextended_server_ends_at_its_deadline() {
    let fixture = Fixture::new(None);
    let (supervisor, _, mut events) = supervise(&fixture).await;
    let deadline = BootInstant::now() + Duration::from_secs(2);
    supervisor.start(StartOrder { deadline, ..order(shell("exec sleep 60")) }).await.unwrap();
    event_summaries(&mut events, "ready").await;
    let (_, SupervisorEventKind::Exited { certificate, restarts_in: None, .. }) = next(&mut events).await else {
        panic!()
    };
    let delay = BootInstant(certificate.proven_at_boottime_ns).saturating_since(deadline);
    assert!(delay > Duration::ZERO && delay < Duration::from_secs(2), "{delay:?}");
    assert_eq!(next(&mut events).await.1, SupervisorEventKind::DeadlinePassed { certificate });
}
