//! Tests which files are linked, rewritten and fetched.

use super::*;

/// Applies with a source that has no chunks.
fn offline(applier: &mut Applier, number: u64, version: &Published) -> Result<Applied> {
    applier.apply(number, &version.manifest, &mut |digest| Err(Error::BlobMissing { digest }))
}

#[test]
fn unchanged_files_keep_their_inode_and_rollback_needs_no_source() {
    let machine = Machine::new();
    let mut applier = machine.open();
    let (v1, v2) = (Published::new(&[("a", "1"), ("keep", "k")]), Published::new(&[("a", "2"), ("keep", "k")]));
    install(&mut applier, 1, &v1).unwrap();
    let (a, keep) = (inode(&machine.path("a")), inode(&machine.path("keep")));
    assert_eq!(install(&mut applier, 2, &v2).unwrap(), Applied { linked: 1, written: 1, bytes: 1 });
    assert_eq!(inode(&machine.path("keep")), keep);
    assert_ne!(inode(&machine.path("a")), a);
    assert_eq!(applier.previous().unwrap().version, 1);
    assert_eq!(offline(&mut applier, 3, &v1).unwrap(), Applied { linked: 1, written: 1, bytes: 1 });
    assert_eq!(machine.tree(), v1.manifest);
}

#[test]
fn file_with_a_matching_stamp_is_not_read() {
    let machine = Machine::new();
    install(&mut machine.open(), 1, &Published::new(&[("a", "1")])).unwrap();
    let applier = machine.open();
    let source_tree = applier.source_tree(&applier.slots.state().live, &applier.names.live).unwrap().unwrap();
    let stat = applier.parent.child("app").unwrap().stat("a").unwrap().unwrap();
    assert_eq!(record::Stamp::from_stat(&stat), source_tree.record.stamps[0]);
}

#[test]
fn stamps_stay_valid_after_a_linked_tree_is_removed() {
    let machine = Machine::new();
    let mut applier = machine.open();
    for (number, text) in [(1, "1"), (2, "2"), (3, "3")] {
        install(&mut applier, number, &Published::new(&[("a", text), ("d/keep", "k"), ("keep", "k2")])).unwrap();
    }
    // Reopen, to load the stamps from disk.
    drop(applier);
    let applier = machine.open();
    let record = applier.record(&applier.slots.state().live.unwrap()).unwrap();
    let root = applier.parent.child("app").unwrap();
    for (entry, stamp) in record.manifest.entries.iter().zip(&record.stamps) {
        if matches!(entry.node, ManifestNode::File { .. }) {
            let stat = rustix::fs::fstat(root.file(&entry.path).unwrap()).unwrap();
            assert_eq!(record::Stamp::from_stat(&stat), *stamp, "{} would be read", entry.path);
        }
    }
}

#[test]
fn disguised_edit_between_the_switch_and_its_cleanup_is_found() {
    let machine = Machine::new();
    let mut applier = machine.open();
    install(&mut applier, 1, &Published::new(&[("a", "1"), ("keep", "good")])).unwrap();
    install(&mut applier, 2, &Published::new(&[("a", "2"), ("keep", "good")])).unwrap();
    let v3 = Published::new(&[("a", "3"), ("keep", "good")]);
    applier.stage(3, &v3.manifest, &mut |digest| v3.read_chunk(digest)).unwrap();
    applier.switch().unwrap();
    let times = fs::metadata(machine.path("keep")).unwrap();
    fs::write(machine.path("keep"), "evil").unwrap();
    let file = fs::File::options().write(true).open(machine.path("keep")).unwrap();
    file.set_modified(times.modified().unwrap()).unwrap();
    applier.finish().unwrap();
    let drifts = applier.scan().unwrap();
    assert_eq!(drifts.iter().map(|drift| drift.path.as_str()).collect::<Vec<_>>(), ["keep"]);
}

#[test]
fn file_edited_in_place_is_not_reused() {
    let machine = Machine::new();
    let mut applier = machine.open();
    let v1 = Published::new(&[("a", "good"), ("b", "1")]);
    install(&mut applier, 1, &v1).unwrap();
    let times = fs::metadata(machine.path("a")).unwrap();
    fs::write(machine.path("a"), "evil").unwrap();
    // Same size, and the edit is hidden as well as an editor can.
    let file = fs::File::options().write(true).open(machine.path("a")).unwrap();
    file.set_modified(times.modified().unwrap()).unwrap();
    let edited = inode(&machine.path("a"));
    let v2 = Published::new(&[("a", "good"), ("b", "2")]);
    assert_eq!(install(&mut applier, 2, &v2).unwrap().linked, 0);
    assert_ne!(inode(&machine.path("a")), edited);
    assert_eq!(fs::read_to_string(machine.path("a")).unwrap(), "good");
    assert_eq!(machine.tree(), v2.manifest);
}

