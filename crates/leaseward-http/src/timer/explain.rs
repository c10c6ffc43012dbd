//! Explains when a timer runs next, how its last attempt ended, and which workers may run it.

use std::collections::BTreeSet;

use leaseward_state::machine::Machine;
use leaseward_state::timer::{Schedule, TimerSpec};
use leaseward_state::{MachineName, SetName, State, TimerName};

use super::model::TimerAttempt;
use super::view;
use crate::model::{Duration, Explanation};
use crate::view::explain::begin;
use crate::view::label;

pub(crate) fn explain(name: &TimerName, state: &State) -> Option<Explanation> {
    let timer = state.timer(name)?;
    let timer_view = view::timer(state, name, timer);
    let status = match timer.running().map(|run| &run.attempt) {
        Some(at) => format!("is {} on {}: attempt {}, token {}", timer_view.state, at.worker, at.number, at.token),
        None if timer.paused => "is PAUSED".to_owned(),
        None if timer_view.waiting_for.is_some() => "is WAITING: no run can start now".to_owned(),
        None if timer.run.is_some() => "is waiting to retry a run".to_owned(),
        None if timer.failing => "is scheduled, but its last run FAILED".to_owned(),
        None => "is scheduled".to_owned(),
    };
    let mut explanation = begin(state, "timer", name.as_str(), format!("{name} {status}."));

    if timer.paused {
        explanation.because("an operator paused the timer, so no scheduled run starts");
        explanation.hint(format!("leaseward timer resume {name}"), "resume the schedule");
    }
    if let Some(blocker) = &timer_view.waiting_for {
        explanation.because(format!("the timer is waiting for {blocker}"));
        if state.lease(&name.lease()).is_some() {
            explanation.hint(format!("leaseward explain lease/{}", name.lease()), "see what blocks the timer's lease");
        }
    }
    explanation.because(
        timer_view.last.as_ref().map_or_else(|| "its history has no finished attempt".to_owned(), last_attempt),
    );
    if let Some(run) = &timer_view.requested {
        explanation.because(format!("an operator requested run {run}, which has not started yet"));
    }

    let schedule = match &timer.spec.schedule {
        Schedule::Cron { expression, time_zone } => format!("`{expression}` in {time_zone}"),
        Schedule::Every(interval) => format!("every {}", Duration::from_millis(*interval)),
    };
    let next = timer_view.next_runs.first().map_or_else(String::new, |due| format!("; next due at {due}"));
    explanation.fact("schedule", format!("{schedule}{next}"));
    if let Some(limit) = timer_view.spec.random_delay {
        let delay = Duration::from_millis(state.timer_delay_ms(name, timer));
        explanation.fact("random delay", format!("{delay} for the next run, of up to {limit}"));
    }
    for warning in &timer_view.warnings {
        explanation.fact("warning", warning.clone());
    }
    workers(&mut explanation, state, name, &timer.spec);

    explanation.hint(format!("leaseward timer history {name} -o wide"), "show its attempts and their output");
    if timer_view.last.is_some() && !timer.spec.command.is_empty() {
        explanation.hint(format!("leaseward timer logs {name}"), "show the whole output of its jobs");
    }
    if timer.run.is_none() && !timer.paused && timer_view.waiting_for.is_none() {
        explanation.hint(format!("leaseward timer run {name}"), "start a run now");
    }
    match &timer.run {
        Some(run) if state.is_attempt_stopped(name, run.attempt.token) => {
            explanation.because("an operator stopped the run, and its worker has not reported the end yet");
            explanation.hint(format!("leaseward lease revoke {}", name.lease()), "kill the job within its lease's TTL");
        }
        Some(_) => {
            explanation.hint(format!("leaseward timer stop {name}"), "stop the run");
        }
        None => {}
    }
    Some(explanation)
}

fn last_attempt(last: &TimerAttempt) -> String {
    let exit = match (last.exit_code, last.signal) {
        (Some(code), _) => format!(", exit code {code}"),
        (_, Some(signal)) => format!(", signal {signal}"),
        _ => String::new(),
    };
    let worker = last.worker.as_deref().unwrap_or_default();
    format!("last attempt, of run {} on {worker}: {}{exit}", last.run_id, last.result)
}

fn workers(explanation: &mut Explanation, state: &State, name: &TimerName, spec: &TimerSpec) {
    if spec.command.is_empty() {
        for session in state.workers_for(name, spec).filter_map(|id| state.session(id)) {
            explanation.fact("programs", format!("{} has a handler", session.owner.name()));
        }
        return;
    }

    let eligible: BTreeSet<_> = state.workers_for(name, spec).filter_map(|id| state.session_machine(id)).collect();
    let candidates: Vec<&MachineName> = match spec.candidates.is_empty() {
        true => state.machines().map(|(name, _)| name).collect(),
        false => spec.candidates.iter().collect(),
    };
    for candidate in candidates {
        let text = match state.machine(candidate) {
            _ if eligible.contains(candidate) => "eligible".to_owned(),
            Some(machine) => {
                format!("not eligible: {}", obstacle(machine, spec, state.missing_timer_set(name, candidate)))
            }
            None => "not eligible: unknown machine".to_owned(),
        };
        explanation.fact(format!("machine/{candidate}"), text);
    }
    if eligible.is_empty() {
        explanation.hint("leaseward machine ls -o wide", "list the machines with their labels and fence levels");
    }
}

/// Returns why a candidate is not among [`State::workers_for`].
fn obstacle(machine: &Machine, spec: &TimerSpec, missing_set: Option<&SetName>) -> String {
    let profile = &machine.profile;
    match (label::missing(&profile.labels, &spec.labels), &machine.cordoned) {
        (Some(label), _) => format!("it lacks the label {label}"),
        _ if machine.session.is_none() => "its agent is not connected".to_owned(),
        _ if machine.suspected.is_some() => "its agent missed two renewals".to_owned(),
        (_, Some(cordon)) => format!("cordoned: {}", cordon.why),
        _ if profile.fence < spec.requires_fence => {
            format!("its fence level {} is below {}", profile.fence, spec.requires_fence)
        }
        _ if profile.capacity == Some(0) => "its capacity is 0".to_owned(),
        _ if let Some(set) = missing_set => format!("config/{set} is missing"),
        _ => "its agent has not offered to run timers".to_owned(),
    }
}
