//! What the cluster knows about TLS: its certificate authority (CA), the enrolled keys and the join tokens.
//!
//! Invariants:
//! - The state holds no private key and no token secret. Certificates are opaque bytes here.
//! - The [`TlsMode`] only rises.
//! - A join token enrols one key. A revoked key stays revoked. No unused join token outlives a CA rotation.
//! - A new CA issues certificates only after every machine trusts it, and the old one is dropped only after every
//!   machine has a certificate from the new one.

pub(crate) mod apply;

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::config::Digest;
use crate::doc::document;
use crate::feature::JOIN_TOKEN_CREATORS;
use crate::name::{MachineName, TokenName};
use crate::refusal::Refusal;
use crate::table::{Single, Table};
use crate::token::{Revision, UnixMillis};

/// How far the cluster has moved from plaintext to TLS.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum TlsMode {
    /// Enrolled nodes accept TLS. Machines still connect in plaintext.
    #[default]
    Accept,
    /// Enrolled machines connect with TLS. Nodes still accept plaintext.
    Prefer,
    /// Nodes refuse plaintext.
    Require,
}

/// The role that a certificate grants, from least to most.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum MachineRole {
    /// Acts only for its own machine.
    Member,
    /// A node that runs no servers. It is trusted like a voter.
    Witness,
    /// A node that may vote and run servers.
    Voter,
}

/// A certificate authority.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Authority {
    /// The SHA-256 hash of its public key, which join tokens pin.
    pub id: Digest,
    /// Its certificate, in DER.
    pub certificate: Vec<u8>,
    /// The certificates that a machine sends after its own. They also lead to earlier CAs, for clients that still
    /// trust an earlier CA.
    pub chain: Vec<Vec<u8>>,
}

/// The TLS policy of the cluster. Every enrolled machine keeps a copy on its disk.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trust {
    /// The entry that changed it last, or 0 if TLS was never set up.
    pub revision: Revision,
    /// Whether plaintext is still used or accepted.
    pub mode: TlsMode,
    /// Whether reads are restricted even below feature level 31.
    pub restricts_reads: bool,
    /// The cluster's name in certificates.
    pub cluster: String,
    /// The lifetime of machine certificates, in milliseconds.
    pub lifetime_ms: u64,
    /// The CA that issues certificates. `None` if the operator issues them.
    pub current: Option<Authority>,
    /// In the first phase of a rotation: the CA that will issue certificates.
    pub next: Option<Authority>,
    /// In the second phase of a rotation: the CA that issued certificates before.
    pub previous: Option<Authority>,
}

/// What a machine reports about its certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct CertificateStatus {
    /// The SHA-256 hash of the certificate.
    pub fingerprint: Digest,
    /// When the certificate expires.
    pub expires: UnixMillis,
    /// The CA that issued it, if that is one of the cluster's.
    pub issuer: Option<Digest>,
    /// The newest CA that the machine trusts. A node reports only a CA whose key it has.
    pub trusts: Option<Digest>,
}

/// The owner of a private key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Subject {
    /// The SHA-256 hash of the public key.
    pub key: Digest,
    /// The machine.
    pub name: MachineName,
    /// The machine's role in the cluster.
    pub role: MachineRole,
}

/// An enrolled key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Enrolment {
    /// The key, with the machine and role for which it is enrolled.
    pub subject: Subject,
    /// The last report. `None` until the machine's agent uses the key.
    pub status: Option<CertificateStatus>,
    /// Whether an operator asked for the reported certificate to be replaced.
    pub renew: bool,
    /// Whether the key is refused.
    pub revoked: bool,
}

/// A one-time permission to enrol a key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinToken {
    /// The blake3 hash of its secret.
    pub hash: Digest,
    /// The highest role that it grants.
    pub role: MachineRole,
    /// The only machine that may use it, if it is restricted.
    pub machine: Option<MachineName>,
    /// Whether it may replace the enrolled key of that machine.
    pub replace: bool,
    /// Whether it adds a key to those of that member, for another ssh gateway.
    pub gateway: bool,
    /// When it expires.
    pub until: UnixMillis,
    /// The key that it enrolled.
    pub used_by: Option<Subject>,
}

