//! Tests in-place switches interrupted by a disk error, a crash or power loss.

use std::fs;

use super::tests::{Chunks, Place, published};
use super::*;

/// The path of a directory that blocks a file. Not even root can replace it.
const SHUT: &str = "m";

/// Blocks the file `m` after the last check, to simulate a disk that fails a step.
fn shut(place: &Place) {
    fs::create_dir_all(place.dirs.target.join(SHUT).join("in")).unwrap();
}

/// Lets a version fail at its second file, on a disk that also refuses the undo.
fn fails_halfway(place: &Place, open: &mut InPlace, version: u64, tree: &(Manifest, Chunks)) {
    let mut give = |digest| tree.1.get(&digest).cloned().ok_or(Error::BlobMissing { digest });
    open.stage(version, &tree.0, &mut give, &place.cache()).unwrap();
    let ready = open.ready.as_mut().unwrap();
    // Hide the obstacle from the switch's check, as if it had appeared afterwards.
    ready.staged_metadata = Baseline::default();
    shut(place);
    crate::fs::dir::failing::UNDO.set(true);
    open.switch().unwrap_err();
    crate::fs::dir::failing::UNDO.set(false);
    assert_eq!(open.live(), None, "neither version is wholly there");
}

#[test]
fn failed_switch_is_undone() {
    use crate::fs::dir::failing;
    let one = published(&[("a", "1"), ("b/c/d", "1"), ("e", "1"), ("gone/f", "1"), ("z", "1")]);
    let two = published(&[("a", "2"), ("b", "2"), ("e/f", "2"), ("g/h", "2"), (SHUT, "2"), ("z", "2")]);
    for is_after_all_steps in [false, true] {
        let place = Place::new();
        let mut open = place.open();
        place.apply(&mut open, 1, &one).unwrap();
        open.stage(2, &two.0, &mut |digest| Ok(two.1[&digest].clone()), &place.cache()).unwrap();
        open.ready.as_mut().unwrap().staged_metadata = Baseline::default();
        if is_after_all_steps {
            failing::after(1);
        } else {
            shut(&place);
        }
        let before = crate::scan_some(&place.dirs.target, false, &|path| path != STAGE).unwrap();
        open.switch().unwrap_err();
        assert_eq!(crate::scan(&place.dirs.target).unwrap().manifest(), before.manifest());
        assert_eq!(open.live().unwrap().version, 1);
        drop(open);
        assert_eq!(place.open().live().unwrap().version, 1);
    }
}

#[test]
fn failed_switch_is_replayed_on_open_if_nothing_else_was_staged() {
    let place = Place::new();
    let mut open = place.open();
    place.apply(&mut open, 1, &published(&[("a", "1"), ("z", "1")])).unwrap();
    let two = [("a", "2"), (SHUT, "2"), ("z", "2")];
    fails_halfway(&place, &mut open, 2, &published(&two));
    drop(open);
    // The obstacle is still there.
    let open = place.open();
    assert_eq!(open.live(), None, "it is half of it");
    drop(open);
    fs::remove_dir_all(place.dirs.target.join(SHUT)).unwrap();
    let open = place.open();
    assert_eq!(open.live().unwrap().version, 2);
    place.has(&two);
}

#[test]
fn replayed_switch_keeps_a_programs_newer_file() {
    let (place, ignore) = (Place::new(), Patterns::new(&["z".to_owned()]).unwrap());
    let open = || InPlace::open_with_ignored(&place.dirs, &ignore).unwrap().with_reserve(0);
    let (mut first, two) = (open(), published(&[(SHUT, "2"), ("z", "2")]));
    place.apply(&mut first, 1, &published(&[("z", "1")])).unwrap();
    fails_halfway(&place, &mut first, 2, &two);
    drop(first);
    fs::remove_dir_all(place.dirs.target.join(SHUT)).unwrap();
    fs::write(place.dirs.target.join("z"), "its own").unwrap();
    place.apply(&mut open(), 2, &two).unwrap();
    place.has(&[(SHUT, "2"), ("z", "its own")]);
}

