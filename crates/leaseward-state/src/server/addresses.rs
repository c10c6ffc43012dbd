//! The addresses of a running server: which changes need no restart, and what its agent has yet to confirm.
//!
//! Invariants:
//! - No other server gets a removed address until the agent has confirmed its release, or the instance is proven dead.
//! - The link of an added address does not move the server until the agent has confirmed that it holds the address.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::{Cause, FloatingAddress, HookStep, Placement, ServerSpec};
use crate::feature::ADDRESS_CHANGES;
use crate::name::{MachineName, ServerName};
use crate::state::State;

/// What a machine's agent must know about addresses, beyond its orders.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AddressOrders {
    /// The servers whose addresses change without a restart. The agent confirms each version of their specs.
    pub revised: BTreeSet<ServerName>,
    /// The servers that return after a failed move. The network may still lead here, even if `address_add` fails.
    pub rolled_back: BTreeSet<ServerName>,
}

impl State {
    /// Returns whether a new spec restarts a server if it runs.
    #[must_use]
    pub fn restarts_for(&self, name: &ServerName, new: &ServerSpec) -> bool {
        self.server(name).is_some_and(|old| !old.spec.runs_alike(new)) && !self.changes_addresses_in_place(name, new)
    }

    /// Returns whether a server's agent applies the addresses of a new spec without a restart.
    #[must_use]
    pub fn changes_addresses_in_place(&self, name: &ServerName, new: &ServerSpec) -> bool {
        let Some(old) = self.server(name).filter(|old| old.spec.changes_only_addresses(new)) else { return false };
        // The feature level says nothing of members, and the agent of an earlier release restarts the server.
        let machine = old.assignment().and_then(|at| self.machine(&at.machine));
        let is_able = machine.is_some_and(|machine| !machine.profile.version.starts_with("0.1."));
        is_able && self.feature_level() >= ADDRESS_CHANGES && self.held_spec(name).is_none()
    }

    /// Returns another server that may still hold an address of this spec, although its own spec no longer has it.
    #[must_use]
    pub fn releasing_server(&self, name: &ServerName, spec: &ServerSpec) -> Option<(&ServerName, &FloatingAddress)> {
        let is_wanted = |old: &FloatingAddress| spec.addresses.iter().any(|new| old.collides_with(new));
        self.servers.marks.keys().filter(|other| *other != name).find_map(|other| {
            let kept = &self.server(other)?.spec.addresses;
            let is_removed = |old: &FloatingAddress| !kept.iter().any(|it| old.collides_with(it));
            Some((other, self.unconfirmed_addresses(other)?.iter().find(|old| is_removed(old) && is_wanted(old))?))
        })
    }

    /// Returns a spec without the addresses that its running server has yet to get on this machine.
    pub(crate) fn without_unclaimed(&self, machine: &MachineName, spec: &ServerSpec) -> ServerSpec {
        let is_here = |name: &&ServerName| {
            self.server(name).and_then(|server| server.assignment()).is_some_and(|at| at.machine == *machine)
        };
        let mut spec = spec.clone();
        for unconfirmed in self.servers.marks.keys().filter(is_here).filter_map(|it| self.unconfirmed_addresses(it)) {
            spec.addresses.retain(|address| !unconfirmed.contains(address));
        }
        spec
    }

    pub(crate) fn address_orders(&self, machine: &MachineName) -> AddressOrders {
        let mut orders = AddressOrders::default();
        for (name, server) in self.servers() {
            let Some(at) = server.assignment().filter(|at| at.machine == *machine) else { continue };
            if self.unconfirmed_addresses(name).is_some() {
                orders.revised.insert(name.clone());
            }
            if at.cause == Cause::RolledBack && server.spec.hooks.contains_key(&HookStep::AddressAdd) {
                orders.rolled_back.insert(name.clone());
            }
        }
        orders
    }

    /// Returns the addresses in which a live instance may differ from its spec; `None` if it never changed any in place.
    pub(super) fn unconfirmed_addresses(&self, name: &ServerName) -> Option<&[FloatingAddress]> {
        let unconfirmed = self.servers.marks.get(name)?.unconfirmed_addresses.as_deref()?;
        match &self.server(name)?.placement {
            Placement::Assigned(_) => Some(unconfirmed),
            Placement::Expired(expired) => expired.fence.is_none().then_some(unconfirmed),
            Placement::Unplaced { .. } | Placement::Failed { .. } => None,
        }
    }
}
