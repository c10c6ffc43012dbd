//! Tests that prelinking saves work without changing the result.

use std::sync::Mutex;

use super::*;
use crate::fs::dir::failing;

/// Records the disk operations from now on.
fn count_steps(applier: &mut Applier) -> Arc<Mutex<Vec<Step>>> {
    let steps: Arc<Mutex<Vec<Step>>> = Arc::default();
    let seen = Arc::clone(&steps);
    applier.steps.hook = Some(Box::new(move |step| {
        seen.lock().unwrap().push(step);
        true
    }));
    steps
}

fn stage(applier: &mut Applier, number: u64, version: &Published) {
    applier.stage(number, &version.manifest, &mut |digest| version.read_chunk(digest)).unwrap();
}

fn numbered(files: usize, changed: usize) -> Published {
    let files: Vec<(String, String)> = (0..files)
        .map(|i| (format!("d{}/f{i}", i % 5), if i == changed { format!("changed {i}") } else { format!("{i}") }))
        .collect();
    Published::new(&files.iter().map(|(path, text)| (path.as_str(), text.as_str())).collect::<Vec<_>>())
}

#[test]
fn apply_touches_only_changed_entries() {
    let (v1, v2, v3) = (numbered(100, 1), numbered(100, 2), numbered(100, 3));
    let machine = Machine::new();
    let mut applier = machine.open();
    install(&mut applier, 1, &v1).unwrap();
    let steps = count_steps(&mut applier);
    stage(&mut applier, 2, &v2);
    let count = |step| steps.lock().unwrap().iter().filter(|count| **count == step).count();
    assert_eq!((count(Step::LinkFile), count(Step::MakeDirectory), count(Step::CreateFile)), (0, 0, 2));
    assert_eq!(count(Step::RemoveTree), 2, "the two files that differ");
    let done = applier.switch().unwrap();
    assert_eq!((done.linked, done.written), (98, 2));
    applier.finish().unwrap();
    assert_eq!(count(Step::LinkFile), 100, "the next tree is prelinked");
    assert_eq!(machine.tree(), v2.manifest);
    // Prelinking did not invalidate any stamp.
    steps.lock().unwrap().clear();
    stage(&mut applier, 3, &v3);
    assert_eq!((count(Step::LinkFile), count(Step::CreateFile)), (0, 2), "a restored file needs a new time");
    applier.switch().unwrap();
    assert_eq!(machine.tree(), v3.manifest);
}

#[test]
fn files_that_move_are_neither_written_nor_read() {
    let version_in = |dir: &str| {
        let files = ["a", "b", "sub/c"].map(|file| (format!("{dir}/{file}"), file));
        let mut files: Vec<(&str, &str)> = files.iter().map(|(path, text)| (path.as_str(), *text)).collect();
        files.push(("stays", "s"));
        Published::new(&files)
    };
    let machine = Machine::new();
    let mut applier = machine.open();
    applier.prelink_min_files = 0;
    install(&mut applier, 1, &version_in("one")).unwrap();
    let before = failing::HASHED.get();
    for (number, dir) in [(2, "two"), (3, "three"), (4, "one"), (5, "four")] {
        let done = install(&mut applier, number, &version_in(dir)).unwrap();
        assert_eq!((done, failing::HASHED.get() - before), (Applied { linked: 4, ..Applied::default() }, 0), "{dir}");
        assert!(applier.is_verified(), "{dir}");
    }
    assert_eq!(machine.tree(), version_in("four").manifest);
}

#[test]
fn small_set_is_not_prelinked() {
    let machine = Machine::new();
    let mut applier = machine.open();
    applier.prelink_min_files = 3;
    install(&mut applier, 1, &Published::new(&[("a", "1"), ("b", "1")])).unwrap();
    assert_eq!(machine.siblings(), ["app"]);
    install(&mut applier, 2, &Published::new(&[("a", "1"), ("b", "1"), ("c", "1")])).unwrap();
    assert_eq!(machine.siblings(), [".app.leaseward-next", ".app.leaseward-prev", "app"]);
    drop(applier);
    drop(machine.open());
    assert_eq!(machine.siblings(), [".app.leaseward-prev", "app"], "reopening discards the prelinked tree");
}

