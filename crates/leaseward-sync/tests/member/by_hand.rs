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
use crate::world::*;

/// Returns the descriptions in the next drift report that `wanted` accepts.
async fn drifted(world: &mut World, wanted: impl Fn(&[String]) -> bool) -> Vec<String> {
    let said = |state: &SyncState| match state {
        SyncState::Drifted { paths, .. } => {
            paths.iter().map(|drift| format!("{} {}", drift.path, drift.what)).collect()
        }
        _ => Vec::new(),
    };
    let report = world.until(|report| wanted(&said(&report.state))).await;
    said(&report.state)
}

fn has(said: &[String], what: &str) -> bool {
    said.iter().any(|said| said.contains(what))
}

#[tokio::test]
async fn unexpected_entry_hides_no_other_drift() {
    let mut world = World::new();
    world.keep("app", |spec| spec.ignore = vec!["cache".into()]);
    world.want("app", world.voter.publish(1, &[("a", "1"), ("d/b", "1")]));
    world.applied("app", 1).await;
    let odd = std::ffi::OsStr::from_bytes(b"\xff\n");
    fs::create_dir(world.path("app/cache")).unwrap();
    fs::write(world.path("app/cache").join(odd), "a program's own").unwrap();
    fs::write(world.path("app").join(odd), "odd").unwrap();
    fs::write(world.path("app/d/b"), "by hand").unwrap();
    drifted(&mut world, |said| has(said, "d/b content") && has(said, "\u{fffd}\n extra")).await;
    let deep = (0..200).fold(world.path("app/deep"), |path, _| path.join("d"));
    fs::create_dir_all(deep).unwrap();
    drifted(&mut world, |said| has(said, "d/b content") && has(said, "deep extra")).await;
    // The entry blocks nothing, and programs' files are preserved under their own names.
    world.keep("app", |spec| (spec.drift, spec.ignore) = (DriftRule::Repair, vec!["cache".into()]));
    world.applied("app", 1).await;
    assert_eq!(world.read("app/d/b"), "1");
    assert!(!world.path("app").join(odd).exists() && !world.path("app/deep").exists());
    assert_eq!(fs::read_to_string(world.path("app/cache").join(odd)).unwrap(), "a program's own");
}

#[tokio::test]
async fn drift_names_its_author() {
    if !rustix::process::geteuid().is_root() {
        left_out!("only root hears who changes files");
        return;
    }
    let mut world = World::new();
    // Scan as rarely as possible, so that only the watch can find the drift.
    world.want("app", world.voter.publish(1, &[("a", "1"), ("d/b", "1"), ("d/c", "1")]));
    world.applied("app", 1).await;
    world.at_rest("app").await;
    // The process lives until it is told to exit, because an exited process cannot be identified.
    let work = "echo by hand > d/b; rm d/c; mkdir ../new; echo x > ../new/e; mv ../new new; read -r _";
    let mut editor = Command::new("sh");
    editor.args(["-c", work]).current_dir(world.path("app")).stdin(Stdio::piped());
    let mut editor = editor.spawn().unwrap();
    let said = drifted(&mut world, |said| has(said, "new/e extra")).await;
    drop(editor.stdin.take());
    editor.wait().unwrap();
    assert!(has(&said, "d/b content by ") && has(&said, "root with sh"), "{said:?}");
    // `rm` and `mv` may be gone by then.
    assert!(has(&said, "d/c missing") && has(&said, "new extra"), "{said:?}");
    // A repair clears the attribution.
    world.order("app", |wanted| wanted.attempt = 1);
    world.applied("app", 1).await;
    // Do not write in place: a child that another test is starting might be the last to close the file.
    fs::write(world.temp.path().join("b"), "by this process").unwrap();
    fs::rename(world.temp.path().join("b"), world.path("app/d/b")).unwrap();
    let said = drifted(&mut world, |said| has(said, "d/b content")).await;
    assert!(!has(&said, " by "), "{said:?}");
}

