//! Finds the cheapest way to free capacity for a server by displacing others from one machine.
//!
//! Invariant: a result removes every obstacle on its machine, and would not do so without any one of its victims.
//!
//! The search is greedy. A machine's occupants and their alternatives are examined once per round, so a server that
//! stays unplaced costs about as much as ranking it.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use leaseward_state::network::Severity;
use leaseward_state::server::{Server, Wanted, failed_move, mount_pin};
use leaseward_state::{MachineName, ServerName, State};

use super::fitness::{Request, are_apart};
use super::priority::Priorities;
use super::{Load, Member, Unfit, awaits_set, members, preferred, should_run};

/// A machine, and what must leave it.
pub(crate) struct Displacement<'a> {
    pub(crate) machine: MachineName,
    /// Each with its next machine, if it has one. Empty if enough servers are leaving already.
    pub(crate) victims: Vec<(Member<'a>, Option<&'a MachineName>)>,
    /// The servers that are leaving already.
    pub(crate) leaving: Vec<&'a ServerName>,
}

/// The server or group that needs capacity.
#[derive(Clone, Copy)]
pub(crate) struct Claim<'c> {
    pub(crate) members: &'c [Member<'c>],
    pub(crate) priority: i32,
    /// Whether it may also move servers of its own priority, because it is down.
    pub(crate) moves_equals: bool,
}

/// A server or group that could leave a machine.
struct Occupant<'a> {
    /// Never empty.
    members: Vec<Member<'a>>,
    priority: i32,
    /// What it takes of this machine's capacity.
    weight: u64,
    may_move: bool,
    may_stop: bool,
}

#[derive(Default)]
struct Occupancy<'a> {
    occupants: Vec<Occupant<'a>>,
    leaving: Vec<Member<'a>>,
}

/// The highest priority that stops, the highest that is displaced, and the number of displaced servers.
type Cost = (Option<i32>, Option<i32>, usize);

/// An occupant, and whether it stops instead of moving.
type Victim<'t, 'a> = (&'t Occupant<'a>, bool);

type Selector<'a> = (&'a [MachineName], &'a BTreeMap<String, String>);

/// The searches of one round.
pub(crate) struct DisplacementSearch<'a> {
    state: &'a State,
    pub(crate) priorities: Priorities<'a>,
    /// The servers that this round has sent away, each with the machine that it leaves.
    departed: BTreeMap<ServerName, MachineName>,
    occupancies: BTreeMap<MachineName, Rc<Occupancy<'a>>>,
    /// The machines that match some candidates and labels, most free capacity first.
    pools: BTreeMap<Selector<'a>, Vec<(u32, &'a MachineName)>>,
}

