//! Decides whether two servers use one disk.
//!
//! The agents' identities decide. Where one is missing, equal names do, unless the servers have separate candidates.
//!
//! Invariants:
//! - No server starts while an instance of another one may have its disk, on any machine.
//! - A server that has no such instance blocks nothing, so one of a pair can always run.

use std::collections::BTreeSet;
use std::fmt;

use super::{agent_candidates, status};
use crate::command::Assign;
use crate::feature::PROOFS;
use crate::name::{MachineName, ServerName};
use crate::refusal::Refusal;
use crate::rules::SafetyRule;
use crate::server::ServerSpec;
use crate::server::held_mounts::query::{held_on, instance_machine, mounted_dependent};
use crate::state::State;
use crate::unit::disks::{are_apart, canonical, is_global};
use crate::unit::mounts::DiskIdentity;

/// A server, and the machine on which it has or would get its disks.
type User<'a> = (&'a ServerName, &'a MachineName);

/// Another server's use of a server's disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DiskConflict<'a> {
    /// The other server.
    pub other: &'a ServerName,
    /// The machine on which it may have the disk mounted.
    machine: Option<&'a MachineName>,
    device: String,
    /// The disk's name in the other spec.
    alias: String,
}

impl fmt::Display for DiskConflict<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { other, machine, device, alias } = self;
        write!(f, "{device} is also the disk of server {other}")?;
        if alias != device {
            write!(f, " (as {alias})")?;
        }
        machine.map_or(Ok(()), |machine| write!(f, ", which has it on {machine}"))
    }
}

/// Returns a device of the first spec that is certain to be a disk of the second too, on some machine.
pub(in crate::unit) fn forbidden_device(
    state: &State,
    ours: (&ServerName, &ServerSpec),
    theirs: (&ServerName, &ServerSpec),
) -> Option<String> {
    let device = ours.1.shared_device(theirs.1)?;
    let may_meet = may_share_machine(state, ours.1, theirs.1) && !are_apart(ours, theirs);
    (may_meet || is_global(&canonical(&device))).then_some(device)
}

/// Returns whether one machine could be a candidate of both specs.
pub(in crate::unit) fn may_share_machine(state: &State, spec: &ServerSpec, other: &ServerSpec) -> bool {
    let (ours, theirs) = (state.listed_machines(spec), state.listed_machines(other));
    let share_a_name = ours.is_empty() || theirs.is_empty() || ours.iter().any(|machine| theirs.contains(machine));
    share_a_name && spec.labels.iter().all(|(key, value)| other.labels.get(key).is_none_or(|theirs| theirs == value))
}

/// Returns the exclusive devices in a server's spec.
pub(in crate::unit) fn devices<'a>(state: &'a State, name: &ServerName) -> impl Iterator<Item = &'a String> + use<'a> {
    state.units.disk_index.devices.get(state.defined_as(name)).into_iter().flatten()
}

/// Returns the disks of a server on a machine, with the identity of each that has been read.
fn disks<'a>(state: &'a State, (name, machine): User<'_>) -> Vec<(&'a String, Option<&'a DiskIdentity>)> {
    let claim = state.units.disk_claims.get(name).filter(|_| instance_machine(state, name) == Some(machine));
    let devices: BTreeSet<_> = devices(state, name).chain(claim.into_iter().flat_map(|it| it.disks.keys())).collect();
    let identity = |device: &String| {
        let claimed = claim.and_then(|claim| claim.disks.get(device)).filter(|identity| !identity.uuid.is_empty());
        claimed.or_else(|| status(state, machine, device)?.identity.as_ref())
    };
    devices.into_iter().map(|device| (device, identity(device))).collect()
}

/// Returns the names under which two servers would have one disk.
fn shared_disk<'a>(state: &'a State, ours: User<'_>, theirs: User<'_>) -> Option<(&'a String, &'a String)> {
    let defined = |name| {
        let name = state.defined_as(name);
        Some((name, &state.server(name)?.spec))
    };
    let (first, second) = (defined(ours.0)?, defined(theirs.0)?);
    let (is_apart, is_local) = (are_apart(first, second), ours.1 == theirs.1);

    // Servers that are kept apart may each have their own disk, which the check before the start will show.
    let will_be_read = |device: &str| {
        let is_unread = status(state, ours.1, device).is_none_or(|it| it.checked.is_some() && it.identity.is_none());
        is_apart && state.feature_level() >= PROOFS && (is_unread || state.units.assumes_checks)
    };
    let is_same = |(device, identity): (&String, Option<&DiskIdentity>), (alias, other): (&String, Option<_>)| {
        let (name, compared) = (canonical(device), identity.zip(other));
        let result = compared.and_then(|(identity, other)| identity.is_same_disk(other));
        if first.0 == second.0 {
            // The machines of a per-machine server are often clones, so only their hardware shows a shared disk.
            return result == Some(true) && compared.is_some_and(|(a, b)| !a.hardware.is_disjoint(&b.hardware));
        }
        let has_same_name = name == canonical(alias);
        let is_suspect = || may_share_machine(state, first.1, second.1) && !will_be_read(device);
        has_same_name && (is_local || is_global(&name)) || result.unwrap_or_else(|| has_same_name && is_suspect())
    };
    let others = disks(state, theirs);
    disks(state, ours).into_iter().find_map(|disk| Some((disk.0, others.iter().find(|it| is_same(disk, **it))?.0)))
}

