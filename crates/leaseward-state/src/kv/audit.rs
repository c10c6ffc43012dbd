//! Records writes of keys in the audit log.
//!
//! Programs write keys too often for a record of each write. So their writes are *folded*: for each principal, action
//! and minute, the log names the first few keys once, and then says that there were more.
//!
//! Invariants:
//! - A record names keys, and never holds a value.
//! - Every write has a record with its principal and its action, in the same minute.
//! - The shortest prefix that a principal deletes in a minute is named.
//! - Folding depends only on the stored records, so a node that has restarted folds as the others do.

use imbl::OrdSet;

use super::spec::{Bytes, KeyRange};
use super::txn::Op;
use crate::audit::apply::record_audit;
use crate::audit::{Action, AuditRecord, Principal};
use crate::state::State;
use crate::token::{Revision, UnixMillis};

/// A longer key is cut, so that a client cannot make the records large.
const KEY_BYTES_MAX: usize = 256;

/// The keys that are named for each principal, action and minute.
pub(super) const NAMED_MAX: usize = 8;

/// The object that stands for all further keys. It sorts before every named one.
const FURTHER_KEYS: &str = "*";

const PUT_KEY: &str = "put_key";
const DELETE_KEY: &str = "delete_key";
const DELETE_PREFIX: &str = "delete_prefix";
const DELETE_RANGE: &str = "delete_range";

/// A minute, a principal and an action.
type Group = (u64, Principal, &'static str);

fn group(at: UnixMillis, principal: &Principal, action: &'static str) -> Group {
    (at.0 / 60_000, principal.clone(), action)
}

/// An index of the audit records that are about keys.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct KeyWrites {
    revisions: OrdSet<Revision>,
    objects: OrdSet<(Group, String, Revision)>,
}

impl KeyWrites {
    fn entries(record: &AuditRecord) -> impl Iterator<Item = (Group, String, Revision)> {
        record.actions.iter().filter_map(|done| {
            let action =
                [PUT_KEY, DELETE_KEY, DELETE_PREFIX, DELETE_RANGE].into_iter().find(|it| *it == done.action)?;
            Some((group(record.at, &record.principal, action), done.object.clone(), record.revision))
        })
    }

    pub(crate) fn add(&mut self, record: &AuditRecord) {
        for entry in Self::entries(record) {
            self.revisions.insert(record.revision);
            self.objects.insert(entry);
        }
    }

    pub(crate) fn remove(&mut self, record: &AuditRecord) {
        self.revisions.remove(&record.revision);
        Self::entries(record).for_each(|entry| _ = self.objects.remove(&entry));
    }

    /// Returns the oldest record, if there are more than `count`.
    pub(crate) fn oldest_beyond(&self, count: usize) -> Option<Revision> {
        self.revisions.get_min().copied().filter(|_| self.revisions.len() > count)
    }

    fn objects_of<'a>(&'a self, group: &'a Group) -> impl Iterator<Item = &'a str> {
        let later = self.objects.range((group.clone(), String::new(), Revision(0))..);
        later.map_while(move |(other, object, _)| (other == group).then_some(object.as_str()))
    }

    /// Returns the object to record for a write, unless the log covers it already.
    fn fold(&self, group: &Group, write: &Write) -> Option<String> {
        let is_prefix = write.action == DELETE_PREFIX;
        let mut recorded = self.objects_of(group).peekable();
        let is_full = recorded.next_if_eq(&FURTHER_KEYS).is_some();
        if is_full && !is_prefix {
            return None;
        }

        // The HTTP API's writes are not folded, so a group can be large.
        let (object, named) = (write.object(), Vec::from_iter(recorded.take(NAMED_MAX + KEY_BYTES_MAX)));
        if named.contains(&object.as_str()) {
            None
        } else if named.len() < NAMED_MAX || is_prefix && named.iter().all(|other| object.len() < other.len()) {
            Some(object)
        } else {
            (!is_full).then(|| FURTHER_KEYS.to_owned())
        }
    }
}

/// One change of a key or a range.
pub(super) struct Write {
    action: &'static str,
    keys: KeyRange,
}

impl Write {
    pub(super) fn of(op: &Op) -> Option<Self> {
        let (action, keys) = match op {
            Op::Put(put) => (PUT_KEY, KeyRange::one(put.key.clone())),
            Op::Delete(delete) if delete.keys.end.is_empty() => (DELETE_KEY, delete.keys.clone()),
            Op::Delete(delete) if delete.keys == KeyRange::prefix("") => (DELETE_PREFIX, KeyRange::one("")),
            Op::Delete(delete) if delete.keys == KeyRange::prefix(delete.keys.key.clone()) => {
                (DELETE_PREFIX, KeyRange::one(delete.keys.key.clone()))
            }
            Op::Delete(delete) => (DELETE_RANGE, delete.keys.clone()),
            Op::Range(_) | Op::Txn(_) => return None,
        };
        Some(Self { action, keys })
    }

    pub(super) fn deletion(key: &Bytes) -> Self {
        Self { action: DELETE_KEY, keys: KeyRange::one(key.clone()) }
    }

    fn object(&self) -> String {
        let text = |key: &[u8]| {
            let more = if key.len() > KEY_BYTES_MAX { "…" } else { "" };
            format!("{}{more}", String::from_utf8_lossy(&key[..key.len().min(KEY_BYTES_MAX)]))
        };
        match &*self.keys.end {
            [] => format!("key/{}", text(&self.keys.key)),
            [0] => format!("key/{}..", text(&self.keys.key)),
            end => format!("key/{}..{}", text(&self.keys.key), text(end)),
        }
    }
}

/// Records each of the writes.
pub(super) fn record_each(state: &mut State, principal: &Principal, writes: &[Write]) {
    let action = |write: &Write| Action { action: write.action.to_owned(), object: write.object() };
    record_audit(state, principal, writes.iter().map(action).collect());
}

/// Records those of the writes that the log does not cover yet.
pub(super) fn record_folded(state: &mut State, principal: &Principal, writes: &[Write]) {
    let mut actions = Vec::new();
    for write in writes {
        let group = group(state.now(), principal, write.action);
        let Some(object) = state.audit.key_writes.fold(&group, write) else { continue };
        // The next write of the transaction must see this one.
        let revision = state.revision();
        state.audit.key_writes.objects.insert((group, object.clone(), revision));
        actions.push(Action { action: write.action.to_owned(), object });
    }
    record_audit(state, principal, actions);
}
