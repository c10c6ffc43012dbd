//! Defines timers and registers their workers.

mod changes;
mod restore;
mod runs;
pub(crate) mod stop;

use std::collections::BTreeSet;
use std::sync::Arc;

use self::changes::end_schedule;
use self::runs::{advance_timer, end_attempt, finish_attempts};
use super::{StoppedRuns, Timer, TimerCommand, TimerEvent, TimerSpec, Timers, Worker, WorkerKind};
use crate::command::{Outcome, Reply};
use crate::event::Event;
use crate::extension::resolve_extension;
use crate::feature::SAFE_DEFAULTS;
use crate::lease::apply::restore_wait::check_max_ttl;
use crate::lease::apply::revoke;
use crate::limits::{TIMER_HISTORY_MAX, TIMERS_MAX};
use crate::name::{MachineName, TimerName};
use crate::record::stored::{DocRow, stored};
use crate::refusal::{Refusal, check_version, not_found};
use crate::session::Owner;
use crate::session::apply::new_session;
use crate::state::State;
use crate::state::capability::{Capability, Hooks};
use crate::timer::spec::TimerExtension;
use crate::token::{SessionId, UnixMillis};

stored!(Timers: all, extensions, changes, history, workers, stops; commands);

impl Capability for Timers {
    const HOOKS: Hooks = Hooks {
        loaded: index_commands,
        check_invariants: check_timers,
        session_ended: |state, session, _| drop(state.timers.workers.remove(&session.id)),
        grant_ended: |state, lease, events| end_attempt(state, lease, super::Outcome::Lost.into(), events),
        ..Hooks::NONE
    };
}

impl DocRow for TimerExtension {
    const TABLE: &str = "timer_extensions";
    type Key = TimerName;
}

pub(crate) fn apply_timer(
    state: &mut State,
    command: &TimerCommand,
    extension: Option<&TimerExtension>,
    events: &mut Vec<Event>,
) -> Outcome {
    match command {
        TimerCommand::Put(name, spec, if_version) => {
            check_version("timer", name.as_str(), state.timer(name).map(|timer| timer.version), *if_version)?;
            return put_timer(state, name, spec, extension, events);
        }
        TimerCommand::Declare(name, spec) => return declare_timer(state, name, spec.as_deref(), events),
        TimerCommand::Remove(name, if_version) => remove_timer(state, name, *if_version, events)?,
        TimerCommand::SetPaused(name, paused) => {
            let mut timer = find_timer(state, name)?;
            if timer.paused != *paused {
                end_schedule(state, name, &mut timer, state.now());
                store_timer(state, name, Timer { paused: *paused, next: None, ..timer });
                let event = if *paused { TimerEvent::Paused } else { TimerEvent::Resumed };
                events.push(Event::Timer(name.clone(), event));
            }
        }
        TimerCommand::Trigger(name) => {
            let mut timer = find_timer(state, name)?;

            // Requests that arrive before the run starts share that run, and get the same ID.
            let request = *timer.requested.get_or_insert(state.revision());
            store_timer(state, name, timer);
            events.push(Event::Timer(name.clone(), TimerEvent::Triggered));
            return Ok(Reply::from_run(request));
        }
        TimerCommand::OpenWorker { machine, parent } => return open_worker(state, machine, *parent, events),
        TimerCommand::Offer { session, sequence, timers } => offer_timers(state, *session, *sequence, timers)?,
        TimerCommand::Withdraw(session) => withdraw_worker(state, *session),
        TimerCommand::Finish(session, reports) => finish_attempts(state, *session, reports, events)?,
        TimerCommand::Advance { steps, now, .. } => {
            // An outdated step is skipped, and does not hold up the other timers.
            for step in steps {
                advance_timer(state, step, *now);
            }
        }
    }
    Ok(Reply::Done)
}

fn find_timer(state: &State, name: &TimerName) -> Result<Timer, Refusal> {
    state.timer(name).cloned().ok_or_else(|| not_found("timer", name))
}

fn store_timer(state: &mut State, name: &TimerName, timer: Timer) {
    state.timers.insert(name.clone(), Arc::new(Timer { modified: state.revision(), ..timer }));
}

fn put_timer(
    state: &mut State,
    name: &TimerName,
    spec: &TimerSpec,
    extension: Option<&TimerExtension>,
    events: &mut Vec<Event>,
) -> Outcome {
    check_name(name)?;
    spec.check().map_err(Refusal::Invalid)?;
    let (extension, is_same) = resolve_extension("timer", name.as_str(), state.timer_extension(name), extension)?;
    extension.check(spec).map_err(Refusal::Invalid)?;

    let spec = Arc::new(spec.clone());
    let timer = match state.timer(name).cloned() {
        Some(old) if is_same && old.spec == spec => return Ok(Reply::Version(old.version)),
        Some(mut old) => {
            if old.spec.schedule != spec.schedule {
                end_schedule(state, name, &mut old, state.now());
                old.rescheduled = true;
            }
            Timer { version: old.version + 1, spec, ..old }
        }
        None if state.timers.all.len() >= TIMERS_MAX => return Err(too_many()),
        None => Timer {
            created: state.revision(),
            modified: state.revision(),
            version: 1,
            spec,
            paused: false,
            next: None,
            planned_at: UnixMillis(0),
            rescheduled: false,
            requested: None,
            run: None,
            failing: false,
            entries: 0,
        },
    };

    let version = timer.version;
    state.timers.extensions.set(name, extension);
    store_timer(state, name, timer);
    events.push(Event::Timer(name.clone(), TimerEvent::Defined(version)));
    Ok(Reply::Version(version))
}

