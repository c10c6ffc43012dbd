//! Starts and ends the attempts of timers, and keeps their history.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::event::Event;
use crate::lease::{GrantEnd, Lease, Waiter};
use crate::limits::{TIMER_HISTORY_MAX, TIMER_LOSSES_MAX, TIMER_OUTPUT_BYTES_MAX};
use crate::name::{LeaseName, TimerName};
use crate::record::RecordKey;
use crate::refusal::Refusal;
use crate::state::State;
use crate::timer::{
    Attempt, AttemptReport, AttemptResult, HistoryEntry, Occurrence, Outcome, Run, Start, Step, Timer, TimerEvent,
};
use crate::token::{SessionId, UnixMillis};

impl State {
    /// Takes a step, or changes nothing and returns `None`.
    pub(super) fn advance_timer(&mut self, step: &Step, now: UnixMillis) -> Option<()> {
        let name = &step.timer;
        let mut timer = self.timer(name).filter(|timer| timer.modified == step.seen)?.clone();
        if let Some(start) = step.start {
            let is_pending = match (&timer.run, start.occurrence) {
                (Some(run), occurrence) => run.attempt.occurrence == occurrence,
                (None, Occurrence::Scheduled(due)) => timer.next? <= due && due < step.next?,
                (None, Occurrence::Manual(request)) => timer.requested.take() == Some(request),
            };
            is_pending.then_some(())?;
            timer.run = Some(self.start_attempt(name, &timer, start, now)?);
        }
        if let Some(skipped) = step.skipped {
            self.record_timer_entry(name, &mut timer, HistoryEntry::Skipped(skipped));
        }
        if step.next.is_some() {
            (timer.next, timer.planned_at, timer.rescheduled) = (step.next, now, false);
        }
        self.store_timer(name, timer);
        Some(())
    }

    fn start_attempt(&mut self, name: &TimerName, timer: &Timer, start: Start, now: UnixMillis) -> Option<Run> {
        let (Start { occurrence, worker: session }, lease) = (start, name.lease());
        let lock_delay_ms =
            self.worker_grace_ms(session, name, &timer.spec).filter(|_| self.lease(&lease).is_none())?;
        let worker = self.worker_name(session)?.to_owned();
        let holder = worker.clone();
        let to = Waiter { session, holder, priority: 0, queued: self.revision, meta: BTreeMap::new(), lock_delay_ms };
        self.grant(&lease, to, Vec::new(), &mut Vec::new());
        let (attempts, failures) = timer.run.as_ref().map_or((0, 0), |run| (run.attempt.number, run.failures));
        let number = attempts.saturating_add(1);
        let attempt = Attempt { occurrence, number, worker, token: self.token(&lease)?, started: now };
        Some(Run { attempt, spec: Arc::clone(&timer.spec), ended: None, failures })
    }

    pub(super) fn finish_attempts(
        &mut self,
        session: SessionId,
        reports: &[AttemptReport],
        events: &mut Vec<Event>,
    ) -> Result<(), Refusal> {
        let ttl_ms = self.session(session).ok_or(Refusal::NoSession { session })?.ttl_ms;
        if reports.iter().any(|report| report.result.output.len() > TIMER_OUTPUT_BYTES_MAX) {
            return Err(Refusal::Invalid(format!("a run's output must be at most {TIMER_OUTPUT_BYTES_MAX} bytes")));
        }
        for AttemptReport { timer, token, result } in reports {
            let lease = timer.lease();
            let grant = self.lease(&lease).and_then(Lease::grant);
            let is_own = grant.is_some_and(|grant| (grant.session, grant.token) == (session, *token));
            if !is_own || self.timer(timer).and_then(Timer::running).is_none() {
                continue;
            }
            if result.outcome == Outcome::Lost {
                self.end_grant(&lease, GrantEnd::Revoked, ttl_ms, events);
            } else {
                self.end_attempt(&lease, result.clone(), events);
                self.end_grant(&lease, GrantEnd::Released, 0, &mut Vec::new());
            }
        }
        Ok(())
    }

    /// Ends the attempt that holds a lease, and returns whether there was one.
    pub(crate) fn end_attempt(&mut self, lease: &LeaseName, result: AttemptResult, events: &mut Vec<Event>) -> bool {
        let Some((name, timer)) = self.timer_of(lease) else { return false };
        let Some(run) = timer.running().cloned() else { return false };
        let (name, mut timer, outcome) = (name.clone(), timer.clone(), result.outcome);
        let failures = run.failures.saturating_add(outcome.is_failure().into());
        let is_bad = outcome != Outcome::Succeeded;
        let retried = is_bad && failures <= timer.spec.retries && run.attempt.number - failures < TIMER_LOSSES_MAX;
        let entry = HistoryEntry::Attempt { attempt: run.attempt.clone(), result, retried };
        self.record_timer_entry(&name, &mut timer, entry);
        timer.run = retried.then_some(Run { ended: Some(outcome), failures, ..run });
        if !retried && std::mem::replace(&mut timer.failing, is_bad) != is_bad {
            let event = if is_bad { TimerEvent::Failing(outcome) } else { TimerEvent::Recovered };
            events.push(Event::Timer(name.clone(), event));
        }
        self.store_timer(&name, timer);
        true
    }

    fn record_timer_entry(&mut self, name: &TimerName, timer: &mut Timer, entry: HistoryEntry) {
        timer.entries += 1;
        self.timers.history.insert((name.clone(), timer.entries), Arc::new(entry));
        self.touched.insert(RecordKey::TimerEntry(name.clone(), timer.entries));
        self.forget_timer_entry(name, timer.entries.saturating_sub(TIMER_HISTORY_MAX));
    }

    pub(super) fn forget_timer_entry(&mut self, name: &TimerName, number: u64) {
        if self.timers.history.remove(&(name.clone(), number)).is_some() {
            self.touched.insert(RecordKey::TimerEntry(name.clone(), number));
        }
    }
}
