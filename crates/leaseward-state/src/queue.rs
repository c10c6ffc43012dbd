//! A persistent queue, for data that enters at one end and leaves at the other.
//!
//! A persistent tree copies a path of nodes for the first change after each clone. Here, clones share chunks whose slots
//! are written once, and each clone knows which range of them is its own. So neither end copies an item.
//!
//! Invariants:
//! - A change to one clone is never visible in another, and never waits for another.
//! - An item keeps its *position*, which counts the items that were pushed before it.

pub(crate) mod keyed;

use std::collections::VecDeque;
use std::fmt;
use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

/// Items in a chunk. A removed item is freed with its chunk. Adding or removing a chunk copies the list of them.
const CHUNK_ITEMS: usize = if cfg!(test) { 4 } else { 256 };

#[derive(Clone)]
pub(crate) struct Queue<T> {
    /// Begins with the chunk of the first position.
    chunks: Arc<VecDeque<Arc<Chunk<T>>>>,
    positions: Range<u64>,
}

struct Chunk<T> {
    slots: Box<[OnceLock<T>]>,
    /// The slots that any clone has taken. Only the clone that takes a slot writes it.
    taken: AtomicUsize,
}

impl<T: Clone> Chunk<T> {
    /// Returns a chunk with copies of these slots, and with the next one taken.
    fn continuing(filled: &[OnceLock<T>]) -> Arc<Self> {
        let slots = (0..CHUNK_ITEMS).map(|slot| filled.get(slot).cloned().unwrap_or_default()).collect();
        Arc::new(Self { slots, taken: AtomicUsize::new(filled.len() + 1) })
    }

    fn claim_slot(&self, slot: usize) -> bool {
        self.taken.compare_exchange(slot, slot + 1, Ordering::Relaxed, Ordering::Relaxed).is_ok()
    }
}

impl<T> Default for Queue<T> {
    fn default() -> Self {
        Self { chunks: Arc::default(), positions: 0..0 }
    }
}

impl<T: Clone> Queue<T> {
    pub(crate) fn positions(&self) -> Range<u64> {
        self.positions.clone()
    }

    pub(crate) fn len(&self) -> usize {
        (self.positions.end - self.positions.start) as usize
    }

    /// Returns the chunk and the slot of a position.
    fn locate(&self, position: u64) -> (usize, usize) {
        let size = CHUNK_ITEMS as u64;
        ((position / size - self.positions.start / size) as usize, (position % size) as usize)
    }

    pub(crate) fn get(&self, position: u64) -> Option<&T> {
        self.positions.contains(&position).then(|| self.at(position))
    }

    fn at(&self, position: u64) -> &T {
        let (chunk, slot) = self.locate(position);
        self.chunks[chunk].slots[slot].get().expect("every position of the queue is filled")
    }

    pub(crate) fn front(&self) -> Option<&T> {
        self.get(self.positions.start)
    }

    pub(crate) fn back(&self) -> Option<&T> {
        self.get(self.positions.end.checked_sub(1)?)
    }

    pub(crate) fn iter(&self) -> impl DoubleEndedIterator<Item = &T> {
        self.positions().map(|position| self.at(position))
    }

    /// Returns the items after those for which `is_before` holds, by binary search. Those must come first.
    pub(crate) fn after(&self, is_before: impl Fn(&T) -> bool) -> impl Iterator<Item = &T> {
        self.positions_after(is_before).map(|position| self.at(position))
    }

    /// As [`Self::after`], but returns the items' positions.
    pub(crate) fn positions_after(&self, is_before: impl Fn(&T) -> bool) -> Range<u64> {
        let Range { start: mut low, end: mut high } = self.positions;
        while low < high {
            let middle = low.midpoint(high);
            (low, high) = if is_before(self.at(middle)) { (middle + 1, high) } else { (low, middle) };
        }
        low..self.positions.end
    }

    pub(crate) fn push_back(&mut self, item: T) {
        let (last, slot) = self.locate(self.positions.end);
        if slot == 0 {
            Arc::make_mut(&mut self.chunks).push_back(Chunk::continuing(&[]));
        } else if !self.chunks[last].claim_slot(slot) {
            // Another clone, such as a dry run, has appended here first.
            let copy = Chunk::continuing(&self.chunks[last].slots[..slot]);
            Arc::make_mut(&mut self.chunks)[last] = copy;
        }

        let was_empty = self.chunks[last].slots[slot].set(item).is_ok();
        debug_assert!(was_empty, "only one clone takes a slot");
        self.positions.end += 1;
    }

    /// Removes the first item, if there is one.
    pub(crate) fn pop_front(&mut self) {
        if self.positions.next().is_some() && self.positions.start.is_multiple_of(CHUNK_ITEMS as u64) {
            Arc::make_mut(&mut self.chunks).pop_front();
        }
    }
}

impl<T: Clone + fmt::Debug> fmt::Debug for Queue<T> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_list().entries(self.iter()).finish()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(crate::seeded::config())]

        #[test]
        fn every_clone_behaves_as_its_own_deque(steps in prop::collection::vec((0..3_usize, 0..10_u8), 0..200)) {
            let mut clones: [(Queue<usize>, VecDeque<usize>); 3] = Default::default();
            for (item, (which, action)) in steps.into_iter().enumerate() {
                let (queue, model) = &mut clones[which];
                match action {
                    0..5 => _ = (queue.push_back(item), model.push_back(item)),
                    5..8 => _ = (queue.pop_front(), model.pop_front()),
                    _ => clones[(which + 1) % 3] = clones[which].clone(),
                }
                for (queue, model) in &clones {
                    prop_assert!(queue.iter().eq(model));
                    prop_assert_eq!((queue.len(), queue.front(), queue.back()), (model.len(), model.front(), model.back()));
                    let is_old = |other: &usize| other + 9 < item;
                    prop_assert!(queue.after(is_old).eq(model.iter().filter(|other| !is_old(other))));
                    prop_assert!(queue.chunks.len() <= model.len() / CHUNK_ITEMS + 2);
                }
            }
        }
    }
}
