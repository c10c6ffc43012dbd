//! Chooses the winner of a round, and bounds the wait of a planned move.
//!
//! Invariant: the state machine decides who may win. This file only chooses among those, and decides when.

use std::time::Duration;

use leaseward_state::server::Server;
use leaseward_state::service::{ReplicaAction, Replication, Service};
use leaseward_state::{Command, MachineName, ServerName, ServiceName, State, Term};

use super::{choose_among, reason_to_stay};
use crate::limits::{CATCH_UP_TIMEOUT, POSITIONS_TIMEOUT};
use crate::placement::able;

/// Returns how long to wait for further positions and who wins then, or else what the round waits for.
pub(super) fn choose_winner(
    state: &State,
    name: &ServiceName,
    service: &Service,
    round: &Replication,
    candidates: &[ServerName],
) -> Result<(Duration, ServerName), String> {
    // A forced promotion, or the return to the old primary, needs no comparison of positions.
    let can_host = |server: &ServerName| candidates.contains(server) && state.ready_host(server).is_some();
    if let Some(run) = round.forced.as_ref().filter(|run| can_host(&run.server)).or(round.returning()) {
        return Ok((Duration::ZERO, run.server.clone()));
    }

    // A replica that has not reported may hold acknowledged writes. `may_miss` limits how many the round does without.
    let may_miss = state.service_extension(name).map_or(0, |added| added.may_miss);
    let missing: Vec<_> = round.missing().map(|(server, _)| server.as_str()).collect();
    if !missing.is_empty() && !candidates.iter().any(|server| round.may_promote(server, may_miss)) {
        let best = round.replicas.values().filter_map(|replica| replica.position).max();
        let is_below = |limit: Option<_>| best.is_some() && best < limit;
        let lag = match round.reached {
            Some(reached) if is_below(round.lag_floor) => format!("; none is within `max_lag` of {reached}"),
            Some(reached) if is_below(round.reached_earlier) => {
                format!("; none kept up with the primary, which reached {reached}")
            }
            _ => String::new(),
        };
        let (missing, reported) = (missing.join(" and "), round.describe_positions());
        return Err(format!("waiting for the position of {missing} ({reported}{lag})"));
    }

    // A machine that has no instance yet counts against the same limit.
    let absent = machines_without_instance(state, service, round);
    if let Some(machine) = absent.first().filter(|_| absent.len() + missing.len() > may_miss as usize) {
        return Err(format!(
            "waiting for an instance on {machine}, which may have data: connect or resume that machine, or exclude it \
             with the server's `candidates`"
        ));
    }

    let outranked = |server: &ServerName| match round.position(server) {
        _ if round.may_promote(server, may_miss) => None,
        _ if round.replicas.get(server).is_some_and(|replica| replica.is_diverged) => {
            Some(format!("{server} became a primary without `activate`"))
        }
        Some(position) => Some(format!("{server} is at position {position} and has not reached {}", round.needed())),
        None => Some(format!("{server} has not reported its position")),
    };
    let candidates = target(state, service, round).map_or(candidates, std::slice::from_ref);
    let winner = choose_among(state, name, service, candidates, outranked)?;
    debug_assert!(round.may_promote(winner, may_miss), "{winner} was chosen, but may not be promoted");

    // A last primary that still runs is about to report, and may have writes that reached no replica.
    let is_due = |server: &ServerName| {
        state.ready_host(server).is_some()
            && round.replicas.get(server).is_some_and(|replica| replica.bound.is_none() && replica.error.is_none())
    };
    let is_complete = absent.is_empty()
        && round.may_promote(winner, 0)
        && !round.primary.as_ref().is_some_and(|primary| is_due(&primary.run.server));
    Ok((if is_complete { Duration::ZERO } else { POSITIONS_TIMEOUT }, winner.clone()))
}

/// Returns, in the first round and after a restore, the machines that have yet to get their instance of a per-machine
/// candidate. One may hold the newest data, which `follow` would discard.
fn machines_without_instance<'a>(state: &'a State, service: &Service, round: &Replication) -> Vec<&'a MachineName> {
    if !round.is_first() && !round.is_restored {
        return Vec::new();
    }
    let mut absent = Vec::new();
    for (name, server) in state.per_machine_servers().filter(|(name, _)| service.spec.candidates.contains(name)) {
        let needed = || state.local_prerequisites(name).filter_map(|other| state.server(other)).chain([server]);
        let matching = state.machines().filter(|(machine, record)| {
            state.instance_on(name, machine).is_none()
                && needed()
                    .all(|server| state.selects(&server.spec, machine) && able(&server.spec, &record.profile).is_ok())
        });
        absent.extend(matching.map(|(machine, _)| machine));
        absent.extend(server.spec.candidates.iter().filter(|machine| state.machine(machine).is_none()));
    }
    absent
}

/// Returns the one server for which a planned move waits. If the old primary cannot stay, any candidate will do.
fn target<'a>(state: &State, service: &'a Service, round: &Replication) -> Option<&'a ServerName> {
    let (from, candidates) = (&round.leaving()?.server, state.service_candidates(&service.spec));
    let can_stay = candidates.contains(from) && state.server(from).is_some_and(Server::is_staying);
    (can_stay && !service.recovering && candidates.contains(&service.home)).then_some(&service.home)
}

/// Returns when to give up a planned move that has no winner yet, for the reason `why`.
pub(super) fn roll_back(
    state: &State,
    name: &ServiceName,
    service: &Service,
    why: String,
    term: Term,
) -> Option<(Duration, Command)> {
    let round = state.replication(name).filter(|record| record.is_open)?;
    let from = &round.leaving()?.server;

    let is_ready = |server: &ServerName| state.ready_host(server).is_some();
    let is_futile = round.position(from).is_some()
        && match target(state, service, round) {
            Some(target) => target != from && !is_ready(target),
            None => {
                // Even if the service waits for its host, a replica should have every write before that host stops.
                let stays = reason_to_stay(state, service, false).is_some();
                let mut others = state.service_candidates(&service.spec);
                others.retain(|server| server != from && is_ready(server));
                others.is_empty() || stays && others.iter().any(|server| round.may_promote(server, 0))
            }
        };

    // No write is accepted during the move, so a wait that cannot help ends at once.
    let limit = Duration::from_millis(state.service_extension(name)?.position.as_ref()?.timeout_ms);
    let wait = if is_futile { Duration::ZERO } else { CATCH_UP_TIMEOUT.max(limit) };
    Some((wait, ReplicaAction::RollBack { why, seen: service.modified, term }.on(name)))
}
