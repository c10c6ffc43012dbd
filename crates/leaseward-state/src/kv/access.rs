//! Decides which keys and leases an access token reaches.
//!
//! Invariants:
//! - Operators reach every key. `keys:PREFIX` reads and writes those under the prefix, and `keys-read:PREFIX` reads
//!   them. Other roles reach none: values may be secrets.
//! - A request is judged by its whole ranges and all its branches, so a refusal reveals no key.
//! - The token that granted a lease can always use it. A lease decides when its keys are deleted, so another token must
//!   be able to write all of them, and must share a prefix with the owner.

use super::command::KvCommand;
use super::spec::{Bytes, KeyRange};
use super::txn::{Op, Txn};
use crate::access::Permission;
use crate::audit::Principal;
use crate::command::Command;
use crate::name::TokenName;
use crate::state::State;

/// The keys that one caller reaches.
#[derive(Debug, Clone, Copy)]
pub struct KeyAccess<'a> {
    state: &'a State,
    token: Option<&'a TokenName>,
    is_operator: bool,
    writable: &'a [String],
    read_only: &'a [String],
}

/// The owner of a lease, as one caller sees it.
#[derive(PartialEq, Eq)]
enum Ownership {
    Own,
    /// Its owner shares a prefix with the caller, or it has no owner.
    Shared,
    /// An operator granted it, and may have handed its ID to anyone.
    Operator,
    Foreign,
}

impl State {
    /// Returns the keys that a token reaches. The caller checks its secret and its expiry.
    #[must_use]
    pub fn key_access(&self, token: &TokenName) -> KeyAccess<'_> {
        let entry = self.access().tokens.get_key_value(token);
        KeyAccess {
            state: self,
            token: entry.map(|(name, _)| name),
            is_operator: entry.is_some_and(|(_, token)| token.may(&Permission::Operate)),
            writable: self.key_prefixes(token),
            read_only: self.read_only_prefixes(token),
        }
    }

    /// Returns the keys that a principal reaches with its token. Without a token, there are none.
    #[must_use]
    pub fn key_access_of(&self, principal: &Principal) -> KeyAccess<'_> {
        let none = KeyAccess { state: self, token: None, is_operator: false, writable: &[], read_only: &[] };
        principal.token().map_or(none, |token| self.key_access(token))
    }

    /// Returns the token that granted a lease, unless it has been revoked. A later token of its name does not count.
    pub(crate) fn lease_owner(&self, id: i64) -> Option<&TokenName> {
        let lease = self.kv.lease(id)?;
        let owner = lease.owner.as_ref()?;
        (self.access().tokens.get(owner)?.made <= self.session(lease.session)?.opened_at).then_some(owner)
    }
}

impl<'a> KeyAccess<'a> {
    /// Returns whether the caller reaches some key.
    #[must_use]
    pub fn any(&self) -> bool {
        self.writes_any() || !self.read_only.is_empty()
    }

    fn writes_any(&self) -> bool {
        self.is_operator || !self.writable.is_empty()
    }

    /// Returns the prefixes that the caller may read, or `None` if it may read every key.
    pub(crate) fn readable(&self) -> Option<impl Iterator<Item = &'a String> + Clone + use<'a>> {
        (!self.is_operator).then(|| self.writable.iter().chain(self.read_only))
    }

    /// Returns whether the caller may read the whole range.
    #[must_use]
    pub fn may_read(&self, keys: &KeyRange) -> bool {
        self.readable().is_none_or(|mut prefixes| prefixes.any(|prefix| keys.is_under(prefix.as_bytes())))
    }

    /// Returns whether the caller may write the whole range.
    #[must_use]
    pub fn may_write(&self, keys: &KeyRange) -> bool {
        self.is_operator || self.writable.iter().any(|prefix| keys.is_under(prefix.as_bytes()))
    }

    /// Returns whether the caller may renew a lease, and attach keys to it.
    #[must_use]
    pub fn may_use_lease(&self, id: i64) -> bool {
        match self.ownership(id) {
            Ownership::Own => true,
            Ownership::Shared | Ownership::Operator => self.writes_lease_keys(id),
            Ownership::Foreign => false,
        }
    }

    /// Returns whether the caller may revoke a lease, and find it in the list of leases.
    #[must_use]
    pub fn may_end_lease(&self, id: i64) -> bool {
        self.ownership(id) != Ownership::Operator && self.may_use_lease(id)
    }

    /// Returns whether the caller may read every key of a lease.
    #[must_use]
    pub fn may_read_lease(&self, id: i64) -> bool {
        self.any() && self.readable().is_none_or(|prefixes| self.are_lease_keys_under(id, prefixes))
    }

    fn writes_lease_keys(&self, id: i64) -> bool {
        self.writes_any() && self.are_lease_keys_under(id, self.writable.iter())
    }

    fn ownership(&self, id: i64) -> Ownership {
        if self.is_operator {
            return Ownership::Own;
        }
        let Some(owner) = self.state.lease_owner(id).map(|name| self.state.key_access(name)) else {
            return Ownership::Shared;
        };
        let overlaps =
            |own: &String| owner.writable.iter().any(|other| own.starts_with(other) || other.starts_with(own));
        match () {
            () if owner.token == self.token => Ownership::Own,
            () if self.writable.iter().any(overlaps) => Ownership::Shared,
            () if owner.is_operator => Ownership::Operator,
            () => Ownership::Foreign,
        }
    }

    /// Makes one lookup for each prefix, however many keys the lease has.
    fn are_lease_keys_under(&self, id: i64, prefixes: impl Iterator<Item = &'a String> + Clone) -> bool {
        let (leased, mut from) = (&self.state.kv.history.index().leased, Bytes::default());
        while let Some(((_, key), ())) = leased.get_next(&(id, from.clone())).filter(|((lease, _), ())| *lease == id) {
            let Some(prefix) = prefixes.clone().find(|prefix| key.starts_with(prefix.as_bytes())) else {
                return false;
            };
            from = KeyRange::prefix(prefix.as_str()).end;
            if from <= *key {
                break;
            }
        }
        true
    }

    /// Returns whether the caller may run a transaction.
    #[must_use]
    pub fn permits(&self, txn: &Txn) -> bool {
        self.any()
            && txn.compare.iter().all(|compare| self.may_read(&compare.keys))
            && txn.ops().all(|op| match op {
                Op::Range(range) => self.may_read(&range.keys),
                Op::Delete(delete) => self.may_write(&delete.keys),
                Op::Put(put) => self.may_write(&KeyRange::one(put.key.clone())) && self.may_use_lease(put.lease),
                Op::Txn(nested) => self.permits(nested),
            })
    }

    /// Returns whether the caller may propose a command, or `None` if it is not one for the store's clients.
    #[must_use]
    pub fn permits_command(&self, command: &Command) -> Option<bool> {
        match KvCommand::of(command)? {
            KvCommand::Txn(txn) | KvCommand::AuditedTxn(txn) | KvCommand::FencedTxn { txn, .. } => {
                Some(self.writes_any() && self.permits(txn))
            }
            KvCommand::Grant { .. } => Some(self.writes_any()),
            KvCommand::Revoke { id } => Some(self.may_end_lease(*id)),
            KvCommand::Compact { .. } => Some(self.may_write(&KeyRange::prefix(""))),
            _ => None,
        }
    }
}
