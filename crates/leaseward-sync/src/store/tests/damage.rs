//! Tests that corrupt, missing and invalid blobs are detected, reported, replaced and never served.

use super::*;

#[test]
fn corrupt_blob_is_detected_reported_and_repaired_by_a_put() {
    let temp = tempfile::tempdir().unwrap();
    let blob_store = store(&temp);
    let (digest, bytes) = blob(1);
    blob_store.put(digest, &bytes).unwrap();
    let path = file_of(&temp, digest);
    let good = fs::read(&path).unwrap();
    let frame = blob_store.get_frame(digest).unwrap();
    assert_eq!(good[..frame.len()], frame);
    let mut damages = vec![vec![], good[..frame.len() - 1].to_vec()];
    damages.extend((0..frame.len()).map(|i| {
        let mut bad = good.clone();
        bad[i] ^= 0x10;
        bad
    }));
    for bad in damages {
        fs::write(&path, &bad).unwrap();
        for error in [blob_store.get(digest).unwrap_err(), blob_store.get_frame(digest).unwrap_err()] {
            assert_eq!(error.code(), "LW0802");
            assert!(error.to_string().contains(path.to_str().unwrap()), "{error}");
        }
    }
    assert_eq!(
        (blob_store.missing(&[digest]), blob_store.lacking(&[digest]), blob_store.losses()),
        (vec![digest], vec![digest], 1)
    );
    blob_store.put(digest, &bytes).unwrap();
    assert_eq!(blob_store.get(digest).unwrap(), bytes);
    assert!(blob_store.missing(&[digest]).is_empty());
    drop(blob_store);
    let blob_store = store(&temp);
    assert_eq!(blob_store.get(digest).unwrap(), bytes, "the newer copy wins");
    // An intact frame under the wrong digest.
    let (other, more) = blob(2);
    blob_store.put(other, &more).unwrap();
    let (from, to) = (file_of(&temp, other), file_of(&temp, digest));
    let other_frame = blob_store.get_frame(other).unwrap();
    assert_eq!(other_frame.len(), frame.len());
    let mut swapped = fs::read(&to).unwrap();
    swapped[..frame.len()].copy_from_slice(&fs::read(&from).unwrap()[..frame.len()]);
    fs::write(&to, swapped).unwrap();
    assert_eq!(blob_store.get(digest).unwrap_err().code(), "LW0802");
}

#[test]
fn every_damage_of_a_table_sets_the_pack_aside_and_the_store_opens() {
    let temp = tempfile::tempdir().unwrap();
    let blob_store = store(&temp);
    let blobs: Vec<_> = (0..3).map(blob).collect();
    blob_store.put_many(&blobs[..2]).unwrap();
    blob_store.put(blobs[2].0, &blobs[2].1).unwrap();
    let (path, digests) = (file_of(&temp, blobs[0].0), names(&blobs));
    let good = fs::read(&path).unwrap();
    let table = blob_store.get_frame(digests[0]).unwrap().len() + blob_store.get_frame(digests[1]).unwrap().len();
    drop(blob_store);
    let mut damages = vec![vec![], good[..table].to_vec(), good[..good.len() - 1].to_vec(), [&[0], &*good].concat()];
    damages.extend((table..good.len()).map(|i| {
        let mut bad = good.clone();
        bad[i] ^= 0x10;
        bad
    }));
    for bad in damages {
        fs::write(&path, &bad).unwrap();
        let blob_store = store(&temp);
        assert_eq!(blob_store.missing(&digests), digests[..2], "the other pack is intact");
        assert_eq!(blob_store.get(digests[0]).unwrap_err().code(), "LW0801");
        assert!(!path.exists());
        let moved = files(&temp, DAMAGED);
        assert_eq!(fs::read(&moved[0]).unwrap(), bad, "the pack is kept for inspection");
        fs::remove_file(&moved[0]).unwrap();
    }
    // A cache deletes a corrupt pack instead of keeping it for inspection.
    fs::write(&path, &good[1..]).unwrap();
    assert_eq!(BlobStore::open_cache(temp.path()).unwrap().missing(&digests), digests[..2]);
    assert_eq!((files(&temp, DAMAGED), files(&temp, PACK).len()), (vec![], 1));
}

