//! Tests the search for mounts and repairs without the lease, on real disks.

use std::fs::File;
use std::process::{Command, Stdio};

use leaseward_machine::MountScanner;
use leaseward_state::Revision;
use leaseward_state::unit::{MountOrder, MountStatus};
use leaseward_test_support::wait::block_until;

use super::mounts::{Loop, needs_root};
use crate::support::Fixture;
use crate::support::resources::{ScratchFs, run};

fn scan(device: &str, order: &MountOrder) -> MountStatus {
    let statuses = MountScanner::default().scan(&[(device.to_owned(), order.clone())].into());
    statuses.expect("the tables are read").remove(device).expect("the device has a status")
}

#[test]
fn mount_is_found_at_any_path_but_is_adoptable_only_in_place() {
    if needs_root() {
        return;
    }
    let fixture = Fixture::new(None);
    let Some(disk) = Loop::new(&fixture) else { return };
    let scratch = ScratchFs::new(fixture.path());
    let (at, other) = (scratch.at("data"), scratch.at("a copy"));
    let order = MountOrder { points: [at.clone()].into(), ..MountOrder::default() };
    assert_eq!(scan(&disk.0, &order), MountStatus::default(), "the disk is not read without a reason");

    for (point, command, is_adoptable) in
        [(&at, format!("umount {at}"), true), (&other, format!("umount '{other}'"), false)]
    {
        std::fs::create_dir_all(point).expect("created");
        run("mount", &[&disk.0, point]);
        let mount = scan(&disk.0, &order).mount.expect("the disk is mounted");
        assert_eq!((mount.command, mount.is_adoptable), (command, is_adoptable));
    }
    let image = fixture.path().join("image");
    assert!(scan(&image.to_string_lossy(), &order).mount.is_some(), "an image is found through its loop device");
    assert_eq!(scan(&disk.0, &MountOrder { is_leased: true, ..order }).mount, None);
    run("umount", &[&other, &at]);
}

#[test]
fn disk_has_one_identity_under_each_name_and_its_clone_has_other_hardware() {
    if needs_root() {
        return;
    }
    let fixture = Fixture::new(None);
    let Some(disk) = Loop::new(&fixture) else { return };
    let [image, copy] = ["image", "copy"].map(|name| fixture.path().join(name).to_string_lossy().into_owned());
    std::fs::copy(&image, &copy).expect("copied");
    let Some(clone) = Loop::attach(&copy) else { return };

    // A read that takes too long leaves the disk unidentified.
    let order = MountOrder { needs_identity: true, ..MountOrder::default() };
    let identity = |device: &str| {
        let mut tries = (0..10).filter_map(|_| scan(device, &order).identity);
        tries.find(|it| !it.uuid.is_empty()).expect("the disk is identified")
    };
    let (own, cloned) = (identity(&disk.0), identity(&clone.0));
    assert_eq!(identity(&image), own);
    assert!(own.uuid == cloned.uuid && own.hardware != cloned.hardware, "{own:?} {cloned:?}");
}

#[test]
fn writer_is_found_for_a_start_but_a_reader_is_not() {
    let dir = tempfile::tempdir().expect("created");
    let image = dir.path().join("image");
    std::fs::write(&image, "").expect("written");
    let order = MountOrder { check: Some(Revision(7)), is_awaited: true, ..MountOrder::default() };
    let scan_image = |order: &MountOrder| scan(&image.to_string_lossy(), order);

    let _reader = File::open(&image).expect("opened");
    assert_eq!((scan_image(&order).writer, scan_image(&order).checked), (None, order.check));
    let _writer = File::options().write(true).open(&image).expect("opened");
    assert!(scan_image(&order).writer.is_some_and(|writer| writer.starts_with("process ")));
    assert_eq!(scan_image(&MountOrder::default()), MountStatus::default(), "an older cluster could not record it");

    assert!(!scan_image(&order).is_absent && scan(&dir.path().join("none").to_string_lossy(), &order).is_absent);
}

#[test]
fn e2fsck_is_found_on_a_block_device_without_a_start() {
    if needs_root() {
        return;
    }
    let fixture = Fixture::new(None);
    let Some(disk) = Loop::new(&fixture) else { return };

    // It opens the disk, and then blocks on the pipe from which it reads the list of bad blocks.
    let mut fsck = Command::new("e2fsck");
    fsck.args(["-fy", "-l", "/dev/stdin", &disk.0]).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
    let mut fsck = fsck.spawn().expect("it starts");
    let order = MountOrder { check: Some(Revision(7)), ..MountOrder::default() };
    let repair = Some(format!("process {} (e2fsck)", fsck.id()));
    block_until("the repair is found", || scan(&disk.0, &order).writer == repair);

    drop(fsck.stdin.take());
    assert!(fsck.wait().expect("it ends").code().is_some_and(|code| code <= 1), "the search has disturbed it");
    assert_eq!(scan(&disk.0, &order).writer, None);
}