#[test]
fn mode_change_creates_a_new_inode() {
    let source = tempfile::tempdir().unwrap();
    write(source.path(), &[("a", "1")]);
    let v1 = Published::from_dir(source.path());
    fs::set_permissions(source.path().join("a"), fs::Permissions::from_mode(0o600)).unwrap();
    let v2 = Published::from_dir(source.path());
    let machine = Machine::new();
    let mut applier = machine.open();
    install(&mut applier, 1, &v1).unwrap();
    let before = inode(&machine.path("a"));
    offline(&mut applier, 2, &v2).expect("the content is on the disk");
    assert_ne!(inode(&machine.path("a")), before);
    assert_eq!(machine.tree(), v2.manifest);
    let previous = scan(&machine.temp.path().join("etc/.app.leaseward-prev/tree")).unwrap();
    assert_eq!(*previous.manifest(), v1.manifest);
}

#[test]
fn a_renamed_file_is_linked_and_two_equal_files_never_share_an_inode() {
    let machine = Machine::new();
    let mut applier = machine.open();
    install(&mut applier, 1, &Published::new(&[("a", "text")])).unwrap();
    let before = inode(&machine.path("a"));
    let v2 = Published::new(&[("b", "text"), ("c", "text")]);
    assert_eq!(offline(&mut applier, 2, &v2).unwrap(), Applied { linked: 1, written: 1, bytes: 4 });
    assert_eq!(inode(&machine.path("b")), before);
    assert_ne!(inode(&machine.path("c")), before);
    // The previous tree has the inode of `b` under the name `a`. It must not be linked a second time.
    let mut v3 = Published::new(&[("a", "text"), ("b", "text"), ("c", "text"), ("d", "new")]);
    v3.chunks.retain(|digest, _| *digest == digest_of(b"new"));
    install(&mut applier, 3, &v3).unwrap();
    assert_ne!(inode(&machine.path("a")), inode(&machine.path("b")));
}

#[test]
fn a_small_edit_of_a_large_file_needs_few_chunks() {
    let text: String = (0..200_000).map(|i| format!("line {i}\n")).collect();
    let (v1, v2) = (Published::new(&[("big", &text)]), Published::new(&[("big", &format!("new\n{text}"))]));
    let machine = Machine::new();
    let mut applier = machine.open();
    install(&mut applier, 1, &v1).unwrap();
    let needs = applier.needs(&v2.manifest).unwrap();
    assert!(needs.fetch.len() <= 2 && v2.chunks.len() > 10, "{} of {}", needs.fetch.len(), v2.chunks.len());
    let mut requested = Vec::new();
    applier
        .apply(2, &v2.manifest, &mut |digest| {
            requested.push(digest);
            v2.read_chunk(digest)
        })
        .unwrap();
    assert_eq!(requested.len(), needs.fetch.len());
    assert_eq!(machine.tree(), v2.manifest);
}

#[test]
fn many_files_are_synced_with_one_syncfs() {
    let names: Vec<String> = (0..300).map(|i| format!("d{}/f{i}", i % 7)).collect();
    let files: Vec<_> = names.iter().map(|name| (name.as_str(), name.as_str())).collect();
    let machine = Machine::new();
    let mut applier = machine.open();
    let v1 = Published::new(&files);
    assert_eq!(install(&mut applier, 1, &v1).unwrap().written, 300);
    assert_eq!(machine.tree(), v1.manifest);
    assert_eq!(offline(&mut applier, 2, &Published::new(&files[1..])).unwrap().linked, 299);
}

/// Opens the set on a file system that has no hard links.
fn open_without_links(machine: &Machine) -> Applier {
    let mut applier = machine.open();
    applier.steps.no_links = true;
    applier
}

#[test]
fn unlinkable_file_is_copied_locally_without_a_source() {
    let large: String = (0..80_000).map(|i| format!("line {i}\n")).collect();
    let files = |a| [("a", a), ("d/keep", "k"), ("large", large.as_str())];
    let (v1, mut v2) = (Published::new(&files("1")), Published::new(&files("2")));
    // With 3, the first version is not prelinked.
    for prelink_min_files in [0, 3] {
        let machine = Machine::new();
        let mut applier = open_without_links(&machine);
        applier.prelink_min_files = if prelink_min_files == 0 { 0 } else { usize::MAX };
        install(&mut applier, 1, &v1).unwrap();
        let (keep, large_inode) = (inode(&machine.path("d/keep")), inode(&machine.path("large")));
        applier.prelink_min_files = prelink_min_files;
        v2.chunks.retain(|digest, _| *digest == digest_of(b"2"));
        assert_eq!(applier.needs(&v2.manifest).unwrap().fetch.len(), 1);
        let done = install(&mut applier, 2, &v2).expect("all other chunks are local");
        assert_eq!((done.linked, done.written, done.bytes), (0, 3, 2 + large.len() as u64));
        assert_eq!(machine.tree(), v2.manifest);
        assert_ne!([inode(&machine.path("d/keep")), inode(&machine.path("large"))], [keep, large_inode]);
        assert_eq!(applier.verify().unwrap(), []);
        assert_eq!(offline(&mut applier, 3, &v1).unwrap().linked, 0, "rollback");
        assert_eq!(machine.tree(), v1.manifest);
    }
}

