//! Describes writes of keys for the audit log.
//!
//! Invariant: a record names keys, and never holds a value.

use super::command::KvCommand;
use super::reply::TxnOutcome;
use super::spec::KeyRange;
use super::txn::Op;
use crate::audit::Action;
use crate::command::{Command, Reply};

/// A longer key is cut, so that a client cannot make the records large.
const KEY_BYTES_MAX: usize = 256;

/// Returns what an applied command did to keys, if it is audited and has changed any.
pub(crate) fn key_actions(command: &Command, reply: &Reply) -> Vec<Action> {
    let Some(KvCommand::AuditedTxn(txn) | KvCommand::FencedTxn { txn, .. }) = KvCommand::of(command) else {
        return Vec::new();
    };
    match TxnOutcome::of(reply) {
        Ok(TxnOutcome { wrote: true, succeeded, .. }) => {
            if succeeded { &txn.success } else { &txn.failure }.iter().filter_map(action).collect()
        }
        _ => Vec::new(),
    }
}

/// The HTTP API writes one key, or deletes one key or one prefix.
fn action(op: &Op) -> Option<Action> {
    let (action, key): (_, &[u8]) = match op {
        Op::Put(put) => ("put_key", &put.key),
        Op::Delete(delete) if delete.keys.end.is_empty() => ("delete_key", &delete.keys.key),
        Op::Delete(delete) if delete.keys == KeyRange::prefix("") => ("delete_prefix", &[]),
        Op::Delete(delete) => ("delete_prefix", &delete.keys.key),
        Op::Range(_) | Op::Txn(_) => return None,
    };
    let key_text = String::from_utf8_lossy(&key[..key.len().min(KEY_BYTES_MAX)]);
    let more = if key.len() > KEY_BYTES_MAX { "…" } else { "" };
    Some(Action { action: action.to_owned(), object: format!("key/{key_text}{more}") })
}
