//! Tests that drift of any kind is reported, hides no other drift and is repaired.

use std::fs;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{MetadataExt as _, symlink};
use std::process::{Command, Stdio};

use leaseward_state::config::SyncState;
use leaseward_state::config::spec::{DriftRule, Layout};
use leaseward_sync::member::Report;
use leaseward_test_support::left_out;

use super::{hook, script};
use crate::fixture::*;

/// Returns the descriptions in the next drift report that `predicate` accepts.
async fn drifted(fixture: &mut Fixture, predicate: impl Fn(&[String]) -> bool) -> Vec<String> {
    let describe = |state: &SyncState| match state {
        SyncState::Drifted { paths, .. } => {
            paths.iter().map(|drift| format!("{} {}", drift.path, drift.what)).collect()
        }
        _ => Vec::new(),
    };
    let report = fixture.until(|report| predicate(&describe(&report.state))).await;
    describe(&report.state)
}

fn mentions(drifts: &[String], text: &str) -> bool {
    drifts.iter().any(|drifts| drifts.contains(text))
}

#[tokio::test]
async fn unexpected_entry_hides_no_other_drift() {
    let mut fixture = Fixture::new();
    fixture.set_policy("app", |spec| spec.ignore = vec!["cache".into()]);
    fixture.want("app", fixture.voter.publish(1, &[("a", "1"), ("d/b", "1")]));
    fixture.applied("app", 1).await;
    let odd = std::ffi::OsStr::from_bytes(b"\xff\n");
    fs::create_dir(fixture.path("app/cache")).unwrap();
    fs::write(fixture.path("app/cache").join(odd), "a program's own").unwrap();
    fs::write(fixture.path("app").join(odd), "odd").unwrap();
    fs::write(fixture.path("app/d/b"), "by hand").unwrap();
    drifted(&mut fixture, |drifts| mentions(drifts, "d/b content") && mentions(drifts, "\u{fffd}\n extra")).await;
    let deep = (0..200).fold(fixture.path("app/deep"), |path, _| path.join("d"));
    fs::create_dir_all(deep).unwrap();
    drifted(&mut fixture, |drifts| mentions(drifts, "d/b content") && mentions(drifts, "deep extra")).await;
    // The entry blocks nothing, and programs' files are preserved under their own names.
    fixture.set_policy("app", |spec| (spec.drift, spec.ignore) = (DriftRule::Repair, vec!["cache".into()]));
    fixture.applied("app", 1).await;
    assert_eq!(fixture.read("app/d/b"), "1");
    assert!(!fixture.path("app").join(odd).exists() && !fixture.path("app/deep").exists());
    assert_eq!(fs::read_to_string(fixture.path("app/cache").join(odd)).unwrap(), "a program's own");
}

#[tokio::test]
async fn drift_names_its_author() {
    if !rustix::process::geteuid().is_root() {
        left_out!("fanotify needs root");
        return;
    }
    let mut fixture = Fixture::new();
    // Scan as rarely as possible, so that only the watch can find the drift.
    fixture.want("app", fixture.voter.publish(1, &[("a", "1"), ("d/b", "1"), ("d/c", "1")]));
    fixture.applied("app", 1).await;
    fixture.until_cleaned_up("app").await;
    // The process lives until it is told to exit, because an exited process cannot be identified.
    let work = "echo by hand > d/b; rm d/c; mkdir ../new; echo x > ../new/e; mv ../new new; read -r _";
    let mut editor = Command::new("sh");
    editor.args(["-c", work]).current_dir(fixture.path("app")).stdin(Stdio::piped());
    let mut editor = editor.spawn().unwrap();
    let drifts = drifted(&mut fixture, |drifts| mentions(drifts, "new/e extra")).await;
    drop(editor.stdin.take());
    editor.wait().unwrap();
    assert!(mentions(&drifts, "d/b content by ") && mentions(&drifts, "root with sh"), "{drifts:?}");
    // `rm` and `mv` may be gone by then.
    assert!(mentions(&drifts, "d/c missing") && mentions(&drifts, "new extra"), "{drifts:?}");
    // A repair clears the attribution.
    fixture.order("app", |wanted| wanted.attempt = 1);
    fixture.applied("app", 1).await;
    // Do not write in place: a child that another test is starting might be the last to close the file.
    fs::write(fixture.temp.path().join("b"), "by this process").unwrap();
    fs::rename(fixture.temp.path().join("b"), fixture.path("app/d/b")).unwrap();
    let drifts = drifted(&mut fixture, |drifts| mentions(drifts, "d/b content")).await;
    assert!(!mentions(&drifts, " by "), "{drifts:?}");
}

