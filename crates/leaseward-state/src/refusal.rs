//! Refusals: why a command changed nothing. Each has a stable error code.
//!
//! Invariants: a code never changes its meaning, and every code has a page in `docs/errors/`, which a test checks.

use serde::{Deserialize, Serialize};

use crate::code::Code;
use crate::token::{FencingToken, SessionId};

/// Why a command was refused.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Refusal {
    /// A name, path, text or number is not allowed.
    #[error("{0}")]
    Invalid(String),
    /// The time to live is outside the allowed range.
    #[error("a TTL of {ttl_ms} ms is outside the allowed range of {min_ms} to {max_ms} ms")]
    Ttl {
        /// The requested TTL, in milliseconds.
        ttl_ms: u64,
        /// The floor, in milliseconds.
        min_ms: u64,
        /// The ceiling, in milliseconds.
        max_ms: u64,
    },
    /// A bound of the state is reached.
    #[error("the limit of {max} {what} has been reached")]
    TooMany {
        /// The kind of object that is limited.
        what: String,
        /// The bound.
        max: u64,
    },
    /// The object does not exist.
    #[error("{kind}/{name} does not exist")]
    NotFound {
        /// The kind of object.
        kind: String,
        /// The object's name.
        name: String,
    },
    /// The object exists already.
    #[error("{kind}/{name} already exists")]
    Exists {
        /// The kind of object.
        kind: String,
        /// The object's name.
        name: String,
    },
    /// Another holder has the lease.
    #[error("lease/{lease} is held by {holder} under token {token}")]
    Held {
        /// The lease.
        lease: String,
        /// The current holder.
        holder: String,
        /// The token of the grant.
        token: FencingToken,
    },
    /// The last holder of the lease expired and its delay is not over.
    #[error("lease/{lease} {}", delayed(*.token))]
    Delayed {
        /// The lease.
        lease: String,
        /// The token that is over. 0 if it is unknown, because the cluster was restored.
        token: FencingToken,
    },
    /// The token is not the present one.
    #[error("token {given} of lease/{lease} is stale: {}", present(.current))]
    StaleToken {
        /// The lease.
        lease: String,
        /// The token that was given.
        given: FencingToken,
        /// The token under which it is held now, if it is.
        current: Option<FencingToken>,
    },
    /// The session is over or was never open.
    #[error("session {session} has ended or does not exist")]
    NoSession {
        /// The session.
        session: SessionId,
    },
    /// The object has another version than the writer thought.
    #[error("{kind}/{name} is at version {current}, not {expected}")]
    Version {
        /// The kind of object.
        kind: String,
        /// The object's name.
        name: String,
        /// The version the writer thought it has.
        expected: u64,
        /// The version it has.
        current: u64,
    },
    /// The command came from a leader that was deposed meanwhile, or from an outdated view.
    #[error("the request is outdated: {0}")]
    Outdated(String),
    /// The object's current state does not allow the command.
    #[error("request refused for {kind}/{name}: {why}")]
    InUse {
        /// The kind of object.
        kind: String,
        /// The object's name.
        name: String,
        /// The reason.
        why: String,
    },
    /// A command inside an atomic command was refused, so all were.
    #[error("part {part} of the transaction was refused: {refusal}")]
    Part {
        /// The index of the refused part, from 0.
        part: u32,
        /// The part's refusal.
        #[serde(deserialize_with = "crate::nested::bounded")]
        refusal: Box<Self>,
    },
    /// The command came with a newer release, and some node may not be able to read it.
    #[error(
        "the cluster is at feature level {level}, but this command needs {needs}: some node may run an older release"
    )]
    FeatureLevel {
        /// The level it came with.
        needs: u32,
        /// The cluster's level.
        level: u32,
    },
    /// The config sets would have more bytes together than the cluster's policy allows.
    #[error(
        "the retained versions of all config sets would grow from {has} to {would} bytes, but `config_bytes_max` \
         is {max}"
    )]
    ConfigFull {
        /// Bytes that they have.
        has: u64,
        /// Bytes that they would have.
        would: u64,
        /// Bytes that the policy allows.
        max: u64,
    },
    /// The principal may not propose the command.
    #[error("{0}")]
    Denied(String),
    /// The join token has enrolled another key.
    #[error("join token {token} was already used by {by}")]
    JoinTokenUsed {
        /// The token.
        token: String,
        /// The machine that used it.
        by: String,
    },
    /// The join token is unknown, has expired, or is for another machine or role.
    #[error("join token {token} {why}")]
    JoinTokenInvalid {
        /// The token.
        token: String,
        /// What is wrong with it.
        why: String,
    },
}

fn delayed(token: FencingToken) -> String {
    if token == FencingToken::UNKNOWN {
        let fix = "wait, or stop all earlier holders and run `leaseward lease resume`";
        return format!("may still have a holder from before the cluster was restored: {fix}");
    }
    format!("is still in its lock-delay after the grant with token {token} ended")
}

fn present(current: &Option<FencingToken>) -> String {
    current.map_or_else(
        || "the lease is not held".to_owned(),
        |token| format!("the lease is now held under token {token}"),
    )
}

impl Refusal {
    /// Returns the stable code of its page.
    #[must_use]
    pub fn code(&self) -> &'static str {
        match self {
            Self::Invalid(_) => Code::Invalid.as_str(),
            Self::Ttl { .. } => Code::TtlOutOfRange.as_str(),
            Self::TooMany { .. } => Code::LimitReached.as_str(),
            Self::Held { .. } => Code::LeaseHeld.as_str(),
            Self::StaleToken { .. } => Code::StaleToken.as_str(),
            Self::NoSession { .. } => Code::SessionEnded.as_str(),
            Self::Delayed { .. } => Code::LeaseDelayed.as_str(),
            Self::Outdated(_) => Code::OutdatedView.as_str(),
            Self::NotFound { .. } => Code::NotFound.as_str(),
            Self::Exists { .. } => Code::AlreadyExists.as_str(),
            Self::Version { .. } => Code::VersionConflict.as_str(),
            Self::InUse { .. } => Code::WrongState.as_str(),
            Self::Part { refusal, .. } => refusal.code(),
            Self::FeatureLevel { .. } => Code::FeatureLevelTooLow.as_str(),
            Self::ConfigFull { .. } => Code::ConfigQuota.as_str(),
            Self::Denied(_) => Code::PermissionDenied.as_str(),
            Self::JoinTokenUsed { .. } => Code::JoinTokenUsed.as_str(),
            Self::JoinTokenInvalid { .. } => Code::JoinTokenInvalid.as_str(),
        }
    }
}

pub(crate) fn not_found(kind: &str, name: impl ToString) -> Refusal {
    Refusal::NotFound { kind: kind.into(), name: name.to_string() }
}

/// Checks the condition of a write. Version 0 stands for an object that does not exist.
pub(crate) fn check_version(
    kind: &str,
    name: &str,
    current: Option<u64>,
    expected: Option<u64>,
) -> Result<(), Refusal> {
    let current = current.unwrap_or(0);
    match expected.filter(|expected| *expected != current) {
        None => Ok(()),
        Some(0) => Err(Refusal::Exists { kind: kind.into(), name: name.into() }),
        Some(expected) => Err(Refusal::Version { kind: kind.into(), name: name.into(), expected, current }),
    }
}
