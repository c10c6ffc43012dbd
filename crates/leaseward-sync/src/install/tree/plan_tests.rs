//! Tests which existing files the planner reuses, without building trees.

use std::fmt::Write as _;

use expect_test::{Expect, expect};
use leaseward_state::config::ManifestEntry;

use super::*;
use crate::{EncodedManifest, digest_of};

/// Returns a tree of files, `path=content`, and directories, `path/`. Each word of a content is one chunk; `#` begins a
/// mode.
fn tree(spec: &str) -> Manifest {
    let mut manifest = Manifest::default();
    for item in spec.split(", ").filter(|item| !item.is_empty()) {
        let (path, node) = match item.split_once('=') {
            None => (item, ManifestNode::Directory { mode: 0o755 }),
            Some((path, content)) => {
                let (content, mode) = content.split_once('#').unwrap_or((content, "644"));
                let chunk =
                    |item: &str| Chunk { digest: digest_of(item.as_bytes()), size: u32::try_from(item.len()).unwrap() };
                let chunks: Vec<Chunk> = content.split('+').map(chunk).collect();
                let size = chunks.iter().map(|chunk| u64::from(chunk.size)).sum();
                let mode = u32::from_str_radix(mode, 8).unwrap();
                (
                    path,
                    ManifestNode::File { mode, size, digest: digest_of(content.replace('+', "").as_bytes()), chunks },
                )
            }
        };
        manifest.entries.push(ManifestEntry { path: path.to_owned(), node });
    }
    manifest.check().unwrap();
    manifest
}

/// Returns a source tree whose files have the given inodes. 0 means that the file is unverified.
fn source_tree(spec: &str, inodes: &[u64]) -> SourceTree {
    let record = Record::unverified(Arc::new(EncodedManifest::new(tree(spec))));
    let mut source_tree = SourceTree::new(Dir::open(std::path::Path::new("/")).unwrap(), Arc::new(record));
    for (verified, inode) in source_tree.verified.iter_mut().zip(inodes) {
        *verified = (*inode != 0).then(|| Stamp { inode: *inode, ..Stamp::default() });
    }
    source_tree
}

/// Checks the action and the source for each path.
fn check(new: &str, source_trees: &[SourceTree], expected: Expect) {
    check_linking_from(0, new, source_trees, expected);
}

fn previous_tree(spec: &str, inodes: &[u64]) -> SourceTree {
    SourceTree { is_live: false, ..source_tree(spec, inodes) }
}

fn check_linking_from(smallest: u64, new: &str, source_trees: &[SourceTree], expected: Expect) {
    let manifest = tree(new);
    let planned = plan(&manifest, source_trees, &Owners::default(), smallest);
    assert_eq!(planned, plan(&manifest, source_trees, &Owners::default(), smallest), "equal inputs, equal plans");
    let path_of = |origin: &Origin| {
        format!("{}:{}", origin.tree, source_trees[origin.tree].record.manifest.entries[origin.entry].path)
    };
    let mut description = String::new();
    for (entry, action) in manifest.entries.iter().zip(&planned.actions) {
        let _ = match action {
            Action::Link(origin) => writeln!(description, "{} <- {}", entry.path, path_of(origin)),
            Action::Copy(origin) => writeln!(description, "{} copied from {}", entry.path, path_of(origin)),
            Action::Write => writeln!(description, "{} written", entry.path),
            other => writeln!(description, "{} {other:?}", entry.path),
        };
    }
    let named: BTreeMap<String, String> = new
        .split(", ")
        .filter_map(|item| item.split_once('='))
        .flat_map(|(_, content)| content.split('#').next().unwrap().split('+'))
        .filter_map(|item| {
            let (origin, offset) = planned.chunks.get(&digest_of(item.as_bytes()))?;
            Some((item.to_owned(), format!("{}@{offset}", path_of(origin))))
        })
        .collect();
    assert_eq!(named.len(), planned.chunks.len(), "only needed chunks are located");
    for (item, location) in named {
        let _ = writeln!(description, "chunk {item} from {location}");
    }
    let _ = writeln!(description, "{} to fetch, {} inodes", planned.fetch.len(), planned.need.inodes);
    expected.assert_eq(&description);
}

