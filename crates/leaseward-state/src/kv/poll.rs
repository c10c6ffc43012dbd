//! The polls with which the library reads and watches keys.
//!
//! Invariant: a response has at most [`RESPONSE_BYTES`] and one more key, however large the range or the revision is.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::KvStore;
use super::error::KvError;
use super::spec::{Bytes, KeyRange, KeyValue};
use super::txn::check_key;
use crate::audit::Principal;
use crate::limits::keys::CHANGES_SCANNED_MAX;
use crate::poll::{Poll, Respond, Topic};
use crate::state::State;

const RESPONSE_BYTES: u64 = 256 << 10;

/// Changes of other keys after which a waiting poll responds. Each wake-up visits them all again.
const UNRELATED_MAX: usize = 64;

/// Reads the first page of a range.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeysPoll {
    /// The range.
    pub keys: KeyRange,
    /// The store's revision to read, or 0 for the current one.
    pub revision: i64,
}

/// The first keys of a range.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyPage {
    /// The revision that was read.
    pub revision: i64,
    /// The keys, in ascending order.
    pub kvs: Vec<Arc<KeyValue>>,
    /// The first key that did not fit.
    pub next: Option<Bytes>,
}

impl Poll for KeysPoll {
    fn permits(&self, state: &State, principal: &Principal) -> bool {
        state.key_access_of(principal).may_read(&self.keys)
    }

    fn is_unprivileged(&self) -> bool {
        false
    }

    fn is_secret(&self) -> bool {
        true
    }

    fn is_linearizable(&self) -> bool {
        true
    }
}

impl Respond for KeysPoll {
    type Response = Result<KeyPage, KvError>;

    fn respond(&self, state: &State) -> Self::Response {
        check_key(&self.keys.key)?;
        let revision = if self.revision > 0 { self.revision } else { state.kv().revision() };
        let (mut kvs, mut bytes) = (Vec::new(), 0);
        for kv in state.kv().scan(&self.keys, self.revision)? {
            if bytes >= RESPONSE_BYTES {
                return Ok(KeyPage { revision, kvs, next: Some(kv.key.clone()) });
            }
            bytes += kv.size();
            kvs.push(Arc::clone(kv));
        }
        Ok(KeyPage { revision, kvs, next: None })
    }
}

/// The next change to deliver: its revision, and its number within that revision.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyCursor(i64, u32);

impl KeyCursor {
    /// Returns the cursor that follows a revision.
    #[must_use]
    pub fn after(revision: i64) -> Self {
        Self(revision.saturating_add(1), 0)
    }

    fn records(self, store: &KvStore) -> Result<impl Iterator<Item = (Self, &Arc<KeyValue>)>, KvError> {
        store.check_ready()?;
        let Self(revision, index) = self;
        let position = (revision, index);
        // A cursor trails the changes of other keys. It survives their compaction while the records are not freed, but
        // not the jump of a restore.
        if position < store.head.swept || revision < store.compacted() - CHANGES_SCANNED_MAX as i64 {
            return Err(KvError::Compacted(store.compacted()));
        }
        Ok(store.history.records_from(position).map(|(&(revision, index), kv)| (Self(revision, index), kv)))
    }
}

/// Waits for changes in a range.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyChangesPoll {
    /// The range.
    pub keys: KeyRange,
    /// Where to continue.
    pub from: KeyCursor,
}

impl Poll for KeyChangesPoll {
    fn permits(&self, state: &State, principal: &Principal) -> bool {
        state.key_access_of(principal).may_read(&self.keys)
    }

    fn is_unprivileged(&self) -> bool {
        false
    }

    fn is_secret(&self) -> bool {
        true
    }

    /// A partitioned node must fail the poll, so that the watcher moves to another.
    fn is_linearizable(&self) -> bool {
        true
    }

    fn topics(&self) -> Vec<Topic> {
        vec![Topic::Keys]
    }

    fn has_update(&self, state: &State) -> bool {
        let Ok(records) = self.from.records(state.kv()) else { return true };
        records.enumerate().any(|(scanned, (_, kv))| scanned >= UNRELATED_MAX || self.keys.contains(&kv.key))
    }
}

impl Respond for KeyChangesPoll {
    /// The new versions and tombstones, and the cursor for the next poll.
    type Response = Result<(Vec<Arc<KeyValue>>, KeyCursor), KvError>;

    fn respond(&self, state: &State) -> Self::Response {
        let (mut changes, mut bytes) = (Vec::new(), 0);
        for (scanned, (position, kv)) in self.from.records(state.kv())?.enumerate() {
            if bytes >= RESPONSE_BYTES || scanned >= CHANGES_SCANNED_MAX {
                return Ok((changes, position));
            }
            if self.keys.contains(&kv.key) {
                bytes += kv.size();
                changes.push(Arc::clone(kv));
            }
        }
        let revision = state.kv().revision();
        Ok((changes, if self.from.0 > revision { self.from } else { KeyCursor::after(revision) }))
    }
}
