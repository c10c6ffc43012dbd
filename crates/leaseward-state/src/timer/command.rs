//! The commands and events of timers.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::{AttemptResult, Occurrence, Outcome, Skipped, TimerSpec};
use crate::command::info::{CommandInfo, Proposer};
use crate::doc::Document;
use crate::feature::{NOTIFICATIONS, TEMPLATE_INPUTS};
use crate::name::{MachineName, TimerName};
use crate::token::{FencingToken, Revision, SessionId, Term, UnixMillis};

/// A change to timers. Stored by position, so new variants go at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TimerCommand {
    /// Defines a timer or replaces its spec, if it has the given version. Replies with the new version.
    Put(TimerName, Box<TimerSpec>, Option<u64>),
    /// Removes a timer and its history, if it has the given version. Revokes the lease of an attempt in progress.
    Remove(TimerName, Option<u64>),
    /// Pauses or resumes a timer.
    SetPaused(TimerName, bool),
    /// Requests a manual run. Replies with the revision that identifies the run.
    Trigger(TimerName),
    /// A program's [`Self::Put`], for timers without a command. Without a spec, only checks that there is such a timer.
    Declare(TimerName, Option<Box<TimerSpec>>),
    /// Opens the worker session of an agent, and withdraws the machine's earlier workers.
    OpenWorker {
        /// The machine.
        machine: MachineName,
        /// The machine's session, whose TTL the worker gets.
        parent: SessionId,
    },
    /// Sets the timers that a program's session runs.
    Offer {
        /// The session.
        session: SessionId,
        /// Grows with each offer.
        sequence: u64,
        /// The timers.
        timers: BTreeSet<TimerName>,
    },
    /// Stops assigning runs to a worker.
    Withdraw(SessionId),
    /// Reports that attempts of a worker have ended. Reports of other attempts are ignored.
    Finish(SessionId, Vec<AttemptReport>),
    /// Takes the leader's steps. A step that no longer applies is ignored.
    Advance {
        /// The steps.
        steps: Vec<Step>,
        /// The leader's wall clock.
        now: UnixMillis,
        /// The leader's term.
        term: Term,
    },
}

/// Stops a timer's current run for good, or else cancels its requested run.
///
/// Replies with the revision that started the run's last attempt or requested the run, or with `Done` if there is no
/// run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StopRun {
    /// The timer.
    pub timer: TimerName,
    /// Stops only this run. If it has ended, the reply is `Done`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub run: Option<Occurrence>,
}

impl Document for StopRun {
    fn level(&self) -> u32 {
        if self.run.is_some() { NOTIFICATIONS } else { TEMPLATE_INPUTS }
    }
}

impl StopRun {
    pub(crate) fn info(&self) -> CommandInfo<'_> {
        Proposer::Operator.command("stop_timer_run").on("timer", self.timer.as_str()).in_transactions()
    }
}

/// The leader's decision for one timer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Step {
    /// The timer.
    pub timer: TimerName,
    /// Its `modified` revision when the leader decided.
    pub seen: Revision,
    /// The new next due time.
    pub next: Option<UnixMillis>,
    /// The due times to skip.
    pub skipped: Option<Skipped>,
    /// The attempt to start.
    pub start: Option<Start>,
}

/// An attempt to start.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Start {
    /// The run: a new run, or the run that waits for a retry.
    pub occurrence: Occurrence,
    /// The worker.
    pub worker: SessionId,
}

/// A worker's report that an attempt has ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttemptReport {
    /// The timer.
    pub timer: TimerName,
    /// The attempt's token.
    pub token: FencingToken,
    /// The result. [`Outcome::Lost`] says that the worker cannot prove that the attempt has stopped.
    pub result: AttemptResult,
}

/// What happened to a timer. Single runs have no events, because they would displace the cluster's other history.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum TimerEvent {
    /// It has a new spec, with this version.
    Defined(u64),
    /// It was removed.
    Removed,
    /// It was paused.
    Paused,
    /// It was resumed.
    Resumed,
    /// A manual run was requested.
    Triggered,
    /// A run did not succeed, unlike the one before.
    Failing(Outcome),
    /// A run succeeded, unlike the one before.
    Recovered,
}

impl TimerCommand {
    pub(crate) fn info<'a>(&'a self) -> CommandInfo<'a> {
        let operator =
            |name, timer: &'a TimerName| Proposer::Operator.command(name).on("timer", timer.as_str()).in_transactions();
        let worker = |name, session: &SessionId| Proposer::Client(Some(*session)).command(name);
        match self {
            Self::Put(timer, spec, _) => operator("put_timer", timer).delays("a grace period", spec.grace_ms),
            Self::Remove(timer, _) => operator("remove_timer", timer),
            Self::SetPaused(timer, true) => operator("pause_timer", timer),
            Self::SetPaused(timer, false) => operator("resume_timer", timer),
            Self::Trigger(timer) => operator("run_timer", timer),
            Self::Declare(_, spec) => Proposer::Client(None)
                .command("declare_timer")
                .delays("a grace period", spec.as_ref().and_then(|spec| spec.grace_ms)),
            // A worker's session has the TTL of its parent, which was checked.
            Self::OpenWorker { machine, .. } => Proposer::Agent(Some(machine)).command("open_timer_worker").opens(0),
            Self::Offer { session, .. } => worker("offer_timers", session),
            Self::Withdraw(session) => worker("withdraw_timer_worker", session),
            Self::Finish(session, _) => worker("finish_timer_runs", session),
            Self::Advance { term, .. } => Proposer::Leader(*term).command("advance_timers"),
        }
    }
}
