//! Guards against what runs or is mounted without the lease: the systemd units of servers, and their disks.
//!
//! Anything on a machine can start a unit, so each candidate's agent installs a guard that forbids that without the
//! lease. It reports the result, and whether the unit was already running. Such an instance is a *stray*. So is a mount
//! of a server's disk, which the agent reports in the same way.
//!
//! Invariants:
//! - A machine gets the server only after it has reported, in its current session, that it can run the unit.
//! - While a connected candidate has a stray, no other machine gets the server.
//! - A server's unit changes only while no instance can be alive, so a guard is never removed from a running unit.
//! - No two servers can claim one unit on one machine.
//!
//! `apply.rs` checks specs and records the reports of `command.rs`. `poll.rs` gives an agent its units and disks, and
//! `query.rs` gives the planner the results. `query/mounts.rs` decides which mounts are strays.
//!
//! A disk also has only one server. `disks.rs` compares specs, and `query/users.rs` the disks themselves. Before each
//! start, `query/checks.rs` has the leader wait for fresh reports. `apply/users.rs` keeps the records for both.

pub(crate) mod apply;
pub(crate) mod check;
pub(crate) mod command;
mod disks;
pub(crate) mod mounts;
pub(crate) mod poll;
pub(crate) mod query;
pub(crate) mod spec;
pub(crate) mod timeouts;

use std::collections::BTreeMap;
use std::sync::Arc;

use self::disks::DiskIndex;
use self::mounts::{DiskCheck, DiskClaim, MachineMounts, ServerDisks};
use crate::doc::document;
use crate::feature::{SHARED_HOSTS, UNITS};
use crate::name::{MachineName, ServerName};
use crate::table::Table;
use crate::token::ClusterMillis;

pub use command::{ReportMounts, ReportUnits};
pub use mounts::{DiskIdentity, FoundMount, MountStatus, MountStatuses, is_exclusive_disk, is_multi_mount_type};
pub use poll::{MountOrder, UnitOrders, UnitServer, UnitsPoll};
pub use query::mounts::{StrayMount, disk_servers, stray_mounts};
pub use query::timeouts::{inherited_timeouts, timed_spec};
pub use query::{UNIT_GRACE_MS, UnitObstacle, unit_obstacle, unit_of, unit_reports, unit_servers, unit_wait};
pub use spec::{check_unit, check_unit_name};
pub use timeouts::UnitTimeouts;

document! {
    /// What an agent has found out about a unit. The default means that the machine can run it.
    pub struct UnitStatus {
        /// Why the machine cannot run it, with the fix.
        pub fault: Option<String> = since UNITS,
        /// Whether it runs without the lease.
        pub is_stray: bool = since UNITS,
        /// Whether it is installed, and nothing keeps it from starting.
        pub is_unguarded: bool = since UNITS,
        /// The units that depend on it, and run without the lease. They do not keep the server from starting.
        pub stray_dependents: Vec<String> = since SHARED_HOSTS,
        /// What systemd starts with it that the guard cannot make safe, with the fix.
        pub hazard: Option<String> = since SHARED_HOSTS,
        /// Its own timeouts.
        pub timeouts: Option<UnitTimeouts> = since SHARED_HOSTS,
    }
}

/// The statuses of one machine's units, by name.
pub type UnitStatuses = BTreeMap<String, UnitStatus>;

document! {
    /// The unit of a server that an operator has defined.
    struct ServerUnit {
        unit: String = since UNITS,
        /// When every connected candidate should have reported on it.
        due: ClusterMillis = since UNITS,
    }
}

document! {
    /// An agent's latest report.
    struct MachineUnits {
        statuses: UnitStatuses = since UNITS,
    }
}

/// The units and disks, and their statuses.
#[derive(Debug, Clone, Default)]
pub(crate) struct Units {
    servers: Table<ServerName, Arc<ServerUnit>>,
    machines: Table<MachineName, Arc<MachineUnits>>,
    server_disks: Table<ServerName, Arc<ServerDisks>>,
    machine_mounts: Table<MachineName, Arc<MachineMounts>>,
    disk_claims: Table<ServerName, Arc<DiskClaim>>,
    disk_checks: Table<ServerName, Arc<DiskCheck>>,
    /// Not stored: it follows from the specs.
    disk_index: DiskIndex,
    /// Set only in the copy of a state on which a prediction works, where no agent reports.
    assumes_checks: bool,
}
