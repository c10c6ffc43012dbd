//! Keeps the list of servers with exclusive disks, and records the agents' reports on those disks.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::report_due;
use super::users::{follow_report, open_checks};
use crate::command::{Outcome, Reply};
use crate::event::Event;
use crate::feature::{FENCE_RUNS, PROOFS, SHARED_HOSTS};
use crate::machine::apply::all_orders_changed;
use crate::name::{MachineName, ServerName};
use crate::record::stored::DocRow;
use crate::refusal::Refusal;
use crate::server::apply::truncate_text;
use crate::server::{FenceProof, HookStep, Mount, ServerStatus};
use crate::session::Owner;
use crate::state::State;
use crate::token::ClusterMillis;
use crate::unit::command::ReportMounts;
use crate::unit::mounts::{DiskIdentity, FoundMount, MachineMounts, MountStatus, ServerDisks};
use crate::unit::poll::mount_orders;

/// More serial numbers than these tell no more about a disk.
const HARDWARE_IDS_MAX: usize = 16;

impl DocRow for ServerDisks {
    const TABLE: &str = "server_disks";
    type Key = ServerName;
}

impl DocRow for MachineMounts {
    const TABLE: &str = "machine_mounts";
    type Key = MachineName;
}

impl MountStatus {
    /// Returns it as it is recorded, with its texts truncated to the limit.
    #[must_use]
    pub fn bounded(self) -> Self {
        let mount = self.mount.map(|mount| FoundMount {
            place: truncate_text(&mount.place),
            command: truncate_text(&mount.command),
            ..mount
        });
        let identity = self.identity.map(|identity| DiskIdentity {
            uuid: truncate_text(&identity.uuid),
            hardware: identity.hardware.iter().take(HARDWARE_IDS_MAX).map(|id| truncate_text(id)).collect(),
            host: truncate_text(&identity.host),
        });
        Self { mount, identity, writer: self.writer.as_deref().map(truncate_text), ..self }
    }
}

pub(crate) fn report_mounts(state: &mut State, report: &ReportMounts) -> Outcome {
    let ReportMounts { machine, session, statuses } = report;
    if state.machine(machine).and_then(|machine| machine.session) != Some(*session) {
        return Err(Refusal::NoSession { session: *session });
    }

    // The agent may have seen the mount of a server that it was just given. Such a stray would block the failover.
    let orders = mount_orders(state, machine);
    let statuses = statuses.iter().filter_map(|(device, status)| {
        let is_leased = orders.get(device)?.is_leased;
        let status = status.clone().bounded();
        Some((device.clone(), if is_leased { MountStatus { mount: None, writer: None, ..status } } else { status }))
    });
    let open = open_checks(state, machine);
    store(state, machine, MachineMounts { statuses: statuses.collect(), due: None });
    follow_report(state, machine, &open);
    Ok(Reply::Done)
}

/// Stores a machine's record, and wakes the agents whose orders change with it.
fn store(state: &mut State, machine: &MachineName, new: MachineMounts) {
    let compared = |record: &MachineMounts| -> BTreeSet<String> {
        record.statuses.iter().filter(|(_, it)| it.needs_comparison()).map(|(device, _)| device.clone()).collect()
    };
    let changed =
        &state.units.machine_mounts.get(machine).map(|old| compared(old)).unwrap_or_default() ^ &compared(&new);
    state.units.machine_mounts.set(machine, new);

    // Any identity can decide whether a boot mount is guarded.
    let is_affected = |(device, status): (&String, &MountStatus)| status.is_boot_mount || changed.contains(device);
    let others = state.units.machine_mounts.clone();
    let others = others.iter().filter(|(_, record)| record.statuses.iter().any(is_affected));
    for machine in others.map(|(other, _)| other).chain([machine]) {
        state.machines.orders_changed(machine, state.revision());
    }
}

fn edit(state: &mut State, machine: &MachineName, change: impl FnOnce(&mut MachineMounts)) {
    let before = state.units.machine_mounts.get(machine).map(|record| MachineMounts::clone(record)).unwrap_or_default();
    let mut after = before.clone();
    change(&mut after);
    if after != before {
        store(state, machine, after);
    }
}

