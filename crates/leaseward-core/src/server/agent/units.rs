//! Guards the systemd units of the servers that this machine could run, and reports on them.
//!
//! Invariants:
//! - A guard is removed only on a current response that lacks its unit. An unreachable cluster removes none.
//! - Findings are reported only while they differ from those that the cluster has recorded.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use leaseward_node::Supervisor;
use leaseward_node::internal::{UnitGuards, unit_guards};
use leaseward_raft::net::wire::MachineView;
use leaseward_state::feature::UNITS;
use leaseward_state::internal::{Extension, Extensions, ReportUnits, UnitOrders, UnitStatus, UnitStatuses, UnitsPoll};
use leaseward_state::{Revision, ServerName};
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep_until};
use tracing::{debug, info, warn};

use super::order_polls::OrderPolls;
use super::reporter::Reporter;
use crate::client::keepalive::SessionStatus;

/// The pause between two checks. Each runs `systemctl` once for each unit.
const CHECK_EVERY: Duration = Duration::from_secs(5);

/// The pause while the server waits for an operator to stop a stray, and before a report or a removal is repeated.
const RECHECK_EVERY: Duration = Duration::from_secs(1);

/// The units of the servers in one view, which is published right after them.
#[derive(Clone, Default)]
pub(super) struct OrderedUnits(watch::Sender<(Revision, BTreeMap<String, String>)>);

impl OrderedUnits {
    pub(super) fn set(&self, view: Revision, extensions: &Extensions) {
        let units = extensions.iter().filter_map(|(server, extension)| match extension {
            Extension::Server(added) => Some((server.clone(), added.unit.clone()?)),
            _ => None,
        });
        self.0.send_replace((view, units.collect()));
    }

    /// Returns a server's unit, if it has one. The outer `None` means that the view is outdated.
    pub(super) fn in_view(&self, view: &MachineView, server: &ServerName) -> Option<Option<String>> {
        let (revision, units) = &*self.0.borrow();
        (*revision == view.revision).then(|| units.get(server.as_str()).cloned())
    }
}

/// Runs until cancelled.
pub(super) async fn follow(
    reporter: Reporter,
    supervisor: Supervisor,
    views: watch::Receiver<MachineView>,
    standing: watch::Receiver<SessionStatus>,
) {
    let mut polls = OrderPolls::new(&reporter.client, UNITS, views, standing);
    let (publish, orders) = watch::channel(None);
    let fetch = async {
        while let Some(new) = polls.next(UnitsPoll(reporter.machine.clone())).await {
            publish.send_if_modified(|old| old.replace(new) != *old);
        }
    };
    tokio::join!(fetch, check(&reporter, unit_guards(&supervisor), orders));
}

async fn check(reporter: &Reporter, guards: UnitGuards, mut orders: watch::Receiver<Option<UnitOrders>>) {
    let (mut known, mut removal) = (UnitStatuses::new(), Ok(true));
    let mut due = None;
    loop {
        tokio::select! {
            Ok(()) = orders.changed() => {}
            () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {}
            else => return,
        }
        let Some(UnitOrders { units, recorded }) = orders.borrow_and_update().clone() else { continue };

        let (guards, began) = (guards.clone(), Instant::now());
        let Ok((statuses, removed)) = spawn_blocking(move || guard_only(&guards, &units)).await else { return };
        log_changes(&known, &statuses);
        if let (Err(why), true) = (&removed, removed != removal) {
            warn!(why, "cannot remove the guard of a unit that is no longer a server; retrying");
        }
        (known, removal) = (statuses.clone(), removed);

        // Many units, or a slow systemd, must not keep a processor busy.
        let is_recorded = statuses == recorded;
        let is_urgent = !is_recorded || removal == Ok(false) || statuses.values().any(|status| status.is_stray);
        let pause =
            if is_urgent { RECHECK_EVERY } else { CHECK_EVERY.max((began.elapsed() * 20).min(CHECK_EVERY * 6)) };
        due = (is_urgent || !statuses.is_empty() || removal.is_err()).then(|| Instant::now() + pause);

        if !is_recorded {
            let report = ReportUnits { machine: reporter.machine.clone(), session: reporter.session, statuses };
            // Reports are rare, so the connection is not kept.
            if let Err(error) = reporter.client.another_at_same_node().write_negotiated(report.into()).await {
                debug!(%error, "failed to report the units; retrying");
            }
        }
    }
}

fn guard_only(guards: &UnitGuards, units: &BTreeSet<String>) -> (UnitStatuses, Result<bool, String>) {
    (units.iter().map(|unit| (unit.clone(), guards.check(unit).bounded())).collect(), guards.keep_only(units))
}

fn log_changes(before: &UnitStatuses, after: &UnitStatuses) {
    let fit = UnitStatus::default();
    for (unit, status) in after.iter().filter(|(unit, status)| before.get(*unit).unwrap_or(&fit) != *status) {
        match &status.fault {
            _ if status.is_stray => warn!(unit, "the unit runs without the lease"),
            Some(why) => warn!(unit, why, "this machine cannot run the unit"),
            None => info!(unit, "this machine can run the unit"),
        }
    }
}
