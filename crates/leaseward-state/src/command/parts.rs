//! The named argument types of commands.

use serde::{Deserialize, Serialize};

use crate::machine::MachineProfile;
use crate::name::{LeaseName, MachineName, ServerName, SetName};
use crate::session::Incarnation;
use crate::token::{FencingToken, Revision};

/// Opens a machine's session.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenMachine {
    /// The machine.
    pub machine: MachineName,
    /// The run of the agent that opens it.
    pub incarnation: Incarnation,
    /// The profile that the agent reports.
    pub profile: MachineProfile,
    /// Whether the agent has proven that no server of an earlier run is alive in this boot.
    pub swept: bool,
    /// Time to live, in milliseconds.
    pub ttl_ms: u64,
}

/// A condition of an atomic command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Condition {
    /// The lease is held under exactly this token: the writer is not a stale one.
    Fence {
        /// The lease.
        lease: LeaseName,
        /// The writer's token.
        token: FencingToken,
    },
    /// The lease does not exist: it has no holder, delay or waiter.
    LeaseFree(LeaseName),
    /// The server has this version; 0: it does not exist.
    Server(ServerName, u64),
    /// The set has this version; 0: it does not exist.
    Set(SetName, u64),
    /// The machine was last changed by this entry; 0: it does not exist.
    Machine(MachineName, Revision),
}
