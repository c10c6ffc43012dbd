//! Tests extended attributes on real directories. For file systems without support, see
//! `write_fails_without_attribute_support`.

use std::collections::BTreeMap;
use std::fs;

use expect_test::expect;
use leaseward_state::config::links::Links;
use leaseward_state::config::{Digest, Manifest};
use rustix::fs::setxattr;
use tempfile::TempDir;

use super::*;
use crate::format::manifest;
use crate::{Applier, BlobStore, DriftKind, InPlace, ScanRules, SetDirs};

/// A directory to publish, and a machine to apply it on.
struct Fixture {
    temp: TempDir,
    chunks: BTreeMap<Digest, Vec<u8>>,
}

impl Fixture {
    /// Returns `None`, with a message, if the file system does not support extended attributes.
    fn new() -> Option<Self> {
        let temp = tempfile::tempdir().unwrap();
        for dir in ["source", "etc"] {
            fs::create_dir(temp.path().join(dir)).unwrap();
        }
        fs::write(temp.path().join("source/a"), "same").unwrap();
        fs::write(temp.path().join("source/b"), "other").unwrap();
        if let Err(error) = setxattr(temp.path().join("source/a"), "user.probe", b"1", XattrFlags::empty()) {
            leaseward_test_support::left_out!("{} keeps no extended attributes: {error}", temp.path().display());
            return None;
        }
        rustix::fs::removexattr(temp.path().join("source/a"), "user.probe").unwrap();
        Some(Self { temp, chunks: BTreeMap::new() })
    }

    fn set(&self, path: &str, name: &str, value: &[u8]) {
        setxattr(self.temp.path().join(path), name, value, XattrFlags::empty()).unwrap();
    }

    fn read(&self, path: &str) -> Xattrs {
        let path = self.temp.path().join(path);
        read(&File::open(&path).unwrap(), &path).unwrap()
    }

    fn inode(&self, path: &str) -> u64 {
        use std::os::unix::fs::MetadataExt as _;
        fs::metadata(self.temp.path().join(path)).unwrap().ino()
    }

    fn publish(&mut self) -> Manifest {
        let scanned =
            ScanRules::new(true, Links::Inside).scan(&self.temp.path().join("source"), None, &|_| true).unwrap();
        self.chunks.extend(scanned.digests().map(|digest| (digest, scanned.read(digest).unwrap())));
        scanned.manifest().clone()
    }

    fn dirs(&self) -> SetDirs {
        SetDirs { target: self.temp.path().join("etc/app"), state_dir: self.temp.path().join("state") }
    }

    fn read_chunk(&self, digest: Digest) -> Result<Vec<u8>> {
        self.chunks.get(&digest).cloned().ok_or(Error::BlobMissing { digest })
    }
}

fn single_xattr(name: &str, value: &[u8]) -> Xattrs {
    Xattrs::from([(name.to_owned(), value.to_vec())])
}

#[test]
fn changed_attribute_makes_a_new_version_and_a_new_inode() {
    let Some(mut fixture) = Fixture::new() else { return };
    fixture.set("source/a", "user.origin", b"one");
    let first = fixture.publish();
    fixture.set("source/a", "user.origin", b"two");
    let second = fixture.publish();
    assert_ne!(manifest::encode(&first), manifest::encode(&second), "a changed attribute alone is a change");

    let mut applier = Applier::open(&fixture.dirs()).unwrap().with_reserve(0);
    applier.apply(1, &first, &mut |digest| fixture.read_chunk(digest)).unwrap();
    assert_eq!(
        (fixture.read("etc/app/a"), fixture.read("etc/app/b")),
        (single_xattr("user.origin", b"one"), Xattrs::new())
    );
    let a = fixture.inode("etc/app/a");

    let done = applier.apply(2, &second, &mut |digest| fixture.read_chunk(digest)).unwrap();
    assert_eq!((done.linked, done.written), (1, 1), "files with equal attributes are reused");
    assert_eq!(fixture.read("etc/app/a"), single_xattr("user.origin", b"two"));
    assert_ne!(fixture.inode("etc/app/a"), a);
    assert_eq!(
        fixture.read("etc/.app.leaseward-prev/tree/a"),
        single_xattr("user.origin", b"one"),
        "the previous version keeps its attributes"
    );
    assert_eq!(applier.verify().unwrap(), vec![]);
}

