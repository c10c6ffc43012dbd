//! Read-only queries about units, for the planner and for explanations.

pub(crate) mod checks;
pub(crate) mod mounts;
pub(crate) mod timeouts;
pub(crate) mod users;

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use self::checks::overdue_device;
use self::mounts::{StrayMount, awaited_report, mount_obstacle};
use self::users::{DiskConflict, rival};
use super::UnitStatus;
use super::mounts::MountStatus;
use crate::name::{MachineName, ServerName};
use crate::rules::SafetyRule;
use crate::server::held_mounts::query::held_on;
use crate::server::{Placement, Server};
use crate::state::State;

/// The least grace period of a unit. After the deadline a process has to be scheduled to kill it, and if that one is
/// dead, systemd has to run two commands.
pub const UNIT_GRACE_MS: u64 = 500;

/// Returns a machine's latest report on a device.
pub(super) fn status<'a>(state: &'a State, machine: &MachineName, device: &str) -> Option<&'a MountStatus> {
    state.units.machine_mounts.get(machine)?.statuses.get(device)
}

/// Why a machine cannot take a server now, because of its unit or its disks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum UnitObstacle<'a> {
    /// This candidate's first report on a unit or a device is not due yet. It could have a stray.
    Pending(&'a str, &'a MachineName),
    /// The machine has not reported on the unit in its session.
    Silent(&'a str),
    /// The machine cannot run the unit.
    Fault(&'a str),
    /// The unit runs without the lease on these machines.
    Strays(&'a str, Vec<&'a MachineName>),
    /// A machine has this device mounted without the lease, and the candidates are finding out whether they share it.
    Comparing(&'a str),
    /// The server's disk is mounted or being repaired without the lease.
    StrayMount(StrayMount<'a>),
    /// Another server has its disk.
    Conflict(DiskConflict<'a>),
    /// The machine has not answered the check of this device.
    Unchecked(&'a str),
}

impl UnitObstacle<'_> {
    /// Returns whether it ends by itself, soon.
    #[must_use]
    pub fn is_pending(&self) -> bool {
        matches!(self, Self::Pending(..) | Self::Comparing(_))
    }
}

impl fmt::Display for UnitObstacle<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Pending(unit, machine) => write!(f, "waiting for {machine} to check {unit}"),
            Self::Silent(unit) => {
                write!(f, "its agent has not checked {unit}: it has just started, or is too old for units")
            }
            Self::Fault(reason) => f.write_str(reason),
            Self::Comparing(device) => write!(f, "waiting for the candidates to identify {device}"),
            Self::StrayMount(stray) => stray.fmt(f),
            Self::Conflict(conflict) => conflict.fmt(f),
            Self::Unchecked(device) => write!(f, "its agent has not checked {device} in time: the disk may be hung"),
            Self::Strays(unit, machines) => {
                let machines: Vec<_> = machines.iter().map(|machine| machine.as_str()).collect();
                let machines = machines.join(", ");
                write!(f, "{unit} runs without the lease on {machines}: run `systemctl stop {unit}` there")
            }
        }
    }
}

/// Returns the systemd unit that a server is, if it is one.
#[must_use]
pub fn unit_of<'a>(state: &'a State, server: &ServerName) -> Option<&'a str> {
    state.server(server)?.spec.unit.as_deref()
}

/// Returns the servers that an operator has defined as units, with those units.
pub fn unit_servers(state: &State) -> impl Iterator<Item = (&ServerName, &str)> {
    state.units.servers.iter().map(|(name, it)| (name, it.unit.as_str()))
}

/// Returns the units that a machine must guard, with their servers: those of which it is a candidate, or may still run
/// an instance.
pub(super) fn guarded_units<'a>(state: &'a State, machine: &MachineName) -> BTreeMap<&'a str, &'a ServerName> {
    let may_host = |server: &Server| match &server.placement {
        Placement::Assigned(at) => at.machine == *machine,
        Placement::Expired(at) => at.machine == *machine,
        Placement::Unplaced { .. } | Placement::Failed { .. } => false,
    };
    let is_guarded = |name: &ServerName| {
        state.server(name).is_some_and(|server| state.selects(&server.spec, machine))
            || state.expand(name).into_iter().filter_map(|name| state.server(name)).any(may_host)
    };
    unit_servers(state).filter(|(name, _)| is_guarded(name)).map(|(name, unit)| (unit, name)).collect()
}

