//! The command and records with which the leader revises placements, and the rules that a running server can violate.
//!
//! `Cause` is released and cannot grow. A rearranged server has the nearest cause, and a [`PlannedMove`] beside it.

use std::collections::BTreeSet;
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::command::info::{CommandInfo, Proposer};
use crate::doc::{Document, document};
use crate::feature::REPLICAS;
use crate::name::{MachineName, ServerName};
use crate::token::{FencingToken, Term};

/// Moves or stops several servers in one entry, so that a displacement is atomic.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rearrange {
    /// The server that needs the capacity, and the machine. `None` if the servers violate their own placement rules.
    pub room_for: Option<(ServerName, MachineName)>,
    /// The servers, with every member of their groups that should run.
    pub departures: Vec<Departure>,
    /// The term of the leader that decided it.
    pub term: Term,
}

/// A server that gives up its machine, or its reservation on one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Departure {
    /// The server.
    pub server: ServerName,
    /// Its last token, as the leader saw it.
    pub token: Option<FencingToken>,
    /// The version of its spec, as the leader saw it.
    pub version: u64,
    /// Its next machine. `None` stops it until there is capacity.
    pub to: Option<MachineName>,
}

impl Document for Rearrange {
    fn level(&self) -> u32 {
        REPLICAS
    }
}

impl Rearrange {
    pub(crate) fn info(&self) -> CommandInfo<'_> {
        Proposer::Leader(self.term).command("rearrange")
    }
}

/// A placement rule that a running server violates.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Violation {
    /// Its machine is not a candidate.
    Candidates,
    /// Its machine lacks this label and value.
    Label(String, String),
    /// This server shares its machine.
    AntiAffinity(ServerName),
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Candidates => f.write_str("its machine is not one of its candidates"),
            Self::Label(key, value) => write!(f, "its machine lacks the label {key}={value}"),
            Self::AntiAffinity(other) => write!(f, "it must not share a machine with {other}"),
        }
    }
}

document! {
    /// Why the leader ended an instance. It is kept while its event is, and until the server starts again.
    pub struct PlannedMove {
        /// As in [`Rearrange`].
        pub room_for: Option<(ServerName, MachineName)> = since REPLICAS,
        /// Whether the server had no machine to go to.
        pub stops: bool = since REPLICAS,
        /// Whether a preference check failed on its machine, and passed on the next.
        pub is_preferred: bool = since crate::feature::PREFERENCES,
    }
}

document! {
    /// The violations that an instance already had when the cluster reached [`REPLICAS`]. An upgrade moves no server.
    pub(crate) struct Exemption {
        pub(crate) token: Option<FencingToken> = since REPLICAS,
        pub(crate) violations: BTreeSet<Violation> = since REPLICAS,
    }
}

document! {
    /// The machines of a series of failures that may outgrow a server's failure history.
    pub(crate) struct TriedMachines {
        /// By their latest failure, oldest first.
        pub(crate) machines: Vec<MachineName> = since REPLICAS,
    }
}
