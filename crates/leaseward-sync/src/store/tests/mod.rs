//! Tests storing, reading and listing blobs.

use std::assert_matches;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::sync::atomic::Ordering;

use super::*;

mod compaction;
mod damage;
mod settling;

fn blob(n: u32) -> (Digest, Vec<u8>) {
    let bytes = format!("blob {n} ").repeat(100).into_bytes();
    (digest_of(&bytes), bytes)
}

fn store(temp: &tempfile::TempDir) -> BlobStore {
    BlobStore::open(temp.path()).unwrap().with_floor(0)
}

fn put_plain(store: &BlobStore, blobs: &[(Digest, Vec<u8>)]) -> Result<()> {
    store.put_plain(blobs.iter().map(|(digest, bytes)| (*digest, bytes.as_slice())))
}

fn names(blobs: &[(Digest, Vec<u8>)]) -> Vec<Digest> {
    blobs.iter().map(|(digest, _)| *digest).collect()
}

/// Returns a store's files with this suffix.
fn files(temp: &tempfile::TempDir, suffix: &str) -> Vec<PathBuf> {
    let all = fs::read_dir(temp.path()).unwrap().map(|entry| entry.unwrap().path());
    let mut found: Vec<_> = all.filter(|path| path.extension().is_some_and(|found| found == suffix)).collect();
    found.sort();
    found
}

fn file_of(temp: &tempfile::TempDir, digest: Digest) -> PathBuf {
    stored(temp.path()).unwrap()[&digest].clone()
}

#[test]
fn blobs_are_stored_read_listed_and_removed() {
    let temp = tempfile::tempdir().unwrap();
    let first = store(&temp);
    let blobs: Vec<_> = (0..200).map(blob).collect();
    let digests = names(&blobs);
    assert_eq!(first.missing(&digests), digests);
    first.put_many(&blobs[..150]).unwrap();
    assert_eq!(first.missing(&digests), digests[150..]);
    blobs[150..].iter().for_each(|(digest, bytes)| first.put(*digest, bytes).unwrap());
    let store = store(&temp);
    for (digest, bytes) in &blobs {
        assert_eq!(store.get(*digest).unwrap(), *bytes);
    }
    let mut sorted = digests.clone();
    sorted.sort_unstable();
    assert_eq!(store.digests(), sorted);
    assert_eq!(stored(temp.path()).unwrap().into_keys().collect::<Vec<_>>(), sorted);
    store.remove(digests[0]).unwrap();
    store.remove(digests[0]).unwrap();
    assert_matches!(store.get(digests[0]), Err(Error::BlobMissing { .. }));
    assert_eq!(store.digests().len(), 199);
}

#[test]
fn frames_transfer_between_stores() {
    let (source_dir, target_dir) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (source_dir, target_dir) = (store(&source_dir), store(&target_dir));
    let (digest, bytes) = blob(1);
    source_dir.put(digest, &bytes).unwrap();
    let wire = source_dir.get_frame(digest).unwrap();
    assert!(wire.len() < bytes.len());
    target_dir.put_loose(&[(digest, &wire)]).unwrap();
    target_dir.settle().unwrap();
    assert_eq!(target_dir.get(digest).unwrap(), bytes);
}

#[test]
fn repeated_put_writes_nothing_and_a_crash_leaves_no_files() {
    let temp = tempfile::tempdir().unwrap();
    let first = store(&temp);
    let (digest, bytes) = blob(1);
    first.put(digest, &bytes).unwrap();
    let before = fs::metadata(file_of(&temp, digest)).unwrap().ino();
    first.put(digest, &bytes).unwrap();
    assert_eq!(fs::metadata(file_of(&temp, digest)).unwrap().ino(), before);
    fs::write(temp.path().join("0000000007.loose"), "half").unwrap();
    drop(first);
    let second = store(&temp);
    assert_eq!((files(&temp, LOOSE).len(), files(&temp, PACK).len()), (0, 1));
    assert_eq!(second.digests().len(), 1);
}

#[test]
fn threads_may_put_the_same_blobs() {
    let temp = tempfile::tempdir().unwrap();
    let store = store(&temp);
    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| (0..20).map(blob).for_each(|(digest, bytes)| store.put(digest, &bytes).unwrap()));
        }
    });
    assert_eq!(store.digests().len(), 20);
    assert!((0..20).all(|n| store.contains(blob(n).0)));
    assert_eq!(files(&temp, PACK).len(), 20, "unused packs are removed");
}

#[test]
fn abandoned_batch_leaves_no_files() {
    let temp = tempfile::tempdir().unwrap();
    let (digest, bytes) = blob(1);
    let frame = frame::pack(&bytes).unwrap();
    for store in [store(&temp), BlobStore::open_cache(temp.path()).unwrap().with_floor(0)] {
        let mut batch = Batch::new(&store);
        batch.push(digest, &frame, None).unwrap();
        batch.close().unwrap();
        batch.push(digest, &frame, None).unwrap();
        drop(batch);
        assert_eq!(fs::read_dir(temp.path()).unwrap().count(), 0);
        // The same holds once the pack has its final name.
        let mut batch = Batch::new(&store);
        batch.push(digest, &frame, None).unwrap();
        let fail = |written: WrittenPack| {
            let name = |state| temp.path().join(name_of(written.number, state));
            let _ = fs::rename(name(PackState::Loose), name(PackState::Named));
            Err(Error::BlobMissing { digest })
        };
        assert!(batch.finish(&mut { fail }).is_err());
        assert_eq!(fs::read_dir(temp.path()).unwrap().count(), 0);
    }
}

#[test]
fn newest_copy_wins_after_a_restart() {
    let temp = tempfile::tempdir().unwrap();
    let first = store(&temp);
    let blobs: Vec<_> = (0..3).map(blob).collect();
    first.put_many(&blobs).unwrap();
    let old = file_of(&temp, blobs[0].0);
    let mut bad = fs::read(&old).unwrap();
    bad[20] ^= 1;
    fs::write(&old, bad).unwrap();
    first.put_many(&blobs).unwrap();
    drop(first);
    let second = store(&temp);
    assert!(blobs.iter().all(|(digest, bytes)| second.get(*digest).unwrap() == *bytes));
    assert_ne!(file_of(&temp, blobs[0].0), old);
}

#[test]
fn removing_a_pack_closes_its_cached_file() {
    let temp = tempfile::tempdir().unwrap();
    let store = store(&temp);
    let (digest, bytes) = blob(1);
    store.put(digest, &bytes).unwrap();
    store.get(digest).unwrap();
    assert!(store.last_read().is_some());
    store.remove(digest).unwrap();
    assert!(store.last_read().is_none(), "the pack's space would not be freed");
}

#[test]
fn stored_format_is_stable() {
    let temp = tempfile::tempdir().unwrap();
    let store = store(&temp);
    store.put(digest_of(b"leaseward"), b"leaseward").unwrap();
    let hex: String = fs::read(&files(&temp, PACK)[0]).unwrap().iter().map(|byte| format!("{byte:02x}")).collect();
    expect_test::expect!["4c57424601000000090000008aaa81d66c65617365776172647744277951364e307cb225311e0dacc23c70ee7f43aef0408e9569caf3daf5e51900000001000000846ff4894c575031"].assert_eq(&hex);
}