#[tokio::test]
async fn drift_report_says_why_it_cannot_be_adopted() {
    let mut world = World::new();
    world.keep("app", |spec| (spec.drift, spec.scan_each_ms) = (DriftRule::Adopt, 100));
    world.want("app", world.voter.publish(1, &[("d/a", "1")]));
    world.applied("app", 1).await;
    fs::write(world.path("app/d/a"), "by hand").unwrap();
    let said = drifted(&mut world, |said| has(said, "a content")).await;
    assert!(!has(&said, "not adopted"), "{said:?}");
    symlink("/etc", world.path("app/out")).unwrap();
    let said = drifted(&mut world, |said| has(said, "out extra")).await;
    assert!(has(&said[..1], "not adopted: LW0804") && has(&said[..1], "app/out"), "{said:?}");
    fs::remove_file(world.path("app/out")).unwrap();
    drifted(&mut world, |said| has(said, "a content") && !has(said, "not adopted")).await;
}

#[tokio::test]
async fn target_replaced_by_a_link_is_drift_and_the_link_is_not_followed() {
    let mut world = World::new();
    world.keep("app", |spec| (spec.drift, spec.scan_each_ms) = (DriftRule::Repair, 100));
    world.want("app", world.voter.publish(1, &[("a", "1")]));
    world.applied("app", 1).await;
    world.at_rest("app").await;
    let elsewhere = world.temp.path().join("elsewhere");
    fs::create_dir(&elsewhere).unwrap();
    fs::write(elsewhere.join("a"), "somebody else's").unwrap();
    fs::rename(world.path("app"), world.path("aside")).unwrap();
    symlink(&elsewhere, world.path("app")).unwrap();
    let said = drifted(&mut world, |said| has(said, "not repaired")).await;
    assert!(has(&said, "LW0805") && has(&said, " content"), "{said:?}");
    // An operator's request does not report success either.
    world.order("app", |wanted| wanted.attempt = 1);
    drifted(&mut world, |said| has(said, "not repaired")).await;
    assert_eq!(fs::read_to_string(elsewhere.join("a")).unwrap(), "somebody else's");
    fs::remove_file(world.path("app")).unwrap();
    fs::rename(world.path("aside"), world.path("app")).unwrap();
    world.applied("app", 1).await;
    assert_eq!(world.read("app/a"), "1");
}

#[tokio::test]
async fn files_layout_repairs_a_directory_that_changed_its_type() {
    let mut world = World::new();
    world.keep("app", |spec| (spec.layout, spec.scan_each_ms) = (Layout::Files, 100));
    world.want("app", world.voter.publish(1, &[("a", "1"), ("d/e/b", "1"), ("f/c", "1")]));
    world.applied("app", 1).await;
    let elsewhere = world.temp.path().join("elsewhere");
    fs::create_dir_all(elsewhere.join("e")).unwrap();
    fs::write(elsewhere.join("e/b"), "somebody else's").unwrap();
    fs::remove_dir_all(world.path("app/d")).unwrap();
    symlink(&elsewhere, world.path("app/d")).unwrap();
    fs::remove_dir_all(world.path("app/f")).unwrap();
    fs::write(world.path("app/f"), "a note").unwrap();
    let said = drifted(&mut world, |said| has(said, "d content") && has(said, "f content")).await;
    assert!(has(&said, "d/e/b missing") && has(&said, "f/c missing"), "{said:?}");
    world.order("app", |wanted| wanted.attempt = 1);
    world.applied("app", 1).await;
    assert_eq!((world.read("app/d/e/b"), world.read("app/f/c")), ("1".into(), "1".into()));
    assert_eq!(fs::read_to_string(elsewhere.join("e/b")).unwrap(), "somebody else's");
    assert_eq!(fs::read_to_string(world.temp.path().join("state/sets/app/found/f")).unwrap(), "a note");

    // A directory with unmanaged files is not removed for a file of the set, but does not block the set forever.
    fs::remove_file(world.path("app/a")).unwrap();
    fs::create_dir(world.path("app/a")).unwrap();
    fs::write(world.path("app/a/mine"), "mine").unwrap();
    world.keep("app", |spec| spec.drift = DriftRule::Repair);
    let said = drifted(&mut world, |said| has(said, "not repaired")).await;
    assert!(has(&said, "LW0805") && has(&said, "app/a"), "{said:?}");
    assert_eq!(world.read("app/a/mine"), "mine");
    fs::remove_file(world.path("app/a/mine")).unwrap();
    world.applied("app", 1).await;
    assert_eq!(world.read("app/a"), "1");
}

