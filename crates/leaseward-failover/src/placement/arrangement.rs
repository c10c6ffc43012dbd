//! Searches for a place for all servers that are down, together. One that takes its first choice may leave none for the
//! next, and capacity may appear only after several running servers have moved.
//!
//! A *unit* is a server or a group. The search puts a unit on a machine, takes out what is in its way, and places that
//! in turn. A unit that is down costs nothing to take out. The search tries no move of a running unit first, then one,
//! and so on. So it finds an arrangement if there is one within its limits, and moves as little as it can.
//!
//! Invariants:
//! - Between searches, every unit that has a machine fits there. A failed search changes nothing.
//! - No running unit is left without a machine, and none moves for a unit of lower priority.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use leaseward_state::{MachineName, ServerName, State};

use super::displacement::{are_movable, has_sets, is_leaving, weight};
use super::fitness::are_apart;
use super::priority::Priorities;
use super::{Load, Member, has_healthy_links, members, preferred, rank_among, should_run};
use crate::limits::{MOVES_MAX, ROUND_STEPS_MAX, SEARCH_STEPS_MAX};

/// A server or group that needs a machine.
pub(crate) struct DownUnit<'a> {
    /// Never empty.
    pub(crate) members: Vec<Member<'a>>,
    /// The machines that would suit it if they were empty, best first.
    pub(crate) machines: Vec<MachineName>,
    /// Whether running units of its own priority may move for it.
    pub(crate) moves_equals: bool,
}

/// A running server or group that must move.
pub(crate) struct Move<'a> {
    pub(crate) members: Vec<Member<'a>>,
    pub(crate) from: &'a MachineName,
    pub(crate) to: &'a MachineName,
    /// The unit that needs the capacity.
    pub(crate) claimant: usize,
}

struct Unit<'a> {
    members: Vec<Member<'a>>,
    weight: u64,
    priority: i32,
    has_anti_affinity: bool,
    moves_equals: bool,
    /// The machine on which it runs.
    origin: Option<usize>,
    at: Option<usize>,
    /// Where it may go. Computed on first need for a running unit.
    machines: Option<Rc<[usize]>>,
    /// Whether it may not be taken out of its machine.
    is_fixed: bool,
    claimant: Option<usize>,
}

struct Slot<'a> {
    name: &'a MachineName,
    capacity: u64,
    used: u64,
    units: BTreeSet<usize>,
    /// The servers that still use the machine, but will not.
    leaving: Vec<&'a ServerName>,
}

/// What one search may still spend.
#[derive(Clone, Copy)]
struct Allowance {
    moves: usize,
    /// The highest priority that may move.
    priority: i32,
}

const NO_MOVES: Allowance = Allowance { moves: 0, priority: i32::MIN };

/// The connected machines and their units. The units that are down come first, in the caller's order.
pub(crate) struct Arrangement<'a> {
    state: &'a State,
    slots: Vec<Slot<'a>>,
    slot_of: BTreeMap<&'a MachineName, usize>,
    units: Vec<Unit<'a>>,
    /// The steps that remain for the round, and for the current search.
    round_steps: usize,
    steps: usize,
}

