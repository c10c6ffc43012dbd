//! Tests check hooks, reload hooks and draining.

use std::collections::BTreeMap;
use std::fs;
use std::sync::atomic::Ordering;
use std::time::Duration;

use leaseward_state::config::SyncState;
use leaseward_state::config::spec::{DrainRule, Layout, SetHook};
use leaseward_sync::limits::UNDONE_AT_ONCE;
use leaseward_test_support::left_out;

use super::world::*;
use super::{hook, script};

#[tokio::test]
async fn failed_check_keeps_the_old_version_and_is_retried() {
    let mut world = World::new();
    // As root the check sees the new version at the set's path; any user sees it at `{tree}`.
    world.keep("app", |spec| spec.check = script("! grep -q bad {tree}/a"));
    world.want("app", world.voter.publish(1, &[("a", "good")]));
    world.applied("app", 1).await;
    world.want("app", world.voter.publish(2, &[("a", "bad")]));
    let why = world.rejected(2).await;
    assert!(why.starts_with("LW0811") && why.contains("exited with 1"), "{why}");
    assert_eq!(world.read("app/a"), "good");
    assert!(!world.path(".app.leaseward-next").exists(), "what was refused is left on the disk");
    // Once the hook is fixed, the same version is applied automatically.
    world.keep("app", |spec| spec.check = script("grep -q bad {tree}/a"));
    world.applied("app", 2).await;
    assert_eq!(world.read("app/a"), "bad");
}

/// Returns a check that logs each file it runs on, and hangs on a bad one while `hangs` exists.
fn hanging(world: &World) -> Option<SetHook> {
    let (runs, hangs) = (world.path("runs"), world.temp.path().join("hangs"));
    fs::write(&hangs, "").unwrap();
    let (runs, hangs) = (runs.display(), hangs.display());
    let text =
        format!("cat {{tree}}/a >> {runs}; while grep -q bad {{tree}}/a && test -e {hangs}; do sleep 0.05; done");
    script(&text).map(|hook| SetHook { timeout_ms: 3_600_000, ..hook })
}

#[tokio::test]
async fn hung_check_is_cancelled_once_its_result_is_not_needed() {
    let mut world = World::new();
    let begin = |world: &World, number| {
        world.keep("app", |spec| (spec.drain, spec.check) = (DrainRule::First, hanging(world)));
        world.want("app", world.voter.publish(number, &[("a", &format!("bad{number} "))]));
    };
    begin(&world, 1);
    world.until_file("runs", "bad1 ").await;
    assert!(world.gate.is_shut());
    world.wanted.send_modify(BTreeMap::clear);
    world.gate.opens().await;
    assert!(!world.path(".app.leaseward-next").exists(), "what nobody has checked is left on the disk");

    begin(&world, 2);
    world.until_file("runs", "bad1 bad2 ").await;
    world.want("app", world.voter.publish(3, &[("a", "good ")]));
    world.applied("app", 3).await;

    begin(&world, 4);
    world.until_file("runs", "bad1 bad2 good bad4 ").await;
    world.keep("app", |spec| spec.check = script("test -d {tree}"));
    world.applied("app", 4).await;

    begin(&world, 5);
    world.until_file("runs", "bad1 bad2 good bad4 bad5 ").await;
    world.stop().await;
    assert_eq!(world.read("app/a"), "bad4 ");
    assert!(
        !world.seen.iter().any(|report| matches!(report.state, SyncState::Rejected { .. })),
        "{:?}",
        world.states()
    );
}

#[tokio::test]
async fn check_continues_when_its_version_is_released() {
    let mut world = World::new();
    world.keep("app", |spec| spec.check = hanging(&world));
    let one = world.voter.publish(1, &[("a", "bad")]);
    world.order("app", |wanted| wanted.staged = Some(one));
    world.until_file("runs", "bad").await;
    world.want("app", one);
    // This report comes long after the first test for cancellation.
    world.until(|report| matches!(report.state, SyncState::Running { .. })).await;
    assert_eq!(world.read("runs"), "bad");
    fs::remove_file(world.temp.path().join("hangs")).unwrap();
    world.applied("app", 1).await;
}

