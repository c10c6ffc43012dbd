//! Tests the files layout in directories shared with unmanaged files.

use std::collections::BTreeMap;
use std::fs;
use std::io::Write as _;
use std::os::unix::fs::PermissionsExt as _;

use super::*;
use crate::fs::dir::{Kind, kind};
use crate::scan;

pub(super) struct Place {
    pub(super) temp: tempfile::TempDir,
    pub(super) dirs: SetDirs,
}

pub(super) type Chunks = BTreeMap<Digest, Vec<u8>>;

pub(super) fn published(files: &[(&str, &str)]) -> (Manifest, Chunks) {
    let temp = tempfile::tempdir().unwrap();
    for (path, content) in files {
        let path = temp.path().join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
    }
    let scanned = scan(temp.path()).unwrap();
    let chunks = scanned.digests().map(|digest| (digest, scanned.read(digest).unwrap())).collect();
    (scanned.manifest().clone(), chunks)
}

impl Place {
    pub(super) fn new() -> Self {
        Self::on(tempfile::tempdir().unwrap())
    }

    pub(super) fn on(temp: tempfile::TempDir) -> Self {
        let dirs = SetDirs { target: temp.path().join("etc"), state_dir: temp.path().join("state") };
        fs::create_dir(&dirs.target).unwrap();
        fs::write(dirs.target.join("hosts"), "not ours").unwrap();
        Self { temp, dirs }
    }

    pub(super) fn open(&self) -> InPlace {
        InPlace::open(&self.dirs).unwrap().with_reserve(0)
    }

    pub(super) fn cache(&self) -> BlobStore {
        BlobStore::open_cache(&self.temp.path().join("cache")).unwrap().with_floor(0)
    }

    pub(super) fn apply(&self, place: &mut InPlace, version: u64, tree: &(Manifest, Chunks)) -> Result<Applied> {
        let mut give = |digest| tree.1.get(&digest).cloned().ok_or(Error::BlobMissing { digest });
        place.stage(version, &tree.0, &mut give, &self.cache())?;
        place.switch()
    }

    pub(super) fn files(&self) -> BTreeMap<String, String> {
        let mut found = BTreeMap::new();
        let root = Dir::open(&self.dirs.target).unwrap();
        root.walk(&mut |path, dir, name, stat| {
            if kind(stat) == Kind::File {
                found.insert(path.to_owned(), fs::read_to_string(dir.path().join(name)).unwrap());
            }
            Ok(())
        })
        .unwrap();
        found
    }

    pub(super) fn has(&self, files: &[(&str, &str)]) {
        let mut expected: BTreeMap<String, String> =
            files.iter().map(|(path, text)| ((*path).to_owned(), (*text).to_owned())).collect();
        expected.insert("hosts".into(), "not ours".into());
        assert_eq!(self.files(), expected);
    }
}

#[test]
fn files_are_replaced_among_unmanaged_ones() {
    let place = Place::new();
    let mut open = place.open();
    let one = published(&[("app.conf", "1"), ("conf.d/a", "a"), ("conf.d/b", "b")]);
    place.apply(&mut open, 1, &one).unwrap();
    place.has(&[("app.conf", "1"), ("conf.d/a", "a"), ("conf.d/b", "b")]);
    let two = published(&[("app.conf", "2"), ("conf.d/a", "a"), ("new/c", "c")]);
    let done = place.apply(&mut open, 2, &two).unwrap();
    assert_eq!((done.written, done.linked), (2, 1), "only what changed is written");
    place.has(&[("app.conf", "2"), ("conf.d/a", "a"), ("new/c", "c")]);
    assert_eq!(open.live().unwrap().version, 2);
    // A rollback needs no source, because the replaced content was saved.
    let (live, manifest) = open.previous_manifest().unwrap();
    let cache = place.cache();
    open.stage(live.version, &manifest, &mut |digest| cache.get(digest), &cache).unwrap();
    open.switch().unwrap();
    place.has(&[("app.conf", "1"), ("conf.d/a", "a"), ("conf.d/b", "b")]);
}

