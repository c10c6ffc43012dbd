//! A loss of the quorum. It is recorded after it has ended, because nothing can be committed while it lasts.

use serde::{Deserialize, Serialize};

use crate::doc::document;
use crate::feature::QUORUM_LOSSES;
use crate::token::{Revision, UnixMillis};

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

impl QuorumLoss {
    /// Returns a loss with these fields.
    #[must_use]
    pub fn new(began: UnixMillis, length_ms: u64, after: Revision) -> Self {
        Self { began, length_ms, after }
    }
}
