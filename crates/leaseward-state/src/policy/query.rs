//! Read-only queries about the limits of the key history.

use super::history::{HistoryLimits, KeyHistory};
use crate::feature::ENDURANCE;
use crate::limits::keys::{HISTORY_BYTES_DEFAULT, HISTORY_BYTES_MAX, HISTORY_REVISIONS_DEFAULT, HISTORY_REVISIONS_MAX};
use crate::state::State;

/// Returns the limits that an operator has set.
#[must_use]
pub fn key_history(state: &State) -> KeyHistory {
    state.policy.key_history.get(&()).map(|set| KeyHistory::clone(set)).unwrap_or_default()
}

/// Returns the limits in force. An upgraded cluster keeps the larger defaults with which it was created.
#[must_use]
pub fn history_limits(state: &State) -> HistoryLimits {
    let (revisions, bytes) = match state.policy.initial_level.get(&()) {
        Some(ENDURANCE..) => (HISTORY_REVISIONS_DEFAULT, HISTORY_BYTES_DEFAULT),
        _ => (HISTORY_REVISIONS_MAX.cast_unsigned(), HISTORY_BYTES_MAX),
    };
    let set = key_history(state);
    HistoryLimits { revisions: set.revisions.unwrap_or(revisions), bytes: set.bytes.unwrap_or(bytes) }
}
