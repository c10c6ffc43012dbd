//! Records the mounts that a machine cannot release, and cancels the moves that they prevent.

use std::sync::Arc;

use super::group::{move_group, wake_prerequisites};
use super::instances::follow_failure;
use super::reports::count_failure;
use super::{edit_marks, require_server, store_server, truncate};
use crate::command::{Outcome, Reply};
use crate::event::Event;
use crate::feature::{HELD_MOUNTS, PROOFS};
use crate::name::{MachineName, ServerName};
use crate::record::stored::DocRow;
use crate::refusal::Refusal;
use crate::rules::SafetyRule;
use crate::server::held_mounts::MountHold;
use crate::server::held_mounts::query::{awaits_reset, held_on, holds_volumes, mount_holder};
use crate::server::marks::HeldMounts;
use crate::server::{Cause, Destination, HookStep, Placement, Server, ServerStatus, StuckStep, Wanted};
use crate::state::State;
use crate::token::FencingToken;
use crate::unit::query::users::has_outdated_disks;

impl DocRow for MountHold {
    const TABLE: &str = "mount_holds";
    type Key = ServerName;
}

/// Replies with the server's latest token, whose instance may use the mounts.
pub(super) fn hold_mounts(state: &mut State, report: &HeldMounts, events: &mut Vec<Event>) -> Outcome {
    let HeldMounts { machine, session, server: name, token, why, failure } = report;
    if state.machine(machine).and_then(|machine| machine.session) != Some(*session) {
        return Err(Refusal::NoSession { session: *session });
    }

    // After a restore, lost commits may have given the server to another machine.
    let mut server = require_server(state, name)?.clone();
    let arrived = state.servers.marks.get(name).and_then(|marks| marks.arrived).or(server.last_token);
    let has_stayed = arrived <= Some(*token) && token.generation() == state.generation();
    let latest = server.last_token.filter(|latest| latest >= token && server.last_machine.as_ref() == Some(machine));
    let Some(latest) = latest.filter(|_| has_stayed) else {
        return Err(Refusal::Outdated(format!("server/{name} may have run elsewhere since token {token}")));
    };
    if latest > *token || mount_holder(state, name).is_some() || SafetyRule::HeldMount.is_disabled() {
        return Ok(Reply::from_token(latest));
    }

    let (why, mut has_failed_move) = (truncate(why), false);
    if let Some(mut assignment) = server.assignment().filter(|_| !awaits_reset(state, &server)).cloned() {
        if let Some(failure) = failure {
            count_failure(state, name, &mut server, &assignment, assignment.restarts, failure, false);
            follow_failure(state, name);
        }

        // An operation finds the cause in the entry that cancels its move.
        assignment.status = ServerStatus::Stuck { step: StuckStep::Hook(HookStep::Unmount), why: why.clone() };
        let (machine, status) = (machine.clone(), assignment.status.clone());
        events.push(Event::ServerReported { server: name.clone(), machine: machine.clone(), token: latest, status });

        let back = Destination { machine: machine.clone(), cause: Cause::RolledBack, back_to: None };
        has_failed_move = server.wanted == Wanted::Running && should_leave(state, name, &server, &machine);
        if has_failed_move {
            assignment.moving = Some(back.clone());
            events.push(Event::ServerMoving { server: name.clone(), to: machine, cause: back.cause });
        }
        server.placement = Placement::Assigned(assignment);
        store_server(state, name, server);
        if has_failed_move {
            move_group(state, name, &back, events);
        }
    }

    let hold = MountHold { why, session: Some(*session), at: state.elapsed(), has_failed_move };
    state.servers.mount_holds.set(name, hold);
    // The stop of a prerequisite on another machine no longer waits for the server.
    wake_prerequisites(state, name);
    keep_volumes(state, events);
    Ok(Reply::from_token(latest))
}

