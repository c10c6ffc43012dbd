//! Who made a change: principals, and the audit records of administrative writes.
//!
//! Invariants:
//! - Audit records are numbered without gaps, so a reader knows when it has missed some.
//! - Writes of keys cannot push the other records below half of the history.

pub(crate) mod apply;

use std::fmt;
use std::sync::Arc;

use imbl::OrdSet;
use serde::{Deserialize, Serialize};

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

pub(crate) const PUT_KEY: &str = "put_key";
pub(crate) const DELETE_KEY: &str = "delete_key";
pub(crate) const DELETE_PREFIX: &str = "delete_prefix";
pub(crate) const DELETE_RANGE: &str = "delete_range";

/// A minute, a principal and an action.
pub(crate) type Group = (u64, Principal, &'static str);

pub(crate) fn group(at: UnixMillis, principal: &Principal, action: &'static str) -> Group {
    (at.0 / 60_000, principal.clone(), action)
}

/// An index of the audit records that are about keys.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct KeyWrites {
    revisions: OrdSet<Revision>,
    pub(crate) objects: OrdSet<(Group, String, Revision)>,
}

impl KeyWrites {
    fn entries(record: &AuditRecord) -> impl Iterator<Item = (Group, String, Revision)> {
        record.actions.iter().filter_map(|done| {
            let action =
                [PUT_KEY, DELETE_KEY, DELETE_PREFIX, DELETE_RANGE].into_iter().find(|it| *it == done.action)?;
            Some((group(record.at, &record.principal, action), done.object.clone(), record.revision))
        })
    }

    pub(crate) fn add(&mut self, record: &AuditRecord) {
        for entry in Self::entries(record) {
            self.revisions.insert(record.revision);
            self.objects.insert(entry);
        }
    }

    pub(crate) fn remove(&mut self, record: &AuditRecord) {
        self.revisions.remove(&record.revision);
        Self::entries(record).for_each(|entry| _ = self.objects.remove(&entry));
    }

    /// Returns the oldest record, if there are more than `count`.
    pub(crate) fn oldest_beyond(&self, count: usize) -> Option<Revision> {
        self.revisions.get_min().copied().filter(|_| self.revisions.len() > count)
    }

    pub(crate) fn objects_of<'a>(&'a self, group: &'a Group) -> impl Iterator<Item = &'a str> {
        let later = self.objects.range((group.clone(), String::new(), Revision(0))..);
        later.map_while(move |(other, object, _)| (other == group).then_some(object.as_str()))
    }
}
