//! A model of the agent's reports on units and disks. The unit itself runs under the modelled shim, like a command.

use std::sync::Arc;
use std::time::Duration;

use leaseward::MachineName;
use leaseward::client::Client;
use leaseward_raft::net::wire::MachineView;
use leaseward_state::unit::{
    DiskIdentity, FoundMount, MountOrder, MountStatus, MountStatuses, ReportMounts, ReportUnits, UnitOrders,
    UnitStatus, UnitStatuses, UnitsPoll,
};
use leaseward_state::{Revision, SessionId};
use tokio::sync::watch;

use super::placement::read_orders;
use super::{name, pause};
use crate::checker::Checker;
use crate::host::Host;

/// The server that is a unit.
pub(crate) const UNIT_SERVER: &str = "s2";

/// The server that has a shared disk.
pub(crate) const DISK_SERVER: &str = "s1";

const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Reports on the machine's units and disks for one session, whenever its findings differ from the recorded ones.
pub(crate) async fn check_units(
    host: Arc<Host>,
    checker: Checker,
    client: Client,
    session: SessionId,
    views: watch::Receiver<MachineView>,
) {
    let machine: MachineName = name(host.name());
    let (mut needed, mut fetched, mut orders) = (Revision(0), Revision(0), UnitOrders::default());
    loop {
        pause(50, 100).await;
        needed = needed.max(views.borrow().revision);
        if fetched < needed {
            (fetched, orders) = read_orders(&client, UnitsPoll(machine.clone()), needed).await;
        }
        let mut status = UnitStatus::default();
        status.is_stray = checker.has_stray(host.id());
        let statuses: UnitStatuses = orders.units.iter().map(|unit| (unit.clone(), status.clone())).collect();
        if statuses != orders.recorded {
            let report = ReportUnits { machine: machine.clone(), session, statuses };
            if let Ok(committed) = client.write_within(report.into(), REQUEST_TIMEOUT).await {
                needed = committed.revision;
            }
        } else if status.is_stray && !statuses.is_empty() {
            checker.record_stray(fetched);
        }

        let (is_mounted, is_repaired) =
            (checker.has_stray_mount(host.id()), checker.site(|site| site.repairing == Some(host.id())));
        let scan = |device: &str, order| found(device, order, &machine, is_mounted, is_repaired);
        let statuses: MountStatuses = orders.devices.iter().map(|(name, it)| (name.clone(), scan(name, it))).collect();
        if statuses != orders.recorded_mounts {
            let report = ReportMounts { machine: machine.clone(), session, statuses };
            if let Ok(committed) = client.write_within(report.into(), REQUEST_TIMEOUT).await {
                needed = committed.revision;
            }
        } else if statuses.values().any(|status| status.mount.is_some()) {
            checker.record_stray_mount(fetched);
        }
    }
}

/// Every machine has every disk. Devices whose paths end alike are one disk.
fn found(device: &str, order: &MountOrder, machine: &MachineName, is_mounted: bool, is_repaired: bool) -> MountStatus {
    let mut status = MountStatus::default();
    let mount = || FoundMount { place: "at /mnt".into(), command: "umount /mnt".into(), is_adoptable: false };
    status.mount = (is_mounted && !order.is_leased).then(mount);
    status.writer = is_repaired.then(|| "process 7 (e2fsck)".into());
    status.checked = order.check;
    let uuid = device.rsplit('/').next().unwrap_or_default();
    let identity = || DiskIdentity { uuid: uuid.into(), host: machine.to_string(), ..DiskIdentity::default() };
    status.identity = (order.needs_identity || status.needs_comparison()).then(identity);
    status
}