#[test]
fn paths_may_change_their_type() {
    let trees: [&[(&str, &str)]; 6] = [
        &[("a", "1"), ("b/c/d", "1"), ("b/e", "1"), ("l", "-> a"), ("same", "s")],
        &[("a/b", "1"), ("b/c", "1"), ("b/e", "1"), ("l", "-> same"), ("same", "s")],
        &[("a", "-> same"), ("b", "1"), ("l/x", "1"), ("same", "s")],
        &[("a-b", "1"), ("a/b/c", "1"), ("b", "-> a"), ("same/s", "s")],
        &[("b/c/d", "1"), ("b/e", "-> c"), ("l", "1"), ("same", "s")],
        &[],
    ];
    for from in trees {
        for to in trees {
            let machine = Machine::new();
            let mut applier = machine.open();
            let (v1, v2) = (Published::new(from), Published::new(to));
            install(&mut applier, 1, &v1).unwrap();
            install(&mut applier, 2, &v2).unwrap();
            assert_eq!(machine.tree(), v2.manifest, "{from:?} to {to:?}");
            assert_eq!(applier.verify().unwrap(), vec![]);
            install(&mut applier, 3, &v1).unwrap();
            assert_eq!(machine.tree(), v1.manifest, "{to:?} back to {from:?}");
        }
    }
}

#[test]
fn directory_mode_change_keeps_its_entries() {
    let source = tempfile::tempdir().unwrap();
    write(source.path(), &[("d/a", "1"), ("d/b", "1"), ("d/sub/c", "1")]);
    let mode = |path: &str, mode| fs::set_permissions(source.path().join(path), fs::Permissions::from_mode(mode));
    mode("d", 0o555).unwrap();
    mode("d/sub", 0o555).unwrap();
    let v1 = Published::from_dir(source.path());
    mode("d", 0o755).unwrap();
    fs::write(source.path().join("d/a"), "2").unwrap();
    let v2 = Published::from_dir(source.path());
    mode("d/sub", 0o755).unwrap();
    fs::write(source.path().join("d/sub/c"), "3").unwrap();
    mode("d/sub", 0o555).unwrap();
    let v3 = Published::from_dir(source.path());
    let machine = Machine::new();
    let mut applier = machine.open();
    for (number, version) in [(1, &v1), (2, &v2), (3, &v3), (4, &v1)] {
        install(&mut applier, number, version).unwrap();
        assert_eq!(machine.tree(), version.manifest, "v{number}");
    }
}

#[test]
fn tampered_prelinked_tree_does_not_become_live() {
    let machine = Machine::new();
    let mut applier = machine.open();
    install(&mut applier, 1, &numbered(10, 1)).unwrap();
    let prelinked = machine.temp.path().join("etc/.app.leaseward-next/d0/f5");
    fs::remove_file(&prelinked).unwrap();
    fs::write(&prelinked, "5").unwrap();
    let v2 = numbered(10, 2);
    stage(&mut applier, 2, &v2);
    assert_eq!(applier.switch().unwrap_err().code(), "LW0807");
    assert_eq!(machine.tree(), numbered(10, 1).manifest);
    install(&mut applier, 2, &v2).unwrap();
    assert_eq!(machine.tree(), v2.manifest);
}

/// An edit to an unchanged file that its length and mtime do not reveal.
type Edit = fn(&Path);