#[test]
fn equal_content_with_other_attributes_is_not_linked_under_another_name() {
    let Some(mut fixture) = Fixture::new() else { return };
    fixture.set("source/a", "user.origin", b"one");
    let first = fixture.publish();
    fs::rename(fixture.temp.path().join("source/a"), fixture.temp.path().join("source/c")).unwrap();
    fixture.set("source/c", "user.origin", b"two");
    let second = fixture.publish();
    let mut applier = Applier::open(&fixture.dirs()).unwrap().with_reserve(0);
    applier.apply(1, &first, &mut |digest| fixture.read_chunk(digest)).unwrap();
    applier.apply(2, &second, &mut |digest| fixture.read_chunk(digest)).unwrap();
    assert_eq!(fixture.read("etc/app/c"), single_xattr("user.origin", b"two"));
}

#[test]
fn enabling_attributes_reuses_no_file_with_unknown_attributes() {
    let Some(mut fixture) = Fixture::new() else { return };
    let with_xattrs = fixture.publish();
    let without_xattrs = Manifest { xattrs: None, ..with_xattrs.clone() };
    let mut applier = Applier::open(&fixture.dirs()).unwrap().with_reserve(0);
    applier.apply(1, &without_xattrs, &mut |digest| fixture.read_chunk(digest)).unwrap();
    fixture.set("etc/app/a", "user.mine", b"by hand");
    assert_eq!(applier.verify().unwrap(), vec![], "attributes are ignored unless the set syncs them");
    applier.apply(2, &without_xattrs, &mut |digest| fixture.read_chunk(digest)).unwrap();
    assert_eq!(fixture.read("etc/app/a"), single_xattr("user.mine", b"by hand"));
    applier.apply(3, &with_xattrs, &mut |digest| fixture.read_chunk(digest)).unwrap();
    assert_eq!(fixture.read("etc/app/a"), Xattrs::new());
}

#[test]
fn attribute_drift_is_detected_and_repaired() {
    let Some(mut fixture) = Fixture::new() else { return };
    fixture.set("source/a", "user.origin", b"one");
    let version = fixture.publish();
    let mut applier = Applier::open(&fixture.dirs()).unwrap().with_reserve(0);
    applier.apply(1, &version, &mut |digest| fixture.read_chunk(digest)).unwrap();
    for (path, change) in [("a", b"two"), ("b", b"new")] {
        fixture.set(&format!("etc/app/{path}"), "user.origin", change);
        // A stamp does not cover attributes, so every scan finds the drift again.
        for _ in 0..2 {
            let found = applier.scan().unwrap();
            let found: Vec<_> = found.iter().map(|drift| (drift.path.as_str(), drift.kind.word())).collect();
            assert_eq!(found, [(path, "xattr")]);
        }
        applier.rebuild(1, &version, &mut |digest| fixture.read_chunk(digest)).unwrap();
        assert_eq!(applier.scan().unwrap(), vec![]);
    }
    assert_eq!(
        (fixture.read("etc/app/a"), fixture.read("etc/app/b")),
        (single_xattr("user.origin", b"one"), Xattrs::new())
    );
}

