//! The versions of all keys: one stored record for each change, and the indexes that follow from the records.
//!
//! Each record links to the version that it replaced. A read of the past follows those links back, from the key's current
//! version or from a nearer *checkpoint*. So most puts change only one tree that is ordered by key.
//!
//! Invariants:
//! - A record never changes.
//! - Each deletion is a checkpoint, so a read of the past finds the keys that no longer exist.
//! - A key changes at most once in a revision.
//! - A read of the current keys visits no old version.

use std::sync::Arc;

use imbl::OrdMap;

use super::spec::{Bytes, KeyRange, KeyValue};
use crate::doc::Document;
use crate::feature::KEYS;
use crate::record::stored::{DocRow, Row, stored};
use crate::record::{Record, RecordKey};
use crate::table::Table;

/// A revision, and the number of a change within it. A read *at* a position sees the changes before it.
pub(super) type Position = (i64, u32);

/// Follows every change.
pub(super) const END: Position = (i64::MAX, u32::MAX);

/// A record, with the number of its change within the revision.
type Version = (u32, Arc<KeyValue>);

/// The versions of a key from one checkpoint to the next, which bounds the links that a read follows.
const CHECKPOINT_INTERVAL: i64 = if cfg!(test) { 3 } else { 16 };

/// A put or a deletion.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Change {
    kv: Arc<KeyValue>,
    /// The version that it replaced, which may have been swept. Not stored.
    replaced: Option<Position>,
}

impl Row for Change {
    type Key = Position;

    fn to_key(position: Position) -> RecordKey {
        Arc::<KeyValue>::to_key(position)
    }

    fn from_key(key: &RecordKey) -> Option<Position> {
        Arc::<KeyValue>::from_key(key)
    }

    fn to_record(self) -> Record {
        self.kv.to_record()
    }

    fn from_record(record: Record) -> Option<Self> {
        Row::from_record(record).map(|kv| Self { kv, replaced: None })
    }
}

/// A tombstone has version 0.
fn is_checkpoint(kv: &KeyValue) -> bool {
    kv.version % CHECKPOINT_INTERVAL == 0
}

impl Document for KeyValue {
    fn level(&self) -> u32 {
        KEYS
    }
}

impl DocRow for KeyValue {
    const TABLE: &str = "kv";
    type Key = Position;
}

#[derive(Debug, Clone, Default)]
pub(super) struct History {
    records: Table<Position, Change>,
    index: Index,
}

stored!(History: records; index);

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Index {
    pub(super) live: OrdMap<Bytes, Version>,
    /// The versions that checkpoints have replaced, by the key and the position of the checkpoint.
    checkpoints: OrdMap<(Bytes, Position), Version>,
    /// The live keys that have a lease.
    pub(super) leased: OrdMap<(i64, Bytes), ()>,
    pub(super) live_bytes: u64,
    /// Of old versions and tombstones.
    pub(super) old_bytes: u64,
}

impl Index {
    /// Returns the position of the version that this change replaces.
    fn add(&mut self, position: Position, kv: &Arc<KeyValue>) -> Option<Position> {
        let old = if kv.is_deleted() {
            self.old_bytes += kv.size();
            self.live.remove(&kv.key)
        } else {
            self.live_bytes += kv.size();
            self.live.insert(kv.key.clone(), (position.1, Arc::clone(kv)))
        };
        let replaced = old.as_ref().map(|(change, old)| (old.mod_revision, *change));

        // A put that keeps the key's lease leaves that index alone.
        let old_lease = old.as_ref().map_or(0, |(_, old)| old.lease);
        if old_lease != kv.lease && old_lease != 0 {
            self.leased.remove(&(old_lease, kv.key.clone()));
        }
        if old_lease != kv.lease && kv.lease != 0 {
            self.leased.insert((kv.lease, kv.key.clone()), ());
        }

        if let Some((change, old)) = old {
            self.live_bytes -= old.size();
            self.old_bytes += old.size();
            if is_checkpoint(kv) {
                self.checkpoints.insert((kv.key.clone(), position), (change, old));
            }
        }
        replaced
    }
}

