//! Companions: the servers that run where a service is active. Each has `with = "service/NAME"`, or is in the group of
//! one that does. This file holds `deactivate` back until they have stopped; `server/apply/companions.rs` stops them.
//!
//! Invariants:
//! - A companion is an ordinary server, so its own lease keeps it from running twice, whatever the service does.
//! - A hold ends when the companions are gone or stuck, or at the leader's timeout, and does not begin again.
//! - The end of a hold changes the service's revision, so a late timeout of the hold cannot kill the host.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::DeactivationHold;
use crate::name::{MachineName, ServerName, ServiceName};
use crate::record::stored::DocRow;
use crate::rules::SafetyRule;
use crate::server::Assignment;
use crate::state::State;

impl DocRow for DeactivationHold {
    const TABLE: &str = "service_holds";
    type Key = ServiceName;
}

impl State {
    /// Returns the machine on which a service is active and is to stay. Its companions may run only there.
    #[must_use]
    pub fn active_machine(&self, name: &ServiceName) -> Option<&MachineName> {
        let is_early = SafetyRule::CompanionStart.is_disabled();
        let activation = self
            .activation(name)
            .filter(|activation| (activation.active_since.is_some() || is_early) && activation.ending.is_none())?;
        (self.server(&activation.server)?.is_staying() || self.stop_awaits_replica(name, &activation.server))
            .then_some(&activation.machine)
    }

    /// Returns a companion that must stop first, if the service is due to be deactivated.
    #[must_use]
    pub fn deactivation_blocker(&self, name: &ServiceName) -> Option<&ServerName> {
        self.activation(name)?.ending.as_ref().filter(|_| !SafetyRule::CompanionStop.is_disabled())?;
        self.services.holds.get(name)?.companion.as_ref()
    }
}

/// Brings the holds in line with the companions, and wakes each agent that may now deactivate.
pub(super) fn update_holds(state: &mut State) {
    let names: BTreeSet<_> = state.accompanied_services().chain(state.services.holds.keys()).cloned().collect();
    for name in names {
        let (activation, revision) = (state.activation(&name), state.revision());
        let old = state.services.holds.get(&name).and_then(|hold| hold.companion.as_ref());
        let may_hold = activation.filter(|activation| activation.ending.is_none() || old.is_some());
        let new = may_hold.and_then(|activation| live_companion(state, &name, &activation.machine));
        if old == new {
            continue;
        }
        let released = activation
            .filter(|activation| activation.ending.is_some() && new.is_none())
            .map(|activation| activation.machine.clone());
        let hold = DeactivationHold { companion: new.cloned() };
        state.services.holds.set(&name, hold);
        if let Some(machine) = released
            && let Some(service) = state.services.all.get_mut(&name)
        {
            Arc::make_mut(service).modified = revision;
            state.machines.orders_changed(&machine, revision);
        }
    }
}

fn live_companion<'a>(state: &'a State, name: &ServiceName, machine: &MachineName) -> Option<&'a ServerName> {
    let is_live = |assignment: &Assignment| {
        // A failed `pre_stop` does not halt the stop.
        assignment.machine == *machine && !assignment.status.is_stuck()
    };
    state.companions(name).into_iter().find(|(_, it)| it.assignment().is_some_and(is_live)).map(|(name, _)| name)
}
