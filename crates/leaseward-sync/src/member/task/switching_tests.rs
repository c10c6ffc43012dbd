//! Tests the rollback target after an incomplete switch.

use std::fs;

use leaseward_state::config::spec::Layout;
use tempfile::TempDir;

use super::*;
use crate::fs::dir::failing;
use crate::patterns::Patterns;
use crate::{SetDirs, scan};

struct Fixture {
    temp: TempDir,
    dirs: SetDirs,
    cache: Cache,
}

impl Fixture {
    fn new() -> Self {
        let temp = tempfile::tempdir().unwrap();
        let dirs = SetDirs { target: temp.path().join("etc"), state_dir: temp.path().join("state") };
        let cache = Cache::open(&temp.path().join("cache"), 0, Arc::default()).unwrap();
        Self { temp, dirs, cache }
    }

    fn open(&self) -> Disk {
        Disk::open(&self.dirs, Layout::Files, &Patterns::default(), 0).unwrap()
    }

    fn stage(&self, disk: &mut Disk, version: u64) -> Live {
        let tree = self.temp.path().join(format!("published-{version}"));
        fs::create_dir_all(&tree).unwrap();
        fs::write(tree.join("a"), version.to_string()).unwrap();
        fs::write(tree.join("b"), version.to_string()).unwrap();
        let scanned = scan(&tree).unwrap();
        let manifest = Arc::clone(scanned.encoded_manifest());
        let wanted = Live { version, manifest: manifest.name() };
        let mut source = |digest| scanned.read(digest).map(|bytes| ChunkBytes::Verified(Arc::new(bytes)));
        disk.stage(wanted, &manifest, &mut source, &self.cache).unwrap();
        wanted
    }

    fn apply(&self, disk: &mut Disk, version: u64) -> Live {
        let live = self.stage(disk, version);
        disk.switch().unwrap();
        assert_eq!(disk.live(), Some(live));
        live
    }

    /// Makes a switch fail after its files are in place, on a disk that also fails the undo.
    fn interrupt_switch(&self, disk: &mut Disk, version: u64) {
        self.stage(disk, version);
        failing::after(1);
        failing::UNDO.set(true);
        disk.switch().unwrap_err();
        failing::UNDO.set(false);
        failing::after(usize::MAX);
        assert_eq!(disk.live(), None, "neither version is complete");
    }
}

#[test]
fn rollback_after_an_incomplete_switch_targets_the_last_live_version() {
    for is_pending in [true, false] {
        let fixture = Fixture::new();
        let (mut disk, marker) = (fixture.open(), ReloadMarker::new(&fixture.dirs));
        fixture.apply(&mut disk, 1);
        let v2 = fixture.apply(&mut disk, 2);
        if is_pending {
            marker.write(rollback_target(&disk, &marker).map(|(live, _)| live)).unwrap();
        }
        for version in [3, 3, 4] {
            fixture.interrupt_switch(&mut disk, version);
            assert_eq!(
                rollback_target(&disk, &marker).map(|(live, _)| live),
                Some(v2),
                "{version}, pending: {is_pending}"
            );
        }
    }
}

#[test]
fn rollback_does_not_target_a_partly_rolled_back_version() {
    let fixture = Fixture::new();
    let (mut disk, marker) = (fixture.open(), ReloadMarker::new(&fixture.dirs));
    let v2 = fixture.apply(&mut disk, 2);
    marker.write(rollback_target(&disk, &marker).map(|(live, _)| live)).unwrap();
    // Its reload failed.
    fixture.apply(&mut disk, 3);
    fixture.interrupt_switch(&mut disk, 2);
    assert_eq!(rollback_target(&disk, &marker).map(|(live, _)| live), Some(v2));
}

#[test]
fn reload_marker_is_replaced_atomically() {
    let fixture = Fixture::new();
    let (disk, marker) = (fixture.open(), ReloadMarker::new(&fixture.dirs));
    let live = |version| Live { version, manifest: crate::digest_of(b"any") };
    marker.write(Some(live(1))).unwrap();
    let (marker_path, old) = (fixture.dirs.state_dir.join("reload-due"), fixture.temp.path().join("old"));
    fs::hard_link(&marker_path, &old).unwrap();
    marker.write(Some(live(2))).unwrap();
    assert_eq!(marker.before(), Some(live(2)));
    let old = fs::read_to_string(old).unwrap();
    assert!(old.starts_with("1 "), "the marker was overwritten in place: {old:?}");
    marker.remove().unwrap();
    assert!(!marker.is_pending());
    drop(disk);
}
