//! Leases: exclusive ownership of a name, tied to a session.
//!
//! Invariants:
//! - A lease has at most one grant at a time, whose token contains the revision of the granting entry.
//! - Waiters are served by priority, then in order of arrival.
//! - A lease exists only while it is held, delayed or waited for.

pub(crate) mod apply;
pub(crate) mod command;
mod query;

use std::collections::BTreeMap;
use std::sync::Arc;

use imbl::ordmap::DiffItem;
use imbl::{OrdMap, OrdSet};
use serde::{Deserialize, Serialize};

use crate::doc::document;
use crate::feature::SAFEGUARDS;
use crate::name::LeaseName;
use crate::table::{Single, Table};
use crate::token::{ClusterMillis, FencingToken, Revision, SessionId, UnixMillis};

pub use command::LeaseCommand;

/// A lease that is held, delayed or waited for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lease {
    /// The entry that made it.
    pub created: Revision,
    /// The entry that changed it last.
    pub modified: Revision,
    /// Whether the lease is held or delayed.
    pub state: LeaseState,
    /// The waiters, next one first.
    pub waiters: Vec<Waiter>,
}

/// Whether a lease is held or delayed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum LeaseState {
    /// The lease has a holder.
    Held(Grant),
    /// The holder expired, and the lease is withheld until the lock delay ends or the server's fence is proven.
    Delayed {
        /// The ended grant's token. 0 during the wait after a restore, when the last grant is unknown.
        token: FencingToken,
        /// How long the leader waits before it ends the delay, in milliseconds; 0 for a server's lease, which the
        /// failover loop ends.
        delay_ms: u64,
    },
}

/// A holder's ownership of a lease.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grant {
    /// The owning session. The grant ends with it.
    pub session: SessionId,
    /// The holder's name within the session. Two holders in one session also exclude each other.
    pub holder: String,
    /// The fencing token.
    pub token: FencingToken,
    /// When it was granted, by the proposer's clock.
    pub at: UnixMillis,
    /// The holder's metadata.
    pub meta: BTreeMap<String, String>,
    /// How long the lease is withheld after an expiry, in milliseconds.
    pub lock_delay_ms: u64,
}

/// A client that is queued for a lease.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Waiter {
    /// The session that would own the grant.
    pub session: SessionId,
    /// The holder's name within the session.
    pub holder: String,
    /// Higher goes first.
    pub priority: i32,
    /// The entry that queued it.
    pub queued: Revision,
    /// The holder's metadata.
    pub meta: BTreeMap<String, String>,
    /// The lock-delay of the grant it will get, in milliseconds.
    pub lock_delay_ms: u64,
}

/// The reason that a grant ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum GrantEnd {
    /// The holder released the lease.
    Released,
    /// Its session was not renewed in time.
    Expired,
    /// An operator revoked the lease.
    Revoked,
    /// A new incarnation of its machine appeared.
    Superseded,
}

impl Lease {
    /// Returns the current grant, if the lease is held.
    #[must_use]
    pub fn grant(&self) -> Option<&Grant> {
        match &self.state {
            LeaseState::Held(grant) => Some(grant),
            LeaseState::Delayed { .. } => None,
        }
    }
}

/// The leases that are held, delayed or awaited.
#[derive(Debug, Clone, Default)]
pub(crate) struct Leases {
    all: Table<LeaseName, Arc<Lease>>,
    bounds: Single<LeaseBounds>,
    /// The leases that each session waits for. Not stored: it follows from the waiters.
    waits: OrdMap<SessionId, OrdSet<LeaseName>>,
    /// The length of all queues together. Not stored either.
    waiter_count: usize,
}

impl Leases {
    pub(crate) fn len(&self) -> usize {
        self.all.len()
    }

    pub(crate) fn waiter_count(&self) -> usize {
        self.waiter_count
    }

    /// Returns how many queue entries a session has. It may wait for one lease under several holder names.
    pub(crate) fn waiters_of(&self, session: SessionId) -> usize {
        let awaited = self.awaited_by(session).into_iter().flatten().filter_map(|name| self.all.get(name));
        awaited.flat_map(|lease| &lease.waiters).filter(|waiter| waiter.session == session).count()
    }

    fn store(&mut self, name: &LeaseName, lease: Lease) {
        self.waiter_count += lease.waiters.len();
        self.waiter_count -= self.all.get(name).map_or(0, |old| old.waiters.len());
        self.all.insert(name.clone(), Arc::new(lease));
    }

    fn count_waiters(&self) -> usize {
        self.all.iter().map(|(_, lease)| lease.waiters.len()).sum()
    }

    pub(crate) fn awaited_by(&self, session: SessionId) -> Option<&OrdSet<LeaseName>> {
        self.waits.get(&session)
    }

    pub(crate) fn diff<'a>(&'a self, newer: &'a Self) -> impl Iterator<Item = DiffItem<'a, 'a, LeaseName, Arc<Lease>>> {
        self.all.diff(&newer.all)
    }

    /// Frees the lease of a server or a service, which has no waiters. The caller has proof that its holder stopped.
    pub(crate) fn free(&mut self, name: &LeaseName) {
        self.waiter_count -= self.all.remove(name).map_or(0, |old| old.waiters.len());
    }

    fn index_waiters(&self) -> OrdMap<SessionId, OrdSet<LeaseName>> {
        let mut waits: OrdMap<SessionId, OrdSet<LeaseName>> = OrdMap::new();
        for (name, lease) in self.all.iter() {
            for waiter in &lease.waiters {
                waits.entry(waiter.session).or_default().insert(name.clone());
            }
        }
        waits
    }
}

document! {
    /// What bounds the grants that a restore may have lost. See `lease/apply/restore_wait.rs`.
    struct LeaseBounds {
        /// The operator's limit on TTLs and lock delays, in milliseconds.
        max_ttl_ms: Option<u64> = since SAFEGUARDS,
        /// When the wait after a restore ends.
        wait_until: Option<ClusterMillis> = since SAFEGUARDS,
    }
}

/// The state of a lease that has waiters during the wait after a restore. No timer runs for it.
const WITHHELD: LeaseState = LeaseState::Delayed { token: FencingToken::UNKNOWN, delay_ms: 0 };
