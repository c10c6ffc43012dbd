//! Read-only queries about units, for the planner and for explanations.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use super::UnitStatus;
use crate::name::{MachineName, ServerName};
use crate::rules::SafetyRule;
use crate::server::{FenceEarned, Placement, Server};
use crate::state::State;

/// The least grace period of a unit. After the deadline a process has to be scheduled to kill it, and if that one is
/// dead, systemd has to run two commands.
pub const UNIT_GRACE_MS: u64 = 500;

/// Why a machine cannot take a server now, because of its unit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum UnitObstacle<'a> {
    /// The unit is new, and this candidate's first report is not due yet. It could have a stray.
    Pending(&'a str, &'a MachineName),
    /// The machine has not reported on the unit in its session.
    Silent(&'a str),
    /// The machine cannot run the unit.
    Fault(&'a str),
    /// The unit runs without the lease on these machines.
    Strays(&'a str, Vec<&'a MachineName>),
}

impl UnitObstacle<'_> {
    /// Returns whether it ends by itself, soon.
    #[must_use]
    pub fn is_pending(&self) -> bool {
        matches!(self, Self::Pending(..))
    }
}

impl fmt::Display for UnitObstacle<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Pending(unit, machine) => write!(f, "waiting for {machine} to check {unit}"),
            Self::Silent(unit) => {
                write!(f, "its agent has not checked {unit}: it has just started, or is too old for units")
            }
            Self::Fault(why) => f.write_str(why),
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
    state.server_extension(server)?.unit.as_deref()
}

/// Returns the servers that an operator has defined as units, with those units.
pub fn unit_servers(state: &State) -> impl Iterator<Item = (&ServerName, &str)> {
    state.units.servers.iter().map(|(name, it)| (name, it.unit.as_str()))
}

/// Returns the units that a machine must guard: those of which it is a candidate, or may still run an instance.
pub(super) fn guarded_units(state: &State, machine: &MachineName) -> BTreeSet<String> {
    let may_host = |server: &Server| match &server.placement {
        Placement::Assigned(at) => at.machine == *machine,
        Placement::Expired(at) => at.machine == *machine,
        Placement::Unplaced { .. } | Placement::Failed { .. } => false,
    };
    let is_guarded = |name: &ServerName| {
        state.server(name).is_some_and(|server| state.selects(&server.spec, machine))
            || state.expand(name).into_iter().filter_map(|name| state.server(name)).any(may_host)
    };
    unit_servers(state).filter(|(name, _)| is_guarded(name)).map(|(_, unit)| unit.to_owned()).collect()
}

/// Returns what each connected candidate with an agent has reported on a server's unit, if it has.
#[must_use]
pub fn unit_reports<'a>(state: &'a State, name: &ServerName) -> Vec<(&'a MachineName, Option<&'a UnitStatus>)> {
    let Some((unit, server)) = unit_of(state, name).zip(state.server(name)) else { return Vec::new() };
    let listed = state.listed_machines(&server.spec);
    let all = listed.is_empty().then(|| state.machines().map(|(name, _)| name)).into_iter().flatten();
    let has_agent = |name: &&MachineName| {
        state.machine(name).is_some_and(|it| it.session.is_some() && !it.profile.may_have_control_script())
    };
    let candidates = listed.iter().chain(all).filter(has_agent).filter(|name| state.selects(&server.spec, name));
    candidates
        .map(|machine| (machine, state.units.machines.get(machine).and_then(|it| it.statuses.get(unit))))
        .collect()
}

/// Returns why a server's unit keeps it from starting on a machine. Its own machine has no obstacle.
#[must_use]
pub fn unit_obstacle<'a>(state: &'a State, name: &ServerName, machine: &MachineName) -> Option<UnitObstacle<'a>> {
    let (unit, server) = unit_of(state, name).zip(state.server(name))?;
    if server.assignment().is_some_and(|at| at.machine == *machine) {
        return None;
    }
    let own = state.units.machines.get(machine).and_then(|it| it.statuses.get(unit));
    if let Some(why) = own.and_then(|status| status.fault.as_deref()) {
        return Some(UnitObstacle::Fault(why));
    }

    let reports = unit_reports(state, name);
    let is_due = state.units.servers.get(state.defined_as(name)).is_none_or(|it| it.due <= state.elapsed());
    if let Some((silent, _)) = reports.iter().find(|(_, status)| status.is_none()).filter(|_| !is_due) {
        return Some(UnitObstacle::Pending(unit, silent));
    }
    if own.is_none() {
        return Some(UnitObstacle::Silent(unit));
    }

    // A sole stray is adopted where it runs, unless it would have to move onto the server's mounts.
    let strays = reports.into_iter().filter(|(_, status)| status.is_some_and(|it| it.is_stray));
    let strays: Vec<_> = strays.map(|(machine, _)| machine).collect();
    let is_adopted = strays == [machine] && server.spec.mounts.is_empty();
    let blocks = !strays.is_empty() && !is_adopted && !SafetyRule::UnitStrays.is_disabled();
    blocks.then_some(UnitObstacle::Strays(unit, strays))
}

/// Returns the cluster time until the next unit's first reports are due.
#[must_use]
pub fn unit_wait(state: &State) -> Option<Duration> {
    let left = state.units.servers.values().map(|it| it.due.0.saturating_sub(state.elapsed().0));
    left.filter(|left| *left > 0).min().map(Duration::from_millis)
}

/// As [`crate::server::ServerSpec::effective_grace_ms`], but a unit's default is longer than a namespace's.
#[must_use]
pub fn server_grace_ms(state: &State, name: &ServerName, earned: FenceEarned) -> Option<u64> {
    let spec = &state.server(name)?.spec;
    let least = if unit_of(state, name).is_some() && spec.grace_ms.is_none() { UNIT_GRACE_MS } else { 0 };
    spec.effective_grace_ms(earned).map(|grace| grace.max(least))
}
