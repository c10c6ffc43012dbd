//! The command with which an agent reports a standby check.

use serde::{Deserialize, Serialize};

use crate::command::info::{CommandInfo, Proposer};
use crate::doc::Document;
use crate::feature::REPLICAS;
use crate::name::{MachineName, ServerName};
use crate::token::{Revision, SessionId};

/// Replaces the result of a server's standby check on one machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportStandby {
    /// The machine.
    pub machine: MachineName,
    /// The session of the machine's agent.
    pub session: SessionId,
    /// The server.
    pub server: ServerName,
    /// The epoch of the order.
    pub epoch: Revision,
    /// Why the check failed, with its output; `None` if it passed.
    pub failure: Option<String>,
}

impl Document for ReportStandby {
    fn level(&self) -> u32 {
        REPLICAS
    }
}

impl ReportStandby {
    pub(crate) fn info(&self) -> CommandInfo<'_> {
        Proposer::Agent(Some(&self.machine)).command("report_standby")
    }
}
