//! Tests in-place switches interrupted by a disk error, a crash or power loss.

use std::assert_matches;
use std::fs;

use leaseward_state::config::links::Links;

use super::tests::{Chunks, Fixture, published};
use super::*;

/// The path of a directory that blocks a file. Not even root can replace it.
const BLOCKED: &str = "m";

/// Blocks the file `m` after the last check, to simulate a disk that fails a step.
fn block_file(fixture: &Fixture) {
    fs::create_dir_all(fixture.dirs.target.join(BLOCKED).join("in")).unwrap();
}

/// Lets a version fail at its second file, on a disk that also refuses the undo.
fn interrupt_switch(fixture: &Fixture, in_place: &mut InPlace, version: u64, tree: &(Manifest, Chunks)) {
    let mut source = |digest| tree.1.get(&digest).cloned().ok_or(Error::BlobMissing { digest });
    in_place.stage(version, &tree.0, &mut source, &fixture.cache()).unwrap();
    let ready = in_place.ready.as_mut().unwrap();
    // Hide the obstacle from the switch's check, as if it had appeared afterwards.
    ready.staged_metadata = Baseline::default();
    block_file(fixture);
    crate::fs::dir::failing::UNDO.set(true);
    in_place.switch().unwrap_err();
    crate::fs::dir::failing::UNDO.set(false);
    assert_eq!(in_place.live(), None, "neither version is complete");
}

#[test]
fn failed_switch_is_undone() {
    use crate::fs::dir::failing;
    let v1 = published(&[("a", "1"), ("b/c/d", "1"), ("e", "1"), ("gone/f", "1"), ("z", "1")]);
    let v2 = published(&[("a", "2"), ("b", "2"), ("e/f", "2"), ("g/h", "2"), (BLOCKED, "2"), ("z", "2")]);
    for is_after_all_steps in [false, true] {
        let fixture = Fixture::new();
        let mut in_place = fixture.open();
        fixture.apply(&mut in_place, 1, &v1).unwrap();
        in_place.stage(2, &v2.0, &mut |digest| Ok(v2.1[&digest].clone()), &fixture.cache()).unwrap();
        in_place.ready.as_mut().unwrap().staged_metadata = Baseline::default();
        if is_after_all_steps {
            failing::after(1);
        } else {
            block_file(&fixture);
        }
        let before = crate::ScanRules::new(false, Links::Inside)
            .scan(&fixture.dirs.target, None, &|path| path != STAGE)
            .unwrap();
        in_place.switch().unwrap_err();
        assert_eq!(crate::scan(&fixture.dirs.target).unwrap().manifest(), before.manifest());
        assert_eq!(in_place.live().unwrap().version, 1);
        drop(in_place);
        assert_eq!(fixture.open().live().unwrap().version, 1);
    }
}

#[test]
fn failed_switch_is_replayed_on_open_if_nothing_else_was_staged() {
    let fixture = Fixture::new();
    let mut in_place = fixture.open();
    fixture.apply(&mut in_place, 1, &published(&[("a", "1"), ("z", "1")])).unwrap();
    let v2 = [("a", "2"), (BLOCKED, "2"), ("z", "2")];
    interrupt_switch(&fixture, &mut in_place, 2, &published(&v2));
    drop(in_place);
    // The obstacle is still there.
    let in_place = fixture.open();
    assert_eq!(in_place.live(), None, "the version is partly installed");
    drop(in_place);
    fs::remove_dir_all(fixture.dirs.target.join(BLOCKED)).unwrap();
    let in_place = fixture.open();
    assert_eq!(in_place.live().unwrap().version, 2);
    fixture.assert_files(&v2);
}

#[test]
fn replayed_switch_keeps_a_programs_newer_file() {
    let (fixture, ignore) = (Fixture::new(), Patterns::new(&["z".to_owned()]).unwrap());
    let in_place = || InPlace::open_with_ignored(&fixture.dirs, &ignore).unwrap().with_reserve(0);
    let (mut first, v2) = (in_place(), published(&[(BLOCKED, "2"), ("z", "2")]));
    fixture.apply(&mut first, 1, &published(&[("z", "1")])).unwrap();
    interrupt_switch(&fixture, &mut first, 2, &v2);
    drop(first);
    fs::remove_dir_all(fixture.dirs.target.join(BLOCKED)).unwrap();
    fs::write(fixture.dirs.target.join("z"), "its own").unwrap();
    fixture.apply(&mut in_place(), 2, &v2).unwrap();
    fixture.assert_files(&[(BLOCKED, "2"), ("z", "its own")]);
}