#[tokio::test]
async fn drift_stays_drift_after_a_layout_change() {
    let mut world = World::new();
    let files: &[(&str, &str)] = &[("a", "1"), ("d/b", "1")];
    world.want("app", world.voter.publish(1, files));
    world.applied("app", 1).await;
    for (round, layout) in [(1, Layout::Files), (2, Layout::Tree), (3, Layout::Files)] {
        // The result must be the same whether the member sees the policy or the edit first.
        fs::write(world.path("app/a"), "by hand").unwrap();
        world.keep("app", |spec| spec.layout = layout);
        drifted(&mut world, |said| has(said, "a content")).await;
        assert_eq!(world.read("app/a"), "by hand", "the rule is to report");
        world.order("app", |wanted| wanted.attempt = round);
        world.applied("app", 1).await;
        assert_eq!(world.read("app/a"), "1");
        if layout == Layout::Files {
            assert!(!world.path(".app.leaseward-prev").exists(), "a whole tree is left over");
        }
    }
    assert!(!world.states().iter().any(|word| word.contains("rejected")), "{:?}", world.states());
    // A directory with unmanaged files is not converted to the tree layout.
    fs::write(world.path("app/hosts"), "not ours").unwrap();
    world.keep("app", |spec| spec.layout = Layout::Tree);
    let why = world.rejected(1).await;
    assert!(why.starts_with("LW0805") && why.contains("app/hosts"), "{why}");
    assert_eq!(world.read("app/hosts"), "not ours");
    // The set's files stay managed, whatever is published until an operator decides.
    world.want("app", world.voter.publish(2, &[("a", "2"), ("d/b", "1")]));
    world.rejected(2).await;
    assert_eq!(world.read("app/a"), "1");
    world.keep("app", |spec| spec.layout = Layout::Files);
    world.applied("app", 2).await;
    fs::remove_file(world.path("app/hosts")).unwrap();
    world.keep("app", |spec| spec.layout = Layout::Tree);
    world.want("app", world.voter.publish(3, &[("a", "3"), ("d/b", "1")]));
    world.applied("app", 3).await;
    assert!(world.path(".app.leaseward-prev").exists(), "it is a whole tree now");
}

#[tokio::test]
async fn drift_while_stopped_is_found_at_the_next_start() {
    let mut world = World::new();
    world.want("app", world.voter.publish(1, &[("a", "1")]));
    world.applied("app", 1).await;
    world.stop().await;
    fs::write(world.path("app/a"), "by hand").unwrap();
    let before = world.seen.len();
    world.start();
    drifted(&mut world, |said| has(said, "a content")).await;
    assert!(!world.seen[before..].iter().any(|report| report.state == SyncState::Applied), "it said that all is well");
}

