//! The poll with which an agent reads the units that it must guard, the disks that it must check and the links that it
//! must test, after its orders have changed.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::UnitStatuses;
use super::mounts::{MountStatuses, is_exclusive_disk};
use super::query::mounts::{is_compared, may_mount_at_boot, must_check_disks};
use super::query::status;
use super::query::timeouts::inherited_timeouts;
use super::query::{guarded_units, unit_servers};
use crate::audit::Principal;
use crate::feature::PROOFS;
use crate::name::{MachineName, ServerName};
use crate::network::ExpectedAddress;
use crate::poll::{Poll, Respond};
use crate::server::Mount;
use crate::server::held_mounts::query::instance_machine;
use crate::server::spec::InheritedTimeouts;
use crate::state::State;
use crate::token::Revision;

/// The units and disks of one machine. A node below feature level 29 sends only the first two fields.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct UnitOrders {
    /// The units that it must guard.
    pub units: BTreeSet<String>,
    /// Its recorded report. The agent reports whenever its findings differ, which also corrects a delayed report.
    pub recorded: UnitStatuses,
    /// The server of each of those units.
    pub servers: BTreeMap<String, UnitServer>,
    /// The unit of each other server. A former candidate keeps the guard that it has for one.
    pub others: BTreeMap<ServerName, String>,
    /// Asks an agent of release 0.1.2 for complete statuses.
    pub takes_details: bool,
    /// The devices that it must check.
    pub devices: BTreeMap<String, MountOrder>,
    /// Its recorded report on them, unless that is from an earlier session.
    pub recorded_mounts: MountStatuses,
    /// The floating addresses that it may get.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub addresses: Vec<ExpectedAddress>,
}

/// What an agent needs to know of a unit's server before it runs it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnitServer {
    /// The name under which the operator has defined it.
    pub name: ServerName,
    /// Its mounts, which systemd must not mount without the lease.
    pub mounts: Vec<Mount>,
    /// The devices among them that are this machine's own, so that `/etc/fstab` may go on mounting them at boot.
    pub own_devices: BTreeSet<String>,
    /// The timeouts that it leaves to the unit.
    pub inherited: InheritedTimeouts,
}

/// What to find out about a device.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MountOrder {
    /// The mount points of the servers that use it.
    pub points: BTreeSet<String>,
    /// Whether this machine may have it mounted.
    pub is_leased: bool,
    /// Whether the disk must be identified: some machine uses it without the lease, or this one is to have it.
    pub needs_identity: bool,
    /// The latest check, which the report must repeat. `None` while the cluster cannot record the fields of level 31.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub check: Option<Revision>,
    /// Whether a start waits for the result, so that every process must be searched for a writer.
    #[serde(default, skip_serializing_if = "crate::doc::is_default")]
    pub is_awaited: bool,
}

/// Reads a machine's units and disks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnitsPoll(pub MachineName);

impl Poll for UnitsPoll {
    fn permits(&self, _: &State, principal: &Principal) -> bool {
        matches!(principal, Principal::Member(boot_devices) if *boot_devices == self.0)
    }

    fn is_unprivileged(&self) -> bool {
        false
    }

    /// The agent recognizes a lagging voter by the revision in the response.
    fn is_linearizable(&self) -> bool {
        false
    }
}

impl Respond for UnitsPoll {
    type Response = (Revision, UnitOrders);

    fn respond(&self, state: &State) -> Self::Response {
        let (machine, mut orders) = (&self.0, UnitOrders::default());
        orders.recorded = state.units.machines.get(machine).map(|record| record.statuses.clone()).unwrap_or_default();
        for (unit, name) in guarded_units(state, machine) {
            let mounts = state.server(name).map(|server| without_options(&server.spec.mounts)).unwrap_or_default();
            let boot_devices = mounts
                .iter()
                .map(|mount| mount.device.clone())
                .filter(|device| may_mount_at_boot(state, name, device, machine));
            let (own_devices, inherited) = (boot_devices.collect(), inherited_timeouts(state, name));
            let server = UnitServer { name: name.clone(), mounts, own_devices, inherited };
            orders.units.insert(unit.to_owned());
            orders.servers.insert(unit.to_owned(), server);
        }
        let others = unit_servers(state).filter(|(_, unit)| !orders.units.contains(*unit));
        orders.others = others.map(|(name, unit)| (name.clone(), unit.to_owned())).collect();
        orders.takes_details = !orders.units.is_empty();

        orders.devices = mount_orders(state, machine);
        let current = state.units.machine_mounts.get(machine).filter(|record| record.due.is_none());
        orders.recorded_mounts = current.map(|record| record.statuses.clone()).unwrap_or_default();
        orders.addresses = state.expected_addresses(machine);
        (state.revision(), orders)
    }
}

/// Returns the exclusive disks among some mounts. Any local user may send the poll, and options can hold a password.
fn without_options(mounts: &[Mount]) -> Vec<Mount> {
    let disks = mounts.iter().filter(|mount| is_exclusive_disk(mount));
    disks.map(|mount| Mount { options: Vec::new(), ..mount.clone() }).collect()
}

/// Returns the devices that a machine must check.
pub(super) fn mount_orders(state: &State, machine: &MachineName) -> BTreeMap<String, MountOrder> {
    let mut orders = BTreeMap::<String, MountOrder>::new();
    for (name, disks) in state.units.server_disks.iter() {
        let Some(server) = state.server(name).filter(|server| must_check_disks(state, server, machine)) else {
            continue;
        };
        // No instance of a per-machine server ever needs another machine's disk, so it has no strays.
        let is_host = state.is_per_machine(name) || server.assignment().is_some_and(|at| at.machine == *machine);
        let user = state.instance_on(name, machine).unwrap_or(name);
        let check = state.units.disk_checks.get(user);
        let claim = state.units.disk_claims.get(user).filter(|_| instance_machine(state, user) == Some(machine));
        let points: Vec<_> = server.spec.mounts.iter().cloned().chain(server.spec.disks()).map(|it| it.at).collect();
        for device in &disks.devices {
            // A mount from before the assignment is watched until the server has adopted it.
            let recorded = status(state, machine, device);
            let was_mounted = recorded.is_some_and(|status| status.mount.is_some());
            let order = orders.entry(device.clone()).or_default();
            order.points.extend(points.iter().cloned());
            order.is_leased |= is_host && !was_mounted;
            order.needs_identity |= is_compared(state, device)
                || check.is_some_and(|check| check.targets.contains(machine))
                || claim.and_then(|claim| claim.disks.get(device)).is_some_and(|identity| identity.uuid.is_empty());

            // The last answer stays in the order, so that the end of a check needs no further report.
            let latest = recorded.and_then(|status| status.checked).max(check.map(|check| check.revision));
            order.check = order.check.max((state.feature_level() >= PROOFS).then(|| latest.unwrap_or_default()));
            order.is_awaited |= check.is_some();
        }
    }
    orders
}
