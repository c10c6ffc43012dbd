//! Decides when a drain has finished or failed. `plan/round/moves.rs` moves the servers.
//!
//! Invariant: a drain waits only for the work of its own machine.

use std::collections::BTreeMap;
use std::time::Duration;

use leaseward_state::machine::{Cordon, DrainCommand};
use leaseward_state::server::{
    Cause, DRAIN_BASE, DRAIN_MARGIN, Placement, Server, Wanted, cycle_time, failed_move, failure_of, mount_pin,
};
use leaseward_state::timer::Timer;
use leaseward_state::unit::timed_spec;
use leaseward_state::{Command, MachineName, ServerName, State, Term, TimerName};

use crate::limits::{DRAIN_TICK, OBSTACLES_NAMED_MAX};
use crate::obstacle::Obstacles;
use crate::plan::Plan;
use crate::predict::predict;

/// Adds the ends of drains to a plan. `idle` is the time since the last entry.
pub fn end_drains(plan: &mut Plan, state: &State, idle: Duration, term: Term) {
    let elapsed = state.elapsed();
    let (server_obstacles, mut tick) = (Obstacles::new(state), None);
    for (machine, drain) in state.drains().filter(|(_, drain)| !drain.has_failed) {
        let is_finished = awaited_servers(state, machine).next().is_none() && !state.runs_timers(machine);
        let is_pinned = |name| mount_pin(state, name).is_some_and(|pin| failed_move(state, pin.server).is_some());
        let is_hopeless =
            awaited_servers(state, machine).all(|(name, _)| is_pinned(name)) && !state.runs_timers(machine);
        if is_finished || is_hopeless || drain.deadline <= elapsed {
            let obstacles = (!is_finished).then(|| summary(drain_obstacles(state, &server_obstacles, machine)));
            plan.commands.push(DrainCommand::End { machine: machine.clone(), id: drain.id, obstacles, term }.into());
        } else {
            tick = Some(Duration::from_millis(drain.deadline.0 - elapsed.0).min(tick.unwrap_or(DRAIN_TICK)));
        }
    }

    match tick.map(|tick| tick.saturating_sub(idle)) {
        Some(left) if left.is_zero() => plan.commands.push(Command::tick(term)),
        Some(left) => plan.schedule_round(left),
        None => {}
    }
}

fn summary(mut obstacles: Vec<String>) -> String {
    let more = obstacles.len().saturating_sub(OBSTACLES_NAMED_MAX);
    obstacles.truncate(OBSTACLES_NAMED_MAX);
    obstacles.extend((more > 0).then(|| format!("{more} more")));
    obstacles.join(", ")
}

/// Returns the servers that a machine's drain waits for: those on it, and those that have left and are not ready yet.
pub fn awaited_servers<'a>(
    state: &'a State,
    machine: &'a MachineName,
) -> impl Iterator<Item = (&'a ServerName, &'a Server)> {
    let moving = state.drain(machine).map_or(&[][..], |drain| &drain.moving[..]);
    let is_off =
        |(name, server): (&ServerName, &Server)| server.wanted == Wanted::Stopped || failure_of(state, name).is_some();
    state.servers().filter(move |(name, server)| {
        let has_left = match &server.placement {
            Placement::Assigned(assignment) if assignment.machine == *machine => return true,
            Placement::Expired(lost) if lost.machine == *machine => return true,
            Placement::Unplaced { next: Some(next) } => {
                next.cause == Cause::Drained && server.last_machine.as_ref() == Some(machine)
            }
            _ => false,
        };
        // A server whose prerequisite needs an operator will not start as part of the drain.
        (has_left || moving.contains(name))
            && !is_off((name, server))
            && !state.prerequisites(name).into_iter().any(is_off)
    })
}

/// Returns the timers that have a run on a machine.
pub fn running_timers<'a>(
    state: &'a State,
    machine: &'a MachineName,
) -> impl Iterator<Item = (&'a TimerName, &'a Timer)> {
    let workers = state.timer_workers().filter(move |worker| state.session_machine(worker.id) == Some(machine));
    workers.flat_map(|worker| &worker.leases).filter_map(move |lease| state.timer_of(lease))
}

/// Describes everything that a machine's drain waits for. Queued servers come last.
#[must_use]
pub fn drain_obstacles(state: &State, server_obstacles: &Obstacles<'_>, machine: &MachineName) -> Vec<String> {
    let (mut obstacles, mut queued) = (Vec::new(), Vec::new());
    for (name, server) in awaited_servers(state, machine) {
        let reason = server_obstacles.of(name).or_else(|| match server.assignment() {
            None => Some("waiting for placement".to_owned()),
            Some(assignment) if !server.is_staying() => Some(format!("still stopping on {}", assignment.machine)),
            Some(assignment) => {
                (assignment.machine != *machine).then(|| format!("not ready on {} yet", assignment.machine))
            }
        });
        match reason {
            Some(reason) => obstacles.push(format!("server {name} ({reason})")),
            None => queued.push(format!("server {name} (not moved yet)")),
        }
    }

    obstacles.extend(running_timers(state, machine).map(|(name, _)| format!("timer {name} (still running)")));
    obstacles.append(&mut queued);
    obstacles
}

/// Returns how long a drain may take if every step uses its full timeout.
#[must_use]
pub fn default_deadline(state: &State, machine: &MachineName) -> Duration {
    // Dependents restart with their prerequisite, wherever they run.
    let servers: BTreeMap<_, _> =
        awaited_servers(state, machine).flat_map(|own| state.dependents(own.0).into_iter().chain([own])).collect();
    let services = state
        .services()
        .filter_map(|(_, service)| servers.get(&service.activation.as_ref()?.server).map(|_| service.spec.cycle_ms()));
    let timer = running_timers(state, machine).map(|(_, timer)| timer.spec.timeout_ms + timer.spec.stop_grace_ms).max();
    let cordon = Some(Cordon { why: String::new(), drains: true, quarantine: false, until: None });
    let predicted = predict(state, &Command::Cordon { machine: machine.clone(), cordon }).unwrap_or_default();
    let any_leaves =
        predicted.iter().any(|prediction| servers.contains_key(&prediction.server) && prediction.to != prediction.from);
    let others = services.chain(timer).map(Duration::from_millis).chain(any_leaves.then_some(DRAIN_MARGIN));
    let cycles = servers.iter().map(|(name, server)| cycle_time(&timed_spec(state, name, server)));
    cycles.chain(others).fold(DRAIN_BASE, Duration::saturating_add)
}