/// Cancels the moves and restarts of the prerequisites under held mounts. Their stops would wait for those mounts, whose
/// server cannot start again meanwhile.
pub(crate) fn keep_volumes(state: &mut State, events: &mut Vec<Event>) {
    if state.servers.mount_holds.is_empty() || !holds_volumes(state) {
        return;
    }
    for (name, hold) in state.servers.mount_holds.clone().iter() {
        let token = state.server(name).and_then(|server| server.last_token);
        let Some((machine, token)) = held_on(state, name).cloned().zip(token) else { continue };
        let mut volumes: Vec<_> = state.prerequisites(name).into_iter().map(|(volume, _)| volume.clone()).collect();
        volumes.sort_by_cached_key(|volume| state.prerequisites(volume).len());
        if volumes.iter().filter(|volume| cancel_move(state, volume, &machine, events)).count() == 0 {
            continue;
        }

        // The leader must not repeat the move, and an operation finds the cause in the entry that cancels it.
        state.servers.mount_holds.set(name, MountHold { has_failed_move: true, ..MountHold::clone(hold) });
        let status = ServerStatus::Stuck { step: StuckStep::Hook(HookStep::Unmount), why: hold.why.clone() };
        let cause = Event::ServerReported { server: name.clone(), machine, token, status };
        if !events.contains(&cause) {
            events.push(cause);
        }
    }
}

/// Lets a server that was due to stop keep running on a machine, if it can. Returns whether it did.
fn cancel_move(state: &mut State, name: &ServerName, machine: &MachineName, events: &mut Vec<Event>) -> bool {
    let Some(mut server) = state.server(name).cloned() else { return false };
    let Placement::Assigned(assignment) = &mut server.placement else { return false };
    let Some(cancelled) = assignment.moving.take().filter(|_| assignment.machine == *machine) else { return false };
    let can_stay = server.is_staying()
        && state.prerequisites(name).iter().all(|(_, other)| other.is_staying())
        && state.companion_of(name).is_none_or(|service| state.active_machine(service) == Some(machine))
        && !has_outdated_disks(state, name);
    if !can_stay {
        return false;
    }

    store_server(state, name, server);
    state.machines.orders_changed(machine, state.revision());
    if cancelled.cause != Cause::RolledBack {
        events.push(Event::ServerMoving { server: name.clone(), to: machine.clone(), cause: Cause::RolledBack });
    }
    true
}

/// Returns whether a server was stopped so that it, its service or another server could have a different place.
fn should_leave(state: &State, name: &ServerName, server: &Server, machine: &MachineName) -> bool {
    server.assignment().and_then(|at| at.moving.as_ref()).is_some_and(|to| to.machine != *machine)
        || state.preempted_by(name).is_some()
        || state.companion_of(name).is_some_and(|service| state.active_machine(service) != Some(machine))
}

/// Follows a new assignment. `server` is the record from before it.
pub(super) fn follow_assignment(state: &mut State, name: &ServerName, server: &Server, to: &MachineName) {
    let (has_stayed, token) =
        (server.last_machine.as_ref() == Some(to), FencingToken::new(state.generation(), state.revision()));
    let has_mounts = !server.spec.mounts.is_empty()
        || server.spec.hooks.contains_key(&HookStep::Unmount)
        || state.feature_level() >= PROOFS && server.spec.may_be_volume();
    if state.feature_level() >= HELD_MOUNTS {
        edit_marks(state, name, |marks| match has_stayed {
            true => marks.arrived = marks.arrived.or(server.last_token.filter(|_| has_mounts)),
            false => marks.arrived = has_mounts.then_some(token),
        });
    }

    // Only a failed move is remembered.
    match state.servers.mount_holds.get_mut(name) {
        Some(hold) if has_stayed && hold.has_failed_move => Arc::make_mut(hold).session = None,
        Some(_) => drop(state.servers.mount_holds.remove(name)),
        None => {}
    }
}

/// Lets the leader try again to move the servers of a machine, as an operator has asked.
pub(crate) fn forget_failed_moves(state: &mut State, machine: &MachineName) {
    for name in state.servers.mount_holds.clone().keys() {
        if state.server(name).is_some_and(|server| server.last_machine.as_ref() == Some(machine)) {
            forget_failed_move(state, name);
        }
    }
}

/// As [`forget_failed_moves`], for one server.
pub(super) fn forget_failed_move(state: &mut State, name: &ServerName) {
    if state.servers.mount_holds.get(name).is_some_and(|hold| hold.session.is_none()) {
        state.servers.mount_holds.remove(name);
    }
}
