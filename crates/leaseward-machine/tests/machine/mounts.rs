//! Tests that a server's mounts are proven released before its exit is reported, whichever process dies meanwhile.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on fails")]

use std::assert_matches;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use leaseward_machine::{BootInstant, Error, HookOutcome, StartOrder, StopMode, SupervisorEvent, SupervisorEventKind};
use leaseward_state::name::ServerName;
use leaseward_state::server::{Exit, HookStep, Mount, ServerSpec};
use leaseward_test_support::{left_out, system_command};
use rustix::process::Signal;
use tokio::sync::mpsc::Receiver;
use tokio::time::timeout;

use crate::support::node::{TOKEN, event_summaries, next, order, server_name, shell, supervise};
use crate::support::resources::{ScratchFs, add_hooks, hook, lines, mounted, run, tmpfs};
use crate::support::{Fixture, WAIT_MAX, is_alive, is_root, open, signal, wait_for, wait_for_exit};

/// A process whose working directory keeps a mount busy. Killed when dropped.
pub(crate) struct MountHolder(pub(crate) Child);

impl MountHolder {
    pub(crate) fn at(dir: &str) -> Self {
        let holder = Command::new("sleep").arg("60").current_dir(dir).stdin(Stdio::null()).spawn().unwrap();
        Self(holder)
    }
}

impl Drop for MountHolder {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A disk with a file system, behind a loop device; detached when dropped.
pub(crate) struct Loop(pub(crate) String);

impl Loop {
    pub(crate) fn new(fixture: &Fixture) -> Option<Self> {
        let image = fixture.path().join("image");
        std::fs::File::create(&image).unwrap().set_len(4 << 20).unwrap();
        let image = image.to_str().unwrap();
        run("mkfs.ext4", &["-q", "-F", image]);
        Self::attach(image)
    }