#[test]
fn unmanaged_file_is_never_overwritten_or_removed() {
    let place = Place::new();
    let mut open = place.open();
    let bad = published(&[("hosts", "ours now")]);
    assert!(matches!(place.apply(&mut open, 1, &bad), Err(Error::TargetNotOurs { .. })));
    place.has(&[]);
    let one = published(&[("a", "1"), ("dir/b", "2")]);
    place.apply(&mut open, 1, &one).unwrap();
    fs::write(place.dirs.target.join("dir/other"), "theirs").unwrap();
    place.apply(&mut open, 2, &published(&[("c", "3")])).unwrap();
    place.has(&[("c", "3"), ("dir/other", "theirs")]);
    let file = published(&[("dir", "a file")]);
    assert!(matches!(place.apply(&mut open, 3, &file), Err(Error::TargetNotOurs { .. })));
    let place = Place::new();
    let equal = published(&[("hosts", "not ours")]);
    place.apply(&mut place.open(), 1, &equal).unwrap();
    place.has(&[]);
}

#[test]
fn version_removes_a_drifted_file_and_can_be_rolled_back() {
    let one = published(&[("a", "1"), ("dir/b", "2"), ("dir/link", "3")]);
    // Without them, and with a file in the place of their directory.
    for (two, left) in [(published(&[("c", "3")]), ("c", "3")), (published(&[("dir", "3")]), ("dir", "3"))] {
        let place = Place::new();
        let mut open = place.open();
        place.apply(&mut open, 1, &one).unwrap();
        fs::write(place.dirs.target.join("a"), "by hand").unwrap();
        fs::write(place.dirs.target.join("dir/b"), "too").unwrap();
        fs::remove_file(place.dirs.target.join("dir/link")).unwrap();
        std::os::unix::fs::symlink("b", place.dirs.target.join("dir/link")).unwrap();
        place.apply(&mut open, 2, &two).unwrap();
        place.has(&[left]);
        let found = |name: &str| fs::read_to_string(place.dirs.state_dir.join(FOUND).join(name)).unwrap();
        assert_eq!((found("a"), found("dir%2Fb")), ("by hand".to_owned(), "too".to_owned()));
        place.apply(&mut open, 3, &one).unwrap();
        place.has(&[("a", "1"), ("dir/b", "2"), ("dir/link", "3")]);
    }
}

#[test]
fn drifted_file_without_a_backup_stays_and_blocks_no_version() {
    let (one, two) = (published(&[("a", "1"), ("key", "1")]), published(&[("a", "1")]));
    let place = Place::new();
    let mut open = place.open();
    place.apply(&mut open, 1, &one).unwrap();
    fs::write(place.dirs.target.join("key"), "by hand").unwrap();
    fs::set_permissions(place.dirs.target.join("key"), fs::Permissions::from_mode(0o600)).unwrap();
    place.apply(&mut open, 2, &two).unwrap();
    place.has(&[("a", "1"), ("key", "by hand")]);
    assert!(!place.dirs.state_dir.join(FOUND).join("key").exists());
    // The same holds after a reopen.
    drop(open);
    let mut open = place.open();
    place.apply(&mut open, 3, &one).unwrap();
    place.has(&[("a", "1"), ("key", "1")]);
    // The path is managed again. Once a version drops it, a new file there is unmanaged.
    place.apply(&mut open, 4, &two).unwrap();
    fs::write(place.dirs.target.join("key"), "his").unwrap();
    assert!(matches!(place.apply(&mut open, 5, &one), Err(Error::TargetNotOurs { .. })));
}

/// Modifies the files in a target.
type Touch = fn(&Path);

