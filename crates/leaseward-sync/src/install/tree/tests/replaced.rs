//! Tests who can reach a replaced tree, and how long it is kept.

use crate::install::tree::retired::ReplacedTree;
use std::process::{Command, Stdio};

use super::*;

fn apply(applier: &mut Applier, version: u64) {
    install(applier, version, &Published::new(&[("d/a", &version.to_string())])).unwrap();
}

fn remove_old_trees(machine: &Machine) {
    remove_unused(&machine.dirs.target, &Dir::open(&machine.dirs.state_dir).unwrap(), &Patterns::default()).unwrap();
}

#[test]
fn sibling_trees_are_private() {
    let machine = Machine::new();
    let path = |name: &str| machine.temp.path().join(format!("etc/.app.leaseward-{name}"));
    let mode = |name| path(name).metadata().unwrap().mode() & 0o777;
    let mut applier = machine.open();
    (1..=2).for_each(|version| apply(&mut applier, version));
    assert_eq!(["prev", "next", "prev/tree"].map(mode), [0o700, 0o700, 0o755]);
    drop(applier);
    // As an earlier release left it.
    fs::rename(path("prev/tree"), path("moved")).unwrap();
    fs::rename(path("moved"), path("prev")).unwrap();
    for _ in 0..2 {
        assert_eq!(machine.open().previous().unwrap().version, 1);
        assert_eq!(["prev", "prev/tree"].map(mode), [0o700, 0o755]);
    }
}

#[test]
fn working_directory_is_kept_until_its_process_ends() {
    for (is_managed, last) in [(true, 2), (true, 4), (false, 4)] {
        let machine = Machine::new();
        let mut applier = machine.open();
        if is_managed {
            apply(&mut applier, 1);
        } else {
            write(&machine.dirs.target, &[("d/a", "1")]);
        }
        let mut process = Command::new("cat").current_dir(machine.path("d")).stdin(Stdio::piped()).spawn().unwrap();
        let target = applier.target();
        assert_eq!(stale_process(&target).unwrap(), None);
        (1..=last).for_each(|version| apply(&mut applier, version));
        drop(applier);
        machine.open().hand_over().unwrap();
        remove_old_trees(&machine);
        assert_eq!(fs::read_to_string(format!("/proc/{}/cwd/a", process.id())).unwrap(), "1");
        assert!(stale_process(&target).unwrap().unwrap().contains(&process.id().to_string()));
        process.wait().unwrap();
        remove_old_trees(&machine);
        assert_eq!(machine.siblings(), ["app"]);
    }
}

#[test]
fn working_directory_is_kept_if_the_agent_stops_before_its_cleanup() {
    let machine = Machine::new();
    let mut applier = machine.open();
    apply(&mut applier, 1);
    let mut process = Command::new("cat").current_dir(machine.path("d")).stdin(Stdio::piped()).spawn().unwrap();
    apply(&mut applier, 2);
    let mut is_switched = false;
    applier.steps.hook = Some(Box::new(move |step| !std::mem::replace(&mut is_switched, step == Step::KeepPrevious)));
    install(&mut applier, 3, &Published::new(&[("d/a", "3")])).unwrap_err();
    assert!(stale_process(&machine.dirs.target).unwrap().is_some());

    drop(applier);
    assert_eq!(machine.open().live().unwrap().version, 3);
    assert_eq!(fs::read_to_string(format!("/proc/{}/cwd/a", process.id())).unwrap(), "1");
    process.wait().unwrap();
}

#[test]
fn watched_tree_is_reported_and_kept_unless_the_watcher_follows() {
    use rustix::fs::inotify::{CreateFlags, WatchFlags, add_watch, init};
    for watched in ["", "d", "d/a"] {
        let machine = Machine::new();
        let mut applier = machine.open();
        apply(&mut applier, 1);
        let watches = init(CreateFlags::CLOEXEC).unwrap();
        let watch = || add_watch(&watches, machine.path(watched), WatchFlags::MODIFY).unwrap();
        watch();
        let mut process = Command::new("sleep").arg("100").stdin(watches.try_clone().unwrap()).spawn().unwrap();
        let is_reported = || stale_process(&machine.dirs.target).unwrap().is_some_and(|text| text.contains("watches"));
        assert!(!is_reported());

        for version in 2..=4 {
            apply(&mut applier, version);
            assert!(is_reported(), "{watched:?} at v{version}");
        }
        watch();
        assert!(!is_reported(), "{watched:?}");
        remove_old_trees(&machine);
        assert_eq!(machine.siblings(), [".app.leaseward-next", ".app.leaseward-prev", "app"]);
        process.kill().and_then(|()| process.wait()).unwrap();
    }
}

#[test]
fn edit_in_a_replaced_tree_is_found_and_saved() {
    for has_shell in [false, true] {
        let machine = Machine::new();
        let mut applier = machine.open();
        apply(&mut applier, 1);
        let directory = if has_shell { machine.path("d") } else { "/".into() };
        let mut shell = Command::new("cat").current_dir(directory).stdin(Stdio::piped()).spawn().unwrap();
        apply(&mut applier, 2);
        let old = machine.temp.path().join("etc/.app.leaseward-prev/tree/d");
        let tree = ReplacedTree::containing(&old).unwrap();
        assert_eq!((&tree.target, tree.edits()), (&machine.dirs.target, Some(vec![])));
        assert_eq!(ReplacedTree::containing(&machine.path("d")), None);

        fs::write(old.join("a"), "late").unwrap();
        assert_eq!(tree.edits().unwrap(), ["d/a"]);
        (3..=4).for_each(|version| apply(&mut applier, version));
        shell.wait().unwrap();
        remove_old_trees(&machine);
        assert_eq!(fs::read_to_string(machine.dirs.state_dir.join("found/d%2Fa")).unwrap(), "late");
    }
}

#[test]
fn failure_after_the_exchange_brings_the_old_tree_back() {
    let machine = Machine::new();
    let mut applier = machine.open();
    apply(&mut applier, 1);
    let obstacle = machine.temp.path().join("etc/.app.leaseward-prev");
    applier.steps.hook = Some(Box::new(move |step| step != Step::KeepPrevious || fs::create_dir(&obstacle).is_ok()));
    install(&mut applier, 2, &Published::new(&[("d/a", "2")])).unwrap_err();
    assert_eq!((applier.live().unwrap().version, applier.verify().unwrap()), (1, vec![]));
}