#[test]
fn staged_files_are_never_installed_for_another_version_after_a_crash() {
    for is_unstaged in [false, true] {
        let fixture = Fixture::new();
        let mut in_place = fixture.open();
        fixture.apply(&mut in_place, 1, &published(&[("a", "1"), ("b", "1"), ("z", "1")])).unwrap();
        let v2 = published(&[("a", "2"), ("b", "1"), ("half", "2"), (BLOCKED, "2"), ("z", "2")]);
        interrupt_switch(&fixture, &mut in_place, 2, &v2);
        assert_eq!(fixture.files()["half"], "2");
        fs::remove_dir_all(fixture.dirs.target.join(BLOCKED)).unwrap();
        // Different files under the same staging numbers.
        let v3 = published(&[("b", "3"), ("c", "3"), ("d", "3"), ("z", "1")]);
        let mut source = |digest| v3.1.get(&digest).cloned().ok_or(Error::BlobMissing { digest });
        in_place.stage(3, &v3.0, &mut source, &fixture.cache()).unwrap();
        if is_unstaged {
            in_place.unstage().unwrap();
        }
        drop(in_place);
        let mut in_place = fixture.open();
        assert_eq!(in_place.live(), None, "an incomplete version is reported live: {:?}", fixture.files());
        assert_eq!((fixture.files()["a"].as_str(), fixture.files()["z"].as_str()), ("2", "1"), "a file was installed");
        // The half-installed files count as managed, so any version replaces or removes them, including the old one.
        if is_unstaged {
            fixture.apply(&mut in_place, 1, &published(&[("a", "1"), ("b", "1"), ("z", "1")])).unwrap();
            fixture.assert_files(&[("a", "1"), ("b", "1"), ("z", "1")]);
            assert_eq!(in_place.live().unwrap().version, 1);
        } else {
            fixture.apply(&mut in_place, 4, &published(&[("half", "4"), ("z", "1")])).unwrap();
            fixture.assert_files(&[("half", "4"), ("z", "1")]);
        }
        assert!(!fixture.dirs.state_dir.join("found").exists(), "a managed file was treated as drifted");
        drop(in_place);
        let in_place = fixture.open();
        assert!(in_place.live().is_some() && in_place.interrupted.is_empty() && in_place.unsynced_paths.is_empty());
    }
}

#[test]
fn unmanaged_file_at_a_failed_versions_path_stays_unmanaged() {
    let fixture = Fixture::new();
    let mut in_place = fixture.open();
    fixture.apply(&mut in_place, 1, &published(&[("a", "1")])).unwrap();
    interrupt_switch(&fixture, &mut in_place, 2, &published(&[("a", "2"), (BLOCKED, "2"), ("z", "2")]));
    fs::remove_dir_all(fixture.dirs.target.join(BLOCKED)).unwrap();
    fs::write(fixture.dirs.target.join("z"), "mine").unwrap();
    let v3 = published(&[("a", "3"), ("z", "3")]);
    assert_matches!(fixture.apply(&mut in_place, 3, &v3), Err(Error::TargetNotOurs { .. }));
    fixture.apply(&mut in_place, 4, &published(&[("a", "4")])).unwrap();
    fixture.assert_files(&[("a", "4"), ("z", "mine")]);
}

#[test]
fn all_edits_during_an_interrupted_switch_are_backed_up() {
    let fixture = Fixture::new();
    let mut in_place = fixture.open();
    fixture.apply(&mut in_place, 1, &published(&[("a", "1")])).unwrap();
    for edit in ["first", "first", "second", "third", "fourth", "last"] {
        fs::write(fixture.dirs.target.join("a"), edit).unwrap();
        interrupt_switch(&fixture, &mut in_place, 2, &published(&[("a", "2"), (BLOCKED, "2")]));
        fs::remove_dir_all(fixture.dirs.target.join(BLOCKED)).unwrap();
    }
    let backup = |path| fs::read_to_string(fixture.dirs.state_dir.join("found").join(path)).unwrap_or_default();
    assert_eq!(["%1/a", "%2/a", "%3/a", "%4/a", "a"].map(backup), ["fourth", "third", "second", "first", "last"]);
}

