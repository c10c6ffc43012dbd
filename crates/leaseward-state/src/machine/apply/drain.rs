//! Begins and ends drains, and tracks the servers that each one is moving.
//!
//! Invariant: a missed deadline only turns the drain into a plain cordon. It stops no server.

use std::sync::Arc;

use super::set_cordon;
use crate::command::{Outcome, Reply};
use crate::event::Event;
use crate::machine::Cordon;
use crate::machine::drain::{DrainCommand, DrainOutcome, DrainProgress};
use crate::name::{MachineName, ServerName};
use crate::record::stored::DocRow;
use crate::refusal::Refusal;
use crate::server::retry::query::retrying;
use crate::server::{Cause, Placement, Server, Wanted};
use crate::state::State;
use crate::token::{ClusterMillis, Revision};

impl DocRow for DrainProgress {
    const TABLE: &str = "drains";
    type Key = MachineName;
}

impl DocRow for DrainOutcome {
    const TABLE: &str = "drain_outcomes";
    type Key = (MachineName, Revision);
}

pub(crate) fn apply_drain(state: &mut State, command: &DrainCommand, events: &mut Vec<Event>) -> Outcome {
    let (revision, compacted) = (state.revision(), state.compacted());
    match command {
        DrainCommand::Begin { machine, cordon, within_ms } => {
            // A repeated drain gets a new ID and deadline, but still tracks the moves that have begun.
            let moving = state.drain(machine).map(|drain| drain.moving.clone()).unwrap_or_default();
            set_cordon(state, machine, Some(&Cordon { drains: true, ..cordon.clone() }), events)?;
            let deadline = ClusterMillis(state.elapsed().0.saturating_add(*within_ms));
            let drain = DrainProgress { id: revision, deadline, moving, has_failed: false };
            state.machines.drains.insert(machine.clone(), Arc::new(drain));
        }
        DrainCommand::End { machine, id, obstacles, .. } => {
            let drain = state.drain(machine).filter(|drain| drain.id == *id && !drain.has_failed).cloned();
            let Some((drain, cordon)) = drain.zip(state.machine(machine).and_then(|machine| machine.cordoned.clone()))
            else {
                return Err(Refusal::Outdated(format!("machine/{machine}: the drain has ended or was repeated")));
            };

            // A failed drain moves no more servers, but the machine stays cordoned.
            if obstacles.is_some() {
                set_cordon(state, machine, Some(&Cordon { drains: false, ..cordon }), events)?;
                state.machines.drains.insert(machine.clone(), Arc::new(DrainProgress { has_failed: true, ..drain }));
            } else {
                state.machines.drains.remove(machine);
            }

            // An outcome is kept as long as the events of the entry that ended its drain.
            let outcomes = &mut state.machines.drain_outcomes;
            outcomes.remove_where(|(_, ended), _| *ended <= compacted);
            outcomes.insert((machine.clone(), revision), Arc::new(DrainOutcome { obstacles: obstacles.clone() }));
        }
    }
    Ok(Reply::Done)
}

/// Attributes this entry's moves to their drains, and drops the moves that are over.
pub(super) fn track_moves(state: &mut State, events: &[Event]) {
    if state.machines.drains.is_empty() || events.iter().all(|event| event.kind() != "server") {
        return;
    }
    for (machine, drain) in state.machines.drains.clone().iter() {
        let is_here = |name| {
            state.server(name).and_then(Server::assignment).is_some_and(|assignment| assignment.machine == *machine)
        };
        let begun = events.iter().filter_map(|event| match event {
            Event::ServerMoving { server, cause: Cause::Drained, .. } if is_here(server) => Some(server),
            _ => None,
        });
        let servers = drain.moving.iter().chain(begun.filter(|name| !drain.moving.contains(name)));
        let moving: Vec<_> = servers.filter(|name| is_in_transit(state, name)).cloned().collect();
        if moving != drain.moving {
            let drain = DrainProgress { moving, ..DrainProgress::clone(drain) };
            state.machines.drains.insert(machine.clone(), Arc::new(drain));
        }
    }
}

fn is_in_transit(state: &State, name: &ServerName) -> bool {
    let is_expected = |server: &&Server| server.wanted == Wanted::Running && retrying(state, name).is_none();
    state.server(name).filter(is_expected).is_some_and(|server| match &server.placement {
        Placement::Assigned(assignment) => !assignment.ready || assignment.moving.is_some(),
        Placement::Unplaced { .. } | Placement::Expired(_) => true,
        Placement::Failed { .. } => false,
    })
}
