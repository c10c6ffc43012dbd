//! Read-only queries about config sets: which version each member should have, and what members and programs reported.
//!
//! Invariants:
//! - Only [`State::wanted_version`] decides which version a member should have.
//! - A member that a rollout has not reached keeps its version.
//! - Version numbers only grow, so a rollback is a new version with old content.
//! - While a rollout is halted, a member that rejected the version keeps receiving the order, and so keeps
//!   reporting why.
//!
//! The leader schedules the steps of a rollout, with the rules in `leaseward-sync`.

use std::collections::BTreeMap;

use crate::config::program::ProgramSync;
use crate::config::render_inputs::{RenderInputs, StaleReason};
use crate::config::rollout::{Pin, Rollout, WantedSet};
use crate::config::{SyncState, Version};
use crate::feature::{PINS_PROVE_NOTHING, SCRIPTS_KEEP_NO_SETS};
use crate::machine::Machine;
use crate::name::{MachineName, SetName};
use crate::state::{ConfigSet, State};
use crate::token::SessionId;

impl ConfigSet {
    /// Returns the version that members have when nothing is pinned and the rollout, if there is one, has not come to
    /// them.
    #[must_use]
    pub fn settled(&self) -> u64 {
        self.rollout.as_ref().map_or(self.head, |rollout| rollout.base)
    }

    /// Returns the version that programs should have, which are no members: what all members are kept at if an operator
    /// says so, else what everybody has when no rollout is under way. Neither a pin of one machine nor one that leaves
    /// disks as they are concerns them. `None` while no version is for everybody.
    #[must_use]
    pub fn for_programs(&self) -> Option<&Version> {
        let pinned = self.pins.get(&None).and_then(|pin| pin.version);
        self.versions.get(&pinned.unwrap_or_else(|| self.settled())).map(|version| &**version)
    }

    /// Returns whether machines leave their load balancers for the version that goes round.
    #[must_use]
    pub fn drains(&self) -> bool {
        self.spec.drain.applies_after(self.settled())
    }

    /// Returns the pin of a member: its own, or the one of all.
    #[must_use]
    pub fn pin_of(&self, machine: &MachineName) -> Option<&Pin> {
        self.pins.get(&Some(machine.clone())).or_else(|| self.pins.get(&None))
    }

    /// Returns [`WantedSet::attempt`] of a member.
    #[must_use]
    pub fn attempt_of(&self, machine: &MachineName) -> u64 {
        // A set that was forgotten and made anew is another one, whatever its numbers are. Between the two there is more
        // than an entry for each time that somebody asked.
        self.created.0.wrapping_add(self.resync.get(machine).copied().unwrap_or(0))
    }

    /// Returns whether some member or rollout needs this version, however old it is.
    #[must_use]
    pub fn is_needed(&self, number: u64) -> bool {
        number == self.head
            || self.pins.values().any(|pin| pin.version == Some(number))
            || self.rollout.as_ref().is_some_and(|rollout| {
                rollout.base == number || rollout.kept.values().any(|version| *version == number)
            })
    }
}

