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

use super::spec::{Bytes, KeyRange};
use super::txn::Op;
use crate::audit::apply::record_audit;
use crate::audit::{Action, DELETE_KEY, DELETE_PREFIX, DELETE_RANGE, Group, KeyWrites, PUT_KEY, Principal, group};
use crate::state::State;

/// A longer key is cut, so that a client cannot make the records large.
const KEY_BYTES_MAX: usize = 256;

/// The keys that are named for each principal, action and minute.
pub(super) const NAMED_MAX: usize = 8;

/// The object that stands for all further keys. It sorts before every named one.
const FURTHER_KEYS: &str = "*";

/// Returns the object to record for a write, unless the log covers it already.
fn fold(recorded: &KeyWrites, group: &Group, write: &Write) -> Option<String> {
    let is_prefix = write.action == DELETE_PREFIX;
    let mut recorded = recorded.objects_of(group).peekable();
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
        let Some(object) = fold(&state.audit.key_writes, &group, write) else { continue };
        // The next write of the transaction must see this one.
        let revision = state.revision();
        state.audit.key_writes.objects.insert((group, object.clone(), revision));
        actions.push(Action { action: write.action.to_owned(), object });
    }
    record_audit(state, principal, actions);
}
