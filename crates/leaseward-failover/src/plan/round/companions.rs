//! Plans the companions of services. They never choose a machine, and the state machine stops them.
//!
//! Invariant: a companion waits for fencing like any server. It waits for no start slot, brake or earlier backoff,
//! because its service is already active, and may be unreachable without it.

use leaseward_state::server::{Placement, Server, Wanted, held_on, is_retried};
use leaseward_state::standby::Standby;
use leaseward_state::unit::unit_obstacle;
use leaseward_state::{Command, ServiceName};

use super::moves::is_due;
use super::{Round, displace, recover};
use crate::placement::companions::{CompanionFit, companion_fit};
use crate::placement::{Member, Unfit, check_joining};
use crate::plan::companions::needed_move;
use crate::plan::service::{HandOver, hand_over};
use crate::plan::{exhausted, poison};

pub(in crate::plan) fn plan(round: &mut Round<'_>, service: &ServiceName, member: Member<'_>) {
    if held_on(round.state, member.0).is_some() {
        round.unassigned(member, &mut None);
    } else if member.1.assignment().is_some() {
        round.order_stop(member);
        prepare(round, service, member);
    } else if let Err(reason) = try_start(round, service, member) {
        round.hold(member, reason);
    }

    if let Some(reason) = move_service(round, service, member) {
        let before = round.plan.waiting.get(member.0).map_or_else(String::new, |before| format!("{before}; "));
        round.wait(member.0, format!("{before}service {service} cannot move: {reason}"));
    }
}

fn try_start(round: &mut Round<'_>, service: &ServiceName, member: Member<'_>) -> Result<(), String> {
    let (state, term, (name, server)) = (round.state, round.term, member);

    // Such a companion needs no machine. The ordinary path settles its expired assignment, if it has one.
    if server.wanted == Wanted::Stopped || matches!(server.placement, Placement::Failed { .. }) {
        return round.try_start(member, &mut None);
    }

    let fence = round.proof(member)?;

    // A companion that has a destination was stopped only to move or restart, so neither a pause nor old failures keep
    // it down.
    if !matches!(server.placement, Placement::Unplaced { next: Some(_) }) {
        round.machine_while_paused(member, state.active_machine(service))?;
        let mut exhausted = exhausted(state, server);
        if let Some(why) = exhausted.take_if(|_| is_retried(state, &server.spec.restart)) {
            recover::declare_failed(round, member, why);
        }
        if let Some(why) = exhausted.or_else(|| poison(state, member)) {
            round.plan.commands.push(match &server.placement {
                Placement::Expired(old) => Command::Settle { server: name.clone(), token: old.token, fence, term },
                _ => Command::GiveUp { server: name.clone(), why: why.into(), term },
            });
            return Ok(());
        }
    }

    let machine = state.active_machine(service).ok_or_else(|| format!("waiting for service {service} to be active"))?;
    round.await_related(name)?;
    if let Some(other) = state.group_blocker(name, machine) {
        return Err(format!("waiting for {other} in its group to stop"));
    }

    // Busy start slots and earlier failures do not delay a companion, but a pending check does.
    let is_pending =
        state.standby(name, machine) == Some(Standby::Pending) || unit_obstacle(state, name, machine).is_some();
    if let Err(why) = check_joining(state, &round.load, member, machine)
        && (why.is_lasting() || why.why == Unfit::Suspected || is_pending)
    {
        let capacity_wait = displace::free_capacity(round, member);
        return Err(capacity_wait.unwrap_or_else(|| format!("service {service} is active on {machine}: {why}")));
    }

    // Back off only if the failed instance began during this activation. Following the service is never delayed.
    let activation = state.service(service).and_then(|service| service.activation.as_ref());
    if server.last_token > activation.map(|at| at.token) {
        round.back_off(member, machine)?;
    }
    round.assign(member, machine.clone(), fence)
}

/// Has the service's likely next machine prepare, so that it probes the addresses while the old lease runs out.
fn prepare(round: &mut Round<'_>, service: &ServiceName, (name, server): Member<'_>) {
    let (state, term) = (round.state, round.term);
    if let Some(assignment) = server.assignment().filter(|_| server.is_staying() && server.failover_target().is_none())
        && state.machine(&assignment.machine).is_some_and(|machine| machine.suspected.is_some())
        && state.pause_of(server).is_none()
        && let Ok(host) = state.successor(service, |host| companion_fit(state, service, host) == CompanionFit::Healthy)
        && let Some(machine) = state.server(&host).and_then(Server::assignment).map(|to| to.machine.clone())
    {
        round.plan.commands.push(Command::Prepare { server: name.clone(), token: assignment.token, machine, term });
    }
}

/// Moves the service if its machine does not suit this companion. Returns why it stays, if it should leave.
fn move_service(round: &mut Round<'_>, service: &ServiceName, member: Member<'_>) -> Option<String> {
    let (state, term) = (round.state, round.term);
    let (name, server) = member;
    // The companion may only be waiting for a displaced server to leave.
    let awaits_capacity = server.assignment().is_none() && round.claimants.contains(name);

    match needed_move(state, service, member, term).filter(|_| !awaits_capacity) {
        Some((HandOver::Propose(command), settle)) => {
            // Several companions may need the same move, which is proposed once.
            let since = round.observed.could_return.get(name).map_or(round.now, |(_, since)| *since);
            if is_due(round, since + settle) && !round.plan.commands.contains(&command) {
                round.plan.commands.push(command);
            }
            None
        }
        Some((HandOver::Impossible(reason), _)) => Some(reason),
        // `drain_services` proposes the move for a drain, so only its obstacle is reported here.
        _ if server.is_staying() && state.is_on_draining_machine(name) => {
            let HandOver::Impossible(reason) = hand_over(state, service, term) else { return None };
            Some(reason)
        }
        _ => None,
    }
}
