//! Plans drains, failbacks, moves off faulty links, moves for a preference and failover preparation.
//!
//! Invariant: a running server is moved only if another machine can take it now, and never while it is paused. A
//! drain moves one server at a time off each machine.

use std::time::Duration;

use leaseward_state::network::Severity;
use leaseward_state::server::{
    Assignment, Cause, Failback, FailoverTarget, Placement, Readiness, Server, ServerStatus, Wanted, mount_pin,
    retrying,
};
use leaseward_state::{Command, MachineName, ServerName, State};

use super::Round;
use super::displace::free_capacity;
use super::revise::{revise, violations};
use crate::limits::{IMPAIRED_SETTLE, LINK_SETTLE};
use crate::placement::{Member, choose, has_healthy_links, members, preference, rank};
use crate::plan::instances::InstanceSet;
use crate::plan::relocate::{can_move_to, outage, preferred_target};
use crate::plan::{Plan, describe_unfit, group};

/// Has the failover target prepare while the lease of a suspected machine runs out.
fn prepare(round: &mut Round<'_>, (name, server): Member<'_>, assignment: &Assignment) {
    if !server.spec.migrates {
        return;
    }

    // Keep the current target while it is fit. Once it has reported its readiness, only a link fault replaces it.
    let state = round.state;
    let choice = choose(state, &round.load, name, server);
    let stays = |target: &FailoverTarget| {
        let link = state.link_fault(&target.machine, &server.spec);
        let has_link = link.is_none_or(|link| link.fault.severity() == Severity::Unproven);
        (target.readiness != Readiness::Preparing && has_link) || choice.fit.contains(&target.machine)
    };
    if server.failover_target().is_some_and(stays) {
        return;
    }

    // Each member of a group gets here, but the first one plans the preparation for all.
    let Some(to) = choice.fit.first().filter(|machine| **machine != assignment.machine) else { return };
    let members = members(state, name, server);
    let is_planned = |command: &Command| match command {
        Command::Prepare { server, .. } => members.iter().any(|(member, _)| *member == server),
        _ => false,
    };
    if round.plan.commands.last().is_some_and(is_planned) {
        return;
    }

    for (name, server) in members {
        let Some(current) = server.assignment().filter(|current| current.machine == assignment.machine) else {
            continue;
        };
        round.load.give(state, to, name, server);
        round.plan.commands.push(Command::Prepare {
            server: name.clone(),
            token: current.token,
            machine: to.clone(),
            term: round.term,
        });
    }
}

/// Moves a running server with its group, if it should be elsewhere.
pub(super) fn plan_assigned(round: &mut Round<'_>, member: Member<'_>) {
    let (state, (name, server)) = (round.state, member);
    let Some(assignment) =
        server.assignment().filter(|assignment| server.wanted == Wanted::Running && assignment.moving.is_none())
    else {
        return;
    };

    let machine = state.machine(&assignment.machine);
    let is_draining = machine.and_then(|machine| machine.cordoned.as_ref()).is_some_and(|cordon| cordon.drains);
    let outage = outage(state, server);
    let must_leave = is_draining || outage.is_some();
    let is_misplaced = !violations(round, name).is_empty();
    let pause = state.pause_of(server).map(|pause| format!("paused: {}", pause.why));

    // Only the first case that applies is handled, so a server gets at most one move in a round.
    if let Some(reason) = pause.or_else(|| group::pause(state, &state.group(name))) {
        if must_leave || is_misplaced {
            round.wait(name, reason);
        }
    } else if machine.is_some_and(|machine| machine.suspected.is_some()) {
        // A move needs the agent to stop the server, and the agent is not responding.
        prepare(round, member, assignment);
    } else if let Some(instance) = state.instance(name) {
        // An instance never moves. `InstancePlanner` parks it, so only the obstacle is reported here.
        if is_draining
            && let Some(reason) = InstanceSet::of(state, &instance.of).and_then(|set| set.drain_obstacle(name))
        {
            round.wait(name, reason);
        }
    } else if must_leave && !server.spec.migrates {
        round.wait(name, "automatic migration is disabled: move or stop the server".into());
    } else if let Some(pin) = mount_pin(state, name).filter(|_| must_leave) {
        round.wait(name, pin.to_string());
    } else if let Some(severity) = outage {
        leave_link(round, member, &assignment.machine, severity);
    } else if is_draining {
        drain(round, member, &assignment.machine);
    } else if is_misplaced {
        if let Err(reason) = revise(round, member, &assignment.machine) {
            round.wait(name, reason);
        }
    } else if let Some(other) =
        state.local_prerequisites(name).find(|other| lacks_instance(state, other, &assignment.machine))
    {
        match choose(state, &round.load, name, server).fit.first() {
            Some(to) => round.relocate(member, to, Cause::Dependency),
            None => {
                round.wait(
                    name,
                    format!("{} has no healthy instance of {other}, and no machine is better", assignment.machine),
                );
            }
        }
    } else if let Some(to) = preferred_target(state, || &round.load, member) {
        // A fault that all machines share is reported by one after another, so the target may only seem better.
        let since = round.observed.could_return.get(name).map_or(round.now, |(_, since)| *since);
        if is_due(round, since + preference::settle_time(state, &members(state, name, server)).unwrap_or_default()) {
            round.relocate(member, &to, Cause::Moved);
        }
    } else if let Failback::AutoAfter(stable_ms) = server.spec.failback
        && let Some((to, since)) = round.observed.could_return.get(name).filter(|(to, _)| *to != assignment.machine)
        && is_due(round, *since + Duration::from_millis(stable_ms))
        // This plan may have given the capacity to other servers.
        && can_move_to(state, &round.load, name, server, to)
    {
        round.relocate(member, to, Cause::FailedBack);
    }
}

