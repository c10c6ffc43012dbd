//! Tests check hooks, reload hooks and draining.

use std::assert_matches;
use std::collections::BTreeMap;
use std::fs;
use std::sync::atomic::Ordering;
use std::time::Duration;

use leaseward_state::config::SyncState;
use leaseward_state::config::spec::{DrainRule, Layout};
use leaseward_state::server::Hook;
use leaseward_sync::limits::UNDONE_AT_ONCE;
use leaseward_test_support::left_out;
use leaseward_test_support::wait::until;

use super::fixture::*;
use super::{hook, script};

#[tokio::test]
async fn failed_check_keeps_the_old_version_and_is_retried() {
    let mut fixture = Fixture::new();
    // As root the check sees the new version at the set's path; any user sees it at `{tree}`.
    fixture.set_policy("app", |spec| spec.check = script("! grep -q bad {tree}/a"));
    fixture.want("app", fixture.voter.publish(1, &[("a", "good")]));
    fixture.applied("app", 1).await;
    fixture.want("app", fixture.voter.publish(2, &[("a", "bad")]));
    let reason = fixture.rejected(2).await;
    assert!(reason.starts_with("LW0811") && reason.contains("exited with 1"), "{reason}");
    assert_eq!(fixture.read("app/a"), "good");
    assert!(!fixture.path(".app.leaseward-next").exists(), "the rejected version is left on the disk");
    // Once the hook is fixed, the same version is applied automatically.
    fixture.set_policy("app", |spec| spec.check = script("grep -q bad {tree}/a"));
    fixture.applied("app", 2).await;
    assert_eq!(fixture.read("app/a"), "bad");
}

/// Returns a check that logs each file it runs on, and hangs on a bad one while `hangs` exists.
fn hanging(fixture: &Fixture) -> Option<Hook> {
    let (runs, hangs) = (fixture.path("runs"), fixture.temp.path().join("hangs"));
    fs::write(&hangs, "").unwrap();
    let (runs, hangs) = (runs.display(), hangs.display());
    let text =
        format!("cat {{tree}}/a >> {runs}; while grep -q bad {{tree}}/a && test -e {hangs}; do sleep 0.05; done");
    script(&text).map(|hook| Hook { timeout_ms: 3_600_000, ..hook })
}

#[tokio::test]
async fn hung_check_is_cancelled_once_its_result_is_not_needed() {
    let mut fixture = Fixture::new();
    let begin = |fixture: &Fixture, number| {
        fixture.set_policy("app", |spec| (spec.drain, spec.check) = (DrainRule::First, hanging(fixture)));
        fixture.want("app", fixture.voter.publish(number, &[("a", &format!("bad{number} "))]));
    };
    begin(&fixture, 1);
    fixture.until_file("runs", "bad1 ").await;
    assert!(fixture.gate.is_drained());
    fixture.wanted.send_modify(BTreeMap::clear);
    fixture.gate.until_in_service().await;
    assert!(!fixture.path(".app.leaseward-next").exists(), "an unchecked version is left on the disk");

    begin(&fixture, 2);
    fixture.until_file("runs", "bad1 bad2 ").await;
    fixture.want("app", fixture.voter.publish(3, &[("a", "good ")]));
    fixture.applied("app", 3).await;

    begin(&fixture, 4);
    fixture.until_file("runs", "bad1 bad2 good bad4 ").await;
    fixture.set_policy("app", |spec| spec.check = script("test -d {tree}"));
    fixture.applied("app", 4).await;

    begin(&fixture, 5);
    fixture.until_file("runs", "bad1 bad2 good bad4 bad5 ").await;
    fixture.stop().await;
    assert_eq!(fixture.read("app/a"), "bad4 ");
    assert!(
        !fixture.seen.iter().any(|report| matches!(report.state, SyncState::Rejected { .. })),
        "{:?}",
        fixture.states()
    );
}

