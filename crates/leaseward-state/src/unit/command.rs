//! The command with which an agent reports on its units.

use serde::{Deserialize, Serialize};

use super::UnitStatuses;
use crate::command::info::{CommandInfo, Proposer};
use crate::doc::Document;
use crate::feature::UNITS;
use crate::name::MachineName;
use crate::token::SessionId;

/// Replaces the statuses of a machine's units.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportUnits {
    /// The machine.
    pub machine: MachineName,
    /// Its session.
    pub session: SessionId,
    /// The status of each unit that it was asked to guard.
    pub statuses: UnitStatuses,
}

impl Document for ReportUnits {
    fn level(&self) -> u32 {
        UNITS
    }
}

impl ReportUnits {
    pub(crate) fn info(&self) -> CommandInfo<'_> {
        Proposer::Agent(Some(&self.machine)).command("report_units")
    }
}