#[tokio::test]
async fn files_layout_check_sees_the_whole_version_before_any_replacement() {
    for told in [true, false] {
        let mut world = World::new();
        let path = if told { "{tree}" } else { "$LEASEWARD_TARGET" };
        let check = format!("cat {path}/a {path}/d/b >> {}; ! grep -q bad {path}/a", world.path("seen").display());
        world.keep("app", |spec| (spec.layout, spec.check) = (Layout::Files, script(&check)));
        fs::create_dir_all(world.path("app")).unwrap();
        fs::write(world.path("app/hosts"), "not ours").unwrap();
        world.want("app", world.voter.publish(1, &[("a", "1"), ("d/b", "b")]));
        if !told {
            let why = world.rejected(1).await;
            assert!(why.starts_with("LW0811") && why.contains("{tree}"), "it would pass for nothing: {why}");
            continue;
        }
        world.applied("app", 1).await;
        world.want("app", world.voter.publish(2, &[("a", "bad"), ("d/b", "b")]));
        let why = world.rejected(2).await;
        assert!(why.starts_with("LW0811"), "{why}");
        assert_eq!((world.read("app/a"), world.read("seen")), ("1".into(), "1bbadb".into()));
        assert!(!world.path("app/.leaseward-stage").exists(), "what was refused is left on the disk");
        world.want("app", world.voter.publish(3, &[("a", "3"), ("d/b", "b")]));
        world.applied("app", 3).await;
        assert_eq!(world.read("app/a"), "3");
        assert_eq!(fs::metadata(world.path("app/a")).unwrap().nlink(), 1);
    }
}

#[tokio::test]
async fn reload_interrupted_by_a_crash_runs_at_the_next_start() {
    let mut world = World::new();
    let reload =
        format!("cat $LEASEWARD_TARGET/a >> {0}; ! grep -q bad $LEASEWARD_TARGET/a", world.path("loaded").display());
    world.keep("app", |spec| spec.reload = script(&reload));
    world.want("app", world.voter.publish(1, &[("a", "1")]));
    world.applied("app", 1).await;
    let note = world.temp.path().join("state/sets/app/reload-due");
    assert!(!note.exists(), "it was done");
    world.stop().await;
    // The marker that a crash after the switch leaves.
    fs::write(&note, "").unwrap();
    world.start();
    world.applied("app", 1).await;
    assert_eq!(world.read("loaded"), "11");
    assert!(!note.exists());
    world.stop().await;
    world.start();
    world.applied("app", 1).await;
    assert_eq!(world.read("loaded"), "11", "once is enough");
    world.stop().await;

    // A first version cannot be rolled back. Its reload stays pending, and neither a restart nor a policy change clears
    // it.
    let mut world = World::new();
    world.keep("app", |spec| spec.reload = hook(&["false"]));
    world.want("app", world.voter.publish(1, &[("a", "1")]));
    world.rejected(1).await;
    world.keep("app", |spec| spec.scan_each_ms = 50_000);
    world.stop().await;
    world.start();
    world.rejected(1).await;
    assert!(!world.states().iter().any(|word| word == "1 applied"), "{:?}", world.states());
    world.keep("app", |spec| spec.reload = hook(&["true"]));
    world.applied("app", 1).await;
}

#[tokio::test]
async fn owner_policy_is_enforced_like_content() {
    if !rustix::process::geteuid().is_root() {
        left_out!("only root gives files away");
        return;
    }
    for layout in [Layout::Tree, Layout::Files] {
        let mut world = World::new();
        world.keep("app", |spec| (spec.layout, spec.scan_each_ms) = (layout, 100));
        world.want("app", world.voter.publish(1, &[("a", "1"), ("d/b", "1")]));
        world.applied("app", 1).await;
        let owner =
            |world: &World, path: &str| fs::metadata(world.path(path)).map(|meta| (meta.uid(), meta.gid())).unwrap();
        assert_eq!(owner(&world, "app/a"), (0, 0));
        // A policy change alone changes the owner, without a new version and under any drift rule.
        world.keep("app", |spec| spec.owner = Some("1:2".into()));
        let given = async {
            while [owner(&world, "app/a"), owner(&world, "app/d"), owner(&world, "app/d/b")] != [(1, 2); 3] {
                tokio::time::sleep(std::time::Duration::from_millis(5)).await;
            }
        };
        tokio::time::timeout(BOUND, given).await.expect("they are given away");
        assert!(!world.states().iter().any(|word| word.contains("Drifted")), "{:?}", world.states());
        // A manual change of the owner is drift.
        std::os::unix::fs::chown(world.path("app/d/b"), Some(3), None).unwrap();
        drifted(&mut world, |said| has(said, "d/b owner")).await;
        world.keep("app", |spec| spec.drift = DriftRule::Repair);
        world.applied("app", 1).await;
        assert_eq!(owner(&world, "app/d/b"), (1, 2));
        // Some paths may have another owner. Reused content does not bring its old owner along.
        world.keep("app", |spec| spec.owner = Some("1:2, d=3:4, d/*.pub=5:6".into()));
        world.want("app", world.voter.publish(2, &[("d/a", "1"), ("d/b", "2"), ("d/c.pub", "2"), ("e", "2")]));
        world.applied("app", 2).await;
        let owners = ["app/d", "app/d/a", "app/d/b", "app/d/c.pub", "app/e"].map(|path| owner(&world, path));
        assert_eq!(owners, [(3, 4), (3, 4), (3, 4), (5, 6), (1, 2)], "{layout:?}");
    }
}

