//! Tests that the supervisor reports a server that it cannot kill and a dead file system that it cannot release, and
//! nothing that is merely busy.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on fails")]

use std::assert_matches;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use leaseward_machine::{BootInstant, StartOrder, StopMode, Supervisor, SupervisorEvent, SupervisorEventKind};
use leaseward_state::server::{HookStep, Mount, OcfResource, ServerKind, ServerSpec, StuckStep};
use leaseward_test_support::{left_out, system_command};
use rustix::process::Signal;
use tokio::sync::mpsc::Receiver;

use super::mounts::{Loop, MountHolder, needs_root};
use crate::support::node::{TOKEN, event_summaries, next, order, server_name, shell, supervise};
use crate::support::resources::{ScratchFs, add_hooks, mounted, run};
use crate::support::watchdog::Device;
use crate::support::{Fixture, WAIT_MAX, signal, wait_for};

/// A disk of this test's own. Its fields are dropped in this order.
struct Disk {
    mount: Mount,
    _scratch: ScratchFs,
    _device: Loop,
}

impl Disk {
    fn new(fixture: &Fixture, fs_type: &str) -> Option<Self> {
        if needs_root() {
            return None;
        }
        let image = fixture.path().join("image").display().to_string();
        fs::File::create(&image).unwrap().set_len(if fs_type == "xfs" { 320 << 20 } else { 8 << 20 }).unwrap();
        let made = system_command(format!("mkfs.{fs_type}")).args(["-q", &image]).status();
        if !made.is_ok_and(|status| status.success()) {
            left_out!("mkfs.{fs_type} is not installed");
            return None;
        }
        let (device, scratch) = (Loop::attach(&image)?, ScratchFs::new(fixture.path()));
        let (at, fs_type) = (scratch.at("data"), fs_type.to_owned());
        let mount = Mount { device: device.0.clone(), at, fs_type, options: Vec::new() };
        Some(Self { mount, _scratch: scratch, _device: device })
    }

    fn server(&self, script: &str) -> ServerSpec {
        ServerSpec { mounts: vec![self.mount.clone()], ..shell(&format!("cd {}; {script}", self.mount.at)) }
    }

    fn thaw(&self) {
        let _ = system_command("fsfreeze").args(["-u", &self.mount.at]).output();
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        self.thaw();
    }
}

async fn needs_reset(events: &mut Receiver<SupervisorEvent>, expected: StuckStep) -> String {
    loop {
        match next(events).await.1 {
            SupervisorEventKind::NeedsReset { step, why } => {
                assert_eq!(step, expected, "{why}");
                return why.to_string();
            }
            SupervisorEventKind::Exited { restarts_in: None, .. } => panic!("the instance has ended"),
            _ => {}
        }
    }
}

fn stop(supervisor: &Supervisor) -> tokio::task::JoinHandle<()> {
    let supervisor = supervisor.clone();
    tokio::spawn(async move { drop(supervisor.stop(&server_name(), TOKEN, StopMode::Force).await) })
}

/// Starts a server whose child writes, and freezes the disk under that child. Returns the main process and the child.
async fn start_hung(supervisor: &Supervisor, disk: &Disk, order: impl FnOnce(ServerSpec) -> StartOrder) -> (u32, u32) {
    let spec = disk.server("while :; do echo >>data; sleep 0.05; done & wait");
    let main = supervisor.start(order(spec)).await.unwrap().pid;
    run("fsfreeze", &["-f", &disk.mount.at]);
    let child = wait_for("the write to hang", WAIT_MAX, || {
        let child: u32 = fs::read_to_string(format!("/proc/{main}/task/{main}/children")).ok()?.trim().parse().ok()?;
        let place = fs::read_to_string(format!("/proc/{child}/wchan")).ok()?;
        place.contains("rwsem").then_some(child)
    });
    (main, child)
}

