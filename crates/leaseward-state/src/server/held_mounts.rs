//! Mounts that a machine cannot release after their server has ended, for example because another program uses them.
//!
//! No other machine may have the server then, so it starts again where the mounts are:
//! 1. The agent reports that only the mounts remain. That cancels a move of the server and its group.
//! 2. The leader assigns the server to the same machine. This needs no proof of death.
//! 3. The agent passes the mounts on to the new instance.
//!
//! The server's prerequisites on that machine may be the *volumes* under its mounts, such as LVM or iSCSI. Their stops
//! wait, and their moves are cancelled. If one has ended anyway, with its lease for example, the agent does not deactivate
//! it, and reports it like a mount. It then starts again in place too.
//!
//! Invariants:
//! - No prerequisite is ordered to stop while a dependent on its machine may have a mount.
//! - The lease is never free in between, so an assignment or an unfenced expiry always covers the mounts.
//! - A mount is passed on only if no other machine has had the server since. Its cache would be out of date.

pub(crate) mod query;

use crate::doc::document;
use crate::failure::Failure;
use crate::feature::HELD_MOUNTS;
use crate::token::{ClusterMillis, SessionId};

document! {
    /// The mounts that a server's last machine could not release.
    pub(crate) struct MountHold {
        /// The agent's description of the cause.
        pub(super) why: Failure = since HELD_MOUNTS,
        /// The session in which the agent reported it. `None` once the server has been assigned again.
        pub(super) session: Option<SessionId> = since HELD_MOUNTS,
        /// When the agent reported it.
        pub(super) at: ClusterMillis = since HELD_MOUNTS,
        /// Whether it has prevented a move.
        pub(super) has_failed_move: bool = since HELD_MOUNTS,
    }
}
