//! Stored and transmitted equivalents of openraft's types, which keep the formats independent of openraft's layout.
//!
//! Invariants: structs never change, and a new shape needs a new envelope version. Enums grow only at the end.

#[cfg(feature = "server")]
mod convert;

use std::collections::{BTreeMap, BTreeSet};

use leaseward_state::{ClusterMillis, Request, UnixMillis};
use serde::{Deserialize, Serialize};

use crate::types::{NodeId, NodeInfo};

/// A position in the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LogPosition {
    /// The term of the leader that appended it.
    pub term: u64,
    /// The leader that wrote the entry.
    pub node: NodeId,
    /// The entry's index in the log.
    pub index: u64,
}

/// A node's vote for a candidate in one term.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Vote {
    /// The term of the election.
    pub term: u64,
    /// The candidate or leader.
    pub node: NodeId,
    /// Whether a quorum granted it.
    pub committed: bool,
}

/// The voters and the learners.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Membership {
    /// The sets of voters; two while a change is under way.
    pub voters: Vec<BTreeSet<NodeId>>,
    /// All nodes, learners included.
    pub nodes: BTreeMap<NodeId, NodeInfo>,
}

/// A membership with the entry that made it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredMembership {
    /// The entry that made it, if any.
    pub at: Option<LogPosition>,
    /// The voters and the learners.
    pub membership: Membership,
}

/// An entry of the log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// The entry's position in the log.
    pub position: LogPosition,
    /// What the state machine applies.
    pub payload: Payload,
}

/// The content of an entry. New variants go at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Payload {
    /// A new leader's first entry.
    Blank,
    /// Commands for the state, each of them one revision.
    Commands {
        /// The proposer's wall clock.
        at: UnixMillis,
        /// The commands, in the order in which they are applied.
        requests: Vec<Request>,
        /// The proposer's cluster time.
        elapsed: ClusterMillis,
    },
    /// A change of members.
    Membership(Membership),
}