#[test]
fn many_files_that_cannot_be_linked_are_not_kept_open_together() {
    let name = "install::tree::tests::reuse::many_files_that_cannot_be_linked_are_not_kept_open_together";
    if crate::fd_limit::is_limited_child(64, name) {
        let names: Vec<String> = (0..300).map(|i| format!("f{i}")).collect();
        let mut files: Vec<_> = names.iter().map(|name| (name.as_str(), name.as_str())).collect();
        let machine = Machine::new();
        let mut applier = open_without_links(&machine);
        install(&mut applier, 1, &Published::new(&files)).unwrap();
        // The plan expects only one new file.
        files[17].1 = "new";
        let v2 = Published::new(&files);
        assert_eq!(install(&mut applier, 2, &v2).unwrap().written, 300);
        assert_eq!(machine.tree(), v2.manifest);
    }
}

#[test]
fn file_edited_between_the_plan_and_its_link_is_written_again() {
    let machine = Machine::new();
    let (v1, v2) = (Published::new(&[("keep", "good"), ("z", "1")]), Published::new(&[("keep", "good")]));
    install(&mut machine.open(), 1, &v1).unwrap();
    let keep = machine.path("keep");
    let (edited, before) = (keep.clone(), inode(&keep));
    let mut applier = machine
        .open_with(move |step| {
            if step == Step::LinkFile && edited.with_file_name("z").exists() {
                fs::write(&edited, "evil and longer").unwrap();
            }
            true
        })
        .unwrap();
    assert_eq!(offline(&mut applier, 2, &v2).unwrap_err().code(), "LW0801", "the original content is unavailable");
    assert_eq!(fs::read_to_string(&keep).unwrap(), "evil and longer", "the live tree is only read");
    let done = install(&mut applier, 2, &v2).unwrap();
    assert_eq!((done.linked, done.written), (0, 1));
    assert_eq!(fs::read_to_string(&keep).unwrap(), "good");
    assert_ne!(inode(&keep), before);
    assert_eq!(machine.tree(), v2.manifest);
}

#[test]
fn previous_tree_is_searched_only_for_missing_chunks() {
    let machine = Machine::new();
    let mut applier = machine.open();
    let files = |a| [("a", a), ("keep", "k"), ("same", "s")];
    let (v1, v2) = (Published::new(&files("1")), Published::new(&files("2")));
    install(&mut applier, 1, &v1).unwrap();
    install(&mut applier, 2, &v2).unwrap();
    let plan = |is_held: bool| {
        let (plan, source_trees, _) = applier
            .prepare(&v1.manifest, &|digest| {
                assert_eq!(digest, digest_of(b"1"), "only what the live tree lacks");
                is_held
            })
            .unwrap();
        let verified: Vec<Vec<bool>> =
            source_trees.iter().map(|source_tree| source_tree.verified.iter().map(Option::is_some).collect()).collect();
        (plan.fetch.len(), plan.actions[0], verified)
    };
    let (live, previous) = (vec![false, true, true], vec![true, false, false]);
    assert_eq!(plan(true), (1, plan::Action::Write, vec![live.clone()]));
    // No other file of that tree is read, although its stamps are outdated.
    assert_eq!(plan(false), (0, plan::Action::Write, vec![live, previous]));
}

#[test]
fn edited_file_is_repaired_from_an_equal_live_file() {
    let machine = Machine::new();
    let mut applier = machine.open();
    let v1 = Published::new(&[("a", "text"), ("b", "text"), ("c", "c")]);
    install(&mut applier, 1, &v1).unwrap();
    fs::write(machine.path("a"), "evil").unwrap();
    let nothing = &mut |digest| Err(Error::BlobMissing { digest });
    assert_eq!(applier.rebuild(1, &v1.manifest, nothing).unwrap(), Applied { linked: 2, written: 1, bytes: 4 });
    assert_eq!(machine.tree(), v1.manifest);
    assert_ne!(inode(&machine.path("a")), inode(&machine.path("b")));
}
