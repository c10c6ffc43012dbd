//! Frees capacity for a server that has no machine to go to.
//!
//! Invariants:
//! - Servers are planned by falling priority, and each round reserves the capacity again against later servers.
//! - A victim counts on its machine until it is proven dead, so the ordinary checks keep the new server waiting.

use std::collections::BTreeSet;

use leaseward_state::server::{Departure, Placement, Rearrange, retrying};
use leaseward_state::{MachineName, ServerName};

use super::Round;
use crate::placement::displacement::{Claim, Displacement, admit, has_sets};
use crate::placement::{Load, Member, Unfit, has_healthy_links, home, members, rank_among, should_run};
use crate::plan::relocate::outage;
use crate::plan::retry;

/// Finds the servers that wait for capacity that was freed for them. A member of a less important group that
/// never had that capacity loses its reservation on it.
pub(super) fn restore_claims(round: &mut Round<'_>) {
    let state = round.state;
    for (name, machine) in state.room_claims().collect::<BTreeSet<_>>() {
        let Some(server) = state.server(name).filter(|server| should_run(server)) else { continue };
        round.claimants.extend(members(state, name, server).into_iter().map(|(member, _)| member));
        let priorities = &round.displacements.priorities;
        let occupants: Vec<_> = round.load.servers_on(machine).filter_map(|other| state.named_server(other)).collect();
        for other in
            occupants.into_iter().filter(|other| priorities.effective(*other) < priorities.effective((name, server)))
        {
            let (_, other_server) = other;
            if matches!(other_server.placement, Placement::Unplaced { next: None } | Placement::Expired(_)) {
                round.load.release_on(machine, other);
            }
        }
    }
}

/// Displaces servers for this one and its group, if it needs that. Returns what it then waits for.
pub(super) fn free_capacity(round: &mut Round<'_>, (name, server): Member<'_>) -> Option<String> {
    let members = members(round.state, name, server);
    if !round.displacements.priorities.is_raised(name) && !moves_equals(round, &members) {
        return None;
    }

    // Search once per group and round, so that its members do not each displace servers.
    let root = members[0].0;
    if let Some(cached) = round.capacity_waits.get(root) {
        return cached.clone();
    }

    // The reservation is not stored, so it is needed even if all victims are leaving already.
    let awaited = find_capacity(round, (name, server), &members).map(|Displacement { machine, victims, leaving }| {
        members.iter().for_each(|member| round.load.reserve(&machine, *member));
        if !victims.is_empty() {
            victims.iter().for_each(|((victim, _), _)| round.displacements.depart(victim, &machine));
            evict(round, &victims, Some((name, &machine)));
        }
        describe_leaving(&Vec::from_iter(victims.iter().map(|(member, _)| member.0).chain(leaving)), &machine)
    });
    round.capacity_waits.insert(root.clone(), awaited.clone());
    awaited
}

pub(super) fn describe_leaving(names: &[&ServerName], machine: &MachineName) -> String {
    let names: Vec<_> = names.iter().map(|name| name.as_str()).collect();
    match names.is_empty() {
        true => format!("waiting for room on {machine}"),
        false => format!("waiting for {} to leave {machine}", names.join(", ")),
    }
}

/// Interrupting a server of equal priority is worthwhile only for one that is down, and has no eligible machine.
fn moves_equals(round: &Round<'_>, members: &[Member<'_>]) -> bool {
    members.iter().any(|(_, server)| server.assignment().is_none())
        && round.may_make_room()
        && !retry::has_room_to_retry(round.state, &round.load, members)
}

