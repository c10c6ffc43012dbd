//! The renewal of a session, and what a voter tells the next leader about the renewals that it confirmed.

use leaseward_state::{FencingToken, LeaseName, Revision, SessionId};
use serde::{Deserialize, Serialize};

/// A renewal of one session.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Renewal {
    /// The session to renew.
    pub session: SessionId,
    /// The revision of its leases that the holder knows.
    pub known: Revision,
}

/// The result of one renewal.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Renewed {
    /// The session is valid for another full TTL. The holder must count from when it sent the renewal (rule R1).
    Alive {
        /// The session's leases, if they changed since the revision that the holder knows.
        leases: Option<HeldLeases>,
        /// The revision of the machine's orders, if it is a machine's session.
        orders: Revision,
    },
    /// The session has ended, or the leader has begun to end it. The holder must give up its leases.
    Over,
}

/// The leases that a session holds.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeldLeases {
    /// The revision at which they last changed.
    pub revision: Revision,
    /// Each lease with its fencing token.
    pub leases: Vec<(LeaseName, FencingToken)>,
}

/// How long ago a voter last acknowledged a leader, in milliseconds. Never an overestimate (rule R4).
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaderAckAges {
    /// The ages for individually tracked sessions.
    pub named_ms: Vec<(SessionId, u64)>,
    /// The age for all other sessions.
    pub others_ms: u64,
}
