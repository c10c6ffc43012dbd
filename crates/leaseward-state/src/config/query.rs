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

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::{MemberSync, SyncState};
use crate::config::extension::SetExtension;
use crate::config::program::ProgramSync;
use crate::config::render_inputs::{RenderInputs, StaleReason};
use crate::config::rollout::{Rollout, WantedSet, Watch};
use crate::config::set::ConfigSet;
use crate::machine::Machine;
use crate::name::{MachineName, SetName};
use crate::state::State;
use crate::token::SessionId;

impl State {
    /// Returns the config sets by ascending names.
    pub fn sets(&self) -> impl Iterator<Item = (&SetName, &ConfigSet)> {
        self.config.sets.all.iter()
    }

    /// Returns a config set.
    #[must_use]
    pub fn set(&self, name: &SetName) -> Option<&ConfigSet> {
        self.config.sets.all.get(name)
    }

    /// Returns the added settings of a set, unless all have their defaults.
    #[must_use]
    pub fn set_extension(&self, name: &SetName) -> Option<&SetExtension> {
        self.config.extensions.get(name).map(Arc::as_ref)
    }

    /// Returns the bytes of all kept versions of all config sets together, each version counted whole.
    #[must_use]
    pub fn config_bytes(&self) -> u64 {
        self.config.bytes
    }

    /// Returns each member's sync status for each set, by ascending names.
    pub fn syncs(&self) -> impl Iterator<Item = (&(SetName, MachineName), &MemberSync)> {
        self.config.syncs.iter().map(|(name, found)| (name, &*found.sync))
    }

    /// Returns a member's sync status for a set, if it has reported one.
    #[must_use]
    pub fn sync(&self, set: &SetName, machine: &MachineName) -> Option<&MemberSync> {
        self.config.syncs.get(&(set.clone(), machine.clone())).map(|found| &*found.sync)
    }

    /// Returns the members that refused the version of a rollout, without those that were passed over.
    #[must_use]
    pub fn failed_members(&self, name: &SetName, rollout: &Rollout) -> BTreeSet<MachineName> {
        let is_rejected = |machine: &MachineName| self.has_rejected(name, machine, rollout.version);
        let machines = self.machines().map(|(machine, _)| machine);
        machines.filter(|machine| !rollout.forgiven.contains(*machine) && is_rejected(machine)).cloned().collect()
    }

    /// Returns whether a server or a job would wait for a set on a machine: no version is installed, and no operator has
    /// disabled the member. As in the agent, files do not count if the machine is no longer a member of their set.
    #[must_use]
    pub fn lacks_set(&self, set: &SetName, machine: &MachineName) -> bool {
        let set_and_machine = self.set(set).zip(self.machine(machine));
        let has_none =
            |sync: &MemberSync| sync.applied == 0 && sync.state != SyncState::Disabled || sync.state.is_gone();
        set_and_machine.is_some_and(|(set, machine)| !set.spec.is_for(&machine.profile.labels))
            || self.sync(set, machine).is_none_or(has_none)
    }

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

