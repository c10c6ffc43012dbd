//! Applies the leader's revisions of placements, and keeps the records that they depend on.
//!
//! Invariant: a running server is stopped without a destination only if it is `preemptible`.

use std::sync::Arc;

use super::group::order_move;
use super::{require_server, set_placement};
use crate::command::{Outcome, Reply};
use crate::event::Event;
use crate::feature::REPLICAS;
use crate::limits::FAILURES_KEPT_MAX;
use crate::name::{MachineName, ServerName};
use crate::record::stored::DocRow;
use crate::refusal::Refusal;
use crate::server::rearrange::{Departure, Exemption, PlannedMove, Rearrange, TriedMachines};
use crate::server::retry::query::failure_budget;
use crate::server::{Cause, Destination, Placement, Server, ServerSpec, Wanted};
use crate::state::State;
use crate::token::Revision;

impl DocRow for PlannedMove {
    const TABLE: &str = "planned_moves";
    type Key = (ServerName, Revision);
}

impl DocRow for Exemption {
    const TABLE: &str = "placement_exemptions";
    type Key = ServerName;
}

impl DocRow for TriedMachines {
    const TABLE: &str = "tried_machines";
    type Key = ServerName;
}

pub(crate) fn rearrange(state: &mut State, command: &Rearrange, events: &mut Vec<Event>) -> Outcome {
    let Rearrange { room_for, departures, .. } = command;

    // All departures are checked before any begins, so that no server is displaced for only part of the capacity.
    if let Some((name, machine)) = room_for {
        check_wanted(state, name, Some(machine))?;
    }
    departures.iter().try_for_each(|departure| check_departure(state, departure))?;

    prune_planned_moves(state);

    for Departure { server: name, to, .. } in departures {
        let Some(server) = state.server(name).cloned() else { continue };
        let next = to.clone().map(|machine| Destination { machine, cause: Cause::Moved, back_to: None });
        if let Some(machine) = server.assignment().map(|at| at.machine.clone()) {
            let key = (name.clone(), state.revision());
            let planned = PlannedMove { room_for: room_for.clone(), stops: to.is_none(), ..PlannedMove::default() };
            state.servers.planned_moves.insert(key, Arc::new(planned));

            // A preempted server is ordered to stop as for a restart. `record_stop` then drops this destination.
            let next = next.unwrap_or(Destination { machine, cause: Cause::Dependency, back_to: None });
            order_move(state, name, server, &next, events);
        } else if matches!(server.placement, Placement::Unplaced { .. }) {
            set_placement(state, name, Placement::Unplaced { next });
        }
    }
    Ok(Reply::Done)
}

/// A record is needed while the history has its events, and until its server has started again.
fn prune_planned_moves(state: &mut State) {
    for key @ (name, revision) in state.servers.planned_moves.clone().keys() {
        if *revision <= state.compacted() && !state.has_not_started_since(name, *revision) {
            state.servers.planned_moves.remove(key);
        }
    }
}

/// Records that the leader moves a server in this entry for a preference check.
pub(super) fn record_preferred_move(state: &mut State, name: &ServerName) {
    prune_planned_moves(state);
    let planned = PlannedMove { is_preferred: true, ..PlannedMove::default() };
    state.servers.planned_moves.insert((name.clone(), state.revision()), Arc::new(planned));
}

fn outdated(name: &ServerName, reason: &str) -> Refusal {
    Refusal::Outdated(format!("server/{name}: {reason}"))
}

fn check_wanted<'a>(state: &'a State, name: &ServerName, to: Option<&MachineName>) -> Result<&'a Server, Refusal> {
    let server = require_server(state, name)?;
    if server.wanted != Wanted::Running || state.pause_of(server).is_some() {
        return Err(outdated(name, "the server is stopped or paused"));
    }
    if to.is_some_and(|to| state.machine(to).is_none_or(|machine| machine.session.is_none())) {
        return Err(outdated(name, "the target machine is not connected"));
    }
    Ok(server)
}

fn check_departure(state: &State, Departure { server: name, token, version, to }: &Departure) -> Result<(), Refusal> {
    let server = check_wanted(state, name, to.as_ref())?;
    let is_assigned = server.assignment().is_some();
    if (server.last_token, server.version) != (*token, *version) || is_assigned && !server.is_staying() {
        return Err(outdated(name, "its assignment or its spec has changed"));
    }
    if is_assigned && to.is_none() && !state.server(name).is_some_and(|server| server.spec.preemptible) {
        return Err(outdated(name, "the server is not preemptible"));
    }
    Ok(())
}

/// Exempts the present violations, as the cluster reaches [`REPLICAS`].
pub(crate) fn exempt_misplaced(state: &mut State) {
    let misplaced: Vec<_> = state.misplacements().into_iter().map(|(name, rules)| (name.clone(), rules)).collect();
    for (name, violations) in misplaced {
        let token = state.server(&name).and_then(|server| server.last_token);
        state.servers.exemptions.set(&name, Exemption { token, violations });
    }
}

/// Ends a server's exemption if this new spec changes its placement rules.
pub(super) fn review_exemption(state: &mut State, name: &ServerName, new: &ServerSpec) {
    let Some(old) = state.server(name).map(|server| &server.spec) else { return };
    if old.candidates != new.candidates || old.labels != new.labels || old.apart_from != new.apart_from {
        state.servers.exemptions.remove(name);
    }
}

/// Records the machine of a failure that `server` does not list yet. A series is long once it has used up
/// its budget, or has filled the history. Until then, the history has all its machines.
pub(super) fn record_tried_machine(state: &mut State, name: &ServerName, server: &Server, machine: &MachineName) {
    let policy = &server.spec.restart;
    let budget = failure_budget(state, policy);
    let since = if budget.is_some() { state.now().0.saturating_sub(policy.cluster_per_ms) } else { 0 };
    let series = || server.failures.iter().filter(|failure| failure.at.0 >= since && !failure.machine_lost);
    let is_long = budget.map_or(server.failures.len() >= FAILURES_KEPT_MAX, |budget| series().count() >= budget);

    // The least recently tried machine comes first. A short series clears the list.
    let mut machines = Vec::new();
    if is_long && state.feature_level() >= REPLICAS {
        machines.extend(state.tried_machines(name).iter().filter(|tried| state.machine(tried).is_some()).cloned());
        for latest in series().map(|failure| &failure.machine).chain([machine]) {
            machines.retain(|other| other != latest);
            machines.push(latest.clone());
        }
    }
    state.servers.tried.set(name, TriedMachines { machines });
}