#[test]
fn edit_to_a_reused_file_is_found_before_the_switch_and_repaired() {
    fn disguised_edit(path: &Path) {
        let times = fs::metadata(path).unwrap();
        fs::write(path, "6").unwrap();
        fs::File::options().write(true).open(path).unwrap().set_modified(times.modified().unwrap()).unwrap();
    }
    fn widen_mode(path: &Path) {
        fs::set_permissions(path, fs::Permissions::from_mode(0o666)).unwrap();
    }
    fn replaced(path: &Path) {
        fs::remove_file(path).unwrap();
        fs::write(path, "5").unwrap();
    }
    fn replaced_by_another(path: &Path) {
        fs::remove_file(path).unwrap();
        fs::write(path, "by hand").unwrap();
    }
    let tree = ["etc/app/d0/f5", "etc/.app.leaseward-next/d0/f5"];
    let cases: [(&str, Edit, &str); 5] = [
        ("edited", disguised_edit, tree[0]),
        ("replaced", replaced_by_another, tree[0]),
        ("chmod", widen_mode, tree[0]),
        ("chmod in the tree that was begun", widen_mode, tree[1]),
        ("replaced in the tree that was begun", replaced, tree[1]),
    ];
    for (case, edit, path) in cases {
        let machine = Machine::new();
        let mut applier = machine.open();
        install(&mut applier, 1, &numbered(10, 1)).unwrap();
        edit(&machine.temp.path().join(path));
        let v2 = numbered(10, 2);
        stage(&mut applier, 2, &v2);
        assert_eq!(applier.switch().unwrap_err().code(), "LW0807", "{case}");
        assert_eq!(applier.live().unwrap().version, 1, "{case}");
        install(&mut applier, 2, &v2).unwrap();
        assert_eq!(machine.tree(), v2.manifest, "{case}");
        assert_eq!(applier.verify().unwrap(), vec![], "{case}");
        // A caller that lets the applier retry gets the same result.
        edit(&machine.temp.path().join(path));
        install(&mut applier, 3, &numbered(10, 3)).unwrap();
        assert_eq!(machine.tree(), numbered(10, 3).manifest, "{case}");
    }
}

/// Replaces the content, keeping the length and the mtime.
fn disguised_edit(path: &Path) {
    let times = fs::metadata(path).unwrap();
    let text = fs::read_to_string(path).unwrap();
    fs::write(path, text.replace(|c: char| c.is_ascii_alphanumeric(), "x")).unwrap();
    fs::File::options().write(true).open(path).unwrap().set_modified(times.modified().unwrap()).unwrap();
}

fn widen_mode(path: &Path) {
    fs::set_permissions(path, fs::Permissions::from_mode(0o777)).unwrap();
}

fn retarget_link(path: &Path) {
    fs::remove_file(path).unwrap();
    symlink("elsewhere", path).unwrap();
}

/// Expires the check that ran during the sync.
fn expire_check(applier: &mut Applier) {
    applier.ready.as_mut().unwrap().expected.last_check = None;
}

#[test]
fn edit_during_the_switch_is_found_afterwards() {
    let machine = Machine::new();
    let mut applier = machine.open();
    install(&mut applier, 1, &numbered(10, 1)).unwrap();
    assert!(applier.is_verified());
    stage(&mut applier, 2, &numbered(10, 2));
    disguised_edit(&machine.path("d0/f5"));
    applier.switch().expect("the check is cached");
    assert!(!applier.is_verified(), "nothing is verified before the cleanup");
    applier.finish().unwrap();
    assert!(!applier.is_verified(), "an immediate scan is required");
    let paths: Vec<String> = applier.scan().unwrap().into_iter().map(|drift| drift.path).collect();
    assert_eq!(paths, ["d0/f5"]);
    applier.rebuild(2, &numbered(10, 2).manifest, &mut |digest| numbered(10, 2).read_chunk(digest)).unwrap();
    assert!(applier.is_verified());
    assert_eq!(machine.tree(), numbered(10, 2).manifest);
}

