//! Types for transactions, which commit several commands atomically at one revision.
//!
//! Session commands and moves are excluded, as they are from the state machine's transactions.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::{Duration, StringU64, Wanted};
use crate::server::spec::ServerFile;

/// Operations that are applied atomically, if every condition holds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Transaction {
    /// The preconditions.
    #[serde(default)]
    pub conditions: Vec<Condition>,
    /// The operations, applied in order.
    pub operations: Vec<Change>,
}

/// A precondition of a transaction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(tag = "if", rename_all = "snake_case", deny_unknown_fields)]
pub enum Condition {
    /// The lease is held under exactly this token.
    Fence {
        /// The lease.
        lease: String,
        /// The fencing token.
        token: StringU64,
    },
    /// The lease has no holder, no lock delay and no waiters.
    LeaseFree {
        /// The lease.
        lease: String,
    },
    /// The server has this version; 0: it does not exist.
    ServerVersion {
        /// The server.
        server: String,
        /// The version.
        version: u64,
    },
    /// The set has this version; 0: it does not exist.
    ConfigVersion {
        /// The set.
        set: String,
        /// The version.
        version: u64,
    },
}

/// An operation in a transaction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(tag = "do", rename_all = "snake_case", deny_unknown_fields)]
pub enum Change {
    /// Defines a server, or replaces its specification.
    PutServer {
        /// The server.
        server: String,
        /// The server's spec.
        spec: Box<ServerFile>,
        /// The version that the server must have. 0: the server must not exist.
        #[serde(default)]
        if_version: Option<u64>,
    },
    /// Removes a server that is not running.
    RemoveServer {
        /// The server.
        server: String,
    },
    /// Starts or stops a server.
    SetWanted {
        /// The server.
        server: String,
        /// The desired state.
        wanted: Wanted,
    },
    /// Acquires a free lease.
    Acquire {
        /// The lease.
        lease: String,
        /// The session that holds the lease.
        session: StringU64,
        /// The holder's name.
        holder: String,
        /// How long the lease cannot be acquired after it expires.
        #[serde(default)]
        lock_delay: Option<Duration>,
        /// Metadata set by the holder.
        #[serde(default)]
        meta: BTreeMap<String, String>,
    },
    /// Releases a lease.
    Release {
        /// The lease.
        lease: String,
        /// The holder's fencing token.
        token: StringU64,
    },
    /// Publishes a version of a set whose blobs are already uploaded.
    Publish {
        /// The set.
        set: String,
        /// The version that must be the newest. 0: the set must not exist.
        #[serde(default)]
        parent: Option<u64>,
        /// The digest of the encoded manifest.
        manifest: String,
        /// The author of the change.
        #[serde(default)]
        author: String,
        /// A description of the change.
        #[serde(default)]
        message: String,
    },
}

/// The result of a transaction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TransactionResult {
    /// The revision at which the transaction was committed.
    pub revision: StringU64,
    /// One outcome for each operation.
    pub outcomes: Vec<Outcome>,
}

/// The result of one operation in a transaction.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Outcome {
    /// The new version of the server or set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<u64>,
    /// The fencing token of the acquired lease.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<StringU64>,
}
