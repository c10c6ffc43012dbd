//! The policy's limits on the history of the key-value store. Every node keeps that history in memory.

use serde::{Deserialize, Serialize};

use crate::command::info::{CommandInfo, Proposer};
use crate::doc::{Document, document};
use crate::feature::ENDURANCE;
use crate::limits::keys::{HISTORY_BYTES_RANGE, HISTORY_REVISIONS_RANGE};
use crate::refusal::Refusal;

document! {
    /// The limits that an operator has set. The others have the cluster's defaults.
    pub struct KeyHistory {
        /// The number of revisions that are kept.
        pub revisions: Option<u64> = since ENDURANCE,
        /// The size of the old versions and tombstones that are kept, in bytes.
        pub bytes: Option<u64> = since ENDURANCE,
    }
}

impl KeyHistory {
    /// Returns these limits.
    ///
    /// # Errors
    /// [`Refusal::Invalid`] if one is out of range.
    pub fn new(revisions: Option<u64>, bytes: Option<u64>) -> Result<Self, Refusal> {
        let limits = [("revisions", revisions, HISTORY_REVISIONS_RANGE), ("bytes", bytes, HISTORY_BYTES_RANGE)];
        for (unit, value, range) in limits {
            if let Some(value) = value.filter(|value| !range.contains(value)) {
                let (min, max) = range.into_inner();
                return Err(Refusal::Invalid(format!("`key_history_{unit}` must be {min} to {max}, not {value}")));
            }
        }
        Ok(Self { revisions, bytes })
    }
}

/// The limits that are in force. The oldest revisions are compacted when the history exceeds either.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HistoryLimits {
    /// The number of revisions.
    pub revisions: u64,
    /// The size of the old versions and tombstones, in bytes.
    pub bytes: u64,
}

/// Replaces the limits, and raises the policy's version if they change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetKeyHistory(pub KeyHistory);

impl Document for SetKeyHistory {
    fn level(&self) -> u32 {
        ENDURANCE
    }
}

impl SetKeyHistory {
    pub(crate) fn info(&self) -> CommandInfo<'_> {
        Proposer::Operator.command("set_key_history").in_transactions()
    }
}
