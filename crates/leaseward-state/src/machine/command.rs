//! The commands with which an agent identifies its host, and changes the TTL of its session, and those with which the
//! leader records fence hooks and resets.

use serde::{Deserialize, Serialize};

use crate::command::info::{CommandInfo, Proposer};
use crate::doc::Document;
use crate::feature::{ENDURANCE, FENCE_RUNS, PROOFS};
use crate::machine::reset::ResetStep;
use crate::name::MachineName;
use crate::session::Incarnation;
use crate::token::{ClusterMillis, Revision, SessionId, Term};

/// A command about a machine's identity or session.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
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
    /// Changes the TTL of a machine's session. `Reply::ttl_ms` reads the session's TTL afterwards.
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
    /// Precedes a run of a fence hook. Refused if the machine has come back.
    BeginFence {
        /// The machine.
        machine: MachineName,
        /// The revision from which the leader decided it.
        seen: Revision,
        /// The longest time for which the hook can affect the machine, in milliseconds.
        timeout_ms: u64,
        /// The term of the leader that runs the hook.
        term: Term,
    },
    /// Records that no fence hook runs against a machine any more.
    EndFence {
        /// The machine.
        machine: MachineName,
        /// The end of the run, as the leader saw it.
        until: ClusterMillis,
        /// The term of the leader that decided it.
        term: Term,
    },
    /// Takes a step in the reset of a machine on which a server is stuck.
    Reset {
        /// The machine.
        machine: MachineName,
        /// The step.
        step: ResetStep,
        /// The term of the leader that decided it.
        term: Term,
    },
}

impl Document for MachineCommand {
    fn level(&self) -> u32 {
        match self {
            Self::Identify { .. } | Self::ConfirmRivals { .. } | Self::SetTtl { .. } => ENDURANCE,
            Self::BeginFence { .. } | Self::EndFence { .. } => FENCE_RUNS,
            Self::Reset { .. } => PROOFS,
        }
    }
}

impl MachineCommand {
    pub(crate) fn info(&self) -> CommandInfo<'_> {
        match self {
            Self::Identify { machine, .. } => Proposer::Agent(Some(machine)).command("identify_host"),
            Self::ConfirmRivals { term, .. } => Proposer::Leader(*term).command("confirm_rivals"),
            Self::BeginFence { term, .. } => Proposer::Leader(*term).command("begin_fence"),
            Self::EndFence { term, .. } => Proposer::Leader(*term).command("end_fence"),
            Self::Reset { term, .. } => Proposer::Leader(*term).command("reset_machine"),
            Self::SetTtl { machine, ttl_ms, .. } => Proposer::Agent(Some(machine)).command("set_ttl").opens(*ttl_ms),
        }
    }
}