impl<'a> Arrangement<'a> {
    /// The `waiting` servers are down too, but count and move with the running members of their groups.
    pub(crate) fn new(
        state: &'a State,
        load: &Load,
        priorities: &Priorities<'a>,
        down: Vec<DownUnit<'a>>,
        waiting: &BTreeSet<&ServerName>,
    ) -> Self {
        let connected = state.machines().filter(|(_, machine)| machine.session.is_some());
        let slots: Vec<_> = connected
            .map(|(name, machine)| {
                let capacity = machine.profile.capacity.map_or(u64::from(u32::MAX), u64::from);
                Slot { name, capacity, used: 0, units: BTreeSet::new(), leaving: Vec::new() }
            })
            .collect();
        let slot_of = slots.iter().enumerate().map(|(index, slot)| (slot.name, index)).collect();
        let mut this = Self { state, slots, slot_of, units: Vec::new(), round_steps: ROUND_STEPS_MAX, steps: 0 };

        let down_names: BTreeSet<_> = down.iter().flat_map(|unit| &unit.members).map(|(name, _)| *name).collect();
        for DownUnit { members, machines, moves_equals } in down {
            let machines = machines.iter().filter_map(|machine| this.slot_of.get(machine).copied()).collect();
            this.units.push(Unit { machines: Some(machines), moves_equals, ..Unit::new(members, priorities) });
        }
        for slot in 0..this.slots.len() {
            this.add_occupants(load, priorities, slot, &down_names, waiting);
        }
        this
    }

    fn add_occupants(
        &mut self,
        load: &Load,
        priorities: &Priorities<'a>,
        slot: usize,
        down: &BTreeSet<&ServerName>,
        waiting: &BTreeSet<&ServerName>,
    ) {
        let (state, machine) = (self.state, self.slots[slot].name);
        let others = load.servers_on(machine).filter(|name| !down.contains(name));
        let (leaving, staying): (Vec<_>, Vec<_>) =
            others.filter_map(|name| state.named_server(name)).partition(|member| is_leaving(state, *member, machine));
        self.slots[slot].leaving = leaving.into_iter().map(|(name, _)| name).collect();

        // A group moves only as a whole. Whatever else counts on the machine stays.
        let mut staying: BTreeMap<_, _> = staying.into_iter().collect();
        let mut units = Vec::new();
        while let Some((name, server)) = staying.pop_first() {
            let group = members(state, name, server);
            let is_here = |(other, it): &Member<'_>| {
                (*other == name || staying.contains_key(other) || waiting.contains(other))
                    && should_run(it)
                    && it.assignment().is_none_or(|at| at.machine == *machine)
            };
            if are_movable(state, &group) && group.iter().all(is_here) {
                group.iter().for_each(|(other, _)| _ = staying.remove(other));
                units.push(Unit { origin: Some(slot), ..Unit::new(group, priorities) });
            } else {
                units.push(Unit { is_fixed: true, ..Unit::new(vec![(name, server)], priorities) });
            }
        }

        // A lost instance takes no capacity, but anti-affinity must still see it.
        let lost = load.unfenced_on(machine).filter_map(|name| state.named_server(name));
        units.extend(lost.map(|member| Unit { weight: 0, is_fixed: true, ..Unit::new(vec![member], priorities) }));

