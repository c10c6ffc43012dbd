//! Records a loss of the quorum after it has ended, because nothing can be committed while it lasts.
//!
//! Invariant: a loss is recorded and announced once, whichever leaders report it.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::backlog::notify;
use super::notification::Notification;
use crate::doc::document;
use crate::feature::QUORUM_LOSSES;
use crate::record::stored::DocRow;
use crate::rules::SafetyRule;
use crate::state::State;
use crate::token::{Revision, UnixMillis};

/// The losses that are kept for the servers' histories.
const KEPT_MAX: usize = 32;

/// The latest period in which no renewal succeeded through one node. It has ages, because the nodes' clocks may differ.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RenewalGap {
    /// The time since the last renewal before it.
    pub began_ago_ms: u64,
    /// The time since the first renewal after it, if it has ended.
    pub ended_ago_ms: Option<u64>,
    /// The node's revision when it began.
    pub after: Revision,
    /// Whether the node was the leader when it ended.
    pub ended_as_leader: bool,
}

document! {
    /// A period in which no leader could renew a session.
    pub struct QuorumLoss {
        /// When it began, by the clock of the leader that reported it.
        pub began: UnixMillis = since QUORUM_LOSSES,
        /// How long it lasted.
        pub length_ms: u64 = since QUORUM_LOSSES,
        /// The last revision that is known to precede it.
        pub after: Revision = since QUORUM_LOSSES,
    }
}

impl DocRow for QuorumLoss {
    const TABLE: &str = "quorum_losses";
    /// The entry that recorded it.
    type Key = Revision;
}

impl QuorumLoss {
    /// Returns whether the state can record this loss, and has recorded none since it began.
    #[must_use]
    pub fn is_new(&self, state: &State) -> bool {
        let is_recorded = state.receivers.quorum_losses.keys().any(|recorded| *recorded > self.after);
        state.feature_level() >= QUORUM_LOSSES && (!is_recorded || SafetyRule::QuorumLossOnce.is_disabled())
    }
}

/// Returns the recorded losses, oldest first.
pub fn quorum_losses(state: &State) -> impl Iterator<Item = &QuorumLoss> {
    state.receivers.quorum_losses.values().map(|loss| &**loss)
}

pub(super) fn record(state: &mut State, loss: &QuorumLoss, notification: &Notification) {
    if !loss.is_new(state) {
        return;
    }
    let (revision, all) = (state.revision(), &mut state.receivers.quorum_losses);
    all.insert(revision, Arc::new(loss.clone()));
    let oldest = all.keys().next().copied();
    if let Some(oldest) = oldest.filter(|_| all.len() > KEPT_MAX) {
        all.remove(&oldest);
    }
    notify(state, notification.clone());
}
