//! Injects a failure into each directory sync and file system sync.

use super::*;
use crate::fs::dir::failing;

/// Starts from `before` and fails each sync in turn. Returns how many failed. With `no_other_writers`, nothing else
/// writes to the disk.
fn fail_each_sync(before: Option<&Published>, wanted: &Published, no_other_writers: bool) -> usize {
    let mut is_after = false;
    for fails in 0.. {
        let machine = Machine::new();
        failing::after(usize::MAX);
        let mut applier = machine.open();
        applier.steps.no_other_writers = no_other_writers;
        if let Some(before) = before {
            install(&mut applier, 1, before).unwrap();
        }
        failing::after(fails);
        let outcome = install(&mut applier, 2, wanted);
        if failing::count() <= fails {
            assert!(outcome.is_ok() && fails > 0, "{outcome:?}");
            return fails;
        }
        if outcome.is_ok() {
            // The failed sync was part of the cleanup after the switch, so the live version is durable.
            is_after = true;
            assert_eq!(applier.live().unwrap().version, 2, "sync {fails}");
            assert_eq!(machine.tree(), wanted.manifest, "sync {fails}");
            continue;
        }
        assert!(!is_after, "an earlier sync failure was ignored");
        assert_eq!(applier.live().map(|live| live.version), before.map(|_| 1), "sync {fails}: it is not durable");
        match before {
            Some(before) => assert_eq!(machine.tree(), before.manifest, "sync {fails}: the old version is live"),
            None => assert!(!machine.dirs.target.exists(), "sync {fails}: nothing is live"),
        }
        // The work is repeated, because a failed sync is not trusted.
        failing::after(usize::MAX);
        install(&mut applier, 2, wanted).unwrap();
        assert!(failing::count() > 1, "sync {fails}: a repeated sync does not prove durability");
        assert_eq!((applier.live().unwrap().version, machine.tree()), (2, wanted.manifest.clone()), "sync {fails}");
        assert_eq!(applier.verify().unwrap(), vec![], "sync {fails}");
        drop(applier);
        assert_eq!(machine.open().live().unwrap().version, 2, "sync {fails}");
    }
    unreachable!("some sync is the last one");
}

#[test]
fn failed_sync_keeps_the_old_version_live() {
    let few = |n: &str| Published::new(&[("a", n), ("sub/b", n), ("same", "same")]);
    let many = |n: &str| {
        let files: Vec<(String, String)> = (0..200).map(|i| (format!("d{}/f{i}", i % 7), format!("{n} {i}"))).collect();
        let files: Vec<_> = files.iter().map(|(path, text)| (path.as_str(), text.as_str())).collect();
        Published::new(&files)
    };
    // Per-file syncs and `syncfs`, for a first version and a later one.
    let failed = [
        fail_each_sync(None, &few("2"), false),
        fail_each_sync(Some(&few("1")), &few("2"), false),
        fail_each_sync(None, &few("2"), true),
        fail_each_sync(Some(&few("1")), &few("2"), true),
        fail_each_sync(None, &many("2"), false),
        fail_each_sync(Some(&many("1")), &many("2"), false),
    ];
    assert!(failed.iter().all(|failed| *failed >= 2), "{failed:?}");
}

#[test]
fn state_file_is_recreated_after_a_failed_directory_sync() {
    let machine = Machine::new();
    failing::after(0);
    Applier::open(&machine.dirs).unwrap_err();
    assert!(!machine.dirs.state_dir.join("state").exists());
    failing::after(usize::MAX);
    drop(Applier::open(&machine.dirs).unwrap());
    // The same holds for a state file left by a process that crashed before the sync.
    failing::after(0);
    Applier::open(&machine.dirs).unwrap_err();
}
