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
fn a_version_that_does_not_fit_is_refused_with_the_numbers() {
    let Some(disk) = SmallDisk::new("size=2m") else { return };
    let machine = machine_on(&disk);
    let mut applier = machine.open();
    let one = Published::new(&[("a", "1")]);
    put(&mut applier, 1, &one).unwrap();
    let error = put(&mut applier, 2, &Published::new(&[("a", &noise(4 << 20))])).unwrap_err();
    let Error::NotEnoughSpace { path, need, free } = &error else { panic!("{error}") };
    assert!(path.starts_with(disk.path()), "{error}");
    assert!(need.bytes > 4 << 20 && free.bytes < 2 << 20, "{error}");
    assert_eq!(machine.tree(), one.manifest);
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
        put(&mut applier, number as u64, &version(number, 1 << 20)).unwrap();
        applier.finish().unwrap();
    }
    let error = prepare(&mut applier, &version(3, 5 << 19)).unwrap_err();
    assert_eq!((error.code(), applier.previous().unwrap().version), ("LW0803", 1), "it would not be enough");
    let three = version(3, 1 << 20);
    prepare(&mut applier, &three).unwrap();
    assert_eq!((applier.live().unwrap().version, applier.previous()), (2, None));
    put(&mut applier, 3, &three).unwrap();
    assert_eq!((machine.tree(), applier.previous().unwrap().version), (three.manifest, 2));
}

#[test]
fn inode_shortage_is_detected_before_writing() {
    let Some(disk) = SmallDisk::new("size=8m,nr_inodes=40") else { return };
    let machine = machine_on(&disk);
    let names: Vec<String> = (0..60).map(|i| format!("f{i}")).collect();
    let version = Published::new(&names.iter().map(|name| (name.as_str(), "")).collect::<Vec<_>>());
    assert_eq!(put(&mut machine.open(), 1, &version).unwrap_err().code(), "LW0803");
    assert!(!machine.dirs.target.exists());
}

#[test]
fn a_disk_that_fills_up_meanwhile_leaves_the_old_version_and_no_litter() {
    let Some(disk) = SmallDisk::new("size=4m") else { return };
    let machine = machine_on(&disk);
    let mut applier = machine.open();
    let (one, two) = (Published::new(&[("a", "1")]), Published::new(&[("a", &noise(1 << 20)), ("b", "2")]));
    put(&mut applier, 1, &one).unwrap();
    let mut filler = None;
    let error = applier
        .apply(2, &two.manifest, &mut |digest| {
            filler.get_or_insert_with(|| disk.fill());
            two.give(digest)
        })
        .unwrap_err();
    assert_eq!(error.code(), "LW0605", "{error}");
    assert!(error.is_retryable());
    assert_eq!(machine.tree(), one.manifest);
    assert_eq!(applier.live().unwrap().version, 1);
    let names = Dir::open(&disk.path().join("etc")).unwrap().names().unwrap();
    assert_eq!(names, ["app"]);
    // Opening works on a full disk as well.
    drop(applier);
    let mut applier = machine.open();
    SmallDisk::empty(&filler.unwrap());
    put(&mut applier, 2, &two).unwrap();
    assert_eq!(machine.tree(), two.manifest);
}

#[test]
fn full_disk_at_any_point_leaves_the_old_or_the_new_version_live() {
    let (one, two) = (
        Published::new(&[("a", "1"), ("gone/b", "1")]),
        Published::new(&[("a", &noise(40_000)), ("new/c", "2"), ("d", "-> a")]),
    );
    for room in 0.. {
        let Some(disk) = SmallDisk::new("size=2m") else { return };
        let machine = machine_on(&disk);
        let mut applier = machine.open();
        put(&mut applier, 1, &one).unwrap();
        let mut filler = None;
        // The space check has passed by the time the source is called.
        let outcome = applier.apply(2, &two.manifest, &mut |digest| {
            filler.get_or_insert_with(|| disk.fill_but(room));
            two.give(digest)
        });
        drop(applier);
        let mut applier = machine.open();
        let live = if outcome.is_ok() { &two } else { &one };
        assert_eq!(
            (machine.tree(), applier.live().unwrap().manifest),
            (live.manifest.clone(), name(live)),
            "with {room} pages"
        );
        SmallDisk::empty(&filler.unwrap());
        put(&mut applier, 2, &two).unwrap();
        assert_eq!(machine.tree(), two.manifest);
        if outcome.is_ok() {
            assert!(room > 10, "nothing was written: it fits into {room} pages");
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

#[test]
fn legacy_store_opens_on_a_full_disk_and_migrates_later() {
    // Smaller than half of the store's reserve.
    let Some(disk) = SmallDisk::new("size=1m") else { return };
    let bytes = b"small".to_vec();
    let (digest, hex) = (digest_of(&bytes), digest_of(&bytes).to_string());
    let dir = disk.path().join("blobs");
    let path = dir.join(&hex[..2]).join(&hex[2..]);
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(&path, crate::format::frame::pack(&bytes).unwrap()).unwrap();
    for _ in 0..2 {
        assert!(!BlobStore::open(&dir).unwrap().contains(digest));
        assert!(path.exists(), "nothing else has it");
    }
    let large = tempfile::tempdir().unwrap();
    fs::create_dir(large.path().join(&hex[..2])).unwrap();
    fs::copy(&path, large.path().join(&hex[..2]).join(&hex[2..])).unwrap();
    let store = BlobStore::open(large.path()).unwrap();
    assert!(store.contains(digest));
    assert_eq!(fs::read_dir(large.path()).unwrap().count(), 1);
}
