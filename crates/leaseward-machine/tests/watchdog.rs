//! Tests when the watchdog is armed, fed and disarmed. A file replaces the device, and records what it is sent.

mod support;

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use leaseward_machine::{BootInstant, StartOrder, StopMode, Supervisor, SupervisorEvent};
use leaseward_state::server::{FenceLevel, HookStep, ServerSpec};
use leaseward_test_support::wait::Wait;
use rustix::process::Signal;
use support::node::{TOKEN, event_summaries, order, server_name, shell, supervise};
use support::resources::add_hooks;
use support::watchdog::{Device, TIMEOUT};
use support::{Fixture, WAIT_MAX, signal};
use tokio::sync::mpsc::Receiver;

/// Long enough to see keepalives before it ends.
const LEASE: Duration = Duration::from_secs(4);

fn leased(spec: ServerSpec) -> StartOrder {
    StartOrder { deadline: BootInstant::now() + LEASE, ..order(spec) }
}

fn sleeper() -> ServerSpec {
    shell("exec sleep 60")
}

/// Returns a server whose teardown fails until the returned file exists.
fn unreleasable(fixture: &Fixture) -> (ServerSpec, PathBuf) {
    let (mut spec, go) = (sleeper(), fixture.path().join("go"));
    add_hooks(&mut spec, &[HookStep::PostStop], &format!("test -e {}", go.display()));
    (spec, go)
}

async fn guarded(fixture: &Fixture, device: &Device) -> (Supervisor, Receiver<SupervisorEvent>) {
    let (supervisor, _, events) = supervise(fixture).await;
    device.guard(&supervisor).await;
    (supervisor, events)
}

async fn exit(supervisor: Supervisor, mut events: Receiver<SupervisorEvent>) {
    drop(supervisor);
    while events.recv().await.is_some() {}
}

/// Returns the feeder of the fixture's run directory.
fn feeder(fixture: &Fixture) -> Option<u32> {
    let arguments = format!("--watchdog\0{}\0", fixture.path().join("run").display());
    let mut pids = fs::read_dir("/proc").ok()?.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
    pids.find(|pid| fs::read_to_string(format!("/proc/{pid}/cmdline")).is_ok_and(|line| line.ends_with(&arguments)))
}

async fn feeder_exits(fixture: &Fixture) {
    let mut wait = Wait::within(WAIT_MAX);
    while feeder(fixture).is_some() {
        assert!(wait.again().await, "the feeder stays");
    }
}

mod timed {
    use super::*;

    #[tokio::test]
    async fn missing_device_is_an_error_and_leaves_no_feeder() {
        let fixture = Fixture::new(None);
        let (supervisor, ..) = supervise(&fixture).await;
        let error = supervisor.guard(Some((fixture.path().join("none"), TIMEOUT))).await.expect_err("no device");
        assert!(error.code() == "LW0343" && error.to_string().contains("none: No such file"), "{error}");
        feeder_exits(&fixture).await;
    }

    #[tokio::test]
    async fn watchdog_is_armed_only_from_before_a_setup_until_the_teardown() {
        let fixture = Fixture::new(None);
        let device = Device::new(&fixture);
        let (supervisor, events) = guarded(&fixture, &device).await;
        assert!(device.is_disarmed() && !device.is_fed().await);

        let mut spec = sleeper();
        let is_armed = format!("test \"$(tail -c 1 {} | tr '\\0' k)\" = k", device.0.display());
        add_hooks(&mut spec, &[HookStep::PreStart, HookStep::PostStop], &is_armed);
        supervisor.start(order(spec)).await.expect("armed before the hook");
        assert!(device.is_fed().await);
        supervisor.stop(&server_name(), TOKEN, StopMode::Force).await.expect("stopped");
        device.until_disarmed().await;

        // A failed start holds nothing either.
        supervisor.start(order(support::node::spec(&["/nonexistent"]))).await.expect_err("no such program");
        exit(supervisor, events).await;
        assert!(device.is_disarmed());
        feeder_exits(&fixture).await;
    }

