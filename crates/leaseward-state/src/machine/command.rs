//! The commands with which an agent identifies its host, and changes the TTL of its session.

use serde::{Deserialize, Serialize};

use crate::command::info::{CommandInfo, Proposer};
use crate::doc::Document;
use crate::feature::ENDURANCE;
use crate::name::MachineName;
use crate::session::Incarnation;
use crate::token::{Revision, SessionId, Term};

/// A command about a machine's identity or session.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum MachineCommand {
    /// Names the host on which an agent runs. The agent sends it before it opens a session, and once it has one.
    Identify {
        /// The machine.
        machine: MachineName,
        /// The run of the agent.
        incarnation: Incarnation,
        /// A value that survives a reboot, but not a copy to another host.
        host: String,
    },
    /// Records that the machine renewed its session after other agents had claimed its name.
    ConfirmRivals {
        /// The machine.
        machine: MachineName,
        /// The claims up to this entry preceded those renewals.
        upto: Revision,
        /// The term of the leader that received the renewals.
        term: Term,
    },
    /// Changes the TTL of a machine's session. The reply is `Reply::Version`, with the session's TTL afterwards.
    SetTtl {
        /// The machine.
        machine: MachineName,
        /// The session of the machine's agent.
        session: SessionId,
        /// Grows within a session, so that a delayed command cannot undo a later one.
        sequence: u64,
        /// The new TTL, in milliseconds.
        ttl_ms: u64,
        /// For how long the agent has relied on no longer TTL than `ttl_ms`. The TTL is lowered only if this covers
        /// the old one, so that no server still has a deadline that the old TTL gave it.
        waited_ms: u64,
    },
}

impl Document for MachineCommand {
    fn level(&self) -> u32 {
        ENDURANCE
    }
}

impl MachineCommand {
    pub(crate) fn info(&self) -> CommandInfo<'_> {
        match self {
            Self::Identify { machine, .. } => Proposer::Agent(Some(machine)).command("identify_host"),
            Self::ConfirmRivals { term, .. } => Proposer::Leader(*term).command("confirm_rivals"),
            Self::SetTtl { machine, ttl_ms, .. } => Proposer::Agent(Some(machine)).command("set_ttl").opens(*ttl_ms),
        }
    }
}