#[test]
fn change_after_staging_is_detected_before_any_file_is_replaced() {
    let same_size_and_time = |target: &Path| {
        let file = fs::File::options().write(true).open(target.join("a")).unwrap();
        let before = file.metadata().unwrap().modified().unwrap();
        (&file).write_all(b"X").unwrap();
        file.set_modified(before).unwrap();
    };
    let touches: [(&str, Touch); 7] = [
        ("a file that is replaced", same_size_and_time),
        ("a file that stays", |target| fs::write(target.join("stays"), "by hand").unwrap()),
        ("its mode", |target| fs::set_permissions(target.join("stays"), fs::Permissions::from_mode(0o600)).unwrap()),
        ("the mode of a directory", |target| {
            fs::set_permissions(target.join("d"), fs::Permissions::from_mode(0o700)).unwrap();
        }),
        ("a file that goes", |target| fs::write(target.join("goes"), "by hand").unwrap()),
        ("one that is gone already", |target| fs::remove_file(target.join("d/b")).unwrap()),
        ("somebody's new one", |target| fs::write(target.join("new"), "theirs").unwrap()),
    ];
    for (what, touch) in touches {
        let place = Place::new();
        let mut open = place.open();
        let one = published(&[("a", "1"), ("d/b", "b"), ("goes", "1"), ("stays", "s")]);
        place.apply(&mut open, 1, &one).unwrap();
        let two = published(&[("a", "2"), ("d/b", "b"), ("new", "2"), ("stays", "s")]);
        let mut give = |digest| two.1.get(&digest).cloned().ok_or(Error::BlobMissing { digest });
        open.stage(2, &two.0, &mut give, &place.cache()).unwrap();
        touch(&place.dirs.target);
        let stands = place.files();
        assert!(matches!(open.switch(), Err(Error::Changed { .. })), "{what}");
        let is_stage = |path: &str| path.starts_with(STAGE);
        let staged_metadata: BTreeMap<_, _> = stands.into_iter().filter(|(path, _)| !is_stage(path)).collect();
        assert_eq!(place.files(), staged_metadata, "{what}: something was replaced");
        assert_eq!((open.staged(), open.live().unwrap().version), (None, 1), "{what}");
        // When staged again, the version wins, and unmanaged files are left alone.
        let again = place.apply(&mut open, 2, &two);
        match what {
            "somebody's new one" => assert!(matches!(again, Err(Error::TargetNotOurs { .. })), "{again:?}"),
            _ => again.map(|_| place.has(&[("a", "2"), ("d/b", "b"), ("new", "2"), ("stays", "s")])).unwrap(),
        }
    }
}

#[test]
fn ignored_and_unmanaged_writes_do_not_block_a_switch() {
    let place = Place::new();
    let mut open = place.open();
    open.keep(Patterns::new(&["d/*.cache".to_owned()]).unwrap(), None);
    place.apply(&mut open, 1, &published(&[("a", "1"), ("d/app.cache", "")])).unwrap();
    let two = published(&[("a", "2"), ("d/app.cache", "")]);
    let mut give = |digest| two.1.get(&digest).cloned().ok_or(Error::BlobMissing { digest });
    open.stage(2, &two.0, &mut give, &place.cache()).unwrap();
    fs::write(place.dirs.target.join("d/app.cache"), "warm").unwrap();
    fs::write(place.dirs.target.join("d/theirs"), "theirs").unwrap();
    fs::write(place.dirs.target.join("hosts"), "not ours").unwrap();
    open.switch().unwrap();
    place.has(&[("a", "2"), ("d/app.cache", "warm"), ("d/theirs", "theirs")]);
}

#[test]
fn programs_write_is_not_replaced_by_a_staged_placeholder() {
    let place = Place::new();
    let mut open = place.open();
    open.keep(Patterns::new(&["*.db".to_owned()]).unwrap(), None);
    place.apply(&mut open, 1, &published(&[("x.db", "seed")])).unwrap();
    let two = published(&[("x.db", "other")]);
    let mut give = |digest| two.1.get(&digest).cloned().ok_or(Error::BlobMissing { digest });
    open.stage(2, &two.0, &mut give, &place.cache()).unwrap();
    fs::write(place.dirs.target.join("x.db"), "its own").unwrap();
    assert!(matches!(open.switch(), Err(Error::Changed { .. })));
    place.apply(&mut open, 2, &two).unwrap();
    place.has(&[("x.db", "its own")]);
}