impl History {
    pub(super) fn len(&self) -> usize {
        self.records.len()
    }

    pub(super) fn index(&self) -> &Index {
        &self.index
    }

    /// Returns whether the indexes and the links are those that follow from the records.
    pub(super) fn is_consistent(&self) -> bool {
        let mut index = Index::default();
        let link = |change: &Change| change.replaced.filter(|position| self.records.contains_key(position));
        self.records.iter().all(|(position, change)| index.add(*position, &change.kv) == link(change))
            && index == self.index
    }

    /// Derives the indexes and the links of the loaded records.
    pub(super) fn reindex(&mut self) {
        let links = self
            .records
            .iter()
            .filter_map(|(position, change)| Some((*position, self.index.add(*position, &change.kv)?)));
        for (position, replaced) in links.collect::<Vec<_>>() {
            self.records.loading()[&position].replaced = Some(replaced);
        }
    }

    pub(super) fn last(&self) -> Position {
        self.records.get_max().map_or((0, 0), |(position, _)| *position)
    }

    pub(super) fn records_from(&self, position: Position) -> impl Iterator<Item = (&Position, &Arc<KeyValue>)> {
        self.records.range(position..).map(|(position, change)| (position, &change.kv))
    }

    /// Returns the version that the change at this position replaced.
    pub(super) fn replaced_by(&self, key: &Bytes, position: Position) -> Option<&Arc<KeyValue>> {
        let replaced = self.records.get(&position).filter(|change| change.kv.key == *key)?.replaced?;
        self.records.get(&replaced).map(|change| &change.kv)
    }

    /// Follows the links from a version to the last one before `end`. Returns `None` if the key was created later.
    fn rewind<'a>(&'a self, (number, kv): &'a Version, end: Position) -> Option<&'a Arc<KeyValue>> {
        let mut position = (kv.mod_revision, *number);
        if position < end {
            return Some(kv);
        }
        while position >= end {
            position = self.records.get(&position)?.replaced?;
        }
        self.records.get(&position).map(|change| &change.kv)
    }

