//! Places the servers that are down with regard to each other, and moves running servers to make room for them.
//!
//! The arrangement is not stored. The next round finds it again, because a server that moves counts only on its
//! destination.
//!
//! Invariant: a server that cannot start yet moves nothing, and keeps no other from a machine that it needs.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use leaseward_state::server::{Cause, Placement, Server, held_on};
use leaseward_state::{MachineName, ServerName};

use super::Round;
use super::displace::{describe_leaving, evict};
use crate::limits::ARRANGED_MAX;
use crate::placement::arrangement::{Arrangement, DownUnit};
use crate::placement::displacement::has_sets;
use crate::placement::{Choice, Load, Member, Unfit, home, members, should_run};
use crate::plan::group::{
    Verdict, {self},
};
use crate::plan::{Fenced, fenced, poison, retry};

/// The arrangement of one round.
pub(super) struct RoundArrangement<'a> {
    arrangement: Arrangement<'a>,
    unit_of: BTreeMap<&'a ServerName, usize>,
    /// The units whose machines other servers have yet to leave.
    awaiting: BTreeSet<usize>,
}

/// Arranges the servers that are down, and proposes the moves that this needs.
pub(super) fn arrange<'a>(round: &mut Round<'a>) -> Option<RoundArrangement<'a>> {
    let mut best = search(round, down_units(round)?, &BTreeSet::new());

    // A running group cannot move while its waiting members are a unit of their own. They may be waiting for the very
    // server that needs the group's machine.
    if unplaced(&best) > 0 {
        let (waiting, units): (Vec<_>, Vec<_>) = down_units(round)?
            .into_iter()
            .partition(|(unit, is_ready)| !is_ready && home(round.state, unit.members[0].0).is_some());
        let waiting: BTreeSet<_> = waiting.iter().flat_map(|(unit, _)| &unit.members).map(|(name, _)| *name).collect();
        if !waiting.is_empty() {
            best = std::cmp::min_by_key(best, search(round, units, &waiting), unplaced);
        }
    }
    let (arrangement, ready) = best;

    let mut moves = BTreeMap::<_, Vec<_>>::new();
    for moved in arrangement.moves() {
        moved.members.iter().for_each(|(name, _)| round.displacements.depart(name, moved.from));
        moves.entry(moved.claimant).or_default().extend(moved.members.iter().map(|it| (*it, Some(moved.to))));
    }
    for (claimant, servers) in moves {
        let (name, _) = arrangement.members_of(claimant)[0];
        evict(round, &servers, arrangement.machine_of(claimant).map(|machine| (name, machine)));
    }

    // Capacity that becomes free must not go to a server that is planned earlier in the round.
    let mut arranged = RoundArrangement { arrangement, unit_of: BTreeMap::new(), awaiting: BTreeSet::new() };
    for (unit, is_ready) in ready.into_iter().enumerate() {
        let Some(machine) = arranged.arrangement.machine_of(unit) else { continue };
        let members = arranged.arrangement.members_of(unit).to_vec();
        arranged.unit_of.extend(members.iter().map(|(name, _)| (*name, unit)));
        members.iter().for_each(|member| release_former_place(&mut round.load, *member, machine));
        if is_ready && !arranged.arrangement.leaving_for(unit).is_empty() {
            members.iter().for_each(|member| round.load.reserve(machine, *member));
            arranged.arrangement.settle(unit, machine);
            arranged.awaiting.insert(unit);
        }
    }
    Some(arranged)
}

/// Returns an arrangement of these units, and whether each could start now.
fn search<'a>(
    round: &Round<'a>,
    units: Vec<(DownUnit<'a>, bool)>,
    waiting: &BTreeSet<&ServerName>,
) -> (Arrangement<'a>, Vec<bool>) {
    let (down, ready): (Vec<_>, Vec<_>) = units.into_iter().unzip();
    let destinations: Vec<_> = down.iter().map(destination).collect();
    let mut arrangement = Arrangement::new(round.state, &round.load, &round.displacements.priorities, down, waiting);

    // A unit that was sent somewhere keeps its place. Those that can start come next, and only they may move others.
    let mut open: Vec<_> = (0..ready.len()).collect();
    open.retain(|unit| !destinations[*unit].is_some_and(|to| arrangement.settle(*unit, to)));
    open.sort_by_key(|unit| !ready[*unit]);
    open.into_iter().for_each(|unit| arrangement.place(unit, ready[unit]));
    (arrangement, ready)
}

