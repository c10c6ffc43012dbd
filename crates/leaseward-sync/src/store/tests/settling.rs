//! Tests that a blob counts as durable only once it would survive power loss.

use std::collections::BTreeSet;

use super::*;
use crate::fs::dir::failing;
use crate::limits::PACKS_OPEN_MAX;

#[test]
fn loose_blobs_are_readable_but_not_durable() {
    let temp = tempfile::tempdir().unwrap();
    let first = store(&temp);
    let blobs: Vec<_> = (0..20).map(blob).collect();
    let digests = names(&blobs);
    let frames: Vec<_> = blobs.iter().map(|(digest, bytes)| (*digest, frame::pack(bytes).unwrap())).collect();
    first.put_loose(&frames[..10]).unwrap();
    put_plain(&first, &blobs[10..]).unwrap();
    assert_eq!(first.lacking(&digests), []);
    assert_eq!(first.missing(&digests), digests, "the blobs are not durable");
    for (digest, bytes) in &blobs {
        assert_eq!(first.get(*digest).unwrap(), *bytes);
    }
    drop(first);
    // A crash loses them, and never leaves part of one.
    let second = store(&temp);
    assert_eq!(second.lacking(&digests), digests);
    second.put_loose(&frames).unwrap();
    second.remove(digests[1]).unwrap();
    assert_eq!(second.missing(&digests), digests);
    second.settle().unwrap();
    second.settle().unwrap();
    assert_eq!(second.missing(&digests), [digests[1]]);
    drop(second);
    let third = store(&temp);
    third.remove(digests[1]).unwrap();
    assert_eq!(third.missing(&digests), [digests[1]]);
    assert_eq!((files(&temp, LOOSE).len(), files(&temp, PACK).len()), (0, 1));
}

#[test]
fn uncompressed_blob_is_compressed_before_it_is_stored_or_sent() {
    let temp = tempfile::tempdir().unwrap();
    let store = store(&temp);
    let text = b"timeout = 30\n".repeat(10_000);
    let (digest, packed) = (digest_of(&text), frame::pack(&text).unwrap());
    store.put_loose(&[(digest, frame::pack_later(&text).unwrap())]).unwrap();
    assert_eq!(store.get(digest).unwrap(), text);
    assert_eq!(store.get_frame(digest).unwrap(), packed, "others get it over a network");
    let bytes_of = |suffix| -> Vec<u64> {
        files(&temp, suffix).iter().map(|path| std::fs::metadata(path).unwrap().len()).collect()
    };
    assert!(bytes_of(LOOSE)[0] > text.len() as u64);
    store.settle().unwrap();
    assert!(store.contains(digest));
    let stored_bytes = bytes_of(PACK);
    assert!(stored_bytes.len() == 1 && stored_bytes[0] < text.len() as u64 / 10, "{stored_bytes:?}");
    assert_eq!(bytes_of(LOOSE), [0; 0]);
    assert_eq!((store.get(digest).unwrap(), store.get_frame(digest).unwrap()), (text, packed));
}

#[test]
fn uncompressed_blob_stays_so_without_space_for_a_copy() {
    let temp = tempfile::tempdir().unwrap();
    let text = b"timeout = 30\n".repeat(10_000);
    let (digest, mut full) = (digest_of(&text), store(&temp));
    full.put_loose(&[(digest, frame::pack_later(&text).unwrap())]).unwrap();
    full = full.with_floor(u64::MAX / 2);
    full.settle().unwrap();
    assert!(full.contains(digest), "it is as durable as any");
    drop(full);
    let again = store(&temp);
    assert_eq!(again.get(digest).unwrap(), text);
    assert_eq!(again.get_frame(digest).unwrap(), frame::pack(&text).unwrap());
}

#[test]
fn pack_is_not_durable_until_its_rename_is() {
    let temp = tempfile::tempdir().unwrap();
    let store = store(&temp);
    let blobs = [blob(1)];
    put_plain(&store, &blobs).unwrap();
    let number = *store.index().packs.keys().next().unwrap();
    // Run `settle` up to the directory sync.
    store.name(number).unwrap();
    assert!(!store.contains(blobs[0].0), "a power cut could still lose the blob");
    assert_eq!(store.get(blobs[0].0).unwrap(), blobs[0].1);
    store.put(blobs[0].0, &blobs[0].1).unwrap();
    assert!(store.contains(blobs[0].0));
}

