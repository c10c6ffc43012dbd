//! Converts the whole state to and from records.

use std::collections::{BTreeMap, BTreeSet};
use std::iter::once;
use std::sync::Arc;

use super::{CAPABILITIES, State};
use crate::kv::is_key_table;
use crate::record::stored::Stored;
use crate::record::{InconsistentState, Meta, Record, RecordKey};
use crate::token::Generation;

impl State {
    /// Returns a record, or `None` if its object does not exist.
    #[must_use]
    pub fn record(&self, key: &RecordKey) -> Option<Record> {
        let Self { revision, now, generation, feature_level, compacted, elapsed, .. } = *self;
        match key {
            RecordKey::Meta => {
                Some(Record::Meta(Meta { revision, now, generation, feature_level, compacted, elapsed }))
            }
            // State digests cover the policy even if it is not stored.
            RecordKey::Policy => Some(Record::Policy(Arc::new(self.policy().clone()))),
            // Every write looks these up for its digest, so they skip the search through all tables.
            RecordKey::Lease(_) => self.leases.record(key),
            RecordKey::Session(_) => self.sessions.record(key),
            RecordKey::Doc(table, _) if is_key_table(table) => self.kv.record(key),
            _ => Stored::record(self, key),
        }
    }

    /// Returns the keys of all records: the metadata first, then by kind and ascending names.
    pub fn keys(&self) -> impl Iterator<Item = RecordKey> + '_ {
        once(RecordKey::Meta).chain(self.keys_of_kinds(|_| true))
    }

    pub(crate) fn document_keys(&self) -> impl Iterator<Item = RecordKey> + '_ {
        self.keys_of_kinds(|key| matches!(key, RecordKey::Doc(..)))
    }

    fn keys_of_kinds(&self, is_wanted: fn(&RecordKey) -> bool) -> impl Iterator<Item = RecordKey> + '_ {
        let mut kinds = Vec::new();
        Stored::keys(self, &mut kinds);
        let kinds = kinds.into_iter().filter_map(|mut keys| Some((keys.next().filter(is_wanted)?, keys)));
        BTreeMap::from_iter(kinds).into_iter().flat_map(|(first, rest)| once(first).chain(rest))
    }

    /// Returns all records with their keys, in the order of [`State::keys`].
    pub fn records(&self) -> impl Iterator<Item = (RecordKey, Record)> + '_ {
        self.keys().map(|key| {
            let record = self.record(&key).expect("a key of this state has a record");
            (key, record)
        })
    }

    /// Builds a state from records in any order.
    ///
    /// # Errors
    /// [`InconsistentState`] if a record is unreadable or missing, or if the objects contradict each other.
    pub fn restore(records: impl IntoIterator<Item = (RecordKey, Record)>) -> Result<Self, InconsistentState> {
        Self::from_records(&mut records.into_iter())
    }

    fn from_records(records: &mut dyn Iterator<Item = (RecordKey, Record)>) -> Result<Self, InconsistentState> {
        let (mut state, mut meta, mut deferred) = (Self::empty(Generation(0)), None, Vec::new());
        let mut newest: Option<(u32, RecordKey)> = None;
        for (key, record) in records {
            if let Record::Doc(doc) = &record
                && newest.as_ref().is_none_or(|(level, _)| doc.level() > *level)
            {
                newest = Some((doc.level(), key.clone()));
            }
            match (key, record) {
                (RecordKey::Meta, Record::Meta(stored)) => meta = Some(stored),
                // Most of a large state, so they skip the search through all tables.
                (key @ RecordKey::Doc(..), record) if state.kv.load(&key, &record).is_some() => {}
                // A config version may precede its set.
                (key, record) => deferred.extend(state.load(&key, &record).is_none().then_some((key, record))),
            }
        }

        if let Some((key, _)) = deferred.iter().find(|(key, record)| state.load(key, record).is_none()) {
            let reason = "holds a record of another kind, of a later release, or of an object that does not exist";
            return Err(InconsistentState(format!("{key:?} {reason}")));
        }

        let Meta { revision, now, generation, feature_level, compacted, elapsed } =
            meta.ok_or_else(|| InconsistentState("the metadata record is missing".into()))?;
        let mut state = Self { revision, now, generation, feature_level, compacted, elapsed, ..state };
        for capability in CAPABILITIES {
            (capability.loaded)(&mut state);
        }

        state.check_invariants_with(newest).map_err(InconsistentState)?;
        Ok(state)
    }

    /// Returns the keys of the records that changed since the last call.
    pub fn take_touched(&mut self) -> BTreeSet<RecordKey> {
        let ChangedKeys { mut objects, queued } = ChangedKeys::take(self);
        objects.extend(queued);
        objects
    }
}

/// Estimates the number of records in constant time, from the tables that can be large.
#[must_use]
pub fn estimated_records(state: &State) -> usize {
    state.answers_kept() + state.sessions.len() + state.leases.len() + state.kv.versions()
}

/// The keys of changed records.
#[derive(Debug, Clone, Default)]
pub struct ChangedKeys {
    /// Those of everything but replies and events.
    pub objects: BTreeSet<RecordKey>,
    /// Those of replies and events, which may repeat. They are the majority, and only the state store needs them.
    pub queued: Vec<RecordKey>,
}

impl ChangedKeys {
    /// As [`State::take_touched`], without sorting most of the keys.
    pub fn take(state: &mut State) -> Self {
        let mut touched = std::mem::take(&mut state.touched);
        state.flush(&mut touched.objects);
        touched
    }
}