#[tokio::test]
async fn failed_reload_rolls_back_and_is_not_retried() {
    let mut world = World::new();
    let log = world.temp.path().join("reloads");
    let reload =
        format!("cat $LEASEWARD_TARGET/a >> {0}; echo >> {0}; ! grep -q bad $LEASEWARD_TARGET/a", log.display());
    world.keep("app", |spec| spec.reload = script(&reload));
    world.want("app", world.voter.publish(1, &[("a", "good")]));
    world.applied("app", 1).await;
    let bad = world.voter.publish(2, &[("a", "bad")]);
    world.want("app", bad);
    let why = world.rejected(2).await;
    assert!(why.starts_with("LW0812"), "{why}");
    assert_eq!(world.read("app/a"), "good");
    assert_eq!(fs::read_to_string(&log).unwrap(), "good\nbad\ngood\n", "the old version was loaded again");
    // There is no automatic retry, but an operator can request one.
    world.order("app", |wanted| wanted.attempt = 1);
    world.rejected(2).await;
    let reloads = fs::read_to_string(&log).unwrap();
    assert_eq!(reloads, "good\nbad\ngood\nbad\ngood\n", "{reloads}");
    // A changed command is tried at once.
    world.keep("app", |spec| spec.reload = script("true"));
    world.applied("app", 2).await;
    world.want("app", world.voter.publish(3, &[("a", "better")]));
    world.applied("app", 3).await;
}

#[tokio::test]
async fn rollback_restores_published_content_despite_drift() {
    let mut world = World::new();
    world.keep("app", |spec| spec.reload = script("! grep -q bad $LEASEWARD_TARGET/a"));
    world.want("app", world.voter.publish(1, &[("a", "good"), ("b", "1")]));
    world.applied("app", 1).await;
    world.at_rest("app").await;
    fs::write(world.path("app/a"), "by hand").unwrap();
    world.until(|report| matches!(report.state, SyncState::Drifted { .. })).await;
    world.want("app", world.voter.publish(2, &[("a", "bad"), ("b", "1")]));
    world.rejected(2).await;
    assert_eq!(world.read("app/a"), "good");
}

/// This happens after a rollout that was rolled back before it reached this member.
#[tokio::test]
async fn version_with_unchanged_files_causes_no_reload_or_drain() {
    let mut world = World::new();
    let log = world.temp.path().join("reloads");
    let reload = script(&format!("cat $LEASEWARD_TARGET/a >> {}", log.display()));
    world.keep("app", |spec| (spec.drain, spec.reload) = (DrainRule::Always, reload));
    world.want("app", world.voter.publish(1, &[("a", "1")]));
    world.applied("app", 1).await;
    world.at_rest("app").await;
    let before = world.gate.0.lock().unwrap().clone();
    world.want("app", world.voter.publish(3, &[("a", "1")]));
    world.applied("app", 3).await;
    assert_eq!(fs::read_to_string(&log).unwrap(), "1", "it was loaded again");
    assert_eq!(*world.gate.0.lock().unwrap(), before, "the machine left its load balancer");
    // A drifted file may have been loaded.
    let four = world.voter.publish(4, &[("a", "1")]);
    world.change_and_want("app", four, |app| fs::write(app.join("a"), "by hand").unwrap());
    world.applied("app", 4).await;
    assert_eq!((world.read("app/a"), fs::read_to_string(&log).unwrap()), ("1".into(), "11".into()));
}

#[tokio::test]
async fn a_machine_leaves_its_load_balancer_when_the_set_asks_for_it() {
    let mut world = World::new();
    world.keep("app", |spec| spec.drain = DrainRule::Always);
    world.want("app", world.voter.publish(1, &[("a", "1")]));
    world.applied("app", 1).await;
    world.want("app", world.voter.publish(2, &[("a", "2")]));
    world.applied("app", 2).await;
    let door = world.gate.0.lock().unwrap().clone();
    assert_eq!(door, ["leave", "leave", "come back", "leave", "come back"], "first it has no version at all");
    assert!(world.seen.iter().any(|report| report.state == SyncState::Draining && report.applied == 1));
    world.keep("app", |spec| spec.drain = DrainRule::First);
    world.want("app", world.voter.publish(3, &[("a", "3")]));
    world.applied("app", 3).await;
    assert!(world.gate.0.lock().unwrap().iter().filter(|word| **word == "leave").count() == 3, "it was disturbed");
}

#[tokio::test]
async fn machine_does_not_wait_for_a_set_that_is_no_longer_wanted() {
    let mut world = World::new();
    let refused = |world: &World| {
        world.keep("app", |spec| (spec.drain, spec.check) = (DrainRule::First, hook(&["false"])));
        world.want("app", world.voter.publish(1, &[("a", "1")]));
    };
    refused(&world);
    world.rejected(1).await;
    assert!(world.gate.is_shut(), "a machine without a version is in");
    world.wanted.send_modify(BTreeMap::clear);
    world.gate.opens().await;
    refused(&world);
    world.rejected(1).await;
    assert!(world.gate.is_shut(), "it came back before the set was wanted again");
    // This is the wanted state under a pin without a version.
    world.keep("app", |spec| spec.scan_each_ms = 20);
    world.order("app", |wanted| wanted.live = None);
    world.until(|report| report.state == SyncState::Disabled).await;
    assert!(world.gate.is_shut(), "it serves with nothing");
    write(&world.path("app"), &[("a", "an operator's")]);
    world.gate.opens().await;
}