impl State {
    /// Returns what a member should have of a set; `None` if the set is not for it, or has no version for it.
    #[must_use]
    pub fn wanted_version<'a>(
        &'a self,
        set_name: &SetName,
        set: &'a ConfigSet,
        name: &MachineName,
        machine: &Machine,
    ) -> Option<WantedSet<'a>> {
        if !set.spec.is_for(&machine.profile.labels) {
            return None;
        }
        let attempt = set.attempt_of(name);
        let wanted = |live, staged| Some(WantedSet { live, staged, attempt, spec: &set.spec });
        let version = |number: u64| set.versions.get(&number).map(|version| &**version);
        if let Some(pin) = set.pin_of(name) {
            return match pin.version {
                None => wanted(None, None),
                Some(number) => wanted(Some(version(number)?), None),
            };
        }
        let Some(rollout) = &set.rollout else { return wanted(Some(version(set.head)?), None) };
        if rollout.released.contains(name) {
            return wanted(Some(version(rollout.version)?), None);
        }
        // Who refused it goes on saying why: without the order he would be as if nothing had happened.
        let is_ordered = || rollout.halted.is_none() || self.has_refused(set_name, name, rollout.version);
        let kept = rollout.kept.get(name).copied().unwrap_or(rollout.base);
        // Who has nothing yet must know that something is coming: his load balancer and his servers wait for it.
        let staged = version(rollout.version).filter(|_| kept == 0 || set.spec.rollout.staged && is_ordered());
        match (version(kept), staged) {
            (None, None) => None,
            (live, staged) => wanted(live, staged),
        }
    }

    /// Returns whether the last word of a machine is that it refuses this version of a set.
    pub(crate) fn has_refused(&self, set: &SetName, machine: &MachineName, number: u64) -> bool {
        let refused = |state: &SyncState| matches!(state, SyncState::Rejected { version, .. } if *version == number);
        self.sync(set, machine).is_some_and(|sync| refused(&sync.state))
    }

    /// Returns the version that most members have in the place of one that is live nowhere, and that each program refuses, and each member who is
    /// connected and not pinned. `None` if that is not so, or if what they have is forgotten or was taken back.
    pub(crate) fn had_instead_of(&self, name: &SetName, set: &ConfigSet, number: u64) -> Option<u64> {
        let mut had = BTreeMap::<u64, usize>::new();
        for (machine_name, machine) in self.members_of(name, set) {
            let applied = self.sync(name, machine_name).map_or(0, |sync| sync.applied);
            let counts = machine.session.is_some() && set.pin_of(machine_name).is_none();
            if applied == number || counts && !self.has_refused(name, machine_name, number) {
                return None;
            }
            if counts && applied < number && set.versions.contains_key(&applied) && !set.bad.contains_key(&applied) {
                *had.entry(applied).or_default() += 1;
            }
        }
        let refuses = |program: &ProgramSync| program.report.rejected.as_ref().is_some_and(|it| it.version == number);
        let is_in_use = self.programs_of(name).any(|(_, program)| !refuses(program));
        had.into_iter().max_by_key(|(_, members)| *members).map(|(version, _)| version).filter(|_| !is_in_use)
    }

    /// Returns whether a rollout has nothing left to do but to wait until its version has proven itself: nobody refused it,
    /// nobody halted it, and it is live on every member that is not pinned, but for those that were away when it was their turn. Those that are
    /// pinned are the fewer, and none of them had its turn; without any members it is live nowhere.
    pub(crate) fn is_live_everywhere(&self, name: &SetName, set: &ConfigSet, rollout: &Rollout) -> bool {
        let is_there = |(machine_name, machine): (&MachineName, &Machine)| {
            if !rollout.released.contains(machine_name) {
                return machine.session.is_none();
            }
            self.sync(name, machine_name).is_some_and(|sync| {
                sync.applied == rollout.version && matches!(sync.state, SyncState::Applied | SyncState::Drifted { .. })
            })
        };
        let (pinned, free): (Vec<_>, Vec<_>) =
            self.members_of(name, set).partition(|(machine, _)| set.pin_of(machine).is_some());
        let is_held_back =
            pinned.len() >= free.len() || pinned.iter().any(|(machine, _)| rollout.released.contains(*machine));
        rollout.halted.is_none()
            && !(is_held_back && self.feature_level >= PINS_PROVE_NOTHING)
            && rollout.forgiven.is_empty()
            && !rollout.released.is_empty()
            && self.failed_members(name, rollout).is_empty()
            && free.into_iter().all(is_there)
    }

    /// Returns the members of a set: machines that it is for, and that can keep one.
    pub fn members_of<'a>(
        &'a self,
        name: &'a SetName,
        set: &'a ConfigSet,
    ) -> impl Iterator<Item = (&'a MachineName, &'a Machine)> {
        let keeps_sets = move |machine_name: &MachineName, machine: &Machine| {
            self.feature_level < SCRIPTS_KEEP_NO_SETS
                || !machine.profile.may_have_control_script()
                // An agent of ours, without any privileges.
                || self.sync(name, machine_name).is_some()
        };
        self.machines()
            .filter(move |(name, machine)| set.spec.is_for(&machine.profile.labels) && keeps_sets(name, machine))
    }

    /// Returns what a machine should have, by set.
    pub fn wanted_sets<'a>(&'a self, name: &'a MachineName) -> impl Iterator<Item = (&'a SetName, WantedSet<'a>)> {
        let machine = self.machine(name);
        self.sets()
            .filter_map(move |(set_name, set)| Some((set_name, self.wanted_version(set_name, set, name, machine?)?)))
    }
}

impl State {
    /// Returns the programs that say how far they are, by ascending sessions.
    pub fn programs(&self) -> impl Iterator<Item = (SessionId, &ProgramSync)> {
        self.programs.iter().map(|(session, found)| (*session, &**found))
    }

    /// Returns the programs that follow a file of a set, by ascending sessions.
    pub fn programs_of<'a>(&'a self, set: &'a SetName) -> impl Iterator<Item = (SessionId, &'a ProgramSync)> {
        self.programs().filter(move |(_, sync)| sync.report.set == *set)
    }
}

impl State {
    /// Returns why what a member said last of a set is out of date; `None` if it is not, or if nobody can tell.
    #[must_use]
    pub fn stale(&self, set_name: &SetName, set: &ConfigSet, name: &MachineName) -> Option<StaleReason> {
        let machine = self.machine(name)?;
        let said = self.syncs.get(&(set_name.clone(), name.clone()))?.under.as_ref()?;
        let now = RenderInputs::of(set.attempt_of(name), &set.spec, &machine.profile.labels);
        if said.terms.attempt != now.attempt {
            Some(StaleReason::Resync)
        } else if said.terms != now {
            Some(StaleReason::Terms)
        } else {
            (machine.session.is_some() && said.session != machine.session).then_some(StaleReason::Session)
        }
    }
}
