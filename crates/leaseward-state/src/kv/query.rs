//! Reads of the key-value store: ranges, the results of transactions, changes and leases.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::error::KvError;
use super::history::{END, Position};
use super::reply::TxnOutcome;
use super::spec::{Bytes, KeyRange, KeyValue};
use super::txn::{Op, Range, SortBy, Txn, check_key};
use super::{KeyLease, KvStore};
use crate::limits::keys::{CHANGES_SCANNED_MAX, COMPARED_KEYS_MAX, QUOTA_BYTES, RESULT_KEYS_MAX};
use crate::name::TokenName;
use crate::refusal::Refusal;
use crate::rules::SafetyRule;
use crate::state::State;
use crate::token::SessionId;

/// The keys that a range read.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RangeResult {
    /// The store's revision, also after a read of the past.
    pub revision: i64,
    /// The keys.
    pub kvs: Vec<Arc<KeyValue>>,
    /// The number of keys in the range, before the filters and the limit.
    pub count: i64,
    /// Whether the limit left keys out.
    pub more: bool,
}

/// The full result of a transaction.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TxnResult {
    /// The store's revision afterwards.
    pub revision: i64,
    /// Whether its conditions held.
    pub succeeded: bool,
    /// One for each operation of the branch that ran.
    pub results: Vec<OpResult>,
}

/// The result of one operation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum OpResult {
    /// Of a range.
    Range(RangeResult),
    /// Of a put.
    Put {
        /// The revision of the transaction.
        revision: i64,
        /// The replaced version, if it was requested.
        previous: Option<Arc<KeyValue>>,
    },
    /// Of a delete.
    Delete {
        /// The store's revision, with the writes so far.
        revision: i64,
        /// The number of deleted keys.
        deleted: i64,
        /// The deleted versions, if they were requested.
        previous: Vec<Arc<KeyValue>>,
    },
    /// Of a nested transaction.
    Txn(TxnResult),
}

/// A change of one key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyEvent {
    /// The new version, or a tombstone.
    pub kv: Arc<KeyValue>,
    /// The replaced version, if it was requested and is not compacted.
    pub previous: Option<Arc<KeyValue>>,
}

/// The changes of some whole revisions.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Changes {
    /// In the order in which they were made.
    pub events: Vec<KeyEvent>,
    /// The revision from which to continue.
    pub next: i64,
}

/// The size of the store.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KvUsage {
    /// Current keys.
    pub keys: u64,
    /// Leases.
    pub leases: u64,
    /// Bytes of the current keys, with their overhead.
    pub bytes: u64,
    /// Bytes of the old versions and tombstones that are not freed yet.
    pub history_bytes: u64,
    /// The limit on `bytes`.
    pub quota: u64,
}

impl State {
    /// Returns the key-value store.
    #[must_use]
    pub fn kv(&self) -> &KvStore {
        &self.kv
    }
}

impl KvStore {
    /// Returns the store's own revision, from 1.
    #[must_use]
    pub fn revision(&self) -> i64 {
        self.head.changes + 1
    }

    /// Returns the oldest revision that can be read and watched; 0 before the first compaction.
    #[must_use]
    pub fn compacted(&self) -> i64 {
        self.head.compacted.unwrap_or(0)
    }

    /// Returns the size of the store, in constant time.
    #[must_use]
    pub fn usage(&self) -> KvUsage {
        let index = self.history.index();
        KvUsage {
            keys: index.live.len() as u64,
            leases: self.leases.len() as u64,
            bytes: index.live_bytes,
            history_bytes: index.old_bytes,
            quota: self.head.quota.unwrap_or(QUOTA_BYTES),
        }
    }

    /// Checks that the store is open to clients.
    ///
    /// # Errors
    /// [`KvError::Importing`].
    pub fn check_ready(&self) -> Result<(), KvError> {
        if self.head.import.is_some() { Err(KvError::Importing) } else { Ok(()) }
    }

    /// Returns the current version of a key, also during an import.
    #[must_use]
    pub fn get(&self, key: &[u8]) -> Option<&Arc<KeyValue>> {
        self.history.index().live.get(key).map(|(_, kv)| kv)
    }

