//! The versions of all keys: one stored record for each change, and the indexes that follow from the records.
//!
//! Invariants:
//! - A record never changes. It is in `live`, in `replaced`, or a tombstone.
//! - A key changes at most once in a revision.
//! - A read of the current keys visits no old version.

use std::sync::Arc;

use imbl::OrdMap;

use super::spec::{Bytes, KeyRange, KeyValue};
use crate::doc::Document;
use crate::feature::KEYS;
use crate::record::stored::{DocRow, stored};
use crate::table::Table;

/// A revision, and the number of a change within it. A read *at* a position sees the changes before it.
pub(super) type Position = (i64, u32);

/// Follows every change.
pub(super) const END: Position = (i64::MAX, u32::MAX);

/// A record, with the number of its change within the revision.
type Version = (u32, Arc<KeyValue>);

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
    records: Table<Position, Arc<KeyValue>>,
    index: Index,
}

stored!(History: records; index);

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Index {
    pub(super) live: OrdMap<Bytes, Version>,
    /// The old versions, by the position of the put or the tombstone that replaced them.
    replaced: OrdMap<(Bytes, Position), Version>,
    /// The live keys that have a lease.
    pub(super) leased: OrdMap<(i64, Bytes), ()>,
    pub(super) live_bytes: u64,
    /// Of old versions and tombstones.
    pub(super) old_bytes: u64,
}

impl Index {
    fn add(&mut self, at: Position, kv: &Arc<KeyValue>) {
        let old = if kv.is_deleted() {
            self.old_bytes += kv.size();
            self.live.remove(&kv.key)
        } else {
            self.live_bytes += kv.size();
            self.live.insert(kv.key.clone(), (at.1, Arc::clone(kv)))
        };
        if let Some((change, old)) = old {
            self.live_bytes -= old.size();
            self.old_bytes += old.size();
            if old.lease != 0 {
                self.leased.remove(&(old.lease, kv.key.clone()));
            }
            self.replaced.insert((kv.key.clone(), at), (change, old));
        }
        if kv.lease != 0 {
            self.leased.insert((kv.lease, kv.key.clone()), ());
        }
    }
}

impl History {
    pub(super) fn index(&self) -> &Index {
        &self.index
    }

    pub(super) fn derive_index(&self) -> Index {
        let mut index = Index::default();
        self.records.iter().for_each(|(at, kv)| index.add(*at, kv));
        index
    }

    pub(super) fn reindex(&mut self) {
        self.index = self.derive_index();
    }

    pub(super) fn last(&self) -> Position {
        self.records.get_max().map_or((0, 0), |(at, _)| *at)
    }

    pub(super) fn records_from(&self, at: Position) -> impl Iterator<Item = (&Position, &Arc<KeyValue>)> {
        self.records.range(at..)
    }

    /// Returns the version that the change at this position replaced.
    pub(super) fn replaced_by(&self, key: &Bytes, at: Position) -> Option<&Arc<KeyValue>> {
        self.index.replaced.get(&(key.clone(), at)).map(|(_, kv)| kv)
    }

    /// Returns the keys of a range at a position, in ascending order.
    pub(super) fn scan<'a>(&'a self, keys: &'a KeyRange, at: Position) -> impl Iterator<Item = &'a Arc<KeyValue>> {
        let Index { live, replaced, .. } = &self.index;
        let next_replaced = move |key: &Bytes, at: Position| replaced.get_next(&(key.clone(), at));
        let next_old_key = move |key: &Bytes, at: Position| {
            next_replaced(key, at).map(|((key, _), _)| key).filter(|key| keys.contains(key))
        };
        let mut live = live.range(keys.key.clone()..).take_while(move |(key, _)| keys.contains(key)).peekable();
        let mut old_key = if at > self.last() { None } else { next_old_key(&keys.key, (0, 0)) };
        std::iter::from_fn(move || {
            loop {
                let current = live.next_if(|(key, _)| old_key.is_none_or(|old| *key <= old));
                let key = current.map(|(key, _)| key).or(old_key)?;
                let mut version = current.map(|(_, version)| version);
                if old_key == Some(key) {
                    let old = next_replaced(key, at).filter(|((of, _), _)| of == key);
                    version = old.map(|(_, version)| version).or(version);
                    old_key = next_old_key(key, END);
                }
                if let Some((change, kv)) = version
                    && (kv.mod_revision, *change) < at
                {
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
            last = self.records.get_prev(&(revision, u32::MAX)).map_or((0, 0), |(at, _)| *at);
        }
        let (at, kv) = ((revision, if last.0 == revision { last.1 + 1 } else { 0 }), Arc::new(kv));
        self.index.add(at, &kv);
        self.records.insert(at, kv);
    }

    pub(super) fn delete(&mut self, keys: Vec<Bytes>, revision: i64) {
        for key in keys {
            self.push(KeyValue { key, mod_revision: revision, ..KeyValue::default() });
        }
    }

    /// Frees what only reads up to this record need: the version that it replaced, and the record if it is a tombstone.
    pub(super) fn sweep(&mut self, at: Position, kv: &KeyValue) {
        if kv.version != 1
            && let Some((change, old)) = self.index.replaced.remove(&(kv.key.clone(), at))
        {
            self.records.remove(&(old.mod_revision, change));
            self.index.old_bytes -= old.size();
        }
        if kv.is_deleted() {
            self.records.remove(&at);
            self.index.old_bytes -= kv.size();
        }
    }

    pub(super) fn clear(&mut self) {
        self.records.remove_where(|_, _| true);
        self.index = Index::default();
    }
}
