//! Tests that an installed file looks like a copied one, and that local edits outlive a switch.

use std::time::{Duration, SystemTime};

use super::*;
use crate::limits::COPIED_BYTES_MAX;

/// Opens the set with the limits of a real member.
fn open(machine: &Machine) -> Applier {
    Applier::open(&machine.dirs).unwrap().with_reserve(0)
}

fn version(changed: &str) -> Published {
    Published::new(&[("changed", changed), ("d/same", "same")])
}

fn links(machine: &Machine, path: &str) -> u64 {
    machine.path(path).metadata().unwrap().nlink()
}

fn modified(machine: &Machine, path: &str) -> SystemTime {
    machine.path(path).metadata().unwrap().modified().unwrap()
}

fn found(machine: &Machine, name: &str) -> String {
    fs::read_to_string(machine.dirs.state_dir.join("found").join(name)).unwrap_or_default()
}

#[test]
fn file_has_one_link_and_keeps_what_was_set_by_hand() {
    let machine = Machine::new();
    let mut applier = open(&machine);
    applier.keep(Patterns::new(&["local".to_owned()]).unwrap(), None);
    install(&mut applier, 1, &version("1")).unwrap();
    fs::write(machine.path("local"), "of this machine").unwrap();
    let same = machine.path("d/same");
    let has_owner = std::os::unix::fs::chown(&same, Some(71), Some(72)).is_ok();
    let has_attribute = rustix::fs::setxattr(&same, "user.note", b"x", rustix::fs::XattrFlags::empty()).is_ok();
    let (time, local) = (modified(&machine, "d/same"), inode(&machine.path("local")));

    for number in 2..=3 {
        let next = version(&number.to_string());
        applier.stage(number, &next.manifest, &mut |digest| next.read_chunk(digest)).unwrap();
        assert_eq!(links(&machine, "d/same"), 1, "a staged version shares nothing");
        assert_eq!(applier.switch().unwrap(), Applied { linked: 1, written: 1, bytes: 1 });
        assert_eq!(["changed", "d/same", "local"].map(|path| links(&machine, path)), [1; 3]);
    }
    assert_eq!((modified(&machine, "d/same"), inode(&machine.path("local"))), (time, local));
    assert_eq!(same.metadata().map(|found| (found.uid(), found.gid()) == (71, 72)).unwrap(), has_owner);
    assert_eq!(rustix::fs::getxattr(&same, "user.note", &mut [0; 1]).is_ok(), has_attribute);
    assert!(!machine.dirs.state_dir.join("found").exists(), "nothing was edited");
}

#[test]
fn links_of_an_earlier_release_are_removed_when_the_set_is_opened() {
    let machine = Machine::new();
    let mut linking = machine.open();
    for number in 1..=2 {
        install(&mut linking, number, &version(&number.to_string())).unwrap();
    }
    assert_eq!(links(&machine, "d/same"), 3);
    drop(linking);

    let mut applier = open(&machine);
    assert_eq!((links(&machine, "d/same"), applier.scan().unwrap()), (1, vec![]));
    applier.apply(3, &version("1").manifest, &mut |digest| Err(Error::BlobMissing { digest })).unwrap();
}

#[test]
fn only_large_files_of_a_large_set_or_the_files_of_a_numerous_one_are_linked() {
    let applier = open(&Machine::new());
    let smallest_linked = |files: usize, size: u64| {
        let node = ManifestNode::File { mode: 0o644, size, digest: Digest([0; 32]), chunks: Vec::new() };
        let entry = leaseward_state::config::ManifestEntry { path: String::new(), node };
        applier.smallest_linked(&Manifest { entries: vec![entry; files], xattrs: None })
    };
    assert_eq!([smallest_linked(1_000, 4096), smallest_linked(1_001, 4096)], [u64::MAX, 0]);
    assert!((60_000..70_000).contains(&smallest_linked(2, COPIED_BYTES_MAX)));
}

#[test]
fn changed_content_gets_a_later_second_also_in_a_rollback() {
    for prelink_min_files in [0, usize::MAX] {
        let machine = Machine::new();
        let mut applier = open(&machine);
        applier.prelink_min_files = prelink_min_files;
        let seconds = || machine.path("changed").metadata().unwrap().mtime();
        install(&mut applier, 1, &version("good")).unwrap();
        for (number, text) in [(2, "bad"), (1, "good")] {
            let before = seconds();
            install(&mut applier, number, &version(text)).unwrap();
            assert!(seconds() > before, "v{number}");
            assert_eq!(applier.scan().unwrap(), []);
        }

        // A file is edited long after the next version was staged.
        let next = version("next");
        applier.stage(3, &next.manifest, &mut |digest| next.read_chunk(digest)).unwrap();
        let later = modified(&machine, "changed") + Duration::from_secs(100);
        fs::File::create(machine.path("changed")).unwrap().set_modified(later).unwrap();
        applier.switch().unwrap();
        assert!(modified(&machine, "changed") > later);
    }
}

#[test]
fn directory_that_has_the_files_is_not_exchanged() {
    for prelink_min_files in [0, usize::MAX] {
        let machine = Machine::new();
        write(&machine.dirs.target, &[("changed", "1"), ("d/same", "same")]);
        let root = inode(&machine.dirs.target);
        let mut applier = open(&machine);
        applier.prelink_min_files = prelink_min_files;
        install(&mut applier, 1, &version("1")).unwrap();
        install(&mut applier, 2, &version("1")).unwrap();

        // An edit is published, and the file is saved again during the check.
        fs::write(machine.path("changed"), "3").unwrap();
        let edited = version("3");
        applier.stage(3, &edited.manifest, &mut |digest| edited.read_chunk(digest)).unwrap();
        fs::write(machine.path("changed"), "saved again").unwrap();
        applier.switch().unwrap();
        drop(applier);

        let mut applier = open(&machine);
        assert_eq!((applier.live().unwrap().version, inode(&machine.dirs.target)), (3, root));
        assert_eq!(applier.scan().unwrap()[0].path, "changed");
        assert_eq!(fs::read_to_string(machine.path("changed")).unwrap(), "saved again");
    }
}

#[test]
fn local_edits_are_saved_before_their_tree_is_deleted() {
    for is_killed in [false, true] {
        let machine = Machine::new();
        let mut applier = open(&machine);
        install(&mut applier, 1, &version("1")).unwrap();
        let next = version("2");
        applier.stage(2, &next.manifest, &mut |digest| next.read_chunk(digest)).unwrap();
        write(&machine.dirs.target, &[("d/same", "by hand"), ("d/new", "added"), ("changed", "2")]);
        applier.switch().unwrap();
        if is_killed {
            drop(applier);
            applier = open(&machine);
        }

        for number in 3..=4 {
            install(&mut applier, number, &version(&number.to_string())).unwrap();
        }
        assert_eq!(["d%2Fsame", "d%2Fnew", "changed"].map(|name| found(&machine, name)), ["by hand", "added", ""]);
    }
}