#[test]
fn missing_pack_is_detected_on_read() {
    let temp = tempfile::tempdir().unwrap();
    let store = store(&temp);
    let blobs: Vec<_> = (0..4).map(blob).collect();
    store.put_many(&blobs[..2]).unwrap();
    store.put_many(&blobs[2..]).unwrap();
    fs::remove_file(file_of(&temp, blobs[0].0)).unwrap();
    assert_eq!(store.get(blobs[1].0).unwrap_err().code(), "LW0801");
    assert_eq!(store.missing(&names(&blobs)), names(&blobs[..2]));
    store.put_many(&blobs).unwrap();
    assert!(blobs.iter().all(|(digest, bytes)| store.get(*digest).unwrap() == *bytes));
}

#[test]
fn blob_with_a_wrong_digest_is_not_stored() {
    let temp = tempfile::tempdir().unwrap();
    let store = store(&temp);
    let ((digest, bytes), (other, _)) = (blob(1), blob(2));
    assert_eq!(store.put(other, &bytes).unwrap_err().code(), "LW0802");
    assert_eq!(store.put_loose(&[(other, &frame::pack(&bytes).unwrap())]).unwrap_err().code(), "LW0802");
    assert_eq!(store.put(digest, &vec![0; BLOB_BYTES_MAX + 1]).unwrap_err().code(), "LW0802");
    let huge = vec![0; BLOB_BYTES_MAX + 1];
    assert_eq!(store.put(digest_of(&huge), &huge).unwrap_err().code(), "LW0808");
    // The same holds if a valid frame comes first.
    let frames = [(digest, frame::pack(&bytes).unwrap()), (other, frame::pack(&bytes).unwrap())];
    assert_eq!(store.put_loose(&frames).unwrap_err().code(), "LW0802");
    assert_eq!(store.digests(), []);
    assert_eq!(fs::read_dir(temp.path()).unwrap().count(), 0);
}

#[test]
fn frame_verified_by_another_voter_is_checked_by_checksum() {
    let temp = tempfile::tempdir().unwrap();
    let store = store(&temp);
    let ((digest, bytes), (other, _)) = (blob(1), blob(2));
    let good = frame::pack(&bytes).unwrap();
    for bit in 0..good.len() * 8 {
        let mut bad = good.clone();
        bad[bit / 8] ^= 1 << (bit % 8);
        assert_eq!(store.put_checked(&[(digest, bad)]).unwrap_err().code(), "LW0802", "bit {bit}");
    }
    store.put_checked(&[(digest, &good), (other, &good)]).unwrap();
    assert_eq!(store.get(digest).unwrap(), bytes);
    // A wrong digest is detected before the blob is used, and a good copy replaces it.
    assert_eq!(store.get(other).unwrap_err().code(), "LW0802");
    store.put(other, &blob(2).1).unwrap();
    assert_eq!(store.get(other).unwrap(), blob(2).1);
}

#[test]
fn temporarily_unreadable_blob_is_not_replaced() {
    let temp = tempfile::tempdir().unwrap();
    let first = store(&temp);
    let (digest, bytes) = blob(1);
    first.put(digest, &bytes).unwrap();
    let (path, moved) = (file_of(&temp, digest), temp.path().join("aside"));
    // Simulate an error such as too many open files, which says nothing about the pack.
    fs::rename(&path, &moved).unwrap();
    std::os::unix::fs::symlink(&moved, &path).unwrap();
    assert!(first.put_loose(&[(digest, frame::pack(&bytes).unwrap())]).is_err());
    assert_eq!((files(&temp, LOOSE).len(), first.contains(digest)), (0, true));
    fs::rename(&moved, &path).unwrap();
    drop(first);
    assert_eq!(store(&temp).get(digest).unwrap(), bytes, "it was durable, and still is");
}

#[test]
fn repair_of_a_corrupt_blob_survives_a_crash() {
    let temp = tempfile::tempdir().unwrap();
    let first = store(&temp);
    let (digest, bytes) = blob(1);
    first.put(digest, &bytes).unwrap();
    let path = file_of(&temp, digest);
    let mut bad = fs::read(&path).unwrap();
    bad[20] ^= 1;
    fs::write(&path, bad).unwrap();
    first.put_loose(&[(digest, frame::pack(&bytes).unwrap())]).unwrap();
    assert_eq!(first.get(digest).unwrap(), bytes);
    assert!(!first.contains(digest), "a crash would lose the intact copy");
    first.put(digest, &bytes).unwrap();
    drop(first);
    assert_eq!(store(&temp).get(digest).unwrap(), bytes);
}
