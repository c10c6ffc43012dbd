//! Transactions, and the checks that need no state. The checks run in etcd's order, so both report the same error.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::error::KvError;
use super::spec::{Bytes, KeyRange, KeyValue, fields};
use crate::limits::keys::{TXN_DEPTH_MAX, TXN_OPS_MAX, TXN_PARTS_MAX};

fields! {
    /// Runs one of two lists of operations, under one revision.
    pub struct Txn {
        /// The conditions. Like those of nested transactions, they see no write of the transaction.
        pub compare: Vec<Compare>,
        /// Runs if all conditions hold.
        pub success: Vec<Op>,
        /// Runs otherwise.
        pub failure: Vec<Op>,
    }

    /// A condition on every key in a range. Without a key, numbers count as 0 and a condition on the value fails.
    pub struct Compare {
        /// The keys.
        pub keys: KeyRange,
        /// How the key's field must relate to the operand.
        pub relation: Relation,
        /// The field and the operand.
        pub target: Target,
    }

    /// Reads keys. A number that is 0 has no effect.
    pub struct Range {
        /// The keys.
        pub keys: KeyRange,
        /// Reads as of this revision.
        pub revision: i64,
        /// Returns at most this many keys, after filtering and sorting.
        pub limit: i64,
        /// The order. Ties are in ascending order of keys.
        pub sort: SortBy,
        /// Reverses the order.
        pub descending: bool,
        /// Omits the values.
        pub keys_only: bool,
        /// Omits the keys.
        pub count_only: bool,
        /// Omits keys that were last changed earlier.
        pub min_mod_revision: i64,
        /// Omits keys that were last changed later.
        pub max_mod_revision: i64,
        /// Omits keys that were created earlier.
        pub min_create_revision: i64,
        /// Omits keys that were created later.
        pub max_create_revision: i64,
    }

    /// Writes a key.
    pub struct Put {
        /// The key.
        pub key: Bytes,
        /// The value.
        pub value: Bytes,
        /// The ID of its lease, or 0.
        pub lease: i64,
        /// Returns the replaced version.
        pub prev_kv: bool,
        /// Keeps the value. The key must exist.
        pub ignore_value: bool,
        /// Keeps the lease. The key must exist.
        pub ignore_lease: bool,
    }

    /// Deletes keys.
    pub struct Delete {
        /// The keys.
        pub keys: KeyRange,
        /// Returns the deleted versions.
        pub prev_kv: bool,
    }
}

/// An operation in a transaction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Op {
    /// Reads keys, with the earlier writes of the transaction.
    Range(Range),
    /// Writes a key.
    Put(Put),
    /// Deletes keys.
    Delete(Delete),
    /// A nested transaction.
    Txn(Txn),
}

/// The operator of a condition.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Relation {
    /// `=`
    #[default]
    Equal,
    /// `>`
    Greater,
    /// `<`
    Less,
    /// `!=`
    NotEqual,
}

/// The field that a condition compares, with the operand.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Target {
    /// The version.
    Version(i64),
    /// The create revision.
    Create(i64),
    /// The revision of the last change.
    Mod(i64),
    /// The value.
    Value(Bytes),
    /// The lease ID.
    Lease(i64),
}

impl Default for Target {
    fn default() -> Self {
        Self::Version(0)
    }
}

/// The field by which a range is sorted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum SortBy {
    /// The key.
    #[default]
    Key,
    /// The version.
    Version,
    /// The create revision.
    Create,
    /// The revision of the last change.
    Mod,
    /// The value.
    Value,
}

impl From<Op> for Txn {
    fn from(op: Op) -> Self {
        Self { success: vec![op], ..Self::default() }
    }
}

impl Txn {
    /// Returns whether no branch has a put or a delete.
    #[must_use]
    pub fn is_read_only(&self) -> bool {
        self.ops().all(|op| match op {
            Op::Range(_) => true,
            Op::Put(_) | Op::Delete(_) => false,
            Op::Txn(nested) => nested.is_read_only(),
        })
    }

