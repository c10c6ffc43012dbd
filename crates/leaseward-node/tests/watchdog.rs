//! Tests that the watchdog receives keepalives only while no server is overdue. A file replaces the device and records
//! them.

mod support;

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use leaseward_node::{BootInstant, Error, Supervisor, Watchdog};
use leaseward_state::server::{Hook, HookStep, ServerSpec};
use support::node::{config, order, spec};
use support::{Fixture, WAIT_MAX};

/// The shortest timeout that a device accepts.
const TIMEOUT: Duration = Duration::from_secs(1);

fn device(fixture: &Fixture) -> PathBuf {
    let path = fixture.path().join("watchdog");
    fs::write(&path, b"").expect("made");
    path
}

fn keepalives(device: &Path) -> Vec<u8> {
    fs::read(device).expect("readable")
}

/// Returns whether the device gets a keepalive within its timeout.
async fn is_fed(device: &Path) -> bool {
    let before = keepalives(device).len();
    let started_at = tokio::time::Instant::now();
    while started_at.elapsed() < TIMEOUT {
        if keepalives(device).len() > before {
            return true;
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    false
}

#[test]
fn missing_device_is_an_error() {
    assert!(Watchdog::open(Path::new("/nonexistent/watchdog"), TIMEOUT).is_err());
}

mod timed {
    use super::*;

    #[tokio::test]
    async fn watchdog_gets_keepalives_and_is_disarmed_when_no_server_remains() {
        let fixture = Fixture::new(None);
        let device = device(&fixture);
        let watchdog = Watchdog::open(&device, TIMEOUT).expect("opened");
        assert_eq!(watchdog.timeout(), TIMEOUT);
        let (supervisor, ..) = Supervisor::open(config(&fixture)).await.expect("opened");
        supervisor.guard(watchdog).await.expect("the supervisor is running");
        assert!(is_fed(&device).await && is_fed(&device).await);
        drop(supervisor);
        let started_at = tokio::time::Instant::now();
        while keepalives(&device).last() != Some(&b'V') {
            assert!(started_at.elapsed() < WAIT_MAX, "the watchdog was not disarmed");
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }

    #[tokio::test]
    async fn watchdog_gets_no_keepalive_while_an_expired_servers_resources_remain() {
        let fixture = Fixture::new(None);
        let device = device(&fixture);
        let watchdog = Watchdog::open(&device, TIMEOUT).expect("opened");
        let (supervisor, ..) = Supervisor::open(config(&fixture)).await.expect("opened");
        supervisor.guard(watchdog).await.expect("the supervisor is running");
        // The server's teardown fails until the test allows it.
        let (hook, go) = (fixture.path().join("hook"), fixture.path().join("go"));
        fs::write(&hook, format!("#!/bin/sh\ntest -e {} || exit 1\n", go.display())).expect("written");
        fs::set_permissions(&hook, fs::Permissions::from_mode(0o755)).expect("executable");
        let hook = Hook { command: vec![hook.to_str().expect("text").to_owned()], timeout_ms: 5_000 };
        let spec = ServerSpec { hooks: [(HookStep::PostStop, hook)].into(), ..spec(&["sleep", "1000"]) };
        let mut order = order(spec);
        order.deadline = BootInstant::now() + Duration::from_secs(3);
        supervisor.start(order).await.expect("started");
        assert!(is_fed(&device).await, "keepalives continue before the deadline");

        let started_at = tokio::time::Instant::now();
        while is_fed(&device).await {
            assert!(started_at.elapsed() < WAIT_MAX, "the keepalives did not stop");
        }
        // An agent that starts now must not send a keepalive either, by opening the device.
        assert!(supervisor.overdue().await.expect("the supervisor is running").is_some());
        drop(supervisor);
        let (supervisor, ..) = loop {
            match Supervisor::open(config(&fixture)).await {
                Err(Error::Busy { .. }) => tokio::time::sleep(Duration::from_millis(5)).await,
                opened => break opened.expect("opened"),
            }
        };
        let started_at = tokio::time::Instant::now();
        while supervisor.overdue().await.expect("the supervisor is running").is_none() {
            assert!(started_at.elapsed() < WAIT_MAX, "the next agent did not detect the overdue server");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        fs::write(&go, b"").expect("written");
        let started_at = tokio::time::Instant::now();
        while supervisor.overdue().await.expect("the supervisor is running").is_some() {
            assert!(started_at.elapsed() < WAIT_MAX, "the teardown did not complete");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        supervisor.guard(Watchdog::open(&device, TIMEOUT).expect("opened")).await.expect("the supervisor is running");
        let started_at = tokio::time::Instant::now();
        while !is_fed(&device).await {
            assert!(started_at.elapsed() < WAIT_MAX, "the keepalives did not resume");
        }
    }

    #[tokio::test]
    async fn agent_that_exits_with_a_running_server_leaves_the_watchdog_armed() {
        let fixture = Fixture::new(None);
        let device = device(&fixture);
        let watchdog = Watchdog::open(&device, TIMEOUT).expect("opened");
        let (supervisor, ..) = Supervisor::open(config(&fixture)).await.expect("opened");
        supervisor.guard(watchdog).await.expect("the supervisor is running");
        let mut order = order(spec(&["sleep", "1000"]));
        order.deadline = BootInstant::now() + Duration::from_secs(3);
        supervisor.start(order).await.expect("started");
        drop(supervisor);
        let started_at = tokio::time::Instant::now();
        while is_fed(&device).await {
            assert!(started_at.elapsed() < WAIT_MAX, "the keepalives did not stop");
        }
        assert_ne!(keepalives(&device).last(), Some(&b'V'), "the watchdog must stay armed");
    }
}
