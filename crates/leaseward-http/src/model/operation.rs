//! Types for long-running operations.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::{Duration, StringU64, Time};

/// The state of an operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum OperationPhase {
    /// The operation is in progress.
    Running,
    /// The operation completed, and the servers that it started have stayed up.
    Done,
    /// The operation will not complete without intervention.
    Failed,
    /// A later request replaced the operation before it completed.
    Superseded,
}

impl OperationPhase {
    /// Returns the phase's JSON value.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Running => "running",
            Self::Done => "done",
            Self::Failed => "failed",
            Self::Superseded => "superseded",
        }
    }
}

/// A long-running operation on a server or machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Operation {
    /// The operation's ID: the revision at which it was requested.
    pub id: StringU64,
    /// The action: `start`, `stop`, `restart`, `move` or `drain`.
    pub verb: String,
    /// The server or machine that the operation acts on.
    #[schema(example = "server/pay-1")]
    pub subject: String,
    /// The target machine of a move.
    pub to: Option<String>,
    /// The operation's state.
    pub phase: OperationPhase,
    /// A one-sentence summary.
    pub sentence: String,
    /// Time of the request.
    pub asked: Time,
    /// Time at which the operation ended.
    pub ended: Option<Time>,
    /// Time from when the server began to stop until it was back in service, if both happened in this operation.
    pub out_of_service: Option<Duration>,
    /// The operation's events, oldest first.
    pub steps: Vec<OperationStep>,
    /// The servers that are blocked.
    #[serde(default)]
    pub waits: Vec<OperationWait>,
}

/// A server that is blocked from starting or from leaving its machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct OperationWait {
    /// The server.
    pub server: String,
    /// The reason, such as why each machine is not eligible.
    pub why: String,
}

/// An event during an operation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct OperationStep {
    /// The event's revision.
    pub revision: StringU64,
    /// Time of the event.
    pub at: Time,
    /// A human-readable description.
    pub text: String,
}

/// Operations, oldest first.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct OperationList {
    /// The revision to watch from.
    pub revision: StringU64,
    /// The operations that are still in the event history.
    pub items: Vec<Operation>,
    /// The `page` value for the next page, if there is one.
    pub next_page: Option<String>,
}
