//! The interface through which other crates propose commands without depending on Raft. It performs no I/O itself.

use std::future::Future;

use crate::code::{Code, is_temporary_rejection};
use crate::command::{Reply, Request};
use crate::failure::Failure;
use crate::token::{Revision, Term};

/// A committed and applied entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Committed {
    /// The position of the entry in the log.
    pub revision: Revision,
    /// The reply. A refusal is committed too.
    pub reply: Reply,
}

/// Why a proposal has no reply. The command may still have been applied, unless the variant rules that out.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NotCommitted {
    /// There is no leader or no quorum. The entry was not appended.
    #[error("the cluster has no reachable leader")]
    NoLeader,
    /// No reply arrived. The entry may be applied now, later or never.
    #[error("the request timed out or was interrupted; the outcome is unknown")]
    Unknown,
    /// The node rejected the proposal, for example because its queue or disk is full, the command is too large, or
    /// permission is denied. The entry was not appended.
    #[error("not accepted: {0}")]
    Rejected(Failure),
}

impl From<Failure> for NotCommitted {
    fn from(failure: Failure) -> Self {
        Self::Rejected(failure)
    }
}

impl NotCommitted {
    /// Returns the stable code. A rejection that has none counts as overload.
    #[must_use]
    pub fn code(&self) -> &str {
        match self {
            Self::NoLeader => Code::Unavailable.as_str(),
            Self::Unknown => Code::OutcomeUnknown.as_str(),
            Self::Rejected(failure) => failure.code().unwrap_or(Code::Overloaded.as_str()),
        }
    }

    /// Returns the message that goes with [`Self::code`].
    #[must_use]
    pub fn reason(&self) -> String {
        match self {
            Self::NoLeader | Self::Unknown => self.to_string(),
            Self::Rejected(failure) => failure.without_code().to_string(),
        }
    }

    /// Returns whether the same request, with the same key, may succeed later: after an outage, a timeout, overload or
    /// a full disk. Any other rejection, such as for permission or size, is not retryable.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::NoLeader | Self::Unknown => true,
            Self::Rejected(_) => is_temporary_rejection(self.code()),
        }
    }
}

/// Proposes commands to the cluster.
pub trait Propose: Clone + Send + Sync + 'static {
    /// Returns the reply to `request` once it is committed and applied here. Forwards to the leader (one hop).
    ///
    /// Dropping the future leaves the outcome unknown.
    fn propose(&self, request: Request) -> impl Future<Output = Result<Committed, NotCommitted>> + Send;

    /// Returns the reply to a leader's own command; never forwarded (rule R5).
    ///
    /// Dropping the future leaves the outcome unknown.
    fn propose_internal(&self, request: Request) -> impl Future<Output = Result<Committed, NotCommitted>> + Send;

    /// Returns the term in which this node leads and has applied its first entry, if it does.
    fn leading(&self) -> Option<Term>;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejection_keeps_its_code_and_its_reason() {
        let newer = format!("LW{}", 9999);
        for code in Code::ALL.iter().map(|code| code.as_str()).chain([newer.as_str()]) {
            let rejected = NotCommitted::from(Failure::coded(code, "LW0503: nested"));
            assert_eq!((rejected.code(), rejected.reason().as_str()), (code, "LW0503: nested"));
            assert_eq!(rejected.is_retryable(), code == Code::Overloaded || code == Code::DiskFull, "{code}");
        }
    }

    #[test]
    fn outage_and_rejection_without_a_code_are_retryable() {
        let full = NotCommitted::Rejected("queue: full".into());
        assert_eq!((full.code(), full.reason().as_str()), (Code::Overloaded.as_str(), "queue: full"));
        assert!([full, NotCommitted::NoLeader, NotCommitted::Unknown].iter().all(NotCommitted::is_retryable));
    }
}
