//! Decides which timer runs to start or skip, and on which workers. The time is passed in.

use std::collections::{BTreeMap, HashMap, hash_map};

use leaseward_state::limits::{TIMER_CATCH_UP_MAX, TIMER_RUNS_PER_AGENT_MAX};
use leaseward_state::timer::{
    Misfire, Occurrence, Outcome, Run, Schedule, ScheduleChange, Skipped, Start, Step, Timer,
};
use leaseward_state::{FencingToken, SessionId, State, TimerName, UnixMillis};
use tracing::error;

use crate::timer::Calendar;

/// Wall clocks that differ by more than this many milliseconds disagree.
pub(super) const SKEW_MS_MAX: u64 = 5_000;

/// Steps in one log entry.
const STEPS_MAX: usize = 1_000;

/// Under [`Misfire::Skip`], a run never starts later than this, in milliseconds.
const LATE_MS_MAX: u64 = 60_000;

/// After the clock was set back by more than this many milliseconds, a schedule restarts from the present.
const SET_BACK_MS_MAX: u64 = 3_600_000;

/// The leader's state between plans. A new leader starts retry delays again.
#[derive(Default)]
pub(super) struct Planner {
    /// When each failed attempt may be retried, on the monotonic clock.
    retry_at: BTreeMap<(TimerName, FencingToken), u64>,
    /// When each interval timer runs while the wall clock is set back from its due time, on the monotonic clock.
    early_at: BTreeMap<(TimerName, UnixMillis), u64>,
    /// The timers whose schedule this node cannot evaluate, as they were then.
    unusable: BTreeMap<TimerName, Timer>,
}

/// One pass over the timers.
struct Round<'a> {
    state: &'a State,
    now: UnixMillis,
    monotonic_ms: u64,
    wake: UnixMillis,
    assigned: BTreeMap<SessionId, usize>,
    /// Timers that are due together mostly share a schedule, and evaluating a cron expression is most of a step's cost.
    evaluated: HashMap<OverdueTimer<'a>, Advance>,
}

/// Everything that decides how a timer advances once it is due.
#[derive(PartialEq, Eq, Hash)]
struct OverdueTimer<'a> {
    schedule: &'a Schedule,
    misfire: Misfire,
    first: UnixMillis,
    now: UnixMillis,
}

/// The due time to start, those to skip before it, and the one after it.
#[derive(Clone, Copy)]
struct Advance {
    due: Option<UnixMillis>,
    skipped: Option<Skipped>,
    next: UnixMillis,
}

impl OverdueTimer<'_> {
    fn advance(&self, calendar: &Calendar) -> Option<Advance> {
        let &Self { misfire, first, now, .. } = self;
        let due = choose(calendar, misfire, first, now);
        let next = calendar.after(due.unwrap_or(now)).next()?;
        let skipped = (due != Some(first)).then(|| {
            let last = calendar.until(due.map_or(now, |due| UnixMillis(due.0 - 1))).next();
            let last = last.map_or(first, |last| last.max(first));
            Skipped { first, last, count: calendar.count(first, last) }
        });
        Some(Advance { due, skipped, next })
    }
}

impl Planner {
    /// Returns the steps to take now, and when to plan again if the state does not change.
    pub(super) fn plan(&mut self, state: &State, now: UnixMillis, monotonic_ms: u64) -> (Vec<Step>, UnixMillis) {
        self.unusable.retain(|name, timer| state.timer(name) == Some(timer));
        self.retry_at.retain(|(name, token), _| {
            state.timer(name).and_then(|timer| timer.run.as_ref()).is_some_and(|run| run.attempt.token == *token)
        });
        self.early_at.retain(|(name, next), _| state.timer(name).is_some_and(|timer| timer.next == Some(*next)));

        let (assigned, evaluated) = Default::default();
        let mut round = Round { state, now, monotonic_ms, wake: UnixMillis(u64::MAX), assigned, evaluated };
        let mut needs_step = |name: &TimerName, timer: &Timer| match planned(timer, now) {
            _ if state.schedule_change(name).is_some() => true,
            None if !timer.paused => true,
            _ if timer.running().is_some() => false,
            _ if timer.run.is_some() || timer.requested.is_some() => true,
            next => next.is_some_and(|next| {
                round.is_due(UnixMillis(next.0.saturating_add(state.timer_delay_ms(name, timer))))
                    || self.is_due_early(&mut round, name, timer, next)
            }),
        };

        let mut waiting: Vec<_> = state.timers().filter(|(name, timer)| needs_step(name, timer)).collect();
        // Workers and log entries are limited, so the order must not starve a timer.
        waiting.sort_by_key(|(_, timer)| timer.modified);
        let steps = waiting.into_iter().filter_map(|(name, timer)| self.step(&mut round, name, timer));
        (steps.take(STEPS_MAX).collect(), round.wake)
    }

