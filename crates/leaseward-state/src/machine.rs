//! Machines: the hosts that run servers and receive config sets.
//!
//! Invariant: a machine has at most one open session, and nothing is assigned to a machine without one.

pub(crate) mod apply;
pub(crate) mod backups;
pub(crate) mod command;
pub(crate) mod disk;
pub(crate) mod drain;
pub(crate) mod fence;
pub(crate) mod host;
mod links;
pub(crate) mod poll;
pub(crate) mod query;
pub(crate) mod reset;

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::label::{IgnoredLabels, LabelSources};
use crate::name::MachineName;
use crate::network::NetworkReport;
use crate::server::FenceLevel;
use crate::session::Incarnation;
use crate::table::Table;
use crate::token::{Revision, SessionId, UnixMillis};

pub use backups::{BackupFile, BackupReport};
pub use command::MachineCommand;
pub use disk::{DiskFault, DiskFaults, ReportDisks};
pub use drain::{DrainCommand, DrainOutcome, DrainProgress};
pub use fence::FenceRun;
pub use fence::query::{ReturningBoot, awaited_return, fence_run, fence_runs};
pub use host::HostConflict;
pub use poll::{MachinePoll, MachineView, NodeHealth, NodeHealthPoll, SetOrder, VersionOrder};
pub use query::{host_conflicts, unconfirmed_claim};
pub use reset::query::ResetObstacle;
pub use reset::{Reset, ResetStep};

/// The label of machines that are reached by ssh, and its value there.
pub const MANAGER_LABEL: (&str, &str) = ("manager", "ssh");

/// A machine known to the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Machine {
    /// The entry that made it.
    pub created: Revision,
    /// The entry that changed it last.
    pub modified: Revision,
    /// The profile that the agent reported when it opened its session.
    pub profile: MachineProfile,
    /// The most recent run of the agent.
    pub incarnation: Incarnation,
    /// Its open session, while it has one.
    pub session: Option<SessionId>,
    /// When its session opened or ended, by the proposer's clock.
    pub since: UnixMillis,
    /// Why nothing new is placed on it, if so.
    pub cordoned: Option<Cordon>,
    /// When its session expired, newest last, at most [`crate::limits::LOSSES_KEPT_MAX`].
    pub losses: Vec<UnixMillis>,
    /// When the agent was found to have missed two renewals, while its session is still open.
    pub suspected: Option<UnixMillis>,
    /// Whether an operator has confirmed that the machine is off. Cleared when it reconnects.
    pub confirmed_dead: bool,
    /// The entry that last changed the agent's orders. An agent that has seen it has the current orders.
    pub orders_revision: Revision,
}

/// Excludes a machine from new placements.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cordon {
    /// The reason.
    pub why: String,
    /// Whether its servers leave it too.
    pub drains: bool,
    /// Whether the leader set the cordon, because the machine was lost too often.
    pub quarantine: bool,
    /// The expiry time, which moves with steps of the leader's wall clock; `None`: until an operator ends it.
    pub until: Option<UnixMillis>,
}

/// The properties that an agent reports for its machine.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MachineProfile {
    /// Labels for placement and config sets. In the state, they include the overrides of operators.
    pub labels: BTreeMap<String, String>,
    /// The fence level that the agent's privileges allow.
    pub fence: FenceLevel,
    /// Where people and other members reach it.
    pub address: String,
    /// The version of its binary.
    pub version: String,
    /// The weight of the servers that it can run; `None`: any.
    pub capacity: Option<u32>,
    /// Servers that it can start at the same time; 0: any.
    pub start_slots: u32,
    /// The timeout after which the watchdog resets the machine, in milliseconds (fence level F4).
    pub watchdog_ms: Option<u64>,
}

impl MachineProfile {
    /// Returns whether a control script may run the machine's servers over ssh. An ssh-managed machine that runs a
    /// sufficiently privileged Leaseward agent is treated like any other.
    #[must_use]
    pub fn may_have_control_script(&self) -> bool {
        let by_ssh = self.labels.get(MANAGER_LABEL.0).is_some_and(|value| value == MANAGER_LABEL.1);
        by_ssh && self.fence == FenceLevel::F0
    }
}

/// The known machines.
#[derive(Debug, Clone, Default)]
pub(crate) struct Machines {
    all: Table<MachineName, Arc<Machine>>,
    /// Only for machines with overrides.
    labels: Table<MachineName, Arc<LabelSources>>,
    ignored_labels: Table<MachineName, Arc<IgnoredLabels>>,
    /// The latest report of each machine's session, with its sequence number.
    networks: Table<MachineName, (u64, Arc<NetworkReport>)>,
    disks: Table<MachineName, Arc<disk::DiskStatus>>,
    hosts: Table<MachineName, Arc<host::HostRecord>>,
    /// The latest request of each machine's session for a TTL.
    ttl_changes: Table<MachineName, Arc<host::TtlChange>>,
    fence_runs: Table<MachineName, Arc<fence::FenceRun>>,
    resets: Table<MachineName, Arc<reset::Reset>>,
    drains: Table<MachineName, Arc<DrainProgress>>,
    /// By the entry that ended the drain. Kept at least as long as that entry's events.
    drain_outcomes: Table<(MachineName, Revision), Arc<DrainOutcome>>,
}

impl Machines {
    /// Wakes a machine's agent, whose orders have changed at this revision.
    pub(crate) fn orders_changed(&mut self, name: &MachineName, revision: Revision) {
        if let Some(machine) = self.all.get_mut(name) {
            Arc::make_mut(machine).orders_revision = revision;
        }
    }
}
