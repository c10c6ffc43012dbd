//! The command with which an agent reports a standby or preference check.

use serde::{Deserialize, Serialize};

use super::spec::CheckKind;
use crate::command::info::{CommandInfo, Proposer};
use crate::doc::Document;
use crate::failure::Failure;
use crate::feature::{PREFERENCES, REPLICAS};
use crate::name::{MachineName, ServerName};
use crate::token::{Revision, SessionId};

/// Replaces the result of a server's check on one machine.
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
    pub failure: Option<Failure>,
    /// The kind of the check.
    #[serde(default, skip_serializing_if = "crate::doc::is_default")]
    pub kind: CheckKind,
}

impl Document for ReportStandby {
    fn level(&self) -> u32 {
        match self.kind {
            CheckKind::Standby => REPLICAS,
            CheckKind::Preference => PREFERENCES,
        }
    }
}

impl ReportStandby {
    pub(crate) fn info(&self) -> CommandInfo<'_> {
        Proposer::Agent(Some(&self.machine)).command("report_standby")
    }
}