#[test]
fn drifted_file_is_backed_up_unless_it_may_be_a_secret() {
    let place = Place::new();
    let mut open = place.open();
    place.apply(&mut open, 1, &published(&[("a", "1"), ("d/b", "1"), ("p", "1"), ("untouched", "1")])).unwrap();
    for path in ["a", "d/b", "p"] {
        fs::write(place.dirs.target.join(path), format!("{path} by hand")).unwrap();
    }
    fs::set_permissions(place.dirs.target.join("p"), fs::Permissions::from_mode(0o600)).unwrap();
    let two = [("a", "2"), ("d/b", "1"), ("p", "2"), ("untouched", "2")];
    place.apply(&mut open, 2, &published(&two)).unwrap();
    place.has(&two);
    let found = || {
        let all = fs::read_dir(place.dirs.state_dir.join(FOUND)).unwrap().map(|entry| {
            let entry = entry.unwrap();
            (entry.file_name().into_string().unwrap(), fs::read_to_string(entry.path()).unwrap())
        });
        all.collect::<BTreeMap<_, _>>()
    };
    let expected = [("a", "a by hand"), ("d%2Fb", "d/b by hand")].map(|(path, text)| (path.into(), text.into()));
    assert_eq!(found(), BTreeMap::from(expected));
    // The backup stays until there is new drift.
    place.apply(&mut open, 3, &published(&[("a", "3")])).unwrap();
    assert_eq!(found().len(), 2);
    fs::write(place.dirs.target.join("a"), "again").unwrap();
    place.apply(&mut open, 4, &published(&[("a", "4")])).unwrap();
    assert_eq!(found(), BTreeMap::from([("a".into(), "again".into())]));
}

#[test]
fn set_is_complete_on_open_after_a_crash_at_any_step() {
    let one: &[(&str, &str)] = &[("a", "1"), ("b", "1"), ("dir/c", "1"), ("gone/d", "1")];
    let two: &[(&str, &str)] = &[("a", "2"), ("b", "2"), ("dir/c", "2"), ("new/e", "2")];
    // The journal is durable from here on. A crash may follow any step.
    for taken in 0..8 {
        let place = Place::new();
        let mut open = place.open();
        place.apply(&mut open, 1, &published(one)).unwrap();
        let tree = published(two);
        let mut give = |digest| tree.1.get(&digest).cloned().ok_or(Error::BlobMissing { digest });
        open.stage(2, &tree.0, &mut give, &place.cache()).unwrap();
        let StagedFiles { version, manifest, ops, .. } = open.ready.take().unwrap();
        if taken > 0 {
            let begun = SwitchJournal { version, manifest, ops: ops.clone() };
            write_durably(&open.state_dir, JOURNAL, &journal(&begun)).unwrap();
            // Like `play`, interrupted after `taken` steps.
            let root = open.root().unwrap();
            for op in ops.iter().take(taken - 1) {
                let mut parents = Parents::new(&root);
                match op {
                    Op::Directory(path, _) => drop(root.mkdir(path).unwrap()),
                    Op::Put(number, path) => {
                        let (dir, name) = parents.of(path).unwrap();
                        let stage = root.child(STAGE).unwrap();
                        rustix::fs::renameat(&stage, number.to_string(), dir, name).unwrap();
                    }
                    Op::Remove(path) => fs::remove_file(place.dirs.target.join(path)).unwrap(),
                    Op::RemoveDirectory(path) => fs::remove_dir(place.dirs.target.join(path)).unwrap(),
                }
            }
        }
        drop(open);
        let open = place.open();
        if taken == 0 {
            place.has(one);
            assert_eq!(open.live().unwrap().version, 1);
        } else {
            place.has(two);
            assert_eq!(open.live().unwrap().version, 2);
        }
        assert!(!place.dirs.state_dir.join(FOUND).exists(), "nothing was changed by hand");
    }
}