#[tokio::test]
async fn check_continues_when_its_version_is_released() {
    let mut fixture = Fixture::new();
    fixture.set_policy("app", |spec| spec.check = hanging(&fixture));
    let v1 = fixture.voter.publish(1, &[("a", "bad")]);
    fixture.order("app", |wanted| wanted.staged = Some(v1));
    fixture.until_file("runs", "bad").await;
    fixture.want("app", v1);
    // This report comes long after the first test for cancellation.
    fixture.until(|report| matches!(report.state, SyncState::Running { .. })).await;
    assert_eq!(fixture.read("runs"), "bad");
    fs::remove_file(fixture.temp.path().join("hangs")).unwrap();
    fixture.applied("app", 1).await;
}

#[tokio::test]
async fn resync_request_survives_a_policy_change() {
    let mut fixture = Fixture::new();
    fixture.set_policy("app", |spec| spec.check = hanging(&fixture));
    let hangs = fixture.temp.path().join("hangs");
    fs::remove_file(&hangs).unwrap();
    fixture.want("app", fixture.voter.publish(1, &[("a", "bad")]));
    fixture.applied("app", 1).await;
    fixture.until_cleaned_up("app").await;

    fs::write(&hangs, "").unwrap();
    fs::write(fixture.path("app/a"), "by hand").unwrap();
    fixture.order("app", |wanted| wanted.attempt += 1);
    fixture.until_file("runs", "badbad").await;
    // This cancels the repair's check. The drift rule alone would repair nothing.
    fixture.set_policy("app", |spec| spec.check = script("test -d {tree}"));
    fixture.until_file("app/a", "bad").await;
}

#[tokio::test]
async fn files_of_a_withdrawn_policy_neither_load_nor_fail_the_version() {
    let mut fixture = Fixture::new();
    let (runs, loaded, hangs) = (fixture.path("runs"), fixture.path("loaded"), fixture.temp.path().join("hangs"));
    let check = format!(
        "printf x >> {}; test -e {{tree}}/a; while test -e {}; do sleep 0.05; done",
        runs.display(),
        hangs.display()
    );
    let check = script(&check).map(|hook| Hook { timeout_ms: 3_600_000, ..hook });
    let reload = script(&format!("cat {{tree}}/a >> {}; test ! -e {{tree}}/rendered", loaded.display()));
    fixture.set_policy("app", |spec| (spec.check, spec.reload) = (check, reload));
    fixture.want("app", fixture.voter.publish(1, &[("a", "plain"), ("rendered.tmpl", "{{ 1 + 1 }}")]));
    fixture.applied("app", 1).await;

    fs::write(&hangs, "").unwrap();
    fixture.set_policy("app", |spec| spec.templates = true);
    fixture.until_file("runs", "xx").await;
    fixture.set_policy("app", |spec| spec.templates = false);
    // A member that has this set also has the policy.
    fixture.want("other", fixture.voter.publish(1, &[("a", "1")]));
    fixture.applied("other", 1).await;
    fs::remove_file(&hangs).unwrap();
    until("the rendered files are gone", || !fixture.path(".app.leaseward-next").exists()).await;
    fixture.order("app", |wanted| wanted.attempt = 1);
    fixture.until(|report| report.terms.attempt == 1 && report.state == SyncState::Applied).await;
    assert_eq!(fixture.read("loaded"), "plain");

    fixture.set_policy("app", |spec| spec.templates = true);
    fixture.rejected(1).await;
    fixture.set_policy("app", |spec| spec.templates = false);
    fixture.applied("app", 1).await;
}

#[tokio::test]
async fn failed_first_reload_is_retried() {
    let mut fixture = Fixture::new();
    let up = fixture.temp.path().join("up");
    fixture.set_policy("app", |spec| spec.reload = script(&format!("test -e {}", up.display())));
    fixture.want("app", fixture.voter.publish(1, &[("a", "1")]));
    let reason = fixture.rejected(1).await;
    assert!(reason.starts_with("LW0812"), "{reason}");
    fs::write(&up, "").unwrap();
    fixture.applied("app", 1).await;
}

