//! Types for the status and history of timers.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::spec::TimerFile;
use crate::model::{ActionOutcome, Duration, StringU64, Time};

/// A timer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Timer {
    /// Its name.
    pub name: String,
    /// Counts its specs, from 1.
    pub version: u64,
    /// Its spec, with the defaults filled in.
    pub spec: TimerFile,
    /// `scheduled`, `running`, `stopping`, `retrying`, `waiting` or `paused`.
    pub state: String,
    /// Whether it is paused.
    pub paused: bool,
    /// What would keep a run from starting now.
    pub waiting_for: Option<String>,
    /// The number of workers that may run it now.
    pub workers: usize,
    /// The next five due times, in RFC 3339 with the offset of its time zone.
    pub next_runs: Vec<String>,
    /// The ID of a manual run that has not started yet.
    pub requested: Option<String>,
    /// The attempt in progress.
    pub running: Option<TimerAttempt>,
    /// The last attempt that ended, without its output.
    pub last: Option<TimerAttempt>,
    /// Why its schedule may not mean what its author expects.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// An attempt of a run, or a series of skipped runs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TimerAttempt {
    /// The ID of the run, or of the first skipped run.
    pub run_id: String,
    /// When that run was due. Null for a manual run.
    pub due: Option<Time>,
    /// `running`, `succeeded`, `failed`, `timed-out`, `stopped`, `interrupted`, `lost` or `skipped`.
    pub result: String,
    /// Its number within the run, from 1.
    pub attempt: Option<u32>,
    /// The machine or program that ran it.
    pub worker: Option<String>,
    /// Its fencing token.
    pub token: Option<StringU64>,
    /// When the leader assigned it.
    pub started: Option<Time>,
    /// How long it ran.
    pub duration: Option<Duration>,
    /// The command's exit code.
    pub exit_code: Option<i32>,
    /// The signal that ended the command.
    pub signal: Option<i32>,
    /// The last 4 KiB of the command's output, or a handler's error. Null for a restricted reader.
    pub output: Option<String>,
    /// Whether another attempt follows.
    pub retried: bool,
    /// When the last skipped run was due.
    pub skipped_until: Option<Time>,
    /// The number of skipped runs, unless it exceeds 1,000 cron times.
    pub skipped: Option<u64>,
}

/// A page of timers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TimerList {
    /// The revision to watch from.
    pub revision: StringU64,
    /// The timers.
    pub items: Vec<Timer>,
    /// The `page` value for the next page, if there is one.
    pub next_page: Option<String>,
}

/// A timer's latest 50 attempts and skips.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TimerHistory {
    /// The entries, oldest first.
    pub items: Vec<TimerAttempt>,
    /// With the parameter `run` or `stopped`, the outcome of that run or of stopping it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub outcome: Option<ActionOutcome>,
}

/// The output of a timer's jobs on one machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TimerOutput {
    /// The timer.
    pub timer: String,
    /// The machine.
    pub machine: String,
    /// The last lines, oldest first. A line that begins with `leaseward:` names each attempt.
    pub lines: Vec<String>,
}

/// A manual run that was requested.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RequestedRun {
    /// The ID under which the run will appear in the history.
    pub run_id: String,
}

/// The result of a request to stop a run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct StoppedRun {
    /// The ID of the run, which may still be cleaning up. Null if the timer had no run.
    pub run_id: Option<String>,
}