fn declare_timer(state: &mut State, name: &TimerName, spec: Option<&TimerSpec>, events: &mut Vec<Event>) -> Outcome {
    if state.timers.commands.contains(name) || spec.is_some_and(|spec| !spec.command.is_empty()) {
        let why = "agents run a timer that has a command: remove the command, or use another name".into();
        return Err(Refusal::InUse { kind: "timer".into(), name: name.to_string(), why });
    }
    match spec {
        Some(spec) => {
            // Only an operator changes the grace period and the added settings.
            let grace_ms = state.timer(name).and_then(|timer| timer.spec.grace_ms);
            let extension = state.timer_extension(name).cloned();
            put_timer(state, name, &TimerSpec { grace_ms, ..spec.clone() }, extension.as_ref(), events)
        }
        None => Ok(Reply::Version(find_timer(state, name)?.version)),
    }
}

fn remove_timer(
    state: &mut State,
    name: &TimerName,
    version: Option<u64>,
    events: &mut Vec<Event>,
) -> Result<(), Refusal> {
    let timer = find_timer(state, name)?;
    check_version("timer", name.as_str(), Some(timer.version), version)?;

    // The revoked lease stays closed until the worker is fenced, so a new timer of this name cannot overlap the run.
    if let Some(run) = timer.running() {
        // The operator ends this run, so it is not announced as given up.
        if state.feature_level() >= SAFE_DEFAULTS {
            state.timers.stops.set(name, StoppedRuns { attempts: [run.attempt.token].into() });
        }
        revoke(state, &name.lease(), None, events)?;
    }

    // The revocation has added an entry.
    for number in timer.entries.saturating_sub(TIMER_HISTORY_MAX)..=timer.entries + 1 {
        state.timers.history.remove(&(name.clone(), number));
    }
    state.timers.all.remove(name);
    state.timers.extensions.remove(name);
    state.timers.changes.remove(name);
    state.timers.commands.remove(name);
    state.timers.stops.remove(name);
    events.push(Event::Timer(name.clone(), TimerEvent::Removed));
    Ok(())
}

fn open_worker(state: &mut State, machine: &MachineName, parent: SessionId, events: &mut Vec<Event>) -> Outcome {
    let session = state.session(parent).filter(|session| session.owner == Owner::Machine(machine.clone()));
    let ttl_ms = session.ok_or(Refusal::NoSession { session: parent })?.ttl_ms;
    let id = new_session(state, Owner::Client(format!("timers on {machine}")), ttl_ms, events)?;
    for earlier in state.timers.workers.clone().keys() {
        if state.session_machine(*earlier) == Some(machine) {
            withdraw_worker(state, *earlier);
        }
    }
    store_worker(state, id, Worker { kind: WorkerKind::Agent { machine: machine.clone(), parent }, withdrawn: false });
    Ok(Reply::Session(id))
}

fn offer_timers(
    state: &mut State,
    session: SessionId,
    sequence: u64,
    timers: &BTreeSet<TimerName>,
) -> Result<(), Refusal> {
    if state.session(session).is_none() || state.session_machine(session).is_some() || state.is_session_revoked(session)
    {
        return Err(Refusal::NoSession { session });
    }
    if timers.len() > TIMERS_MAX {
        return Err(too_many());
    }
    timers.iter().try_for_each(check_name)?;
    check_max_ttl(state, state.session(session).map_or(0, |session| session.ttl_ms), 0)?;

    // A delayed offer must neither replace a later one nor undo a withdrawal.
    let is_newest = state.timers.workers.get(&session).is_none_or(|worker| {
        !worker.withdrawn && matches!(worker.kind, WorkerKind::Program { sequence: last, .. } if last < sequence)
    });
    if is_newest {
        let kind = WorkerKind::Program { sequence, timers: timers.clone() };
        store_worker(state, session, Worker { kind, withdrawn: false });
    }
    Ok(())
}

pub(crate) fn withdraw_worker(state: &mut State, session: SessionId) {
    if let Some(worker) = state.timers.workers.get(&session) {
        store_worker(state, session, Worker { withdrawn: true, ..Worker::clone(worker) });
    }
}

fn store_worker(state: &mut State, session: SessionId, worker: Worker) {
    state.timers.workers.insert(session, Arc::new(worker));
}

/// Decoding does not validate a name.
fn check_name(name: &TimerName) -> Result<(), Refusal> {
    TimerName::new(name.as_str()).map(drop).map_err(|bad| Refusal::Invalid(bad.to_string()))
}

fn too_many() -> Refusal {
    Refusal::TooMany { what: "timers".into(), max: TIMERS_MAX as u64 }
}

fn index_commands(state: &mut State) {
    let with_command = state.timers().filter(|(_, timer)| !timer.spec.command.is_empty());
    state.timers.commands = with_command.map(|(name, _)| name.clone()).collect();
}

fn check_timers(state: &State) -> Result<(), String> {
    for (name, timer) in state.timers() {
        if timer.running().is_some_and(|run| state.token(&name.lease()) != Some(run.attempt.token)) {
            return Err(format!("timer/{name} runs without its lease"));
        }
    }
    let ended = state.timers.workers.keys().find(|id| state.session(**id).is_none());
    ended.map_or(Ok(()), |id| Err(format!("session {id} is a timer worker, but has ended")))
}