#[test]
fn staged_files_are_never_installed_for_another_version_after_a_crash() {
    for is_unstaged in [false, true] {
        let place = Place::new();
        let mut open = place.open();
        place.apply(&mut open, 1, &published(&[("a", "1"), ("b", "1"), ("z", "1")])).unwrap();
        let two = published(&[("a", "2"), ("b", "1"), ("half", "2"), (SHUT, "2"), ("z", "2")]);
        fails_halfway(&place, &mut open, 2, &two);
        assert_eq!(place.files()["half"], "2");
        fs::remove_dir_all(place.dirs.target.join(SHUT)).unwrap();
        // Different files under the same staging numbers.
        let three = published(&[("b", "3"), ("c", "3"), ("d", "3"), ("z", "1")]);
        let mut give = |digest| three.1.get(&digest).cloned().ok_or(Error::BlobMissing { digest });
        open.stage(3, &three.0, &mut give, &place.cache()).unwrap();
        if is_unstaged {
            open.unstage().unwrap();
        }
        drop(open);
        let mut open = place.open();
        assert_eq!(open.live(), None, "a version that is not there is said to be live: {:?}", place.files());
        assert_eq!((place.files()["a"].as_str(), place.files()["z"].as_str()), ("2", "1"), "something was put");
        // The half-installed files count as managed, so any version replaces or removes them, including the old one.
        if is_unstaged {
            place.apply(&mut open, 1, &published(&[("a", "1"), ("b", "1"), ("z", "1")])).unwrap();
            place.has(&[("a", "1"), ("b", "1"), ("z", "1")]);
            assert_eq!(open.live().unwrap().version, 1);
        } else {
            place.apply(&mut open, 4, &published(&[("half", "4"), ("z", "1")])).unwrap();
            place.has(&[("half", "4"), ("z", "1")]);
        }
        assert!(!place.dirs.state_dir.join(FOUND).exists(), "what was ours was taken for changed by hand");
        drop(open);
        let open = place.open();
        assert!(open.live().is_some() && open.interrupted.is_empty() && open.unsynced_paths.is_empty());
    }
}

#[test]
fn unmanaged_file_at_a_failed_versions_path_stays_unmanaged() {
    let place = Place::new();
    let mut open = place.open();
    place.apply(&mut open, 1, &published(&[("a", "1")])).unwrap();
    fails_halfway(&place, &mut open, 2, &published(&[("a", "2"), (SHUT, "2"), ("z", "2")]));
    fs::remove_dir_all(place.dirs.target.join(SHUT)).unwrap();
    fs::write(place.dirs.target.join("z"), "mine").unwrap();
    let three = published(&[("a", "3"), ("z", "3")]);
    assert!(matches!(place.apply(&mut open, 3, &three), Err(Error::TargetNotOurs { .. })));
    place.apply(&mut open, 4, &published(&[("a", "4")])).unwrap();
    place.has(&[("a", "4"), ("z", "mine")]);
}

#[test]
fn first_and_last_edits_during_an_interrupted_switch_are_backed_up() {
    let place = Place::new();
    let mut open = place.open();
    place.apply(&mut open, 1, &published(&[("a", "1")])).unwrap();
    for edit in ["first", "first", "second", "third", "fourth", "last"] {
        fs::write(place.dirs.target.join("a"), edit).unwrap();
        fails_halfway(&place, &mut open, 2, &published(&[("a", "2"), (SHUT, "2")]));
        fs::remove_dir_all(place.dirs.target.join(SHUT)).unwrap();
    }
    let kept = |path| fs::read_to_string(place.dirs.state_dir.join(FOUND).join(path)).unwrap_or_default();
    assert_eq!(["%1/a", "%2/a", "%3/a", "%4/a", "a"].map(kept), ["first", "second", "third", "", "last"]);
}

