//! The reset of a connected machine whose agent cannot end a server, as happens on dead storage.
//!
//! 1. The leader drains the machine, so that its other work moves without a loss.
//! 2. The leader ends the machine's session. The stuck instance then outlives its deadline, so a watchdog resets the
//!    host, and the fence hook runs even if the agent connects again.
//! 3. The drain ends once nothing is stuck. A machine that a hook has cut off stays drained until it has booted.
//!
//! Invariants:
//! - Only the machine's own agent can cause a reset, and only in the boot on which it has reported.
//! - A pause of any server on the machine prevents a reset, and ends one that has begun.

pub(crate) mod query;

use serde::{Deserialize, Serialize};

use super::Cordon;
use crate::doc::document;
use crate::feature::PROOFS;
use crate::session::BootId;

document! {
    /// A reset that has begun.
    pub struct Reset {
        /// The boot that is stuck.
        pub(super) boot_id: BootId = since PROOFS,
        /// The cordon that the machine gets back afterwards.
        pub(super) cordon: Option<Cordon> = since PROOFS,
        /// Whether the hand-over has ended, so that the machine may be switched off.
        pub is_due: bool = since PROOFS,
        /// Whether a fence hook has succeeded against the machine.
        pub is_fenced: bool = since PROOFS,
    }
}

/// A step of a reset.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ResetStep {
    /// Drains the machine.
    HandOver,
    /// Ends its session, and lets fence hooks run against it.
    Fence,
    /// Restores its cordon.
    End,
}
