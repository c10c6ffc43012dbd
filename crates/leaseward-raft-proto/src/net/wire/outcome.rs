//! The result of a proposal, as it is sent.

use leaseward_state::propose::{Committed, NotCommitted};
use leaseward_state::{Failure, Reply, Revision};
use serde::{Deserialize, Serialize};

/// The result of a proposal.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// The command is committed and applied.
    Committed {
        /// The revision at which the command was applied.
        revision: Revision,
        /// The state machine's reply, which may be a refusal.
        reply: Reply,
    },
    /// No leader accepted the command, so it was not appended.
    NotLeader,
    /// The command may or may not take effect. Retry only with the same idempotency key.
    Unknown,
    /// The command was rejected before it was appended.
    Overloaded(Failure),
}

impl From<Result<Committed, NotCommitted>> for Outcome {
    fn from(result: Result<Committed, NotCommitted>) -> Self {
        match result {
            Ok(committed) => Self::Committed { revision: committed.revision, reply: committed.reply },
            Err(NotCommitted::NoLeader) => Self::NotLeader,
            Err(NotCommitted::Unknown) => Self::Unknown,
            Err(NotCommitted::Rejected(reason)) => Self::Overloaded(reason),
        }
    }
}

impl From<Outcome> for Result<Committed, NotCommitted> {
    fn from(outcome: Outcome) -> Self {
        match outcome {
            Outcome::Committed { revision, reply } => Ok(Committed { revision, reply }),
            Outcome::NotLeader => Err(NotCommitted::NoLeader),
            Outcome::Unknown => Err(NotCommitted::Unknown),
            Outcome::Overloaded(reason) => Err(NotCommitted::Rejected(reason)),
        }
    }
}