#[tokio::test]
async fn drift_report_explains_a_refused_adoption() {
    let mut fixture = Fixture::new();
    fixture.set_policy("app", |spec| (spec.drift, spec.scan_each_ms) = (DriftRule::Adopt, 100));
    fixture.want("app", fixture.voter.publish(1, &[("d/a", "1")]));
    fixture.applied("app", 1).await;
    fs::write(fixture.path("app/d/a"), "by hand").unwrap();
    let drifts = drifted(&mut fixture, |drifts| mentions(drifts, "a content")).await;
    assert!(!mentions(&drifts, "not adopted"), "{drifts:?}");
    symlink("/etc", fixture.path("app/out")).unwrap();
    let drifts = drifted(&mut fixture, |drifts| mentions(drifts, "out extra")).await;
    assert!(mentions(&drifts[..1], "not adopted: LW0804") && mentions(&drifts[..1], "app/out"), "{drifts:?}");
    fs::remove_file(fixture.path("app/out")).unwrap();
    drifted(&mut fixture, |drifts| mentions(drifts, "a content") && !mentions(drifts, "not adopted")).await;
}

#[tokio::test]
async fn target_replaced_by_a_link_is_drift_and_the_link_is_not_followed() {
    let mut fixture = Fixture::new();
    fixture.set_policy("app", |spec| (spec.drift, spec.scan_each_ms) = (DriftRule::Repair, 100));
    fixture.want("app", fixture.voter.publish(1, &[("a", "1")]));
    fixture.applied("app", 1).await;
    fixture.until_cleaned_up("app").await;
    let elsewhere = fixture.temp.path().join("elsewhere");
    fs::create_dir(&elsewhere).unwrap();
    fs::write(elsewhere.join("a"), "somebody else's").unwrap();
    fs::rename(fixture.path("app"), fixture.path("aside")).unwrap();
    symlink(&elsewhere, fixture.path("app")).unwrap();
    let drifts = drifted(&mut fixture, |drifts| mentions(drifts, "not repaired")).await;
    assert!(mentions(&drifts, "LW0805") && mentions(&drifts, " content"), "{drifts:?}");
    // An operator's request does not report success either.
    fixture.order("app", |wanted| wanted.attempt = 1);
    drifted(&mut fixture, |drifts| mentions(drifts, "not repaired")).await;
    assert_eq!(fs::read_to_string(elsewhere.join("a")).unwrap(), "somebody else's");
    fs::remove_file(fixture.path("app")).unwrap();
    fs::rename(fixture.path("aside"), fixture.path("app")).unwrap();
    fixture.applied("app", 1).await;
    assert_eq!(fixture.read("app/a"), "1");
}

