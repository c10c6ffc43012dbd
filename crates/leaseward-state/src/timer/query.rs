//! Read-only queries about timers and their workers, and who may propose each command.

use std::sync::Arc;

use super::change::ScheduleChange;
use super::{HistoryEntry, Timer, TimerCommand, TimerSpec, WorkerKind};
use crate::access::Permission;
use crate::audit::Principal;
use crate::name::{LeaseName, MachineName, SetName, TimerName};
use crate::server::FenceLevel;
use crate::session::{Owner, Session};
use crate::state::State;
use crate::timer::spec::TimerExtension;
use crate::token::{FencingToken, SessionId};

impl State {
    /// Returns the timers by ascending names.
    pub fn timers(&self) -> impl Iterator<Item = (&TimerName, &Timer)> {
        self.timers.all.iter().map(|(name, timer)| (name, &**timer))
    }

    /// Returns a timer.
    #[must_use]
    pub fn timer(&self, name: &TimerName) -> Option<&Timer> {
        self.timers.all.get(name).map(Arc::as_ref)
    }

    /// Returns the added settings of a timer, unless all have their defaults.
    #[must_use]
    pub fn timer_extension(&self, name: &TimerName) -> Option<&TimerExtension> {
        self.timers.extensions.get(name).map(Arc::as_ref)
    }

    /// Returns the changes of a timer that the leader has not processed yet.
    #[must_use]
    pub fn schedule_change(&self, name: &TimerName) -> Option<&ScheduleChange> {
        self.timers.changes.get(name).map(Arc::as_ref)
    }

    /// Returns the random delay of a timer's next scheduled run. It follows from the state, so a new leader keeps it.
    #[must_use]
    pub fn timer_delay_ms(&self, name: &TimerName, timer: &Timer) -> u64 {
        let (Some(added), Some(next)) = (self.timer_extension(name), timer.next) else { return 0 };
        let mix = |hash: u64, word: u64| {
            let product = (hash ^ word).wrapping_mul(0x9e37_79b9_7f4a_7c15);
            product ^ (product >> 32)
        };
        let hash =
            name.as_str().bytes().map(u64::from).chain([timer.planned_at.0, next.0, timer.created.0]).fold(0, mix);
        hash.checked_rem(added.random_delay_ms).unwrap_or(0)
    }

    /// Returns the timer that uses a lease.
    #[must_use]
    pub fn timer_of(&self, lease: &LeaseName) -> Option<(&TimerName, &Timer)> {
        self.timers.all.get_key_value(&TimerName::from_lease(lease)?).map(|(name, timer)| (name, &**timer))
    }

    /// Returns the kept history of a timer, oldest first.
    pub fn timer_history(&self, name: &TimerName) -> impl DoubleEndedIterator<Item = &HistoryEntry> {
        self.timers.history.range((name.clone(), 0)..(name.clone(), u64::MAX)).map(|(_, entry)| &**entry)
    }

    /// Returns whether an operator stopped a run during this attempt, or while the run waited to repeat it.
    #[must_use]
    pub fn is_attempt_stopped(&self, name: &TimerName, token: FencingToken) -> bool {
        self.timers.stops.get(name).is_some_and(|stopped| stopped.attempts.contains(&token))
    }

    /// Returns whether any timer's command may run on a machine.
    #[must_use]
    pub fn has_timers_for(&self, machine: &MachineName) -> bool {
        let mut timers = self.timers.commands.iter().filter_map(|name| self.timer(name));
        timers.any(|timer| timer.spec.is_candidate(machine.as_str()))
    }

    /// Returns the workers that may run a timer now.
    pub fn workers_for(&self, name: &TimerName, spec: &TimerSpec) -> impl Iterator<Item = SessionId> {
        self.timers.workers.keys().copied().filter(|worker| self.worker_grace_ms(*worker, name, spec).is_some())
    }