    /// Returns the keys of a range in ascending order, as of `revision` if that is positive.
    ///
    /// # Errors
    /// [`KvError`] if the revision is not in the history, or during an import.
    pub fn scan<'a>(
        &'a self,
        keys: &'a KeyRange,
        revision: i64,
    ) -> Result<impl Iterator<Item = &'a Arc<KeyValue>>, KvError> {
        self.check_ready()?;
        self.check_revision(revision)?;
        Ok(self.history.scan(keys, after(revision).unwrap_or(END)))
    }

    /// Reads a range.
    ///
    /// # Errors
    /// As [`KvStore::scan`], or [`KvError::EmptyKey`].
    pub fn range(&self, range: &Range) -> Result<RangeResult, KvError> {
        check_key(&range.keys.key)?;
        Ok(select(range, self.scan(&range.keys, range.revision)?, self.revision()))
    }

    /// Runs a read-only transaction.
    ///
    /// # Errors
    /// As [`Txn::check`] and [`KvStore::scan`].
    pub fn read(&self, txn: &Txn) -> Result<TxnResult, KvError> {
        txn.check()?;
        self.check_ready()?;
        if !txn.is_read_only() {
            return Err(Refusal::Invalid("a transaction that writes must be proposed".into()).into());
        }
        let mut ops = Vec::new();
        let succeeded = self.choose_ops(txn, &mut ops, &mut 0)?;
        self.check_ranges(&ops)?;
        self.result_of(txn, TxnOutcome { revision: self.revision(), succeeded, wrote: false })
    }

    /// Derives the full result of a committed transaction. Puts without `prev_kv` need no history, and never fail.
    ///
    /// # Errors
    /// [`KvError::ResultUnavailable`] or [`KvError::ResponseTooLarge`].
    pub fn result_of(&self, txn: &Txn, outcome: TxnOutcome) -> Result<TxnResult, KvError> {
        let at = (outcome.revision + i64::from(!outcome.wrote), 0);
        Replay { store: self, is_applied: self.revision() >= outcome.revision, at, keys: 0 }.txn(txn, outcome.succeeded)
    }

    /// Returns the changes of all keys, from a revision on.
    ///
    /// # Errors
    /// [`KvError::Compacted`] or [`KvError::Importing`].
    pub fn history(&self, from: i64) -> Result<impl Iterator<Item = &Arc<KeyValue>>, KvError> {
        Ok(self.history.records_from(self.start_of(from)?).map(|(_, kv)| kv))
    }

    /// Returns the changes in a range, from a revision on. It stops after the revision in which they reach `max_bytes`,
    /// or after a bounded search.
    ///
    /// # Errors
    /// As [`KvStore::history`].
    pub fn changes(&self, keys: &KeyRange, from: i64, prev_kv: bool, max_bytes: usize) -> Result<Changes, KvError> {
        let previous_from = prev_kv.then(|| self.compacted() + 1);
        Ok(self.changes_from(keys, self.start_of(from)?, previous_from, max_bytes))
    }

    /// As [`KvStore::history`], for a watcher that was open before revision `from`. A node may apply revisions together
    /// with their compaction, so such a watcher reads compacted records until they are freed.
    ///
    /// # Errors
    /// As [`KvStore::history`].
    pub fn live_history(&self, from: i64) -> Result<impl Iterator<Item = &Arc<KeyValue>>, KvError> {
        Ok(self.history.records_from(self.live_start_of(from)?).map(|(_, kv)| kv))
    }

    /// As [`KvStore::changes`], within [`KvStore::live_history`].
    ///
    /// # Errors
    /// As [`KvStore::history`].
    pub fn live_changes(
        &self,
        keys: &KeyRange,
        from: i64,
        prev_kv: bool,
        max_bytes: usize,
    ) -> Result<Changes, KvError> {
        Ok(self.changes_from(keys, self.live_start_of(from)?, prev_kv.then_some(from), max_bytes))
    }

    fn live_start_of(&self, revision: i64) -> Result<Position, KvError> {
        self.check_ready()?;
        if (revision, 0) >= self.head.swept { Ok((revision, 0)) } else { self.start_of(revision) }
    }

    /// The events from revision `previous_from` on include the versions that they replaced.
    fn changes_from(&self, keys: &KeyRange, start: Position, previous_from: Option<i64>, max_bytes: usize) -> Changes {
        let (mut events, mut bytes) = (Vec::new(), 0);
        for (scanned, (position, kv)) in self.history.records_from(start).enumerate() {
            if position.1 == 0 && (bytes >= max_bytes.max(1) as u64 || scanned >= CHANGES_SCANNED_MAX) {
                return Changes { events, next: position.0 };
            }
            if keys.contains(&kv.key) {
                let has_previous = previous_from.is_some_and(|from| position.0 >= from);
                let previous = if has_previous { self.history.replaced_by(&kv.key, *position).cloned() } else { None };
                bytes += kv.size() + previous.as_deref().map_or(0, KeyValue::size);
                events.push(KeyEvent { kv: Arc::clone(kv), previous });
            }
        }
        Changes { events, next: start.0.max(self.revision() + 1) }
    }

    /// Returns a lease.
    #[must_use]
    pub fn lease(&self, id: i64) -> Option<&KeyLease> {
        self.leases.get(&id).map(Arc::as_ref)
    }

    /// Returns the IDs of the leases, in ascending order.
    pub fn leases(&self) -> impl Iterator<Item = i64> {
        self.leases.iter().map(|(id, _)| *id)
    }

    /// Returns the token that has granted the most leases, and their number. It visits every lease.
    #[must_use]
    pub fn most_leases(&self) -> Option<(&TokenName, usize)> {
        let mut counts = BTreeMap::<_, usize>::new();
        self.leases
            .iter()
            .filter_map(|(_, it)| it.owner.as_ref())
            .for_each(|owner| *counts.entry(owner).or_default() += 1);
        counts.into_iter().max_by_key(|(_, count)| *count)
    }

    /// Returns the sessions of the leases that tokens own.
    pub(crate) fn owned_sessions(&self) -> impl Iterator<Item = (&TokenName, crate::SessionId)> {
        self.leases.iter().filter_map(|(_, lease)| Some((lease.owner.as_ref()?, lease.session)))
    }

    /// Returns the keys of a lease, in ascending order.
    pub fn lease_keys(&self, id: i64) -> impl Iterator<Item = &Bytes> {
        let later = self.history.index().leased.range((id, Bytes::default())..);
        later.map_while(move |((lease, key), ())| (*lease == id).then_some(key))
    }

    /// Returns the ID of the lease that a session times.
    #[must_use]
    pub fn lease_of(&self, session: SessionId) -> Option<i64> {
        self.sessions.get(&session).copied()
    }

    /// Returns whether a session times a lease from before the last restore. No other session survives one.
    #[must_use]
    pub fn is_restored(&self, session: SessionId) -> bool {
        session.opened() < self.head.restored && self.lease_of(session).is_some()
    }

    /// Returns where a node serves the etcd API.
    #[must_use]
    pub fn client_url(&self, node: u64) -> Option<&str> {
        self.urls.get(&node).map(|found| found.url.as_str())
    }

    /// Adds the operations that the transaction would run now, without nesting. Returns whether its conditions hold.
    pub(super) fn choose_ops<'a>(
        &self,
        txn: &'a Txn,
        ops: &mut Vec<&'a Op>,
        compared: &mut usize,
    ) -> Result<bool, KvError> {
        let succeeded = self.holds(txn, END, compared)?;
        for op in txn.branch(succeeded) {
            if let Op::Txn(nested) = op {
                self.choose_ops(nested, ops, compared)?;
            } else {
                ops.push(op);
            }
        }
        Ok(succeeded)
    }

    pub(super) fn check_ranges(&self, ops: &[&Op]) -> Result<(), KvError> {
        ops.iter()
            .try_for_each(|op| if let Op::Range(range) = op { self.check_revision(range.revision) } else { Ok(()) })
    }

    pub(super) fn check_revision(&self, revision: i64) -> Result<(), KvError> {
        if revision > self.revision() {
            return Err(KvError::FutureRevision(self.revision()));
        }
        if (1..self.compacted()).contains(&revision) {
            return Err(KvError::Compacted(self.compacted()));
        }
        Ok(())
    }

    fn holds(&self, txn: &Txn, position: Position, compared: &mut usize) -> Result<bool, KvError> {
        for compare in &txn.compare {
            let mut matches = self.history.scan(&compare.keys, position).inspect(|_| *compared += 1);
            let holds = match matches.next() {
                None => compare.holds_for(&KeyValue::default()),
                Some(first) => compare.holds_for(first) && matches.all(|kv| compare.holds_for(kv)),
            };
            drop(matches);
            if *compared > COMPARED_KEYS_MAX {
                return Err(KvError::TooManyOps);
            }
            if !holds && !SafetyRule::KeyCompare.is_disabled() {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn start_of(&self, revision: i64) -> Result<Position, KvError> {
        self.check_ready()?;
        if revision < self.compacted() && !SafetyRule::KeyCompacted.is_disabled() {
            return Err(KvError::Compacted(self.compacted()));
        }
        Ok((revision.max(self.compacted()), 0))
    }
}

/// Returns the position of a read as of `revision`, if that names one.
fn after(revision: i64) -> Option<Position> {
    (revision > 0).then_some((revision.saturating_add(1), 0))
}

/// Counts, filters, sorts and limits the keys of a range.
fn select<'a>(range: &Range, matches: impl Iterator<Item = &'a Arc<KeyValue>>, revision: i64) -> RangeResult {
    let limit = usize::try_from(range.limit).ok().filter(|limit| *limit > 0).unwrap_or(usize::MAX);
    let is_sorted = range.sort == SortBy::Key && !range.descending;
    let is_within = |revision: i64, min: i64, max: i64| revision >= min && (max == 0 || revision <= max);

    // `count` ignores the revision filters and the limit. In key order, one key beyond the limit decides `more`.
    let (mut count, mut kvs) = (0, Vec::new());
    for kv in matches {
        count += 1;
        if !range.count_only
            && (!is_sorted || kvs.len() <= limit)
            && is_within(kv.mod_revision, range.min_mod_revision, range.max_mod_revision)
            && is_within(kv.create_revision, range.min_create_revision, range.max_create_revision)
        {
            kvs.push(kv);
        }
    }

    if !is_sorted {
        kvs.sort_by(|a, b| {
            let order = match range.sort {
                SortBy::Key => a.key.cmp(&b.key),
                SortBy::Version => a.version.cmp(&b.version),
                SortBy::Create => a.create_revision.cmp(&b.create_revision),
                SortBy::Mod => a.mod_revision.cmp(&b.mod_revision),
                SortBy::Value => a.value.cmp(&b.value),
            };
            if range.descending { order.reverse() } else { order }
        });
    }

    let to_result = |kv: &Arc<KeyValue>| match range.keys_only {
        true => Arc::new(KeyValue { key: kv.key.clone(), value: Bytes::default(), ..**kv }),
        false => Arc::clone(kv),
    };
    RangeResult { revision, count, more: kvs.len() > limit, kvs: kvs.into_iter().take(limit).map(to_result).collect() }
}

/// Follows a transaction through the history.
struct Replay<'a> {
    store: &'a KvStore,
    is_applied: bool,
    /// The position of the transaction's next change.
    at: Position,
    /// The number of keys that its ranges have returned.
    keys: usize,
}