#[tokio::test]
async fn files_layout_repairs_a_directory_that_changed_its_type() {
    let mut fixture = Fixture::new();
    fixture.set_policy("app", |spec| (spec.layout, spec.scan_each_ms) = (Layout::Files, 100));
    fixture.want("app", fixture.voter.publish(1, &[("a", "1"), ("d/e/b", "1"), ("f/c", "1")]));
    fixture.applied("app", 1).await;
    let elsewhere = fixture.temp.path().join("elsewhere");
    fs::create_dir_all(elsewhere.join("e")).unwrap();
    fs::write(elsewhere.join("e/b"), "somebody else's").unwrap();
    fs::remove_dir_all(fixture.path("app/d")).unwrap();
    symlink(&elsewhere, fixture.path("app/d")).unwrap();
    fs::remove_dir_all(fixture.path("app/f")).unwrap();
    fs::write(fixture.path("app/f"), "a note").unwrap();
    let drifts = drifted(&mut fixture, |drifts| mentions(drifts, "d content") && mentions(drifts, "f content")).await;
    assert!(mentions(&drifts, "d/e/b missing") && mentions(&drifts, "f/c missing"), "{drifts:?}");
    fixture.order("app", |wanted| wanted.attempt = 1);
    fixture.applied("app", 1).await;
    assert_eq!((fixture.read("app/d/e/b"), fixture.read("app/f/c")), ("1".into(), "1".into()));
    assert_eq!(fs::read_to_string(elsewhere.join("e/b")).unwrap(), "somebody else's");
    assert_eq!(fs::read_to_string(fixture.temp.path().join("state/sets/app/found/f")).unwrap(), "a note");

    // A directory with unmanaged files is not removed for a file of the set, but does not block the set forever.
    fs::remove_file(fixture.path("app/a")).unwrap();
    fs::create_dir(fixture.path("app/a")).unwrap();
    fs::write(fixture.path("app/a/mine"), "mine").unwrap();
    fixture.set_policy("app", |spec| spec.drift = DriftRule::Repair);
    let drifts = drifted(&mut fixture, |drifts| mentions(drifts, "not repaired")).await;
    assert!(mentions(&drifts, "LW0805") && mentions(&drifts, "app/a"), "{drifts:?}");
    assert_eq!(fixture.read("app/a/mine"), "mine");
    fs::remove_file(fixture.path("app/a/mine")).unwrap();
    fixture.applied("app", 1).await;
    assert_eq!(fixture.read("app/a"), "1");
}

#[tokio::test]
async fn drift_stays_drift_after_a_layout_change() {
    let mut fixture = Fixture::new();
    let files: &[(&str, &str)] = &[("a", "1"), ("d/b", "1")];
    fixture.want("app", fixture.voter.publish(1, files));
    fixture.applied("app", 1).await;
    for (round, layout) in [(1, Layout::Files), (2, Layout::Tree), (3, Layout::Files)] {
        // The result must be the same whether the member sees the policy or the edit first.
        fs::write(fixture.path("app/a"), "by hand").unwrap();
        fixture.set_policy("app", |spec| spec.layout = layout);
        drifted(&mut fixture, |drifts| mentions(drifts, "a content")).await;
        assert_eq!(fixture.read("app/a"), "by hand", "the rule is to report");
        fixture.order("app", |wanted| wanted.attempt = round);
        fixture.applied("app", 1).await;
        assert_eq!(fixture.read("app/a"), "1");
        if layout == Layout::Files {
            assert!(!fixture.path(".app.leaseward-prev").exists(), "a whole tree is left over");
        }
    }
    assert!(!fixture.states().iter().any(|state| state.contains("rejected")), "{:?}", fixture.states());
    // A directory with unmanaged files is not converted to the tree layout.
    fs::write(fixture.path("app/hosts"), "not ours").unwrap();
    fixture.set_policy("app", |spec| spec.layout = Layout::Tree);
    let reason = fixture.rejected(1).await;
    assert!(reason.starts_with("LW0805") && reason.contains("app/hosts"), "{reason}");
    assert_eq!(fixture.read("app/hosts"), "not ours");
    // The set's files stay managed, whatever is published until an operator decides.
    fixture.want("app", fixture.voter.publish(2, &[("a", "2"), ("d/b", "1")]));
    fixture.rejected(2).await;
    assert_eq!(fixture.read("app/a"), "1");
    fixture.set_policy("app", |spec| spec.layout = Layout::Files);
    fixture.applied("app", 2).await;
    fs::remove_file(fixture.path("app/hosts")).unwrap();
    fixture.set_policy("app", |spec| spec.layout = Layout::Tree);
    fixture.want("app", fixture.voter.publish(3, &[("a", "3"), ("d/b", "1")]));
    fixture.applied("app", 3).await;
    assert!(fixture.path(".app.leaseward-prev").exists(), "it is a whole tree now");
}

