//! Timers: schedules whose runs the leader assigns to workers.
//!
//! A *run* is one occurrence of a timer. It consists of one or more *attempts*. A *worker* is the session of an agent,
//! which runs commands, or of a program, which runs its own code.
//!
//! Invariants:
//! - Every attempt holds the lease `timer/NAME`, so attempts never overlap.
//! - Only the worker's report frees that lease at once. Any other end delays it until the worker is fenced.
//! - One entry advances the schedule and creates the run, so a leader change neither loses nor repeats a run.
//! - The state compares numbers. Only the leader evaluates cron expressions and time zones.

mod command;
mod spec;

use std::collections::BTreeSet;
use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use serde::{Deserialize, Serialize};

pub use self::command::{AttemptReport, Start, Step, TimerCommand, TimerEvent};
pub use self::spec::{Misfire, Schedule, TimerSpec};
use crate::name::{LeaseName, MachineName, TimerName};
use crate::server::{Exit, FenceLevel};
use crate::session::{Owner, Session};
use crate::state::State;
use crate::token::{FencingToken, Revision, SessionId, UnixMillis};

/// A timer's definition and progress.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Timer {
    /// The entry that created it.
    pub created: Revision,
    /// The entry that changed it last.
    pub modified: Revision,
    /// Counts its specs, from 1.
    pub version: u64,
    /// Its spec.
    pub spec: Arc<TimerSpec>,
    /// Whether an operator has paused it.
    pub paused: bool,
    /// The earliest due time that was neither run nor skipped. `None` while paused, and until the leader sets it.
    pub next: Option<UnixMillis>,
    /// The leader's wall clock when it set `next`.
    pub planned_at: UnixMillis,
    /// Whether the schedule has changed since then. `next` still counts if it is overdue.
    pub rescheduled: bool,
    /// The request for a manual run that has not started yet.
    pub requested: Option<Revision>,
    /// The run that has started and not ended.
    pub run: Option<Run>,
    /// Whether the last run that ended did not succeed.
    pub failing: bool,
    /// The number of its newest history entry.
    pub entries: u64,
}

/// What caused a run. With the timer's name, it identifies the run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Occurrence {
    /// The schedule, with the due time.
    Scheduled(UnixMillis),
    /// A request, with its entry.
    Manual(Revision),
}

/// An unfinished run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Run {
    /// Its latest attempt.
    pub attempt: Attempt,
    /// The spec when that attempt started.
    pub spec: Arc<TimerSpec>,
    /// How that attempt ended, if the run waits for a retry.
    pub ended: Option<Outcome>,
    /// Attempts that failed or timed out.
    pub failures: u32,
}

/// One attempt of a run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attempt {
    /// The run.
    pub occurrence: Occurrence,
    /// Its number within the run, from 1.
    pub number: u32,
    /// The machine's or the program's name.
    pub worker: String,
    /// The fencing token of the timer's lease.
    pub token: FencingToken,
    /// When the leader assigned it.
    pub started: UnixMillis,
}

/// How an attempt ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// The command exited with 0, or the handler returned `Ok`.
    Succeeded,
    /// It could not start, or ended with an error.
    Failed,
    /// The worker stopped it at its timeout.
    TimedOut,
    /// The worker stopped it, because the worker was stopping or could not renew the lease.
    Interrupted,
    /// Its lease ended without a report that it had stopped. It may have completed.
    Lost,
}

impl Outcome {
    /// Returns its name in the API.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Succeeded => "succeeded",
            Self::Failed => "failed",
            Self::TimedOut => "timed-out",
            Self::Interrupted => "interrupted",
            Self::Lost => "lost",
        }
    }

    /// Returns whether it counts against the spec's `retries`.
    #[must_use]
    pub fn is_failure(self) -> bool {
        matches!(self, Self::Failed | Self::TimedOut)
    }
}

/// The result of an attempt.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttemptResult {
    /// How it ended.
    pub outcome: Outcome,
    /// How its command exited.
    pub exit: Option<Exit>,
    /// How long it took by the worker's clock, in milliseconds.
    pub duration_ms: Option<u64>,
    /// The end of a command's standard output and error, or a handler's error.
    pub output: String,
}

