//! The commands and events of services. They are stored by position, so the enums grow only at the end.

use serde::{Deserialize, Serialize};

use super::ServiceSpec;
use crate::command::info::{CommandInfo, Proposer};
use crate::failure::Failure;
use crate::name::{ServerName, ServiceName};
use crate::token::{FencingToken, Revision, Term};

/// A change to one service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceCommand {
    /// The service.
    pub service: ServiceName,
    /// The change.
    pub action: ServiceAction,
}

/// What a [`ServiceCommand`] does.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ServiceAction {
    /// Defines the service, or replaces its spec.
    Put {
        /// The spec.
        spec: ServiceSpec,
        /// The version that it must have; 0 if it must not exist.
        if_version: Option<u64>,
    },
    /// Deactivates the service, then deletes it.
    Remove {
        /// The version that it must have.
        if_version: Option<u64>,
    },
    /// Deactivates the service, then activates it on a running candidate.
    Move {
        /// The candidate.
        to: ServerName,
    },
    /// The leader grants an inactive service to a running candidate.
    Grant {
        /// The candidate.
        to: ServerName,
        /// The service's `modified` revision on which the decision rests.
        seen: Revision,
        /// The leader's term.
        term: Term,
    },
    /// The leader stops waiting for the agent. It withdraws an unclaimed grant, ends the wait for companions, or has
    /// the host of an overdue deactivation killed.
    TimeOut {
        /// The service's `modified` revision on which the decision rests.
        seen: Revision,
        /// The leader's term.
        term: Term,
    },
    /// The host's agent reports on an activation.
    Report {
        /// The activation's token.
        token: FencingToken,
        /// The host's start attempt that the report is about.
        attempt: u32,
        /// The report.
        report: ServiceReport,
    },
}

/// An agent's report on an activation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ServiceReport {
    /// The agent will run `activate` once this is committed.
    Claim,
    /// `activate` succeeded.
    Activated,
    /// `activate` could not be executed, so there is nothing to deactivate.
    NotStarted(Failure),
    /// `activate` failed, its result is unknown, or the health check failed too often without ever passing.
    ActivateFailed(Failure),
    /// The health check failed too often.
    Unhealthy(Failure),
    /// `deactivate` succeeded.
    Deactivated,
    /// `deactivate` failed or timed out.
    DeactivateFailed(Failure),
    /// Every process of the claimed attempt is dead. The host may restart in place.
    HostExited,
}

impl ServiceCommand {
    pub(crate) fn info(&self) -> CommandInfo<'_> {
        let operator = |name| Proposer::Operator.command(name).on("service", self.service.as_str()).in_transactions();
        match self.action {
            ServiceAction::Put { .. } => operator("put_service"),
            ServiceAction::Remove { .. } => operator("remove_service"),
            ServiceAction::Move { .. } => operator("move_service"),
            ServiceAction::Grant { term, .. } => Proposer::Leader(term).command("grant_service"),
            ServiceAction::TimeOut { term, .. } => Proposer::Leader(term).command("time_out_service"),
            ServiceAction::Report { .. } => Proposer::Agent(None).command("report_service"),
        }
    }

    /// Returns whether it is an agent's report.
    #[must_use]
    pub fn is_report(&self) -> bool {
        matches!(self.action, ServiceAction::Report { .. })
    }
}

/// Something that happened to a service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceEvent {
    /// The service.
    pub service: ServiceName,
    /// Its host and its fencing token at the time, if it was granted.
    pub host: Option<(ServerName, FencingToken)>,
    /// What happened.
    pub change: ServiceChange,
}

/// The kind of a [`ServiceEvent`]. A text is the reason, and may end with a program's output.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ServiceChange {
    /// The spec has this new version.
    Defined(u64),
    /// An operator requested a move to this server.
    Moving(ServerName),
    /// An operator requested its removal.
    Removing,
    /// It was deleted.
    Removed,
    /// It was granted.
    Granted,
    /// The agent claimed the grant.
    Activating,
    /// `activate` succeeded.
    Activated,
    /// The host exited, and may restart in place.
    HostExited,
    /// It must be deactivated.
    Deactivating(Failure),
    /// Its host must be killed.
    Fencing(Failure),
    /// It is known to be inactive. Without a host, the text is the outcome of a round.
    Inactive(Failure),
}