#[tokio::test]
async fn drift_while_stopped_is_found_at_the_next_start() {
    let mut fixture = Fixture::new();
    fixture.want("app", fixture.voter.publish(1, &[("a", "1")]));
    fixture.applied("app", 1).await;
    fixture.stop().await;
    fs::write(fixture.path("app/a"), "by hand").unwrap();
    let before = fixture.seen.len();
    fixture.start();
    drifted(&mut fixture, |drifts| mentions(drifts, "a content")).await;
    assert!(
        !fixture.seen[before..].iter().any(|report| report.state == SyncState::Applied),
        "the version was reported as applied"
    );
}

#[tokio::test]
async fn files_layout_check_sees_the_whole_version_before_any_replacement() {
    for uses_placeholder in [true, false] {
        let mut fixture = Fixture::new();
        let path = if uses_placeholder { "{tree}" } else { "$LEASEWARD_TARGET" };
        let check = format!("cat {path}/a {path}/d/b >> {}; ! grep -q bad {path}/a", fixture.path("seen").display());
        fixture.set_policy("app", |spec| (spec.layout, spec.check) = (Layout::Files, script(&check)));
        fs::create_dir_all(fixture.path("app")).unwrap();
        fs::write(fixture.path("app/hosts"), "not ours").unwrap();
        fixture.want("app", fixture.voter.publish(1, &[("a", "1"), ("d/b", "b")]));
        if !uses_placeholder {
            let reason = fixture.rejected(1).await;
            assert!(reason.starts_with("LW0811") && reason.contains("{tree}"), "it would pass for nothing: {reason}");
            continue;
        }
        fixture.applied("app", 1).await;
        fixture.want("app", fixture.voter.publish(2, &[("a", "bad"), ("d/b", "b")]));
        let reason = fixture.rejected(2).await;
        assert!(reason.starts_with("LW0811"), "{reason}");
        assert_eq!((fixture.read("app/a"), fixture.read("seen")), ("1".into(), "1bbadb".into()));
        assert!(!fixture.path("app/.leaseward-stage").exists(), "the rejected version is left on the disk");
        fixture.want("app", fixture.voter.publish(3, &[("a", "3"), ("d/b", "b")]));
        fixture.applied("app", 3).await;
        assert_eq!(fixture.read("app/a"), "3");
        assert_eq!(fs::metadata(fixture.path("app/a")).unwrap().nlink(), 1);
    }
}

#[tokio::test]
async fn reload_interrupted_by_a_crash_runs_at_the_next_start() {
    let mut fixture = Fixture::new();
    let reload =
        format!("cat $LEASEWARD_TARGET/a >> {0}; ! grep -q bad $LEASEWARD_TARGET/a", fixture.path("loaded").display());
    fixture.set_policy("app", |spec| spec.reload = script(&reload));
    fixture.want("app", fixture.voter.publish(1, &[("a", "1")]));
    fixture.applied("app", 1).await;
    let marker = fixture.temp.path().join("state/sets/app/reload-due");
    assert!(!marker.exists(), "it was done");
    fixture.stop().await;
    // The marker that a crash after the switch leaves.
    fs::write(&marker, "").unwrap();
    fixture.start();
    fixture.applied("app", 1).await;
    assert_eq!(fixture.read("loaded"), "11");
    assert!(!marker.exists());
    fixture.stop().await;
    fixture.start();
    fixture.applied("app", 1).await;
    assert_eq!(fixture.read("loaded"), "11", "once is enough");
    fixture.stop().await;

    // A first version cannot be rolled back. Its reload stays pending, and neither a restart nor a policy change clears
    // it.
    let mut fixture = Fixture::new();
    fixture.set_policy("app", |spec| spec.reload = hook(&["false"]));
    fixture.want("app", fixture.voter.publish(1, &[("a", "1")]));
    fixture.rejected(1).await;
    fixture.set_policy("app", |spec| spec.scan_each_ms = 50_000);
    fixture.stop().await;
    fixture.start();
    fixture.rejected(1).await;
    assert!(!fixture.states().iter().any(|state| state == "1 applied"), "{:?}", fixture.states());
    fixture.set_policy("app", |spec| spec.reload = hook(&["true"]));
    fixture.applied("app", 1).await;
}

