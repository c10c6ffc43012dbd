//! Starts, stops, restarts and pauses one ordinary server, or one instance of a per-machine server.

use super::failover_target::wake_failover_target;
use super::{edit_marks, in_use, require_server, store_server};
use crate::command::{Outcome, Reply};
use crate::event::Event;
use crate::name::ServerName;
use crate::policy::Pause;
use crate::server::{Cause, Destination, Placement, Wanted};
use crate::state::State;

pub(super) fn change_wanted(state: &mut State, name: &ServerName, wanted: Wanted, events: &mut Vec<Event>) -> Outcome {
    let server = require_server(state, name)?;
    let is_given_up = matches!(server.placement, Placement::Failed { .. });
    let failed = is_given_up || state.servers.retries.contains_key(name);

    // An operator's request is an operation, so it appears in the event history even if it changes nothing.
    events.push(Event::ServerWanted { server: name.clone(), wanted });
    if server.wanted == wanted && !failed {
        return Ok(Reply::Version(server.version));
    }

    let started_again = wanted == Wanted::Running;
    let mut server = server.clone();
    server.wanted = wanted;
    if server.assignment().is_none() {
        edit_marks(state, name, |marks| marks.is_interrupted = false);
    }

    // Either request ends the failed state. Earlier failures then no longer count against the restart policy.
    if is_given_up {
        server.placement = Placement::Unplaced { next: None };
    }
    if failed || started_again {
        server.failures.clear();
        state.servers.tried.remove(name);
        state.servers.retries.remove(name);
    }

    // A stop cancels a move in progress.
    if let Placement::Assigned(assignment) = &mut server.placement
        && wanted == Wanted::Stopped
    {
        assignment.moving = None;
    }

    let version = server.version;
    let machine = server.assignment().map(|assignment| assignment.machine.clone());
    wake_failover_target(state, &server);
    store_server(state, name, server);
    if let Some(machine) = machine {
        state.machines.orders_changed(&machine, state.revision());
    }
    Ok(Reply::Version(version))
}

/// A restart is a move to the same machine: the instance is proven dead, and the next one has a new token.
pub(super) fn order_restart(state: &mut State, name: &ServerName, events: &mut Vec<Event>) -> Outcome {
    let mut server = require_server(state, name)?.clone();
    let Placement::Assigned(assignment) = &mut server.placement else {
        return Err(in_use(name, "the server is not running: start it instead"));
    };
    if server.wanted != Wanted::Running || assignment.moving.is_some() {
        return Err(in_use(name, "the server is being stopped or moved"));
    }

    let machine = assignment.machine.clone();
    assignment.moving = Some(Destination { machine: machine.clone(), cause: Cause::Restarted, back_to: None });
    store_server(state, name, server);
    state.machines.orders_changed(&machine, state.revision());
    events.push(Event::ServerMoving { server: name.clone(), to: machine, cause: Cause::Restarted });
    Ok(Reply::Done)
}

pub(super) fn change_pause(
    state: &mut State,
    name: &ServerName,
    pause: Option<&Pause>,
    events: &mut Vec<Event>,
) -> Outcome {
    let server = require_server(state, name)?;
    if server.paused.as_ref() != pause {
        let mut server = server.clone();
        server.paused = pause.cloned();
        let machine = server.assignment().map(|assignment| assignment.machine.clone());
        store_server(state, name, server);
        if let Some(machine) = machine {
            state.machines.orders_changed(&machine, state.revision());
        }
        events.push(Event::ServerPaused { server: name.clone(), pause: pause.cloned() });
    }
    Ok(Reply::Done)
}
