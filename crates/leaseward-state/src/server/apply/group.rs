//! Validates `after` and `with`, and extends a change of one server to the related servers.
//!
//! Invariant: one entry moves a whole group, so a leader change cannot leave half of it behind.

use super::{in_use, require_server, store_server};
use crate::event::Event;
use crate::limits::GROUP_MEMBERS_MAX;
use crate::name::ServerName;
use crate::refusal::Refusal;
use crate::server::relations::Relations;
use crate::server::{Cause, Destination, Placement, Server, ServerSpec, Wanted};
use crate::state::State;

/// Indexes a spec's relations. A per-machine server cannot move with a group, so `with` makes its local instance a
/// prerequisite, as `after` does.
pub(super) fn index_relations(state: &State, relations: &mut Relations, name: &ServerName, spec: &ServerSpec) {
    let (mut after, mut with) = (spec.after.clone(), spec.with.clone());
    after.extend(with.take_if(|other| state.is_per_machine(other)));
    relations.set(name, &after, with);
}

/// Returns the relations as they would be with this spec, if they are valid.
pub(super) fn relations_with(state: &State, name: &ServerName, spec: &ServerSpec) -> Result<Relations, Refusal> {
    let invalid = |reason| Err(Refusal::Invalid(reason));
    let mut relations = state.servers.relations.clone();
    index_relations(state, &mut relations, name, spec);

    // The stored relations have no cycle, so a new one must pass through this server.
    for (key, edges) in [("after", &relations.after.names), ("with", &relations.with.names)] {
        for other in edges.neighbours(name) {
            if other == name || edges.reachable(other).contains(&name) {
                return invalid(format!("`{key}` forms a cycle from {name} through {other}: remove one of its links"));
            }
            if state.server(other).is_none() {
                return invalid(format!("`{key}` names server/{other}, which does not exist: apply it first"));
            }
        }
    }

    // The spec may join two groups, so every member's `anti_affinity` is checked again.
    let group = relations.group(name);
    if group.len() > GROUP_MEMBERS_MAX {
        return Err(Refusal::TooMany { what: "servers in one group".into(), max: GROUP_MEMBERS_MAX as u64 });
    }
    for member in &group {
        let spec = if *member == name { spec } else { &require_server(state, member)?.spec };
        if let Some(other) = spec.apart_from.iter().find(|other| other != member && group.contains(other)) {
            return invalid(format!(
                "`with` keeps {member} and {other} on one machine, but `anti_affinity` separates them: remove one"
            ));
        }
    }
    Ok(relations)
}

pub(super) fn check_unreferenced(state: &State, name: &ServerName) -> Result<(), Refusal> {
    for (key, relation) in [("after", &state.servers.relations.after), ("with", &state.servers.relations.with)] {
        if let Some(other) = relation.named_by.neighbours(name).next() {
            let key = if state.is_per_machine(name) { "after` or `with" } else { key };
            return Err(in_use(name, &format!("server/{other} names it in `{key}`: change or remove {other} first")));
        }
    }
    Ok(())
}

/// Sends the other members of a server's group after it.
pub(super) fn move_group(state: &mut State, name: &ServerName, to: &Destination, events: &mut Vec<Event>) {
    let others = state.group(name).into_iter().filter(|(member, _)| *member != name);
    for (member, mut server) in owned(others) {
        let has_crashed = server.failures.last().is_some_and(|last| Some(last.token) == server.last_token);
        match &mut server.placement {
            Placement::Assigned(assignment) if assignment.machine == to.machine && assignment.moving.is_none() => {}
            Placement::Assigned(_) if server.wanted == Wanted::Running => {
                order_move(state, &member, server, to, events);
            }
            Placement::Unplaced { next } => {
                // The member whose crash moves the group keeps the crash as its cause.
                let caused_move = to.cause == Cause::Grouped && next.is_none() && has_crashed;
                *next = Some(Destination { cause: if caused_move { Cause::Crashed } else { to.cause }, ..to.clone() });
                store_server(state, &member, server);
            }
            _ => {}
        }
    }
}

/// Restarts the dependents of a server that begins a new run. The planner could miss so short an interruption.
pub(super) fn restart_dependents(state: &mut State, name: &ServerName, events: &mut Vec<Event>) {
    let dependents = state.dependents(name).into_iter();
    for (name, server) in
        owned(dependents.filter(|(_, server)| server.is_staying() && state.pause_of(server).is_none()))
    {
        let Some(machine) = server.assignment().map(|assignment| assignment.machine.clone()) else { continue };
        order_move(state, &name, server, &Destination { machine, cause: Cause::Dependency, back_to: None }, events);
    }
}

pub(super) fn order_move(
    state: &mut State,
    name: &ServerName,
    mut server: Server,
    to: &Destination,
    events: &mut Vec<Event>,
) {
    debug_assert_eq!(server.wanted, Wanted::Running, "a stopped server is not ordered to move");

    let Placement::Assigned(assignment) = &mut server.placement else { return };
    assignment.moving = Some(to.clone());
    state.machines.orders_changed(&assignment.machine, state.revision());
    store_server(state, name, server);
    events.push(Event::ServerMoving { server: name.clone(), to: to.machine.clone(), cause: to.cause });
}

/// Refreshes the orders of the prerequisites whose stop may be waiting for this server.
pub(super) fn wake_prerequisites(state: &mut State, name: &ServerName) {
    let stopping = state.prerequisites(name).into_iter().filter(|(_, server)| !server.is_staying());
    let machines: Vec<_> = stopping.filter_map(|(_, server)| Some(server.assignment()?.machine.clone())).collect();
    for machine in machines {
        state.machines.orders_changed(&machine, state.revision());
    }
}

fn owned<'a>(servers: impl Iterator<Item = (&'a ServerName, &'a Server)>) -> Vec<(ServerName, Server)> {
    servers.map(|(name, server)| (name.clone(), server.clone())).collect()
}
