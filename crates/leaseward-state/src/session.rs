//! Sessions, the unit of renewal. Each agent or client program has one, which holds any number of leases.
//!
//! Invariant: only a log entry ends a session, and the state has no deadlines. The leader decides when to propose
//! that entry (rules R3 to R6, in `leaseward-raft`).

pub(crate) mod apply;
mod query;
mod records;

use std::sync::Arc;

use imbl::ordmap::DiffItem;
use imbl::{OrdMap, OrdSet};
use serde::{Deserialize, Serialize};

use crate::audit::Principal;
use crate::doc::document;
use crate::feature::SESSION_HOSTS;
use crate::limits::{TTL_MS_MAX, TTL_MS_MIN};
use crate::name::{LeaseName, MachineName};
use crate::refusal::Refusal;
use crate::table::Table;
use crate::token::{Revision, SessionId, UnixMillis};

/// An open session.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Session {
    /// The revision that opened it.
    pub id: SessionId,
    /// The owner.
    pub owner: Owner,
    /// Time to live after a renewal was sent, in milliseconds.
    pub ttl_ms: u64,
    /// When it was opened, by the proposer's clock.
    pub opened_at: UnixMillis,
    /// The leases it holds, servers' leases included.
    pub leases: OrdSet<LeaseName>,
    /// The entry that last changed `leases`. A holder that has seen it has the current list.
    pub leases_revision: Revision,
}

/// The owner of a session.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Owner {
    /// A machine's agent.
    Machine(MachineName),
    /// A client program, by the name it gives itself: shown to people, never compared.
    Client(String),
}

impl Owner {
    /// Returns the owner's display name.
    #[must_use]
    pub fn name(&self) -> &str {
        match self {
            Self::Machine(machine) => machine.as_str(),
            Self::Client(name) => name,
        }
    }
}

/// The reason that a session ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum SessionEnd {
    /// Its owner ended it.
    Ended,
    /// It was not renewed in time.
    Expired,
    /// A new incarnation of its machine opened another one, or it was one of very many whose token was revoked.
    Superseded,
    /// Its client stopped renewing it after its last lease ended, so nothing was lost.
    Idle,
}

/// Identifies one boot of a machine. Only a change from one known ID to another proves a reboot.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum BootId {
    /// The kernel's random ID.
    Known(String),
    /// The machine's ID cannot be read.
    Unknown {
        /// The machine's name.
        machine: String,
    },
    /// None was reported.
    #[default]
    Missing,
}

impl BootId {
    pub(crate) fn is_known(&self) -> bool {
        matches!(self, Self::Known(_))
    }
}

/// Identifies one run of an agent within one boot of its machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Incarnation {
    /// The boot.
    pub boot_id: BootId,
    /// The upper half is a random number, chosen by an agent that has no record of an earlier run. The lower half
    /// counts the sessions that this agent and its successors have requested since.
    pub instance: u128,
}

impl Incarnation {
    /// Returns whether this run succeeds `earlier` in the same boot and has its records, so that it can find what that
    /// run left behind. Two agents that share a machine name by mistake do not succeed each other.
    #[must_use]
    pub fn follows(&self, earlier: &Self) -> bool {
        let agent = |incarnation: &Self| incarnation.instance >> 64;
        self.boot_id == earlier.boot_id && agent(self) == agent(earlier) && self.instance > earlier.instance
    }
}

document! {
    /// Where a client's session was opened.
    struct SessionHost {
        host: String = since SESSION_HOSTS,
    }
}

/// The open sessions.
#[derive(Debug, Clone, Default)]
pub(crate) struct Sessions {
    all: Table<SessionId, Arc<Session>>,
    /// The members and tokens that opened client sessions. They are stored in the sessions' records.
    openers: OrdMap<SessionId, Arc<Principal>>,
    hosts: Table<SessionId, Arc<SessionHost>>,
}

impl Sessions {
    pub(crate) fn len(&self) -> usize {
        self.all.len()
    }

    pub(crate) fn diff<'a>(
        &'a self,
        newer: &'a Self,
    ) -> impl Iterator<Item = DiffItem<'a, 'a, SessionId, Arc<Session>>> {
        self.all.diff(&newer.all)
    }

    pub(crate) fn openers(&self) -> impl Iterator<Item = (SessionId, &Principal)> {
        self.openers.iter().map(|(id, opener)| (*id, &**opener))
    }

    pub(crate) fn set_opener(&mut self, id: SessionId, opener: Principal) {
        if self.all.get_mut(&id).is_some() {
            self.openers.insert(id, Arc::new(opener));
        }
    }

    pub(crate) fn set_ttl(&mut self, id: SessionId, ttl_ms: u64) {
        if let Some(session) = self.all.get_mut(&id) {
            Arc::make_mut(session).ttl_ms = ttl_ms;
        }
    }

    pub(crate) fn add_lease(&mut self, lease: &LeaseName, id: SessionId, revision: Revision) {
        let session = Arc::make_mut(self.all.get_mut(&id).expect("grants go to open sessions only"));
        session.leases.insert(lease.clone());
        session.leases_revision = revision;
    }

    pub(crate) fn remove_lease(&mut self, lease: &LeaseName, id: SessionId, revision: Revision) {
        if let Some(session) = self.all.get_mut(&id).map(Arc::make_mut) {
            session.leases.remove(lease);
            session.leases_revision = revision;
        }
    }
}

/// Returns whether a session may have this time to live.
pub(crate) fn check_ttl(ttl_ms: u64) -> Result<(), Refusal> {
    if (TTL_MS_MIN..=TTL_MS_MAX).contains(&ttl_ms) {
        return Ok(());
    }
    Err(Refusal::Ttl { ttl_ms, min_ms: TTL_MS_MIN, max_ms: TTL_MS_MAX })
}
