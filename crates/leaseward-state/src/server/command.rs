//! The arguments of the commands of servers. The commands themselves are released variants of [`crate::Command`].

use serde::{Deserialize, Serialize};

use super::{Cause, Certificate, Connection, FenceProof, ServerStatus};
use crate::failure::Failure;
use crate::name::{MachineName, ServerName};
use crate::token::{FencingToken, SessionId, Term};

/// Gives a server to a machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Assign {
    /// The server.
    pub server: ServerName,
    /// The machine.
    pub machine: MachineName,
    /// The machine's session, as the leader saw it.
    pub session: SessionId,
    /// The last token of the server, as the leader saw it.
    pub after: Option<FencingToken>,
    /// How the leader knows that the former instance is dead, if there was one.
    pub fence: Option<FenceProof>,
    /// The reason for the assignment.
    pub cause: Cause,
    /// The term of the leader that decided it.
    pub term: Term,
}

/// An agent's report on a server.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ServerReport {
    /// The instance is running.
    Status {
        /// The status that the agent observed.
        status: ServerStatus,
        /// Restarts in place so far.
        restarts: u32,
    },
    /// It crashed and is restarted in place.
    Crashed {
        /// Which restart follows, from 1.
        restarts: u32,
        /// How it ended.
        why: Failure,
    },
    /// The kernel has confirmed that the instance is dead.
    Dead {
        /// The proof.
        certificate: Certificate,
        /// Set if this is a failure: it crashed too often here, could not be started, or hung.
        failure: Option<Failure>,
    },
    /// The machine cannot start it and none of its processes is alive.
    NotStarted {
        /// The reason.
        why: Failure,
    },
    /// None of its processes is alive on the machine, and nothing failed.
    Absent,
    /// The instance is running, and these clients are connected to its floating addresses.
    Clients(Vec<Connection>),
}