/// Returns how many units could start now, but have no machine.
fn unplaced((arrangement, ready): &(Arrangement<'_>, Vec<bool>)) -> usize {
    (0..ready.len()).filter(|unit| ready[*unit] && arrangement.machine_of(*unit).is_none()).count()
}

/// Returns the servers and groups that need a machine, most important first, and whether each could start now. The
/// missing members of a running group are a unit that has only that group's machine. `None` if there are none or too many.
fn down_units<'a>(round: &Round<'a>) -> Option<Vec<(DownUnit<'a>, bool)>> {
    let state = round.state;
    let is_free = |(name, server): &Member<'_>| {
        server.assignment().is_none()
            && held_on(state, name).is_none()
            && state.pause_of(server).is_none()
            && state.companion_of(name).is_none()
    };
    let down = state.servers().filter(|member| should_run(member.1) && is_free(member));
    let groups = down.filter_map(|(name, server)| {
        let mut group = members(state, name, server);
        if home(state, name).is_some() {
            group.retain(|(_, member)| member.assignment().is_none());
        }
        (group[0].0 == name && group.iter().all(is_free)).then_some(group)
    });
    let mut groups: Vec<_> = groups.take(ARRANGED_MAX + 1).collect();
    if groups.is_empty() || groups.len() > ARRANGED_MAX || !round.may_make_room() {
        return None;
    }
    groups.sort_by_cached_key(|group| Reverse(round.precedence(group[0])));

    let units = groups.into_iter().map(|members| {
        let (mut choice, home) =
            (retry::rank_remaining(state, &Load::default(), members[0]).choice, home(state, members[0].0));
        choice.fit.retain(|machine| home.is_none_or(|home| home == machine) && has_sets(state, &members, machine));
        let is_ready = members.iter().all(|member| is_gone(round, *member) && poison(state, *member).is_none())
            && members.iter().any(|(name, _)| state.start_blocker(name).is_none())
            && !choice.unfit.values().any(Unfit::is_passing)
            && (home.is_none() || !moves_as_a_whole(round, members[0]));
        let moves_equals = !retry::has_room_to_retry(state, &round.load, &members);
        (DownUnit { members, machines: choice.fit, moves_equals }, is_ready)
    });
    Some(units.collect())
}

/// Ends a dependent's reservation on the machine that it had before it stopped, if it is to start on another.
fn release_former_place(load: &mut Load, member: Member<'_>, machine: &MachineName) {
    if let Placement::Unplaced { next: Some(next) } = &member.1.placement
        && next.cause == Cause::Dependency
        && next.machine != *machine
    {
        load.release_on(&next.machine, member);
    }
}

/// Returns whether a running group is about to leave a machine that has no place for its missing members.
fn moves_as_a_whole(round: &Round<'_>, (name, server): Member<'_>) -> bool {
    matches!(group::evaluate(round.state, &round.load, &members(round.state, name, server)), Verdict::Move(..))
}

/// Returns whether a server's previous instance no longer delays it.
fn is_gone(round: &Round<'_>, (name, server): Member<'_>) -> bool {
    let Placement::Expired(expired) = &server.placement else { return true };
    round.brake.is_none() && matches!(fenced(round.state, round.observed, round.now, name, expired), Fenced::Yes(_))
}

/// Returns the machine to which a unit was moved, if that still suits it.
fn destination<'a>(unit: &DownUnit<'a>) -> Option<&'a MachineName> {
    let Server { placement: Placement::Unplaced { next: Some(next) }, .. } = unit.members[0].1 else { return None };
    (next.cause != Cause::Dependency && unit.machines.contains(&next.machine)).then_some(&next.machine)
}

impl RoundArrangement<'_> {
    /// Returns the best fit machine that leaves a place for the other servers; `None` if the arrangement has no view.
    /// Fails if the server should wait for its own place instead.
    pub(super) fn choose(&mut self, name: &ServerName, choice: &Choice) -> Result<Option<MachineName>, String> {
        let Some(unit) = self.unit_of.get(name).copied() else { return Ok(None) };
        if let Some(machine) = choice.fit.iter().find(|machine| self.arrangement.settle(unit, machine)) {
            return Ok(Some(machine.clone()));
        }
        let Some(machine) = self.arrangement.machine_of(unit) else { return Ok(None) };
        match choice.unfit.get(machine) {
            _ if choice.fit.is_empty() => Ok(None),
            Some(reason) if reason.is_passing() => Err(format!("{machine}: {reason}")),
            _ if self.awaiting.contains(&unit) => Err(describe_leaving(&self.arrangement.leaving_for(unit), machine)),
            _ => Ok(None),
        }
    }
}