#[tokio::test]
async fn owner_policy_is_enforced_like_content() {
    if !rustix::process::geteuid().is_root() {
        left_out!("chown needs root");
        return;
    }
    for layout in [Layout::Tree, Layout::Files] {
        let mut fixture = Fixture::new();
        fixture.set_policy("app", |spec| (spec.layout, spec.scan_each_ms) = (layout, 100));
        fixture.want("app", fixture.voter.publish(1, &[("a", "1"), ("d/b", "1")]));
        fixture.applied("app", 1).await;
        let owner = |fixture: &Fixture, path: &str| {
            fs::metadata(fixture.path(path)).map(|meta| (meta.uid(), meta.gid())).unwrap()
        };
        assert_eq!(owner(&fixture, "app/a"), (0, 0));
        // A policy change alone changes the owner, without a new version and under any drift rule.
        fixture.set_policy("app", |spec| spec.owner = Some("1:2".into()));
        let owner_applied = async {
            while [owner(&fixture, "app/a"), owner(&fixture, "app/d"), owner(&fixture, "app/d/b")] != [(1, 2); 3] {
                tokio::time::sleep(std::time::Duration::from_millis(5)).await;
            }
        };
        tokio::time::timeout(BOUND, owner_applied).await.expect("the owner is applied");
        assert!(!fixture.states().iter().any(|state| state.contains("Drifted")), "{:?}", fixture.states());
        // A manual change of the owner is drift.
        std::os::unix::fs::chown(fixture.path("app/d/b"), Some(3), None).unwrap();
        drifted(&mut fixture, |drifts| mentions(drifts, "d/b owner")).await;
        fixture.set_policy("app", |spec| spec.drift = DriftRule::Repair);
        fixture.applied("app", 1).await;
        assert_eq!(owner(&fixture, "app/d/b"), (1, 2));
        // Some paths may have another owner. Reused content does not bring its old owner along.
        fixture.set_policy("app", |spec| spec.owner = Some("1:2, d=3:4, d/*.pub=5:6".into()));
        fixture.want("app", fixture.voter.publish(2, &[("d/a", "1"), ("d/b", "2"), ("d/c.pub", "2"), ("e", "2")]));
        fixture.applied("app", 2).await;
        let owners = ["app/d", "app/d/a", "app/d/b", "app/d/c.pub", "app/e"].map(|path| owner(&fixture, path));
        assert_eq!(owners, [(3, 4), (3, 4), (3, 4), (5, 6), (1, 2)], "{layout:?}");
    }
}

#[tokio::test]
async fn set_without_an_owner_policy_ignores_owners() {
    if !rustix::process::geteuid().is_root() {
        left_out!("chown needs root");
        return;
    }
    for layout in [Layout::Tree, Layout::Files] {
        let mut fixture = Fixture::new();
        fixture.set_policy("app", |spec| (spec.layout, spec.scan_each_ms) = (layout, 100));
        fixture.want("app", fixture.voter.publish(1, &[("a", "1"), ("b", "1")]));
        fixture.applied("app", 1).await;
        std::os::unix::fs::chown(fixture.path("app/a"), Some(5), Some(6)).unwrap();
        fs::write(fixture.path("app/b"), "x").unwrap();
        let drifts = drifted(&mut fixture, |drifts| mentions(drifts, "b content")).await;
        assert!(!mentions(&drifts, "a owner"), "{drifts:?}");
        fixture.set_policy("app", |spec| spec.drift = DriftRule::Repair);
        fixture.applied("app", 1).await;
        assert_eq!(fs::metadata(fixture.path("app/a")).unwrap().uid(), 5, "the file keeps its owner");
    }
}

