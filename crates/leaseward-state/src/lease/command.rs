//! The commands of leases.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::command::info::{CommandInfo, Proposer};
use crate::doc::Document;
use crate::feature::{NOTIFICATIONS, SAFEGUARDS};
use crate::name::LeaseName;
use crate::token::SessionId;

/// Takes a lease, or queues for it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Acquire {
    /// The lease.
    pub lease: LeaseName,
    /// The session that owns the grant.
    pub session: SessionId,
    /// The holder within that session.
    pub holder: String,
    /// Whether to queue if the lease has another holder.
    pub wait: bool,
    /// Higher goes first in the queue.
    pub priority: i32,
    /// How long the lease is withheld after an expiry, in milliseconds.
    pub lock_delay_ms: u64,
    /// The holder's metadata.
    pub meta: BTreeMap<String, String>,
}

/// An operator's command that concerns all clients' leases.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum LeaseCommand {
    /// Limits the TTL and the lock delay, which shortens the wait after a restore.
    SetMaxTtl {
        /// The limit, in milliseconds.
        ttl_ms: u64,
    },
    /// Ends the wait after a restore. The operator confirms that every earlier lease holder has stopped.
    EndRestoreWait,
    /// As `SetMaxTtl`, but only if the limit is unchanged. A transaction may contain it.
    ReplaceMaxTtl {
        /// The current limit, in milliseconds.
        from_ms: u64,
        /// The new limit, in milliseconds.
        to_ms: u64,
    },
}

impl Document for LeaseCommand {
    fn level(&self) -> u32 {
        match self {
            Self::SetMaxTtl { .. } | Self::EndRestoreWait => SAFEGUARDS,
            Self::ReplaceMaxTtl { .. } => NOTIFICATIONS,
        }
    }
}

impl LeaseCommand {
    pub(crate) fn info(&self) -> CommandInfo<'_> {
        match self {
            Self::SetMaxTtl { .. } => Proposer::Operator.command("set_max_ttl"),
            Self::ReplaceMaxTtl { .. } => Proposer::Operator.command("set_max_ttl").in_transactions(),
            Self::EndRestoreWait => Proposer::Operator.command("end_restore_wait"),
        }
    }
}