/// A request to enrol a key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Enrol {
    /// The join token.
    pub token: TokenName,
    /// The hash of the presented secret.
    pub hash: Digest,
    /// The key and its owner.
    pub subject: Subject,
    /// The wall clock of the node that received the request.
    pub now: UnixMillis,
}

/// A change to the TLS state. Stored by position, so new variants go at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TlsChange {
    /// Sets the CA and enrols the node that has its key.
    Init {
        /// The policy. Its revision is ignored.
        trust: Box<Trust>,
        /// The node.
        founder: Subject,
        /// Whether it may replace a CA, as in a restored cluster.
        replace: bool,
    },
    /// Raises the mode.
    Raise {
        /// The new mode.
        mode: TlsMode,
        /// Whether to turn on [`Trust::restricts_reads`].
        restrict_reads: bool,
    },
    /// Creates or replaces a join token, or deletes it with `None`.
    JoinToken(TokenName, Option<JoinToken>),
    /// Uses a join token.
    Enrol(Enrol),
    /// Records a machine's report. If the operator issues certificates, this also enrols the key.
    Report(Subject, CertificateStatus),
    /// Asks one machine, or all of them, to renew their certificates.
    Renew(Option<MachineName>),
    /// Revokes every key of a machine.
    Revoke(MachineName),
    /// Starts a rotation to this CA.
    Rotate(Authority),
    /// Ends the current phase of a rotation, if no machine is still awaited.
    AdvanceRotation,
}

/// The TLS state apart from the enrolments.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TlsState {
    /// The policy.
    pub trust: Arc<Trust>,
    /// The join tokens, used ones included.
    pub join_tokens: BTreeMap<TokenName, JoinToken>,
}

impl Trust {
    /// Returns the trusted CAs, newest first.
    pub fn authorities(&self) -> impl Iterator<Item = &Authority> {
        self.next.iter().chain(&self.current).chain(&self.previous)
    }

    /// Returns whether a rotation is in progress.
    #[must_use]
    pub fn is_rotating(&self) -> bool {
        self.next.is_some() || self.previous.is_some()
    }

    /// Returns whether the current phase of a rotation waits for this machine.
    #[must_use]
    pub fn awaits(&self, enrolment: &Enrolment) -> bool {
        let id = |authority: &Option<Authority>| authority.as_ref().map(|authority| authority.id);
        let is_ready = |status: CertificateStatus| match self.next {
            Some(_) => status.trusts == id(&self.next),
            None => status.issuer == id(&self.current),
        };
        self.is_rotating() && !enrolment.revoked && !enrolment.status.is_some_and(is_ready)
    }
}

impl MachineRole {
    /// Returns whether the machine stores the log.
    #[must_use]
    pub fn is_node(self) -> bool {
        self != Self::Member
    }
}

impl fmt::Display for MachineRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Member => "member",
            Self::Witness => "witness",
            Self::Voter => "voter",
        })
    }
}

impl FromStr for MachineRole {
    type Err = Refusal;

    fn from_str(text: &str) -> Result<Self, Refusal> {
        let role = [Self::Voter, Self::Witness, Self::Member].into_iter().find(|role| role.to_string() == text);
        role.ok_or_else(|| Refusal::Invalid(format!("unknown role `{text}`: expected voter, witness or member")))
    }
}

impl fmt::Display for TlsMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Accept => "accept",
            Self::Prefer => "prefer",
            Self::Require => "require",
        })
    }
}

document! {
    /// The origin of a join token.
    struct JoinTokenOrigin {
        /// The access token that created it.
        creator: Option<TokenName> = since JOIN_TOKEN_CREATORS,
    }
}

/// The TLS part of the state.
#[derive(Debug, Clone, Default)]
pub(crate) struct Certificates {
    current: Single<TlsState>,
    /// By the hash of the public key.
    enrolments: Table<Digest, Arc<Enrolment>>,
    origins: Table<TokenName, Arc<JoinTokenOrigin>>,
}
