//! Tests patches between an in-memory publisher and voter: correctness, size and malformed input.

use super::*;
use crate::digest_of;
use crate::format::delta::tests::{Blobs, Files, Rng, edited_all_over, noise, tree};
use crate::limits::CHUNK_BYTES_MAX;

fn joined(blobs: &Blobs, names: &[Digest]) -> Vec<u8> {
    names.iter().map(|name| blobs[name].as_slice()).collect::<Vec<_>>().concat()
}

/// Sends the new chunks of `next` to a voter that has `base`. Returns the bytes of signatures and patches, and the
/// bytes sent in full.
fn transfer(base: &Files, next: &Files) -> (usize, usize) {
    let (mut voter, mut publisher) = (Blobs::new(), Blobs::new());
    let (base, next) = (tree(base, &mut voter), tree(next, &mut publisher));
    let mut missing: DigestSet = publisher.keys().copied().filter(|name| !voter.contains_key(name)).collect();
    let (mut patched, mut unpatched) = (0, 0);
    for part in Part::split(&Part::join(&parts(&base, &next, missing.clone()))).unwrap() {
        assert!(part.new.iter().all(|name| missing.remove(name)), "only missing chunks are sent, each once");
        let (old, new) = (joined(&voter, &part.old), joined(&publisher, &part.new));
        if part.old.is_empty() {
            unpatched += new.len();
            continue;
        }
        assert!(old.len().max(new.len()) <= PATCH_PART_BYTES as usize + 3 * CHUNK_BYTES_MAX, "memory is bounded");
        let sizes = part.new.iter().map(|name| publisher[name].len() as u32).collect();
        let outline = Outline { old: part.old, sizes };
        let signature = outline.signature(&old);
        let sent = outline.patch(signature.clone(), &new).unwrap();
        patched += signature.len() + sent.len();
        let (outline, patch) = Outline::decode(&sent).unwrap();
        let output = outline.apply(&old, patch).unwrap();
        assert_eq!(outline.blobs(&output).map(digest_of).collect::<Vec<_>>(), part.new);
    }
    assert!(missing.is_empty(), "all of it");
    (patched, unpatched)
}

#[test]
fn every_kind_of_edit_round_trips() {
    let text = Rng(1).text(3 * PATCH_PART_BYTES as usize);
    let sizes = [0, 5, 1_024, 9_000, 400_000, text.len()];
    for (before, after) in sizes.into_iter().flat_map(|before| sizes.map(|after| (before, after))) {
        let mut edited = text[..after].to_vec();
        edited.iter_mut().step_by(10_000).for_each(|byte| *byte = b'#');
        let next = Files::from([("a".into(), edited.clone()), ("twin".into(), edited)]);
        transfer(&Files::from([("a".into(), text[..before].to_vec())]), &next);
    }
}

#[test]
fn edits_cost_a_fraction_of_their_files_and_new_files_are_sent_whole() {
    let mut rng = Rng(2);
    let mut base: Files = (0..300).map(|i| (format!("d/{i}"), rng.text(20_000))).collect();
    base.insert("records.db".into(), rng.text(9 << 20));
    let mut next = base.clone();
    for bytes in next.values_mut() {
        *bytes = bytes.chunks(15_000).collect::<Vec<_>>().join(&b"put between"[..]);
    }
    let all: usize = next.values().map(Vec::len).sum();
    next.insert("new".into(), rng.text(50_000));
    let (patched, unpatched) = transfer(&base, &next);
    assert!(patched < all / 25, "{patched} of {all}");
    assert_eq!(unpatched, 50_000);
}

#[test]
fn heavily_edited_large_file_may_grow() {
    let (old, more) = (noise(1, 12 << 20), noise(2, 4 << 20));
    let next = edited_all_over([more.as_slice(), &old].concat());
    let (patched, unpatched) = transfer(&Files::from([("db".into(), old)]), &next);
    assert!(patched + unpatched < more.len() + (1 << 20), "{patched} {unpatched}");
}

#[test]
fn signature_of_a_large_base_is_short_for_a_small_output() {
    let outline = Outline { old: Vec::new(), sizes: vec![30_000] };
    assert!(outline.signature(&vec![1; 4 << 20]).len() <= 1_000);
}

#[test]
fn truncated_oversized_or_mismatched_patch_is_refused() {
    let old = Rng(3).text(4_000);
    let new = [b"head", old.as_slice()].concat();
    let outline = Outline { old: vec![digest_of(&old)], sizes: vec![new.len() as u32] };
    let sent = outline.patch(outline.signature(&old), &new).unwrap();
    let apply = |old: &[u8], sent: &[u8]| Outline::decode(sent).and_then(|(outline, patch)| outline.apply(old, patch));
    assert_eq!(apply(&old, &sent).unwrap(), new);
    assert!((0..sent.len()).all(|length| apply(&old, &sent[..length]).is_err()));
    assert!(apply(&old[..100], &sent).is_err());
    for size in [new.len() - 1, new.len() + 1] {
        let wrong_outline = Outline { sizes: vec![size as u32], ..outline.clone() };
        assert!(apply(&old, &wrong_outline.patch(wrong_outline.signature(&old), &new).unwrap()).is_err());
    }
    for sizes in [vec![BLOB_BYTES_MAX as u32, 1], vec![u32::MAX, 2], vec![0; FRAMES_PER_REQUEST_MAX + 1]] {
        assert!(Outline::decode(&Outline { old: Vec::new(), sizes }.encode()).is_err());
    }
    let mut empty_blocks = outline.signature(&old);
    empty_blocks[4..8].fill(0);
    assert!(outline.patch(empty_blocks, &new).is_err());
}