/// Returns a set whose agent crashed right after writing its journal, and in which a file was then written.
fn written_after_a_crash(path: &str, mode: u32) -> Place {
    let place = Place::new();
    let mut open = place.open();
    place.apply(&mut open, 1, &published(&[("replaced", "1"), ("removed", "1")])).unwrap();
    let (tree, chunks) = published(&[("replaced", "2"), ("new", "2")]);
    open.stage(2, &tree, &mut |digest| Ok(chunks[&digest].clone()), &place.cache()).unwrap();
    let StagedFiles { version, manifest, ops, .. } = open.ready.take().unwrap();
    write_durably(&open.state_dir, JOURNAL, &journal(&SwitchJournal { version, manifest, ops })).unwrap();
    fs::write(place.dirs.target.join(path), "by hand").unwrap();
    fs::set_permissions(place.dirs.target.join(path), fs::Permissions::from_mode(mode)).unwrap();
    place
}

#[test]
fn write_between_a_crash_and_the_replay_is_backed_up_or_left_alone() {
    for path in ["replaced", "removed"] {
        let place = written_after_a_crash(path, 0o644);
        assert_eq!(place.open().live().unwrap().version, 2);
        place.has(&[("replaced", "2"), ("new", "2")]);
        assert_eq!(fs::read_to_string(place.dirs.state_dir.join(FOUND).join(path)).unwrap(), "by hand");
    }
    // An unmanaged file, and one that cannot be backed up.
    for (path, mode) in [("new", 0o644), ("removed", 0o600)] {
        let place = written_after_a_crash(path, mode);
        let mut open = place.open();
        assert_eq!(open.live(), None);
        place.apply(&mut open, 3, &published(&[("replaced", "3")])).unwrap();
        place.has(&[("replaced", "3"), (path, "by hand")]);
    }
}

#[test]
fn replaying_a_completed_journal_removes_no_newer_file() {
    let place = written_after_a_crash("replaced", 0o644);
    let journal = fs::read(place.dirs.state_dir.join(JOURNAL)).unwrap();
    drop(place.open());
    fs::write(place.dirs.state_dir.join(JOURNAL), journal).unwrap();
    fs::write(place.dirs.target.join("removed"), "mine now").unwrap();
    place.apply(&mut place.open(), 2, &published(&[("replaced", "2"), ("new", "2")])).unwrap();
    place.has(&[("replaced", "2"), ("new", "2"), ("removed", "mine now")]);
}

#[test]
fn a_torn_journal_counts_as_none() {
    let place = Place::new();
    let mut open = place.open();
    place.apply(&mut open, 1, &published(&[("a", "1")])).unwrap();
    let tree = published(&[("a", "2")]);
    let bytes = journal(&SwitchJournal { version: 2, manifest: tree.0, ops: vec![Op::Remove("a".into())] });
    write_durably(&open.state_dir, JOURNAL, &bytes).unwrap();
    let path = place.dirs.state_dir.join(JOURNAL);
    let whole = fs::read(&path).unwrap();
    fs::write(&path, &whole[..whole.len() - 1]).unwrap();
    drop(open);
    assert_eq!(place.open().live().unwrap().version, 1);
    place.has(&[("a", "1")]);
}