#[tokio::test]
async fn check_sees_ignored_files_and_leaves_nothing_behind() {
    let mut world = World::new();
    world.keep("app", |spec| spec.ignore = vec!["certs/*.pem".into(), "*.log".into()]);
    world.want("app", world.voter.publish(1, &[("a", "1")]));
    world.applied("app", 1).await;
    fs::create_dir(world.path("app/certs")).unwrap();
    fs::write(world.path("app/certs/x.pem"), "first").unwrap();
    // The check's files would obstruct the program's own file, or count as drift.
    let check =
        script("test -s {tree}/certs/x.pem && echo worse > {tree}/certs/x.pem && touch {tree}/new.log {tree}/new");
    world.keep("app", |spec| spec.check = check);
    let two = world.voter.publish(2, &[("a", "2")]);
    world.order("app", |wanted| wanted.staged = Some(two));
    world.until(|report| report.state == SyncState::OnDisk { version: 2 }).await;
    let next: Vec<_> =
        fs::read_dir(world.path(".app.leaseward-next")).unwrap().map(|entry| entry.unwrap().file_name()).collect();
    assert_eq!((next, world.read("app/certs/x.pem")), (vec!["a".into()], "first".into()));
    // The program keeps writing until the switch.
    fs::write(world.path("app/certs/y.pem"), "second").unwrap();
    fs::rename(world.path("app/certs/y.pem"), world.path("app/certs/x.pem")).unwrap();
    world.want("app", two);
    world.applied("app", 2).await;
    assert_eq!((world.read("app/a"), world.read("app/certs/x.pem")), ("2".into(), "second".into()));
    assert!(!world.path("app/new").exists() && !world.path("app/new.log").exists());
}

#[tokio::test]
async fn version_rolled_back_during_a_drain_never_becomes_live() {
    let mut world = World::new();
    world.keep("app", |spec| (spec.drain, spec.drain_ms) = (DrainRule::Always, 3_600_000));
    world.want("app", world.voter.publish(1, &[("a", "1")]));
    world.applied("app", 1).await;
    world.gate.opens().await;
    world.gate.1.store(true, Ordering::Relaxed);
    world.want("app", world.voter.publish(2, &[("a", "bad")]));
    world.until(|report| report.state == SyncState::Draining).await;
    // The rollback has the files that are already live, so the machine does not drain.
    world.want("app", world.voter.publish(3, &[("a", "1")]));
    world.applied("app", 3).await;
    world.gate.opens().await;
    assert!(!world.seen.iter().any(|report| report.applied == 2), "{:?}", world.states());

    // Nor does it stay out if its live version is wanted again.
    let three = world.wanted.borrow()[&set("app")].live.unwrap();
    world.want("app", world.voter.publish(5, &[("a", "bad")]));
    world.until(|report| report.state == SyncState::Draining).await;
    world.want("app", three);
    world.gate.opens().await;

    // Nor does a stopping member wait for the drain.
    world.want("app", world.voter.publish(6, &[("a", "6")]));
    world.until(|report| report.state == SyncState::Draining).await;
    world.stop().await;
    assert_eq!(world.read("app/a"), "1");
}

#[tokio::test]
async fn frequent_versions_share_one_drain_timeout() {
    let mut world = World::new();
    world.keep("app", |spec| (spec.drain, spec.drain_ms) = (DrainRule::Always, 600));
    world.want("app", world.voter.publish(1, &[("a", "1")]));
    world.applied("app", 1).await;
    world.gate.opens().await;
    world.gate.1.store(true, Ordering::Relaxed);
    let turns = world.gate.0.lock().unwrap().len();
    for number in 2.. {
        assert!(number < 100, "it never takes any: {:?}", world.states());
        world.want("app", world.voter.publish(number, &[("a", &number.to_string())]));
        // Wait until this version is staged. Otherwise none ever would be on a slow disk.
        let ready = world.until(|report| report.applied > 1 || report.state == SyncState::Draining).await;
        if ready.applied > 1 {
            break;
        }
        let some = world.until(|report| report.applied > 1);
        if tokio::time::timeout(std::time::Duration::from_millis(100), some).await.is_ok() {
            break;
        }
    }
    world.gate.opens().await;
    let told = world.gate.0.lock().unwrap()[turns..].to_vec();
    assert!(told.iter().filter(|told| **told == "come back").count() <= 1, "it goes in and out: {told:?}");
}