#[tokio::test]
async fn unkillable_process_is_reported_by_each_agent_and_starves_the_watchdog_only_without_a_lease() {
    let fixture = Fixture::new(None);
    let Some(disk) = Disk::new(&fixture, "ext4") else { return };
    let (device, lease) = (Device::new(&fixture), Duration::from_secs(25));
    let (supervisor, _, mut events) = supervise(&fixture).await;
    device.guard(&supervisor).await;
    let deadline = BootInstant::now() + lease;
    let (_, child) = start_hung(&supervisor, &disk, |spec| StartOrder { deadline, ..order(spec) }).await;
    let stopping = stop(&supervisor);
    let why = needs_reset(&mut events, StuckStep::Kill).await;
    assert!(why.contains(&format!("{child} (sh, state D in ")), "{why}");

    stopping.abort();
    drop(supervisor);
    while events.recv().await.is_some() {}
    let (supervisor, _, mut events) = supervise(&fixture).await;
    device.guard(&supervisor).await;
    assert_eq!(needs_reset(&mut events, StuckStep::Kill).await, why);
    device.until_starved(deadline).await;

    disk.thaw();
    device.until_disarmed().await;
    assert_eq!(mounted(&disk.mount.at), Vec::<String>::new());
}

#[tokio::test]
async fn unkillable_process_is_reported_after_a_crash_and_after_a_deadline() {
    let case = async |crashes: bool| {
        let fixture = Fixture::new(None);
        let Some(disk) = Disk::new(&fixture, "ext4") else { return };
        let (supervisor, _, mut events) = supervise(&fixture).await;
        let deadline = BootInstant::now() + Duration::from_secs(if crashes { 60 } else { 4 });
        let (main, child) = start_hung(&supervisor, &disk, |spec| StartOrder { deadline, ..order(spec) }).await;
        if crashes {
            signal(main, Signal::KILL);
        }
        let why = needs_reset(&mut events, StuckStep::Kill).await;
        assert!(why.contains(&format!("{child} (sh")), "{why}");
        disk.thaw();
        stop(&supervisor).await.unwrap();
    };
    tokio::join!(case(true), case(false));
}

#[tokio::test]
async fn unkillable_hook_is_reported() {
    let fixture = Fixture::new(None);
    let Some(disk) = Disk::new(&fixture, "ext4") else { return };
    let (supervisor, _, mut events) = supervise(&fixture).await;
    let mut spec = disk.server("exec sleep 60");
    add_hooks(&mut spec, &[HookStep::PostStop], &format!("touch {}/stopped", disk.mount.at));
    spec.hooks.values_mut().for_each(|hook| hook.timeout_ms = 2_000);
    supervisor.start(order(spec)).await.unwrap();
    run("fsfreeze", &["-f", &disk.mount.at]);
    let stopping = stop(&supervisor);
    let why = needs_reset(&mut events, StuckStep::Kill).await;
    assert!(why.contains("(touch, state D"), "{why}");
    disk.thaw();
    stopping.await.unwrap();
}

#[tokio::test]
async fn dead_file_system_is_not_reused_and_its_holder_is_reported() {
    if system_command("xfs_io").arg("-V").output().is_err() {
        return left_out!("xfs_io is not installed");
    }
    for (fs_type, crashes) in [("xfs", true), ("xfs", false), ("ext4", true)] {
        let fixture = Fixture::new(None);
        let Some(disk) = Disk::new(&fixture, fs_type) else { return };
        let (supervisor, _, mut events) = supervise(&fixture).await;
        let main = supervisor.start(order(disk.server("exec sleep 60"))).await.unwrap().pid;
        event_summaries(&mut events, "ready").await;
        let holder = MountHolder::at(&disk.mount.at);
        run("xfs_io", &["-x", "-c", "shutdown", &disk.mount.at]);
        if crashes {
            signal(main, Signal::KILL);
        }
        let before = event_summaries(&mut events, "needs a reset: dead storage").await;
        assert!(!before.iter().any(|event| event.ends_with("started")), "{fs_type}: {before:?}");

        // The next agent finds the same.
        drop(supervisor);
        while events.recv().await.is_some() {}
        let (_supervisor, _, mut events) = supervise(&fixture).await;
        let why = needs_reset(&mut events, StuckStep::DeadStorage).await;
        assert!(why.contains(&format!("{} (sleep)", holder.0.id())), "{why}");
        drop(holder);
        while !matches!(
            next(&mut events).await.1,
            SupervisorEventKind::Exited { .. } | SupervisorEventKind::NeverBegan { .. }
        ) {}
        assert_eq!(mounted(&disk.mount.at), Vec::<String>::new());
    }
}

