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

/// A lease that is held, delayed or waited for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lease {
    /// The entry that made it.
    pub created: Revision,
    /// The entry that changed it last.
    pub modified: Revision,
    /// Whether somebody holds it.
    pub state: LeaseState,
    /// Who waits, next one first.
    pub waiters: Vec<Waiter>,
}

/// Whether somebody holds a lease.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum LeaseState {
    /// Somebody holds it.
    Held(Grant),
    /// Its holder expired and nobody may have it yet: the lock-delay runs, or a server's fence is not proven.
    Delayed {
        /// The token that is over. 0 during the wait after a restore, when the last grant is unknown.
        token: FencingToken,
        /// How long the leader waits before it ends the delay, in milliseconds; 0 for a server's lease, which the
        /// master ends.
        delay_ms: u64,
    },
}

/// Somebody's right to a lease.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grant {
    /// The session it lives and dies with.
    pub session: SessionId,
    /// Who in that session; two holders of one session exclude each other too.
    pub holder: String,
    /// The fencing token.
    pub token: FencingToken,
    /// When it was granted, by the proposer's clock.
    pub at: UnixMillis,
    /// The holder's own notes.
    pub meta: BTreeMap<String, String>,
    /// After an expiry nobody gets it for so long, in milliseconds.
    pub lock_delay_ms: u64,
}

/// Somebody who waits for a lease.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Waiter {
    /// The session it would live and die with.
    pub session: SessionId,
    /// Who in that session.
    pub holder: String,
    /// Higher goes first.
    pub priority: i32,
    /// The entry that queued it.
    pub queued: Revision,
    /// The holder's own notes.
    pub meta: BTreeMap<String, String>,
    /// The lock-delay of the grant it will get, in milliseconds.
    pub lock_delay_ms: u64,
}

/// Why a grant is over.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum GrantEnd {
    /// Its holder gave it back.
    Released,
    /// Its session was not renewed in time.
    Expired,
    /// An operator took it away.
    Revoked,
    /// A new incarnation of its machine appeared.
    Superseded,
}

impl Lease {
    /// Returns the present grant, if somebody holds it.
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
    /// What each session waits for. Not stored: it follows from the waiters.
    waits: OrdMap<SessionId, OrdSet<LeaseName>>,
}

impl Leases {
    pub(crate) fn awaited_by(&self, session: SessionId) -> Option<&OrdSet<LeaseName>> {
        self.waits.get(&session)
    }

    pub(crate) fn diff<'a>(&'a self, newer: &'a Self) -> impl Iterator<Item = DiffItem<'a, 'a, LeaseName, Arc<Lease>>> {
        self.all.diff(&newer.all)
    }

    /// Frees the lease of a server or a service, which has no waiters. The caller has proof that its holder stopped.
    pub(crate) fn free(&mut self, name: &LeaseName) {
        self.all.remove(name);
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