#[tokio::test]
async fn failed_reload_rolls_back_and_is_not_retried() {
    let mut fixture = Fixture::new();
    let log = fixture.temp.path().join("reloads");
    let reload =
        format!("cat $LEASEWARD_TARGET/a >> {0}; echo >> {0}; ! grep -q bad $LEASEWARD_TARGET/a", log.display());
    fixture.set_policy("app", |spec| spec.reload = script(&reload));
    fixture.want("app", fixture.voter.publish(1, &[("a", "good")]));
    fixture.applied("app", 1).await;
    let bad = fixture.voter.publish(2, &[("a", "bad")]);
    fixture.want("app", bad);
    let reason = fixture.rejected(2).await;
    assert!(reason.starts_with("LW0812"), "{reason}");
    assert_eq!(fixture.read("app/a"), "good");
    assert_eq!(fs::read_to_string(&log).unwrap(), "good\nbad\ngood\n", "the old version was loaded again");
    // There is no automatic retry, but an operator can request one.
    fixture.order("app", |wanted| wanted.attempt = 1);
    fixture.rejected(2).await;
    let reloads = fs::read_to_string(&log).unwrap();
    assert_eq!(reloads, "good\nbad\ngood\nbad\ngood\n", "{reloads}");
    // A changed command is tried at once.
    fixture.set_policy("app", |spec| spec.reload = script("true"));
    fixture.applied("app", 2).await;
    fixture.want("app", fixture.voter.publish(3, &[("a", "better")]));
    fixture.applied("app", 3).await;
}

#[tokio::test]
async fn rollback_restores_published_content_despite_drift() {
    let mut fixture = Fixture::new();
    fixture.set_policy("app", |spec| spec.reload = script("! grep -q bad $LEASEWARD_TARGET/a"));
    fixture.want("app", fixture.voter.publish(1, &[("a", "good"), ("b", "1")]));
    fixture.applied("app", 1).await;
    fixture.until_cleaned_up("app").await;
    fs::write(fixture.path("app/a"), "by hand").unwrap();
    fixture.until(|report| matches!(report.state, SyncState::Drifted { .. })).await;
    fixture.want("app", fixture.voter.publish(2, &[("a", "bad"), ("b", "1")]));
    fixture.rejected(2).await;
    assert_eq!(fixture.read("app/a"), "good");
}

/// This happens after a rollout that was rolled back before it reached this member.
#[tokio::test]
async fn version_with_unchanged_files_causes_no_reload_or_drain() {
    let mut fixture = Fixture::new();
    let log = fixture.temp.path().join("reloads");
    let reload = script(&format!("cat $LEASEWARD_TARGET/a >> {}", log.display()));
    fixture.set_policy("app", |spec| (spec.drain, spec.reload) = (DrainRule::Always, reload));
    fixture.want("app", fixture.voter.publish(1, &[("a", "1")]));
    fixture.applied("app", 1).await;
    fixture.until_cleaned_up("app").await;
    let before = fixture.gate.0.lock().unwrap().clone();
    fixture.want("app", fixture.voter.publish(3, &[("a", "1")]));
    fixture.applied("app", 3).await;
    assert_eq!(fs::read_to_string(&log).unwrap(), "1", "it was loaded again");
    assert_eq!(*fixture.gate.0.lock().unwrap(), before, "the machine left its load balancer");
    // A version that changes no file does not discard a local edit either.
    let v4 = fixture.voter.publish(4, &[("a", "1")]);
    fixture.change_and_want("app", v4, |app| fs::write(app.join("a"), "by hand").unwrap());
    fixture.until(|report| report.applied == 4 && matches!(report.state, SyncState::Drifted { .. })).await;
    assert_eq!((fixture.read("app/a"), fs::read_to_string(&log).unwrap()), ("by hand".into(), "1".into()));
    // A repair reloads, because the drifted file may have been loaded.
    fixture.order("app", |wanted| wanted.attempt += 1);
    fixture.until(|report| report.applied == 4 && report.state == SyncState::Applied).await;
    assert_eq!((fixture.read("app/a"), fs::read_to_string(&log).unwrap()), ("1".into(), "11".into()));
}

