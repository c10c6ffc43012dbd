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
use support::{Stage, WAIT_MAX};

/// The shortest timeout that a device accepts.
const TIMEOUT: Duration = Duration::from_secs(1);

fn device(stage: &Stage) -> PathBuf {
    let path = stage.path().join("watchdog");
    fs::write(&path, b"").expect("made");
    path
}

fn pets(device: &Path) -> Vec<u8> {
    fs::read(device).expect("readable")
}

/// Returns whether the device gets a keepalive within its timeout.
async fn is_petted(device: &Path) -> bool {
    let before = pets(device).len();
    let begun = tokio::time::Instant::now();
    while begun.elapsed() < TIMEOUT {
        if pets(device).len() > before {
            return true;
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    false
}

#[test]
fn a_device_that_is_not_there_is_an_error() {
    assert!(Watchdog::open(Path::new("/nonexistent/watchdog"), TIMEOUT).is_err());
}

mod timed {
    use super::*;

    #[tokio::test]
    async fn watchdog_gets_keepalives_and_is_disarmed_when_no_server_remains() {
        let stage = Stage::new(None);
        let device = device(&stage);
        let watchdog = Watchdog::open(&device, TIMEOUT).expect("opened");
        assert_eq!(watchdog.timeout(), TIMEOUT);
        let (supervisor, ..) = Supervisor::open(config(&stage)).await.expect("opened");
        supervisor.guard(watchdog).await.expect("it is there");
        assert!(is_petted(&device).await && is_petted(&device).await);
        drop(supervisor);
        let begun = tokio::time::Instant::now();
        while pets(&device).last() != Some(&b'V') {
            assert!(begun.elapsed() < WAIT_MAX, "it does not sleep");
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }

    #[tokio::test]
    async fn watchdog_gets_no_keepalive_while_an_expired_servers_resources_remain() {
        let stage = Stage::new(None);
        let device = device(&stage);
        let watchdog = Watchdog::open(&device, TIMEOUT).expect("opened");
        let (supervisor, ..) = Supervisor::open(config(&stage)).await.expect("opened");
        supervisor.guard(watchdog).await.expect("it is there");
        // The server's teardown fails until the test allows it.
        let (hook, go) = (stage.path().join("hook"), stage.path().join("go"));
        fs::write(&hook, format!("#!/bin/sh\ntest -e {} || exit 1\n", go.display())).expect("written");
        fs::set_permissions(&hook, fs::Permissions::from_mode(0o755)).expect("executable");
        let hook = Hook { command: vec![hook.to_str().expect("text").to_owned()], timeout_ms: 5_000 };
        let spec = ServerSpec { hooks: [(HookStep::PostStop, hook)].into(), ..spec(&["sleep", "1000"]) };
        let mut order = order(spec);
        order.deadline = BootInstant::now() + Duration::from_secs(3);
        supervisor.start(order).await.expect("started");
        assert!(is_petted(&device).await, "its time is not over");

        let begun = tokio::time::Instant::now();
        while is_petted(&device).await {
            assert!(begun.elapsed() < WAIT_MAX, "it is petted for ever");
        }
        // An agent that starts now must not send a keepalive either, by opening the device.
        assert!(supervisor.overdue().await.expect("it is there").is_some());
        drop(supervisor);
        let (supervisor, ..) = loop {
            match Supervisor::open(config(&stage)).await {
                Err(Error::Busy { .. }) => tokio::time::sleep(Duration::from_millis(5)).await,
                opened => break opened.expect("opened"),
            }
        };
        let begun = tokio::time::Instant::now();
        while supervisor.overdue().await.expect("it is there").is_none() {
            assert!(begun.elapsed() < WAIT_MAX, "the next agent does not see it");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        fs::write(&go, b"").expect("written");
        let begun = tokio::time::Instant::now();
        while supervisor.overdue().await.expect("it is there").is_some() {
            assert!(begun.elapsed() < WAIT_MAX, "it is never over");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        supervisor.guard(Watchdog::open(&device, TIMEOUT).expect("opened")).await.expect("it is there");
        let begun = tokio::time::Instant::now();
        while !is_petted(&device).await {
            assert!(begun.elapsed() < WAIT_MAX, "it is never petted again");
        }
    }

    #[tokio::test]
    async fn agent_that_exits_with_a_running_server_leaves_the_watchdog_armed() {
        let stage = Stage::new(None);
        let device = device(&stage);
        let watchdog = Watchdog::open(&device, TIMEOUT).expect("opened");
        let (supervisor, ..) = Supervisor::open(config(&stage)).await.expect("opened");
        supervisor.guard(watchdog).await.expect("it is there");
        let mut order = order(spec(&["sleep", "1000"]));
        order.deadline = BootInstant::now() + Duration::from_secs(3);
        supervisor.start(order).await.expect("started");
        drop(supervisor);
        let begun = tokio::time::Instant::now();
        while is_petted(&device).await {
            assert!(begun.elapsed() < WAIT_MAX, "it is still fed");
        }
        assert_ne!(pets(&device).last(), Some(&b'V'), "the machine is to be reset");
    }
}
