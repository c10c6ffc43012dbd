//! Failover targets: a machine prepares to run a server whose machine is suspected, and is notified when that is no
//! longer needed.

use super::{require_server, store_server, truncate};
use crate::command::{Outcome, Reply};
use crate::event::Event;
use crate::failure::Failure;
use crate::name::{MachineName, ServerName};
use crate::refusal::{Refusal, not_found};
use crate::server::{FailoverTarget, Placement, Readiness, Server};
use crate::state::State;
use crate::token::FencingToken;

pub(crate) fn prepare(
    state: &mut State,
    name: &ServerName,
    token: FencingToken,
    to: &MachineName,
    events: &mut Vec<Event>,
) -> Outcome {
    let outdated = |reason: &str| Refusal::Outdated(format!("server/{name}: {reason}"));
    let server = require_server(state, name)?;

    // The server may have moved, or its machine recovered, since the leader planned this.
    let Placement::Assigned(assignment) = &server.placement else {
        return Err(outdated("the server is not assigned to a machine"));
    };
    if assignment.token != token || assignment.machine == *to {
        return Err(outdated("the server's assignment has changed"));
    }
    let is_suspected = |name: &MachineName| state.machine(name).is_some_and(|machine| machine.suspected.is_some());
    if !is_suspected(&assignment.machine) {
        return Err(outdated("its machine is reachable again"));
    }
    if state.machine(to).ok_or_else(|| not_found("machine", to))?.session.is_none() {
        return Err(outdated("the failover target is not connected"));
    }

    let before = server.heir.clone();
    let mut server = server.clone();
    let readiness = Readiness::Preparing;
    server.heir = Some(FailoverTarget { machine: to.clone(), token, readiness: readiness.clone() });
    store_server(state, name, server);

    // A replaced target must learn that it can stop preparing.
    for machine in before.iter().map(|target| &target.machine).chain([to]) {
        state.machines.orders_changed(machine, state.revision());
    }
    events.push(Event::ServerPrepared { server: name.clone(), machine: to.clone(), readiness });
    Ok(Reply::Done)
}

pub(crate) fn report_prepared(
    state: &mut State,
    machine: &MachineName,
    name: &ServerName,
    token: FencingToken,
    lacking: Option<&Failure>,
    events: &mut Vec<Event>,
) -> Outcome {
    let server = require_server(state, name)?;
    let outdated = || Refusal::Outdated(format!("server/{name}: machine/{machine} is not its failover target"));
    let target = server
        .failover_target()
        .filter(|target| target.machine == *machine && target.token == token)
        .ok_or_else(outdated)?;

    let readiness = lacking.map_or(Readiness::Ready, |what| Readiness::Lacking(truncate(what)));
    if target.readiness == readiness {
        return Ok(Reply::Done);
    }

    let target = FailoverTarget { readiness: readiness.clone(), ..target.clone() };
    let server = Server { heir: Some(target), ..server.clone() };
    store_server(state, name, server);
    events.push(Event::ServerPrepared { server: name.clone(), machine: machine.clone(), readiness });
    Ok(Reply::Done)
}

/// Notifies the server's failover target that it is no longer needed.
pub(super) fn wake_failover_target(state: &mut State, server: &Server) {
    if let Some(target) = &server.heir {
        state.machines.orders_changed(&target.machine, state.revision());
    }
}

/// Clears the failover targets of a machine's servers, because the machine is reachable again.
pub(crate) fn clear_failover_targets(state: &mut State, machine: &MachineName) {
    let runs_there = |server: &Server| {
        server.heir.is_some() && server.assignment().is_some_and(|assignment| assignment.machine == *machine)
    };
    let names: Vec<_> =
        state.servers().filter(|(_, server)| runs_there(server)).map(|(name, _)| name.clone()).collect();
    for name in names {
        let Some(mut server) = state.server(&name).cloned() else { continue };
        let target = server.heir.take();
        store_server(state, &name, server);
        if let Some(target) = target {
            state.machines.orders_changed(&target.machine, state.revision());
        }
    }
}
