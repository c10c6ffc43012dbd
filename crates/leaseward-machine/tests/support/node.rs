//! An in-process supervisor for tests, and short summaries of its events.

use std::time::Duration;

use leaseward_machine::{
    Adopted, BootInstant, Error, StartOrder, Supervisor, SupervisorConfig, SupervisorEvent, SupervisorEventKind,
};
use leaseward_state::name::{MachineName, ServerName};
use leaseward_state::server::{FenceLevel, RestartPolicy, ServerSpec};
use leaseward_state::token::FencingToken;
use leaseward_test_support::wait::Wait;
use tokio::sync::mpsc::Receiver;
use tokio::time::timeout;

use super::{Fixture, WAIT_MAX, WAIT_MAX_MS};

pub(crate) const TOKEN: FencingToken = FencingToken(7);

pub(crate) fn server_name() -> ServerName {
    ServerName::new("pay-0").unwrap()
}

pub(crate) fn later() -> BootInstant {
    BootInstant::now() + Duration::from_secs(60)
}

pub(crate) fn config(fixture: &Fixture) -> SupervisorConfig {
    SupervisorConfig {
        run_dir: fixture.path().join("run"),
        log_dir: fixture.path().join("log"),
        shim_exe: fixture.lab(),
        shim_arguments: vec!["shim".into()],
        machine: MachineName::new("m1").unwrap(),
        real_time: true,
        interfaces: std::collections::BTreeMap::new(),
    }
}

pub(crate) fn spec(command: &[&str]) -> ServerSpec {
    ServerSpec {
        environment: [("COLOUR".to_owned(), "blue".to_owned())].into(),
        start_timeout_ms: WAIT_MAX_MS,
        stop_grace_ms: WAIT_MAX_MS / 2,
        restart: RestartPolicy { in_place: 2, per_ms: 60_000, backoff_ms: vec![0, 20], ..RestartPolicy::default() },
        // So that it also starts where namespaces are forbidden.
        requires_fence: FenceLevel::F0,
        ..ServerSpec::new(command.iter().copied())
    }
}

pub(crate) fn shell(script: &str) -> ServerSpec {
    spec(&["sh", "-c", script])
}

pub(crate) fn order(spec: ServerSpec) -> StartOrder {
    StartOrder {
        server: server_name(),
        spec,
        token: TOKEN,
        deadline: later(),
        clients: Vec::new(),
        is_rolled_back: false,
    }
}

pub(crate) async fn supervise(fixture: &Fixture) -> (Supervisor, Vec<Adopted>, Receiver<SupervisorEvent>) {
    // The previous supervisor of this test may still hold the directory's lock.
    let mut wait = Wait::within(WAIT_MAX);
    loop {
        match Supervisor::open(config(fixture)).await {
            Err(Error::Busy { .. }) => assert!(wait.again().await, "the directory stays busy"),
            opened => return opened.unwrap(),
        }
    }
}

pub(crate) async fn next(events: &mut Receiver<SupervisorEvent>) -> (u32, SupervisorEventKind) {
    let event = timeout(WAIT_MAX, events.recv()).await.expect("an event in time").expect("a supervisor");
    assert_eq!((&event.server, event.token), (&server_name(), TOKEN));
    (event.attempt, event.what)
}

/// Returns the events as short summaries, up to and including the first that `last` accepts.
pub(crate) async fn event_summaries(events: &mut Receiver<SupervisorEvent>, last: &str) -> Vec<String> {
    let mut summaries = Vec::new();
    loop {
        let (attempt, kind) = next(events).await;
        let summary = match kind {
            SupervisorEventKind::Started { .. } => "started".to_owned(),
            SupervisorEventKind::Ready { .. } => "ready".to_owned(),
            SupervisorEventKind::Unhealthy { .. } | SupervisorEventKind::Idle { .. } => "unhealthy".to_owned(),
            SupervisorEventKind::Exited { exit, restarts_in, .. } => match restarts_in {
                Some(wait) => format!("{exit}, again in {}", wait.as_millis()),
                None => exit.to_string(),
            },
            SupervisorEventKind::Failed { why } => why.to_string(),
            SupervisorEventKind::GaveUp { .. } => "gave up".to_owned(),
            SupervisorEventKind::DeadlinePassed { .. } => "deadline passed".to_owned(),
            SupervisorEventKind::HookFailed { step, outcome, .. } => format!("{} {outcome}", step.name()),
            SupervisorEventKind::Stuck { step, .. } => format!("stuck at {}", step.name()),
            SupervisorEventKind::NeedsReset { step, .. } => format!("needs a reset: {step}"),
            other => panic!("{other:?}"),
        };
        summaries.push(format!("{attempt}: {summary}"));
        if summary == last {
            return summaries;
        }
    }
}

pub(crate) async fn log_line(supervisor: &Supervisor, start: &str) -> String {
    let find = async {
        loop {
            let lines = supervisor.logs(&server_name(), 100).unwrap_or_default();
            match lines.into_iter().find(|line| line.starts_with(start)) {
                Some(line) => return line,
                None => tokio::time::sleep(Duration::from_millis(1)).await,
            }
        }
    };
    timeout(WAIT_MAX, find).await.expect("the line in time")
}
