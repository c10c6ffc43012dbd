//! Tracks which servers have a better machine, and plans quarantines and the end of expired pauses.

use std::cell::LazyCell;
use std::collections::BTreeMap;
use std::time::Duration;

use leaseward_state::machine::{Cordon, Machine};
use leaseward_state::network::Severity;
use leaseward_state::rules::SafetyRule;
use leaseward_state::server::{Failback, Server};
use leaseward_state::{Command, MachineName, ServerName, State, Term, UnixMillis};

use super::companions::could_leave;
use super::{LeaderObservations, Plan, was_lost_with_most};
use crate::limits::QUARANTINED_PERCENT_MAX;
use crate::placement::{Load, Member, choose, failures_on, has_healthy_links, members, preference, preferred};

/// Records since when servers could fail back, or leave a faulty link or a failing preference check.
pub(super) fn observe(observed: &mut LeaderObservations, state: &State, now: Duration) {
    let load = LazyCell::new(|| Load::of(state));
    let movable: Vec<_> = state
        .servers()
        .filter_map(|(name, server)| {
            if let Some(service) = state.companion_of(name) {
                return Some((name.clone(), could_leave(state, service, (name, server))?));
            }
            let machine = match (outage(state, server), server.spec.failback) {
                (Some(_), _) if has_better_link(state, name, server) => server.assignment()?.machine.clone(),
                (None, _) if preferred_target(state, || &load, (name, server)).is_some() => {
                    server.assignment()?.machine.clone()
                }
                (None, Failback::AutoAfter(_)) => failback_target(state, &load, name, server)?,
                _ => return None,
            };
            Some((name.clone(), machine))
        })
        .collect();

    // The wait starts over whenever the move becomes impossible, or the recorded machine changes.
    observed.could_return.retain(|name, (machine, _)| movable.iter().any(|(other, to)| other == name && to == machine));
    for (name, machine) in movable {
        observed.could_return.entry(name).or_insert((machine, now));
    }
}

/// Returns the machine that comes before the server's own in its list and could take it now.
#[must_use]
pub(super) fn failback_target(state: &State, load: &Load, name: &ServerName, server: &Server) -> Option<MachineName> {
    let assignment = server.assignment().filter(|assignment| assignment.ready && assignment.moving.is_none())?;
    let members = members(state, name, server);
    let list = preferred(state, &members)?;
    let first = list.first().filter(|first| **first != assignment.machine)?;

    // Avoid an optional move to a machine where the server failed recently: each attempt would use its failure budget.
    let failed_there = |(_, server): &Member<'_>| {
        let window = state.now().0.saturating_sub(server.spec.restart.cluster_per_ms);
        server
            .failures
            .iter()
            .any(|failure| failure.machine == *first && failure.at.0 >= window && !failure.machine_lost)
    };
    let (open_checks, _) = preference::shortfall(state, &members, first);
    let has_links = has_healthy_links(state, &members, first)
        && !members.iter().any(|(_, server)| state.awaits_link_test(first, &server.spec));
    if members.iter().any(failed_there) || !has_links || open_checks > 0 {
        return None;
    }

    // The check may pass on the first machine only while the server is elsewhere.
    (!preference::is_held(state, &members) && can_move_to(state, load, name, server, first)).then(|| first.clone())
}

/// Returns a machine that could take a running server now, and on which its preference checks do better.
pub(super) fn preferred_target<'l>(
    state: &State,
    load: impl FnOnce() -> &'l Load,
    (name, server): Member<'_>,
) -> Option<MachineName> {
    state.server(name)?.spec.preference_check.as_ref().filter(|_| !SafetyRule::Preference.is_disabled())?;
    let from = &server.assignment().filter(|assignment| assignment.ready && assignment.moving.is_none())?.machine;
    let members = members(state, name, server);
    if preference::shortfall(state, &members, from).1 == 0 || preference::is_held(state, &members) {
        return None;
    }

    // A machine on which a start has just failed would only send the server back.
    let choice = choose(state, load(), name, server);
    let is_better = |to: &&MachineName| {
        preference::is_better(state, &members, to, from)
            && !choice.unfit.contains_key(*to)
            && has_healthy_links(state, &members, to)
            && members.iter().all(|(_, member)| failures_on(state, member, to) == 0)
    };
    choice.fit.iter().find(is_better).cloned()
}

