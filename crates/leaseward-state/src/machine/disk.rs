//! What agents report about the disks of their own directories. A server cannot start where these are not writable.
//!
//! Invariants:
//! - A report lists only faults, so a machine that never reports has none.
//! - A report ends with the session that made it.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::command::info::{CommandInfo, Proposer};
use crate::doc::{Document, document};
use crate::feature::QUERIES;
use crate::name::MachineName;
use crate::token::SessionId;

/// What is wrong with a disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum DiskFault {
    /// It has almost no free blocks or inodes.
    Full,
    /// It is mounted read-only.
    ReadOnly,
    /// The directory is missing, or gives an I/O error.
    Inaccessible,
}

/// The faults of one machine, by directory.
pub type DiskFaults = BTreeMap<String, DiskFault>;

document! {
    pub(crate) struct DiskStatus {
        pub(super) sequence: u64 = since QUERIES,
        pub(super) faults: DiskFaults = since QUERIES,
    }
}

/// Replaces a machine's disk faults.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportDisks {
    /// The machine.
    pub machine: MachineName,
    /// The session of the machine's agent.
    pub session: SessionId,
    /// Grows within a session, so that a delayed report cannot replace a later one.
    pub sequence: u64,
    /// The faults.
    pub faults: DiskFaults,
}

impl Document for ReportDisks {
    fn level(&self) -> u32 {
        QUERIES
    }
}

impl ReportDisks {
    pub(crate) fn info(&self) -> CommandInfo<'_> {
        Proposer::Agent(Some(&self.machine)).command("report_disks")
    }
}