#[tokio::test]
async fn machine_drains_if_the_policy_requires_it() {
    let mut fixture = Fixture::new();
    fixture.set_policy("app", |spec| spec.drain = DrainRule::Always);
    fixture.want("app", fixture.voter.publish(1, &[("a", "1")]));
    fixture.applied("app", 1).await;
    fixture.want("app", fixture.voter.publish(2, &[("a", "2")]));
    fixture.applied("app", 2).await;
    let gate_calls = fixture.gate.0.lock().unwrap().clone();
    assert_eq!(gate_calls, ["leave", "leave", "come back", "leave", "come back"], "first it has no version at all");
    assert!(fixture.seen.iter().any(|report| report.state == SyncState::Draining && report.applied == 1));
    fixture.set_policy("app", |spec| spec.drain = DrainRule::First);
    fixture.want("app", fixture.voter.publish(3, &[("a", "3")]));
    fixture.applied("app", 3).await;
    assert!(
        fixture.gate.0.lock().unwrap().iter().filter(|call| **call == "leave").count() == 3,
        "the machine drained needlessly"
    );
}

#[tokio::test]
async fn machine_does_not_wait_for_a_set_that_is_no_longer_wanted() {
    let mut fixture = Fixture::new();
    let refused = |fixture: &Fixture| {
        fixture.set_policy("app", |spec| (spec.drain, spec.check) = (DrainRule::First, hook(&["false"])));
        fixture.want("app", fixture.voter.publish(1, &[("a", "1")]));
    };
    refused(&fixture);
    fixture.rejected(1).await;
    assert!(fixture.gate.is_drained(), "a machine without a version is in service");
    fixture.wanted.send_modify(BTreeMap::clear);
    fixture.gate.until_in_service().await;
    refused(&fixture);
    fixture.rejected(1).await;
    assert!(fixture.gate.is_drained(), "it came back before the set was wanted again");
    // This is the wanted state under a pin without a version.
    fixture.set_policy("app", |spec| spec.scan_each_ms = 20);
    fixture.order("app", |wanted| wanted.live = None);
    fixture.until(|report| report.state == SyncState::Disabled).await;
    assert!(fixture.gate.is_drained(), "the machine serves without a version");
    write(&fixture.path("app"), &[("a", "an operator's")]);
    fixture.gate.until_in_service().await;
}

#[tokio::test]
async fn check_sees_ignored_files_and_leaves_nothing_behind() {
    let mut fixture = Fixture::new();
    fixture.set_policy("app", |spec| spec.ignore = vec!["certs/*.pem".into(), "*.log".into()]);
    fixture.want("app", fixture.voter.publish(1, &[("a", "1")]));
    fixture.applied("app", 1).await;
    fs::create_dir(fixture.path("app/certs")).unwrap();
    fs::write(fixture.path("app/certs/x.pem"), "first").unwrap();
    // The check's files would obstruct the program's own file, or count as drift.
    let check =
        script("test -s {tree}/certs/x.pem && echo worse > {tree}/certs/x.pem && touch {tree}/new.log {tree}/new");
    fixture.set_policy("app", |spec| spec.check = check);
    let v2 = fixture.voter.publish(2, &[("a", "2")]);
    fixture.order("app", |wanted| wanted.staged = Some(v2));
    fixture.until(|report| report.state == SyncState::OnDisk { version: 2 }).await;
    let next: Vec<_> =
        fs::read_dir(fixture.path(".app.leaseward-next")).unwrap().map(|entry| entry.unwrap().file_name()).collect();
    assert_eq!((next, fixture.read("app/certs/x.pem")), (vec!["a".into()], "first".into()));
    // The program keeps writing until the switch.
    fs::write(fixture.path("app/certs/y.pem"), "second").unwrap();
    fs::rename(fixture.path("app/certs/y.pem"), fixture.path("app/certs/x.pem")).unwrap();
    fixture.want("app", v2);
    fixture.applied("app", 2).await;
    assert_eq!((fixture.read("app/a"), fixture.read("app/certs/x.pem")), ("2".into(), "second".into()));
    assert!(!fixture.path("app/new").exists() && !fixture.path("app/new.log").exists());
}