/// Returns whom to displace for these servers, or `None` if that is needless, forbidden or not enough.
fn find_capacity<'a>(round: &mut Round<'a>, subject: Member<'_>, members: &[Member<'_>]) -> Option<Displacement<'a>> {
    let state = round.state;
    if members.iter().any(|(_, server)| state.pause_of(server).is_some()) {
        return None;
    }

    let excluded = retry::excluded(state, members);
    let needs_link = members.iter().any(|(_, server)| outage(state, server).is_some());
    let service = state.companion_of(subject.0);
    let is_colocated = |to: &MachineName| service.is_none_or(|service| state.active_machine(service) == Some(to));
    let allowed = |to: &MachineName| {
        is_colocated(to) && !excluded.contains(to) && (!needs_link || has_healthy_links(state, members, to))
    };

    // Nothing is displaced if a machine can take the servers now, or as soon as it has a start slot.
    let choice = rank_among(state, &round.load, subject, &allowed).choice;
    let busy = choice.unfit.iter().filter(|(_, reason)| reason.is_awaited()).map(|(machine, _)| machine);
    let has_failed_on = |to: &MachineName| {
        matches!(choice.unfit.get(to), Some(Unfit::FailedThere(_)))
            || members.iter().any(|(name, _)| retrying(state, name).is_some_and(|it| it.tried.contains_key(to)))
    };
    let mut open = choice.fit.iter().filter(|to| !has_failed_on(to)).chain(busy);
    if let Some(only) = open.next() {
        // The server may be queued, and its victims must not return meanwhile.
        if open.next().is_none() && round.claimants.contains(subject.0) {
            members.iter().for_each(|member| round.load.reserve(only, *member));
        }
        return None;
    }

    // A server that could retry where it failed displaces others only for a machine that it has not tried.
    let failed: Vec<_> = members.iter().flat_map(|member| retry::failed_on(state, *member)).collect();
    let is_futile = |to: &MachineName| !choice.fit.is_empty() && (failed.contains(&to) || has_failed_on(to));

    // Displacement only removes load, so it helps only on a machine that would be fit if it were empty.
    let empty = Load::default();
    let mut machines = rank_among(state, &empty, subject, &allowed).choice.fit;
    machines.retain(|to| !is_futile(to) && has_sets(state, members, to) && admit(state, &empty, members, to).is_ok());

    // A server that backs off would not take the room yet. Its victims would return, and be displaced again at once.
    machines.retain(|to| members.iter().all(|member| round.back_off(*member, to).is_ok()));

    // At equal cost, prefer the machine on which the server or its group already runs.
    let current_machine = subject.1.assignment().map(|at| &at.machine).or_else(|| home(state, subject.0));
    machines.sort_by_key(|machine| Some(machine) != current_machine);
    let priority = round.displacements.priorities.effective(subject);
    let claim = Claim { members, priority, moves_equals: moves_equals(round, members) };
    round.displacements.find(&mut round.load, claim, &machines)
}

/// Proposes that servers leave their machines, and reserves their destinations.
pub(super) fn evict(
    round: &mut Round<'_>,
    servers: &[(Member<'_>, Option<&MachineName>)],
    room_for: Option<(&ServerName, &MachineName)>,
) {
    let mut departures = Vec::new();
    for &((name, server), to) in servers {
        to.inspect(|to| round.load.reserve(to, (name, server)));
        departures.push(Departure {
            server: name.clone(),
            token: server.last_token,
            version: server.version,
            to: to.cloned(),
        });
    }

    // One entry carries all departures, so a displacement is atomic.
    let room_for = room_for.map(|(name, machine)| (name.clone(), machine.clone()));
    round.plan.commands.push(Rearrange { room_for, departures, term: round.term }.into());
}

/// Keeps the places of waiting dependents from the servers of `priority` or below, which are planned next. That holds
/// while each prerequisite runs, has a machine, or only waits for fencing or for another.
pub(super) fn reserve_for_dependents(round: &mut Round<'_>, priority: i32) {
    let state = round.state;
    let outranks = |member: &mut Member<'_>| round.displacements.priorities.effective(*member) > priority;
    for (name, server) in Vec::from_iter(round.waiting_dependents.extract_if(.., outranks)) {
        let is_coming = |(other, it): &Member<'_>| {
            should_run(it)
                && retrying(state, other).is_none()
                && (!round.plan.waiting.contains_key(*other)
                    || state.unfenced_since(other).is_some()
                    || state.start_blocker(other).is_some())
        };
        if let Placement::Unplaced { next: Some(next) } = &server.placement
            && state.prerequisites(name).iter().all(is_coming)
        {
            round.load.reserve(&next.machine, (name, server));
        }
    }
}