#[test]
fn tree_is_checked_again_after_a_check_hook() {
    let machine = Machine::new();
    let mut applier = machine.open();
    install(&mut applier, 1, &numbered(10, 1)).unwrap();
    stage(&mut applier, 2, &numbered(10, 2));
    applier.add_ignored_for_check().unwrap();
    fs::write(machine.temp.path().join("etc/.app.leaseward-next/d2/f2"), "by the check").unwrap();
    applier.undo_check_changes().unwrap();
    assert_eq!(applier.switch().unwrap_err().code(), "LW0807");
    assert_eq!(machine.tree(), numbered(10, 1).manifest);
}

#[test]
fn staged_tree_is_checked_however_long_it_waited() {
    let files = |number| [("d/f", number), ("d/stays", "s"), ("e/stays", "e"), ("link", "-> d/f")];
    let cases: [(&str, Edit, &str); 7] = [
        ("edited", disguised_edit, "app/d/stays"),
        ("chmod", widen_mode, "app/d/stays"),
        ("edited in what is staged", disguised_edit, ".app.leaseward-next/d/f"),
        ("chmod in what is staged", widen_mode, ".app.leaseward-next/d/f"),
        ("chmod of a directory in what is staged", widen_mode, ".app.leaseward-next/e"),
        ("another file in what is staged", retarget_link, ".app.leaseward-next/d/f"),
        ("another link in what is staged", retarget_link, ".app.leaseward-next/link"),
    ];
    for is_prelinked in [true, false] {
        for (case, edit, path) in cases {
            if path.ends_with("/e") && !is_prelinked {
                // The entry was created for this tree.
                continue;
            }
            let machine = Machine::new();
            let mut applier = machine.open();
            applier.prelink_min_files = if is_prelinked { 0 } else { usize::MAX };
            install(&mut applier, 1, &Published::new(&files("1"))).unwrap();
            let v2 = Published::new(&files("2"));
            applier.prelink_min_files = 0;
            stage(&mut applier, 2, &v2);
            expire_check(&mut applier);
            edit(&machine.temp.path().join("etc").join(path));
            assert_eq!(applier.switch().unwrap_err().code(), "LW0807", "{case}, prelinked: {is_prelinked}");
            assert_eq!(applier.live().unwrap().version, 1, "{case}");
            install(&mut applier, 2, &v2).unwrap();
            assert_eq!(machine.tree(), v2.manifest, "{case}");
            assert_eq!(applier.verify().unwrap(), vec![], "{case}");
        }
    }
}

#[test]
fn outdated_plan_is_safe_to_apply() {
    let files = |number| [("f", number), ("stays", "s")];
    for (case, edit) in [("edited", disguised_edit as Edit), ("chmod", widen_mode)] {
        for is_prelinked in [true, false] {
            let machine = Machine::new();
            let mut applier = machine.open();
            applier.prelink_min_files = if is_prelinked { 0 } else { usize::MAX };
            install(&mut applier, 1, &Published::new(&files("1"))).unwrap();
            let v2 = Published::new(&files("2"));
            let name = digest_of(&crate::format::manifest::encode(&v2.manifest));
            applier.plan_for(name, &v2.manifest, &|_| false).unwrap();
            edit(&machine.path("stays"));
            install(&mut applier, 2, &v2).unwrap();
            assert_eq!(machine.tree(), v2.manifest, "{case}, prelinked: {is_prelinked}");
        }
    }
}

#[test]
fn plan_from_before_prelinking_is_not_trusted() {
    for edit in [disguised_edit as Edit, widen_mode] {
        let machine = Machine::new();
        let mut applier = machine.open();
        install(&mut applier, 1, &numbered(10, 1)).unwrap();
        stage(&mut applier, 2, &numbered(10, 2));
        applier.switch().unwrap();
        let v3 = numbered(10, 3);
        let name = digest_of(&crate::format::manifest::encode(&v3.manifest));
        applier.plan_for(name, &v3.manifest, &|_| false).unwrap();
        // Edit at the end of the deferred cleanup, when the prelinked tree already has the file.
        let (unchanged, mut once) = (machine.path("d0/f5"), true);
        applier.steps.hook = Some(Box::new(move |step| {
            if step == Step::SaveRecord && std::mem::take(&mut once) {
                edit(&unchanged);
            }
            true
        }));
        install(&mut applier, 3, &v3).unwrap();
        assert_eq!(machine.tree(), v3.manifest);
    }
}

