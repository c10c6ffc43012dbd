//! Who made a change: principals, and the audit records of administrative writes.
//!
//! Invariant: audit records are numbered without gaps, so a reader knows when it has missed some.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::access::Credential;
use crate::command::Command;
use crate::name::{MachineName, TokenName};
use crate::server::Wanted;
use crate::tls::TlsChange;
use crate::token::{Revision, UnixMillis};

/// The caller that a node identified. Stored by position, so new variants go at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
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
    /// Its entry.
    pub revision: Revision,
    /// When, by the proposer's clock.
    pub at: UnixMillis,
    /// Who made it.
    pub principal: Principal,
    /// What it did. A transaction has several actions.
    pub actions: Vec<Action>,
}

impl Command {
    /// Returns the command as proposed on behalf of `principal`.
    #[must_use]
    pub fn by(self, principal: Principal) -> Self {
        Self::As { principal, command: Box::new(self) }
    }

    /// Returns the command as proposed by `principal`, to be applied only if `credential` then permits it.
    #[doc(hidden)]
    #[must_use]
    pub fn authorized(self, principal: Principal, credential: Credential) -> Self {
        Self::Authorized { principal, credential, command: Box::new(self) }
    }

    /// Returns what the audit log says about the command. Sessions, leases and reports are not audited.
    pub(crate) fn actions(&self) -> Vec<Action> {
        let one = |action: &str, object: String| vec![Action { action: action.to_owned(), object }];
        match self {
            _ if self.is_of_programs() => Vec::new(),
            Self::Atomic { commands, .. } => commands.iter().flat_map(Self::actions).collect(),
            Self::Note(action) => vec![action.clone()],
            Self::Publish { sets, .. } => {
                sets.iter().flat_map(|it| one("publish", format!("config/{}", it.set))).collect()
            }
            _ => one(self.action(), self.object()),
        }
    }

    fn action(&self) -> &'static str {
        match self {
            Self::SetWanted { wanted: Wanted::Running, .. } => "start",
            Self::SetWanted { .. } => "stop",
            Self::Cordon { cordon: None, .. } | Self::Pause { pause: None, .. } => "resume",
            Self::Cordon { cordon: Some(cordon), .. } if cordon.drains => "drain",
            Self::PinSet { pin: None, .. } => "unpin_set",
            Self::ChangeToken { token: None, .. } => "revoke_token",
            Self::ChangeToken { .. } => "create_token",
            Self::Tls(change) => match &**change {
                TlsChange::Init { .. } => "init_ca",
                TlsChange::Raise { .. } => "raise_tls_mode",
                TlsChange::JoinToken(_, Some(_)) => "create_join_token",
                TlsChange::JoinToken(_, None) => "revoke_join_token",
                TlsChange::Enrol(_) => "enrol",
                TlsChange::Report(..) => "report_certificate",
                TlsChange::Renew(_) => "renew_certificate",
                TlsChange::Revoke(_) => "revoke_certificate",
                TlsChange::Rotate(_) | TlsChange::AdvanceRotation => "rotate_ca",
            },
            _ => self.name(),
        }
    }

    fn object(&self) -> String {
        match self {
            Self::Revoke { lease, .. } => format!("lease/{lease}"),
            Self::Cordon { machine, .. }
            | Self::LabelMachine { machine, .. }
            | Self::RemoveMachine { machine }
            | Self::ConfirmDead { machine, .. } => {
                format!("machine/{machine}")
            }
            Self::PutServer { server, .. }
            | Self::RemoveServer { server, .. }
            | Self::SetWanted { server, .. }
            | Self::Move { server, .. }
            | Self::Restart { server }
            | Self::Pause { server, .. } => format!("server/{server}"),
            Self::Service(command) => format!("service/{}", command.service),
            Self::RemoveSet { set }
            | Self::PutSet { set, .. }
            | Self::PinSet { set, .. }
            | Self::Resync { set, .. }
            | Self::SteerRollout { set, .. } => format!("config/{set}"),
            Self::Timer(command) => command.operates_on().map_or("cluster".to_owned(), |name| format!("timer/{name}")),
            Self::ChangeToken { name, .. } => format!("token/{name}"),
            Self::Tls(change) => match &**change {
                TlsChange::JoinToken(name, _) => format!("token/{name}"),
                TlsChange::Enrol(enrol) => format!("machine/{}", enrol.subject.name),
                TlsChange::Renew(Some(name)) | TlsChange::Revoke(name) => format!("machine/{name}"),
                _ => "cluster".to_owned(),
            },
            _ => "cluster".to_owned(),
        }
    }
}
