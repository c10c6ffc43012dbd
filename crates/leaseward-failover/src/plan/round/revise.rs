//! Moves a running server that violates its candidates, labels or anti-affinity.
//!
//! Invariants:
//! - The server stops only for a machine that satisfies every rule, so one move ends the violation.
//! - Of two servers that must be apart, only one moves.

use std::cmp::Reverse;

use leaseward_state::server::{Violation, mount_pin};
use leaseward_state::{MachineName, ServerName};

use super::Round;
use super::displace::{evict, free_capacity};
use crate::placement::displacement::are_movable;
use crate::placement::{Choice, Member, Unfit, members, rank};
use crate::plan::describe_unfit;

/// Returns the violations that a server must resolve, and that this round has not resolved yet.
pub(super) fn violations(round: &Round<'_>, name: &ServerName) -> Vec<Violation> {
    let is_open = |violation: &&Violation| {
        !round.state.tolerates(name, violation)
            && !matches!(violation, Violation::AntiAffinity(other) if round.displacements.has_departed(other))
    };
    round.misplaced.get(name).into_iter().flatten().filter(is_open).cloned().collect()
}

/// Moves a misplaced server with its group, or returns why it stays for now.
pub(super) fn revise(round: &mut Round<'_>, member: Member<'_>, from: &MachineName) -> Result<(), String> {
    let (state, (name, server)) = (round.state, member);

    // The server stays if each of its violations ends with the move of another server.
    let violations = violations(round, name);
    let others: Option<Vec<_>> = violations.iter().map(|violation| yielding_server(round, member, violation)).collect();
    if let Some(others) = others {
        return Err(format!("waiting for {} to move", others.join(", ")));
    }

    // A server that waits for the start limit displaces nothing, but must renew its claim on capacity that was
    // already freed for it.
    let members = members(state, name, server);
    let limit = state.policy().concurrent_starts;
    let is_queued = limit > 0 && round.load.in_transit() >= limit as usize;
    let awaited = if is_queued && !round.claimants.contains(name) { None } else { free_capacity(round, member) };
    if let Some(awaited) = awaited {
        return Err(awaited);
    }

    if !server.spec.migrates {
        return Err("automatic migration is disabled: move or stop the server".into());
    }
    round.plan.schedule_start_timeout(&round.load);
    if is_queued {
        return Err(format!("the limit of {limit} concurrent starts has been reached"));
    }
    if let Some(pin) = mount_pin(state, name) {
        return Err(pin.to_string());
    }
    if !are_movable(state, &members) {
        return Err("waiting for a member of its group to stop".into());
    }

    let ranking = rank(state, &round.load, name, server);
    let Some(to) = target(&ranking.choice) else {
        let others = ranking.reasons().filter(|(machine, _)| *machine != from);
        return Err(format!("no other machine can take it: {}", describe_unfit(others)));
    };

    // Members that already run on the target keep running.
    let elsewhere = members.iter().filter(|(_, server)| server.assignment().is_none_or(|at| at.machine != *to));
    let leaving: Vec<_> = elsewhere.map(|member| (*member, Some(to))).collect();
    leaving.iter().for_each(|((member, _), _)| round.displacements.depart(member, from));
    evict(round, &leaving, None);
    round.load.give(state, to, name, server);
    Ok(())
}

/// Returns the best machine that is no last resort.
fn target(choice: &Choice) -> Option<&MachineName> {
    choice.fit.iter().find(|machine| !choice.unfit.contains_key(*machine))
}

/// Returns the other server of a conflict if that one will move: it can, and it has the lower priority or, among
/// equals, declared the anti-affinity.
fn yielding_server<'v>(round: &Round<'_>, member: Member<'_>, violation: &'v Violation) -> Option<&'v str> {
    let (state, Violation::AntiAffinity(name)) = (round.state, violation) else { return None };
    let other_server = state.server(name)?;
    let other = (name, other_server);

    // The server with the lower precedence moves. The name breaks ties, so both servers reach the same result.
    let precedence = |subject: Member<'_>, (rival_name, _): Member<'_>| {
        let (subject_name, subject_server) = subject;
        (
            round.displacements.priorities.effective(subject),
            !subject_server.spec.apart_from.contains(rival_name),
            Reverse(subject_name.clone()),
        )
    };
    if precedence(other, member) > precedence(member, other)
        || state.tolerates(name, &Violation::AntiAffinity(member.0.clone()))
        || !are_movable(state, &members(state, name, other_server))
    {
        return None;
    }

    let choice = rank(state, &round.load, name, other_server).choice;
    let can_move = target(&choice).is_some() || choice.unfit.values().any(Unfit::is_awaited);
    can_move.then_some(name.as_str())
}