#[test]
fn records_of_interrupted_switches_are_bounded() {
    use crate::limits::INTERRUPTED_SWITCHES_MAX;
    let fixture = Fixture::new();
    let mut in_place = fixture.open();
    fixture.apply(&mut in_place, 1, &published(&[("a", "1"), ("z", "1")])).unwrap();
    for version in 2..INTERRUPTED_SWITCHES_MAX as u64 + 6 {
        let text = version.to_string();
        interrupt_switch(&fixture, &mut in_place, version, &published(&[("a", &text), (BLOCKED, &text), ("z", &text)]));
        fs::remove_dir_all(fixture.dirs.target.join(BLOCKED)).unwrap();
        if version == 10 {
            drop(in_place);
            // The journal has been retired by then, so it is not replayed.
            block_file(&fixture);
            in_place = fixture.open();
            fs::remove_dir_all(fixture.dirs.target.join(BLOCKED)).unwrap();
        }
    }
    assert!(in_place.interrupted.len() <= INTERRUPTED_SWITCHES_MAX + 1, "{}", in_place.interrupted.len());
    fixture.apply(&mut in_place, 100, &published(&[("a", "100"), ("z", "100")])).unwrap();
    fixture.assert_files(&[("a", "100"), ("z", "100")]);
    let names = fs::read_dir(&fixture.dirs.state_dir).unwrap().map(|entry| entry.unwrap().file_name());
    assert!(names.into_iter().all(|name| !name.to_string_lossy().starts_with("half.")));
}

#[test]
fn staged_file_lost_in_a_power_cut_is_detected() {
    let fixture = Fixture::new();
    let mut in_place = fixture.open();
    fixture.apply(&mut in_place, 1, &published(&[("a", "1"), ("b", "1")])).unwrap();
    let v2 = published(&[("a", "2"), ("b", "2")]);
    let mut source = |digest| v2.1.get(&digest).cloned().ok_or(Error::BlobMissing { digest });
    in_place.stage(2, &v2.0, &mut source, &fixture.cache()).unwrap();
    let StagedFiles { version, manifest, ops, .. } = in_place.ready.take().unwrap();
    write_durably(&in_place.state_dir, JOURNAL, &journal(&SwitchJournal { version, manifest, ops })).unwrap();
    fs::remove_file(fixture.dirs.target.join(STAGE).join("1")).unwrap();
    drop(in_place);
    let mut in_place = fixture.open();
    assert_eq!(in_place.live(), None, "{:?}", fixture.files());
    fixture.apply(&mut in_place, 2, &v2).unwrap();
    fixture.assert_files(&[("a", "2"), ("b", "2")]);
}

#[test]
fn journal_restored_by_a_power_cut_is_not_replayed_with_other_files() {
    let fixture = Fixture::new();
    let mut in_place = fixture.open();
    fixture.apply(&mut in_place, 1, &published(&[("a", "1"), ("b", "1")])).unwrap();
    let stage = |in_place: &mut InPlace, version, tree: &(Manifest, Chunks)| {
        let mut source = |digest| tree.1.get(&digest).cloned().ok_or(Error::BlobMissing { digest });
        in_place.stage(version, &tree.0, &mut source, &fixture.cache()).unwrap();
    };
    let (v2, v3) = (published(&[("a", "2"), ("b", "1")]), published(&[("a", "1"), ("b", "3")]));
    stage(&mut in_place, 2, &v2);
    crate::fs::dir::failing::after(0);
    in_place.switch().unwrap_err();
    crate::fs::dir::failing::after(usize::MAX);
    assert!(fixture.dirs.state_dir.join(JOURNAL).exists(), "another sync failed");
    stage(&mut in_place, 3, &v3);
    drop(in_place);
    let mut in_place = fixture.open();
    fixture.assert_files(&[("a", "1"), ("b", "1")]);
    fixture.apply(&mut in_place, 3, &v3).unwrap();
    fixture.assert_files(&[("a", "1"), ("b", "3")]);
    assert_eq!(in_place.live().unwrap().version, 3);
    // A power loss can bring back a journal that was removed.
    stage(&mut in_place, 4, &v2);
    let StagedFiles { version, manifest, ops, .. } = in_place.ready.take().unwrap();
    stage(&mut in_place, 5, &published(&[("a", "5"), ("b", "3")]));
    write_durably(&in_place.state_dir, JOURNAL, &journal(&SwitchJournal { version, manifest, ops })).unwrap();
    drop(in_place);
    let mut in_place = fixture.open();
    assert_eq!((fixture.files()["a"].as_str(), fixture.files()["b"].as_str()), ("1", "3"), "a file was installed");
    assert_eq!(in_place.live(), None);
    fixture.apply(&mut in_place, 4, &v2).unwrap();
    fixture.assert_files(&[("a", "2"), ("b", "1")]);
}
