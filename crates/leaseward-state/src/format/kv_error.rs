//! The stored form of a [`KvError`]: a [`Refusal`] about an object of a reserved kind.
//!
//! Invariant: an error that only `apply` can find survives the conversion and back.

use crate::kv::error::KvError;
use crate::limits::keys::{KEY_LEASES_MAX, TXN_OPS_MAX};
use crate::refusal::{Refusal, not_found};

const KEY: &str = "key";
const LEASE: &str = "key-lease";
const LEASES: &str = "key leases";
const HISTORY: &str = "key-history-before";
const FUTURE: &str = "key-history-after";
const QUOTA: &str = "bytes of keys";
const OPS: &str = "operations per list, or another limit of a transaction,";
const IMPORT: &str = "key-import";

impl From<KvError> for Refusal {
    fn from(error: KvError) -> Self {
        match error {
            KvError::KeyNotFound => not_found(KEY, "to-update"),
            KvError::LeaseNotFound(id) => not_found(LEASE, id),
            KvError::Compacted(revision) => not_found(HISTORY, revision),
            KvError::FutureRevision(revision) => not_found(FUTURE, revision),
            KvError::LeaseExists(id) => Self::Exists { kind: LEASE.into(), name: id.to_string() },
            KvError::TooManyLeases => Self::TooMany { what: LEASES.into(), max: KEY_LEASES_MAX as u64 },
            KvError::TooManyOps => Self::TooMany { what: OPS.into(), max: TXN_OPS_MAX as u64 },
            KvError::QuotaExceeded(max) => Self::TooMany { what: QUOTA.into(), max },
            KvError::Importing => Self::InUse { kind: IMPORT.into(), name: "current".into(), why: error.to_string() },
            KvError::Refused(refusal) => refusal,
            other => Self::Invalid(other.to_string()),
        }
    }
}

impl From<Refusal> for KvError {
    fn from(refusal: Refusal) -> Self {
        let recognized = match &refusal {
            Refusal::NotFound { kind, name } => match kind.as_str() {
                KEY => Some(Self::KeyNotFound),
                LEASE => name.parse().ok().map(Self::LeaseNotFound),
                HISTORY => name.parse().ok().map(Self::Compacted),
                FUTURE => name.parse().ok().map(Self::FutureRevision),
                _ => None,
            },
            Refusal::Exists { kind, name } if kind == LEASE => name.parse().ok().map(Self::LeaseExists),
            Refusal::TooMany { what, .. } if what == LEASES => Some(Self::TooManyLeases),
            Refusal::TooMany { what, max } if what == QUOTA => Some(Self::QuotaExceeded(*max)),
            Refusal::TooMany { what, .. } if what == OPS => Some(Self::TooManyOps),
            Refusal::Ttl { .. } => Some(Self::TtlTooLarge),
            Refusal::InUse { kind, .. } if kind == IMPORT => Some(Self::Importing),
            _ => None,
        };
        recognized.unwrap_or(Self::Refused(refusal))
    }
}
