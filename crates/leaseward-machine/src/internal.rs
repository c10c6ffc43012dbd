//! Unstable: items that only Leaseward's other crates need. They may change in any release.

#[cfg(feature = "fuzzing")]
pub mod fuzzing;

use std::collections::BTreeMap;

use leaseward_state::server::Exit;
use leaseward_state::standby::{CheckKind, StandbyOrder};
use leaseward_state::{Failure, FencingToken, ServerName};
use tokio::sync::watch;

pub use crate::doctor::attack::unit::attack_units;
pub use crate::doctor::unit::check as check_unit;
use crate::files::{
    CauseRecord, Files, {self},
};
pub use crate::files::{DURABLE_LINK, JOBS_DIR};
use crate::guarded::{GuardOrder, Guarded};
pub use crate::hook::{kill_fence_leftovers, run_fence_until};
pub use crate::job::{Job, JobExit};
pub use crate::os::disk::disk_faults;
pub use crate::piped::run_piped;
pub use crate::resources::mount::stray::MountScanner;
pub use crate::spawn_error::SpawnError;
pub use crate::supervisor::owner::held_mounts::HeldMounts;
use crate::supervisor::{StartOrder, Started, Supervisor};
pub use crate::unit::guard::UnitGuards;
pub use crate::unit::inspect::{UnitInspection, inspect_unit};
pub use crate::unit::setup::{UnitSetup, inspect_setup};

/// As [`Supervisor::start`]. With `unit`, the server is that systemd unit, and its spec has no command.
///
/// # Errors
/// As [`Supervisor::start`].
pub async fn start_server(supervisor: &Supervisor, order: StartOrder, unit: Option<String>) -> crate::Result<Started> {
    supervisor.start_as(order, unit).await
}

/// Returns the guards of a supervisor's units.
#[must_use]
pub fn unit_guards(supervisor: &Supervisor) -> UnitGuards {
    UnitGuards::new(&supervisor.config.run_dir)
}

/// Tells a supervisor which timeouts the servers in these orders leave to their units.
pub fn inherit_timeouts(supervisor: &Supervisor, orders: &leaseward_state::unit::UnitOrders) {
    supervisor
        .inherited
        .send_replace(orders.servers.iter().map(|(unit, server)| (unit.clone(), server.inherited)).collect());
}

/// Returns whether a server's last run, which had this exit, was ended by its lease's deadline.
#[must_use]
pub fn ran_out_of_lease(supervisor: &Supervisor, server: &ServerName, exit: Exit) -> bool {
    let cause = Files::new(&supervisor.config.run_dir, server.as_str()).cause();
    exit == Exit::Unseen || files::read(&cause).is_ok_and(|record: CauseRecord| record.why == files::UNRENEWED.into())
}

/// As [`Guarded::spawn`] or [`Guarded::spawn_unfenced`]. Processes that outlive the command get `stop_grace_ms` between
/// SIGTERM and SIGKILL.
///
/// # Errors
/// The same errors, with the kernel's reason if it did not execute the command.
pub async fn spawn_guarded(order: GuardOrder, unfenced: bool, stop_grace_ms: u64) -> Result<Guarded, SpawnError> {
    Guarded::start(order, unfenced, None, stop_grace_ms).await
}

/// Returns whether the command's main process is known to have exited. Its other processes may still run.
pub async fn has_exited(command: &Guarded) -> bool {
    command.has_exited().await
}

/// Returns whether a server's latest [`crate::SupervisorEventKind::Unhealthy`] was for a miss that its spec allows.
#[must_use]
pub fn is_miss_tolerated(supervisor: &Supervisor, server: &ServerName) -> bool {
    supervisor.tolerated.borrow().contains(server)
}

/// Watches the instances of which only mounts remain, unless the cluster has refused to pass those on.
#[must_use]
pub fn held_mounts(supervisor: &Supervisor) -> watch::Receiver<BTreeMap<ServerName, HeldMounts>> {
    supervisor.held_mounts.clone()
}

/// Gives the mounts of an instance to the one under `successor`. With `None`, no later instance may use them.
pub async fn pass_mounts(
    supervisor: &Supervisor,
    server: ServerName,
    token: FencingToken,
    successor: Option<FencingToken>,
) {
    supervisor.pass_mounts(server, token, successor).await;
}

/// As [`Supervisor::check_standby`], for a check of either kind.
///
/// # Errors
/// Why the check failed, with the end of its output.
pub async fn run_check(supervisor: &Supervisor, kind: CheckKind, order: &StandbyOrder) -> Result<(), Failure> {
    supervisor.run_check(kind, order).await
}

/// Returns whether what remains of a server is no mount, but a volume under another server's mount. Blocks briefly.
#[must_use]
pub fn is_held_volume(supervisor: &Supervisor, server: &ServerName) -> bool {
    let record = crate::resources::record(&Files::new(&supervisor.config.run_dir, server.as_str()));
    record.is_ok_and(|record| record.is_some_and(|record| !record.has_only_mounts()))
}