#[test]
fn settle_covers_packs_that_another_thread_began_to_settle() {
    let temp = tempfile::tempdir().unwrap();
    let store = store(&temp);
    for round in 0..100 {
        let blobs: Vec<_> = (round * 10..round * 10 + 10).map(blob).collect();
        put_plain(&store, &blobs).unwrap();
        std::thread::scope(|scope| {
            for _ in 0..3 {
                scope.spawn(|| {
                    store.settle().unwrap();
                    assert_eq!(store.missing(&names(&blobs)), []);
                });
            }
        });
    }
}

#[test]
fn settled_blob_is_durable_despite_concurrent_puts() {
    let temp = tempfile::tempdir().unwrap();
    let store = store(&temp);
    let start = std::sync::Barrier::new(3);
    for round in 0..50 {
        let blobs: Vec<_> = (round * 10..round * 10 + 10).map(blob).collect();
        std::thread::scope(|scope| {
            for _ in 0..3 {
                scope.spawn(|| {
                    start.wait();
                    put_plain(&store, &blobs).unwrap();
                    store.settle().unwrap();
                    assert_eq!(store.missing(&names(&blobs)), [], "round {round}");
                });
            }
        });
    }
    store.settle().unwrap();
    assert_eq!(files(&temp, LOOSE).len(), 0, "duplicates are removed or settled");
}

#[test]
fn next_settle_completes_a_failed_one() {
    let temp = tempfile::tempdir().unwrap();
    let store = store(&temp);
    let (first_batch, second_batch) = ([blob(1), blob(2)], [blob(3)]);
    put_plain(&store, &first_batch).unwrap();
    put_plain(&store, &second_batch).unwrap();
    // The second pack cannot be renamed.
    let number = *store.index().packs.keys().max().unwrap();
    let obstacle = temp.path().join(name_of(number, PackState::Named));
    fs::write(&obstacle, "").unwrap();
    assert!(store.settle().is_err());
    let all = names(&[first_batch.as_slice(), second_batch.as_slice()].concat());
    assert_eq!(store.missing(&all), all, "their names are not durable");
    assert!(first_batch.iter().chain(&second_batch).all(|(digest, bytes)| store.get(*digest).unwrap() == *bytes));
    fs::remove_file(&obstacle).unwrap();
    store.settle().unwrap();
    assert_eq!(store.missing(&all), []);
    // A pack that has been removed in the meantime does not block the others.
    put_plain(&store, &[blob(9)]).unwrap();
    store.remove(blob(9).0).unwrap();
    store.settle().unwrap();
    assert_eq!(files(&temp, LOOSE).len(), 0);
}

#[test]
fn failed_sync_is_retried_on_a_new_file() {
    let temp = tempfile::tempdir().unwrap();
    let store = store(&temp);
    let blobs: Vec<_> = (0..3).map(blob).collect();
    put_plain(&store, &blobs[..2]).unwrap();
    let path = files(&temp, LOOSE).remove(0);
    // The file that the pack was written through reports the error, whatever is now under its name, and only once.
    let number = *store.index().packs.keys().next().unwrap();
    let good = store.index().packs.get_mut(&number).unwrap().file.replace(unsyncable());
    assert!(store.settle().is_err());
    store.index().packs.get_mut(&number).unwrap().file = good;
    let unsynced = fs::metadata(&path).unwrap().ino();
    put_plain(&store, &blobs).unwrap();
    store.settle().unwrap();
    assert_eq!((store.missing(&names(&blobs)), store.losses()), (vec![], 0));
    let inode = |digest| fs::metadata(file_of(&temp, digest)).unwrap().ino();
    assert!(blobs.iter().all(|(digest, bytes)| inode(*digest) != unsynced && store.get(*digest).unwrap() == *bytes));
    assert_eq!((files(&temp, LOOSE).len(), files(&temp, PACK).len()), (0, 2));
}

/// Returns a file whose sync fails.
fn unsyncable() -> Arc<File> {
    let (end, _) = std::io::pipe().unwrap();
    Arc::new(std::os::fd::OwnedFd::from(end).into())
}

