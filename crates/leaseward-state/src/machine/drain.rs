//! The records and commands that give a drain its deadline and its outcome. The cordon is what moves the servers.

use serde::{Deserialize, Serialize};

use super::Cordon;
use crate::command::info::{CommandInfo, Proposer};
use crate::doc::{Document, document};
use crate::feature::QUERIES;
use crate::name::{MachineName, ServerName};
use crate::token::{ClusterMillis, Revision, Term};

document! {
    /// A drain that is running, or that failed and has left its cordon in place.
    pub struct DrainProgress {
        /// The entry that requested it.
        pub id: Revision = since QUERIES,
        /// When it fails unless it has finished.
        pub deadline: ClusterMillis = since QUERIES,
        /// The servers that it has moved, and that are not ready elsewhere yet.
        pub moving: Vec<ServerName> = since QUERIES,
        /// Whether it missed its deadline.
        pub has_failed: bool = since QUERIES,
    }
}

document! {
    /// How a drain ended.
    pub struct DrainOutcome {
        /// What the leader was still waiting for at the deadline. `None` if the drain finished.
        pub obstacles: Option<String> = since QUERIES,
    }
}

/// Begins or ends a drain.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum DrainCommand {
    /// Drains a machine, or gives its running drain a new deadline.
    Begin {
        /// The machine.
        machine: MachineName,
        /// The cordon to set on the machine.
        cordon: Cordon,
        /// The time until the deadline, in milliseconds of cluster time.
        within_ms: u64,
    },
    /// Records that a drain has finished, or has missed its deadline.
    End {
        /// The machine.
        machine: MachineName,
        /// The entry that requested the drain.
        id: Revision,
        /// What remains. `None` if the drain has finished.
        obstacles: Option<String>,
        /// The term of the leader that decided it.
        term: Term,
    },
}

impl Document for DrainCommand {
    fn level(&self) -> u32 {
        match self {
            Self::Begin { .. } | Self::End { .. } => QUERIES,
        }
    }
}

impl DrainCommand {
    pub(crate) fn info(&self) -> CommandInfo<'_> {
        match self {
            Self::Begin { machine, .. } => {
                Proposer::Operator.command("drain").on("machine", machine.as_str()).in_transactions()
            }
            Self::End { term, .. } => Proposer::Leader(*term).command("end_drain"),
        }
    }
}