    /// Checks all branches. Call it before proposing, because a command that is nested too deeply cannot be decoded.
    ///
    /// # Errors
    /// [`KvError`], if no store would accept the transaction.
    pub fn check(&self) -> Result<(), KvError> {
        self.check_parts(TXN_OPS_MAX, 1, &mut 0)?;
        if let ([Op::Put(_)], []) = (&self.success[..], &self.failure[..]) {
            return Ok(());
        }
        Writes::from_txn(self).map(drop)
    }

    pub(super) fn ops(&self) -> impl Iterator<Item = &Op> {
        self.success.iter().chain(&self.failure)
    }

    pub(super) fn branch(&self, succeeded: bool) -> &[Op] {
        if succeeded { &self.success } else { &self.failure }
    }

    fn check_parts(&self, list_max: usize, depth: usize, parts: &mut usize) -> Result<(), KvError> {
        let longest = self.compare.len().max(self.success.len()).max(self.failure.len());
        *parts += self.compare.len() + self.success.len() + self.failure.len();
        if longest > list_max || depth > TXN_DEPTH_MAX || *parts > TXN_PARTS_MAX {
            return Err(KvError::TooManyOps);
        }
        self.compare.iter().try_for_each(|compare| check_key(&compare.keys.key))?;
        self.ops().try_for_each(|op| match op {
            Op::Range(Range { keys, .. }) | Op::Delete(Delete { keys, .. }) => check_key(&keys.key),
            Op::Put(put) if put.key.is_empty() => Err(KvError::EmptyKey),
            Op::Put(put) if put.ignore_value && !put.value.is_empty() => Err(KvError::ValueProvided),
            Op::Put(put) if put.ignore_lease && put.lease != 0 => Err(KvError::LeaseProvided),
            Op::Put(_) => Ok(()),
            Op::Txn(nested) => nested.check_parts(list_max - longest, depth + 1, parts),
        })
    }
}

pub(super) fn check_key(key: &[u8]) -> Result<(), KvError> {
    if key.is_empty() { Err(KvError::EmptyKey) } else { Ok(()) }
}

/// What some operations may write. No path through them changes a key twice.
#[derive(Default)]
struct Writes<'a> {
    puts: BTreeSet<&'a Bytes>,
    deletes: Vec<&'a KeyRange>,
}

impl<'a> Writes<'a> {
    fn from_txn(txn: &'a Txn) -> Result<Self, KvError> {
        Ok(Self::from_ops(&txn.success)?.merge(Self::from_ops(&txn.failure)?))
    }

    fn from_ops(ops: &'a [Op]) -> Result<Self, KvError> {
        ops.iter().try_fold(Self::default(), |earlier, op| {
            let next = match op {
                Op::Range(_) => Self::default(),
                Op::Put(put) => Self { puts: BTreeSet::from([&put.key]), deletes: Vec::new() },
                Op::Delete(delete) => Self { puts: BTreeSet::new(), deletes: vec![&delete.keys] },
                Op::Txn(nested) => Self::from_txn(nested)?,
            };
            if !earlier.puts.is_disjoint(&next.puts) || earlier.deletes_put_of(&next) || next.deletes_put_of(&earlier) {
                return Err(KvError::DuplicateKey);
            }
            Ok(earlier.merge(next))
        })
    }

    fn deletes_put_of(&self, other: &Self) -> bool {
        self.deletes.iter().any(|range| other.puts.iter().any(|key| range.contains(key)))
    }

    fn merge(mut self, other: Self) -> Self {
        self.puts.extend(other.puts);
        self.deletes.extend(other.deletes);
        self
    }
}

impl Compare {
    pub(super) fn holds_for(&self, kv: &KeyValue) -> bool {
        let order = match &self.target {
            Target::Version(operand) => kv.version.cmp(operand),
            Target::Create(operand) => kv.create_revision.cmp(operand),
            Target::Mod(operand) => kv.mod_revision.cmp(operand),
            Target::Lease(operand) => kv.lease.cmp(operand),
            Target::Value(_) if kv.is_deleted() => return false,
            Target::Value(operand) => kv.value.cmp(operand),
        };
        match self.relation {
            Relation::Equal => order.is_eq(),
            Relation::Greater => order.is_gt(),
            Relation::Less => order.is_lt(),
            Relation::NotEqual => order.is_ne(),
        }
    }
}