#[test]
fn too_many_loose_packs_are_synced_with_syncfs() {
    let temp = tempfile::tempdir().unwrap();
    let store = store(&temp);
    let blobs: Vec<_> = (0..=PACKS_OPEN_MAX as u32).map(blob).collect();
    for blob in &blobs {
        put_plain(&store, std::slice::from_ref(blob)).unwrap();
    }
    let open = |store: &BlobStore| store.index().packs.values().filter(|pack| pack.file.is_some()).count();
    assert_eq!(open(&store), PACKS_OPEN_MAX);
    // Remove an open pack. The pack that is not open must still be synced.
    store.remove(blobs[0].0).unwrap();
    for pack in store.index().packs.values_mut().filter(|pack| pack.file.is_some()) {
        pack.file = Some(unsyncable());
    }
    store.settle().unwrap();
    assert_eq!(store.missing(&names(&blobs[1..])), []);
    assert_eq!((open(&store), files(&temp, PACK).len()), (0, PACKS_OPEN_MAX));
}

#[test]
fn blob_lost_in_a_failed_sync_is_reported_missing() {
    let temp = tempfile::tempdir().unwrap();
    let store = store(&temp);
    let blobs: Vec<_> = (0..2).map(blob).collect();
    put_plain(&store, &blobs).unwrap();
    let path = files(&temp, LOOSE).remove(0);
    let number = *store.index().packs.keys().next().unwrap();
    store.mark_failed_sync(&[number]);
    let mut bad = fs::read(&path).unwrap();
    bad[20] ^= 1;
    fs::write(&path, bad).unwrap();
    store.settle().unwrap();
    assert_eq!((store.lacking(&names(&blobs)), store.losses()), (vec![blobs[0].0], 1));
    assert!(store.contains(blobs[1].0));
    store.put_many(&blobs).unwrap();
    assert_eq!(store.missing(&names(&blobs)), []);
}

#[test]
fn packs_are_rewritten_after_a_failed_directory_sync() {
    // Each pack is synced, or the whole file system if there are many; then the directory.
    for (packs, fails) in [(1, 0), (PACKS_OPEN_MAX + 1, 0), (PACKS_OPEN_MAX + 1, 1)] {
        let temp = tempfile::tempdir().unwrap();
        let store = store(&temp);
        let blobs: Vec<_> = (0..packs as u32).map(blob).collect();
        blobs.chunks(1).for_each(|blobs| put_plain(&store, blobs).unwrap());
        failing::after(fails);
        store.settle().unwrap_err();
        assert_eq!(
            store.missing(&names(&blobs)),
            names(&blobs),
            "{packs} packs, sync {fails}: the blobs are not durable"
        );
        let inodes = || -> BTreeSet<u64> {
            let all = fs::read_dir(temp.path()).unwrap().map(|entry| entry.unwrap().metadata().unwrap().ino());
            all.collect()
        };
        // Keep the files open, so that no new file can reuse an inode number.
        let open: Vec<_> =
            fs::read_dir(temp.path()).unwrap().map(|entry| fs::File::open(entry.unwrap().path())).collect();
        let unsynced = inodes();
        store.settle().unwrap();
        assert_eq!((store.missing(&names(&blobs)), store.losses()), (vec![], 0));
        assert!(
            inodes().is_disjoint(&unsynced),
            "{packs} packs, sync {fails}: another sync of the same ones proves nothing"
        );
        assert!(blobs.iter().all(|(digest, bytes)| store.get(*digest).unwrap() == *bytes));
        drop(open);
    }
}

/// The kernel reports a failed sync once, to the first caller.
#[test]
fn failed_sync_in_a_compaction_also_fails_for_settle() {
    let temp = tempfile::tempdir().unwrap();
    let store = store(&temp);
    let sparse: Vec<_> = (0..10).map(blob).collect();
    store.put_many(&sparse).unwrap();
    sparse[..8].iter().for_each(|(digest, _)| store.remove(*digest).unwrap());
    let new = [blob(100)];
    put_plain(&store, &new).unwrap();
    // Run `settle` up to the directory sync.
    let number = *store.index().packs.keys().max().unwrap();
    store.name(number).unwrap();
    let before = files(&temp, PACK);
    failing::after(0);
    store.compact().unwrap_err();
    assert_eq!(files(&temp, PACK), before, "the blobs stay in their old pack");
    assert!(sparse[8..].iter().all(|(digest, bytes)| store.contains(*digest) && store.get(*digest).unwrap() == *bytes));
    let name = file_of(&temp, new[0].0);
    store.settle().unwrap();
    assert!(store.contains(new[0].0));
    assert_ne!(file_of(&temp, new[0].0), name, "the rename may be lost even if the next sync succeeds");
}