/// Returns whether a per-machine server's local instance is missing or unhealthy. One that ends stops its dependents.
fn lacks_instance(state: &State, definition_name: &ServerName, machine: &MachineName) -> bool {
    let local = state.instance_on(definition_name, machine).and_then(|name| state.server(name));
    local.is_none_or(|server| {
        server
            .assignment()
            .is_some_and(|at| matches!(at.status, ServerStatus::Unhealthy { .. } | ServerStatus::Idle { .. }))
    })
}

pub(super) fn is_due(round: &mut Round<'_>, due: Duration) -> bool {
    if round.now < due {
        round.plan.schedule_round(due - round.now);
    }
    round.now >= due
}

fn drain(round: &mut Round<'_>, (name, server): Member<'_>, from: &MachineName) {
    if round.state.waits_for_reset(name) {
        return;
    }
    let primary_obstacle = crate::plan::service::drain_obstacle(round.state, name);
    if let Some(reason) = primary_obstacle.or_else(|| crate::plan::service::follower_obstacle(round.state, name)) {
        return round.wait(name, reason);
    }

    // A drain moves one server at a time. A queued server displaces nothing, but must renew its claim on capacity
    // that was already freed for it.
    let is_overdue = round.state.drain(from).is_some_and(|drain| drain.deadline <= round.state.elapsed());
    let is_queued = is_leaving(round.state, from) || plan_moves_from(round.state, &round.plan, from);
    if !is_overdue
        && (!is_queued || round.claimants.contains(name))
        && let Some(reason) = free_capacity(round, (name, server))
    {
        return round.wait(name, reason);
    }
    if is_queued {
        return;
    }

    let ranking = rank(round.state, &round.load, name, server);
    match ranking.choice.fit.first() {
        // A drain that has missed its deadline begins no further move.
        Some(_) if is_overdue => {}
        Some(to) => round.relocate((name, server), to, Cause::Drained),
        None => round.wait(name, describe_unfit(ranking.reasons().filter(|(machine, _)| *machine != from))),
    }
}

fn leave_link(round: &mut Round<'_>, (name, server): Member<'_>, from: &MachineName, severity: Severity) {
    let state = round.state;
    let settle = if severity == Severity::Unusable { LINK_SETTLE } else { IMPAIRED_SETTLE };
    let since = round.observed.could_return.get(name).map(|(_, since)| *since);

    // Displacing others waits for the settle time, like the move itself. An existing claim is renewed at once.
    if round.displacements.priorities.is_raised(name)
        && (round.claimants.contains(name) || since.is_some_and(|since| is_due(round, since + settle)))
        && let Some(reason) = free_capacity(round, (name, server))
    {
        return round.wait(name, reason);
    }

    let (ranking, members) = (rank(state, &round.load, name, server), members(state, name, server));
    let Some(to) = ranking.choice.fit.iter().find(|machine| has_healthy_links(state, &members, machine)) else {
        let recovering = ranking.choice.fit.iter().map(|machine| (machine, "its link has just recovered".to_owned()));
        let others = recovering.chain(ranking.reasons()).filter(|(machine, _)| *machine != from);
        round.plan.schedule_start_timeout(&round.load);
        return round.wait(name, format!("no machine is better: {}", describe_unfit(others)));
    };

    // A failed switch takes all links, and their reports arrive one by one. So the target may only seem better.
    let due = since.unwrap_or(round.now) + settle;
    if is_due(round, due) {
        round.relocate((name, server), to, Cause::NetworkLost);
    }
}

/// Whether a server is on its way off a draining machine: it stops there, or is not up elsewhere yet.
fn is_leaving(state: &State, machine: &MachineName) -> bool {
    // A drain without a deadline does not record which servers are its own.
    let is_own = |name| state.drain(machine).is_none_or(|drain| drain.moving.contains(name));
    state.servers().any(|(name, server)| match &server.placement {
        // It cannot leave, and must not hold up the others.
        _ if state.waits_for_reset(name) => false,
        Placement::Assigned(assignment) if assignment.machine == *machine => assignment.moving.is_some(),
        // The server was stopped during its move, so it will not start elsewhere.
        _ if server.wanted == Wanted::Stopped => false,
        _ if retrying(state, name).is_some() => false,
        Placement::Assigned(assignment) => assignment.cause == Cause::Drained && !assignment.ready && is_own(name),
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
            let assignment = state.server(server).and_then(Server::assignment);
            assignment.is_some_and(|assignment| assignment.machine == *machine)
        }
        _ => false,
    })
}
