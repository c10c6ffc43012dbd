//! Guards the systemd units of the servers that this machine could run, looks for mounts and repairs of their disks,
//! and reports on both. The same poll names the floating addresses whose links the machine tests.
//!
//! Invariants:
//! - A guard is removed only on a current response that lacks its server. An unreachable cluster removes none.
//! - A search for mounts begins after its orders were read, so its report answers the check in them.
//! - Findings are reported only while they differ from those that the cluster has recorded.

use std::time::Duration;

use leaseward_machine::{MountScanner, Supervisor, UnitGuards};
use leaseward_os::spawn_blocking;
use leaseward_raft::net::wire::MachineView;
use leaseward_state::Command;
use leaseward_state::unit::{
    MountStatuses, ReportMounts, ReportUnits, UnitOrders, UnitStatus, UnitStatuses, UnitsPoll,
};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};
use tracing::{debug, info, warn};

use super::order_polls::OrderPolls;
use crate::client::keepalive::SessionStatus;
use crate::machine::reporter::Reporter;

/// The pause between two checks. Each runs `systemctl` once for each unit.
const CHECK_EVERY: Duration = Duration::from_secs(5);

/// The pause while the server waits for an operator to stop a stray, before a report or a removal is repeated, and
/// between two searches for mounts.
const RECHECK_EVERY: Duration = Duration::from_secs(1);

/// Runs until cancelled.
pub(super) async fn follow(
    reporter: Reporter,
    supervisor: Supervisor,
    views: watch::Receiver<MachineView>,
    status: watch::Receiver<SessionStatus>,
) {
    let mut polls = OrderPolls::new(&reporter.client, views, status);
    let (publish, orders) = watch::channel(None);
    let fetch = async {
        while let Some(new) = polls.next(UnitsPoll(reporter.machine.clone())).await {
            supervisor.inherit_timeouts(&new);
            supervisor.addresses().set_expected(&new.addresses);
            publish.send_if_modified(|old| old.replace(new) != *old);
        }
    };

    // The checks run separately, so that a stuck systemd hides no mount, and a hung disk hides no unit.
    tokio::join!(
        fetch,
        check_units(&reporter, supervisor.unit_guards(), orders.clone()),
        check_mounts(&reporter, orders)
    );
}

/// Waits for new orders or until `due`, and returns the orders; `None` once there will be no more.
async fn next_round(orders: &mut watch::Receiver<Option<UnitOrders>>, due: Option<Instant>) -> Option<UnitOrders> {
    tokio::select! {
        Ok(()) = orders.changed() => {}
        () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {}
        else => return None,
    }
    orders.borrow_and_update().clone()
}

async fn report(reporter: &Reporter, command: Command) {
    // A start may wait for the report, and must not wait for a new connection too.
    if let Err(error) = reporter.client.sharing().write_negotiated(command).await {
        debug!(%error, "failed to report the units or mounts; retrying");
    }
}

async fn check_units(reporter: &Reporter, guards: UnitGuards, mut orders: watch::Receiver<Option<UnitOrders>>) {
    let (mut last, mut removal) = (UnitStatuses::new(), Ok(true));
    let mut due = None;
    while let Some(orders) = next_round(&mut orders, due).await {
        let (guards, began, recorded) = (guards.clone(), Instant::now(), orders.recorded.clone());
        let Ok((statuses, removed)) = spawn_blocking(move || guard_only(&guards, &orders)).await else { return };

        log_changes(&last, &statuses);
        if let (Err(why), true) = (&removed, removed != removal) {
            warn!(why, "cannot remove the guard of a unit that is no longer a server; retrying");
        }
        (last, removal) = (statuses.clone(), removed);

        // Many units, or a slow systemd, must not keep a processor busy.
        let is_recorded = statuses == recorded;
        let is_urgent = !is_recorded || removal == Ok(false) || statuses.values().any(|status| status.is_stray);
        let pause =
            if is_urgent { RECHECK_EVERY } else { CHECK_EVERY.max((began.elapsed() * 20).min(CHECK_EVERY * 6)) };
        // With no unit to check and nothing to retry, only new orders begin another round.
        due = (is_urgent || !statuses.is_empty() || removal.is_err()).then(|| Instant::now() + pause);

        if !is_recorded {
            let (machine, session) = (reporter.machine.clone(), reporter.session);
            report(reporter, ReportUnits { machine, session, statuses }.into()).await;
        }
    }
}

fn guard_only(guards: &UnitGuards, orders: &UnitOrders) -> (UnitStatuses, Result<bool, String>) {
    let statuses = orders.units.iter().map(|unit| {
        let status = guards.check(unit, orders.servers.get(unit)).bounded();
        (unit.clone(), status)
    });
    (statuses.collect(), guards.remove_surplus(orders))
}

async fn check_mounts(reporter: &Reporter, mut orders: watch::Receiver<Option<UnitOrders>>) {
    let (mut scanner, mut last, mut due) = (MountScanner::default(), Ok(MountStatuses::new()), None);
    while let Some(UnitOrders { devices, recorded_mounts, .. }) = next_round(&mut orders, due).await {
        let (began, is_idle) = (Instant::now(), devices.is_empty());
        let scan = spawn_blocking(move || (scanner.scan(&devices).map_err(|error| error.to_string()), scanner));
        let Ok((scanned, returned)) = scan.await else { return };

        // A machine with many processes must not keep a processor busy.
        due = (!is_idle).then(|| Instant::now() + (began.elapsed() * 50).clamp(RECHECK_EVERY, CHECK_EVERY));
        log_mounts(&last, &scanned);
        (scanner, last) = (returned, scanned.clone());

        if let Some(statuses) = scanned.ok().filter(|statuses| *statuses != recorded_mounts) {
            let (machine, session) = (reporter.machine.clone(), reporter.session);
            report(reporter, ReportMounts { machine, session, statuses }.into()).await;
        }
    }
}

/// Only the leader knows whether a mount is a stray, because the disk may be this machine's own.
fn log_mounts(before: &Result<MountStatuses, String>, after: &Result<MountStatuses, String>) {
    let had = |device: &str| before.as_ref().ok()?.get(device)?.mount.as_ref();
    match after {
        _ if before == after => {}
        Err(why) => warn!(why, "cannot search for mounts of the servers' disks; retrying"),
        Ok(statuses) => {
            let mounts = statuses.iter().filter_map(|(device, status)| Some((device, status.mount.as_ref()?)));
            for (device, mount) in mounts.filter(|(device, mount)| had(device) != Some(mount)) {
                info!(device, place = mount.place, "a server's device is mounted without the lease");
            }
        }
    }
}

fn log_changes(before: &UnitStatuses, after: &UnitStatuses) {
    let fit = UnitStatus::default();
    let summary = |status: &UnitStatus| status.clone().without_details();
    for (unit, status) in after.iter().filter(|(unit, new)| summary(before.get(*unit).unwrap_or(&fit)) != summary(new))
    {
        match &status.fault {
            _ if status.is_stray => warn!(unit, "the unit runs without the lease"),
            Some(why) => warn!(unit, why, "this machine cannot run the unit"),
            None => info!(unit, "this machine can run the unit"),
        }
    }
}