/// Returns another server whose instance may have a disk that this one has, or would get, on a machine.
pub(super) fn rival<'a>(state: &'a State, name: &ServerName, machine: &MachineName) -> Option<DiskConflict<'a>> {
    if !state.has_disks(name) || SafetyRule::DiskUsers.is_disabled() {
        return None;
    }

    let (index, own) = (&state.units.disk_index, disks(state, (name, machine)));
    let mut others: Vec<_> = index.namesakes(state.defined_as(name));
    for uuid in own.iter().filter_map(|(_, identity)| Some(&(*identity)?.uuid)).filter(|uuid| !uuid.is_empty()) {
        let claims = state.units.disk_claims.iter();
        others.extend(claims.filter(|(_, it)| it.disks.values().any(|it| it.uuid == *uuid)).map(|(other, _)| other));
        // No claims are recorded yet, but the search for strays may have identified the disks.
        if state.feature_level() < PROOFS {
            others.extend(index.devices.keys());
        }
    }

    others.into_iter().flat_map(|other| state.expand(other)).filter(|other| *other != name).find_map(|other| {
        let at = instance_machine(state, other)?;
        let (device, alias) = shared_disk(state, (name, machine), (other, at))?;
        Some(DiskConflict { other, machine: Some(at), device: device.clone(), alias: alias.clone() })
    })
}

/// Returns whether another server is what has a server's disk mounted on a machine.
pub(super) fn is_mounted_by_rival(state: &State, name: &ServerName, machine: &MachineName) -> bool {
    rival(state, name, machine).is_some_and(|conflict| conflict.machine == Some(machine))
}

/// Returns whether a server's instance was started with other disks than its spec has now.
pub(crate) fn has_outdated_disks(state: &State, name: &ServerName) -> bool {
    let claim = state.units.disk_claims.get(name);
    let is_claimed = |device: &String| claim.is_some_and(|claim| claim.disks.contains_key(device));
    state.feature_level() >= PROOFS && state.instance(name).is_none() && !devices(state, name).all(is_claimed)
}

impl State {
    /// Returns whether a server has an exclusive disk.
    #[must_use]
    pub fn has_disks(&self, name: &ServerName) -> bool {
        devices(self, name).next().is_some()
    }

    /// Returns how a server's spec gives it the disk of another server, if it does.
    #[must_use]
    pub fn disk_conflict(&self, name: &ServerName) -> Option<DiskConflict<'_>> {
        let (server, defined) = (self.server(name).filter(|_| self.has_disks(name))?, self.defined_as(name));
        let by_spec = self.units.disk_index.namesakes(defined).into_iter().find_map(|other| {
            let (ours, theirs) = ((defined, &self.server(defined)?.spec), (other, &self.server(other)?.spec));
            let (device, alias) = (forbidden_device(self, ours, theirs)?, forbidden_device(self, theirs, ours)?);
            Some(DiskConflict { other, machine: instance_machine(self, other), device, alias })
        });

        // A disk that passes from one spec to another is only a reason to wait.
        let is_lasting = |it: &DiskConflict<'_>| devices(self, it.other).any(|device| *device == it.alias);
        let mut machines = instance_machine(self, name).into_iter().chain(agent_candidates(self, server));
        let on = |machine| {
            let conflict = rival(self, name, machine).filter(is_lasting)?;
            // Anti-affinity already keeps the server from the other's machine, whose disk may be its own.
            let other = self.defined_as(conflict.other);
            let is_apart = are_apart((defined, &server.spec), (other, &self.server(other)?.spec));
            (!is_apart || conflict.machine != Some(machine)).then_some(conflict)
        };
        by_spec.or_else(|| machines.find_map(on))
    }

    /// Returns whether two servers would have one disk, if each started on its machine.
    #[must_use]
    pub fn would_share_disk(&self, first: User<'_>, second: User<'_>) -> bool {
        self.has_disks(second.0) && shared_disk(self, first, second).is_some() && !SafetyRule::DiskUsers.is_disabled()
    }

    /// Refuses an assignment that another one has overtaken. Mounts that are held are on their machine already.
    pub(crate) fn check_disk_users(&self, Assign { server, machine, .. }: &Assign) -> Result<(), Refusal> {
        let applies = self.feature_level() >= PROOFS && held_on(self, server).is_none();
        let conflict = applies.then(|| rival(self, server, machine)).flatten();
        conflict.map_or(Ok(()), |conflict| Err(Refusal::Outdated(format!("server/{server}: {conflict}"))))
    }

    /// Returns whether a new spec needs a new assignment. The agent's own restart would mount other disks unchecked, or
    /// deactivate a volume before the servers on it are told to stop.
    pub(crate) fn needs_reassignment(&self, name: &ServerName, spec: &ServerSpec) -> bool {
        let devices = |spec: &ServerSpec| BTreeSet::from_iter(spec.disks().into_iter().map(|mount| mount.device));
        let is_volume = |old: &ServerSpec| old.may_be_volume() && mounted_dependent(self, name).is_some();
        let old = self.server(name).filter(|server| self.feature_level() >= PROOFS && server.assignment().is_some());
        old.is_some_and(|old| {
            self.restarts_for(name, spec) && (devices(&old.spec) != devices(spec) || is_volume(&old.spec))
        })
    }

    /// Returns the exclusive devices of a server that a machine's latest report calls absent.
    #[must_use]
    pub fn absent_devices(&self, server: &ServerName, machine: &MachineName) -> Vec<&str> {
        let is_absent = |device: &&str| status(self, machine, device).is_some_and(|status| status.is_absent);
        devices(self, server).map(String::as_str).filter(is_absent).collect()
    }
}