#[test]
fn records_of_interrupted_switches_are_bounded() {
    use crate::limits::HALVES_MAX;
    let place = Place::new();
    let mut open = place.open();
    place.apply(&mut open, 1, &published(&[("a", "1"), ("z", "1")])).unwrap();
    for version in 2..HALVES_MAX as u64 + 6 {
        let text = version.to_string();
        fails_halfway(&place, &mut open, version, &published(&[("a", &text), (SHUT, &text), ("z", &text)]));
        fs::remove_dir_all(place.dirs.target.join(SHUT)).unwrap();
        if version == 10 {
            drop(open);
            // The journal has been retired by then, so it is not replayed.
            shut(&place);
            open = place.open();
            fs::remove_dir_all(place.dirs.target.join(SHUT)).unwrap();
        }
    }
    assert!(open.interrupted.len() <= HALVES_MAX + 1, "{}", open.interrupted.len());
    place.apply(&mut open, 100, &published(&[("a", "100"), ("z", "100")])).unwrap();
    place.has(&[("a", "100"), ("z", "100")]);
    let left = fs::read_dir(&place.dirs.state_dir).unwrap().map(|entry| entry.unwrap().file_name());
    assert!(left.into_iter().all(|name| !name.to_string_lossy().starts_with("half.")));
}

#[test]
fn staged_file_lost_in_a_power_cut_is_detected() {
    let place = Place::new();
    let mut open = place.open();
    place.apply(&mut open, 1, &published(&[("a", "1"), ("b", "1")])).unwrap();
    let two = published(&[("a", "2"), ("b", "2")]);
    let mut give = |digest| two.1.get(&digest).cloned().ok_or(Error::BlobMissing { digest });
    open.stage(2, &two.0, &mut give, &place.cache()).unwrap();
    let StagedFiles { version, manifest, ops, .. } = open.ready.take().unwrap();
    write_durably(&open.state_dir, JOURNAL, &journal(&SwitchJournal { version, manifest, ops })).unwrap();
    fs::remove_file(place.dirs.target.join(STAGE).join("1")).unwrap();
    drop(open);
    let mut open = place.open();
    assert_eq!(open.live(), None, "{:?}", place.files());
    place.apply(&mut open, 2, &two).unwrap();
    place.has(&[("a", "2"), ("b", "2")]);
}

#[test]
fn journal_restored_by_a_power_cut_is_not_replayed_with_other_files() {
    let place = Place::new();
    let mut open = place.open();
    place.apply(&mut open, 1, &published(&[("a", "1"), ("b", "1")])).unwrap();
    let stage = |open: &mut InPlace, version, tree: &(Manifest, Chunks)| {
        let mut give = |digest| tree.1.get(&digest).cloned().ok_or(Error::BlobMissing { digest });
        open.stage(version, &tree.0, &mut give, &place.cache()).unwrap();
    };
    let (two, three) = (published(&[("a", "2"), ("b", "1")]), published(&[("a", "1"), ("b", "3")]));
    stage(&mut open, 2, &two);
    crate::fs::dir::failing::after(0);
    open.switch().unwrap_err();
    crate::fs::dir::failing::after(usize::MAX);
    assert!(place.dirs.state_dir.join(JOURNAL).exists(), "another sync failed");
    stage(&mut open, 3, &three);
    drop(open);
    let mut open = place.open();
    place.has(&[("a", "1"), ("b", "1")]);
    place.apply(&mut open, 3, &three).unwrap();
    place.has(&[("a", "1"), ("b", "3")]);
    assert_eq!(open.live().unwrap().version, 3);
    // A power loss can bring back a journal that was removed.
    stage(&mut open, 4, &two);
    let StagedFiles { version, manifest, ops, .. } = open.ready.take().unwrap();
    stage(&mut open, 5, &published(&[("a", "5"), ("b", "3")]));
    write_durably(&open.state_dir, JOURNAL, &journal(&SwitchJournal { version, manifest, ops })).unwrap();
    drop(open);
    let mut open = place.open();
    assert_eq!((place.files()["a"].as_str(), place.files()["b"].as_str()), ("1", "3"), "something was put");
    assert_eq!(open.live(), None);
    place.apply(&mut open, 4, &two).unwrap();
    place.has(&[("a", "2"), ("b", "1")]);
}
