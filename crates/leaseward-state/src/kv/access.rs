//! Decides which keys an access token reaches.
//!
//! Invariants:
//! - Operators reach every key, and `keys:PREFIX` those under the prefix. Other roles reach none: values may be secrets.
//! - A request is judged by its whole ranges and all its branches, so a refusal reveals no key.
//! - A lease decides when its keys are deleted, so using it needs access to all of them.

use super::KvStore;
use super::command::KvCommand;
use super::spec::{Bytes, KeyRange};
use super::txn::{Delete, Op, Range, Txn};
use crate::access::Permission;
use crate::audit::Principal;
use crate::command::Command;
use crate::command::named::NamedCommand;
use crate::name::TokenName;
use crate::state::State;

/// The keys that one caller reaches.
#[derive(Debug, Clone, Copy)]
pub struct KeyAccess<'a> {
    store: &'a KvStore,
    is_operator: bool,
    prefixes: &'a [String],
}

impl State {
    /// Returns the keys that a token reaches. The caller checks its secret and its expiry.
    #[doc(hidden)]
    #[must_use]
    pub fn key_access(&self, token: &TokenName) -> KeyAccess<'_> {
        let is_operator = self.access().tokens.get(token).is_some_and(|token| token.may(&Permission::Operate));
        KeyAccess { store: &self.kv, is_operator, prefixes: self.key_prefixes(token) }
    }

    /// Returns the keys that a principal reaches with its token. Without a token, there are none.
    #[doc(hidden)]
    #[must_use]
    pub fn key_access_of(&self, who: &Principal) -> KeyAccess<'_> {
        let none = KeyAccess { store: &self.kv, is_operator: false, prefixes: &[] };
        who.token().map_or(none, |token| self.key_access(token))
    }
}

impl KeyAccess<'_> {
    /// Returns whether the caller reaches some key.
    #[must_use]
    pub fn any(&self) -> bool {
        self.is_operator || !self.prefixes.is_empty()
    }

    /// Returns whether the caller may read and write the whole range.
    #[must_use]
    pub fn covers(&self, keys: &KeyRange) -> bool {
        self.is_operator || self.prefixes.iter().any(|prefix| keys.is_under(prefix.as_bytes()))
    }

    /// Returns whether the caller may renew, inspect, revoke or add to a lease.
    #[must_use]
    pub fn covers_lease(&self, id: i64) -> bool {
        // One lookup for each prefix, however many keys the lease has.
        let (leased, mut from) = (&self.store.history.index().leased, Bytes::default());
        while !self.is_operator
            && let Some(((_, key), ())) = leased.get_next(&(id, from.clone())).filter(|((lease, _), ())| *lease == id)
        {
            let Some(prefix) = self.prefixes.iter().find(|prefix| key.starts_with(prefix.as_bytes())) else {
                return false;
            };
            from = KeyRange::prefix(prefix.as_str()).end;
            if from <= *key {
                break;
            }
        }
        self.any()
    }

    /// Returns whether the caller may run a transaction.
    #[must_use]
    pub fn permits(&self, txn: &Txn) -> bool {
        self.any()
            && txn.compare.iter().all(|compare| self.covers(&compare.keys))
            && txn.ops().all(|op| match op {
                Op::Range(Range { keys, .. }) | Op::Delete(Delete { keys, .. }) => self.covers(keys),
                Op::Put(put) => self.covers(&KeyRange::one(put.key.clone())) && self.covers_lease(put.lease),
                Op::Txn(nested) => self.permits(nested),
            })
    }

    /// Returns whether the caller may propose a command, or `None` if it is not one for the store's clients.
    #[must_use]
    pub fn judge(&self, command: &Command) -> Option<bool> {
        let Command::Named(named) = command else { return None };
        let Ok(NamedCommand::Kv(command)) = named.get() else { return None };
        match command {
            KvCommand::Txn(txn) | KvCommand::AuditedTxn(txn) => Some(self.permits(txn)),
            KvCommand::Grant { .. } => Some(self.any()),
            KvCommand::Revoke { id } => Some(self.covers_lease(*id)),
            KvCommand::Compact { .. } => Some(self.covers(&KeyRange::prefix(""))),
            _ => None,
        }
    }
}