#[tokio::test]
async fn set_without_an_owner_policy_ignores_owners() {
    if !rustix::process::geteuid().is_root() {
        left_out!("only root gives files away");
        return;
    }
    for layout in [Layout::Tree, Layout::Files] {
        let mut world = World::new();
        world.keep("app", |spec| (spec.layout, spec.scan_each_ms) = (layout, 100));
        world.want("app", world.voter.publish(1, &[("a", "1"), ("b", "1")]));
        world.applied("app", 1).await;
        std::os::unix::fs::chown(world.path("app/a"), Some(5), Some(6)).unwrap();
        fs::write(world.path("app/b"), "x").unwrap();
        let said = drifted(&mut world, |said| has(said, "b content")).await;
        assert!(!has(&said, "a owner"), "{said:?}");
        world.keep("app", |spec| spec.drift = DriftRule::Repair);
        world.applied("app", 1).await;
        assert_eq!(fs::metadata(world.path("app/a")).unwrap().uid(), 5, "it stays with whom it was given to");
    }
}

#[tokio::test]
async fn recreated_set_is_reported_again() {
    let mut world = World::new();
    let one = world.voter.publish(1, &[("a", "1")]);
    world.want("app", one);
    world.applied("app", 1).await;
    // Deleting the set also deletes its reports.
    let forget = async |world: &World| {
        world.wanted.send_modify(|wanted| drop(wanted.remove(&set("app"))));
        // A busy member does not read the wanted state, so it would miss a deletion that is followed by a recreation.
        let lock = fs::File::open(world.temp.path().join("state/sets/app/lock")).unwrap();
        let let_go = async {
            while lock.try_lock().is_err() {
                tokio::time::sleep(std::time::Duration::from_millis(2)).await;
            }
        };
        tokio::time::timeout(BOUND, let_go).await.expect("it lets go of the set");
        lock.unlock().unwrap();
    };
    forget(&world).await;
    world.want("other", one);
    world.applied("other", 1).await;
    world.want("app", one);
    world.applied("app", 1).await;
    // An edit made while the set was deleted is not part of the version.
    forget(&world).await;
    world.want("other", world.voter.publish(2, &[("a", "2")]));
    world.applied("other", 2).await;
    fs::write(world.path("app/a"), "by hand").unwrap();
    world.want("app", one);
    drifted(&mut world, |said| has(said, "a content")).await;
    // The member may see both changes at once, as a different version with the same number.
    world.want("app", world.voter.publish(1, &[("a", "another")]));
    world.applied("app", 1).await;
    world.want("app", one);
    world.applied("app", 1).await;
    assert_eq!(world.read("app/a"), "1");
}