    /// Returns the keys of a range at a position, in ascending order.
    pub(super) fn scan<'a>(
        &'a self,
        keys: &'a KeyRange,
        position: Position,
    ) -> impl Iterator<Item = &'a Arc<KeyValue>> {
        // Most reads and conditions are of one current key, which needs no cursor.
        let is_current_key = keys.end.is_empty() && (position == END || position > self.last());
        let mut current = if is_current_key { self.index.live.get(&keys.key).map(|(_, kv)| kv) } else { None };
        let mut merged = (!is_current_key).then(|| self.merge(keys, position));
        std::iter::from_fn(move || current.take().or_else(|| merged.as_mut()?.next()))
    }

    fn merge<'a>(&'a self, keys: &'a KeyRange, position: Position) -> impl Iterator<Item = &'a Arc<KeyValue>> {
        let Index { live, checkpoints, .. } = &self.index;
        let next_checkpoint = move |key: &Bytes, position: Position| checkpoints.get_next(&(key.clone(), position));
        let next_old_key = move |key: &Bytes, position: Position| {
            next_checkpoint(key, position).map(|((key, _), _)| key).filter(|key| keys.contains(key))
        };

        let mut live = live.range(keys.key.clone()..).take_while(move |(key, _)| keys.contains(key)).peekable();
        let mut old_key = if position > self.last() { None } else { next_old_key(&keys.key, (0, 0)) };

        // Merges two sorted sequences: the live keys, and the keys that have a checkpoint.
        std::iter::from_fn(move || {
            loop {
                let current = live.next_if(|(key, _)| old_key.is_none_or(|old| *key <= old));
                let key = current.map(|(key, _)| key).or(old_key)?;
                let mut version = current.map(|(_, version)| version);
                if old_key == Some(key) {
                    let old = next_checkpoint(key, position).filter(|((version_key, _), _)| version_key == key);
                    version = old.map(|(_, version)| version).or(version);
                    old_key = next_old_key(key, END);
                }
                if let Some(kv) = version.and_then(|version| self.rewind(version, position)) {
                    return Some(kv);
                }
            }
        })
    }

    /// Adds the next change of its revision.
    pub(super) fn push(&mut self, kv: KeyValue) {
        let (revision, mut last) = (kv.mod_revision, self.last());
        // Only an import adds revisions out of order.
        if last.0 > revision {
            last = self.records.get_prev(&(revision, u32::MAX)).map_or((0, 0), |(position, _)| *position);
        }
        let (position, kv) = ((revision, if last.0 == revision { last.1 + 1 } else { 0 }), Arc::new(kv));
        let replaced = self.index.add(position, &kv);
        self.records.insert(position, Change { kv, replaced });
    }

    pub(super) fn delete(&mut self, keys: Vec<Bytes>, revision: i64) {
        for key in keys {
            self.push(KeyValue { key, mod_revision: revision, ..KeyValue::default() });
        }
    }

    /// Sweeps the first record from a position on, if it is before the revision `end`, and returns its position. That
    /// frees what only earlier reads need: the version that it replaced, and the record itself if it is a tombstone.
    pub(super) fn sweep(&mut self, from: Position, end: i64) -> Option<Position> {
        let (&position, change) = self.records.get_next(&from).filter(|(position, _)| position.0 < end)?;
        let Change { kv, replaced } = change.clone();
        if let Some(old) = replaced.and_then(|replaced| self.records.remove(&replaced)) {
            self.index.old_bytes -= old.kv.size();
        }
        if is_checkpoint(&kv) {
            self.index.checkpoints.remove(&(kv.key.clone(), position));
        }
        if kv.is_deleted() {
            self.records.remove(&position);
            self.index.old_bytes -= kv.size();
        }
        Some(position)
    }

    pub(super) fn clear(&mut self) {
        self.records.remove_where(|_, _| true);
        self.index = Index::default();
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(crate::seeded::config())]

        #[test]
        fn every_kept_revision_reads_as_a_copy_of_the_keys(steps in prop::collection::vec((1..4_u8, 0..12_u8), 0..50)) {
            let (mut history, mut swept) = (History::default(), (0, 0));
            // The keys before each revision.
            let mut copies = vec![BTreeMap::<Bytes, KeyValue>::new()];
            for (revision, (key, action)) in (0..).zip(steps) {
                let (key, mut keys) = (Bytes::from(vec![key]), copies[revision as usize].clone());
                let old = keys.get(&key).cloned();
                match action {
                    0 => history.delete(keys.remove(&key).map(|old| old.key).into_iter().collect(), revision),
                    1..4 => swept = history.sweep(swept, revision).map_or(swept, |position| (position.0 + 1, 0)),
                    4 => {
                        for (position, change) in std::mem::take(&mut history).records.iter() {
                            history.records.insert(*position, Change::from_record(change.clone().to_record()).unwrap());
                        }
                        history.reindex();
                    }
                    _ => {
                        let (version, lease) = (old.as_ref().map_or(1, |old| old.version + 1), i64::from(action % 3));
                        let kv = KeyValue { key: key.clone(), mod_revision: revision, version, lease, ..KeyValue::default() };
                        history.push(kv.clone());
                        prop_assert_eq!(history.replaced_by(&key, (revision, 0)).map(Arc::as_ref), old.as_ref());
                        keys.insert(key, kv);
                    }
                }
                copies.push(keys);

                prop_assert!(history.is_consistent());
                for (at, keys) in (0..).zip(&copies).skip(swept.0 as usize) {
                    prop_assert!(history.scan(&KeyRange::prefix(""), (at, 0)).map(Arc::as_ref).eq(keys.values()));
                    let one = KeyRange::one(vec![1]);
                    prop_assert!(history.scan(&one, (at, 0)).map(Arc::as_ref).eq(keys.get(&one.key)));
                }
            }
        }
    }
}