impl Replay<'_> {
    fn txn(&mut self, txn: &Txn, succeeded: bool) -> Result<TxnResult, KvError> {
        let results = txn.branch(succeeded).iter().map(|op| self.op(op)).collect::<Result<_, _>>()?;
        Ok(TxnResult { revision: self.revision(), succeeded, results })
    }

    fn op(&mut self, op: &Op) -> Result<OpResult, KvError> {
        let store = self.store;
        match op {
            Op::Range(range) => {
                let position = self.check_retained(after(range.revision).unwrap_or(self.at))?;
                let result = select(range, store.history.scan(&range.keys, position), self.revision());
                self.keys += result.kvs.len();
                if self.keys > RESULT_KEYS_MAX { Err(KvError::ResponseTooLarge) } else { Ok(OpResult::Range(result)) }
            }
            Op::Put(put) => {
                let previous =
                    if put.prev_kv { store.history.replaced_by(&put.key, self.check_retained(self.at)?) } else { None };
                self.at.1 += 1;
                Ok(OpResult::Put { revision: self.revision(), previous: previous.cloned() })
            }
            Op::Delete(delete) => {
                let (mut deleted, mut previous) = (0_u32, Vec::new());
                for kv in store.history.scan(&delete.keys, self.check_retained(self.at)?) {
                    deleted += 1;
                    previous.extend(delete.prev_kv.then(|| Arc::clone(kv)));
                }
                self.at.1 += deleted;
                Ok(OpResult::Delete { revision: self.revision(), deleted: deleted.into(), previous })
            }
            Op::Txn(nested) => {
                let succeeded = store.holds(nested, self.check_retained((self.at.0, 0))?, &mut 0)?;
                self.txn(nested, succeeded).map(OpResult::Txn)
            }
        }
    }

    fn revision(&self) -> i64 {
        self.at.0 - i64::from(self.at.1 == 0)
    }

    fn check_retained(&self, position: Position) -> Result<Position, KvError> {
        let is_retained = self.is_applied && position >= self.store.head.swept && self.store.head.import.is_none();
        if is_retained { Ok(position) } else { Err(KvError::ResultUnavailable) }
    }
}
