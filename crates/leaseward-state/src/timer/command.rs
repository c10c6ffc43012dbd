//! The commands and events of timers, and who may propose each command.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::{AttemptResult, Occurrence, Outcome, Skipped, TimerSpec};
use crate::access::Permission;
use crate::audit::Principal;
use crate::command::Command;
use crate::name::{MachineName, TimerName};
use crate::state::State;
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
    /// The run: a new one, or the one that waits for a retry.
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

impl From<TimerCommand> for Command {
    fn from(command: TimerCommand) -> Self {
        Self::Timer(Box::new(command))
    }
}

impl TimerCommand {
    pub(crate) fn name(&self) -> &'static str {
        match self {
            Self::Put(..) => "put_timer",
            Self::Remove(..) => "remove_timer",
            Self::SetPaused(_, true) => "pause_timer",
            Self::SetPaused(_, false) => "resume_timer",
            Self::Trigger(_) => "run_timer",
            Self::Declare(..) => "declare_timer",
            Self::OpenWorker { .. } => "open_timer_worker",
            Self::Offer { .. } => "offer_timers",
            Self::Withdraw(_) => "withdraw_timer_worker",
            Self::Finish(..) => "finish_timer_runs",
            Self::Advance { .. } => "advance_timers",
        }
    }

    /// Returns the timer, if this is an operator's command.
    pub(crate) fn operates_on(&self) -> Option<&TimerName> {
        match self {
            Self::Put(name, ..) | Self::Remove(name, _) | Self::SetPaused(name, _) | Self::Trigger(name) => Some(name),
            _ => None,
        }
    }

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

    pub(crate) fn is_allowed(&self, state: &State, who: &Principal) -> bool {
        let holds = |name: &TimerName| state.grants(who, &Permission::Hold(name.lease()));
        match self {
            Self::Put(..) | Self::Remove(..) | Self::SetPaused(..) | Self::Trigger(_) => {
                state.grants(who, &Permission::Operate)
            }
            Self::Declare(name, _) => holds(name),
            Self::OpenWorker { machine, .. } => matches!(who, Principal::Member(own) if own == machine),
            Self::Offer { session, timers, .. } => state.may_use(who, *session) && timers.iter().all(holds),
            Self::Withdraw(session) | Self::Finish(session, _) => state.may_use(who, *session),
            Self::Advance { .. } => false,
        }
    }
}
