//! Decides whether a server's disk is mounted without the lease, from what the candidates' agents have found.
//!
//! One device name can be a shared disk, or each machine's own. So once any machine has the device mounted without the
//! lease, every candidate identifies the disk behind the name, and the mount is a stray only if another one has it too.
//! A program that repairs the disk, or has it open for writing, counts like a mount.
//!
//! Invariants:
//! - No server starts on a machine whose disk may be the one of a stray, except to adopt a sole stray in place.
//! - A stray outlives its machine's session, because a mount does not end with a lease.
//! - An agent that is too old to report delays a start, but never prevents it.

use std::fmt;

use super::users::is_mounted_by_rival;
use super::{UnitObstacle, agent_candidates, status};
use crate::name::{MachineName, ServerName};
use crate::rules::SafetyRule;
use crate::server::Server;
use crate::server::held_mounts::query::mount_holder;
use crate::state::State;
use crate::token::ClusterMillis;
use crate::unit::mounts::{DiskIdentity, FoundMount, MountStatus};

/// How a machine uses a disk without the lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Use<'a> {
    Mount(&'a FoundMount),
    /// By this process.
    Writer(&'a str),
}

impl MountStatus {
    fn stray_use(&self) -> Option<Use<'_>> {
        let writer = self.writer.as_deref().filter(|_| !SafetyRule::DiskRepair.is_disabled());
        self.mount.as_ref().map(Use::Mount).or(writer.map(Use::Writer))
    }
}

/// A mount without the lease, of a disk that another candidate may have too.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StrayMount<'a> {
    /// The machine that has it.
    pub machine: &'a MachineName,
    device: &'a str,
    found: Use<'a>,
    identity: Option<&'a DiskIdentity>,
    is_connected: bool,
    /// Whether a candidate has yet to identify its disk, which may show that the mount is harmless.
    pub is_provisional: bool,
}

impl StrayMount<'_> {
    /// Returns whether it is no mount, but a program such as `fsck`.
    #[must_use]
    pub fn is_repair(&self) -> bool {
        matches!(self.found, Use::Writer(_))
    }

    /// Returns whether it is the mount of another server, whose spec names the disk in another way than that of `name`.
    #[must_use]
    pub fn belongs_to_another(&self, state: &State, name: &ServerName) -> bool {
        is_mounted_by_rival(state, name, self.machine)
    }
}

impl fmt::Display for StrayMount<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { machine, device, .. } = self;
        match self.found {
            Use::Mount(FoundMount { place, command, .. }) => {
                write!(f, "{device} is mounted without the lease on {machine}, {place}: run `{command}` there")?;
            }
            Use::Writer(process) => {
                write!(f, "{device} is being checked or written by {process} on {machine}: let it finish there")?;
            }
        }
        if !self.is_connected {
            write!(f, " and start its agent, or run `leaseward machine confirm-dead {machine}` if it is off")?;
        }
        Ok(())
    }
}

fn conflict(first: Option<&DiskIdentity>, second: Option<&DiskIdentity>) -> Option<bool> {
    first?.conflicts_with(second?)
}

fn is_connected(state: &State, machine: &MachineName) -> bool {
    state.machine(machine).is_some_and(|machine| machine.session.is_some())
}

/// Returns the servers that have exclusive disks.
pub fn disk_servers(state: &State) -> impl Iterator<Item = &ServerName> {
    state.units.server_disks.keys()
}

/// Returns the strays of a server's disks. The machine that has the server has none.
#[must_use]
pub fn stray_mounts<'a>(state: &'a State, name: &ServerName) -> Vec<StrayMount<'a>> {
    let Some((disks, server)) = state.units.server_disks.get(name).zip(state.server(name)) else { return Vec::new() };
    let is_host = |machine: &MachineName| server.assignment().is_some_and(|at| at.machine == *machine);
    let mut strays = Vec::new();
    for device in &disks.devices {
        for (machine, reported) in reports(state, server, device).filter(|(machine, _)| !is_host(machine)) {
            let (Some(found), identity) = (reported.stray_use(), reported.identity.as_ref()) else { continue };
            let sharing = sharing(state, server, device, machine);
            if sharing != Sharing::Own {
                let (is_connected, is_provisional) = (is_connected(state, machine), sharing == Sharing::Awaited);
                strays.push(StrayMount { machine, device, found, identity, is_connected, is_provisional });
            }
        }
    }
    strays
}

fn reports<'a>(
    state: &'a State,
    server: &'a Server,
    device: &'a str,
) -> impl Iterator<Item = (&'a MachineName, &'a MountStatus)> {
    let statuses = state.units.machine_mounts.iter().filter_map(move |(at, it)| Some((at, it.statuses.get(device)?)));
    statuses.filter(move |(machine, _)| must_check_disks(state, server, machine))
}

/// Whether another candidate has the disk that one machine has.
#[derive(PartialEq, Eq)]
enum Sharing {
    Own,
    Shared,
    /// A candidate has yet to identify its disk.
    Awaited,
}