    /// Returns how long a timer's lease is delayed after this worker expires, or `None` if it may not run the timer.
    pub(crate) fn worker_grace_ms(&self, id: SessionId, name: &TimerName, spec: &TimerSpec) -> Option<u64> {
        match &self.timers.workers.get(&id).filter(|worker| !worker.withdrawn)?.kind {
            WorkerKind::Program { timers, .. } => {
                let accepts = spec.command.is_empty() && timers.contains(name) && self.restore_wait().is_none();
                (accepts && spec.is_candidate(self.session(id)?.owner.name())).then(|| spec.grace_ms.unwrap_or(0))
            }
            WorkerKind::Agent { machine, parent } => {
                let host = self.machine(machine).filter(|host| host.session == Some(*parent))?;
                let fits = !spec.command.is_empty()
                    && spec.is_candidate(machine.as_str())
                    && spec.labels.iter().all(|(key, value)| host.profile.labels.get(key) == Some(value))
                    && host.profile.fence >= spec.requires_fence
                    && self.missing_timer_set(name, machine).is_none();
                let is_open = host.cordoned.is_none() && host.suspected.is_none() && host.profile.capacity != Some(0);
                spec.grace_ms.or(host.profile.fence.min(FenceLevel::F2).grace_ms()).filter(|_| fits && is_open)
            }
        }
    }

    /// Returns a config set that a timer needs, and of which a machine has no files.
    #[must_use]
    pub fn missing_timer_set(&self, name: &TimerName, machine: &MachineName) -> Option<&SetName> {
        self.timer_extension(name)?.needs_sets.iter().find(|set| self.lacks_set(set, machine))
    }

    /// Returns the machine whose agent owns a session: the machine's own, or that of its timer worker.
    #[must_use]
    pub fn session_machine(&self, id: SessionId) -> Option<&MachineName> {
        match (&self.session(id)?.owner, self.timers.workers.get(&id).map(|worker| &worker.kind)) {
            (Owner::Machine(machine), _) | (_, Some(WorkerKind::Agent { machine, .. })) => Some(machine),
            _ => None,
        }
    }

    /// Returns the sessions of all workers.
    pub fn timer_workers(&self) -> impl Iterator<Item = &Session> {
        self.timers.workers.keys().filter_map(|id| self.session(*id))
    }

    /// Returns whether a timer's command is running on a machine.
    #[must_use]
    pub fn runs_timers(&self, machine: &MachineName) -> bool {
        self.timer_workers().any(|worker| !worker.leases.is_empty() && self.session_machine(worker.id) == Some(machine))
    }

    /// Returns the name of a worker's machine or program.
    #[must_use]
    pub fn worker_name(&self, id: SessionId) -> Option<&str> {
        Some(self.session_machine(id).map_or(self.session(id)?.owner.name(), MachineName::as_str))
    }
}

impl TimerCommand {
    /// Returns whether it concerns only library workers, and so cannot affect a command.
    #[must_use]
    pub fn is_of_library(&self, state: &State) -> bool {
        match self {
            Self::Declare(..) => true,
            Self::Offer { session, .. } | Self::Withdraw(session) | Self::Finish(session, _) => {
                state.session_machine(*session).is_none()
            }
            _ => false,
        }
    }

    pub(crate) fn is_allowed(&self, state: &State, principal: &Principal) -> bool {
        let holds = |name: &TimerName| state.grants(principal, &Permission::Hold(name.lease()));
        match self {
            Self::Put(..) | Self::Remove(..) | Self::SetPaused(..) | Self::Trigger(_) => {
                state.grants(principal, &Permission::Operate)
            }
            Self::Declare(name, _) => holds(name),
            Self::OpenWorker { machine, .. } => matches!(principal, Principal::Member(own) if own == machine),
            Self::Offer { session, timers, .. } => state.may_use(principal, *session) && timers.iter().all(holds),
            Self::Withdraw(session) | Self::Finish(session, _) => state.may_use(principal, *session),
            Self::Advance { .. } => false,
        }
    }
}