/// Returns whether the leader may move these servers together now.
pub(crate) fn are_movable(state: &State, members: &[Member<'_>]) -> bool {
    members.iter().all(|(name, server)| {
        state.pause_of(server).is_none()
            && (server.is_staying() || server.assignment().is_none() && state.unfenced_since(name).is_none())
            && state.instance(name).is_none()
            && state.companion_of(name).is_none()
            && failed_move(state, name).is_none()
            // A volume cannot leave a busy mount on it.
            && mount_pin(state, name).is_none_or(|pin| pin.server == *name)
    })
}

/// Checks a machine as the target of an optional move, for which no last resort will do.
pub(crate) fn admit(state: &State, load: &Load, members: &[Member<'_>], machine: &MachineName) -> Result<(), Unfit> {
    let subject = *members.iter().find(|(_, server)| server.is_staying()).unwrap_or(&members[0]);
    let request = Request { state, load, subject, members, by_operator: false };
    request.check(machine, |_| false, Severity::Unproven).map_err(|rejection| rejection.why)
}

/// Returns whether these servers would find their config sets on a machine.
pub(crate) fn has_sets(state: &State, members: &[Member<'_>], machine: &MachineName) -> bool {
    members.iter().all(|(_, server)| !awaits_set(state, &server.spec, machine))
}

pub(super) fn weight<'m>(members: impl IntoIterator<Item = &'m Member<'m>>) -> u64 {
    members.into_iter().map(|(_, server)| u64::from(server.spec.weight)).sum()
}

fn is_member(members: &[Member<'_>], name: &ServerName) -> bool {
    members.iter().any(|(member, _)| *member == name)
}

fn cost(victims: &[Victim<'_, '_>]) -> Cost {
    let stopped = victims.iter().filter(|(_, stops)| *stops).map(|(occupant, _)| occupant.priority).max();
    let highest = victims.iter().map(|(occupant, _)| occupant.priority).max();
    (stopped, highest, victims.iter().map(|(occupant, _)| occupant.members.len()).sum())
}

impl<'a> DisplacementSearch<'a> {
    pub(crate) fn new(state: &'a State) -> Self {
        let (departed, occupancies, pools) = (BTreeMap::new(), BTreeMap::new(), BTreeMap::new());
        Self { state, priorities: Priorities::new(state), departed, occupancies, pools }
    }

    /// Records that this round sends a server away from a machine.
    pub(crate) fn depart(&mut self, name: &ServerName, from: &MachineName) {
        self.departed.insert(name.clone(), from.clone());
        self.occupancies.remove(from);
    }

    pub(crate) fn has_departed(&self, name: &ServerName) -> bool {
        self.departed.contains_key(name)
    }

    /// Returns the cheapest displacement on one of `machines`, whose order breaks ties. `load` is left unchanged.
    pub(crate) fn find(
        &mut self,
        load: &mut Load,
        claim: Claim<'_>,
        machines: &[MachineName],
    ) -> Option<Displacement<'a>> {
        // An estimate is optimistic: it assumes that every victim which could move alone finds a destination.
        let mut estimates = Vec::new();
        for machine in machines {
            let occupancy = self.occupancy(load, machine);
            let estimate = select(self.state, load, claim, machine, &occupancy, &[]).map(|victims| cost(&victims));
            estimates.extend(estimate.map(|estimate| (estimate, machine)));
        }
        estimates.sort_by_key(|(estimate, _)| *estimate);

        // Finding the destinations is expensive, so stop once no remaining estimate beats the best result.
        let mut best: Option<(Cost, Displacement<'a>)> = None;
        for (estimate, machine) in estimates {
            if best.as_ref().is_some_and(|(cost, _)| *cost <= estimate) {
                break;
            }
            best = best.into_iter().chain(self.clear(load, claim, machine)).min_by_key(|(cost, _)| *cost);
        }
        best.map(|(_, displacement)| displacement)
    }

    /// Chooses the victims on one machine, and their destinations. They may compete for the same free capacity.
    fn clear(&mut self, load: &mut Load, claim: Claim<'_>, machine: &MachineName) -> Option<(Cost, Displacement<'a>)> {
        let (occupancy, mut stranded) = (self.occupancy(load, machine), Vec::new());
        loop {
            // Occupants that may not stop get the first choice of destinations.
            let mut chosen = select(self.state, load, claim, machine, &occupancy, &stranded)?;
            chosen.sort_by_key(|(occupant, _)| (occupant.may_stop, Reverse((occupant.priority, occupant.weight))));

            let (mut victims, stranded_before) = (Vec::new(), stranded.len());
            for &(occupant, stops) in &chosen {
                let to = if stops { None } else { self.best_destination(load, &occupant.members, machine) };
                if to.is_none() && !stops {
                    debug_assert!(
                        !stranded[..stranded_before].contains(&occupant.members[0].0),
                        "a stranded occupant was chosen to move again, so the search would not end"
                    );
                    stranded.push(occupant.members[0].0);
                }
                for &member in &occupant.members {
                    to.inspect(|to| load.reserve(to, member));
                    victims.push((member, to));
                }
            }

            // The reservations only kept the victims from counting on the same capacity. Another machine may yet win.
            for &(member, to) in &victims {
                to.inspect(|to| load.release_on(to, member));
            }

            // A newly stranded occupant must stop or stay, which may change the best choice of victims.
            if stranded.len() == stranded_before {
                let leaving = occupancy.leaving.iter().map(|(name, _)| *name).collect();
                return Some((cost(&chosen), Displacement { machine: machine.clone(), victims, leaving }));
            }
        }
    }

    fn occupancy(&mut self, load: &Load, machine: &MachineName) -> Rc<Occupancy<'a>> {
        if let Some(cached) = self.occupancies.get(machine) {
            return Rc::clone(cached);
        }

        let (state, mut occupancy, mut seen) = (self.state, Occupancy::default(), BTreeSet::new());
        for (name, server) in load.servers_on(machine).filter_map(|name| state.named_server(name)) {
            if self.departed.get(name) == Some(machine) || is_leaving(state, (name, server), machine) {
                occupancy.leaving.push((name, server));
            } else if should_run(server) && !seen.contains(name) {
                let members = members(state, name, server);
                seen.extend(members.iter().map(|(member, _)| *member));
                occupancy.occupants.extend(self.occupant(load, members, machine));
            }
        }
        Rc::clone(self.occupancies.entry(machine.clone()).or_insert(Rc::new(occupancy)))
    }

    fn occupant(&mut self, load: &Load, members: Vec<Member<'a>>, machine: &MachineName) -> Option<Occupant<'a>> {
        let state = self.state;
        let is_elsewhere = |(name, server): &Member<'_>| {
            self.has_departed(name) || server.assignment().is_some_and(|assignment| assignment.machine != *machine)
        };
        if !are_movable(state, &members) || members.iter().any(is_elsewhere) {
            return None;
        }

        // Stopping a server also stops its dependents, so each of them must be allowed to stay down too.
        let may_stay_down = |(name, server): Member<'_>| {
            let needs_operator = || state.prerequisites(name).iter().any(|(_, other)| !should_run(other));
            !should_run(server)
                || state.pause_of(server).is_none() && state.server(name).is_some_and(|server| server.spec.preemptible)
                || server.assignment().is_none() && needs_operator()
        };
        let may_stop = members
            .iter()
            .all(|member| may_stay_down(*member) && state.dependents(member.0).into_iter().all(may_stay_down));

        let may_move = self
            .pool(load, &members)
            .iter()
            .any(|(_, to)| check_destination(state, load, &members, machine, to).is_some());
        let weight = weight(members.iter().filter(|(name, _)| load.has_server(machine, name)));
        let priority = self.priorities.effective(members[0]);
        (may_move || may_stop).then_some(Occupant { members, priority, weight, may_move, may_stop })
    }

    /// Returns the machines that are worth checking for these servers.
    fn pool(&mut self, load: &Load, members: &[Member<'a>]) -> &[(u32, &'a MachineName)] {
        let (state, (_, server)) = (self.state, members[0]);
        let (listed, labels) = (&server.spec.candidates[..], &server.spec.labels);
        let pool = self.pools.entry((listed, labels)).or_insert_with(|| {
            let all_machines = state.machines().take_while(|_| listed.is_empty());
            let machines = all_machines.chain(listed.iter().filter_map(|name| Some((name, state.machine(name)?))));
            let mut pool = Vec::new();
            for (name, machine) in machines.filter(|(_, it)| it.session.is_some() && it.cordoned.is_none()) {
                if labels.iter().all(|(key, value)| machine.profile.labels.get(key) == Some(value)) {
                    let capacity = machine.profile.capacity.unwrap_or(u32::MAX);
                    pool.push((capacity.saturating_sub(load.weight_excluding(name, &[])), name));
                }
            }
            pool.sort_by_key(|(free, _)| Reverse(*free));
            pool
        });
        let needed = weight(members);
        &pool[..pool.partition_point(|(free, _)| u64::from(*free) >= needed)]
    }

    fn best_destination(&mut self, load: &Load, members: &[Member<'a>], from: &MachineName) -> Option<&'a MachineName> {
        let (state, listed) = (self.state, preferred(self.state, members).unwrap_or_default());
        let ranked = self.pool(load, members).iter().filter_map(|&(_, to)| {
            let is_busy = check_destination(state, load, members, from, to)?;
            Some((is_busy, listed.iter().position(|other| other == to), load.weight_excluding(to, members), to))
        });
        ranked.min().map(|(.., to)| to)
    }
}

/// Returns `None` if a machine cannot take these victims, and otherwise whether they must wait for a start slot.
fn check_destination(
    state: &State,
    load: &Load,
    members: &[Member<'_>],
    from: &MachineName,
    to: &MachineName,
) -> Option<bool> {
    if to == from || !has_sets(state, members, to) {
        return None;
    }
    match admit(state, load, members, to) {
        Ok(()) => Some(false),
        Err(Unfit::Busy(_)) => Some(true),
        Err(_) => None,
    }
}

/// Returns whether a server will vacate a machine without an operator's help.
pub(super) fn is_leaving(state: &State, (name, server): Member<'_>, machine: &MachineName) -> bool {
    let is_stuck = |server: &Server| server.assignment().is_some_and(|at| at.status.is_stuck());
    let Some(assignment) = server.assignment().filter(|assignment| assignment.machine == *machine) else {
        return false;
    };
    let is_sent =
        assignment.moving.as_ref().is_some_and(|to| to.machine != *machine || state.preempted_by(name).is_some());
    (is_sent || server.wanted == Wanted::Stopped)
        && !is_stuck(server)
        && !state.dependents(name).iter().any(|(_, other)| is_stuck(other))
}

/// Chooses the occupants that must leave a machine. The `stranded` ones turned out to have no destination.
fn select<'t, 'a>(
    state: &State,
    load: &Load,
    claim: Claim<'_>,
    machine: &MachineName,
    occupancy: &'t Occupancy<'a>,
    stranded: &[&ServerName],
) -> Option<Vec<Victim<'t, 'a>>> {
    // Only a strictly lower priority is stopped, and an equal one moves to free capacity. So there is no cycle.
    let is_lower = |occupant: &Occupant<'_>| occupant.priority < claim.priority;
    let is_equal = |occupant: &Occupant<'_>| occupant.priority == claim.priority && claim.moves_equals;
    let others = occupancy.occupants.iter().filter(|occupant| !is_member(claim.members, occupant.members[0].0));
    let mut options: Vec<Victim<'t, 'a>> = others
        .filter(|occupant| is_lower(occupant) || is_equal(occupant))
        .map(|occupant| (occupant, !occupant.may_move || stranded.contains(&occupant.members[0].0)))
        .filter(|(occupant, stops)| !*stops || occupant.may_stop && is_lower(occupant))
        .collect();
    if options.is_empty() && occupancy.leaving.is_empty() {
        return None;
    }

    // A lost instance cannot be sent away. Only fencing ends a conflict with it.
    let conflicts = |other: &ServerName| claim.members.iter().any(|member| are_apart(state, *member, other));
    if load.unfenced_on(machine).any(conflicts) {
        return None;
    }

    // Occupants that conflict by anti-affinity must leave, whatever the capacity. If one cannot, the machine is no use.
    let (mut chosen, mut needed) = (Vec::<Victim<'t, 'a>>::new(), weight(claim.members));
    for other in load.servers_on(machine) {
        if is_member(claim.members, other) || is_member(&occupancy.leaving, other) {
            continue;
        }
        needed += u64::from(state.server(other)?.spec.weight);
        if conflicts(other) && !chosen.iter().any(|(occupant, _)| is_member(&occupant.members, other)) {
            let index = options.iter().position(|(occupant, _)| is_member(&occupant.members, other))?;
            chosen.push(options.remove(index));
        }
    }

    // A server without weight fits on an overloaded machine.
    let capacity = state.machine(machine)?.profile.capacity.filter(|_| weight(claim.members) > 0);
    let lacking = capacity.map_or(0, |capacity| needed.saturating_sub(capacity.into()));
    let (required, mut freed) = (chosen.len(), chosen.iter().map(|(occupant, _)| occupant.weight).sum::<u64>());

    // Among equals, the smallest occupant that suffices, or else the largest.
    let rest = lacking.saturating_sub(freed);
    options.sort_by_key(|(it, stops)| (*stops, it.priority, Reverse(it.weight.min(rest)), it.members.len(), it.weight));
    let mut options = options.into_iter();
    while freed < lacking {
        let next = options.next()?;
        freed += next.0.weight;
        chosen.push(next);
    }

    // A later, larger victim may have made an earlier one needless. Spare the most costly ones first.
    for index in (required..chosen.len()).rev() {
        if freed - chosen[index].0.weight >= lacking {
            freed -= chosen.remove(index).0.weight;
        }
    }
    debug_assert!(
        chosen.iter().map(|(occupant, _)| occupant.weight).sum::<u64>() >= lacking,
        "the victims do not free enough capacity on {machine}"
    );
    Some(chosen)
}
