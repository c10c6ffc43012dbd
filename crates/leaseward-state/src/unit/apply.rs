//! Wakes the agents that must guard units, and records their reports.

pub(crate) mod mounts;
pub(crate) mod users;

use std::sync::Arc;

use super::command::ReportUnits;
use super::query::{guarded_units, unit_of};
use super::{MachineUnits, ServerUnit, UnitStatus, Units};
use crate::command::{Outcome, Reply};
use crate::event::Event;
use crate::machine::apply::{all_orders_changed, expected_addresses_changed};
use crate::name::{MachineName, ServerName};
use crate::record::stored::{DocRow, stored};
use crate::refusal::Refusal;
use crate::server::apply::held_mounts::keep_volumes;
use crate::server::apply::truncate_text;
use crate::session::Owner;
use crate::state::State;
use crate::state::capability::{Capability, Hooks};
use crate::token::ClusterMillis;

/// The time for an agent to fetch its units, reload systemd and report.
const REPORT_TIMEOUT_MS: u64 = 15_000;

/// A report names at most this many of the units that depend on one unit.
const STRAY_DEPENDENTS_MAX: usize = 8;

stored!(Units: servers, machines, server_disks, machine_mounts, disk_claims, disk_checks; disk_index, assumes_checks);

impl Capability for Units {
    const HOOKS: Hooks = Hooks {
        loaded: users::index_all,
        applied: |state, events| {
            keep_volumes(state, events);
            events.iter().for_each(|event| follow(state, event));
        },
        session_ended: |state, session, _| {
            if let Owner::Machine(machine) = &session.owner {
                state.units.machines.remove(machine);
            }
        },
        restored: |state, _, _| {
            state.units.machines.remove_where(|_, _| true);
            state.units.machine_mounts.remove_where(|_, _| true);
            state.units.disk_checks.remove_where(|_, _| true);
        },
        ..Hooks::NONE
    };
}

impl DocRow for ServerUnit {
    const TABLE: &str = "server_units";
    type Key = ServerName;
}

impl DocRow for MachineUnits {
    const TABLE: &str = "machine_units";
    type Key = MachineName;
}

impl UnitStatus {
    /// Returns it as it is recorded, with its text truncated to the limit.
    #[must_use]
    pub fn bounded(self) -> Self {
        let stray_dependents =
            self.stray_dependents.iter().take(STRAY_DEPENDENTS_MAX).map(|dependent| truncate_text(dependent)).collect();
        Self {
            fault: self.fault.as_deref().map(truncate_text),
            hazard: self.hazard.as_deref().map(truncate_text),
            stray_dependents,
            ..self
        }
    }

    /// Returns it without the fields that a cluster below feature level 29 cannot record.
    #[must_use]
    pub fn without_details(self) -> Self {
        Self { stray_dependents: Vec::new(), hazard: None, timeouts: None, ..self }
    }
}

pub(crate) fn report_units(state: &mut State, report: &ReportUnits) -> Outcome {
    let ReportUnits { machine, session, statuses } = report;
    if state.machine(machine).and_then(|machine| machine.session) != Some(*session) {
        return Err(Refusal::NoSession { session: *session });
    }
    let guarded = guarded_units(state, machine);
    let statuses = statuses
        .iter()
        .filter(|(unit, _)| guarded.contains_key(unit.as_str()))
        .map(|(unit, status)| (unit.clone(), status.clone().bounded()));
    state.units.machines.set(machine, MachineUnits { statuses: statuses.collect() });
    // The agent then reads what was recorded.
    state.machines.orders_changed(machine, state.revision());
    Ok(Reply::Done)
}

fn report_due(state: &State) -> ClusterMillis {
    ClusterMillis(state.elapsed().0.saturating_add(REPORT_TIMEOUT_MS))
}

fn follow(state: &mut State, event: &Event) {
    users::follow(state, event);
    mounts::follow(state, event);
    if matches!(event, Event::MachineLabelled { .. } | Event::PolicyChanged { .. } | Event::FeatureLevelRaised { .. })
        && state.servers().any(|(_, server)| !server.spec.addresses.is_empty())
    {
        expected_addresses_changed(state);
    }
    match event {
        Event::ServerDefined { server, .. } | Event::ServerRemoved { server } => follow_spec(state, server),
        _ if state.units.servers.is_empty() && state.units.server_disks.is_empty() => {}
        Event::MachineLabelled { machine, .. } => state.machines.orders_changed(machine, state.revision()),
        Event::PolicyChanged { .. } => all_orders_changed(state),
        _ => {}
    }
}

/// An instance has the unit of its per-machine server, and needs no record of its own.
fn follow_spec(state: &mut State, name: &ServerName) {
    let new = unit_of(state, name).filter(|_| state.instance(name).is_none()).map(str::to_owned);
    let old = state.units.servers.get(name).map(|record| record.unit.clone());
    match new {
        None if old.is_none() => return,
        None => drop(state.units.servers.remove(name)),
        Some(unit) if old.as_ref() != Some(&unit) => {
            let due = report_due(state);
            state.units.servers.insert(name.clone(), Arc::new(ServerUnit { unit, due }));
        }
        Some(_) => {}
    }

    // A machine that no longer guards a unit must report on it afresh if the unit returns.
    for (machine, report) in state.units.machines.clone().iter() {
        let (guarded, mut statuses) = (guarded_units(state, machine), report.statuses.clone());
        statuses.retain(|unit, _| guarded.contains_key(unit.as_str()));
        if statuses != report.statuses {
            state.units.machines.set(machine, MachineUnits { statuses });
        }
    }
    all_orders_changed(state);
}
