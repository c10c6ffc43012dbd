//! Aligns two versions of a large file using only their chunk sizes.
//!
//! Chunk boundaries depend on content, so most edits move no boundary, and overwriting bytes keeps the size. Two
//! consecutive sizes carry about 30 bits. If a pair occurs exactly once in each version, the boundary between the two
//! chunks is an *anchor*.
//!
//! Invariant: each chunk belongs to exactly one stretch, in its original order.
//!
//! Content that moved past an anchor is sent again if it is too short or too heavily edited to contain an anchor
//! itself.

use foldhash::HashMap;
use leaseward_state::config::Chunk;

/// Splits both versions at their anchors. Does not split if the anchors may mislead: if they are out of order, are few
/// enough to be chance, or leave much of both sides unpaired.
pub(super) fn stretches<'a>(old: &'a [Chunk], new: &'a [Chunk]) -> Vec<(&'a [Chunk], &'a [Chunk])> {
    let before = cuts(old);
    let anchors = cuts(new).into_iter().filter_map(|(sizes, now)| before.get(&sizes)?.zip(now));
    let mut ends: Vec<(usize, usize)> = anchors.chain([(0, 0), (old.len(), new.len())]).collect();
    ends.sort_unstable();

    let chunks = old.len().min(new.len());
    let paired = || {
        ends.array_windows::<2>()
            .map(|&[(old_start, new_start), (old_end, new_end)]| (old_end - old_start).min(new_end - new_start))
            .sum::<usize>()
    };
    if !ends.is_sorted_by_key(|(_, now)| now) || ends.len() < chunks / 32 || paired() < chunks - chunks / 8 {
        return vec![(old, new)];
    }
    ends.array_windows::<2>()
        .map(|&[(old_start, new_start), (old_end, new_end)]| (&old[old_start..old_end], &new[new_start..new_end]))
        .collect()
}

/// Maps each pair of consecutive chunk sizes to the position of the boundary between them, or to `None` if the pair
/// repeats.
fn cuts(chunks: &[Chunk]) -> HashMap<[u32; 2], Option<usize>> {
    // A chunk of the maximum size was cut by the limit, so its size says nothing about its content.
    let is_by_content = |chunk: &Chunk| (chunk.size as usize) < crate::limits::CHUNK_BYTES_MAX;
    let mut cuts = HashMap::default();
    for (at, pair) in (1..).zip(chunks.windows(2)).filter(|(_, pair)| pair.iter().all(is_by_content)) {
        cuts.entry([pair[0].size, pair[1].size]).and_modify(|cut| *cut = None).or_insert(Some(at));
    }
    cuts
}

#[cfg(test)]
mod tests {
    use super::*;

    fn count(old: impl Iterator<Item = u32>, new: impl Iterator<Item = u32>) -> usize {
        let chunk = |size| Chunk { digest: crate::digest_of(&[]), size };
        stretches(&old.map(chunk).collect::<Vec<_>>(), &new.map(chunk).collect::<Vec<_>>()).len()
    }

    #[test]
    fn misleading_anchors_are_not_used() {
        assert_eq!(count(0..20, (500..520).chain(0..20)), 20, "data was prepended");
        assert_eq!(count(0..20, (10..20).chain(0..10)), 1, "the halves were swapped");
        assert_eq!(count(0..20, (500..517).chain(0..3)), 1, "all anchors moved to the end");
        assert_eq!(count(0..400, (500..690).chain(200..202).chain(700..908)), 1, "one in hundreds");
    }
}
