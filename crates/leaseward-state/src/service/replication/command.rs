//! The commands of planned moves and rounds.

use serde::{Deserialize, Serialize};

use super::{Duty, HostRun, Position};
use crate::command::info::{CommandInfo, Proposer};
use crate::doc::Document;
use crate::failure::Failure;
use crate::feature::{REPLICAS, WATCHED_REPLICAS};
use crate::name::{ServerName, ServiceName};
use crate::token::{Revision, Term};

/// A change to one service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaCommand {
    pub(crate) service: ServiceName,
    pub(crate) action: ReplicaAction,
}

/// What a command does. `seen` is the service's `modified` revision on which the leader's decision rests.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReplicaAction {
    /// An operator moves the service, and accepts the loss of the writes that the target lacks.
    Force {
        /// The target.
        to: ServerName,
    },
    /// The leader begins a planned move.
    HandOver {
        /// The target.
        to: ServerName,
        /// The service's revision.
        seen: Revision,
        /// The leader's term.
        term: Term,
    },
    /// The leader stops waiting for the target of a planned move.
    RollBack {
        /// The reason.
        why: String,
        /// The service's revision.
        seen: Revision,
        /// The leader's term.
        term: Term,
    },
    /// An agent begins a planned move, because it is about to restart the primary's host.
    StepDown(HostRun),
    /// An agent reports the result of a duty.
    Report(HostRun, Duty, DutyResult),
}

/// The result of `follow`, `follow_check` or `position`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum DutyResult {
    /// `follow` succeeded.
    Followed,
    /// `position` printed this.
    At(Position),
    /// The command failed. The reason may end with its output.
    Failed(Failure),
    /// `position` printed this, and that the instance became a primary without `activate`.
    Diverged(Position),
    /// `follow_check` passed, and printed this lag.
    Healthy(Option<u64>),
}

impl Document for ReplicaCommand {
    fn level(&self) -> u32 {
        match self.action {
            ReplicaAction::Report(_, Duty::Check(_), _)
            | ReplicaAction::Report(.., DutyResult::Diverged(_) | DutyResult::Healthy(_)) => WATCHED_REPLICAS,
            _ => REPLICAS,
        }
    }
}

impl ReplicaCommand {
    pub(crate) fn info(&self) -> CommandInfo<'_> {
        match &self.action {
            ReplicaAction::Force { .. } => {
                Proposer::Operator.command("force_service").on("service", self.service.as_str()).in_transactions()
            }
            ReplicaAction::HandOver { term, .. } => Proposer::Leader(*term).command("hand_over_service"),
            ReplicaAction::RollBack { term, .. } => Proposer::Leader(*term).command("roll_back_service"),
            ReplicaAction::StepDown(run) => Proposer::Agent(Some(&run.machine)).command("step_down_service"),
            ReplicaAction::Report(run, ..) => Proposer::Agent(Some(&run.machine)).command("report_replica"),
        }
    }
}