/// Removes the set `app`, and waits until the member has released it.
async fn remove_set(fixture: &Fixture) {
    fixture.wanted.send_modify(|wanted| drop(wanted.remove(&set("app"))));
    // A busy member does not read the wanted state, so it would miss a deletion that is followed by a recreation.
    let lock = fs::File::open(fixture.temp.path().join("state/sets/app/lock")).unwrap();
    let released = async {
        while lock.try_lock().is_err() {
            tokio::time::sleep(std::time::Duration::from_millis(2)).await;
        }
    };
    tokio::time::timeout(BOUND, released).await.expect("the member releases the set");
    lock.unlock().unwrap();
}

#[tokio::test]
async fn files_of_a_removed_set_are_not_repaired() {
    let mut fixture = Fixture::new();
    fixture.set_policy("app", |spec| (spec.drift, spec.scan_each_ms) = (DriftRule::Repair, 100));
    fixture.want("app", fixture.voter.publish(1, &[("a", "published")]));
    fixture.applied("app", 1).await;
    fs::write(fixture.path("app/a"), "by hand").unwrap();
    fixture.until_file("app/a", "published").await;

    remove_set(&fixture).await;
    fs::write(fixture.path("app/a"), "by hand").unwrap();
    // Long enough for many scans.
    tokio::time::sleep(std::time::Duration::from_secs(1)).await;
    assert_eq!(fixture.read("app/a"), "by hand");
}

#[tokio::test]
async fn recreated_set_is_reported_again() {
    let mut fixture = Fixture::new();
    let v1 = fixture.voter.publish(1, &[("a", "1")]);
    fixture.want("app", v1);
    fixture.applied("app", 1).await;
    // Deleting the set also deletes its reports.
    remove_set(&fixture).await;
    fixture.want("other", v1);
    fixture.applied("other", 1).await;
    fixture.want("app", v1);
    fixture.applied("app", 1).await;
    // An edit made while the set was deleted is not part of the version.
    remove_set(&fixture).await;
    fixture.want("other", fixture.voter.publish(2, &[("a", "2")]));
    fixture.applied("other", 2).await;
    fs::write(fixture.path("app/a"), "by hand").unwrap();
    fixture.want("app", v1);
    drifted(&mut fixture, |drifts| mentions(drifts, "a content")).await;
    // The member may see both changes at once, as a different version with the same number.
    fixture.want("app", fixture.voter.publish(1, &[("a", "another")]));
    fixture.applied("app", 1).await;
    fixture.want("app", v1);
    fixture.applied("app", 1).await;
    assert_eq!(fixture.read("app/a"), "1");
}

#[tokio::test]
async fn repair_stays_if_its_reload_fails_and_the_reload_is_retried() {
    for layout in [Layout::Tree, Layout::Files] {
        let mut fixture = Fixture::new();
        let broken = fixture.temp.path().join("broken");
        let reload = script(&format!("! test -e {} || {{ echo it is broken; exit 1; }}", broken.display()));
        fixture.set_policy("app", |spec| (spec.layout, spec.reload, spec.scan_each_ms) = (layout, reload.clone(), 100));
        fixture.want("app", fixture.voter.publish(1, &[("a", "1"), ("b", "same")]));
        fixture.applied("app", 1).await;
        fixture.want("app", fixture.voter.publish(2, &[("a", "2"), ("b", "same")]));
        fixture.applied("app", 2).await;

        fs::write(&broken, "").unwrap();
        fs::write(fixture.path("app/a"), "by hand").unwrap();
        fixture.set_policy("app", |spec| spec.drift = DriftRule::Repair);
        let is_expected = |report: &Report| matches!(&report.state, SyncState::Rejected { version: 2, why } if why.to_string().contains("it is broken"));
        let report = fixture.until(is_expected).await;
        assert_eq!((report.applied, fixture.read("app/a")), (2, "2".into()), "{layout:?}: an older version came back");
        // The same holds after a restart.
        fixture.stop().await;
        fixture.start();
        let report = fixture.until(is_expected).await;
        assert_eq!((report.applied, fixture.read("app/a")), (2, "2".into()), "{layout:?}: an older version came back");
        fs::remove_file(&broken).unwrap();
        fixture.applied("app", 2).await;

        // A rejected version rolls back to the previously live one, and no further.
        fixture.set_policy("app", |spec| spec.reload = script("! grep -q bad $LEASEWARD_TARGET/a"));
        fixture.want("app", fixture.voter.publish(3, &[("a", "bad"), ("b", "same")]));
        let report = fixture.until(|report| matches!(&report.state, SyncState::Rejected { version: 3, .. })).await;
        assert_eq!((report.applied, fixture.read("app/a")), (2, "2".into()), "{layout:?}");
    }
}

