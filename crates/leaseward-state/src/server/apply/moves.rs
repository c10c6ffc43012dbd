//! Orders the moves that an operator or the leader requests.
//!
//! Invariant: a move only orders the stop. The server keeps its lease until the instance is proven dead.

use super::companions::check_movable;
use super::fence::free_fenced;
use super::group::move_group;
use super::{held_mounts, in_use, instances, rearrange, require_server, store_server};
use crate::command::{Outcome, Reply};
use crate::event::Event;
use crate::feature::PREFERENCES;
use crate::name::{MachineName, ServerName};
use crate::refusal::{Refusal, not_found};
use crate::server::held_mounts::query::mount_pin;
use crate::server::{Cause, Destination, Placement, Server, Wanted};
use crate::state::State;
use crate::token::FencingToken;

pub(crate) fn move_server(
    state: &mut State,
    name: &ServerName,
    to: &MachineName,
    rollback: bool,
    events: &mut Vec<Event>,
) -> Outcome {
    let server = require_server(state, name)?;
    instances::check_ordinary(state, name)?;
    check_movable(state, name)?;

    // The whole group moves, so the target must be a candidate of every member that should run.
    let in_use = |reason: &str| in_use(name, reason);
    let target = state.machine(to).ok_or_else(|| not_found("machine", to))?;
    if target.session.is_none() {
        return Err(in_use("the target machine is not connected"));
    }
    if !server.spec.candidates.is_empty() && !server.spec.candidates.contains(to) {
        return Err(in_use("the target machine is not one of its candidates"));
    }
    let group = state.group(name);
    for (member, Server { spec, wanted, .. }) in &group {
        if *wanted == Wanted::Running && !spec.candidates.is_empty() && !spec.candidates.contains(to) {
            return Err(in_use(&format!("the target machine is not a candidate of {member}, which moves with it")));
        }
    }

    if let Some(pin) = mount_pin(state, name).filter(|pin| pin.is_held && pin.machine != to) {
        return Err(in_use(&format!("{pin}; free it first")));
    }

    // The named server may be unplaced, so the group's rollback target comes from any member that is assigned.
    let origin = group.iter().find_map(|(_, member)| Some(member.assignment()?.machine.clone()));
    let back_to = origin.filter(|origin| rollback && origin != to);
    let members: Vec<_> = group.iter().map(|(member, _)| *member).chain([name]).cloned().collect();

    let mut server = server.clone();
    let mut next = Destination { machine: to.clone(), cause: Cause::Moved, back_to: None };
    match &mut server.placement {
        Placement::Assigned(assignment) if assignment.machine == *to && assignment.moving.is_none() => {}
        // This only orders the stop. The server keeps its lease until the instance is proven dead.
        Placement::Assigned(assignment) => {
            let from = assignment.machine.clone();
            next.back_to = (rollback && from != *to).then(|| from.clone());
            assignment.moving = Some(next);
            store_server(state, name, server);
            state.machines.orders_changed(&from, state.revision());
        }
        Placement::Unplaced { next: existing } => {
            *existing = Some(next);
            store_server(state, name, server);
        }
        Placement::Expired(expired) if expired.fence.is_some() => {
            let expired = expired.clone();
            free_fenced(state, name, &expired, Some(next));
        }
        Placement::Expired(_) => return Err(in_use("the previous instance is not fenced yet")),
        Placement::Failed { .. } => return Err(in_use("the server failed too often: start it again first")),
    }

    members.iter().for_each(|member| held_mounts::forget_failed_move(state, member));

    // Other members may have to move even if this server is on the target already.
    events.push(Event::ServerMoving { server: name.clone(), to: to.clone(), cause: Cause::Moved });
    move_group(state, name, &Destination { machine: to.clone(), cause: Cause::Grouped, back_to }, events);
    Ok(Reply::Done)
}

/// The leader moves a server that it saw running under `token`.
pub(crate) fn relocate(
    state: &mut State,
    name: &ServerName,
    token: FencingToken,
    to: &Destination,
    events: &mut Vec<Event>,
) -> Outcome {
    let outdated = |reason: &str| Refusal::Outdated(format!("server/{name}: {reason}"));
    let mut server = require_server(state, name)?.clone();

    // An operator may have stopped or paused a server since the leader planned this.
    if server.wanted != Wanted::Running || state.pause_of(&server).is_some() {
        return Err(outdated("the server is stopped or paused"));
    }
    let is_paused = |(_, member): &(_, &Server)| member.wanted == Wanted::Running && member.paused.is_some();
    if to.cause != Cause::Dependency && state.group(name).iter().any(is_paused) {
        return Err(outdated("a member of its group is paused"));
    }
    if server.assignment().is_some_and(|at| at.machine != to.machine) {
        check_movable(state, name)?;
    }

    // The plan applies only to the instance that the leader saw, and never replaces a move in progress.
    let is_connected = state.machine(&to.machine).is_some_and(|machine| machine.session.is_some());
    match &mut server.placement {
        Placement::Assigned(assignment) if assignment.token == token && assignment.moving.is_none() && is_connected => {
            let from = assignment.machine.clone();
            assignment.moving = Some(to.clone());
            store_server(state, name, server);
            state.machines.orders_changed(&from, state.revision());
            let (machine, cause) = (to.machine.clone(), to.cause);
            events.push(Event::ServerMoving { server: name.clone(), to: machine, cause });

            // The leader's other moves have causes of their own.
            if cause == Cause::Moved && state.feature_level() >= PREFERENCES {
                rearrange::record_preferred_move(state, name);
            }

            // A restart on the same machine does not separate the group.
            if from != to.machine {
                move_group(state, name, to, events);
            }
            Ok(Reply::Done)
        }
        _ => Err(outdated("the assignment has changed, or the target machine is not connected")),
    }
}
