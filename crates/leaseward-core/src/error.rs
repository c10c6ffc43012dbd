//! The library's error types.

use std::fmt;

use leaseward_raft_proto::net::connection::CallError;
use leaseward_raft_proto::tls::TlsError;
use leaseward_state::code::is_temporary_rejection;
use leaseward_state::propose::NotCommitted;
use leaseward_state::{BadName, Code, FencingToken, LeaseName, Refusal};

/// An error from this library. [`Error::code`] identifies its page in `leaseward explain`.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// No node is reachable, or the cluster has no leader or quorum (`LW0501`).
    #[error("the cluster is unavailable: {0}")]
    Unavailable(String),
    /// The request timed out (`LW0502`). A write may have been applied, or may still be.
    #[error("timed out waiting for the cluster; the outcome is unknown")]
    Unknown,
    /// The replicated state machine rejected the command.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// The request failed outside the state machine, for example through overload or missing content.
    #[error("{code}: {why}")]
    Failed {
        /// The stable error code.
        code: String,
        /// The reason.
        why: String,
    },
    /// The wait for a lease timed out or was cancelled (`LW0202`).
    #[error("the lease was not granted: the wait timed out or was cancelled")]
    NotGranted,
    /// A held lease was lost (`LW0201`).
    #[error(transparent)]
    Lost(#[from] LeaseLost),
    /// A config file cannot be watched. [`crate::Cluster::config`] lists the codes.
    #[error("{code}: {why}")]
    Config {
        /// The stable error code.
        code: &'static str,
        /// The reason.
        why: String,
    },
    /// A name is invalid (`LW0101`).
    #[error(transparent)]
    Name(#[from] BadName),
    /// A node, agent or remote manager failed to start.
    #[error("{code}: {why}")]
    Start {
        /// The stable error code.
        code: String,
        /// The reason.
        why: String,
    },
}

/// A result whose error type defaults to this library's.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Returns the error of a request on a closed client.
pub(crate) fn client_closed() -> CallError {
    let why = "this cluster handle was shut down: connect, or start the node, again".into();
    CallError::Refused { code: Code::ShutDown.into(), why }
}

impl Error {
    /// Returns the error of a call on a handle that was shut down.
    pub(crate) fn shut_down() -> Self {
        client_closed().into()
    }

    /// Returns the stable error code, such as `LW0501`. Match on it instead of the message.
    #[must_use]
    pub fn code(&self) -> &str {
        match self {
            Self::Unavailable(_) => Code::Unavailable.as_str(),
            Self::Unknown => Code::OutcomeUnknown.as_str(),
            Self::Refused(refusal) => refusal.code(),
            Self::Failed { code, .. } | Self::Start { code, .. } => code,
            Self::Config { code, .. } => code,
            Self::NotGranted => Code::LeaseHeld.as_str(),
            Self::Lost(_) => Code::LeaseLost.as_str(),
            Self::Name(_) => Code::Invalid.as_str(),
        }
    }

    /// Returns whether the failure is temporary: an outage, a timeout, a lease not granted, overload or a full disk.
    ///
    /// This includes [`Error::Unknown`], after which repeating a write may apply it twice.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Unavailable(_) | Self::Unknown | Self::NotGranted => true,
            Self::Failed { code, .. } => is_temporary_rejection(code) || *code == Code::OutcomeUnknown,
            _ => false,
        }
    }
}

impl From<leaseward_state::value::BadValue> for Error {
    fn from(error: leaseward_state::value::BadValue) -> Self {
        Self::Failed { code: Code::BadValue.into(), why: error.to_string() }
    }
}

impl From<CallError> for Error {
    fn from(error: CallError) -> Self {
        match error {
            CallError::Broken(why) => Self::Unavailable(why),
            CallError::Timeout | CallError::Silent => Self::Unknown,
            CallError::Refused { code, why } => Self::Failed { code, why },
        }
    }
}

impl From<TlsError> for Error {
    fn from(error: TlsError) -> Self {
        Self::Failed { code: error.code.into(), why: error.why }
    }
}

impl From<NotCommitted> for Error {
    fn from(error: NotCommitted) -> Self {
        match error {
            NotCommitted::NoLeader => Self::Unavailable("no leader".into()),
            NotCommitted::Unknown => Self::Unknown,
            NotCommitted::Rejected(_) => Self::Failed { code: error.code().into(), why: error.reason() },
        }
    }
}

/// Why a lease was lost. The loss is reported before another holder can exist.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum LostReason {
    /// The lease was not renewed in time by the holder's clock, or the runtime that acquired it shut down.
    Expired,
    /// The cluster reported that the lease was revoked or its session ended.
    Revoked,
    /// The program released or dropped the lease.
    Released,
    /// The program called [`Cluster::shutdown`](crate::Cluster::shutdown).
    ShutDown,
    /// The lease expired, and the last renewal was refused because the access token has expired or was revoked.
    Unauthenticated,
    /// The lease expired, and the last renewal was refused with this error code.
    Refused(&'static str),
}

impl fmt::Display for LostReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Expired => "renewal timed out",
            Self::Revoked => "revoked by the cluster",
            Self::Released => "released by the holder",
            Self::ShutDown => "the cluster handle was shut down",
            Self::Unauthenticated => "renewal refused: the access token has expired or was revoked",
            Self::Refused(code) => return write!(f, "renewal refused with {code}; see `leaseward explain {code}`"),
        })
    }
}

/// The loss of a lease. The holder must stop the work that the lease protects.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("lease {lease} (token {token}) is lost: {reason}")]
pub struct LeaseLost {
    /// The name of the lease.
    pub lease: LeaseName,
    /// The fencing token, which must not be used again.
    pub token: FencingToken,
    /// The cause of the loss.
    pub reason: LostReason,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejected_proposal_keeps_its_code_and_is_not_retryable_for_permission_or_size() {
        for (code, is_retryable) in
            [(Code::PermissionDenied, false), (Code::LimitReached, false), (Code::DiskFull, true)]
        {
            let error = Error::from(NotCommitted::from(leaseward_state::Failure::coded(code, "why")));
            assert_eq!((error.code(), error.is_retryable()), (code.as_str(), is_retryable));
            assert_eq!(error.to_string(), format!("{code}: why"));
        }
    }
}