#[tokio::test]
async fn path_that_is_no_longer_ignored_is_scanned_at_once() {
    let mut fixture = Fixture::new();
    fixture.set_policy("app", |spec| spec.ignore = vec!["*.conf".into()]);
    fixture.want("app", fixture.voter.publish(1, &[("a", "1")]));
    fixture.applied("app", 1).await;
    fs::write(fixture.path("app/x.conf"), "x").unwrap();
    // The next periodic scan would be a minute later.
    fixture.set_policy("app", |spec| spec.ignore.clear());
    fixture.until(|report| matches!(report.state, SyncState::Drifted { all: 1, .. })).await;
    fs::write(fixture.path("app/y.conf"), "y").unwrap();
    fixture.until(|report| matches!(report.state, SyncState::Drifted { all: 2, .. })).await;
}

#[tokio::test]
async fn recurring_drift_is_repaired_with_backoff() {
    let mut fixture = Fixture::new();
    let log = fixture.temp.path().join("reloads");
    let reload = format!("echo >> {}; date +%N > $LEASEWARD_TARGET/a", log.display());
    fixture.set_policy("app", |spec| (spec.drift, spec.reload) = (DriftRule::Repair, script(&reload)));
    fixture.want("app", fixture.voter.publish(1, &[("a", "1"), ("b", "1")]));
    let drifts = drifted(&mut fixture, |drifts| mentions(drifts, "drifted again immediately each time")).await;
    assert!(mentions(&drifts, "a content"), "{drifts:?}");
    let reloads = fs::read(&log).unwrap().len();
    assert!((5..=7).contains(&reloads), "{reloads}");
    // The repair is not abandoned, and an operator's request skips the backoff.
    fixture.applied("app", 1).await;
    fixture.set_policy("app", |spec| spec.reload = None);
    fixture.order("app", |wanted| wanted.attempt = 1);
    let path = fixture.path("app/a");
    fixture.until(|report| report.state == SyncState::Applied && fs::read(&path).is_ok_and(|text| text == b"1")).await;
}

#[tokio::test]
async fn live_version_is_repaired_while_another_is_rejected() {
    let refusals: [fn(&mut leaseward_state::config::spec::SetSpec); 2] = [
        |spec| spec.check = script("! grep -q bad {tree}/a"),
        |spec| spec.reload = script("! grep -q bad $LEASEWARD_TARGET/a"),
    ];
    for (layout, refuse) in
        [Layout::Tree, Layout::Files].into_iter().flat_map(|layout| refusals.map(|refusal| (layout, refusal)))
    {
        let mut fixture = Fixture::new();
        fixture.set_policy("app", |spec| {
            spec.layout = layout;
            refuse(spec);
        });
        fixture.want("app", fixture.voter.publish(1, &[("a", "good"), ("b", "1")]));
        fixture.applied("app", 1).await;
        fixture.want("app", fixture.voter.publish(2, &[("a", "bad"), ("b", "1")]));
        fixture.rejected(2).await;

        fs::write(fixture.path("app/b"), "by hand").unwrap();
        let is_expected = |report: &Report| matches!(&report.state, SyncState::Rejected { version: 2, why } if why.to_string().contains("v1 stays live, and 1 of its files"));
        fixture.until(is_expected).await;
        assert_eq!(fixture.read("app/b"), "by hand", "the rule is to report it");
        // An operator requests full verification.
        fixture.order("app", |wanted| wanted.attempt = 1);
        fixture.until_file("app/b", "1").await;
        fixture.set_policy("app", |spec| spec.drift = DriftRule::Repair);
        fs::write(fixture.path("app/b"), "by hand").unwrap();
        fixture.until_file("app/b", "1").await;
        assert_eq!(fixture.read("app/a"), "good");
        fixture
            .ends_with(
                |last| matches!(&last.state, SyncState::Rejected { version: 2, why } if !why.to_string().contains("drifted")),
            )
            .await;
    }
}