#[test]
fn files_layout_installs_attributes() {
    let Some(mut fixture) = Fixture::new() else { return };
    fixture.set("source/a", "user.origin", b"one");
    let first = fixture.publish();
    fixture.set("source/a", "user.origin", b"two");
    let second = fixture.publish();
    let mut in_place = InPlace::open(&fixture.dirs()).unwrap().with_reserve(0);
    let cache = BlobStore::open_cache(&fixture.temp.path().join("cache")).unwrap().with_floor(0);
    for (version, tree, value) in [(1, &first, b"one"), (2, &second, b"two")] {
        in_place.stage(version, tree, &mut |digest| fixture.read_chunk(digest), &cache).unwrap();
        in_place.switch().unwrap();
        assert_eq!(fixture.read("etc/app/a"), single_xattr("user.origin", value));
        assert_eq!(in_place.verify().unwrap(), vec![]);
    }
    fixture.set("etc/app/b", "user.mine", b"by hand");
    assert_eq!(in_place.verify().unwrap()[0].kind, DriftKind::Xattr);
}

#[test]
fn manifest_encodes_attributes_and_refuses_invalid_ones() {
    let digest = crate::digest_of(b"");
    let node = leaseward_state::config::ManifestNode::File { mode: 0o644, size: 0, digest, chunks: vec![] };
    let entries = vec![leaseward_state::config::ManifestEntry { path: "a".into(), node }];
    let manifest_with = |path: &str, xattrs: Xattrs| Manifest {
        entries: entries.clone(),
        xattrs: Some(BTreeMap::from([(path.to_owned(), xattrs)])),
    };
    let good = manifest_with("a", Xattrs::from([("user.a b\n".into(), vec![0, 255]), ("user.empty".into(), vec![])]));
    let bytes = manifest::encode(&good);
    expect![[r#"
        leaseward manifest 1
        xattrs
        f 644 0 af1349b9f5f9a1a6a0404dea36dcc9499bcb25c9adc112b7cc9a93cae41f3262 - a
        x 00ff user.a b\0a
        x - user.empty
        end 1 0e2ea893
    "#]]
    .assert_eq(std::str::from_utf8(&bytes).unwrap());
    assert_eq!(manifest::decode(&bytes).unwrap(), good);
    for length in 0..bytes.len() {
        assert!(manifest::decode(&bytes[..length]).is_err(), "cut at {length}");
    }
    let many = (0..=XATTRS_MAX).map(|i| (format!("user.{i}"), vec![])).collect();
    let bad = [
        manifest_with("a", single_xattr("security.selinux", b"x")),
        manifest_with("a", single_xattr("user.", b"x")),
        manifest_with("b", single_xattr("user.a", b"x")),
        manifest_with("a", Xattrs::new()),
        manifest_with("a", single_xattr("user.large", &vec![0; XATTR_BYTES_MAX])),
        manifest_with("a", many),
    ];
    for bad in bad {
        assert_eq!(manifest::check(&bad).unwrap_err().code(), "LW0804", "{bad:?}");
    }
    let unsupported = Manifest { entries: entries.clone(), xattrs: Some(BTreeMap::new()) };
    assert_eq!(manifest::decode(&manifest::encode(&unsupported)).unwrap(), unsupported);
}

#[test]
fn attributes_over_the_limit_are_refused_at_publish() {
    let Some(fixture) = Fixture::new() else { return };
    fixture.set("source/a", "user.large", &vec![b'x'; XATTR_BYTES_MAX]);
    let error =
        ScanRules::new(true, Links::Inside).scan(&fixture.temp.path().join("source"), None, &|_| true).unwrap_err();
    assert_eq!(error.code(), "LW0804", "{error}");
}

#[test]
fn write_fails_without_attribute_support() {
    // procfs keeps no attributes, and its files can be opened for writing.
    let path = Path::new("/proc/self/comm");
    let file = File::options().write(true).open(path).unwrap();
    let refused = write(&file, &single_xattr("user.a", b"x"), path).unwrap_err();
    assert_eq!(refused.code(), "LW0813", "{refused}");
    assert_eq!(read(&File::open(path).unwrap(), path).unwrap(), Xattrs::new());
}