/// The machine keeps the old version, and must free the drain slot for the others.
#[tokio::test]
async fn machine_returns_to_its_load_balancer_after_a_failed_switch() {
    use rustix::fs::{IFlags, ioctl_getflags, ioctl_setflags};
    let mut world = World::new();
    world.keep("app", |spec| (spec.drain, spec.layout) = (DrainRule::Always, Layout::Files));
    world.want("app", world.voter.publish(1, &[("a", "1"), ("b", "1")]));
    world.applied("app", 1).await;
    let file = fs::File::open(world.path("app/b")).unwrap();
    let usual = ioctl_getflags(&file).unwrap_or(IFlags::empty());
    if ioctl_setflags(&file, usual | IFlags::IMMUTABLE).is_err() {
        left_out!("needs root, and a file system with immutable files");
        return;
    }
    world.want("app", world.voter.publish(2, &[("a", "2"), ("b", "2")]));
    world.rejected(2).await;
    let kept = world.read("app/a");
    let came_back = tokio::time::timeout(BOUND, world.gate.opens()).await;
    ioctl_setflags(&file, usual).unwrap();
    came_back.unwrap();
    assert_eq!(kept, "1");
    world.applied("app", 2).await;
}

#[tokio::test]
async fn interrupted_reload_runs_again_while_the_next_version_is_unavailable() {
    let mut world = World::new();
    let reload = script(&format!("cat $LEASEWARD_TARGET/a >> {}", world.path("loaded").display()));
    world.keep("app", |spec| (spec.reload, spec.drain) = (reload, DrainRule::Always));
    world.want("app", world.voter.publish(1, &[("a", "1")]));
    world.applied("app", 1).await;
    world.stop().await;
    // The markers that a crash during the reload leaves.
    for note in ["reload-due", "reload-out"] {
        fs::write(world.temp.path().join("state/sets/app").join(note), "").unwrap();
    }
    let two = world.voter.publish(2, &[("a", "2")]);
    world.voter.blobs.lock().unwrap().remove(&two.manifest);
    world.want("app", two);
    world.start();
    world.applied("app", 1).await;
    assert_eq!(world.read("loaded"), "11");
    world.gate.opens().await;
}

#[tokio::test]
async fn failing_reload_drains_with_backoff_and_once_per_retry() {
    let mut world = World::new();
    let (runs, fails) = (world.path("runs"), world.path("fails"));
    let reload = script(&format!("printf x >> {}; ! test -e {}", runs.display(), fails.display()));
    world.keep("app", |spec| (spec.reload, spec.drain, spec.scan_each_ms) = (reload, DrainRule::Always, 10));
    world.want("app", world.voter.publish(1, &[("a", "1")]));
    world.applied("app", 1).await;
    fs::write(fails, "").unwrap();
    let began = tokio::time::Instant::now();
    world.want("app", world.voter.publish(2, &[("a", "2")]));
    // The reloads of v1, v2 and the rollback, and enough retries to include pauses of one and two seconds.
    world.until_file("runs", &"x".repeat(4 + UNDONE_AT_ONCE as usize)).await;
    assert!(began.elapsed() > Duration::from_secs(2), "{:?}", began.elapsed());
}

#[tokio::test]
async fn a_repair_that_took_long_to_prepare_shows_the_drift_again_until_the_machine_drains() {
    let mut world = World::new();
    world.keep("app", |spec| (spec.check, spec.drain) = (hanging(&world), DrainRule::Always));
    let hangs = world.temp.path().join("hangs");
    fs::remove_file(&hangs).unwrap();
    world.want("app", world.voter.publish(1, &[("a", "bad")]));
    world.applied("app", 1).await;
    world.at_rest("app").await;
    fs::write(&hangs, "").unwrap();
    fs::write(world.path("app/a"), "by hand").unwrap();
    world.order("app", |wanted| wanted.attempt += 1);
    world.until(|report| matches!(report.state, SyncState::Running { .. })).await;
    fs::remove_file(&hangs).unwrap();
    let next = world.until(|_| true).await;
    assert!(matches!(next.state, SyncState::Drifted { .. }), "{:?}", world.states());
    world.until_file("app/a", "bad").await;
}