/// A disk that cannot be compared counts as shared, unless others show that each machine has its own.
fn sharing(state: &State, server: &Server, device: &str, machine: &MachineName) -> Sharing {
    let identity = status(state, machine, device).and_then(|reported| reported.identity.as_ref());
    let others = || reports(state, server, device).filter(|(other, _)| *other != machine);
    let any_result = |result| others().any(|(_, other)| conflict(identity, other.identity.as_ref()) == result);
    if any_result(Some(true)) {
        Sharing::Shared
    } else if !any_result(None) || any_result(Some(false)) {
        Sharing::Own
    } else if others().any(|(at, other)| other.identity.is_none() && is_connected(state, at)) {
        Sharing::Awaited
    } else {
        Sharing::Shared
    }
}

/// Returns whether a machine may go on mounting a server's device at boot, because nothing shows it to be shared.
pub(in crate::unit) fn may_mount_at_boot(
    state: &State,
    name: &ServerName,
    device: &str,
    machine: &MachineName,
) -> bool {
    // Below feature level 29 no disk is compared, and those of a per-machine server never are.
    let is_compared = state.units.server_disks.contains_key(name) && !state.is_per_machine(name);
    let Some(server) = state.server(name).filter(|_| is_compared) else { return true };
    status(state, machine, device).is_some_and(|reported| reported.is_boot_mount)
        && sharing(state, server, device, machine) == Sharing::Own
}

/// Returns whether a machine must check a server's disks: it is a candidate, or it had the server last.
pub(in crate::unit) fn must_check_disks(state: &State, server: &Server, machine: &MachineName) -> bool {
    state.selects(&server.spec, machine) || server.last_machine.as_ref() == Some(machine)
}

/// Returns why a server's disks keep it from starting on a machine.
pub(super) fn mount_obstacle<'a>(state: &'a State, name: &ServerName, to: &MachineName) -> Option<UnitObstacle<'a>> {
    if SafetyRule::MountStrays.is_disabled() {
        return None;
    }
    for stray in stray_mounts(state, name) {
        let reported = status(state, to, stray.device);
        let blocks = match reported {
            // What the server's last instance could not release is no obstacle to the next one.
            _ if stray.machine == to => {
                !matches!(stray.found, Use::Mount(mount) if mount.is_adoptable) && mount_holder(state, name) != Some(to)
            }
            Some(reported) => conflict(stray.identity, reported.identity.as_ref()) != Some(false),
            None => true,
        };
        if blocks {
            return Some(match stray.is_provisional {
                true => UnitObstacle::Comparing(stray.device),
                false => UnitObstacle::StrayMount(stray),
            });
        }
    }

    // A repair also keeps the server from a disk that only this machine has.
    let devices = &state.units.server_disks.get(state.defined_as(name))?.devices;
    let repair = devices.iter().find_map(|device| {
        let found = status(state, to, device)?.stray_use().filter(|found| matches!(found, Use::Writer(_)))?;
        let (machine, _) = state.units.machine_mounts.get_key_value(to)?;
        Some(StrayMount { machine, device, found, identity: None, is_connected: true, is_provisional: false })
    });
    if let Some(repair) = repair {
        return Some(UnitObstacle::StrayMount(repair));
    }

    // Otherwise a mount would draw the server to its machine, before the others have shown that it is harmless.
    let is_unidentified = |device: &&String| {
        status(state, to, device).is_some_and(|reported| reported.identity.is_none()) && is_compared(state, device)
    };
    let comparing = devices.iter().find(is_unidentified).map(|device| UnitObstacle::Comparing(device));
    comparing.or_else(|| awaited_report(state, name).map(|(device, machine, _)| UnitObstacle::Pending(device, machine)))
}

/// Returns whether any machine has a device mounted without the lease, or would mount it at boot.
pub(in crate::unit) fn is_compared(state: &State, device: &str) -> bool {
    state
        .units
        .machine_mounts
        .values()
        .any(|record| record.statuses.get(device).is_some_and(MountStatus::needs_comparison))
}

/// Returns a device and a candidate whose first report on it is not due yet, with the time at which it is.
pub(super) fn awaited_report<'a>(
    state: &'a State,
    name: &ServerName,
) -> Option<(&'a str, &'a MachineName, ClusterMillis)> {
    let (disks, server) = state.units.server_disks.get(state.defined_as(name)).zip(state.server(name))?;
    let is_live = |machine: &&MachineName| state.machine(machine).is_some_and(|machine| machine.suspected.is_none());
    agent_candidates(state, server).filter(is_live).find_map(|machine| {
        let session_due = state.units.machine_mounts.get(machine).and_then(|record| record.due);
        let device =
            disks.devices.iter().find(|device| session_due.is_some() || status(state, machine, device).is_none())?;
        let due = disks.due.max(session_due.unwrap_or_default());
        (due > state.elapsed()).then_some((device.as_str(), machine, due))
    })
}
