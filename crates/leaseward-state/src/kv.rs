//! The key-value store, with the data model of etcd v3. `docs/design/kv.md` explains the design.
//!
//! Invariants:
//! - The store has its own revision, which rises by one for each transaction or lease that changes a key.
//! - Every revision from the compaction point on can be read and watched.
//! - A lease has a session of its own, and its keys are deleted in the entry that ends that session.
//! - Keys and their leases write no events, and wake only the subscribers of `Topic::Keys`.
//!
//! `spec.rs` defines keys and `txn.rs` transactions. `apply.rs` runs the commands of `command.rs` against the records
//! in `history.rs`. Its reply holds no values, so `query.rs` derives the full result on the node that serves the
//! client. `access.rs` decides which keys a token reaches. `poll.rs` serves the library.

pub(crate) mod access;
pub(crate) mod apply;
pub(crate) mod audit;
pub(crate) mod command;
mod cost;
#[cfg(test)]
mod encoding_tests;
pub(crate) mod error;
mod history;
pub(crate) mod poll;
pub(crate) mod query;
pub(crate) mod reply;
pub(crate) mod spec;
pub(crate) mod txn;

use std::sync::Arc;

use imbl::OrdMap;

use self::history::{History, Position};
use crate::doc::document;
use crate::feature::{KEY_OWNERS, KEYS};
use crate::name::TokenName;
use crate::record::stored::{DocRow, stored};
use crate::table::{Single, Table};
use crate::token::{ClusterMillis, Revision, SessionId};

pub use crate::limits::keys::{
    HISTORY_BYTES_MAX, HISTORY_REVISIONS_MAX, KEY_LEASES_MAX, KEY_TTL_SECONDS, QUOTA_BYTES, QUOTA_BYTES_MAX,
    RECORD_OVERHEAD_BYTES, REQUEST_BYTES_MAX, TXN_DEPTH_MAX, TXN_OPS_MAX,
};
pub use access::KeyAccess;
pub use command::{ImportStep, KvCommand, granted_ttl};
pub use error::KvError;
pub use poll::{KeyChangesPoll, KeyCursor, KeyPage, KeysPoll};
pub use query::{Changes, KeyEvent, KvUsage, OpResult, RangeResult, TxnResult};
pub use reply::TxnOutcome;
pub use spec::{Bytes, KeyRange, KeyValue};
pub use txn::{Compare, Delete, Op, Put, Range, Relation, SortBy, Target, Txn};

document! {
    /// The store's counters and settings.
    struct Head {
        /// The revision minus one.
        changes: i64 = since KEYS,
        compacted: Option<i64> = since KEYS,
        /// The versions that the records before this position replaced have been freed.
        swept: Position = since KEYS,
        /// The nodes have had time to derive the results of the transactions up to this revision.
        settled: i64 = since KEYS,
        /// The next value of `settled`, and when it was the current revision.
        settling: (i64, ClusterMillis) = since KEYS,
        /// The bytes that were put since then.
        written: u64 = since KEYS,
        quota: Option<u64> = since KEYS,
        /// The ID of the unfinished import.
        import: Option<i64> = since KEYS,
        /// The entry of the last restore. Earlier leases cannot be renewed.
        restored: Revision = since KEYS,
    }
}

document! {
    /// A lease to which keys can be attached.
    pub struct KeyLease {
        /// The session that times it.
        pub session: SessionId = since KEYS,
        /// The granted TTL, in seconds.
        pub ttl: i64 = since KEYS,
        /// The access token that granted it.
        owner: Option<TokenName> = since KEY_OWNERS,
    }
}

document! {
    /// Where a node serves the etcd API.
    struct ClientUrl {
        url: String = since KEYS,
    }
}

impl DocRow for Head {
    const TABLE: &str = "kv_head";
    type Key = ();
}

impl DocRow for KeyLease {
    const TABLE: &str = "kv_leases";
    type Key = i64;
}

impl DocRow for ClientUrl {
    const TABLE: &str = "client_urls";
    type Key = u64;
}

/// The keys, with their history and their leases.
#[derive(Debug, Clone, Default)]
pub struct KvStore {
    head: Single<Head>,
    history: History,
    leases: Table<i64, Arc<KeyLease>>,
    urls: Table<u64, Arc<ClientUrl>>,
    /// The lease of each session. Not stored.
    sessions: OrdMap<SessionId, i64>,
}

stored!(KvStore: head, history, leases, urls; sessions);

impl KvStore {
    /// Returns the number of current and old versions of all keys.
    pub(crate) fn versions(&self) -> usize {
        self.history.len()
    }
}

/// Returns whether a table changes with the traffic of the store's clients.
pub(crate) fn is_key_table(table: &str) -> bool {
    matches!(table, Head::TABLE | KeyLease::TABLE | spec::KeyValue::TABLE)
}