/// Returns whether a running server could make an optional move to a machine. A last resort does not qualify.
pub(super) fn can_move_to(state: &State, load: &Load, name: &ServerName, server: &Server, to: &MachineName) -> bool {
    let choice = choose(state, load, name, server);
    choice.fit.contains(to) && !choice.unfit.contains_key(to)
}

/// Ends expired cordons, pauses and maintenance.
pub(super) fn end_pauses(state: &State, observed: &LeaderObservations, plan: &mut Plan, term: Term) {
    let cordons = state.machines().filter_map(|(_, machine)| machine.cordoned.as_ref()?.until);
    let pauses = state.servers().filter_map(|(_, server)| server.paused.as_ref()?.until);
    let deadlines = cordons.chain(pauses).chain(state.policy().maintenance.as_ref().and_then(|pause| pause.until));
    let Some(next) = deadlines.min() else { return };
    match next.0.checked_sub(observed.wall.0).filter(|left| *left > 0) {
        Some(left) => plan.schedule_round(Duration::from_millis(left)),
        None => plan.commands.push(Command::EndPauses { term }),
    }
}

/// Keeps new servers away from machines that were lost too often.
pub(super) fn quarantine(state: &State, observed: &LeaderObservations, plan: &mut Plan, term: Term) {
    let policy = state.policy();
    if policy.quarantine_losses == 0 {
        return;
    }

    let window = observed.wall.0.saturating_sub(policy.quarantine_window_ms);
    let losses = |machine: &Machine| machine.losses.iter().filter(|at| at.0 >= window).count();
    // Thousands may have been lost in one moment.
    let mut mass_losses = BTreeMap::new();
    let mut is_isolated = |at: &UnixMillis| !*mass_losses.entry(*at).or_insert_with(|| was_lost_with_most(state, *at));

    let is_quarantined = |machine: &Machine| machine.cordoned.as_ref().is_some_and(|cordon| cordon.quarantine);
    let total = state.machines().count();
    let mut quarantined = state.machines().filter(|(_, machine)| is_quarantined(machine)).count();
    for (name, machine) in state.machines() {
        // The plain count is cheap, and rules out most machines. The second one omits the losses that a machine shared
        // with most others, which are no evidence against it.
        if machine.cordoned.is_some() || losses(machine) < policy.quarantine_losses as usize {
            continue;
        }
        let times = machine.losses.iter().filter(|at| at.0 >= window && is_isolated(at)).count();
        if times < policy.quarantine_losses as usize {
            continue;
        }

        // Where many machines are lost, the fault is elsewhere, and the rest is needed.
        let limit = (total * QUARANTINED_PERCENT_MAX / 100).max(usize::from(total > 2));
        if quarantined >= limit {
            continue;
        }

        quarantined += 1;
        let cordon = Cordon {
            why: format!("lost {times} times within {} min", policy.quarantine_window_ms / 60_000),
            drains: false,
            quarantine: true,
            until: Some(UnixMillis(observed.wall.0 + policy.quarantine_ms)),
        };
        plan.commands.push(Command::Quarantine { machine: name.clone(), cordon, term });
    }
}

/// Returns the severity of a link fault that a running server should leave.
pub(super) fn outage(state: &State, server: &Server) -> Option<Severity> {
    let link = state.link_fault(&server.assignment()?.machine, &server.spec)?;
    Some(link.fault.severity()).filter(|severity| *severity > Severity::Unproven)
}

/// Returns whether a machine with healthy links could take a server, once it has capacity and a start slot.
fn has_better_link(state: &State, name: &ServerName, server: &Server) -> bool {
    let (choice, members) = (choose(state, &Load::default(), name, server), members(state, name, server));
    let busy = choice.unfit.iter().filter(|(_, reason)| reason.is_awaited()).map(|(machine, _)| machine);
    choice.fit.iter().chain(busy).any(|machine| has_healthy_links(state, &members, machine))
}
