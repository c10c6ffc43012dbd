//! The commands of the key-value store.

use serde::{Deserialize, Serialize};

use super::spec::KeyValue;
use super::txn::Txn;
use crate::command::info::{CommandInfo, Proposer};
use crate::doc::Document;
use crate::feature::{AUDITED_KEYS, FENCED_KEYS, KEY_SWEEPS, KEYS};
use crate::limits::keys::KEY_TTL_SECONDS;
use crate::name::LeaseName;
use crate::token::FencingToken;

/// A change to the key-value store. Unless a variant says otherwise, its reply is the store's revision.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum KvCommand {
    /// Runs a transaction. The reply is a `TxnOutcome`.
    Txn(Txn),
    /// Creates a lease. The reply is its ID.
    Grant {
        /// The ID, or 0 for a new one.
        id: i64,
        /// The TTL, in seconds. See [`granted_ttl`].
        ttl: i64,
    },
    /// Ends a lease, and deletes its keys.
    Revoke {
        /// The lease.
        id: i64,
    },
    /// Discards history.
    Compact {
        /// The oldest revision that stays.
        revision: i64,
    },
    /// Limits the size of the current keys.
    SetQuota {
        /// The limit, with the overhead of each key.
        bytes: u64,
    },
    /// Records where a node serves the etcd API.
    SetClientUrl {
        /// The node's ID.
        node: u64,
        /// `None` if it does not serve it.
        url: Option<String>,
    },
    /// Closes an empty store to clients, or replaces an unfinished import. The reply is the ID of the import.
    BeginImport,
    /// Continues an import.
    Import {
        /// The import.
        id: i64,
        /// The step.
        step: ImportStep,
    },
    /// As [`KvCommand::Txn`], but the audit log does not fold its writes.
    AuditedTxn(Txn),
    /// As [`KvCommand::AuditedTxn`], but refused unless a lease is held under a token.
    FencedTxn {
        /// The lease.
        lease: LeaseName,
        /// The fencing token.
        token: FencingToken,
        /// The transaction.
        txn: Txn,
    },
    /// Frees history that is compacted or beyond its limit. Other commands do so too, but only in small steps.
    Sweep,
}

/// A step of an import.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ImportStep {
    /// Adds keys with their revisions, versions and lease IDs.
    Keys(Vec<KeyValue>),
    /// Adds a lease. Its TTL starts now, so leases should follow the keys.
    Lease {
        /// The ID.
        id: i64,
        /// The TTL, in seconds.
        ttl: i64,
    },
    /// Opens the store, and deletes the keys whose leases are missing.
    Finish {
        /// The revision of the source.
        revision: i64,
    },
    /// Discards what was imported, and opens the store.
    Abort,
}

/// Returns the TTL that a lease gets for the requested one, in seconds.
#[must_use]
pub fn granted_ttl(ttl: i64) -> i64 {
    ttl.max(*KEY_TTL_SECONDS.start())
}

pub(super) fn granted_ms(ttl: i64) -> u64 {
    granted_ttl(ttl).cast_unsigned().saturating_mul(1_000)
}

impl Document for KvCommand {
    fn level(&self) -> u32 {
        match self {
            Self::FencedTxn { .. } => FENCED_KEYS,
            Self::Sweep => KEY_SWEEPS,
            Self::AuditedTxn(_) => AUDITED_KEYS,
            _ => KEYS,
        }
    }
}

impl KvCommand {
    /// A lease reports no TTL here, because no recovery waits for it, and so `leasing.max_ttl` does not limit it.
    pub(crate) fn info(&self) -> CommandInfo<'_> {
        use Proposer::{KeyUser, Node, Operator};
        match self {
            Self::Txn(_) | Self::AuditedTxn(_) | Self::FencedTxn { .. } => KeyUser.command("kv_txn"),
            Self::Grant { .. } => KeyUser.command("kv_grant").opens(0),
            Self::Revoke { .. } => KeyUser.command("kv_revoke"),
            Self::Compact { .. } => KeyUser.command("kv_compact"),
            Self::SetQuota { .. } => Operator.command("kv_set_quota"),
            Self::SetClientUrl { .. } => Node.command("set_client_url"),
            Self::Sweep => Node.command("kv_sweep"),
            Self::BeginImport => Operator.command("kv_begin_import"),
            Self::Import { step, .. } => match step {
                ImportStep::Keys(_) => KeyUser.command("kv_import"),
                ImportStep::Lease { .. } => KeyUser.command("kv_import").opens(0),
                ImportStep::Finish { .. } => Operator.command("kv_finish_import"),
                ImportStep::Abort => Operator.command("kv_abort_import"),
            },
        }
    }
}