#[tokio::test]
async fn live_version_is_reloaded_once_its_reload_works_again() {
    let mut fixture = Fixture::new();
    let (log, broken) = (fixture.temp.path().join("loaded"), fixture.temp.path().join("broken"));
    let reload = format!("! test -e {} && cat $LEASEWARD_TARGET/a >> {}", broken.display(), log.display());
    fixture.set_policy("app", |spec| {
        (spec.check, spec.reload) = (script("! grep -q bad {tree}/a"), script(&reload));
        (spec.drift, spec.scan_each_ms) = (DriftRule::Repair, 100);
    });
    fixture.want("app", fixture.voter.publish(1, &[("a", "good")]));
    fixture.applied("app", 1).await;
    fixture.want("app", fixture.voter.publish(2, &[("a", "bad")]));
    fixture.rejected(2).await;
    fs::write(&broken, "").unwrap();
    fs::write(fixture.path("app/a"), "by hand").unwrap();
    let is_expected = |report: &Report| {
        matches!(&report.state, SyncState::Rejected { version: 2, why }
            if why.to_string().contains("v1 stays live, and cannot be repaired: LW0812"))
    };
    fixture.until(is_expected).await;
    assert_eq!(fixture.read("app/a"), "good", "the files are repaired anyway");
    fs::remove_file(&broken).unwrap();
    fixture
        .until(|report| matches!(&report.state, SyncState::Rejected { version: 2, why } if !why.to_string().contains("stays live")))
        .await;
    assert_eq!(fs::read_to_string(&log).unwrap(), "goodgood", "at first, and once it works again");
}

#[tokio::test]
async fn first_version_that_never_loaded_is_not_reloaded_for_drift() {
    let mut fixture = Fixture::new();
    let log = fixture.temp.path().join("tried");
    let reload = script(&format!("echo >> {}; exit 1", log.display()));
    fixture.set_policy("app", |spec| (spec.reload, spec.drift, spec.scan_each_ms) = (reload, DriftRule::Repair, 50));
    fixture.want("app", fixture.voter.publish(1, &[("a", "1")]));
    fixture.rejected(1).await;
    let tried = fs::read(&log).unwrap();
    fs::write(fixture.path("app/a"), "by hand").unwrap();
    fixture
        .until(
            |report| matches!(&report.state, SyncState::Rejected { version: 1, why } if why.to_string().contains("files drifted")),
        )
        .await;
    assert_eq!(fs::read(&log).unwrap(), tried);
}

#[tokio::test]
async fn drift_while_disabled_is_found_at_once_afterwards() {
    let mut fixture = Fixture::new();
    let version = fixture.voter.publish(1, &[("a", "1")]);
    fixture.want("app", version);
    fixture.applied("app", 1).await;
    fixture.order("app", |wanted| wanted.live = None);
    fixture.until(|report| report.state == SyncState::Disabled).await;
    fs::write(fixture.path("app/a"), "by hand").unwrap();
    let before = fixture.seen.len();
    fixture.order("app", |wanted| wanted.live = Some(version));
    drifted(&mut fixture, |drifts| mentions(drifts, "a content")).await;
    assert!(
        !fixture.seen[before..].iter().any(|report| report.state == SyncState::Applied),
        "the version was reported as applied"
    );
}
