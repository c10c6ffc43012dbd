//! Tests applies on a full tmpfs. Without root, the tests are skipped with a message.

use super::*;
use crate::small_disk::SmallDisk;
use crate::store::BlobStore;

fn machine_on(disk: &SmallDisk) -> Machine {
    let etc = disk.path().join("etc");
    fs::create_dir(&etc).unwrap();
    let temp = tempfile::tempdir().unwrap();
    let dirs = SetDirs { target: etc.join("app"), state_dir: disk.path().join("state") };
    Machine { temp, dirs }
}

fn noise(length: usize) -> String {
    (0..length as u64 / 16).map(|i| format!("{:016x}", i.wrapping_mul(0x9e37_79b9_7f4a_7c15))).collect()
}

#[test]
fn space_error_reports_needed_and_free_space() {
    let Some(disk) = SmallDisk::new("size=2m") else { return };
    let machine = machine_on(&disk);
    let mut applier = machine.open();
    let v1 = Published::new(&[("a", "1")]);
    install(&mut applier, 1, &v1).unwrap();
    let error = install(&mut applier, 2, &Published::new(&[("a", &noise(4 << 20))])).unwrap_err();
    let Error::NotEnoughSpace { path, need, free } = &error else { panic!("{error}") };
    assert!(path.starts_with(disk.path()), "{error}");
    assert!(need.bytes > 4 << 20 && free.bytes < 2 << 20, "{error}");
    assert_eq!(machine.tree(), v1.manifest);
}

#[test]
fn previous_tree_is_deleted_if_that_frees_enough_space() {
    let Some(disk) = SmallDisk::new("size=3m") else { return };
    let machine = machine_on(&disk);
    let mut applier = machine.open();
    // Enough files for prelinking, shared between the versions.
    let version = |number: usize, length| {
        let same: Vec<String> = (0..70).map(|i| format!("same/{i}")).collect();
        let large = format!("{number}{}", noise(length));
        let files = same.iter().map(|path| (path.as_str(), "same")).chain([("a", large.as_str())]);
        Published::new(&files.collect::<Vec<_>>())
    };
    let prepare =
        |applier: &mut Applier, version: &Published| applier.plan_for(name(version), &version.manifest, &|_| false);
    for number in 1..=2 {
        install(&mut applier, number as u64, &version(number, 1 << 20)).unwrap();
        applier.finish().unwrap();
    }
    let error = prepare(&mut applier, &version(3, 5 << 19)).unwrap_err();
    assert_eq!((error.code(), applier.previous().unwrap().version), ("LW0803", 1), "it would not be enough");
    let v3 = version(3, 1 << 20);
    prepare(&mut applier, &v3).unwrap();
    assert_eq!((applier.live().unwrap().version, applier.previous()), (2, None));
    install(&mut applier, 3, &v3).unwrap();
    assert_eq!((machine.tree(), applier.previous().unwrap().version), (v3.manifest, 2));
}

#[test]
fn inode_shortage_is_detected_before_writing() {
    let Some(disk) = SmallDisk::new("size=8m,nr_inodes=40") else { return };
    let machine = machine_on(&disk);
    let names: Vec<String> = (0..60).map(|i| format!("f{i}")).collect();
    let version = Published::new(&names.iter().map(|name| (name.as_str(), "")).collect::<Vec<_>>());
    assert_eq!(install(&mut machine.open(), 1, &version).unwrap_err().code(), "LW0803");
    assert!(!machine.dirs.target.exists());
}

#[test]
fn full_disk_during_a_build_keeps_the_old_version_and_cleans_up() {
    let Some(disk) = SmallDisk::new("size=4m") else { return };
    let machine = machine_on(&disk);
    let mut applier = machine.open();
    let (v1, v2) = (Published::new(&[("a", "1")]), Published::new(&[("a", &noise(1 << 20)), ("b", "2")]));
    install(&mut applier, 1, &v1).unwrap();
    let mut filler = None;
    let error = applier
        .apply(2, &v2.manifest, &mut |digest| {
            filler.get_or_insert_with(|| disk.fill());
            v2.read_chunk(digest)
        })
        .unwrap_err();
    assert_eq!(error.code(), "LW0605", "{error}");
    assert!(error.is_retryable());
    assert_eq!(machine.tree(), v1.manifest);
    assert_eq!(applier.live().unwrap().version, 1);
    let names = Dir::open(&disk.path().join("etc")).unwrap().names().unwrap();
    assert_eq!(names, ["app"]);
    // Opening works on a full disk as well.
    drop(applier);
    let mut applier = machine.open();
    SmallDisk::empty(&filler.unwrap());
    install(&mut applier, 2, &v2).unwrap();
    assert_eq!(machine.tree(), v2.manifest);
}

#[test]
fn full_disk_at_any_point_leaves_the_old_or_the_new_version_live() {
    let (v1, v2) = (
        Published::new(&[("a", "1"), ("gone/b", "1")]),
        Published::new(&[("a", &noise(40_000)), ("new/c", "2"), ("d", "-> a")]),
    );
    for free_pages in 0.. {
        let Some(disk) = SmallDisk::new("size=2m") else { return };
        let machine = machine_on(&disk);
        let mut applier = machine.open();
        install(&mut applier, 1, &v1).unwrap();
        let mut filler = None;
        // The space check has passed by the time the source is called.
        let outcome = applier.apply(2, &v2.manifest, &mut |digest| {
            filler.get_or_insert_with(|| disk.fill_except(free_pages));
            v2.read_chunk(digest)
        });
        drop(applier);
        let mut applier = machine.open();
        let live = if outcome.is_ok() { &v2 } else { &v1 };
        assert_eq!(
            (machine.tree(), applier.live().unwrap().manifest),
            (live.manifest.clone(), name(live)),
            "with {free_pages} pages"
        );
        SmallDisk::empty(&filler.unwrap());
        install(&mut applier, 2, &v2).unwrap();
        assert_eq!(machine.tree(), v2.manifest);
        if outcome.is_ok() {
            assert!(free_pages > 10, "nothing was written: it fits into {free_pages} pages");
            return;
        }
    }
}

fn name(version: &Published) -> Digest {
    digest_of(&crate::format::manifest::encode(&version.manifest))
}

#[test]
fn full_store_reports_it_and_leaves_no_partial_data() {
    let Some(disk) = SmallDisk::new("size=1m") else { return };
    let store = BlobStore::open(&disk.path().join("blobs")).unwrap().with_floor(0);
    let small = b"small".to_vec();
    store.put(digest_of(&small), &small).unwrap();
    let filler = disk.fill();
    let large = noise(200_000).into_bytes();
    let digest = digest_of(&large);
    assert_eq!(store.put(digest, &large).unwrap_err().code(), "LW0605");
    assert!(!store.contains(digest));
    assert_eq!(fs::read_dir(disk.path().join("blobs")).unwrap().count(), 1, "the small one");
    assert_eq!(store.get(digest_of(&small)).unwrap(), small);
    SmallDisk::empty(&filler);
    store.put(digest, &large).unwrap();
    let store = store.with_floor(900_000);
    let other = noise(100_000).into_bytes();
    let Err(Error::DiskFull { floor, .. }) = store.put(digest_of(&other), &other) else { panic!("below the floor") };
    assert_eq!(floor, 900_000);
}
