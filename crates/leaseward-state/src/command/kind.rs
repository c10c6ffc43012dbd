//! Classifies commands: their names, and who may propose them.

use super::{Command, PublishSet};
use crate::timer::TimerCommand;

impl Command {
    /// Returns the command's name, for logs.
    #[must_use]
    pub fn name(&self) -> &'static str {
        match self {
            Self::OpenSession { .. } => "open_session",
            Self::OpenMachine(_) => "open_machine",
            Self::EndSession { .. } => "end_session",
            Self::CloseSessions { .. } => "close_sessions",
            Self::Acquire(_) => "acquire",
            Self::Withdraw { .. } => "withdraw",
            Self::Release { .. } => "release",
            Self::Revoke { .. } => "revoke",
            Self::EndDelay { .. } => "end_delay",
            Self::Cordon { .. } => "cordon",
            Self::LabelMachine { .. } => "label_machine",
            Self::RemoveMachine { .. } => "remove_machine",
            Self::PutServer { .. } => "put_server",
            Self::RemoveServer { .. } => "remove_server",
            Self::SetWanted { .. } => "set_wanted",
            Self::Move { .. } => "move",
            Self::Assign(_) => "assign",
            Self::GiveUp { .. } => "give_up",
            Self::ReportServer { .. } => "report_server",
            Self::Publish { .. } => "publish",
            Self::RemoveSet { .. } => "remove_set",
            Self::ReportSync { .. } | Self::ReportSyncUnder { .. } => "report_sync",
            Self::Atomic { .. } => "atomic",
            Self::Settle { .. } => "settle",
            Self::AcquireOpening { .. } => "acquire_opening",
            Self::RaiseFeatureLevel { .. } => "raise_feature_level",
            Self::Restart { .. } => "restart",
            Self::Pause { .. } => "pause",
            Self::ConfirmDead { .. } => "confirm_dead",
            Self::PutPolicy { .. } => "put_policy",
            Self::Relocate { .. } => "relocate",
            Self::Quarantine { .. } => "quarantine",
            Self::EndPauses { .. } => "end_pauses",
            Self::ProveDead { .. } => "prove_dead",
            Self::NoteVoters { .. } => "note_voters",
            Self::Suspect { .. } => "suspect",
            Self::Prepare { .. } => "prepare",
            Self::ReportPrepared { .. } => "report_prepared",
            Self::PutSet { .. } => "put_set",
            Self::PinSet { .. } => "pin_set",
            Self::Resync { .. } => "resync",
            Self::SteerRollout { .. } => "steer_rollout",
            Self::StepRollout { .. } => "step_rollout",
            Self::ReportProgram { .. } => "report_program",
            Self::ChangeToken { .. } => "change_token",
            Self::As { command, .. } | Self::Authorized { command, .. } => command.name(),
            Self::Timer(command) => command.name(),
            Self::SetMaxTtl { .. } => "set_max_ttl",
            Self::EndRestoreWait => "end_restore_wait",
            Self::Tls(_) => "tls",
            Self::Note(_) => "note",
            Self::ReportNetwork { .. } => "report_network",
            Self::Service(command) => command.name(),
        }
    }

    /// Returns the config versions that it publishes, also within a transaction.
    pub fn publications_mut(&mut self) -> Vec<&mut PublishSet> {
        match self {
            Self::Publish { sets, .. } => sets.iter_mut().collect(),
            Self::Atomic { commands, .. } => commands.iter_mut().flat_map(Self::publications_mut).collect(),
            Self::As { command, .. } | Self::Authorized { command, .. } => command.publications_mut(),
            _ => Vec::new(),
        }
    }

    /// Returns whether only a leader may propose it, for itself: such a command is never forwarded (rule R5).
    #[must_use]
    pub fn is_internal(&self) -> bool {
        match self {
            Self::CloseSessions { .. }
            | Self::EndDelay { .. }
            | Self::Assign(_)
            | Self::GiveUp { .. }
            | Self::Settle { .. }
            | Self::Relocate { .. }
            | Self::Quarantine { .. }
            | Self::EndPauses { .. }
            | Self::ProveDead { .. }
            | Self::NoteVoters { .. }
            | Self::Suspect { .. }
            | Self::Prepare { .. }
            | Self::StepRollout { .. }
            | Self::RaiseFeatureLevel { .. } => true,
            Self::Atomic { commands, .. } => commands.iter().any(Self::is_internal),
            Self::Service(command) => command.is_internal(),
            Self::As { command, .. } | Self::Authorized { command, .. } => command.is_internal(),
            Self::Timer(command) => matches!(**command, TimerCommand::Advance { .. }),
            _ => false,
        }
    }

    /// Returns whether programs and agents propose it, for themselves: sessions, leases, and what a machine or a program says
    /// of itself. Everything else is asked of the API by somebody who may.
    #[must_use]
    pub fn is_of_programs(&self) -> bool {
        match self {
            Self::OpenSession { .. }
            | Self::OpenMachine(_)
            | Self::EndSession { .. }
            | Self::Acquire(_)
            | Self::AcquireOpening { .. }
            | Self::Withdraw { .. }
            | Self::Release { .. }
            | Self::ReportServer { .. }
            | Self::ReportPrepared { .. }
            | Self::ReportNetwork { .. }
            | Self::ReportSync { .. }
            | Self::ReportSyncUnder { .. }
            | Self::ReportProgram { .. } => true,
            Self::Service(command) => command.is_report(),
            Self::Atomic { commands, .. } => commands.iter().all(Self::is_of_programs),
            Self::Timer(command) => command.operates_on().is_none() && !self.is_internal(),
            _ => false,
        }
    }
}

impl Command {
    /// Returns whether a session may be opened by it: whoever asked believes in it from then on, as by a renewal
    /// (rule R4).
    #[must_use]
    pub fn opens_session(&self) -> bool {
        match self {
            Self::OpenSession { .. } | Self::OpenMachine(_) | Self::AcquireOpening { .. } => true,
            Self::Atomic { commands, .. } => commands.iter().any(Self::opens_session),
            Self::As { command, .. } | Self::Authorized { command, .. } => command.opens_session(),
            Self::Timer(command) => matches!(**command, TimerCommand::OpenWorker { .. }),
            _ => false,
        }
    }
}
