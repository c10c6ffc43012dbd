//! Describes each command: its name, its proposer, its feature level, and the times that it sets.

use super::{Command, PublishSet};
use crate::access::Role;
use crate::command::info::{CommandInfo, Proposer};
use crate::command::named::NamedCommand;
use crate::config::links::Links;
use crate::feature::{
    ANY_LINKS, GATEWAYS, HOOK_SUCCESS_CODES, LABEL_OVERRIDES, PRINCIPALS, SAFEGUARDS, SERVER_OPTIONS, SESSION_HOSTS,
    TIMERS_AND_SERVICES,
};
use crate::server::{FenceCapability, FenceLevel};
use crate::tls::TlsChange;

impl Command {
    pub(crate) fn info<'a>(&'a self) -> CommandInfo<'a> {
        use Proposer::{Agent, Client, Leader, Node, Operator};
        let operator = |name, kind, object: &'a str| Operator.command(name).on(kind, object).in_transactions();
        match self {
            Self::OpenSession { ttl_ms, .. } => Client(None).command("open_session").opens(*ttl_ms),
            Self::AcquireOpening { ttl_ms, acquire, .. } => Client(None)
                .command("acquire_opening")
                .opens(*ttl_ms)
                .delays("a lock delay", Some(acquire.lock_delay_ms)),
            Self::Acquire(acquire) => Client(Some(acquire.session))
                .command("acquire")
                .in_transactions()
                .delays("a lock delay", Some(acquire.lock_delay_ms)),
            Self::Release { .. } => Client(None).command("release").in_transactions(),
            Self::EndSession { session, .. } => Client(Some(*session)).command("end_session"),
            Self::Withdraw { session, .. } => Client(Some(*session)).command("withdraw"),
            Self::ReportProgram { session, .. } => Client(Some(*session)).command("report_program"),

            Self::OpenMachine(open) => {
                let watchdog = FenceCapability { level: FenceLevel::F4, watchdog_ms: open.profile.watchdog_ms };
                let info = Agent(Some(&open.machine)).command("open_machine").opens(open.ttl_ms);
                info.delays("the watchdog's grace period", watchdog.grace_ms(FenceLevel::F4))
            }
            Self::ReportServer { .. } => Agent(None).command("report_server"),
            Self::ReportSyncUnder { machine, .. } | Self::ReportSync { machine, .. } => {
                Agent(Some(machine)).command("report_sync")
            }
            Self::ReportPrepared { machine, .. } => Agent(Some(machine)).command("report_prepared"),
            Self::ReportNetwork { machine, .. } => Agent(Some(machine)).command("report_network"),

            Self::Revoke { lease, .. } => Operator.command("revoke").on("lease", lease.as_str()),
            Self::ChangeToken { name, .. } => Operator.command("change_token").on("token", name.as_str()),
            Self::RemoveMachine { machine } => Operator.command("remove_machine").on("machine", machine.as_str()),
            Self::Cordon { machine, .. } => operator("cordon", "machine", machine.as_str()),
            Self::LabelMachine { machine, .. } => operator("label_machine", "machine", machine.as_str()),
            Self::ConfirmDead { machine, .. } => operator("confirm_dead", "machine", machine.as_str()),
            Self::PutServer { server, spec, .. } => {
                operator("put_server", "server", server.as_str()).delays("a grace period", spec.grace_ms)
            }
            Self::RemoveServer { server, .. } => operator("remove_server", "server", server.as_str()),
            Self::SetWanted { server, .. } => operator("set_wanted", "server", server.as_str()),
            Self::Move { server, .. } => operator("move", "server", server.as_str()),
            Self::Restart { server, .. } => operator("restart", "server", server.as_str()),
            Self::Pause { server, .. } => operator("pause", "server", server.as_str()),
            Self::PutSet { set, .. } => operator("put_set", "config", set.as_str()),
            Self::RemoveSet { set, .. } => operator("remove_set", "config", set.as_str()),
            Self::PinSet { set, .. } => operator("pin_set", "config", set.as_str()),
            Self::Resync { set, .. } => operator("resync", "config", set.as_str()),
            Self::SteerRollout { set, .. } => operator("steer_rollout", "config", set.as_str()),
            Self::Publish { .. } => Operator.command("publish").in_transactions(),
            Self::PutPolicy { .. } => Operator.command("put_policy").in_transactions(),

            Self::Assign(assign) => Leader(assign.term).command("assign"),
            Self::CloseSessions { term, .. } => Leader(*term).command("close_sessions"),
            Self::EndDelay { term, .. } => Leader(*term).command("end_delay"),
            Self::GiveUp { term, .. } => Leader(*term).command("give_up"),
            Self::Settle { term, .. } => Leader(*term).command("settle"),
            Self::Relocate { term, .. } => Leader(*term).command("relocate"),
            Self::Quarantine { term, .. } => Leader(*term).command("quarantine"),
            Self::EndPauses { term, .. } => Leader(*term).command("end_pauses"),
            Self::ProveDead { term, .. } => Leader(*term).command("prove_dead"),
            Self::NoteVoters { term, .. } => Leader(*term).command("note_voters"),
            Self::Suspect { term, .. } => Leader(*term).command("suspect"),
            Self::Prepare { term, .. } => Leader(*term).command("prepare"),
            Self::StepRollout { term, .. } => Leader(*term).command("step_rollout"),
            Self::RaiseFeatureLevel { term, .. } => Leader(*term).command("raise_feature_level"),

            Self::Note(_) => Node.command("note"),
            Self::Tls(change) => match &**change {
                TlsChange::JoinToken(name, _) => Node.command("tls").on("token", name.as_str()),
                TlsChange::Enrol(enrol) => Node.command("tls").on("machine", enrol.subject.name.as_str()),
                TlsChange::Renew(Some(name)) | TlsChange::Revoke(name) => {
                    Node.command("tls").on("machine", name.as_str())
                }
                _ => Node.command("tls"),
            },

            // These are judged by their parts.
            Self::Atomic { .. } => Node.command("atomic"),
            Self::As { command, .. } | Self::Authorized { command, .. } | Self::FromHost { command, .. } => {
                Node.command(command.name())
            }

            Self::Timer(command) => command.info(),
            Self::Service(command) => command.info(),
            Self::Extended { put, .. } => CommandInfo { proposer: Operator, ..put.info() },
            Self::Named(command) => command.get().map_or(Operator.command("unknown"), NamedCommand::info),
        }
    }

    /// Returns the first result for this command, or for the commands that it contains.
    fn find_in_parts<T>(&self, find: &impl Fn(CommandInfo<'_>) -> Option<T>) -> Option<T> {
        match self {
            Self::Atomic { commands, .. } => commands.iter().find_map(|part| part.find_in_parts(find)),
            Self::As { command, .. } | Self::Authorized { command, .. } | Self::FromHost { command, .. } => {
                command.find_in_parts(find)
            }
            _ => find(self.info()),
        }
    }

    /// Returns the command's name, for logs.
    #[must_use]
    pub fn name(&self) -> &'static str {
        self.info().name
    }

    /// Returns whether only a leader may propose it, for itself: such a command is never forwarded (rule R5).
    #[must_use]
    pub fn is_internal(&self) -> bool {
        self.find_in_parts(&|info| matches!(info.proposer, Proposer::Leader(_)).then_some(())).is_some()
    }

    /// Returns whether programs and agents propose it for themselves, as they do sessions, leases and reports.
    #[must_use]
    pub fn is_of_programs(&self) -> bool {
        match self {
            Self::Atomic { commands, .. } => commands.iter().all(Self::is_of_programs),
            _ => matches!(self.info().proposer, Proposer::Agent(_) | Proposer::Client(_)),
        }
    }

    /// Returns whether it may open a session. Its proposer then counts the session as renewed (rule R4).
    #[must_use]
    pub fn opens_session(&self) -> bool {
        self.find_in_parts(&|info| info.ttl_ms).is_some()
    }

    pub(super) fn opens_client_session(&self) -> bool {
        self.find_in_parts(&|info| info.ttl_ms.filter(|_| matches!(info.proposer, Proposer::Client(_)))).is_some()
    }

    /// Returns a session TTL that it sets above `max_ms`.
    #[doc(hidden)]
    #[must_use]
    pub fn ttl_above(&self, max_ms: u64) -> Option<u64> {
        self.find_in_parts(&|info| info.ttl_ms.filter(|ms| *ms > max_ms))
    }

    /// Returns the name and length of a grace period or lock delay that it sets above `max_ms`.
    #[doc(hidden)]
    #[must_use]
    pub fn delay_above(&self, max_ms: u64) -> Option<(&'static str, u64)> {
        self.find_in_parts(&|info| info.delay_ms.filter(|(_, ms)| *ms > max_ms))
    }

    /// Returns the feature level that this command came with, or 0 if the first release had it.
    #[must_use]
    pub fn feature_level(&self) -> u32 {
        if let Some(stored) = self.lowered() {
            return stored.feature_level();
        }

        match self {
            Self::As { command, .. } => command.feature_level().max(PRINCIPALS),
            Self::Authorized { command, .. } => command.feature_level().max(SAFEGUARDS),
            Self::FromHost { command, .. } => command.feature_level().max(SESSION_HOSTS),
            Self::Named(command) => command.level(),
            Self::Extended { put, extension } => put.feature_level().max(extension.level()),
            Self::Tls(_) | Self::Note(_) => PRINCIPALS,
            Self::Timer(_) => TIMERS_AND_SERVICES,
            Self::LabelMachine { .. } => LABEL_OVERRIDES,
            Self::ChangeToken { token: Some(token), .. } if token.roles.contains(&Role::Metrics) => PRINCIPALS,
            Self::ReportNetwork { report, .. } if report.faults.values().any(|it| it.is_test_result()) => GATEWAYS,
            Self::ReportNetwork { .. } => SERVER_OPTIONS,
            Self::Service(_) => TIMERS_AND_SERVICES,
            Self::PutServer { spec, .. } if spec.has_options() => SERVER_OPTIONS,
            Self::PutServer { spec, .. } if spec.hooks.values().any(|hook| hook.success_codes.is_some()) => {
                HOOK_SUCCESS_CODES
            }
            Self::PutSet { spec, .. } if spec.links == Links::Any => ANY_LINKS,
            Self::PutSet { spec, .. } if spec.has_hook_options() => SERVER_OPTIONS,
            Self::Atomic { commands, .. } => commands.iter().map(Self::feature_level).max().unwrap_or(0),
            _ => 0,
        }
    }

    /// Returns the config versions that it publishes, also within a transaction.
    pub fn publications_mut(&mut self) -> Vec<&mut PublishSet> {
        match self {
            Self::Publish { sets, .. } => sets.iter_mut().collect(),
            Self::Atomic { commands, .. } => commands.iter_mut().flat_map(Self::publications_mut).collect(),
            Self::As { command, .. } | Self::Authorized { command, .. } | Self::FromHost { command, .. } => {
                command.publications_mut()
            }
            _ => Vec::new(),
        }
    }
}