pub(super) fn follow(state: &mut State, event: &Event) {
    if state.feature_level() < SHARED_HOSTS {
        return;
    }
    match event {
        Event::ServerDefined { server, .. } | Event::ServerRemoved { server } => {
            let is_affected = index(state, server, report_due(state));
            if is_affected {
                prune_statuses(state);
            }
        }
        // The servers are not new, so an upgrade does not make their failovers wait for reports.
        Event::FeatureLevelRaised { .. } => {
            let servers = state.servers().chain(state.per_machine_servers());
            let names: Vec<_> = servers.map(|(name, _)| name.clone()).collect();
            names.iter().for_each(|name| _ = index(state, name, ClusterMillis::default()));
            if !state.units.server_disks.is_empty() || !state.units.servers.is_empty() {
                all_orders_changed(state);
            }
        }
        _ if state.units.server_disks.is_empty() => {}

        // The machine may have booted, and mounted a disk on its way.
        Event::SessionOpened { owner: Owner::Machine(machine), .. } if !mount_orders(state, machine).is_empty() => {
            let due = report_due(state);
            edit(state, machine, |record| record.due = Some(due));
        }
        Event::MachineConfirmedDead { machine, .. } | Event::MachineRemoved { machine } => {
            edit(state, machine, |record| *record = MachineMounts::default());
        }
        Event::ServerFenced { server, proof: FenceProof::Hook(_), .. } => {
            // The hook has cut the machine off. One that has come back since reports its mounts itself.
            let machine = state.server(server).and_then(|server| server.last_machine.clone());
            if let Some(machine) = machine.filter(|it| state.machine(it).is_some_and(|it| it.session.is_none()))
                && state.feature_level() >= FENCE_RUNS
            {
                let fenced = fenced_devices(state, server);
                edit(state, &machine, |record| record.statuses.retain(|device, _| !fenced.contains(device)));
            }
        }

        // Only now has the server adopted the mount. A start that fails earlier leaves it behind.
        Event::ServerReported {
            server,
            machine,
            status: ServerStatus::Starting { .. } | ServerStatus::Running { .. },
            ..
        } => {
            let Some(disks) = state.units.server_disks.get(server).cloned() else { return };
            edit(state, machine, |record| {
                let statuses = record.statuses.iter_mut().filter(|(device, _)| disks.devices.contains(*device));
                statuses.for_each(|(_, status)| status.mount = None);
            });
        }
        _ => {}
    }
}

/// Returns the devices of a server, and of those with the same fence hook. Another hook may cut off only its own disks.
fn fenced_devices(state: &State, name: &ServerName) -> BTreeSet<String> {
    let hook = |name| state.server(name).and_then(|server| server.spec.hooks.get(&HookStep::Fence));
    let fenced = state.units.server_disks.iter().filter(|(other, _)| hook(other) == hook(name));
    fenced.flat_map(|(_, disks)| disks.devices.iter().cloned()).collect()
}

/// Updates the record of a server's disks. Returns whether it has or had any.
fn index(state: &mut State, name: &ServerName, due: ClusterMillis) -> bool {
    // The record of a per-machine server also serves its instances.
    let mut disks = Vec::new();
    if let Some(server) = state.server(name).filter(|_| state.instance(name).is_none()) {
        // Earlier releases know fewer disks, and every node must store the same.
        let was_known = |mount: &Mount| {
            !state.is_per_machine(name) && server.spec.mounts.contains(mount) && !mount.device.starts_with("//")
        };
        disks = server.spec.disks();
        disks.retain(|mount| state.feature_level() >= PROOFS || was_known(mount));
    }
    let devices: BTreeSet<_> = disks.into_iter().map(|mount| mount.device).collect();
    if devices.is_empty() {
        return state.units.server_disks.remove(name).is_some();
    }
    if state.units.server_disks.get(name).is_none_or(|old| old.devices != devices) {
        state.units.server_disks.insert(name.clone(), Arc::new(ServerDisks { devices, due }));
    }
    true
}

/// A machine that no longer checks a device must report on it afresh if the device returns.
fn prune_statuses(state: &mut State) {
    for machine in state.units.machine_mounts.clone().keys() {
        let orders = mount_orders(state, machine);
        edit(state, machine, |record| {
            record.statuses.retain(|device, _| orders.contains_key(device));
            record.due.take_if(|_| orders.is_empty());
        });
    }
    all_orders_changed(state);
}