        // The search takes units out in this order.
        units.sort_by_key(|unit| (unit.priority, unit.members.len(), unit.weight));
        for unit in units {
            self.units.push(unit);
            self.put(self.units.len() - 1, slot);
        }
    }

    /// Gives a unit that is down a machine. With `may_move`, running units make room if nothing else helps.
    pub(crate) fn place(&mut self, unit: usize, may_move: bool) {
        let free: u64 = self.slots.iter().map(|slot| slot.capacity.saturating_sub(slot.used)).sum();
        if self.units[unit].weight > free {
            return;
        }

        // The less important units move first, and then as few as possible.
        let movable = self.units.iter().filter(|other| may_move && other.origin.is_some());
        let Unit { priority: own, moves_equals, .. } = self.units[unit];
        let priorities =
            movable.map(|other| other.priority).filter(|other| *other < own || *other == own && moves_equals);
        let priorities: BTreeSet<_> = priorities.collect();
        let allowances =
            priorities.into_iter().flat_map(|priority| (1..=MOVES_MAX).map(move |moves| Allowance { moves, priority }));
        self.search(|this| {
            [NO_MOVES].into_iter().chain(allowances).any(|allowance| this.place_all(&[unit], allowance))
        });

        for moved in self.units.iter_mut().filter(|other| other.origin.is_some() && other.at != other.origin) {
            moved.claimant.get_or_insert(unit);
        }
    }

    /// Ties a unit that is down to a machine, if the other placed units still have one without a further move.
    pub(crate) fn settle(&mut self, unit: usize, machine: &MachineName) -> bool {
        let Some(slot) = self.slot_of.get(machine).copied() else { return false };
        let before = self.units[unit].at;
        before.inspect(|before| self.take(unit, *before));
        let is_settled = self.search(|this| this.put_clearing(unit, slot, &[], NO_MOVES, 0));
        match (is_settled, before) {
            (true, _) => self.units[unit].is_fixed = true,
            (false, Some(before)) => self.put(unit, before),
            (false, None) => {}
        }
        is_settled
    }

    /// Returns the machine that a unit has been given.
    pub(crate) fn machine_of(&self, unit: usize) -> Option<&'a MachineName> {
        Some(self.slots[self.units[unit].at?].name)
    }

    pub(crate) fn members_of(&self, unit: usize) -> &[Member<'a>] {
        &self.units[unit].members
    }

    /// Returns the servers that leave a unit's machine, or must do so.
    pub(crate) fn leaving_for(&self, unit: usize) -> Vec<&'a ServerName> {
        let Some(slot) = self.units[unit].at else { return Vec::new() };
        let moved = self.units.iter().filter(|other| other.origin == Some(slot) && other.at != other.origin);
        let moved = moved.flat_map(|other| &other.members).map(|(name, _)| *name);
        self.slots[slot].leaving.iter().copied().chain(moved).collect()
    }

    /// Returns the moves that the arrangement needs.
    pub(crate) fn moves(&self) -> Vec<Move<'a>> {
        let moves = self.units.iter().filter_map(|unit| {
            let (claimant, from, to) = (unit.claimant?, self.slots[unit.origin?].name, self.slots[unit.at?].name);
            Some(Move { members: unit.members.clone(), from, to, claimant })
        });
        moves.collect()
    }

    fn search(&mut self, find: impl FnOnce(&mut Self) -> bool) -> bool {
        let granted = self.round_steps.min(SEARCH_STEPS_MAX);
        self.steps = granted;
        let is_found = find(self);
        self.round_steps -= granted - self.steps;
        is_found
    }

    /// Places these units, and those that they push out.
    fn place_all(&mut self, queue: &[usize], allowance: Allowance) -> bool {
        let Some((&unit, rest)) = queue.split_last() else { return true };
        let machines = self.machines_for(unit);
        self.steps = self.steps.saturating_sub(machines.len());

        // A machine with room comes before any that needs a change.
        let (open, full): (Vec<_>, Vec<_>) =
            machines.iter().partition(|slot| self.has_room(unit, **slot) && self.rival(unit, **slot).is_none());
        open.into_iter().chain(full).any(|slot| self.put_clearing(unit, slot, rest, allowance, 0))
    }

    /// Puts a unit on a machine, and then places the queue. For capacity, it takes out only units from `first` on, so
    /// that it tries each set of them once.
    fn put_clearing(&mut self, unit: usize, slot: usize, queue: &[usize], allowance: Allowance, first: usize) -> bool {
        let rival = self.rival(unit, slot);
        if rival.is_none() && self.has_room(unit, slot) {
            // It stays for the rest of this search, which therefore ends.
            self.put(unit, slot);
            let was_fixed = std::mem::replace(&mut self.units[unit].is_fixed, true);
            let is_solved = queue.is_empty() || self.steps > 0 && self.place_all(queue, allowance);
            self.units[unit].is_fixed = was_fixed;
            if !is_solved {
                self.take(unit, slot);
            }
            return is_solved;
        }

        let heavy = self.slots[slot].units.range(first..).copied().filter(|other| self.units[*other].weight > 0);
        let obstacles: Vec<_> = rival.map_or_else(|| heavy.collect(), |rival| vec![rival]);
        obstacles.into_iter().any(|other| {
            let Some(allowance) = self.charge(other, allowance) else { return false };
            self.take(other, slot);
            let first = if rival.is_some() { first } else { other + 1 };
            let is_solved = self.put_clearing(unit, slot, &[queue, &[other]].concat(), allowance, first);
            if !is_solved {
                self.put(other, slot);
            }
            is_solved
        })
    }

    /// Returns what remains of an allowance after a unit is taken out; `None` if it must stay.
    fn charge(&mut self, unit: usize, allowance: Allowance) -> Option<Allowance> {
        self.steps = self.steps.checked_sub(1)?;
        let Unit { is_fixed, origin, at, priority, .. } = self.units[unit];
        match at == origin {
            _ if is_fixed => None,
            true if priority > allowance.priority => None,
            true => Some(Allowance { moves: allowance.moves.checked_sub(1)?, ..allowance }),
            false => Some(allowance),
        }
    }

    fn machines_for(&mut self, unit: usize) -> Rc<[usize]> {
        if let Some(machines) = &self.units[unit].machines {
            return Rc::clone(machines);
        }

        // The move is optional for a running unit, so no last resort will do.
        let (state, Unit { members, origin, .. }) = (self.state, &self.units[unit]);
        let subject = *members.iter().find(|(_, server)| server.is_staying()).unwrap_or(&members[0]);
        let choice = rank_among(state, &Load::default(), subject, &|_| true).choice;
        let is_good = |to: &&MachineName| {
            !choice.unfit.contains_key(*to) && has_sets(state, members, to) && has_healthy_links(state, members, to)
        };
        let slots = choice.fit.iter().filter(is_good).filter_map(|to| self.slot_of.get(to).copied());
        let mut slots: Vec<_> = slots.filter(|slot| Some(*slot) != *origin).collect();
        if preferred(state, members).is_none() {
            slots.sort_by_key(|slot| self.slots[*slot].used);
        }
        self.steps = self.steps.saturating_sub(self.slots.len());
        Rc::clone(self.units[unit].machines.insert(slots.into()))
    }

    /// A unit without weight fits on an overloaded machine.
    fn has_room(&self, unit: usize, slot: usize) -> bool {
        self.units[unit].weight <= self.slots[slot].capacity.saturating_sub(self.slots[slot].used)
    }

    /// Returns a unit on a machine that anti-affinity keeps apart from this one.
    fn rival(&self, unit: usize, slot: usize) -> Option<usize> {
        let unit = &self.units[unit];
        let conflicts = |other: &Unit<'_>| {
            (unit.has_anti_affinity || other.has_anti_affinity)
                && unit.members.iter().any(|it| other.members.iter().any(|(name, _)| are_apart(self.state, *it, name)))
        };
        self.slots[slot].units.iter().copied().find(|other| conflicts(&self.units[*other]))
    }

    fn put(&mut self, unit: usize, slot: usize) {
        self.units[unit].at = Some(slot);
        self.slots[slot].units.insert(unit);
        self.slots[slot].used += self.units[unit].weight;
    }

    fn take(&mut self, unit: usize, slot: usize) {
        debug_assert_eq!(self.units[unit].at, Some(slot), "a unit leaves the machine that it is on");
        self.units[unit].at = None;
        self.slots[slot].units.remove(&unit);
        self.slots[slot].used -= self.units[unit].weight;
    }
}

impl<'a> Unit<'a> {
    fn new(members: Vec<Member<'a>>, priorities: &Priorities<'a>) -> Self {
        Self {
            weight: weight(&members),
            priority: priorities.effective(members[0]),
            has_anti_affinity: members.iter().any(|(_, server)| !server.spec.apart_from.is_empty()),
            moves_equals: false,
            members,
            origin: None,
            at: None,
            machines: None,
            is_fixed: false,
            claimant: None,
        }
    }
}