        // A member that rejected the version needs the order to keep reporting why.
        let is_ordered = || rollout.halted.is_none() || self.has_rejected(set_name, name, rollout.version);
        let retained = rollout.kept.get(name).copied().unwrap_or(rollout.base);
        // A member without a version must know that one is pending: its load balancer and servers wait for it.
        let staged = version(rollout.version).filter(|_| retained == 0 || set.spec.rollout.staged && is_ordered());
        match (version(retained), staged) {
            (None, None) => None,
            (live, staged) => wanted(live, staged),
        }
    }

    /// Returns how long a member watches its servers after a switch, for each set in which that is not the default.
    pub(crate) fn watches(&self, machine: &MachineName) -> BTreeMap<SetName, Watch> {
        let watch = |(name, wanted): (&SetName, WantedSet<'_>)| {
            let (set, live) = (self.set(name)?, wanted.live?.number);
            if set.is_way_back(live) {
                return Some((name.clone(), Watch::Never));
            }
            let rollout = set.rollout.as_ref().filter(|it| it.version == live && it.released.contains(machine))?;
            // A version that was kept from an unfinished rollout is not known to work, so the base is the fallback.
            let fallback = set.versions.get(&rollout.base).map(|base| (base.number, base.manifest));
            set.pin_of(machine).is_none().then(|| (name.clone(), Watch::UntilRolloutEnds { fallback }))
        };
        self.wanted_sets(machine).filter_map(watch).collect()
    }

    /// Returns whether a machine's latest report rejects this version of a set.
    pub(crate) fn has_rejected(&self, set: &SetName, machine: &MachineName, number: u64) -> bool {
        let is_rejected =
            |state: &SyncState| matches!(state, SyncState::Rejected { version, .. } if *version == number);
        self.sync(set, machine).is_some_and(|sync| is_rejected(&sync.state))
    }

    /// Returns the version that most members have instead of `number`, if `number` is live nowhere, and every
    /// program and every connected, unpinned member rejects it. `None` otherwise, or if their version was deleted or
    /// rolled back.
    pub(crate) fn fallback_version(&self, name: &SetName, set: &ConfigSet, number: u64) -> Option<u64> {
        let mut members_by_version = BTreeMap::<u64, usize>::new();
        for (machine_name, machine) in self.members_of(name, set) {
            let applied = self.sync(name, machine_name).map_or(0, |sync| sync.applied);
            let is_counted = machine.session.is_some() && set.pin_of(machine_name).is_none();
            if applied == number || is_counted && !self.has_rejected(name, machine_name, number) {
                return None;
            }
            if is_counted && applied < number && set.versions.contains_key(&applied) && !set.bad.contains_key(&applied)
            {
                *members_by_version.entry(applied).or_default() += 1;
            }
        }

        let refuses =
            |program: &ProgramSync| program.report.rejected.as_ref().is_some_and(|rejected| rejected.version == number);
        let is_in_use = self.programs_of(name).any(|(_, program)| !refuses(program));
        members_by_version
            .into_iter()
            .max_by_key(|(_, members)| *members)
            .map(|(version, _)| version)
            .filter(|_| !is_in_use)
    }

    /// Returns whether a rollout only awaits the end of its observation period: it is neither rejected nor halted, and
    /// is live on every unpinned member except those disconnected at their step. Pinned members must be a minority that
    /// the rollout has not reached. False without members.
    pub(crate) fn is_live_everywhere(&self, name: &SetName, set: &ConfigSet, rollout: &Rollout) -> bool {
        let is_live_on = |(machine_name, machine): (&MachineName, &Machine)| {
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
            && !is_held_back
            && rollout.forgiven.is_empty()
            && !rollout.released.is_empty()
            && self.failed_members(name, rollout).is_empty()
            && free.into_iter().all(is_live_on)
    }

    /// Returns the members of a set: machines that it is for, and that can keep one.
    pub fn members_of<'a>(
        &'a self,
        name: &'a SetName,
        set: &'a ConfigSet,
    ) -> impl Iterator<Item = (&'a MachineName, &'a Machine)> {
        let keeps_sets = move |machine_name: &MachineName, machine: &Machine| {
            !machine.profile.may_have_control_script()
                // A Leaseward agent without privileges.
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

    /// Returns the programs that report their sync status, by ascending sessions.
    pub fn programs(&self) -> impl Iterator<Item = (SessionId, &ProgramSync)> {
        self.config.programs.iter().map(|(session, found)| (*session, &**found))
    }

    /// Returns the programs that follow a file of a set, by ascending sessions.
    pub fn programs_of<'a>(&'a self, set: &'a SetName) -> impl Iterator<Item = (SessionId, &'a ProgramSync)> {
        self.programs().filter(move |(_, sync)| sync.report.set == *set)
    }

    /// Returns why a member's latest report on a set is stale; `None` if it is current or that is unknown.
    #[must_use]
    pub fn stale(&self, set_name: &SetName, set: &ConfigSet, name: &MachineName) -> Option<StaleReason> {
        let machine = self.machine(name)?;
        let reported = self.config.syncs.get(&(set_name.clone(), name.clone()))?.context.as_ref()?;
        let now = RenderInputs::of(set.attempt_of(name), &set.spec, &machine.profile.labels);
        if reported.terms.attempt != now.attempt {
            Some(StaleReason::Resync)
        } else if reported.terms != now {
            Some(StaleReason::Terms)
        } else {
            (machine.session.is_some() && reported.session != machine.session).then_some(StaleReason::Session)
        }
    }
}
