//! Plans drains, failbacks, moves off faulty links, failover preparation, quarantine and the end of expired pauses.
//!
//! Invariant: a running server is moved only if another machine can take it now, and never while it is paused. A
//! drain moves one server at a time off each machine.

use std::cell::LazyCell;
use std::collections::BTreeMap;
use std::time::Duration;

use leaseward_state::machine::{Cordon, Machine};
use leaseward_state::network::Severity;
use leaseward_state::server::{Assignment, Cause, Failback, FailoverTarget, Placement, Readiness, Server, Wanted};
use leaseward_state::{Command, MachineName, ServerName, State, Term, UnixMillis};

use super::{LeaderObservations, Plan, Round, group, nowhere, was_lost_with_most};
use crate::limits::{CLOCK_AGAIN, IMPAIRED_SETTLE, LINK_SETTLE, QUARANTINED_PERCENT_MAX};
use crate::placement::{Load, Member, Unfit, choose, has_sound_links, members, preferred, rank};

/// Notes since when servers could fail back, or leave a faulty link.
pub(super) fn look(observed: &mut LeaderObservations, state: &State, now: Duration) {
    let load = LazyCell::new(|| Load::of(state));
    let could: Vec<_> = state
        .servers()
        .filter_map(|(name, server)| {
            let machine = match (outage(state, server), server.spec.failback) {
                (Some(_), _) if has_better_link(state, &load, name, server) => server.assignment()?.machine.clone(),
                (None, Failback::AutoAfter(_)) => better_place(state, &load, name, server)?,
                _ => return None,
            };
            Some((name.clone(), machine))
        })
        .collect();
    observed.could_return.retain(|name, (machine, _)| could.iter().any(|(other, to)| other == name && to == machine));
    for (name, machine) in could {
        observed.could_return.entry(name).or_insert((machine, now));
    }
}

/// Returns the machine that comes before the server's own in its list and could take it now.
#[must_use]
pub(super) fn better_place(state: &State, load: &Load, name: &ServerName, server: &Server) -> Option<MachineName> {
    let assignment = server.assignment().filter(|assignment| assignment.ready && assignment.moving.is_none())?;
    let members = members(state, name, server);
    let list = preferred(state, &members)?;
    let first = list.first().filter(|first| **first != assignment.machine)?;
    // Where it failed lately it does not go without need: each try would cost it a piece of its budget.
    let failed_there = |(_, server): &Member<'_>| {
        let window = state.now().0.saturating_sub(server.spec.restart.cluster_per_ms);
        server
            .failures
            .iter()
            .any(|failure| failure.machine == *first && failure.at.0 >= window && !failure.machine_lost)
    };
    if members.iter().any(failed_there) || !has_sound_links(state, &members, first) {
        return None;
    }
    could_go(state, load, name, server, first).then(|| first.clone())
}

/// Whether a server that runs could go to a machine without need: not to one that is only better than none.
fn could_go(state: &State, load: &Load, name: &ServerName, server: &Server, to: &MachineName) -> bool {
    let choice = choose(state, load, name, server);
    choice.fit.contains(to) && !choice.unfit.contains_key(to)
}

