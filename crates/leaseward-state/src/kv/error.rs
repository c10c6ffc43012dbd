//! The errors of the key-value store. A reply stores one as a [`Refusal`] (`format/kv_error.rs`).

use serde::{Deserialize, Serialize};

use crate::code::Code;
use crate::limits::keys::{
    COMPARED_KEYS_MAX, KEY_TTL_SECONDS, RESULT_KEYS_MAX, TXN_DEPTH_MAX, TXN_OPS_MAX, TXN_PARTS_MAX,
};
use crate::refusal::Refusal;

/// Why a request to the key-value store failed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum KvError {
    /// A key is empty.
    #[error("a key must not be empty")]
    EmptyKey,
    /// A transaction is too long, is nested too deeply, or compares too many keys.
    #[error(
        "a transaction takes {} operations per list, {} in all, {} levels and {} compared keys: split it",
        TXN_OPS_MAX,
        TXN_PARTS_MAX,
        TXN_DEPTH_MAX,
        COMPARED_KEYS_MAX
    )]
    TooManyOps,
    /// A transaction may change a key twice.
    #[error("a transaction may change each key only once")]
    DuplicateKey,
    /// A put both keeps and sets the value.
    #[error("a put that keeps the value must not give one")]
    ValueProvided,
    /// A put both keeps and sets the lease.
    #[error("a put that keeps the lease must not give one")]
    LeaseProvided,
    /// A put keeps the value or the lease of a missing key.
    #[error("a put that keeps the value or the lease needs an existing key")]
    KeyNotFound,
    /// No lease has this ID.
    #[error("key lease {0} has ended or does not exist")]
    LeaseNotFound(i64),
    /// A lease has this ID.
    #[error("key lease {0} already exists")]
    LeaseExists(i64),
    /// A TTL is above the limit.
    #[error("the TTL of a key lease must be at most {} seconds, or a day until the upgrade is finished", KEY_TTL_SECONDS.end())]
    TtlTooLarge,
    /// The limit of leases or of sessions is reached.
    #[error("the cluster has too many key leases or sessions: revoke some, or wait until they expire")]
    TooManyLeases,
    /// The revision is no longer kept. Holds the compaction point.
    #[error("the history of keys before revision {0} was compacted: read the current keys again")]
    Compacted(i64),
    /// The revision does not exist yet. Holds the current one.
    #[error("the requested revision is in the future: the key-value store is at revision {0}")]
    FutureRevision(i64),
    /// The keys would exceed the quota, which it holds.
    #[error("the keys would exceed the quota of {0} bytes: delete keys, or raise it with `leaseward kv quota`")]
    QuotaExceeded(u64),
    /// The result of a transaction has too many keys. Its writes have taken effect.
    #[error("the result has more than {} keys: read fewer ranges, or set limits", RESULT_KEYS_MAX)]
    ResponseTooLarge,
    /// An import has begun and not ended.
    #[error("an import is unfinished: wait for it, or run `leaseward kv import` again")]
    Importing,
    /// The transaction has taken effect, but this node has not applied it yet, or has freed its history.
    #[error("the transaction was committed, but this node cannot derive its result: read the keys again")]
    ResultUnavailable,
    /// A refusal that any command may get.
    #[error("{0}")]
    Refused(Refusal),
}

impl KvError {
    /// Returns the stable code of its page.
    #[must_use]
    pub fn code(&self) -> &'static str {
        match self {
            Self::TtlTooLarge => Code::TtlOutOfRange.as_str(),
            Self::Compacted(_) | Self::FutureRevision(_) => Code::Compacted.as_str(),
            Self::ResponseTooLarge => Code::LimitReached.as_str(),
            Self::ResultUnavailable => Code::OutcomeUnknown.as_str(),
            other => Refusal::from(other.clone()).code(),
        }
    }
}
