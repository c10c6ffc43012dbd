//! Timers: schedules whose runs the leader assigns to workers.
//!
//! A *run* is one occurrence of a timer. It consists of one or more *attempts*. A *worker* is the session of an agent,
//! which runs commands, or of a program, which runs its own code.
//!
//! Invariants:
//! - Every attempt holds the lease `timer/NAME`, so attempts never overlap.
//! - Only the worker's report frees that lease at once. Any other end delays it until the worker is fenced.
//! - One entry advances the schedule and creates the run, so a leader change neither loses nor repeats a run.
//! - A run starts at most `1 + retries` times. Only its worker can prove that an attempt did not start.
//! - The state compares numbers. Only the leader evaluates cron expressions and time zones.
//!
//! The main path through `timer/`:
//! 1. `spec.rs` defines and validates the schedule.
//! 2. `command.rs` carries the spec, the leader's steps and the workers' reports.
//! 3. `apply.rs` stores the timer and registers its workers. `apply/changes.rs` ends a paused or replaced schedule.
//! 4. `apply/runs.rs` advances the schedule, starts an attempt and records its result. `apply/stop.rs` ends a run
//!    early, and `apply/restore.rs` gives up the runs that lost commits may have started.
//! 5. `query.rs` returns the eligible workers and the history.

pub(crate) mod apply;
pub(crate) mod change;
pub(crate) mod command;
pub(crate) mod poll;
mod query;
pub(crate) mod spec;

use std::collections::BTreeSet;
use std::sync::Arc;

use imbl::OrdSet;
use serde::{Deserialize, Serialize};

use crate::doc::document;
use crate::feature::TEMPLATE_INPUTS;
use crate::name::{MachineName, TimerName};
use crate::server::Exit;
use crate::table::Table;
use crate::token::{FencingToken, Revision, SessionId, UnixMillis};

pub use self::command::{AttemptReport, Start, Step, TimerCommand, TimerEvent};
pub use self::spec::{Misfire, Schedule, TimerSpec};
pub use change::{EndedSchedule, ScheduleChange};
pub use command::StopRun;
pub use poll::{TimerPoll, TimerStopsPoll};
pub use spec::TimerExtension;

/// A timer's definition and progress.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Timer {
    /// The entry that created it.
    pub created: Revision,
    /// The entry that changed it last.
    pub modified: Revision,
    /// Counts its specs, from 1.
    pub version: u64,
    /// The current spec: what to run, and when.
    pub spec: Arc<TimerSpec>,
    /// Whether an operator has paused it.
    pub paused: bool,
    /// The earliest due time that was neither run nor skipped. `None` while paused, and until the leader sets it.
    pub next: Option<UnixMillis>,
    /// The leader's wall clock when it set `next`.
    pub planned_at: UnixMillis,
    /// Whether the schedule has changed since then. Below feature level 26, `next` still counts if it is overdue.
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
    /// Attempts that started and did not succeed. Below feature level 31, only those that failed or timed out.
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
    /// The worker stopped it, at an operator's request, or because it was stopping or could not renew the lease.
    /// Without a duration, the worker gave it back before it started.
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

    /// Returns whether the job itself is to blame, so that a retry waits for the spec's `retry_delay`.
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

impl AttemptResult {
    /// Returns the result of an attempt that its worker gives back without having started it.
    #[must_use]
    pub fn not_started() -> Self {
        Outcome::Interrupted.into()
    }

    /// Returns whether any of the attempt's code may have run. Workers of every release measure such an attempt.
    #[must_use]
    pub fn may_have_started(&self) -> bool {
        self.outcome != Outcome::Interrupted || self.duration_ms.is_some()
    }
}

impl From<Outcome> for AttemptResult {
    fn from(outcome: Outcome) -> Self {
        Self { outcome, exit: None, duration_ms: None, output: String::new() }
    }
}

/// Consecutive due times that were skipped by the misfire policy, a pause or a new schedule.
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
        /// How the attempt ended.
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
    /// Timers with a command. The worker has its own session, so that an agent that cannot adopt the runs can still
    /// resume the machine's session.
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

document! {
    /// The runs of a timer that an operator has stopped.
    pub(crate) struct StoppedRuns {
        /// The last attempt of each. The next stop removes those that have left the history.
        attempts: BTreeSet<FencingToken> = since TEMPLATE_INPUTS,
    }
}

/// The timers' part of the state.
#[derive(Debug, Clone, Default)]
pub(crate) struct Timers {
    all: Table<TimerName, Arc<Timer>>,
    extensions: Table<TimerName, Arc<TimerExtension>>,
    changes: Table<TimerName, Arc<ScheduleChange>>,
    /// The timers with a command. Not stored: it follows from the specs.
    commands: OrdSet<TimerName>,
    history: Table<(TimerName, u64), Arc<HistoryEntry>>,
    workers: Table<SessionId, Arc<Worker>>,
    stops: Table<TimerName, Arc<StoppedRuns>>,
}

impl Timers {
    pub(crate) fn is_worker(&self, session: SessionId) -> bool {
        self.workers.contains_key(&session)
    }

    fn insert(&mut self, name: TimerName, timer: Arc<Timer>) {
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
