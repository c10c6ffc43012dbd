//! Checks timer handlers and work in `hold` by their effects: none overlaps its successor, and no due run is lost.

use std::collections::{BTreeMap, BTreeSet};

use leaseward::{FencingToken, TimerRun};
use leaseward_state::limits::TIMER_LOSSES_MAX;
use leaseward_state::timer::{HistoryEntry, Occurrence};
use leaseward_state::{Generation, State};

use super::Judge;
use crate::clocks::At;
use crate::host::Host;

#[derive(Default)]
pub(super) struct Work {
    is_endless: bool,
    /// The token and the host of the newest effect of each kind of work.
    newest: BTreeMap<&'static str, (FencingToken, usize)>,
    /// Run IDs and attempt numbers. A restore may repeat them.
    attempts: BTreeSet<(Generation, String, u32)>,
    first_due: Option<u64>,
    completed: BTreeSet<u64>,
    /// The ranges of due times that the history shows as skipped or given up.
    excused: BTreeSet<(u64, u64)>,
}

impl Judge {
    /// Sets whether work continues until the library stops it.
    pub(crate) fn make_work_endless(&self, is_endless: bool) {
        self.lock().work.is_endless = is_endless;
    }

    pub(crate) fn is_work_endless(&self) -> bool {
        self.lock().work.is_endless
    }

    /// Returns the host that did this work last.
    pub(crate) fn worker(&self, what: &str) -> Option<usize> {
        self.lock().work.newest.get(what).map(|(_, host)| *host)
    }

    /// Records one effect.
    pub(crate) fn worked(&self, host: &Host, what: &'static str, token: FencingToken) {
        let own = (token, host.id());
        let before = self.lock().work.newest.insert(what, own);
        if let Some((newer, other)) = before.filter(|before| *before != own && before.0 >= token) {
            let what = format!("{} works on {what} under {token}, after host {other} did under {newer}", host.name());
            self.violated_unless_clocks_are_broken(host.now(), &what);
        }
    }

    pub(crate) fn attempt_began(&self, now: At, run: &TimerRun, due: Option<u64>) {
        self.count(if run.attempt == 1 { "timer runs started" } else { "timer runs repeated" });
        let mut inner = self.lock();
        inner.work.first_due = inner.work.first_due.or(due);
        let is_new = inner.work.attempts.insert((run.token.generation(), run.id.clone(), run.attempt));
        drop(inner);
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
        let entries = state.timers().flat_map(|(name, _)| state.timer_history(name));
        self.lock().work.excused.extend(entries.filter_map(|entry| match entry {
            HistoryEntry::Skipped(skipped) => Some((skipped.first.0, skipped.last.0)),
            HistoryEntry::Attempt { attempt, .. } => match attempt.occurrence {
                Occurrence::Scheduled(due) if attempt.number >= TIMER_LOSSES_MAX => Some((due.0, due.0)),
                _ => None,
            },
        }));
    }

    /// Checks every due time up to the newest completed run.
    pub(crate) fn check_due_runs(&self, now: At, every_ms: u64) {
        let inner = self.lock();
        let Work { first_due, completed, excused, .. } = &inner.work;
        let Some((first, last)) = first_due.zip(completed.last().copied()) else { return };
        let mut missing = (first..last).step_by(every_ms as usize).filter(|due| !completed.contains(due));
        let lost = missing.find(|due| !excused.iter().any(|(from, to)| (*from..=*to).contains(due)));
        drop(inner);
        if let Some(due) = lost {
            self.violated(now, &format!("the run due at {due} was neither completed nor recorded as skipped"));
        }
    }
}
