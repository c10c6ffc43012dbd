//! The status of programs that watch a config file and hold it in memory.
//!
//! Invariants:
//! - A session has at most one report, which is deleted with the session or the set.
//! - Programs are not members: no rollout waits for them, and they do not count as machines.

use serde::{Deserialize, Serialize};

use crate::failure::Failure;
use crate::name::SetName;
use crate::token::{Revision, UnixMillis};

/// A program's report on the file that it watches.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProgramReport {
    /// The set.
    pub set: SetName,
    /// The path of the file in it.
    pub file: String,
    /// The version in use; 0 if none.
    pub applied: u64,
    /// The version that the program has rejected since, if any.
    pub rejected: Option<RejectedVersion>,
}

/// A version that a program rejected.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RejectedVersion {
    /// The version number within the set.
    pub version: u64,
    /// The reason, for the operator.
    pub why: Failure,
}

/// A program's last reported status.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProgramSync {
    /// The report.
    pub report: ProgramReport,
    /// The report's sequence number.
    pub step: u64,
    /// The entry that reported it.
    pub reported: Revision,
    /// When it was reported, by the proposer's clock.
    pub at: UnixMillis,
}