#[test]
fn owner_change_discards_the_staged_version() {
    use std::os::unix::fs::MetadataExt as _;
    let place = Place::new();
    let mut set = place.open();
    let (tree, chunks) = published(&[("a", "1")]);
    let mut give = |digest| chunks.get(&digest).cloned().ok_or(Error::BlobMissing { digest });
    set.stage(1, &tree, &mut give, &place.cache()).unwrap();
    set.keep(Patterns::default(), None);
    assert!(set.staged().is_some(), "nothing changed");
    let me = fs::metadata(place.temp.path()).unwrap();
    set.keep(Patterns::default(), Some(Owner { user: me.uid(), group: me.gid() }));
    assert_eq!(set.staged(), None);
    assert!(!place.dirs.target.join(STAGE).exists());
}

#[test]
fn owner_only_file_rolls_back_without_being_copied() {
    let private = |text: &str| {
        let temp = tempfile::tempdir().unwrap();
        fs::write(temp.path().join("p"), text).unwrap();
        fs::set_permissions(temp.path().join("p"), fs::Permissions::from_mode(0o600)).unwrap();
        let scanned = scan(temp.path()).unwrap();
        let chunks: Chunks = scanned.digests().map(|digest| (digest, scanned.read(digest).unwrap())).collect();
        (scanned.manifest().clone(), chunks)
    };
    let place = Place::new();
    let mut set = place.open();
    let one = private("one");
    place.apply(&mut set, 1, &one).unwrap();
    place.apply(&mut set, 2, &private("two")).unwrap();
    // A failed staging in between must not drop the only copy.
    place.apply(&mut set, 3, &(private("missing").0, Chunks::new())).unwrap_err();
    place.apply(&mut set, 3, &(one.0.clone(), Chunks::new())).unwrap();
    assert_eq!(fs::read_to_string(place.dirs.target.join("p")).unwrap(), "one", "from this machine alone");
    assert_eq!(place.cache().digests().len(), 0);
    set.finish();
    assert!(set.back.chunks.is_empty());
}

#[test]
fn version_is_not_live_until_its_directory_entries_are_durable() {
    let (one, two) =
        (published(&[("a", "1"), ("sub/b", "1")]), published(&[("a", "2"), ("sub/b", "2"), ("new/c", "2")]));
    let mut anew = 0;
    for fails in 0.. {
        let place = Place::new();
        let mut files = place.open();
        place.apply(&mut files, 1, &one).unwrap();
        crate::fs::dir::failing::after(fails);
        let outcome = place.apply(&mut files, 2, &two);
        if crate::fs::dir::failing::count() <= fails {
            assert!(fails > 3 && anew > 3, "{fails} syncs and {anew} files are too few to mean anything");
            outcome.unwrap();
            return;
        }
        outcome.expect_err("it is not durable");
        assert_ne!(files.live().map(|live| live.version), Some(2), "sync {fails}");
        // A retried sync is not trusted, so the existing entries are written again.
        let inode = |path: &str| {
            use std::os::unix::fs::MetadataExt as _;
            let there = place.files().get(path).is_some_and(|text| text == "2");
            there.then(|| fs::metadata(place.dirs.target.join(path)).unwrap().ino())
        };
        let before = ["a", "sub/b", "new/c"].map(inode);
        crate::fs::dir::failing::after(usize::MAX);
        place.apply(&mut files, 2, &two).unwrap();
        assert!(crate::fs::dir::failing::count() > 0, "sync {fails}: not durable, and reported");
        for (path, before) in ["a", "sub/b", "new/c"].into_iter().zip(before) {
            assert!(before.is_none() || inode(path) != before, "sync {fails}: {path} is believed");
            anew += usize::from(before.is_some());
        }
        assert_eq!(files.live().map(|live| live.version), Some(2), "sync {fails}");
        drop(files);
        assert_eq!(place.open().live().map(|live| live.version), Some(2), "sync {fails}");
        assert_eq!(place.files()["sub/b"], "2", "sync {fails}");
    }
}