/// Returns the connected candidates of a server that have an agent.
pub(super) fn agent_candidates<'a>(state: &'a State, server: &'a Server) -> impl Iterator<Item = &'a MachineName> {
    let listed = state.listed_machines(&server.spec);
    let all_machines = listed.is_empty().then(|| state.machines().map(|(name, _)| name)).into_iter().flatten();
    let has_agent = |name: &&MachineName| {
        state
            .machine(name)
            .is_some_and(|machine| machine.session.is_some() && !machine.profile.may_have_control_script())
    };
    listed.iter().chain(all_machines).filter(has_agent).filter(|name| state.selects(&server.spec, name))
}

/// Returns what each connected candidate with an agent has reported on a server's unit, if it has.
#[must_use]
pub fn unit_reports<'a>(state: &'a State, name: &ServerName) -> Vec<(&'a MachineName, Option<&'a UnitStatus>)> {
    let Some((unit, server)) = unit_of(state, name).zip(state.server(name)) else { return Vec::new() };
    agent_candidates(state, server)
        .map(|machine| (machine, state.units.machines.get(machine).and_then(|record| record.statuses.get(unit))))
        .collect()
}

/// Returns why a server's unit or disks keep it from starting on a machine. Its own machine has no obstacle.
#[must_use]
pub fn unit_obstacle<'a>(state: &'a State, name: &ServerName, machine: &MachineName) -> Option<UnitObstacle<'a>> {
    let server = state.server(name)?;
    if server.assignment().is_some_and(|at| at.machine == *machine) {
        return None;
    }
    // Mounts that are held are on the machine already.
    if let Some(conflict) = rival(state, name, machine).filter(|_| held_on(state, name) != Some(machine)) {
        return Some(UnitObstacle::Conflict(conflict));
    }
    if let Some(device) = overdue_device(state, name, machine) {
        return Some(UnitObstacle::Unchecked(device));
    }
    let obstacle = unit_of(state, name).and_then(|unit| obstacle_of_unit(state, (name, server), unit, machine));
    // An obstacle that needs an operator comes first.
    mount_obstacle(state, name, machine).into_iter().chain(obstacle).min_by_key(UnitObstacle::is_pending)
}

fn obstacle_of_unit<'a>(
    state: &'a State,
    (name, server): (&ServerName, &Server),
    unit: &'a str,
    machine: &MachineName,
) -> Option<UnitObstacle<'a>> {
    let local_status = state.units.machines.get(machine).and_then(|record| record.statuses.get(unit));
    if let Some(reason) = local_status.and_then(|status| status.fault.as_deref()) {
        return Some(UnitObstacle::Fault(reason));
    }

    let reports = unit_reports(state, name);
    let is_due = state.units.servers.get(state.defined_as(name)).is_none_or(|record| record.due <= state.elapsed());
    if let Some((silent, _)) = reports.iter().find(|(_, status)| status.is_none()).filter(|_| !is_due) {
        return Some(UnitObstacle::Pending(unit, silent));
    }
    if local_status.is_none() {
        return Some(UnitObstacle::Silent(unit));
    }

    // A sole stray is adopted where it runs, unless it would have to move onto the server's mounts.
    let strays = reports.into_iter().filter(|(_, status)| status.is_some_and(|status| status.is_stray));
    let strays: Vec<_> = strays.map(|(machine, _)| machine).collect();
    let is_adopted = strays == [machine] && server.spec.mounts.is_empty();
    let blocks = !strays.is_empty() && !is_adopted && !SafetyRule::UnitStrays.is_disabled();
    blocks.then_some(UnitObstacle::Strays(unit, strays))
}

/// Returns the cluster time until the next awaited report on a unit or a disk is due.
#[must_use]
pub fn unit_wait(state: &State) -> Option<Duration> {
    let disk_deadlines = state.units.server_disks.keys().filter_map(|name| Some(awaited_report(state, name)?.2));
    let checks = state.units.disk_checks.iter().filter(|(name, _)| !state.awaited_disk_reports(name).is_empty());
    let disk_deadlines = disk_deadlines.chain(checks.map(|(_, check)| check.due()));
    let due = state.units.servers.values().map(|record| record.due).chain(disk_deadlines);
    let left = due.map(|due| due.0.saturating_sub(state.elapsed().0));
    left.filter(|left| *left > 0).min().map(Duration::from_millis)
}
