//! The status of programs that watch a config file and hold it in memory.
//!
//! Invariants:
//! - A session has at most one report, which is deleted with the session or the set.
//! - Programs are not members: no rollout waits for them, and they do not count as machines.

use serde::{Deserialize, Serialize};

use crate::name::SetName;
use crate::token::{Revision, UnixMillis};

/// What a program says of the file that it follows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProgramReport {
    /// The set.
    pub set: SetName,
    /// The path of the file in it.
    pub file: String,
    /// The version that it works with; 0 if none.
    pub applied: u64,
    /// The version that it refused since, if it did.
    pub rejected: Option<RejectedVersion>,
}

/// A version that a program does not work with.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RejectedVersion {
    /// Its number.
    pub version: u64,
    /// Why, for the operator.
    pub why: String,
}

/// How far a program is, as it said last.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProgramSync {
    /// What it said.
    pub report: ProgramReport,
    /// Which of its reports that was.
    pub step: u64,
    /// The entry that reported it.
    pub reported: Revision,
    /// When it was reported, by the proposer's clock.
    pub at: UnixMillis,
}