#[test]
fn a_path_on_another_file_system_is_refused_before_anything_is_replaced() {
    use crate::fs::mounts::testing::Mount;
    let place = Place::new();
    let mut open = place.open();
    let one = [("a", "1"), ("data/deep/b", "1"), ("z", "1")];
    place.apply(&mut open, 1, &published(&one)).unwrap();
    let two = published(&[("a", "2"), ("data/deep/b", "2"), ("z", "2")]);
    let stage = |open: &mut InPlace, version| {
        let mut give = |digest| two.1.get(&digest).cloned().ok_or(Error::BlobMissing { digest });
        open.stage(version, &two.0, &mut give, &place.cache())
    };
    let refused = |outcome: Result<()>, open: &InPlace| {
        let error = outcome.unwrap_err();
        let names_it = error.to_string().starts_with(open.target().join("data/deep/b").to_str().unwrap());
        assert!(error.code() == "LW0805" && error.is_retryable() && names_it, "{error}");
        assert_eq!(place.files()["a"], "1", "something was replaced");
        assert_eq!(open.live().unwrap().version, 1);
    };
    let at = place.dirs.target.join("data");
    let Some(mount) = Mount::at(&at) else { return };
    refused(open.needs(&two.0).map(drop), &open);
    refused(stage(&mut open, 2), &open);
    drop(mount);
    // A later mount with the same content.
    stage(&mut open, 2).unwrap();
    let Some(mount) = Mount::at(&at) else { return };
    open.ready.as_mut().unwrap().staged_metadata = Baseline::default();
    refused(open.switch().map(drop), &open);
    drop(mount);
    place.apply(&mut open, 2, &two).unwrap();
    place.has(&[("a", "2"), ("data/deep/b", "2"), ("z", "2")]);
}

#[test]
fn read_only_mount_is_detected_before_any_file_is_replaced() {
    let one = [("a", "1"), ("m", "1"), ("sub/x", "1"), ("sub/y", "1")];
    let removes = [("a", "2"), ("m", "1"), ("sub/y", "1")];
    let adds = [("a", "2"), ("m", "1"), ("sub/x", "1"), ("sub/y", "1")];
    let turns = [("a", "2"), ("sub/x", "1"), ("sub/y", "1")];
    for (mounted, two, directory) in [("sub", &removes[..], "d"), ("sub", &adds, "sub/z"), ("m", &turns, "m")] {
        let place = Place::new();
        let mut open = place.open();
        place.apply(&mut open, 1, &published(&one)).unwrap();
        let mut two = published(two);
        two.0.entries.push(ManifestEntry { path: directory.into(), node: ManifestNode::Directory { mode: 0o755 } });
        two.0.entries.sort_by(|one, other| one.path.cmp(&other.path));
        let Some(mount) = crate::fs::mounts::testing::Mount::read_only(&place.dirs.target.join(mounted)) else {
            return;
        };
        assert_eq!(place.apply(&mut open, 2, &two).unwrap_err().code(), "LW0805", "{directory}");
        assert_eq!((place.files()["a"].as_str(), open.live().unwrap().version), ("1", 1), "{directory}");
        drop(mount);
        place.apply(&mut open, 2, &two).unwrap();
    }
}

