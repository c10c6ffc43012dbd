//! Pairs new chunks with the old chunks that they probably derive from, and groups the pairs into parts. Reads no
//! content.
//!
//! Invariants:
//! - Each chunk that only the new version has is in exactly one pair.
//! - No part exceeds [`DELTA_PLAIN_BYTES_MAX`].
//! - A wrong guess only makes the delta larger.

use leaseward_state::config::{Chunk, Manifest};

use super::anchors::stretches;
use super::{only_in, plain_bytes};
use crate::format::tables::DigestSet;
use crate::limits::{DELTA_PART_BYTES, DELTA_PLAIN_BYTES_MAX};

/// An old chunk, a new chunk, or both if the new chunk replaces the old.
#[derive(Debug, Clone, Copy)]
pub(super) struct Pair {
    pub(super) old: Option<Chunk>,
    pub(super) new: Option<Chunk>,
}

/// Returns the bytes of the old and the new chunks together.
pub(super) fn bytes(pairs: &[Pair]) -> u64 {
    pairs.iter().flat_map(|pair| [pair.old, pair.new]).flatten().map(|chunk| u64::from(chunk.size)).sum()
}

/// Returns the new chunks.
pub(super) fn new_chunks(pairs: &[Pair]) -> Vec<Chunk> {
    pairs.iter().filter_map(|pair| pair.new).collect()
}

/// Returns whether the new chunks replace enough old bytes to count as an edit.
pub(super) fn is_edit(pairs: &[Pair]) -> bool {
    let new = plain_bytes(&new_chunks(pairs));
    super::is_edit(bytes(pairs) - new, new)
}

/// Returns the pairs of each part. A file's new chunks are paired with the old chunks at the same path. The rest may
/// come from files that were both renamed and edited, so they are paired with all other removed chunks.
pub(super) fn parts(base: &Manifest, next: &Manifest) -> Vec<Vec<Pair>> {
    let mut fresh: DigestSet = only_in(next, base).iter().map(|chunk| chunk.digest).collect();
    let (mut parts, mut used, mut rest) = (Parts::default(), DigestSet::default(), Vec::new());
    for (old, new) in replaced(base, next, &mut fresh) {
        if old.is_empty() {
            rest.extend(new);
        } else {
            used.extend(old.iter().map(|chunk| chunk.digest));
            parts.add(&old, &new);
        }
    }

    if !rest.is_empty() {
        let mut removed = only_in(base, next);
        removed.retain(|chunk| !used.contains(&chunk.digest));
        if plain_bytes(&rest) > parts.remaining_bytes {
            // Start a new part, so that leaving these chunks out does not also drop an edit.
            parts.remaining_bytes = 0;
        }
        parts.add(&removed, &rest);
    }
    parts.groups
}

/// Returns, for each file of `next`, the chunks that it had in `base` and has lost, and its chunks in `wanted`, which
/// are removed from that set. Files with no wanted chunks are skipped, and large files are split into stretches.
pub(crate) fn replaced<'a>(
    base: &'a Manifest,
    next: &'a Manifest,
    wanted: &'a mut DigestSet,
) -> impl Iterator<Item = (Vec<Chunk>, Vec<Chunk>)> {
    let files = next.entries.iter().filter_map(|entry| {
        let chunks = entry.node.chunks();
        let new: Vec<Chunk> = chunks.iter().copied().filter(|chunk| wanted.remove(&chunk.digest)).collect();
        if new.is_empty() {
            return None;
        }
        let mut seen: DigestSet = chunks.iter().map(|chunk| chunk.digest).collect();
        let before = base.entries.binary_search_by(|old| old.path.cmp(&entry.path));
        let before = before.map_or(&[][..], |at| base.entries[at].node.chunks());
        Some((before.iter().copied().filter(|chunk| seen.insert(chunk.digest)).collect::<Vec<_>>(), new))
    });
    files.flat_map(|(old, new)| {
        stretches(&old, &new).into_iter().map(|(old, new)| (old.to_vec(), new.to_vec())).collect::<Vec<_>>()
    })
}

/// Splits `new` into runs of about `run_bytes`. Each comes with the old chunks at the same relative position, plus
/// `margin` chunks on each side, because the two versions have different boundaries.
pub(crate) fn aligned_runs<'a>(
    (old, new): (&'a [Chunk], &'a [Chunk]),
    run_bytes: u64,
    margin: usize,
) -> impl Iterator<Item = (&'a [Chunk], &'a [Chunk])> {
    let runs = plain_bytes(old).max(plain_bytes(new)).div_ceil(run_bytes).max(1);
    let cuts = |chunks: &[Chunk]| {
        let (bytes_per_run, mut bytes, mut cuts) = (plain_bytes(chunks).div_ceil(runs).max(1), 0, Vec::new());
        for (at, chunk) in chunks.iter().enumerate() {
            cuts.resize((bytes / bytes_per_run) as usize + 1, at);
            bytes += u64::from(chunk.size);
        }
        cuts.resize(runs as usize + 1, chunks.len());
        cuts
    };
    let (old_cuts, new_cuts) = (cuts(old), cuts(new));
    (0..runs as usize).map(move |run| {
        let around = old_cuts[run].saturating_sub(margin)..old.len().min(old_cuts[run + 1] + margin);
        (&old[around], &new[new_cuts[run]..new_cuts[run + 1]])
    })
}

/// The size of the runs for a file that is too large for one part.
const RUN_BYTES: u64 = 12 << 20;

/// The old chunks added on each side of a run: about 6 MiB, by which content may have moved.
const RUN_MARGIN: usize = 78;

const _: () =
    assert!(2 * (RUN_BYTES as usize + (RUN_MARGIN + 1) * crate::limits::CHUNK_BYTES_MAX) <= DELTA_PLAIN_BYTES_MAX);

#[derive(Default)]
struct Parts {
    groups: Vec<Vec<Pair>>,
    /// The bytes that still fit in the last part.
    remaining_bytes: u64,
}

impl Parts {
    /// Adds new chunks with the old chunks that they derive from.
    fn add(&mut self, old: &[Chunk], new: &[Chunk]) {
        let (old_bytes, new_bytes) = (plain_bytes(old), plain_bytes(new));
        // Reading far more old bytes than the delta could save is not worth the time.
        if old.is_empty() || old_bytes > 8 * new_bytes + DELTA_PART_BYTES {
            new.chunks(1).for_each(|new| self.push(&[], new));
        } else if old_bytes + new_bytes <= DELTA_PLAIN_BYTES_MAX as u64 {
            self.push(old, new);
        } else {
            aligned_runs((old, new), RUN_BYTES, RUN_MARGIN).for_each(|(old, new)| self.push(old, new));
        }
    }

    /// Puts chunks into one part.
    fn push(&mut self, old: &[Chunk], new: &[Chunk]) {
        let bytes = plain_bytes(old) + plain_bytes(new);
        if bytes > self.remaining_bytes {
            self.groups.push(Vec::new());
            self.remaining_bytes = DELTA_PART_BYTES;
        }
        self.remaining_bytes = self.remaining_bytes.saturating_sub(bytes);
        let Some(part) = self.groups.last_mut() else { return };
        if let (&[old], &[new]) = (old, new) {
            return part.push(Pair { old: Some(old), new: Some(new) });
        }
        part.extend(old.iter().map(|old| Pair { old: Some(*old), new: None }));
        part.extend(new.iter().map(|new| Pair { old: None, new: Some(*new) }));
    }
}
