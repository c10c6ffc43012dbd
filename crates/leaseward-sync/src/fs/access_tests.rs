//! Tests ACLs in a source and on a member, with both layouts.

use std::assert_matches;
use std::fs::{
    File, Permissions, {self},
};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::PathBuf;

use super::*;
use crate::patterns::Patterns;
use crate::{Applier, BlobStore, InPlace, SetDirs, scan};

const READER: &str = "u::rw,u:7:r,g::-,m::r,o::-";
const DIRECTORY: &str = "u::rwx,u:7:rwx,g::-,m::rwx,o::-";

/// A source `src` with private files, and the target `app`.
struct Host {
    temp: tempfile::TempDir,
    tree: Option<Applier>,
    version: u64,
}

impl Host {
    fn new(is_tree: bool) -> Option<Self> {
        let mut host = Self { temp: tempfile::tempdir().unwrap(), tree: None, version: 0 };
        if let Err(error) = host.try_set(".", ACCESS, &Acl::parse(DIRECTORY).encode()) {
            leaseward_test_support::left_out!("cannot set an ACL: {error}");
            return None;
        }
        fs::create_dir_all(host.path("src/d")).unwrap();
        fs::set_permissions(host.path("src/d"), Permissions::from_mode(0o700)).unwrap();
        let ignore = Patterns::new(&["cache".to_owned()]).unwrap();
        host.tree = is_tree.then(|| Applier::open_with_ignored(&host.dirs(), &ignore).unwrap().with_reserve(0));
        host.publish(&[("a", "a1"), ("d/b", "b1")]);
        Some(host)
    }

    fn path(&self, path: &str) -> PathBuf {
        self.temp.path().join(path)
    }

    fn dirs(&self) -> SetDirs {
        SetDirs { target: self.path("app"), state_dir: self.path("state") }
    }

    fn try_set(&self, path: &str, name: &str, value: &[u8]) -> rustix::io::Result<()> {
        rustix::fs::setxattr(self.path(path), name, value, XattrFlags::empty())
    }

    fn set(&self, path: &str, name: &str, acl: &str) {
        self.try_set(path, name, &Acl::parse(acl).encode()).unwrap();
    }

    fn access(&self, path: &str) -> LocalAccess {
        LocalAccess::read(File::open(self.path(path)).unwrap(), Path::new(path)).unwrap()
    }

    fn publish(&mut self, files: &[(&str, &str)]) {
        for (path, text) in files {
            fs::write(self.path("src").join(path), text).unwrap();
            fs::set_permissions(self.path("src").join(path), Permissions::from_mode(0o600)).unwrap();
        }
        let source = scan(&self.path("src")).unwrap();
        self.version += 1;
        let drift = if let Some(tree) = &mut self.tree {
            tree.apply(self.version, source.manifest(), &mut |digest| source.read(digest)).unwrap();
            tree.verify()
        } else {
            let mut files = InPlace::open(&self.dirs()).unwrap().with_reserve(0);
            let cache = BlobStore::open_cache(&self.path("blobs")).unwrap().with_floor(0);
            files.stage(self.version, source.manifest(), &mut |digest| source.read(digest), &cache).unwrap();
            files.switch().unwrap();
            files.verify()
        };
        assert_eq!(drift.unwrap(), []);
    }
}

#[test]
fn source_mask_does_not_become_the_groups_permissions() {
    let Some(mut host) = Host::new(true) else { return };
    host.set("src/a", ACCESS, READER);
    host.set("src/d", ACCESS, DIRECTORY);
    host.publish(&[]);
    assert_eq!(["app/a", "app/d"].map(|path| host.path(path).metadata().unwrap().mode() & 0o777), [0o600, 0o700]);
    assert_eq!(crate::paths_with_acl(&scan(&host.path("src")).unwrap()), ["a", "d"]);
}

#[test]
fn replaced_paths_keep_exactly_their_own_attributes() {
    for (is_tree, others) in [(false, 0), (true, 0), (true, crate::limits::AHEAD_FILES_MIN)] {
        let Some(mut host) = Host::new(is_tree) else { return };
        (0..others).for_each(|i| fs::write(host.path(&format!("src/{i}")), "").unwrap());
        host.publish(&[]);
        fs::create_dir(host.path("app/cache")).unwrap();
        host.set("app/a", ACCESS, READER);
        // Only root may set it.
        host.try_set("app/a", "security.test", b"label").ok();
        for path in ["app", "app/d", "app/cache"] {
            host.set(path, ACCESS, DIRECTORY);
        }
        host.set("app/d", DEFAULT, DIRECTORY);
        let all = |host: &Host| ["app", "app/a", "app/d", "app/d/b", "app/cache"].map(|path| host.access(path));
        let before = all(&host);
        // The second version swaps the contents, and the third changes neither.
        for (a, b) in [("a2", "b2"), ("b2", "a2"), ("b2", "a2")] {
            host.publish(&[("a", a), ("d/b", b), ("d/new", "new")]);
            assert_eq!(all(&host), before);
        }
        assert!(host.access("app/d/new").has_acl());
    }
}

#[test]
fn revoked_acl_does_not_return_with_a_rollback_or_a_staged_version() {
    let Some(mut host) = Host::new(true) else { return };
    let live = host.path("app/a");
    host.set("app/a", ACCESS, READER);
    host.publish(&[("a", "a2")]);
    rustix::fs::removexattr(&live, ACCESS).unwrap();
    host.publish(&[("a", "a1")]);
    assert!(!host.access("app/a").has_acl());

    host.set("app/a", ACCESS, READER);
    fs::write(host.path("src/a"), "a3").unwrap();
    let (source, tree) = (scan(&host.path("src")).unwrap(), host.tree.as_mut().unwrap());
    tree.stage(9, source.manifest(), &mut |digest| source.read(digest)).unwrap();
    rustix::fs::removexattr(&live, ACCESS).unwrap();
    assert_matches!(tree.switch(), Err(crate::Error::Changed { .. }));
}