    fn step<'a>(&mut self, round: &mut Round<'a>, name: &TimerName, timer: &'a Timer) -> Option<Step> {
        let mut step = Step { timer: name.clone(), seen: timer.modified, next: None, skipped: None, start: None };
        if let Some(change) = round.state.schedule_change(name) {
            return self.follow_change(step, timer, change, round.now);
        }

        let first = planned(timer, round.now);
        if first.is_none() && !timer.paused {
            step.next = Some(self.calendar(name, timer)?.after(round.now).next()?);
            return Some(step);
        }

        // A retry goes first, then a requested run, then the schedule.
        let worker = round.worker(name, timer)?;
        let occurrence = match (&timer.run, timer.requested) {
            (Some(run), _) => Some(self.may_retry(round, name, timer, run).then_some(run.attempt.occurrence)?),
            (None, Some(request)) => Some(Occurrence::Manual(request)),
            (None, None) if first? > round.now => {
                // Due times are run IDs, so they keep ascending, but slowly enough for the clock to catch up.
                step.next = Some(UnixMillis(first?.0 + 1));
                first.map(Occurrence::Scheduled)
            }
            (None, None) => {
                // The random delay does not make a run late.
                let now = UnixMillis(round.now.0.saturating_sub(round.state.timer_delay_ms(name, timer)));
                let overdue =
                    OverdueTimer { schedule: &timer.spec.schedule, misfire: timer.spec.misfire, first: first?, now };
                let Advance { due, skipped, next } = match round.evaluated.entry(overdue) {
                    hash_map::Entry::Occupied(known) => *known.get(),
                    hash_map::Entry::Vacant(new) => {
                        let advance = new.key().advance(&self.calendar(name, timer)?)?;
                        *new.insert(advance)
                    }
                };
                (step.next, step.skipped) = (Some(next), skipped);
                due.map(Occurrence::Scheduled)
            }
        };

        // The state does not show this round's starts yet, so they are added to the worker's load here.
        *round.assigned.entry(worker).or_default() += usize::from(occurrence.is_some());
        Some(Step { start: occurrence.map(|occurrence| Start { occurrence, worker }), ..step })
    }

    /// Records the overdue runs of an ended schedule, or else starts the current one. Neither needs a worker.
    fn follow_change(
        &mut self,
        mut step: Step,
        timer: &Timer,
        change: &ScheduleChange,
        now: UnixMillis,
    ) -> Option<Step> {
        if let Some(ended) = change.ended.first() {
            let uncounted = Some(Skipped { first: ended.from, last: ended.until, count: None });
            step.skipped =
                Calendar::new(&ended.schedule).map_or(uncounted, |old| due_within(&old, ended.from, ended.until));
        } else if !timer.paused {
            let calendar = self.calendar(&step.timer, timer)?;
            // No quorum has checked the clock that stamped the change, so a distant stamp must not start or hold a run.
            let is_recent = change.from.0.abs_diff(now.0) <= LATE_MS_MAX;
            let start = if is_recent { UnixMillis(change.from.0.saturating_sub(1)) } else { now };
            step.skipped = due_within(&calendar, change.from, start);
            step.next = Some(calendar.after(start).next()?);
        }
        Some(step)
    }

    /// Returns whether a timer has waited a whole interval for a due time from which the clock was set back.
    fn is_due_early(&mut self, round: &mut Round<'_>, name: &TimerName, timer: &Timer, next: UnixMillis) -> bool {
        let Schedule::Every(interval) = timer.spec.schedule else { return false };
        if next.0.saturating_sub(round.now.0) <= interval.saturating_add(SKEW_MS_MAX) {
            return false;
        }
        let at = *self.early_at.entry((name.clone(), next)).or_insert(round.monotonic_ms + interval);
        round.has_reached(at)
    }

    fn may_retry(&mut self, round: &mut Round<'_>, name: &TimerName, timer: &Timer, run: &Run) -> bool {
        let delay = if run.ended.is_some_and(Outcome::is_failure) { timer.spec.retry_delay_ms } else { 0 };
        let at = self.retry_at.entry((name.clone(), run.attempt.token)).or_insert(round.monotonic_ms + delay);
        // A requested run waits behind this one, so a pause must not hold it.
        let is_manual = timer.requested.is_some() || matches!(run.attempt.occurrence, Occurrence::Manual(_));
        (!timer.paused || is_manual) && round.has_reached(*at)
    }

    fn calendar(&mut self, name: &TimerName, timer: &Timer) -> Option<Calendar> {
        if self.unusable.contains_key(name) {
            return None;
        }
        let calendar = Calendar::new(&timer.spec.schedule);
        if let Err(error) = &calendar {
            error!(timer = %name, "{}: the leader cannot schedule this timer: {error}", error.code());
            self.unusable.insert(name.clone(), timer.clone());
        }
        calendar.ok()
    }
}

