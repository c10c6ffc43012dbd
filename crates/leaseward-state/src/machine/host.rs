//! Which host runs under a machine's name, and which other hosts claim that name.
//!
//! A new boot ID proves that a machine's servers are dead only if it comes from the same host. A copy of the machine's
//! disk has a new boot ID too. It shows itself by another host ID, by another address, or by claiming the name while
//! the machine still renews its session.

use serde::{Deserialize, Serialize};

use crate::doc::document;
use crate::feature::ENDURANCE;
use crate::session::Incarnation;
use crate::token::{Revision, UnixMillis};

document! {
    pub(crate) struct HostRecord {
        /// The host that opened the latest session. Empty if its agent did not report it.
        pub(super) host: String = since ENDURANCE,
        /// The latest claim of each other boot or host, oldest first.
        pub(super) claims: Vec<Claim> = since ENDURANCE,
        /// When a host that had run concurrently with the machine got its name.
        pub(super) taken_over: Option<(UnixMillis, Revision)> = since ENDURANCE,
    }
}

document! {
    pub(crate) struct TtlChange {
        pub(super) sequence: u64 = since ENDURANCE,
    }
}

/// An agent that wants a machine's name, and is not the successor of the agent that has it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Claim {
    pub(super) incarnation: Incarnation,
    pub(super) host: String,
    /// The entry of the first claim from this boot and host.
    pub(super) first: Revision,
    /// The time and entry of the latest one.
    pub(super) latest: (UnixMillis, Revision),
    /// Whether the machine renewed its session after `first`.
    pub(super) ran_beside: bool,
}

impl HostRecord {
    pub(super) fn is_other_host(&self, claim: &Claim) -> bool {
        claim.ran_beside || !self.host.is_empty() && self.host != claim.host
    }
}

/// Evidence that two hosts use one machine's name. Each has the time and entry of its latest occurrence.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HostConflict {
    /// Another host, or the same one with a new disk, waits for the name of a machine that has not renewed since.
    Waiting(UnixMillis, Revision),
    /// Another host claimed the name while the machine ran, and has not got it.
    Claimed(UnixMillis, Revision),
    /// A host that ran concurrently with the machine got the name after the machine was lost.
    TakenOver(UnixMillis, Revision),
}
