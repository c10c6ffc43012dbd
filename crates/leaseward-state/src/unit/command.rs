//! The commands with which an agent reports on its units and disks.

use serde::{Deserialize, Serialize};

use super::UnitStatuses;
use super::mounts::MountStatuses;
use crate::command::info::{CommandInfo, Proposer};
use crate::doc::Document;
use crate::feature::{SHARED_HOSTS, UNITS};
use crate::name::MachineName;
use crate::token::SessionId;

/// Replaces the statuses of a machine's units.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportUnits {
    /// The machine.
    pub machine: MachineName,
    /// The session of the machine's agent.
    pub session: SessionId,
    /// The status of each unit that it was asked to guard.
    pub statuses: UnitStatuses,
}

impl Document for ReportUnits {
    fn level(&self) -> u32 {
        self.statuses.values().map(Document::level).fold(UNITS, u32::max)
    }
}

impl ReportUnits {
    pub(crate) fn info(&self) -> CommandInfo<'_> {
        Proposer::Agent(Some(&self.machine)).command("report_units")
    }
}

/// Replaces the statuses of a machine's devices.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportMounts {
    /// The machine.
    pub machine: MachineName,
    /// The session of the machine's agent.
    pub session: SessionId,
    /// The status of each device that it was asked to check.
    pub statuses: MountStatuses,
}

impl Document for ReportMounts {
    fn level(&self) -> u32 {
        self.statuses.values().map(Document::level).fold(SHARED_HOSTS, u32::max)
    }
}

impl ReportMounts {
    pub(crate) fn info(&self) -> CommandInfo<'_> {
        Proposer::Agent(Some(&self.machine)).command("report_mounts")
    }
}