#[test]
fn directory_and_file_change_types_despite_a_crash_at_any_step() {
    let (dir, file) = ([("a/b", "1"), ("a/c/d", "1"), ("z", "1")], [("a", "2"), ("z", "2")]);
    for (one, two) in [(&dir[..], &file[..]), (&file[..], &dir[..])] {
        let place = Place::new();
        let mut open = place.open();
        place.apply(&mut open, 1, &published(one)).unwrap();
        place.apply(&mut open, 2, &published(two)).unwrap();
        place.has(two);
        // A rollback needs no source.
        let (live, manifest) = open.previous_manifest().unwrap();
        let cache = place.cache();
        open.stage(live.version, &manifest, &mut |digest| cache.get(digest), &cache).unwrap();
        open.switch().unwrap();
        place.has(one);

        for steps in 0.. {
            let place = Place::new();
            let mut open = place.open();
            place.apply(&mut open, 1, &published(one)).unwrap();
            let tree = published(two);
            let mut give = |digest| tree.1.get(&digest).cloned().ok_or(Error::BlobMissing { digest });
            open.stage(2, &tree.0, &mut give, &place.cache()).unwrap();
            let StagedFiles { version, manifest, ops, .. } = open.ready.take().unwrap();
            if steps > ops.len() {
                break;
            }
            let root = open.root().unwrap();
            let begun = SwitchJournal { version, manifest: manifest.clone(), ops };
            write_durably(&open.state_dir, JOURNAL, &journal(&begun)).unwrap();
            JournalRunner::new(&root, &manifest, open.live.as_ref().map(|(_, tree)| tree), &Owners::default())
                .run(&begun.ops[..steps])
                .unwrap();
            drop(open);
            assert_eq!(place.open().live().unwrap().version, 2, "after {steps} steps");
            place.has(two);
        }
    }
    // A directory with unmanaged files stays.
    let place = Place::new();
    let mut open = place.open();
    place.apply(&mut open, 1, &published(&dir)).unwrap();
    fs::write(place.dirs.target.join("a/c/theirs"), "theirs").unwrap();
    assert!(matches!(place.apply(&mut open, 2, &published(&file)), Err(Error::TargetNotOurs { .. })));
    place.has(&[("a/b", "1"), ("a/c/d", "1"), ("a/c/theirs", "theirs"), ("z", "1")]);
}

#[test]
fn read_only_directories_are_filled_changed_and_emptied() {
    let with_mode = |mode: u32, files: &[(&str, &str)]| {
        let (mut manifest, chunks) = published(files);
        for entry in &mut manifest.entries {
            if let ManifestNode::Directory { mode: of } = &mut entry.node {
                *of = mode;
            }
        }
        (manifest, chunks)
    };
    let mode =
        |place: &Place, path: &str| fs::metadata(place.dirs.target.join(path)).unwrap().permissions().mode() & 0o777;
    for shut in [0o555, 0o500] {
        let place = Place::new();
        let mut open = place.open();
        place.apply(&mut open, 1, &with_mode(shut, &[("ro/deep/a", "1"), ("ro/b", "1")])).unwrap();
        assert_eq!((mode(&place, "ro"), mode(&place, "ro/deep")), (shut, shut));
        place.apply(&mut open, 2, &with_mode(shut, &[("ro/deep/a", "2"), ("ro/c", "2")])).unwrap();
        place.has(&[("ro/deep/a", "2"), ("ro/c", "2")]);
        assert_eq!((mode(&place, "ro"), mode(&place, "ro/deep")), (shut, shut));
        // A crash midway leaves a directory writable.
        let three = with_mode(shut, &[("ro/deep/a", "3"), ("ro/c", "2")]);
        let mut give = |digest| three.1.get(&digest).cloned().ok_or(Error::BlobMissing { digest });
        open.stage(3, &three.0, &mut give, &place.cache()).unwrap();
        let StagedFiles { version, manifest, ops, .. } = open.ready.take().unwrap();
        write_durably(&open.state_dir, JOURNAL, &journal(&SwitchJournal { version, manifest, ops })).unwrap();
        fs::set_permissions(place.dirs.target.join("ro"), fs::Permissions::from_mode(shut | 0o700)).unwrap();
        drop(open);
        let mut open = place.open();
        place.has(&[("ro/deep/a", "3"), ("ro/c", "2")]);
        assert_eq!((mode(&place, "ro"), mode(&place, "ro/deep")), (shut, shut));
        place.apply(&mut open, 4, &with_mode(0o755, &[("ro/d", "4")])).unwrap();
        place.has(&[("ro/d", "4")]);
        assert_eq!(mode(&place, "ro"), 0o755);
        place.apply(&mut open, 5, &with_mode(shut, &[("ro/d", "4")])).unwrap();
        place.apply(&mut open, 6, &with_mode(shut, &[("x", "6")])).unwrap();
        place.has(&[("x", "6")]);
    }
}
