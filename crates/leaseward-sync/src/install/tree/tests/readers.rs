//! Tests that a reader that opens the directory once sees one version during switches.

use std::io::Read as _;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use super::*;

const FILES: usize = 20;

/// The result of one read of the tree.
#[derive(Debug, PartialEq)]
enum Observation {
    Consistent(String),
    Torn,
    /// The opened version has been deleted, so the reader opens the path again.
    Missing,
}

/// Opens the directory once and reads every file through it.
fn observe(target: &Path) -> Observation {
    let Ok(dir) = Dir::open(target) else { return Observation::Missing };
    let mut seen: Option<String> = None;
    for i in 0..FILES {
        let mut text = String::new();
        let Ok(mut file) = dir.file(format!("f{i}")) else { return Observation::Missing };
        file.read_to_string(&mut text).unwrap();
        if seen.as_ref().is_some_and(|seen| *seen != text) {
            return Observation::Torn;
        }
        seen = Some(text);
    }
    Observation::Consistent(seen.unwrap())
}

fn version(n: usize) -> Published {
    let names: Vec<String> = (0..FILES).map(|i| format!("f{i}")).collect();
    let text = n.to_string();
    Published::new(&names.iter().map(|name| (name.as_str(), text.as_str())).collect::<Vec<_>>())
}

#[test]
fn a_reader_that_opens_the_directory_once_sees_one_version() {
    let machine = Machine::new();
    let mut applier = machine.open();
    install(&mut applier, 1, &version(1)).unwrap();
    let (done, reads) = (AtomicBool::new(false), AtomicUsize::new(0));
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !done.load(Ordering::Relaxed) {
                match observe(&machine.dirs.target) {
                    Observation::Consistent(_) => reads.fetch_add(1, Ordering::Relaxed),
                    Observation::Missing => 0,
                    Observation::Torn => panic!("one read saw two versions"),
                };
            }
        });
        for n in 2..=201 {
            install(&mut applier, n as u64, &version(n)).unwrap();
            assert_eq!(observe(&machine.dirs.target), Observation::Consistent(n.to_string()));
        }
        done.store(true, Ordering::Relaxed);
    });
    assert!(reads.load(Ordering::Relaxed) > 200, "the reader hardly ran");
}

#[test]
fn reader_check_catches_a_writer_that_renames_file_by_file() {
    let temp = tempfile::tempdir().unwrap();
    let target = temp.path().join("app");
    fs::create_dir(&target).unwrap();
    let flip = |n: usize| {
        for i in 0..FILES {
            fs::write(temp.path().join("tmp"), n.to_string()).unwrap();
            fs::rename(temp.path().join("tmp"), target.join(format!("f{i}"))).unwrap();
        }
    };
    flip(0);
    let torn = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for _ in 0..1_000_000 {
                if observe(&target) == Observation::Torn {
                    torn.store(true, Ordering::Relaxed);
                    return;
                }
            }
        });
        (1..100_000).take_while(|_| !torn.load(Ordering::Relaxed)).for_each(flip);
    });
    assert!(torn.load(Ordering::Relaxed), "a torn tree was not noticed");
}