impl Round<'_> {
    fn has_reached(&mut self, monotonic_ms: u64) -> bool {
        self.is_due(UnixMillis(self.now.0 + monotonic_ms.saturating_sub(self.monotonic_ms)))
    }

    fn is_due(&mut self, time: UnixMillis) -> bool {
        if time > self.now {
            self.wake = self.wake.min(time);
        }
        time <= self.now
    }

    /// Prefers another worker for a retry, then the least loaded, then the least recently used.
    fn worker(&self, name: &TimerName, timer: &Timer) -> Option<SessionId> {
        if self.state.lease(&name.lease()).is_some() {
            return None;
        }
        let ranks = self.state.workers_for(name, &timer.spec).filter_map(|id| {
            let session = self.state.session(id)?;
            let load = session.leases.len() + self.assigned.get(&id).unwrap_or(&0);
            let has_tried =
                timer.run.as_ref().is_some_and(|run| self.state.worker_name(id) == Some(&run.attempt.worker));
            let has_capacity = timer.spec.command.is_empty() || load < TIMER_RUNS_PER_AGENT_MAX;
            has_capacity.then_some((has_tried, load, session.leases_revision, id))
        });
        ranks.min().map(|(.., id)| id)
    }
}

/// Returns a timer's next due time, unless it comes from a replaced schedule or a clock that was far ahead.
fn planned(timer: &Timer, now: UnixMillis) -> Option<UnixMillis> {
    timer.next.filter(|next| (!timer.rescheduled || *next <= now) && timer.planned_at.0 <= now.0 + SET_BACK_MS_MAX)
}

/// Returns the due times in a period, including both ends.
fn due_within(calendar: &Calendar, from: UnixMillis, until: UnixMillis) -> Option<Skipped> {
    let first = calendar.after(UnixMillis(from.0.saturating_sub(1))).next().filter(|first| *first <= until)?;
    let last = calendar.until(until).next().map_or(first, |last| last.max(first));
    Some(Skipped { first, last, count: calendar.count(first, last) })
}

/// Chooses the run to start among the due times from `first` to `now`. Earlier ones are skipped.
fn choose(calendar: &Calendar, policy: Misfire, first: UnixMillis, now: UnixMillis) -> Option<UnixMillis> {
    let runs_max = if policy == Misfire::RunAll { TIMER_CATCH_UP_MAX } else { 1 };
    let due = calendar.until(now).take_while(|due| *due > first).chain([first]).take(runs_max).last()?;
    let is_timely =
        || calendar.after(due).next().is_some_and(|next| now.0 - due.0 <= LATE_MS_MAX.min((next.0 - due.0) / 2));
    (policy != Misfire::Skip || is_timely()).then_some(due)
}

#[cfg(test)]
mod tests;
