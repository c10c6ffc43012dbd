//! Records the mounts that a machine cannot release, and cancels the moves that they prevent.

use std::sync::Arc;

use super::group::{move_group, wake_prerequisites};
use super::instances::follow_failure;
use super::reports::count_failure;
use super::{edit_marks, require_server, store_server, truncate_text};
use crate::command::{Outcome, Reply};
use crate::event::Event;
use crate::feature::HELD_MOUNTS;
use crate::name::{MachineName, ServerName};
use crate::record::stored::DocRow;
use crate::refusal::Refusal;
use crate::rules::SafetyRule;
use crate::server::held_mounts::MountHold;
use crate::server::held_mounts::query::mount_holder;
use crate::server::marks::HeldMounts;
use crate::server::{Cause, Destination, HookStep, Placement, Server, ServerStatus, Wanted};
use crate::state::State;
use crate::token::FencingToken;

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
        return Ok(Reply::Version(latest.0));
    }

    let (why, mut has_failed_move) = (truncate_text(why), false);
    if let Some(mut assignment) = server.assignment().cloned() {
        if let Some(failure) = failure {
            count_failure(state, name, &mut server, &assignment, assignment.restarts, failure, false);
            follow_failure(state, name);
        }

        // An operation finds the cause in the entry that cancels its move.
        assignment.status = ServerStatus::Stuck { step: HookStep::Unmount.name().to_owned(), why: why.clone() };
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
    // The stop of a prerequisite no longer waits for the server.
    wake_prerequisites(state, name);
    Ok(Reply::Version(latest.0))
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
    let has_mounts = !server.spec.mounts.is_empty() || server.spec.hooks.contains_key(&HookStep::Unmount);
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