#[tokio::test]
async fn version_rolled_back_during_a_drain_never_becomes_live() {
    let mut fixture = Fixture::new();
    fixture.set_policy("app", |spec| (spec.drain, spec.drain_ms) = (DrainRule::Always, 3_600_000));
    fixture.want("app", fixture.voter.publish(1, &[("a", "1")]));
    fixture.applied("app", 1).await;
    fixture.gate.until_in_service().await;
    fixture.gate.1.store(true, Ordering::Relaxed);
    fixture.want("app", fixture.voter.publish(2, &[("a", "bad")]));
    fixture.until(|report| report.state == SyncState::Draining).await;
    // The rollback has the files that are already live, so the machine does not drain.
    fixture.want("app", fixture.voter.publish(3, &[("a", "1")]));
    fixture.applied("app", 3).await;
    fixture.gate.until_in_service().await;
    assert!(!fixture.seen.iter().any(|report| report.applied == 2), "{:?}", fixture.states());

    // Nor does it stay out if its live version is wanted again.
    let v3 = fixture.wanted.borrow()[&set("app")].live.unwrap();
    fixture.want("app", fixture.voter.publish(5, &[("a", "bad")]));
    fixture.until(|report| report.state == SyncState::Draining).await;
    fixture.want("app", v3);
    fixture.gate.until_in_service().await;

    // Nor does a stopping member wait for the drain.
    fixture.want("app", fixture.voter.publish(6, &[("a", "6")]));
    fixture.until(|report| report.state == SyncState::Draining).await;
    fixture.stop().await;
    assert_eq!(fixture.read("app/a"), "1");
}

/// The machine keeps the old version, and must free the drain slot for the others.
#[tokio::test]
async fn machine_returns_to_its_load_balancer_after_a_failed_switch() {
    use rustix::fs::{IFlags, ioctl_getflags, ioctl_setflags};
    let mut fixture = Fixture::new();
    fixture.set_policy("app", |spec| (spec.drain, spec.layout) = (DrainRule::Always, Layout::Files));
    fixture.want("app", fixture.voter.publish(1, &[("a", "1"), ("b", "1")]));
    fixture.applied("app", 1).await;
    let file = fs::File::open(fixture.path("app/b")).unwrap();
    let usual = ioctl_getflags(&file).unwrap_or(IFlags::empty());
    if ioctl_setflags(&file, usual | IFlags::IMMUTABLE).is_err() {
        left_out!("needs root, and a file system with immutable files");
        return;
    }
    fixture.want("app", fixture.voter.publish(2, &[("a", "2"), ("b", "2")]));
    fixture.rejected(2).await;
    let content = fixture.read("app/a");
    let undrained = tokio::time::timeout(BOUND, fixture.gate.until_in_service()).await;
    ioctl_setflags(&file, usual).unwrap();
    undrained.unwrap();
    assert_eq!(content, "1");
    fixture.applied("app", 2).await;
}

#[tokio::test]
async fn interrupted_reload_runs_again_while_the_next_version_is_unavailable() {
    let mut fixture = Fixture::new();
    let reload = script(&format!("cat $LEASEWARD_TARGET/a >> {}", fixture.path("loaded").display()));
    fixture.set_policy("app", |spec| (spec.reload, spec.drain) = (reload, DrainRule::Always));
    fixture.want("app", fixture.voter.publish(1, &[("a", "1")]));
    fixture.applied("app", 1).await;
    fixture.stop().await;
    // The markers that a crash during the reload leaves.
    for marker in ["reload-due", "reload-out"] {
        fs::write(fixture.temp.path().join("state/sets/app").join(marker), "").unwrap();
    }
    let v2 = fixture.voter.publish(2, &[("a", "2")]);
    fixture.voter.blobs.lock().unwrap().remove(&v2.manifest);
    fixture.want("app", v2);
    fixture.start();
    fixture.applied("app", 1).await;
    assert_eq!(fixture.read("loaded"), "11");
    fixture.gate.until_in_service().await;
}

