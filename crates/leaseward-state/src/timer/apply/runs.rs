//! Starts and ends the attempts of timers, and keeps their history.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::changes::advance_change;
use super::store_timer;
use crate::event::Event;
use crate::feature::SAFE_DEFAULTS;
use crate::lease::apply::{end_grant, grant_lease};
use crate::lease::{GrantEnd, Lease, Waiter};
use crate::limits::{TIMER_HISTORY_MAX, TIMER_LOSSES_MAX, TIMER_OUTPUT_BYTES_MAX};
use crate::name::{LeaseName, TimerName};
use crate::notify::notification::{EventKind, Notification};
use crate::notify::ongoing::raise;
use crate::refusal::Refusal;
use crate::rules::SafetyRule;
use crate::state::State;
use crate::timer::{
    Attempt, AttemptReport, AttemptResult, HistoryEntry, Occurrence, Outcome, Run, Start, Step, Timer, TimerEvent,
};
use crate::token::{SessionId, UnixMillis};

/// Takes a step, or changes nothing and returns `None`.
pub(super) fn advance_timer(state: &mut State, step: &Step, now: UnixMillis) -> Option<()> {
    let name = &step.timer;
    let mut timer = state.timer(name).filter(|timer| timer.modified == step.seen)?.clone();

    // An unfinished run allows only its own retry. A new run must consume its due time or its request in this same
    // step, so that it cannot start twice.
    if let Some(start) = step.start {
        let is_pending = match (&timer.run, start.occurrence) {
            (Some(run), occurrence) => run.attempt.occurrence == occurrence,
            (None, Occurrence::Scheduled(due)) => timer.next? <= due && due < step.next?,
            (None, Occurrence::Manual(request)) => timer.requested.take() == Some(request),
        };
        is_pending.then_some(())?;
        timer.run = Some(start_attempt(state, name, &timer, start, now)?);
    }

    // Nothing below can fail, so a step is never applied in part.
    if let Some(skipped) = step.skipped {
        record_timer_entry(state, name, &mut timer, HistoryEntry::Skipped(skipped));
    }
    advance_change(state, name);
    if step.next.is_some() {
        (timer.next, timer.planned_at, timer.rescheduled) = (step.next, now, false);
    }
    store_timer(state, name, timer);
    Some(())
}

fn start_attempt(state: &mut State, name: &TimerName, timer: &Timer, start: Start, now: UnixMillis) -> Option<Run> {
    let (Start { occurrence, worker: session }, lease) = (start, name.lease());

    // A lease that is held or delayed means that an earlier attempt may still run.
    let lock_delay_ms = state.worker_grace_ms(session, name, &timer.spec).filter(|_| state.lease(&lease).is_none())?;
    let worker = state.worker_name(session)?.to_owned();
    let holder = worker.clone();
    let to = Waiter { session, holder, priority: 0, queued: state.revision(), meta: BTreeMap::new(), lock_delay_ms };
    grant_lease(state, &lease, to, Vec::new(), &mut Vec::new());
    let (attempts, failures) = timer.run.as_ref().map_or((0, 0), |run| (run.attempt.number, run.failures));
    let number = attempts.saturating_add(1);
    let attempt = Attempt { occurrence, number, worker, token: state.token(&lease)?, started: now };
    Some(Run { attempt, spec: Arc::clone(&timer.spec), ended: None, failures })
}

pub(super) fn finish_attempts(
    state: &mut State,
    session: SessionId,
    reports: &[AttemptReport],
    events: &mut Vec<Event>,
) -> Result<(), Refusal> {
    let ttl_ms = state.session(session).ok_or(Refusal::NoSession { session })?.ttl_ms;
    if reports.iter().any(|report| report.result.output.len() > TIMER_OUTPUT_BYTES_MAX) {
        return Err(Refusal::Invalid(format!("a run's output must be at most {TIMER_OUTPUT_BYTES_MAX} bytes")));
    }

    for AttemptReport { timer, token, result } in reports {
        // A repeated or late report must not end a later attempt.
        let lease = timer.lease();
        let grant = state.lease(&lease).and_then(Lease::grant);
        let is_own = grant.is_some_and(|grant| (grant.session, grant.token) == (session, *token));
        if !is_own || state.timer(timer).and_then(Timer::running).is_none() {
            continue;
        }

        // A lost attempt may still run, so its lease is delayed, and the `grant_ended` hook records the loss. Any other
        // attempt ends before its grant, so that the hook finds none and the lease is free at once.
        if result.outcome == Outcome::Lost {
            end_grant(state, &lease, GrantEnd::Revoked, ttl_ms, events);
        } else {
            end_attempt(state, &lease, result.clone(), events);
            end_grant(state, &lease, GrantEnd::Released, 0, &mut Vec::new());
        }
    }
    Ok(())
}

/// Ends the attempt that holds a lease, and returns whether there was one.
pub(super) fn end_attempt(
    state: &mut State,
    lease: &LeaseName,
    result: AttemptResult,
    events: &mut Vec<Event>,
) -> bool {
    let Some((name, timer)) = state.timer_of(lease) else { return false };
    let Some(run) = timer.running().cloned() else { return false };
    let (name, mut timer, outcome) = (name.clone(), timer.clone(), result.outcome);

    // An attempt that may have done some of its work uses up a retry. The others have their own limit, so that a run
    // that no worker can start ends too.
    let counts_all = state.feature_level() >= SAFE_DEFAULTS && !SafetyRule::TimerRetryLimit.is_disabled();
    let is_counted = if counts_all { result.may_have_started() } else { outcome.is_failure() };
    let failures = run.failures.saturating_add(is_counted.into());
    debug_assert!(failures <= run.attempt.number, "each attempt counts at most once");
    let is_bad = outcome != Outcome::Succeeded;
    let is_stopped = state.is_attempt_stopped(&name, run.attempt.token);
    let retried = is_bad
        && !is_stopped
        && failures <= timer.spec.retries
        && run.attempt.number - failures < TIMER_LOSSES_MAX
        && !SafetyRule::TimerRetry.is_disabled();
    let entry = HistoryEntry::Attempt { attempt: run.attempt.clone(), result, retried };
    record_timer_entry(state, &name, &mut timer, entry);
    timer.run = retried.then_some(Run { ended: Some(outcome), failures, ..run });

    // Only the last attempt decides whether the timer is failing, and not if an operator cut it short.
    let is_cut_short = is_stopped && matches!(outcome, Outcome::Interrupted | Outcome::Lost);
    if is_bad && !retried && !is_cut_short {
        raise(state, Notification::new(EventKind::TimerFailed, "timer", name.as_str()).with_reason(outcome.as_str()));
    }
    if !retried && !is_cut_short && std::mem::replace(&mut timer.failing, is_bad) != is_bad {
        let event = if is_bad { TimerEvent::Failing(outcome) } else { TimerEvent::Recovered };
        events.push(Event::Timer(name.clone(), event));
    }
    store_timer(state, &name, timer);
    true
}

fn record_timer_entry(state: &mut State, name: &TimerName, timer: &mut Timer, entry: HistoryEntry) {
    timer.entries += 1;
    state.timers.history.insert((name.clone(), timer.entries), Arc::new(entry));
    state.timers.history.remove(&(name.clone(), timer.entries.saturating_sub(TIMER_HISTORY_MAX)));
}