    pub(crate) fn attach(image: &str) -> Option<Self> {
        let attached = system_command("losetup").args(["-f", "--show", image]).output();
        let Some(attached) = attached.ok().filter(|attached| attached.status.success()) else {
            left_out!("this machine has no loop devices");
            return None;
        };
        Some(Self(String::from_utf8(attached.stdout).unwrap().trim().to_owned()))
    }
}

impl Drop for Loop {
    fn drop(&mut self) {
        let _ = system_command("losetup").args(["-d", &self.0]).output();
    }
}

pub(crate) fn needs_root() -> bool {
    if !is_root() {
        left_out!("mounts need root");
    }
    !is_root()
}

fn sleeper(at: &str) -> ServerSpec {
    ServerSpec { mounts: vec![tmpfs("data", at)], ..shell("exec sleep 60") }
}

async fn exited(events: &mut Receiver<SupervisorEvent>) -> Exit {
    loop {
        if let (_, SupervisorEventKind::Exited { exit, .. }) = next(events).await {
            return exit;
        }
    }
}

#[tokio::test]
async fn busy_mount_blocks_the_stop_and_reports_its_holder() {
    if needs_root() {
        return;
    }
    let fixture = Fixture::new(None);
    let scratch = ScratchFs::new(fixture.path());
    let at = scratch.at("data");
    let (supervisor, _, mut events) = supervise(&fixture).await;
    supervisor.start(order(sleeper(&at))).await.unwrap();
    event_summaries(&mut events, "ready").await;
    let holder = MountHolder::at(&at);
    let name = server_name();
    let stop = supervisor.stop(&name, TOKEN, StopMode::Force);
    tokio::pin!(stop);
    assert!(timeout(Duration::from_millis(700), &mut stop).await.is_err(), "the stop completed before the unmount");
    let (_, SupervisorEventKind::Stuck { step: HookStep::Unmount, why }) = next(&mut events).await else {
        panic!("not stuck")
    };
    assert!(why.to_string().contains(&format!("{} (sleep)", holder.0.id())) && why.to_string().contains(&at), "{why}");
    let [status] = supervisor.status().await.unwrap().try_into().unwrap();
    assert!(status.certificate.is_none() && mounted(&at).len() == 1, "{status:?}");
    // A corrected hook does not replace the proof.
    let mut spec = shell("exec sleep 60");
    add_hooks(&mut spec, &[HookStep::Unmount], "true");
    supervisor.correct(server_name(), TOKEN, spec).await;
    while !matches!(next(&mut events).await.1, SupervisorEventKind::Stuck { why, .. } if why.to_string().contains("still mounted"))
    {
    }
    supervisor.correct(server_name(), TOKEN, sleeper(&at)).await;
    drop(holder);
    timeout(WAIT_MAX, stop).await.unwrap().unwrap();
    assert_eq!(mounted(&at), Vec::<String>::new());
    assert_eq!(exited(&mut events).await, Exit::Signal(9));
}

#[tokio::test]
async fn deadline_leads_to_the_same_teardown() {
    if needs_root() {
        return;
    }
    let fixture = Fixture::new(None);
    let scratch = ScratchFs::new(fixture.path());
    let at = scratch.at("data");
    let mut spec = sleeper(&at);
    let steps = fixture.path().join("steps");
    add_hooks(&mut spec, &[HookStep::PreStop, HookStep::PostStop], &format!("echo $1 >> {}", steps.display()));
    let (supervisor, _, mut events) = supervise(&fixture).await;
    let deadline = BootInstant::now() + Duration::from_secs(3);
    supervisor.start(StartOrder { deadline, ..order(spec) }).await.unwrap();
    event_summaries(&mut events, "ready").await;
    // The kernel ended its shim with it.
    assert_eq!(exited(&mut events).await, Exit::Unseen);
    assert_eq!((mounted(&at), lines(&steps)), (vec![], vec!["post_stop".to_owned()]));
    assert_eq!(event_summaries(&mut events, "deadline passed").await.len(), 1);
}

#[tokio::test]
async fn disk_is_released_despite_mount_copies_in_later_servers() {
    if needs_root() {
        return;
    }
    let fixture = Fixture::new(None);
    let scratch = ScratchFs::new(fixture.path());
    let (at, image) = (scratch.at("made/data"), fixture.path().join("disk"));
    let image = image.to_str().unwrap();
    std::fs::File::create(image).unwrap().set_len(4 << 20).unwrap();
    run("mkfs.ext4", &["-q", "-F", image]);
    if !system_command("losetup").args(["-f"]).output().is_ok_and(|found| found.status.success()) {
        left_out!("this machine has no loop devices");
        return;
    }
    let disk = Mount { device: image.into(), at: at.clone(), fs_type: "ext4".into(), options: vec!["loop".into()] };
    let script = |script: &str| ServerSpec { mounts: vec![disk.clone()], ..shell(script) };
    let (supervisor, _, mut events) = supervise(&fixture).await;
    supervisor.start(order(script(&format!("echo kept > {at}/file; echo up; exec sleep 60")))).await.unwrap();
    event_summaries(&mut events, "ready").await;
    wait_for("the file", WAIT_MAX, || (lines(format!("{at}/file").as_ref()) == ["kept"]).then_some(()));
    // Its mount namespace is a copy that is made now.
    let other = ServerName::new("other").unwrap();
    supervisor.start(StartOrder { server: other.clone(), ..order(shell("exec sleep 60")) }).await.unwrap();
    timeout(WAIT_MAX, supervisor.stop(&server_name(), TOKEN, StopMode::Force)).await.unwrap().unwrap();
    let table = |pid: u32| std::fs::read_to_string(format!("/proc/{pid}/mountinfo")).unwrap();
    let status = supervisor.status().await.unwrap();
    let pid = status.iter().find(|status| status.server == other).unwrap().pid.unwrap();
    assert!(is_alive(pid) && !table(pid).contains(&at) && mounted(&at).is_empty(), "{}", table(pid));
    wait_for("the loop device", WAIT_MAX, || {
        let attached = run("losetup", &["-j", image]);
        attached.is_empty().then_some(())
    });

    // An existing mount of the same disk is accepted. Any other mount there is left alone.
    run("mount", &["-o", "loop", image, &at]);
    let read = format!("[ $(cat {at}/file) = kept ] || exit 9; exec sleep 60");
    supervisor.start(order(script(&read))).await.unwrap();
    assert_eq!(mounted(&at).len(), 1);
    supervisor.stop(&server_name(), TOKEN, StopMode::Force).await.unwrap();
    run("mount", &["-t", "tmpfs", "foreign", &at]);
    let error = supervisor.start(order(script(&read))).await.unwrap_err();
    let Error::Hook { step: HookStep::Mount, outcome: HookOutcome::WrongHere, why, .. } = &error else {
        panic!("{error:?}")
    };
    assert!(why.to_string().contains("foreign is mounted there"), "{why}");
    assert_eq!(mounted(&at).len(), 1);
    supervisor.stop(&other, TOKEN, StopMode::Force).await.unwrap();
}

#[tokio::test]
async fn mount_is_unmounted_after_its_device_path_is_lost() {
    if needs_root() {
        return;
    }
    let fixture = Fixture::new(None);
    let scratch = ScratchFs::new(fixture.path());
    std::fs::create_dir(fixture.path().join("ground/origin")).unwrap();
    let (at, origin, moved) = (scratch.at("data"), scratch.at("origin"), scratch.at("moved"));
    let (supervisor, _, mut events) = supervise(&fixture).await;
    let mut scenario = async |device: &str, options: &[&str], lose: &dyn Fn()| {
        let options = options.iter().map(|&option| option.to_owned()).collect();
        let mount = Mount { device: device.to_owned(), at: at.clone(), fs_type: String::new(), options };
        let spec = ServerSpec { mounts: vec![mount], ..shell("exec sleep 60") };
        supervisor.start(order(spec)).await.unwrap();
        assert_eq!(mounted(&at).len(), 1);
        lose();
        timeout(WAIT_MAX, supervisor.stop(&server_name(), TOKEN, StopMode::Force)).await.unwrap().unwrap();
        assert_eq!((mounted(&at), exited(&mut events).await), (vec![], Exit::Signal(9)), "{device}");
    };
    scenario(&origin, &["bind"], &|| std::fs::rename(&origin, &moved).unwrap()).await;

    let Some(disk) = Loop::new(&fixture) else { return };
    let link = fixture.path().join("by-id");
    let device = link.to_str().unwrap();
    std::os::unix::fs::symlink(&disk.0, &link).unwrap();
    scenario(device, &[], &|| std::fs::remove_file(&link).unwrap()).await;
    std::os::unix::fs::symlink(&disk.0, &link).unwrap();
    scenario(device, &[], &|| {
        std::fs::remove_file(&link).unwrap();
        std::os::unix::fs::symlink("/dev/null", &link).unwrap();
    })
    .await;
}

#[tokio::test]
async fn moved_mount_is_unmounted_at_its_new_path() {
    if needs_root() {
        return;
    }
    let fixture = Fixture::new(None);
    let scratch = ScratchFs::new(fixture.path());
    let (above, at, moved) = (scratch.at("above"), scratch.at("above/data"), scratch.at("moved"));
    let now_at = format!("{moved}/data");
    let (supervisor, _, mut events) = supervise(&fixture).await;
    let name = server_name();
    for foreign in [false, true] {
        supervisor.start(order(sleeper(&at))).await.unwrap();
        event_summaries(&mut events, "ready").await;
        std::fs::rename(&above, &moved).unwrap();
        if foreign {
            std::fs::create_dir_all(&at).unwrap();
            run("mount", &["-t", "tmpfs", "foreign", &at]);
        }
        assert_eq!(mounted(&now_at).len(), 1);
        let holder = MountHolder::at(&now_at);
        let stop = supervisor.stop(&name, TOKEN, StopMode::Force);
        tokio::pin!(stop);
        assert!(timeout(Duration::from_millis(700), &mut stop).await.is_err(), "the stop completed before the unmount");
        let (_, SupervisorEventKind::Stuck { step: HookStep::Unmount, why }) = next(&mut events).await else {
            panic!("not stuck")
        };
        assert!(why.to_string().contains(&now_at), "{why}");
        drop(holder);
        timeout(WAIT_MAX, stop).await.unwrap().unwrap();
        assert_eq!((mounted(&now_at), mounted(&at).len()), (vec![], usize::from(foreign)));
        exited(&mut events).await;
        std::fs::remove_dir_all(&moved).unwrap();
    }
}

#[tokio::test]
async fn unrecorded_mount_that_may_be_the_servers_keeps_the_stop_waiting() {
    if needs_root() {
        return;
    }
    let fixture = Fixture::new(None);
    let scratch = ScratchFs::new(fixture.path());
    let (at, origin, moved) = (scratch.at("data"), scratch.at("origin"), scratch.at("moved"));
    let mount =
        Mount { device: origin.clone(), at: at.clone(), fs_type: String::new(), options: vec!["bind".to_owned()] };
    let (supervisor, _, mut events) = supervise(&fixture).await;
    let record = fixture.path().join("run/pay-0.around");
    // The record as an earlier release left it, and as an agent left it that died during the mount.
    let old = |record: &mut serde_json::Value| drop(record.as_object_mut().unwrap().remove("mounts").unwrap());
    let interrupted = |record: &mut serde_json::Value| record["mounts"][0]["seen"] = serde_json::Value::Null;
    for strip_record in [&old as &dyn Fn(&mut serde_json::Value), &interrupted] {
        std::fs::create_dir(&origin).unwrap();
        supervisor.start(order(ServerSpec { mounts: vec![mount.clone()], ..shell("exec sleep 60") })).await.unwrap();
        event_summaries(&mut events, "ready").await;
        let mut json = serde_json::from_slice(&std::fs::read(&record).unwrap()).unwrap();
        strip_record(&mut json);
        std::fs::write(&record, serde_json::to_vec(&json).unwrap()).unwrap();
        std::fs::rename(&origin, &moved).unwrap();
        let name = server_name();
        let stop = supervisor.stop(&name, TOKEN, StopMode::Force);
        tokio::pin!(stop);
        assert!(timeout(Duration::from_millis(400), &mut stop).await.is_err(), "the stop completed before the unmount");
        let (_, SupervisorEventKind::Stuck { step: HookStep::Unmount, why }) = next(&mut events).await else {
            panic!("not stuck")
        };
        assert!(why.to_string().contains(&format!("may be {origin}")) && mounted(&at).len() == 1, "{why}");
        run("umount", &[&at]);
        timeout(WAIT_MAX, stop).await.unwrap().unwrap();
        exited(&mut events).await;
        std::fs::remove_dir(&moved).unwrap();
    }
}

#[tokio::test]
async fn mount_hooks_are_verified_against_the_mount_table() {
    if needs_root() {
        return;
    }
    let fixture = Fixture::new(None);
    let scratch = ScratchFs::new(fixture.path());
    let (at, lazy) = (scratch.at("data"), fixture.path().join("lazy"));
    let mut spec = sleeper(&at);
    // From inside the mount it could not be unmounted.
    spec.directory = Some(at.clone());
    add_hooks(&mut spec, &[HookStep::Mount], "mkdir $LEASEWARD_MOUNTS; mount -t tmpfs mine $LEASEWARD_MOUNTS");
    std::fs::write(&lazy, "").unwrap();
    let unmount = format!("[ -e {} ] || umount $LEASEWARD_MOUNTS", lazy.display());
    add_hooks(&mut spec, &[HookStep::Unmount], &unmount);
    let (supervisor, _, mut events) = supervise(&fixture).await;
    supervisor.start(order(spec)).await.unwrap();
    assert_eq!(mounted(&at).len(), 1);
    let name = server_name();
    let stop = supervisor.stop(&name, TOKEN, StopMode::Force);
    tokio::pin!(stop);
    assert!(timeout(Duration::from_millis(400), &mut stop).await.is_err(), "the hook's result was not verified");
    assert_eq!(event_summaries(&mut events, "stuck at unmount").await.len(), 3);
    std::fs::remove_file(&lazy).unwrap();
    timeout(WAIT_MAX, stop).await.unwrap().unwrap();
    assert_eq!(mounted(&at), Vec::<String>::new());
}

#[tokio::test]
async fn successor_of_an_agent_killed_at_any_time_completes_the_teardown() {
    if needs_root() {
        return;
    }
    let fixture = Fixture::new(None);
    let scratch = ScratchFs::new(fixture.path());
    let at = scratch.at("data");
    let (steps, pids) = (fixture.path().join("steps"), fixture.path().join("pids"));
    let mut spec = sleeper(&at);
    add_hooks(&mut spec, &[HookStep::PostStart, HookStep::PostStop], &format!("echo $1 >> {}", steps.display()));
    let spawn_lab = |spec: &ServerSpec| {
        std::fs::write(fixture.path().join("spec.json"), serde_json::to_vec(spec).unwrap()).unwrap();
        fixture.spawn_lab(&["serve", fixture.path().to_str().unwrap()])
    };
    let count = |step: &str| lines(&steps).iter().filter(|line| *line == step).count();

    // The agent dies while the server runs. The server is adopted with its resources, and `post_start` is not repeated.
    let mut agent = spawn_lab(&spec);
    agent.wait_until_ready();
    wait_for("post_start to be on record", WAIT_MAX, || {
        let record = std::fs::read(fixture.path().join("run/pay-0.around")).ok()?;
        (serde_json::from_slice::<serde_json::Value>(&record).ok()?["greeted"] == true).then_some(())
    });
    agent.kill();
    let (supervisor, adopted, mut events) = supervise(&fixture).await;
    assert!(adopted.len() == 1 && mounted(&at).len() == 1);
    event_summaries(&mut events, "ready").await;
    supervisor.stop(&server_name(), TOKEN, StopMode::Force).await.unwrap();
    assert_eq!((mounted(&at), count("post_start"), count("post_stop")), (vec![], 1, 1));
    drop(supervisor);
    // Wait until the supervisor has released its directory.
    while events.recv().await.is_some() {}

    // No agent saw the server exit. The exit is reported after the teardown, and not before.
    let mut agent = spawn_lab(&spec);
    agent.wait_until_ready();
    let shim = fixture.shim_status("pay-0");
    let init = open(shim.init);
    agent.kill();
    signal(shim.shim, Signal::KILL);
    wait_for_exit(&init, WAIT_MAX).expect("the process exits");
    let holder = MountHolder::at(&at);
    let (supervisor, adopted, mut events) = supervise(&fixture).await;
    assert!(adopted.is_empty());
    assert_eq!(event_summaries(&mut events, "stuck at unmount").await, ["1: stuck at unmount"]);
    assert!(supervisor.leftovers().borrow().values().any(|warning| warning.contains("stuck at unmount")));
    drop(holder);
    assert_eq!(exited(&mut events).await, Exit::Unseen);
    assert_eq!((mounted(&at), count("post_stop")), (vec![], 2));
    drop(supervisor);
    // Wait until the supervisor has released its directory.
    while events.recv().await.is_some() {}

    // The agent dies during a start. The running hook is killed, and the mount is removed.
    let hang = format!("echo $$ > {pids}.new; mv {pids}.new {pids}; exec sleep 60", pids = pids.display());
    for (step, script, post_stops) in [
        (HookStep::PreStart, hang.clone(), 3),
        (HookStep::Mount, format!("mount -t tmpfs mine $LEASEWARD_MOUNTS; {hang}"), 3),
    ] {
        let _ = std::fs::remove_file(&pids);
        spec.hooks.insert(step, hook(&script, 60_000));
        let mut agent = spawn_lab(&spec);
        let pid = wait_for("the hook", WAIT_MAX, || lines(&pids).first().map(|pid| pid.parse().unwrap()));
        wait_for("the record", WAIT_MAX, || fixture.path().join("run/pay-0.hook").exists().then_some(()));
        agent.kill();
        assert!(is_alive(pid) && mounted(&at).len() == 1);
        let (supervisor, adopted, mut events) = supervise(&fixture).await;
        assert!(adopted.is_empty());
        let event_kind = loop {
            match next(&mut events).await.1 {
                SupervisorEventKind::Stuck { .. } => {}
                other => break other,
            }
        };
        assert_matches!(
            event_kind,
            SupervisorEventKind::NeverBegan { .. },
            "its agent failed, not the server: {event_kind:?}"
        );
        assert!(!is_alive(pid) && mounted(&at).is_empty() && count("post_stop") == post_stops, "{step:?}");
        drop(supervisor);
        while events.recv().await.is_some() {}
    }
    let remaining: Vec<_> =
        std::fs::read_dir(fixture.path().join("run")).unwrap().flatten().map(|f| f.file_name()).collect();
    assert!(
        !remaining.iter().any(|name| ["pay-0.around", "pay-0.hook"].contains(&name.to_str().unwrap())),
        "{remaining:?}"
    );
}

/// Starts a server with a disk, has `keep` use the disk by other means, and stops the server. The stop must wait until
/// the returned function has ended that use.
async fn stop_waits_for<F: FnOnce()>(reason: &str, keep: impl FnOnce(&str, String) -> F) {
    if needs_root() {
        return;
    }
    let fixture = Fixture::new(None);
    let Some(disk) = Loop::new(&fixture) else { return };
    let scratch = ScratchFs::new(fixture.path());
    let (at, other) = (scratch.at("data"), scratch.at("other"));
    std::fs::create_dir(&other).unwrap();
    let mount = Mount { device: disk.0.clone(), at: at.clone(), fs_type: "ext4".into(), options: Vec::new() };
    let (supervisor, _, mut events) = supervise(&fixture).await;
    supervisor.start(order(ServerSpec { mounts: vec![mount], ..sleeper(&at) })).await.unwrap();
    event_summaries(&mut events, "ready").await;
    let release = keep(&at, other);
    let stop = tokio::spawn(async move { supervisor.stop(&server_name(), TOKEN, StopMode::Force).await });
    let (_, SupervisorEventKind::Stuck { step: HookStep::Unmount, why }) = next(&mut events).await else {
        panic!("not stuck")
    };
    assert!(why.to_string().contains(reason) && !stop.is_finished(), "{why}");
    release();
    timeout(WAIT_MAX, stop).await.unwrap().unwrap().unwrap();
}

#[tokio::test]
async fn bind_mount_of_the_disk_keeps_the_server_stuck() {
    stop_waits_for("ground/other", |at, other| {
        run("mount", &["--bind", &format!("{at}/lost+found"), &other]);
        move || drop(run("umount", &[&other]))
    })
    .await;
}

#[tokio::test]
async fn lazily_unmounted_disk_keeps_the_server_stuck() {
    stop_waits_for("is still in use", |at, _| {
        let file = std::fs::File::create(format!("{at}/open")).unwrap();
        run("umount", &["-l", at]);
        move || drop(file)
    })
    .await;
}

#[tokio::test]
async fn mount_point_behind_symbolic_links_is_mounted_and_unmounted() {
    if needs_root() {
        return;
    }
    let fixture = Fixture::new(None);
    let scratch = ScratchFs::new(fixture.path());
    std::os::unix::fs::symlink("second", scratch.at("first")).unwrap();
    std::os::unix::fs::symlink(scratch.at("real"), scratch.at("second")).unwrap();
    let (supervisor, _, _events) = supervise(&fixture).await;
    // The first start creates the target.
    for at in ["first", "first/"] {
        supervisor.start(order(sleeper(&scratch.at(at)))).await.unwrap();
        assert_eq!(mounted(&scratch.at("real")).len(), 1);
        timeout(WAIT_MAX, supervisor.stop(&server_name(), TOKEN, StopMode::Force)).await.unwrap().unwrap();
        assert_eq!(mounted(&scratch.at("real")).len(), 0);
    }
}

#[tokio::test]
async fn faulty_mount_ends_the_server_unless_it_is_paused() {
    if needs_root() {
        return;
    }
    let fixture = Fixture::new(None);
    let scratch = ScratchFs::new(fixture.path());
    let at = scratch.at("data");
    let (supervisor, _, mut events) = supervise(&fixture).await;
    supervisor.start(order(sleeper(&at))).await.unwrap();
    event_summaries(&mut events, "ready").await;
    supervisor.hold([server_name()].into()).await.unwrap();
    for (options, event) in [("remount,ro", "unhealthy"), ("remount,rw", "ready")] {
        run("mount", &["-o", options, &at]);
        assert_eq!(event_summaries(&mut events, event).await.len(), 1);
    }
    run("umount", &[&at]);
    event_summaries(&mut events, "unhealthy").await;
    // A restart in place would run on the bare directory.
    let error = supervisor.restart_in_place(&server_name(), TOKEN).await.unwrap_err();
    assert!(error.to_string().contains("no longer mounted"), "{error}");
    event_summaries(&mut events, "gave up").await;

    supervisor.start(order(sleeper(&at))).await.unwrap();
    drop(supervisor);
    while events.recv().await.is_some() {}
    run("mount", &["-o", "remount,ro", &at]);
    let (supervisor, _, mut events) = supervise(&fixture).await;
    supervisor.hold([].into()).await.unwrap();
    event_summaries(&mut events, "gave up").await;
    assert_eq!(mounted(&at), Vec::<String>::new());
}