#[tokio::test]
async fn busy_mount_that_is_full_or_read_only_needs_no_reset() {
    for script in ["cat /dev/zero >\"$0/filler\"; true", "mount -o remount,ro \"$0\""] {
        let fixture = Fixture::new(None);
        let Some(disk) = Disk::new(&fixture, "ext4") else { return };
        let device = Device::new(&fixture);
        let (supervisor, _, mut events) = supervise(&fixture).await;
        device.guard(&supervisor).await;
        supervisor.start(order(disk.server("exec sleep 60"))).await.unwrap();
        let holder = MountHolder::at(&disk.mount.at);
        run("sh", &["-c", script, &disk.mount.at]);
        let stopping = stop(&supervisor);
        let before = event_summaries(&mut events, "stuck at unmount").await;
        assert!(!before.iter().any(|event| event.contains("reset")), "{before:?}");
        assert!(device.is_fed().await && device.is_fed().await);
        drop(holder);
        stopping.await.unwrap();
        device.until_disarmed().await;
    }
}

#[tokio::test]
async fn failing_ocf_stop_needs_a_reset_only_for_an_active_resource_that_is_no_storage() {
    for (kind, monitor, is_reset) in
        [("VirtualDomain", 0, true), ("VirtualDomain", 7, false), ("LVM-activate", 0, false)]
    {
        let fixture = Fixture::new(None);
        let (root, go) = (fixture.path().join("ocf"), fixture.path().join("go"));
        let agent = root.join("resource.d/heartbeat").join(kind);
        fs::create_dir_all(agent.parent().unwrap()).unwrap();
        let script = format!(
            "#!/bin/sh\ncase $1 in\nstop) touch $0.tried; test -e {};;\nmonitor) test ! -e $0.tried || exit {monitor};;\nesac\n",
            go.display()
        );
        fs::write(&agent, script).unwrap();
        fs::set_permissions(&agent, fs::Permissions::from_mode(0o755)).unwrap();
        let mut spec = ServerSpec { command: Vec::new(), ..shell("") };
        let resource = OcfResource {
            agent: format!("heartbeat:{kind}"),
            params: [].into(),
            monitor_interval_ms: 60_000,
            monitor_timeout_ms: 60_000,
        };
        spec.environment.insert("OCF_ROOT".to_owned(), root.display().to_string());
        let spec = ServerSpec { kind: ServerKind::Ocf(resource), ..spec };

        let device = Device::new(&fixture);
        let (supervisor, _, mut events) = supervise(&fixture).await;
        device.guard(&supervisor).await;
        let deadline = BootInstant::now() + Duration::from_secs(4);
        supervisor.start(StartOrder { deadline, ..order(spec) }).await.unwrap();
        event_summaries(&mut events, "ready").await;
        let stopping = stop(&supervisor);
        match next(&mut events).await.1 {
            event if is_reset => {
                assert_matches!(event, SupervisorEventKind::NeedsReset { step: StuckStep::Kill, .. });
            }
            event => assert_matches!(event, SupervisorEventKind::Stuck { .. }, "{kind}"),
        }
        device.until_starved(deadline).await;
        fs::write(go, "").unwrap();
        stopping.await.unwrap();
        device.until_disarmed().await;
    }
}
