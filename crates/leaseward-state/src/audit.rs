//! Who made a change: principals, and the audit records of administrative writes.
//!
//! Invariants:
//! - Audit records are numbered without gaps, so a reader knows when it has missed some.
//! - Writes of keys cannot push the other records below half of the history.

pub(crate) mod apply;

use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::kv::audit::KeyWrites;
use crate::name::{MachineName, TokenName};
use crate::table::Table;
use crate::token::{Revision, UnixMillis};

/// The caller that a node identified. Stored by position, so new variants go at the end.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Principal {
    /// A node, by its certificate.
    Node(MachineName),
    /// A member, by its certificate. The state machine authorizes its commands.
    Member(MachineName),
    /// A program on the peer port, by its access token. The state machine authorizes its commands.
    Program(TokenName),
    /// A client of the HTTP API, by its access token.
    Token(TokenName),
    /// A joining machine, by its join token.
    JoinToken(TokenName),
    /// A user of a node's machine, according to the kernel.
    Local {
        /// The user ID.
        user: u32,
        /// The node.
        node: String,
    },
    /// An unauthenticated client, with its address.
    Anonymous(String),
    /// The owner of a session whose access token was revoked. It is never a caller.
    #[doc(hidden)]
    RevokedToken(TokenName),
}

impl Principal {
    /// Returns the name of the access token with which it calls.
    pub(crate) fn token(&self) -> Option<&TokenName> {
        match self {
            Self::Program(name) | Self::Token(name) => Some(name),
            _ => None,
        }
    }
}

impl fmt::Display for Principal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Node(name) => write!(f, "node:{name}"),
            Self::Member(name) => write!(f, "member:{name}"),
            Self::Program(name) | Self::Token(name) => write!(f, "token:{name}"),
            Self::RevokedToken(name) => write!(f, "revoked-token:{name}"),
            Self::JoinToken(name) => write!(f, "join-token:{name}"),
            Self::Local { user, node } => write!(f, "uid:{user}@{node}"),
            Self::Anonymous(address) => write!(f, "anonymous:{address}"),
        }
    }
}

/// One administrative action.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Action {
    /// What was done, such as `put_server`.
    pub action: String,
    /// The object, such as `server/pay-1`.
    pub object: String,
}

/// A committed administrative write.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditRecord {
    /// Its number, from 1.
    pub number: u64,
    /// The log entry that applied the command.
    pub revision: Revision,
    /// When, by the proposer's clock.
    pub at: UnixMillis,
    /// Who made it.
    pub principal: Principal,
    /// What it did. A transaction has several actions.
    pub actions: Vec<Action>,
}

/// The latest audit records.
#[derive(Debug, Clone, Default)]
pub(crate) struct AuditLog {
    records: Table<Revision, Arc<AuditRecord>>,
    /// Derived from `records`.
    pub(crate) key_writes: KeyWrites,
}