#[tokio::test]
async fn repair_stays_if_its_reload_fails_and_the_reload_is_retried() {
    for layout in [Layout::Tree, Layout::Files] {
        let mut world = World::new();
        let broken = world.temp.path().join("broken");
        let reload = script(&format!("! test -e {} || {{ echo it is broken; exit 1; }}", broken.display()));
        world.keep("app", |spec| (spec.layout, spec.reload, spec.scan_each_ms) = (layout, reload.clone(), 100));
        world.want("app", world.voter.publish(1, &[("a", "1"), ("b", "same")]));
        world.applied("app", 1).await;
        world.want("app", world.voter.publish(2, &[("a", "2"), ("b", "same")]));
        world.applied("app", 2).await;

        fs::write(&broken, "").unwrap();
        fs::write(world.path("app/a"), "by hand").unwrap();
        world.keep("app", |spec| spec.drift = DriftRule::Repair);
        let is_said = |report: &Report| matches!(&report.state, SyncState::Rejected { version: 2, why } if why.contains("it is broken"));
        let report = world.until(is_said).await;
        assert_eq!((report.applied, world.read("app/a")), (2, "2".into()), "{layout:?}: an older version came back");
        // The same holds after a restart.
        world.stop().await;
        world.start();
        let report = world.until(is_said).await;
        assert_eq!((report.applied, world.read("app/a")), (2, "2".into()), "{layout:?}: an older version came back");
        fs::remove_file(&broken).unwrap();
        world.applied("app", 2).await;

        // A rejected version rolls back to the previously live one, and no further.
        world.keep("app", |spec| spec.reload = script("! grep -q bad $LEASEWARD_TARGET/a"));
        world.want("app", world.voter.publish(3, &[("a", "bad"), ("b", "same")]));
        let report = world.until(|report| matches!(&report.state, SyncState::Rejected { version: 3, .. })).await;
        assert_eq!((report.applied, world.read("app/a")), (2, "2".into()), "{layout:?}");
    }
}

#[tokio::test]
async fn path_that_is_no_longer_ignored_is_scanned_at_once() {
    let mut world = World::new();
    world.keep("app", |spec| spec.ignore = vec!["*.conf".into()]);
    world.want("app", world.voter.publish(1, &[("a", "1")]));
    world.applied("app", 1).await;
    fs::write(world.path("app/x.conf"), "x").unwrap();
    // The next periodic scan would be a minute later.
    world.keep("app", |spec| spec.ignore.clear());
    world.until(|report| matches!(report.state, SyncState::Drifted { all: 1, .. })).await;
    fs::write(world.path("app/y.conf"), "y").unwrap();
    world.until(|report| matches!(report.state, SyncState::Drifted { all: 2, .. })).await;
}

#[tokio::test]
async fn recurring_drift_is_repaired_with_backoff() {
    let mut world = World::new();
    let log = world.temp.path().join("reloads");
    let reload = format!("echo >> {}; date +%N > $LEASEWARD_TARGET/a", log.display());
    world.keep("app", |spec| (spec.drift, spec.reload) = (DriftRule::Repair, script(&reload)));
    world.want("app", world.voter.publish(1, &[("a", "1"), ("b", "1")]));
    let said = drifted(&mut world, |said| has(said, "drifted again immediately each time")).await;
    assert!(has(&said, "a content"), "{said:?}");
    let reloads = fs::read(&log).unwrap().len();
    assert!((5..=7).contains(&reloads), "{reloads}");
    // The repair is not abandoned, and an operator's request skips the backoff.
    world.applied("app", 1).await;
    world.keep("app", |spec| spec.reload = None);
    world.order("app", |wanted| wanted.attempt = 1);
    let path = world.path("app/a");
    world.until(|report| report.state == SyncState::Applied && fs::read(&path).is_ok_and(|text| text == b"1")).await;
}