#[tokio::test]
async fn failing_reload_drains_with_backoff_and_once_per_retry() {
    let mut fixture = Fixture::new();
    let (runs, fails) = (fixture.path("runs"), fixture.path("fails"));
    let reload = script(&format!("printf x >> {}; ! test -e {}", runs.display(), fails.display()));
    fixture.set_policy("app", |spec| (spec.reload, spec.drain, spec.scan_each_ms) = (reload, DrainRule::Always, 10));
    fixture.want("app", fixture.voter.publish(1, &[("a", "1")]));
    fixture.applied("app", 1).await;
    fs::write(fails, "").unwrap();
    let started = tokio::time::Instant::now();
    fixture.want("app", fixture.voter.publish(2, &[("a", "2")]));
    // The reloads of v1, v2 and the rollback, and enough retries to include pauses of one and two seconds.
    fixture.until_file("runs", &"x".repeat(4 + UNDONE_AT_ONCE as usize)).await;
    assert!(started.elapsed() > Duration::from_secs(2), "{:?}", started.elapsed());
}

#[tokio::test]
async fn slow_repair_reports_drift_until_the_machine_drains() {
    let mut fixture = Fixture::new();
    fixture.set_policy("app", |spec| (spec.check, spec.drain) = (hanging(&fixture), DrainRule::Always));
    let hangs = fixture.temp.path().join("hangs");
    fs::remove_file(&hangs).unwrap();
    fixture.want("app", fixture.voter.publish(1, &[("a", "bad")]));
    fixture.applied("app", 1).await;
    fixture.until_cleaned_up("app").await;
    fs::write(&hangs, "").unwrap();
    fs::write(fixture.path("app/a"), "by hand").unwrap();
    fixture.order("app", |wanted| wanted.attempt += 1);
    fixture.until(|report| matches!(report.state, SyncState::Running { .. })).await;
    fs::remove_file(&hangs).unwrap();
    let next = fixture.until(|_| true).await;
    assert_matches!(next.state, SyncState::Drifted { .. }, "{:?}", fixture.states());
    fixture.until_file("app/a", "bad").await;
}

/// A stall that outlasts the drain timeout lets a later version start another drain.
mod timed {
    use super::*;

    #[tokio::test]
    async fn frequent_versions_share_one_drain_timeout() {
        let mut fixture = Fixture::new();
        fixture.set_policy("app", |spec| (spec.drain, spec.drain_ms) = (DrainRule::Always, 600));
        fixture.want("app", fixture.voter.publish(1, &[("a", "1")]));
        fixture.applied("app", 1).await;
        fixture.gate.until_in_service().await;
        fixture.gate.1.store(true, Ordering::Relaxed);
        let calls_before = fixture.gate.0.lock().unwrap().len();
        for number in 2.. {
            assert!(number < 100, "no version is applied: {:?}", fixture.states());
            fixture.want("app", fixture.voter.publish(number, &[("a", &number.to_string())]));
            // Wait until this version is staged. Otherwise none ever would be on a slow disk.
            let ready = fixture.until(|report| report.applied > 1 || report.state == SyncState::Draining).await;
            if ready.applied > 1 {
                break;
            }
            let any_applied = fixture.until(|report| report.applied > 1);
            if tokio::time::timeout(std::time::Duration::from_millis(100), any_applied).await.is_ok() {
                break;
            }
        }
        fixture.gate.until_in_service().await;
        let calls = fixture.gate.0.lock().unwrap()[calls_before..].to_vec();
        assert!(
            calls.iter().filter(|calls| **calls == "come back").count() <= 1,
            "the machine drains repeatedly: {calls:?}"
        );
    }
}