#[test]
fn different_tree_with_the_same_number_is_staged_again() {
    let machine = Machine::new();
    let mut applier = machine.open();
    let (v1, v2) = (numbered(10, 1), numbered(10, 2));
    stage(&mut applier, 1, &v1);
    stage(&mut applier, 1, &v2);
    applier.switch().unwrap();
    assert_eq!(machine.tree(), v2.manifest, "as after a change of render inputs");
}

#[test]
fn owner_change_discards_the_staged_version() {
    let machine = Machine::new();
    let mut applier = machine.open();
    let (v1, v2) = (numbered(10, 1), numbered(10, 2));
    install(&mut applier, 1, &v1).unwrap();
    stage(&mut applier, 2, &v2);
    applier.keep(Patterns::default(), None);
    assert_eq!(applier.staged().unwrap().0.version, 2, "nothing changed");
    let metadata = fs::metadata(machine.temp.path()).unwrap();
    let owner = crate::Owner { user: metadata.uid(), group: metadata.gid() };
    applier.keep(Patterns::default(), Some(owner));
    assert_eq!((applier.staged(), machine.siblings()), (None, vec!["app".to_owned()]));
    install(&mut applier, 2, &v2).unwrap();
    assert_eq!(machine.tree(), v2.manifest);
}

#[test]
fn every_file_is_checked_if_the_prelinked_tree_is_gone() {
    let machine = Machine::new();
    let mut applier = machine.open();
    install(&mut applier, 1, &numbered(10, 1)).unwrap();
    let v2 = numbered(10, 2);
    let name = digest_of(&crate::format::manifest::encode(&v2.manifest));
    applier.plan_for(name, &v2.manifest, &|_| false).unwrap();
    fs::set_permissions(machine.path("d0/f5"), fs::Permissions::from_mode(0o666)).unwrap();
    fs::remove_dir_all(machine.temp.path().join("etc/.app.leaseward-next")).unwrap();
    stage(&mut applier, 2, &v2);
    applier.switch().unwrap();
    assert_eq!(machine.tree(), v2.manifest);
}

#[test]
fn in_place_edit_does_not_reach_a_new_version() {
    let machine = Machine::new();
    let mut applier = machine.open();
    install(&mut applier, 1, &numbered(10, 1)).unwrap();
    fs::write(machine.path("d0/f5"), "by hand").unwrap();
    let v2 = numbered(10, 2);
    install(&mut applier, 2, &v2).unwrap();
    assert_eq!(machine.tree(), v2.manifest);
    assert_eq!(applier.verify().unwrap(), vec![]);
}

#[test]
fn disguised_edit_during_prelinking_is_found() {
    let machine = Machine::new();
    let mut applier = machine.open();
    install(&mut applier, 1, &Published::new(&[("a", "1"), ("keep", "good")])).unwrap();
    let v2 = Published::new(&[("a", "2"), ("keep", "good")]);
    stage(&mut applier, 2, &v2);
    applier.switch().unwrap();
    let keep = machine.path("keep");
    applier.steps.hook = Some(Box::new(move |step| {
        if step == Step::MakeRoot {
            let times = fs::metadata(&keep).unwrap();
            fs::write(&keep, "evil").unwrap();
            let file = fs::File::options().write(true).open(&keep).unwrap();
            file.set_modified(times.modified().unwrap()).unwrap();
        }
        true
    }));
    applier.finish().unwrap();
    let drifts = applier.scan().unwrap();
    assert_eq!(drifts.iter().map(|drift| drift.path.as_str()).collect::<Vec<_>>(), ["keep"]);
}