#[tokio::test]
async fn live_version_is_repaired_while_another_is_rejected() {
    let refusals: [fn(&mut leaseward_state::config::spec::SetSpec); 2] = [
        |spec| spec.check = script("! grep -q bad {tree}/a"),
        |spec| spec.reload = script("! grep -q bad $LEASEWARD_TARGET/a"),
    ];
    for (layout, refuse) in
        [Layout::Tree, Layout::Files].into_iter().flat_map(|layout| refusals.map(|how| (layout, how)))
    {
        let mut world = World::new();
        world.keep("app", |spec| {
            spec.layout = layout;
            refuse(spec);
        });
        world.want("app", world.voter.publish(1, &[("a", "good"), ("b", "1")]));
        world.applied("app", 1).await;
        world.want("app", world.voter.publish(2, &[("a", "bad"), ("b", "1")]));
        world.rejected(2).await;

        fs::write(world.path("app/b"), "by hand").unwrap();
        let is_said = |report: &Report| matches!(&report.state, SyncState::Rejected { version: 2, why } if why.contains("v1 stays live, and 1 of its files"));
        world.until(is_said).await;
        assert_eq!(world.read("app/b"), "by hand", "the rule is to report it");
        // An operator requests full verification.
        world.order("app", |wanted| wanted.attempt = 1);
        world.until_file("app/b", "1").await;
        world.keep("app", |spec| spec.drift = DriftRule::Repair);
        fs::write(world.path("app/b"), "by hand").unwrap();
        world.until_file("app/b", "1").await;
        assert_eq!(world.read("app/a"), "good");
        world
            .ends_with(
                |last| matches!(&last.state, SyncState::Rejected { version: 2, why } if !why.contains("drifted")),
            )
            .await;
    }
}

#[tokio::test]
async fn live_version_is_reloaded_once_its_reload_works_again() {
    let mut world = World::new();
    let (log, broken) = (world.temp.path().join("loaded"), world.temp.path().join("broken"));
    let reload = format!("! test -e {} && cat $LEASEWARD_TARGET/a >> {}", broken.display(), log.display());
    world.keep("app", |spec| {
        (spec.check, spec.reload) = (script("! grep -q bad {tree}/a"), script(&reload));
        (spec.drift, spec.scan_each_ms) = (DriftRule::Repair, 100);
    });
    world.want("app", world.voter.publish(1, &[("a", "good")]));
    world.applied("app", 1).await;
    world.want("app", world.voter.publish(2, &[("a", "bad")]));
    world.rejected(2).await;
    fs::write(&broken, "").unwrap();
    fs::write(world.path("app/a"), "by hand").unwrap();
    let is_said = |report: &Report| {
        matches!(&report.state, SyncState::Rejected { version: 2, why }
            if why.contains("v1 stays live, and cannot be repaired: LW0812"))
    };
    world.until(is_said).await;
    assert_eq!(world.read("app/a"), "good", "the files are right all the same");
    fs::remove_file(&broken).unwrap();
    world
        .until(|report| matches!(&report.state, SyncState::Rejected { version: 2, why } if !why.contains("stays live")))
        .await;
    assert_eq!(fs::read_to_string(&log).unwrap(), "goodgood", "at first, and once it works again");
}

#[tokio::test]
async fn first_version_that_never_loaded_is_not_reloaded_for_drift() {
    let mut world = World::new();
    let log = world.temp.path().join("tried");
    let reload = script(&format!("echo >> {}; exit 1", log.display()));
    world.keep("app", |spec| (spec.reload, spec.drift, spec.scan_each_ms) = (reload, DriftRule::Repair, 50));
    world.want("app", world.voter.publish(1, &[("a", "1")]));
    world.rejected(1).await;
    let tried = fs::read(&log).unwrap();
    fs::write(world.path("app/a"), "by hand").unwrap();
    world
        .until(
            |report| matches!(&report.state, SyncState::Rejected { version: 1, why } if why.contains("files drifted")),
        )
        .await;
    assert_eq!(fs::read(&log).unwrap(), tried);
}

#[tokio::test]
async fn drift_while_disabled_is_found_at_once_afterwards() {
    let mut world = World::new();
    let version = world.voter.publish(1, &[("a", "1")]);
    world.want("app", version);
    world.applied("app", 1).await;
    world.order("app", |wanted| wanted.live = None);
    world.until(|report| report.state == SyncState::Disabled).await;
    fs::write(world.path("app/a"), "by hand").unwrap();
    let before = world.seen.len();
    world.order("app", |wanted| wanted.live = Some(version));
    drifted(&mut world, |said| has(said, "a content")).await;
    assert!(!world.seen[before..].iter().any(|report| report.state == SyncState::Applied), "it said that all is well");
}
