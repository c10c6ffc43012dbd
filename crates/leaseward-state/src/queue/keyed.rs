//! A [`Queue`] whose items can also be found by key.
//!
//! The index is not persistent. It holds *hints*: positions at which a key may be. All clones add to the same hash
//! tables, and a lookup checks each hint against its own queue. So a hint of another clone, or of a removed item, is
//! harmless, and nothing is ever copied or deleted. A table is dropped once the queue has moved past it.
//!
//! Invariants:
//! - Every item has a hint. It is written before the clone can reach another thread, so relaxed atomics suffice.
//! - A table is at most half full, so every probe ends.

use std::fmt;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash};
use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};

use super::Queue;

const SLOTS_MIN: usize = if cfg!(test) { 4 } else { 256 };

/// The lower half of a slot is the position within the table, from 1. The upper half is that of the key's hash.
const OFFSET: u64 = u32::MAX as u64;
const EMPTY: u64 = 0;

#[derive(Clone)]
pub(crate) struct KeyedQueue<K, V> {
    items: Queue<(K, V)>,
    /// Each has the hints from its first position to that of the next.
    tables: Arc<Vec<Arc<Hints>>>,
}

/// A hash table with linear probing.
struct Hints {
    first: u64,
    slots: Box<[AtomicU64]>,
    used: AtomicUsize,
}

impl Hints {
    fn probe(&self, hash: u64) -> impl Iterator<Item = &AtomicU64> {
        let (before, from) = self.slots.split_at(hash as usize & (self.slots.len() - 1));
        from.iter().chain(before)
    }

    /// Returns false if the table is full.
    fn add(&self, hash: u64, position: u64) -> bool {
        let hint = (hash & !OFFSET) | (position - self.first + 1);
        self.used.fetch_add(1, Relaxed) < self.slots.len() / 2
            && self.probe(hash).any(|slot| slot.compare_exchange(EMPTY, hint, Relaxed, Relaxed).is_ok())
    }

    fn positions(&self, hash: u64) -> impl Iterator<Item = u64> {
        let hints = self.probe(hash).map(|slot| slot.load(Relaxed)).take_while(|hint| *hint != EMPTY);
        hints.filter(move |hint| hint & !OFFSET == hash & !OFFSET).map(|hint| self.first + (hint & OFFSET) - 1)
    }
}

fn hash_of(key: &impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::new().hash_one(key)
}

impl<K: Clone + Eq + Hash, V: Clone> KeyedQueue<K, V> {
    pub(crate) fn find(&self, key: &K) -> Option<&V> {
        let hash = hash_of(key);
        let hinted = self.tables.iter().flat_map(|table| table.positions(hash));
        hinted.filter_map(|position| self.items.get(position)).find(|(found, _)| found == key).map(|(_, value)| value)
    }

    /// The queue must not have this key.
    pub(crate) fn push_back(&mut self, key: K, value: V) {
        let (hash, position) = (hash_of(&key), self.items.positions().end);
        while !self.tables.last().is_some_and(|table| table.add(hash, position)) {
            // A table takes at least half of the queue's length, so a lookup probes only a few.
            let slots = (0..self.items.len().next_power_of_two().max(SLOTS_MIN)).map(|_| EMPTY.into()).collect();
            Arc::make_mut(&mut self.tables).push(Arc::new(Hints { first: position, slots, used: 0.into() }));
        }
        self.items.push_back((key, value));
    }

    pub(crate) fn pop_front(&mut self) {
        self.items.pop_front();
        while self.tables.get(1).is_some_and(|next| next.first <= self.items.positions().start) {
            Arc::make_mut(&mut self.tables).remove(0);
        }
    }
}

impl<K, V> Default for KeyedQueue<K, V> {
    fn default() -> Self {
        Self { items: Queue::default(), tables: Arc::default() }
    }
}

impl<K, V> Deref for KeyedQueue<K, V> {
    type Target = Queue<(K, V)>;

    fn deref(&self) -> &Self::Target {
        &self.items
    }
}

impl<K: Clone + fmt::Debug, V: Clone + fmt::Debug> fmt::Debug for KeyedQueue<K, V> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.items.fmt(out)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(crate::seeded::config())]

        #[test]
        fn every_clone_finds_exactly_its_own_items(
            steps in prop::collection::vec((0..3_usize, 0..10_u8, 0..16_u8), 0..100),
        ) {
            let mut clones = [(); 3].map(|()| (KeyedQueue::default(), VecDeque::new()));
            for (value, (which, action, key)) in steps.into_iter().enumerate() {
                let (queue, model) = &mut clones[which];
                match action {
                    0..6 if queue.find(&key).is_none() => _ = (queue.push_back(key, value), model.push_back((key, value))),
                    0..8 => _ = (queue.pop_front(), model.pop_front()),
                    _ => clones[(which + 1) % 3] = clones[which].clone(),
                }
                for (queue, model) in &clones {
                    for key in 0..16 {
                        prop_assert_eq!(queue.find(&key), model.iter().find(|item| item.0 == key).map(|item| &item.1));
                    }
                }
            }
        }
    }

    #[test]
    fn concurrent_clones_are_independent() {
        let mut shared = KeyedQueue::default();
        (0..1_001).for_each(|key| shared.push_back(key, 0));
        let grow = |thread| {
            let mut queue = shared.clone();
            for key in 1_001..9_000 {
                assert_eq!(queue.find(&key), None);
                queue.push_back(key, thread);
                queue.pop_front();
                assert_eq!((queue.find(&key), queue.find(&(key - 1_001))), (Some(&thread), None));
            }
            assert!(queue.tables.len() <= 3, "the tables of removed items are dropped");
        };
        std::thread::scope(|scope| (1..=4).for_each(|thread| _ = scope.spawn(move || grow(thread))));
        assert!((0..1_001).all(|key| shared.find(&key) == Some(&0)));
    }
}