    #[tokio::test]
    async fn nothing_starts_if_the_watchdog_cannot_be_armed() {
        let fixture = Fixture::new(None);
        let device = Device::new(&fixture);
        let (supervisor, _events) = guarded(&fixture, &device).await;
        fs::remove_file(&device.0).expect("removed");
        let error = supervisor.start(order(sleeper())).await.expect_err("refused");
        assert!(error.to_string().contains("LW0343"), "{error}");
    }

    #[tokio::test]
    async fn stuck_teardown_starves_the_watchdog_only_after_the_deadline_and_under_any_later_agent() {
        let fixture = Fixture::new(None);
        let device = Device::new(&fixture);
        let (supervisor, mut events) = guarded(&fixture, &device).await;
        let (spec, go) = unreleasable(&fixture);
        let order = leased(spec);
        let deadline = order.deadline;
        supervisor.start(order).await.expect("started");
        supervisor.end(&server_name(), TOKEN).await.expect_err("it remains");
        event_summaries(&mut events, "stuck at post_stop").await;
        supervisor.extend(&server_name(), TOKEN, deadline + LEASE).await.expect("extended");

        // The next agent has no watchdog, and does not know the deadline.
        exit(supervisor, events).await;
        let (supervisor, _, events) = supervise(&fixture).await;
        supervisor.guard(None).await.expect("connected");
        device.until_starved(deadline + LEASE).await;

        exit(supervisor, events).await;
        let sent = device.sent();
        let (_supervisor, _events) = guarded(&fixture, &device).await;
        assert!(!device.is_fed().await && device.sent() == sent, "a new agent postponed the reset");
        fs::write(go, "").expect("written");
        device.until_disarmed().await;
    }

    #[tokio::test]
    async fn without_an_agent_only_what_outlives_its_processes_starves_the_watchdog() {
        let case = async |spec: fn(&Fixture) -> ServerSpec, is_reset: bool| {
            let fixture = Fixture::new(None);
            let device = Device::new(&fixture);
            let (supervisor, events) = guarded(&fixture, &device).await;
            let order = leased(spec(&fixture));
            let deadline = order.deadline;
            supervisor.start(order).await.expect("started");
            exit(supervisor, events).await;
            if is_reset {
                device.until_starved(deadline).await;
            }
            feeder_exits(&fixture).await;
            assert_eq!(device.is_disarmed(), !is_reset);
        };
        tokio::join!(
            case(|_| sleeper(), false),
            case(|fixture| unreleasable(fixture).0, true),
            case(|_| ServerSpec { requires_fence: FenceLevel::F4, ..sleeper() }, true),
        );
    }

    #[tokio::test]
    async fn wiped_run_directory_proves_no_release() {
        let fixture = Fixture::new(None);
        let device = Device::new(&fixture);
        let (supervisor, events) = guarded(&fixture, &device).await;
        let order = leased(unreleasable(&fixture).0);
        let deadline = order.deadline;
        supervisor.start(order).await.expect("started");
        exit(supervisor, events).await;
        fs::remove_dir_all(fixture.path().join("run")).expect("wiped");
        device.until_starved(deadline).await;
        feeder_exits(&fixture).await;
    }

    #[tokio::test]
    async fn killed_feeder_is_replaced_but_its_successor_does_not_postpone_a_reset() {
        let fixture = Fixture::new(None);
        let device = Device::new(&fixture);
        let (supervisor, _events) = guarded(&fixture, &device).await;
        let (spec, go) = unreleasable(&fixture);
        let order = leased(spec);
        let deadline = order.deadline;
        supervisor.start(order).await.expect("started");
        let replace = async || {
            let (old, mut wait) = (feeder(&fixture).expect("a feeder"), Wait::within(WAIT_MAX));
            signal(old, Signal::KILL);
            while feeder(&fixture).is_none_or(|new| new == old) {
                assert!(wait.again().await, "the feeder was not replaced");
            }
        };
        replace().await;
        device.until_starved(deadline).await;

        let sent = device.sent();
        replace().await;
        assert!(!device.is_fed().await && device.sent() == sent);
        fs::write(go, "").expect("written");
    }
}