/// Ends cordons, pauses and maintenance whose time is over.
pub(super) fn ends(state: &State, observed: &LeaderObservations, plan: &mut Plan, term: Term) {
    let cordons = state.machines().filter_map(|(_, machine)| machine.cordoned.as_ref()?.until);
    let pauses = state.servers().filter_map(|(_, server)| server.paused.as_ref()?.until);
    let all = cordons.chain(pauses).chain(state.policy().maintenance.as_ref().and_then(|pause| pause.until));
    let Some(next) = all.min() else { return };
    match next.0.checked_sub(observed.wall.0).filter(|left| *left > 0) {
        // A wall clock may be set: it is looked at again and again.
        Some(left) => plan.look_again(Duration::from_millis(left).min(CLOCK_AGAIN)),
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
    let mut moments = BTreeMap::new();
    let mut is_own = |at: &UnixMillis| !*moments.entry(*at).or_insert_with(|| was_lost_with_most(state, *at));
    let is_quarantined = |machine: &Machine| machine.cordoned.as_ref().is_some_and(|cordon| cordon.quarantine);
    let all = state.machines().count();
    let mut quarantined = state.machines().filter(|(_, machine)| is_quarantined(machine)).count();
    for (name, machine) in state.machines() {
        if machine.cordoned.is_some() || losses(machine) < policy.quarantine_losses as usize {
            continue;
        }
        let times = machine.losses.iter().filter(|at| at.0 >= window && is_own(at)).count();
        if times < policy.quarantine_losses as usize {
            continue;
        }
        // Where many machines are lost, the fault is elsewhere, and the rest is needed.
        let most = (all * QUARANTINED_PERCENT_MAX / 100).max(usize::from(all > 2));
        if quarantined >= most {
            continue;
        }
        quarantined += 1;
        let cordon = Cordon {
            why: format!("quarantine: lost {times} times within {} min", policy.quarantine_window_ms / 60_000),
            drains: false,
            quarantine: true,
            until: Some(UnixMillis(observed.wall.0 + policy.quarantine_ms)),
        };
        plan.commands.push(Command::Quarantine { machine: name.clone(), cordon, term });
    }
}

/// Has the failover target prepare while the lease of a suspected machine runs out.
fn prepare(round: &mut Round<'_>, (name, server): Member<'_>, assignment: &Assignment) {
    if !server.spec.migrates {
        return;
    }
    let state = round.state;
    let choice = choose(state, &round.load, name, server);
    let stays = |heir: &FailoverTarget| {
        let link = state.link_fault(&heir.machine, &server.spec);
        let has_link = link.is_none_or(|link| link.fault.severity() == Severity::Unproven);
        (heir.readiness != Readiness::Preparing && has_link) || choice.fit.contains(&heir.machine)
    };
    if server.heir().is_some_and(stays) {
        return;
    }
    let Some(to) = choice.fit.first().filter(|machine| **machine != assignment.machine) else { return };
    let members = members(state, name, server);
    let is_planned = |command: &Command| matches!(command, Command::Prepare { server, .. } if members.iter().any(|(member, _)| *member == server));
    if round.plan.commands.last().is_some_and(is_planned) {
        return;
    }
    for (name, server) in members {
        let Some(at) = server.assignment().filter(|at| at.machine == assignment.machine) else { continue };
        round.load.give(state, to, name, server);
        round.plan.commands.push(Command::Prepare {
            server: name.clone(),
            token: at.token,
            machine: to.clone(),
            term: round.term,
        });
    }
}

/// Moves a running server with its group, if it should be elsewhere.
pub(super) fn of_assigned(round: &mut Round<'_>, member: Member<'_>) {
    let (state, (name, server)) = (round.state, member);
    let Some(at) = server.assignment().filter(|at| server.wanted == Wanted::Running && at.moving.is_none()) else {
        return;
    };
    let machine = state.machine(&at.machine);
    let is_draining = machine.and_then(|machine| machine.cordoned.as_ref()).is_some_and(|cordon| cordon.drains);
    let outage = outage(state, server);
    let must_leave = is_draining || outage.is_some();
    let pause = state.pause_of(server).map(|pause| format!("paused: {}", pause.why));
    if let Some(why) = pause.or_else(|| group::pause(state, &state.group(name))) {
        if must_leave {
            round.wait(name, why);
        }
    } else if machine.is_some_and(|machine| machine.suspected.is_some()) {
        prepare(round, member, at);
    } else if must_leave && !server.spec.migrates {
        round.wait(name, "automatic migration is disabled: move or stop the server".into());
    } else if let Some(severity) = outage {
        leave_link(round, member, &at.machine, severity);
    } else if is_draining {
        drain(round, member, &at.machine);
    } else if let Failback::AutoAfter(stable_ms) = server.spec.failback
        && let Some((to, since)) = round.observed.could_return.get(name)
        && is_due(round, *since + Duration::from_millis(stable_ms))
        // This plan may have given the room to others.
        && could_go(state, &round.load, name, server, to)
    {
        round.relocate(member, to, Cause::FailedBack);
    }
}

fn is_due(round: &mut Round<'_>, due: Duration) -> bool {
    if round.now < due {
        round.plan.look_again(due - round.now);
    }
    round.now >= due
}

fn drain(round: &mut Round<'_>, (name, server): Member<'_>, from: &MachineName) {
    if is_leaving(round.state, from) || plan_moves_from(round.state, &round.plan, from) {
        return;
    }
    let ranking = rank(round.state, &round.load, name, server);
    match ranking.choice.fit.first() {
        Some(to) => round.relocate((name, server), to, Cause::Drained),
        None => round.wait(name, nowhere(ranking.reasons().filter(|(machine, _)| *machine != from))),
    }
}

/// Returns the severity of a link fault that a running server should leave.
fn outage(state: &State, server: &Server) -> Option<Severity> {
    let link = state.link_fault(&server.assignment()?.machine, &server.spec)?;
    Some(link.fault.severity()).filter(|severity| *severity > Severity::Unproven)
}

/// Returns whether a machine with sound links could take a server, at the latest when it has a free start slot.
fn has_better_link(state: &State, load: &Load, name: &ServerName, server: &Server) -> bool {
    let (choice, members) = (choose(state, load, name, server), members(state, name, server));
    let busy = choice.unfit.iter().filter(|(_, why)| matches!(why, Unfit::Busy(_))).map(|(machine, _)| machine);
    choice.fit.iter().chain(busy).any(|machine| has_sound_links(state, &members, machine))
}

fn leave_link(round: &mut Round<'_>, (name, server): Member<'_>, from: &MachineName, severity: Severity) {
    let state = round.state;
    let (ranking, members) = (rank(state, &round.load, name, server), members(state, name, server));
    let Some(to) = ranking.choice.fit.iter().find(|machine| has_sound_links(state, &members, machine)) else {
        let recovering = ranking.choice.fit.iter().map(|machine| (machine, "its link has just recovered".to_owned()));
        let others = recovering.chain(ranking.reasons()).filter(|(machine, _)| *machine != from);
        round.plan.look_when_one_is_late(&round.load);
        return round.wait(name, format!("no machine is better: {}", nowhere(others)));
    };
    let since = round.observed.could_return.get(name).map_or(round.now, |(_, since)| *since);
    if is_due(round, since + if severity == Severity::Unusable { LINK_SETTLE } else { IMPAIRED_SETTLE }) {
        round.relocate((name, server), to, Cause::NetworkLost);
    }
}

/// Whether a server is on its way off a draining machine: it stops there, or is not up elsewhere yet.
fn is_leaving(state: &State, machine: &MachineName) -> bool {
    state.servers().any(|(name, server)| match &server.placement {
        Placement::Assigned(at) if at.machine == *machine => at.moving.is_some(),
        // It was stopped on its way: it stays where it is, which is nowhere.
        _ if server.wanted == Wanted::Stopped => false,
        Placement::Assigned(at) => at.cause == Cause::Drained && !at.ready,
        Placement::Unplaced { next: Some(next) } => {
            next.cause == Cause::Drained
                && server.last_machine.as_ref() == Some(machine)
                && state.start_blocker(name).is_none()
        }
        _ => false,
    })
}

fn plan_moves_from(state: &State, plan: &Plan, machine: &MachineName) -> bool {
    plan.commands.iter().any(|command| match command {
        Command::Relocate { server, .. } => {
            let at = state.server(server).and_then(Server::assignment);
            at.is_some_and(|at| at.machine == *machine)
        }
        _ => false,
    })
}
