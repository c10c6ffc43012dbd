//! Builds the API's timers and attempts from the state.

use leaseward_core::internal::problems::{OVERDUE_MS, overdue_ms, timer_obstacles};
use leaseward_core::timer::{Calendar, run_id};
use leaseward_raft::runtime::clock::wall_millis;
use leaseward_state::server::Exit;
use leaseward_state::timer::{Attempt, HistoryEntry, Occurrence, Outcome, Timer};
use leaseward_state::{Revision, State, TimerName, UnixMillis};

use super::model::{self, TimerAttempt};
use super::spec::{TimerFile, crontab_warnings, timer_warnings};
use crate::model::Duration;

pub(crate) fn timer(state: &State, name: &TimerName, timer: &Timer) -> model::Timer {
    let (now, calendar) = (UnixMillis(wall_millis()), Calendar::new(&timer.spec.schedule));
    let workers = state.workers_for(name, &timer.spec).count();

    let waiting_for = match &calendar {
        _ if timer.running().is_some() => None,
        Err(error) => Some(format!("a valid schedule: {error}")),
        _ if state.token(&name.lease()).is_some() => Some(format!("the release of lease/{}", name.lease())),
        _ if state.lease(&name.lease()).is_some() => Some("the previous attempt to be fenced".to_owned()),
        _ if workers == 0 && timer.spec.command.is_empty() => {
            Some("a program with a handler for it, because it has no `command`".to_owned())
        }
        _ if workers == 0 => Some(match timer_obstacles(state, name, timer) {
            Some(reasons) => format!("a machine that can run it: {reasons}"),
            None => {
                format!("the connected, uncordoned agent of an eligible machine: see `leaseward explain timer/{name}`")
            }
        }),
        _ if timer.run.is_none() && overdue_ms(state, name, timer, now.0) > OVERDUE_MS => {
            Some("a free worker, or the leader's clock to agree with the other nodes".to_owned())
        }
        _ => None,
    };

    let phase = match &timer.run {
        Some(run) if state.is_attempt_stopped(name, run.attempt.token) => "stopping",
        Some(run) if run.ended.is_none() => "running",
        _ if timer.paused => "paused",
        _ if waiting_for.is_some() => "waiting",
        Some(_) => "retrying",
        None => "scheduled",
    };

    let calendar = calendar.iter().filter(|_| !timer.paused);
    // A run stays the next one during its random delay.
    let delayed = timer.next.filter(|next| *next <= now && now.0 - next.0 < state.timer_delay_ms(name, timer));
    let from = delayed.map_or(now, |due| UnixMillis(due.0.saturating_sub(1)));

    let last = state.timer_history(name).rfind(|entry| matches!(entry, HistoryEntry::Attempt { .. }));
    let spec = TimerFile::from_stored(&timer.spec, state.timer_extension(name));
    model::Timer {
        name: name.to_string(),
        version: timer.version,
        warnings: [timer_warnings(&timer.spec.schedule, spec.random_delay), crontab_warnings(&spec)].concat(),
        spec,
        state: phase.to_owned(),
        paused: timer.paused,
        waiting_for,
        workers,
        next_runs: calendar.flat_map(|calendar| calendar.after(from).take(5).map(|due| calendar.local(due))).collect(),
        requested: timer.requested.map(|request| run_id(name, Occurrence::Manual(request))),
        running: timer.running().map(|run| running(name, &run.attempt)),
        last: last.map(|last| entry(state, name, last, false)),
    }
}

fn base_attempt(name: &TimerName, occurrence: Occurrence, result: &str) -> TimerAttempt {
    let due = if let Occurrence::Scheduled(due) = occurrence { Some(due.into()) } else { None };
    TimerAttempt { run_id: run_id(name, occurrence), due, result: result.to_owned(), ..TimerAttempt::default() }
}

fn running(name: &TimerName, attempt: &Attempt) -> TimerAttempt {
    TimerAttempt {
        attempt: Some(attempt.number),
        worker: Some(attempt.worker.clone()),
        token: Some(attempt.token.into()),
        started: Some(attempt.started.into()),
        ..base_attempt(name, attempt.occurrence, "running")
    }
}

/// Returns the ID of the run that a log entry requested, or of which it started an attempt.
pub(super) fn run_at(state: &State, name: &TimerName, revision: Revision) -> String {
    let current = state.timer(name).and_then(Timer::running).map(|run| &run.attempt);
    let ended = state.timer_history(name).filter_map(|entry| match entry {
        HistoryEntry::Attempt { attempt, .. } => Some(attempt),
        HistoryEntry::Skipped(_) => None,
    });
    let started = ended.chain(current).find(|attempt| attempt.token.revision() == revision);
    run_id(name, started.map_or(Occurrence::Manual(revision), |attempt| attempt.occurrence))
}

/// Returns an attempt's result, as the API and the metrics name it.
pub(crate) fn result_name(state: &State, name: &TimerName, attempt: &Attempt, outcome: Outcome) -> &'static str {
    match outcome {
        Outcome::Interrupted if state.is_attempt_stopped(name, attempt.token) => "stopped",
        other => other.as_str(),
    }
}

pub(crate) fn entry(state: &State, name: &TimerName, entry: &HistoryEntry, shows_output: bool) -> TimerAttempt {
    match entry {
        HistoryEntry::Skipped(skipped) => TimerAttempt {
            skipped_until: Some(skipped.last.into()),
            skipped: skipped.count,
            ..base_attempt(name, Occurrence::Scheduled(skipped.first), "skipped")
        },
        HistoryEntry::Attempt { attempt, result, retried } => TimerAttempt {
            result: result_name(state, name, attempt, result.outcome).to_owned(),
            duration: result.duration_ms.map(Duration::from_millis),
            exit_code: if let Some(Exit::Code(code)) = result.exit { Some(code) } else { None },
            signal: if let Some(Exit::Signal(signal)) = result.exit { Some(signal) } else { None },
            output: shows_output.then(|| result.output.clone()),
            retried: *retried,
            ..running(name, attempt)
        },
    }
}