#[test]
fn unchanged_requires_equal_path_content_mode_and_attributes() {
    let old = tree("a=1, b=2, b-c=3, d, d/e=4, f=5, h=7");
    let mut new = tree("a=1, b=other, b-c=3#600, d, d/e=4, e=1, f, h=7");
    let unchanged = |new: &Manifest, old: &Manifest| {
        let found = unchanged_files(new, old);
        let paths = new.entries.iter().zip(found).filter_map(|(entry, old)| Some((entry.path.clone(), old?)));
        paths.collect::<Vec<_>>()
    };
    let all = [("a".to_owned(), 0), ("d/e".to_owned(), 4), ("h".to_owned(), 6)];
    assert_eq!(unchanged(&new, &old), all);
    assert_eq!(unchanged(&new, &Manifest::default()), []);
    assert_eq!(unchanged_files(&Manifest::default(), &old), []);
    // The old files' attributes are unknown.
    new.xattrs = Some(BTreeMap::new());
    assert_eq!(unchanged(&new, &old), []);
    let mut with_xattrs = old.clone();
    with_xattrs.xattrs = Some([("h".to_owned(), [("user.a".to_owned(), b"1".to_vec())].into())].into());
    assert_eq!(unchanged(&new, &with_xattrs), all[..2]);
}

#[test]
fn unchanged_and_moved_files_are_linked() {
    check(
        "a=1, b=2, d, d/e=3",
        &[source_tree("a=1, c=2, d, d/e=3", &[10, 11, 0, 12])],
        expect![[r#"
        a <- 0:a
        b <- 0:c
        d Directory
        d/e <- 0:d/e
        0 to fetch, 2 inodes
    "#]],
    );
    // Swapped files need newer times.
    check(
        "a=2, b=1",
        &[source_tree("a=1, b=2", &[10, 11])],
        expect![[r#"
            a written
            b written
            chunk 1 from 0:a@0
            chunk 2 from 0:b@0
            0 to fetch, 3 inodes
        "#]],
    );
    // A new path does not take the inode of an unchanged one, although it sorts first.
    check(
        "a=1, b=1, c=1",
        &[source_tree("b=1", &[10])],
        expect![[r#"
        a written
        b <- 0:b
        c written
        chunk 1 from 0:b@0
        0 to fetch, 3 inodes
    "#]],
    );
}

#[test]
fn small_files_are_copied_and_need_no_fetch() {
    check_linking_from(
        3,
        "a=1, b=2, big=333",
        &[source_tree("a=1, big=333, c=2", &[10, 11, 12])],
        expect![[r#"
        a copied from 0:a
        b written
        big <- 0:big
        chunk 2 from 0:c@0
        0 to fetch, 3 inodes
    "#]],
    );
}

#[test]
fn no_inode_is_linked_twice() {
    // A user has hard-linked two paths.
    check(
        "a=1, b=1",
        &[source_tree("a=1, b=1", &[10, 10])],
        expect![[r#"
        a <- 0:a
        b written
        chunk 1 from 0:a@0
        0 to fetch, 2 inodes
    "#]],
    );
    check(
        "c=1, d=1",
        &[source_tree("a=1, b=1", &[10, 10])],
        expect![[r#"
        c <- 0:a
        d written
        chunk 1 from 0:a@0
        0 to fetch, 2 inodes
    "#]],
    );
    // The previous tree has the same inode under another name, and one of its own.
    check(
        "a=1, b=1, c=1",
        &[source_tree("b=1", &[10]), previous_tree("a=1, c=1", &[10, 11])],
        expect![[r#"
            a written
            b <- 0:b
            c written
            chunk 1 from 0:b@0
            0 to fetch, 3 inodes
        "#]],
    );
}

#[test]
fn only_verified_files_are_reused_and_the_live_tree_is_preferred() {
    check(
        "a=1, b=2",
        &[source_tree("a=1, b=2", &[0, 11])],
        expect![[r#"
        a written
        b <- 0:b
        1 to fetch, 2 inodes
    "#]],
    );
    check(
        "a=1",
        &[source_tree("a=1", &[0]), previous_tree("a=1", &[20])],
        expect![[r#"
            a written
            chunk 1 from 1:a@0
            0 to fetch, 2 inodes
        "#]],
    );
    check(
        "a=1",
        &[source_tree("b=1", &[10]), previous_tree("b=1", &[20])],
        expect![[r#"
        a <- 0:b
        0 to fetch, 1 inodes
    "#]],
    );
    // A different mode needs a new inode with the same bytes.
    check(
        "a=1#600",
        &[source_tree("a=1", &[10])],
        expect![[r#"
        a written
        chunk 1 from 0:a@0
        0 to fetch, 2 inodes
    "#]],
    );
}

#[test]
fn only_chunks_of_written_files_are_taken_from_verified_files() {
    check(
        "a=one+four+three, b=same+text",
        &[source_tree("a=one+two+three, b=same+text, c=four+five", &[10, 11, 0]), previous_tree("z=zzz+four", &[20])],
        expect![[r#"
            a written
            b <- 0:b
            chunk four from 1:z@3
            chunk one from 0:a@0
            chunk three from 0:a@6
            0 to fetch, 2 inodes
        "#]],
    );
}
