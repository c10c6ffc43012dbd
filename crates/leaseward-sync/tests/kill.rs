//! Repeatedly sends SIGKILL to a process that applies versions continuously.

use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};

use leaseward_state::config::Digest;
use leaseward_sync::{Applier, BlobStore, Scanned, SetDirs, digest_of, scan};

const ROUNDS: usize = 25;
const BASE_DIR_ENV: &str = "LEASEWARD_SYNC_KILL_WORLD";

fn dirs(base_dir: &Path) -> SetDirs {
    SetDirs { target: base_dir.join("etc/app"), state_dir: base_dir.join("state") }
}

fn published(base_dir: &Path) -> [Scanned; 2] {
    ["one", "two"].map(|name| scan(&base_dir.join(name)).expect("the versions are legal"))
}

/// The child process, which switches versions until it is killed. In an ordinary test run it does nothing.
#[test]
fn child_that_flips() {
    let Some(base_dir) = std::env::var_os(BASE_DIR_ENV) else { return };
    let base_dir = Path::new(&base_dir);
    let store = BlobStore::open(&base_dir.join("blobs")).unwrap();
    let versions = published(base_dir);
    let mut applier = Applier::open(&dirs(base_dir)).unwrap();
    for number in 1..u64::MAX {
        applier.apply(number, versions[number as usize % 2].manifest(), &mut |digest| store.get(digest)).unwrap();
    }
}

#[test]
fn live_tree_is_complete_after_every_kill() {
    let temp = tempfile::tempdir().unwrap();
    let base_dir = temp.path();
    std::fs::create_dir(base_dir.join("etc")).unwrap();
    let store = BlobStore::open(&base_dir.join("blobs")).unwrap();
    for name in ["one", "two"] {
        for i in 0..30 {
            let dir = base_dir.join(name).join(format!("d{}", i % 3));
            std::fs::create_dir_all(&dir).unwrap();
            std::fs::write(dir.join(format!("f{i}")), if i % 5 == 0 { "same" } else { name }).unwrap();
        }
    }
    let versions = published(base_dir);
    for version in &versions {
        let blobs: Vec<_> = version.digests().map(|digest| (digest, version.read(digest).unwrap())).collect();
        store.put_many(&blobs).unwrap();
    }
    for round in 0..ROUNDS {
        let mut child = Command::new(std::env::current_exe().unwrap())
            .args(["--exact", "child_that_flips", "--nocapture"])
            .env(BASE_DIR_ENV, base_dir)
            .stdout(Stdio::null())
            .spawn()
            .unwrap();
        // Let the child switch a few times, then wait for a time that differs in each round.
        let target = base_dir.join("etc/app");
        let inode = || std::fs::metadata(&target).map_or(0, |found| std::os::unix::fs::MetadataExt::ino(&found));
        let mut last = inode();
        let mut flips = 0;
        while flips < 3 {
            assert!(child.try_wait().unwrap().is_none(), "the child died by itself");
            let now = inode();
            flips += usize::from(now != last);
            last = now;
        }
        (0..round * 40).for_each(|_| assert_ne!(inode(), 0));
        child.kill().unwrap();
        child.wait().unwrap();
        let tree = scan(&target).unwrap().manifest().clone();
        let which = versions.iter().position(|version| *version.manifest() == tree).expect("a mixed tree");
        let applier = Applier::open(&dirs(base_dir)).unwrap();
        let live = applier.live().expect("a published version is live");
        assert_eq!(live.version as usize % 2, which, "round {round}");
        assert_eq!(applier.verify().unwrap(), vec![]);
    }
}

const STORE: &str = "LEASEWARD_SYNC_KILL_STORE";

/// Blobs in each of the child's batches. Every third one is removed again.
const BATCH: u64 = 6;

fn blob(number: u64) -> (Digest, Vec<u8>) {
    let bytes = format!("blob {number} ").repeat(1 + number as usize % 500).into_bytes();
    (digest_of(&bytes), bytes)
}

/// The child process, which stores, settles, removes and compacts until it is killed, and prints each durable batch.
#[test]
fn child_that_stores() {
    let Some(at) = std::env::var_os(STORE) else { return };
    let store = BlobStore::open(Path::new(&at)).unwrap().with_floor(0);
    let first = (0..).find(|batch| !store.contains(blob(batch * BATCH).0)).unwrap();
    for batch in first..u64::MAX {
        let blobs: Vec<_> = (batch * BATCH..(batch + 1) * BATCH).map(blob).collect();
        store.put_plain(blobs.iter().map(|(digest, bytes)| (*digest, bytes.as_slice()))).unwrap();
        store.settle().unwrap();
        println!("durable {batch}");
        blobs.iter().skip(2).for_each(|(digest, _)| store.remove(*digest).unwrap());
        if batch % 4 == 0 {
            store.compact().unwrap();
        }
    }
}

#[test]
fn blobs_reported_durable_survive_every_kill() {
    let temp = tempfile::tempdir().unwrap();
    let mut durable = 0;
    for round in 0..ROUNDS {
        let mut child = Command::new(std::env::current_exe().unwrap())
            .args(["--exact", "child_that_stores", "--nocapture"])
            .env(STORE, temp.path())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
        let mut next_report =
            || lines.by_ref().find_map(|line| line.ok()?.strip_prefix("durable ")?.parse::<u64>().ok());
        // Wait for a different number of batches in each round. Those reported until the kill count too.
        let kill_after = next_report().expect("the child stores something") + round as u64 % 7;
        let killed = std::iter::from_fn(&mut next_report).find(|batch| *batch >= kill_after);
        child.kill().unwrap();
        durable = next_report()
            .into_iter()
            .chain(std::iter::from_fn(&mut next_report))
            .chain(killed)
            .max()
            .unwrap_or(durable);
        child.wait().unwrap();
        let store = BlobStore::open(temp.path()).unwrap();
        for batch in 0..=durable {
            for (digest, bytes) in (batch * BATCH..batch * BATCH + 2).map(blob) {
                assert!(store.contains(digest), "round {round}, batch {batch} of {durable}");
                assert_eq!(store.get(digest).unwrap(), bytes);
            }
        }
    }
    let names = std::fs::read_dir(temp.path()).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
    assert!(names.into_iter().all(|name| name.ends_with(".pack")));
}
