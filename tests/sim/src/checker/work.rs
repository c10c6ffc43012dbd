//! Checks timer handlers and work in `hold` by their effects: none overlaps its successor, no due run is lost, and
//! none starts more often than its `retries` allow.

use std::collections::{BTreeMap, BTreeSet};

use leaseward::{FencingToken, TimerRun};
use leaseward_state::timer::{HistoryEntry, Occurrence};
use leaseward_state::{Generation, Revision, State};

use super::Checker;
use crate::clocks::WorldTime;
use crate::host::Host;
use crate::workload::work::RETRIES;

#[derive(Default)]
pub(super) struct Work {
    is_endless: bool,
    /// The token and the host of the newest effect of each kind of work.
    newest: BTreeMap<&'static str, (FencingToken, usize)>,
    /// Run IDs and attempt numbers. A restore may repeat them.
    attempts: BTreeSet<(Generation, String, u32)>,
    first_due: Option<u64>,
    completed: BTreeSet<u64>,
    /// The ranges of due times that the history shows as skipped, stopped or given up.
    excused: BTreeSet<(u64, u64)>,
    changes: Vec<Change>,
}

/// A new schedule, a pause or a resume, which took effect between two wall clock times.
struct Change {
    sent: u64,
    seen: u64,
    revision: Revision,
    /// `None` for a pause.
    every_ms: Option<u64>,
}

impl Checker {
    /// Sets whether work continues until the library stops it.
    pub(crate) fn make_work_endless(&self, is_endless: bool) {
        self.lock().work.is_endless = is_endless;
    }

    pub(crate) fn is_work_endless(&self) -> bool {
        self.lock().work.is_endless
    }

    /// Returns the host that did this work last.
    pub(crate) fn worker(&self, kind: &str) -> Option<usize> {
        self.lock().work.newest.get(kind).map(|(_, host)| *host)
    }

    /// Records one effect.
    pub(crate) fn worked(&self, host: &Host, kind: &'static str, token: FencingToken) {
        let own = (token, host.id());
        let before = self.lock().work.newest.insert(kind, own);
        if let Some((newer, other)) = before.filter(|before| *before != own && before.0 >= token) {
            let kind = format!("{} works on {kind} under {token}, after host {other} did under {newer}", host.name());
            self.violated_unless_clocks_are_broken(host.now(), &kind);
        }
    }

    /// Records a change that `state` has applied.
    pub(crate) fn timer_changed(&self, sent: u64, state: &State, every_ms: Option<u64>) {
        self.lock().work.changes.push(Change { sent, seen: state.now().0, revision: state.revision(), every_ms });
    }

    pub(crate) fn attempt_began(&self, now: WorldTime, run: &TimerRun, due: Option<u64>) {
        self.count(if run.attempt == 1 { "timer runs started" } else { "timer runs repeated" });
        let mut inner = self.lock();
        inner.work.first_due = inner.work.first_due.or(due);
        let is_new = inner.work.attempts.insert((run.token.generation(), run.id.clone(), run.attempt));
        let attempt = |number| (run.token.generation(), run.id.clone(), number);
        let starts = inner.work.attempts.range(attempt(0)..=attempt(u32::MAX)).count();
        let change = inner.work.changes.iter().rfind(|change| change.revision < run.token.revision());
        let is_outdated = change.zip(due).is_some_and(|(change, due)| {
            due < change.sent || change.every_ms.is_none_or(|every| !due.is_multiple_of(every))
        });
        drop(inner);
        if is_outdated && run.attempt == 1 {
            self.violated(now, &format!("{} started after its schedule had ended", run.id));
        }
        if starts > 1 + RETRIES as usize {
            self.violated(now, &format!("{} started {starts} times, with {RETRIES} retries", run.id));
        }
        if !is_new {
            self.violated(now, &format!("attempt {} of {} started twice", run.attempt, run.id));
        }
    }

    pub(crate) fn run_completed(&self, due: Option<u64>) {
        self.count(if due.is_some() { "timer runs completed" } else { "manual timer runs completed" });
        self.lock().work.completed.extend(due);
    }

    /// Reads the history before it is trimmed.
    pub(crate) fn read_timer_history(&self, state: &State) {
        let entries = state.timers().flat_map(|(name, _)| state.timer_history(name).map(move |entry| (name, entry)));
        self.lock().work.excused.extend(entries.filter_map(|(name, entry)| match entry {
            HistoryEntry::Skipped(skipped) => Some((skipped.first.0, skipped.last.0)),
            HistoryEntry::Attempt { attempt, .. } => match attempt.occurrence {
                Occurrence::Scheduled(due)
                    if attempt.number > RETRIES || state.is_attempt_stopped(name, attempt.token) =>
                {
                    Some((due.0, due.0))
                }
                _ => None,
            },
        }));
    }

    /// Checks every due time up to the newest completed run.
    pub(crate) fn check_due_runs(&self, now: WorldTime, every_ms: u64) {
        let inner = self.lock();
        let Work { first_due, completed, excused, changes, .. } = &inner.work;
        let Some((first, last)) = first_due.zip(completed.last().copied()) else { return };
        let starts = [(first, Some(every_ms))].into_iter().chain(changes.iter().map(|change| {
            (change.every_ms.map_or(0, |every| (change.seen + 1).next_multiple_of(every)), change.every_ms)
        }));
        let ends = changes.iter().map(|change| change.sent.min(last)).chain([last]);
        let periods =
            starts.zip(ends).filter_map(|((from, every), until)| Some((from..until).step_by(every? as usize)));
        let mut missing = periods.flatten().filter(|due| !completed.contains(due));
        let lost = missing.find(|due| !excused.iter().any(|(from, to)| (*from..=*to).contains(due)));
        drop(inner);
        if let Some(due) = lost {
            self.violated(now, &format!("the run due at {due} was neither completed nor recorded as skipped"));
        }
    }
}
