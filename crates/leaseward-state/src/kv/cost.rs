//! Recognizes the small commands that may visit many keys, so that a node can apply them away from its network threads.

use super::KvStore;
use super::command::KvCommand;
use super::txn::{Op, Txn};
use crate::command::Command;
use crate::command::named::NamedCommand;

/// Deleting this many keys or leases takes about 10 ms.
const FAST_ITEMS_MAX: u64 = 1_024;

impl KvStore {
    /// Returns whether applying a command may take time in proportion to a large store.
    #[must_use]
    pub fn may_take_long(&self, command: &Command) -> bool {
        let usage = self.usage();
        usage.keys + usage.leases > FAST_ITEMS_MAX && visits_many(command)
    }
}

fn visits_many(command: &Command) -> bool {
    match command {
        Command::As { command, .. } | Command::Authorized { command, .. } | Command::FromHost { command, .. } => {
            visits_many(command)
        }
        Command::CloseSessions { .. } => true,
        Command::Named(named) => match named.get() {
            Ok(NamedCommand::Kv(
                KvCommand::Txn(txn) | KvCommand::AuditedTxn(txn) | KvCommand::FencedTxn { txn, .. },
            )) => has_interval(txn),
            Ok(NamedCommand::Kv(other)) => !matches!(other, KvCommand::Grant { .. }),
            _ => false,
        },
        _ => false,
    }
}

/// `apply` does not run the ranges.
fn has_interval(txn: &Txn) -> bool {
    txn.compare.iter().any(|compare| !compare.keys.end.is_empty())
        || txn.ops().any(|op| match op {
            Op::Delete(delete) => !delete.keys.end.is_empty(),
            Op::Txn(nested) => has_interval(nested),
            Op::Range(_) | Op::Put(_) => false,
        })
}