impl From<Outcome> for AttemptResult {
    fn from(outcome: Outcome) -> Self {
        Self { outcome, exit: None, duration_ms: None, output: String::new() }
    }
}

/// Consecutive due times that the misfire policy skipped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Skipped {
    /// The first.
    pub first: UnixMillis,
    /// The last.
    pub last: UnixMillis,
    /// How many, unless there were too many to count.
    pub count: Option<u64>,
}

/// An entry in a timer's history.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum HistoryEntry {
    /// An attempt ended.
    Attempt {
        /// The attempt.
        attempt: Attempt,
        /// Its result.
        result: AttemptResult,
        /// Whether another attempt follows.
        retried: bool,
    },
    /// Runs were skipped.
    Skipped(Skipped),
}

/// A session that accepts runs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Worker {
    /// Which runs it accepts.
    pub kind: WorkerKind,
    /// Whether it is stopping, and gets no more runs.
    pub withdrawn: bool,
}

/// Which runs a worker accepts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum WorkerKind {
    /// Timers with a command. The worker has its own session, because the next agent resumes the machine's session
    /// without the runs.
    Agent {
        /// The machine.
        machine: MachineName,
        /// The machine's session. The worker gets runs only while that is open.
        parent: SessionId,
    },
    /// The named timers without a command.
    Program {
        /// Grows with each offer, so that a delayed offer cannot replace a later one.
        sequence: u64,
        /// The timers.
        timers: BTreeSet<TimerName>,
    },
}

/// The timers' part of the state.
#[derive(Debug, Clone, Default)]
pub(crate) struct Timers {
    pub(crate) all: OrdMap<TimerName, Arc<Timer>>,
    /// The timers with a command. Not stored: it follows from the specs.
    pub(crate) commands: OrdSet<TimerName>,
    pub(crate) history: OrdMap<(TimerName, u64), Arc<HistoryEntry>>,
    pub(crate) workers: OrdMap<SessionId, Arc<Worker>>,
}

impl Timers {
    pub(crate) fn insert(&mut self, name: TimerName, timer: Arc<Timer>) {
        if timer.spec.command.is_empty() {
            self.commands.remove(&name);
        } else {
            self.commands.insert(name.clone());
        }
        self.all.insert(name, timer);
    }
}

impl Timer {
    /// Returns the run whose attempt is in progress.
    #[must_use]
    pub fn running(&self) -> Option<&Run> {
        self.run.as_ref().filter(|run| run.ended.is_none())
    }
}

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

    /// Returns the timer that uses a lease.
    #[must_use]
    pub fn timer_of(&self, lease: &LeaseName) -> Option<(&TimerName, &Timer)> {
        self.timers.all.get_key_value(&TimerName::of_lease(lease)?).map(|(name, timer)| (name, &**timer))
    }

    /// Returns the kept history of a timer, oldest first.
    pub fn timer_history(&self, name: &TimerName) -> impl DoubleEndedIterator<Item = &HistoryEntry> {
        self.timers.history.range((name.clone(), 0)..(name.clone(), u64::MAX)).map(|(_, entry)| &**entry)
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
                    && host.profile.fence >= spec.requires_fence;
                let is_open = host.cordoned.is_none() && host.suspected.is_none() && host.profile.capacity != Some(0);
                spec.grace_ms.or(host.profile.fence.min(FenceLevel::F2).grace_ms()).filter(|_| fits && is_open)
            }
        }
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

    pub(crate) fn check_timers(&self) -> Result<(), String> {
        for (name, timer) in self.timers() {
            if timer.running().is_some_and(|run| self.token(&name.lease()) != Some(run.attempt.token)) {
                return Err(format!("timer/{name} runs without its lease"));
            }
        }
        let ended = self.timers.workers.keys().find(|id| self.session(**id).is_none());
        ended.map_or(Ok(()), |id| Err(format!("session {id} is a timer worker, but has ended")))
    }
}
