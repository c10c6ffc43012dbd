//! What a node tells the layers above about its backend.

use std::collections::BTreeSet;
use std::time::Duration;

use leaseward_state::Code;

use crate::database::{Health, resumes_within};
use crate::replica::Replica;
use crate::replica::shared::Shared;
use crate::storage::identity::Backend;
use crate::types::NodeId;

/// The backend of a node, and its condition.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct LeasingStatus {
    /// Where the log is.
    pub backend: Backend,
    /// The database's URL, without the password.
    pub database: Option<String>,
    /// Why this node cannot use the database now.
    pub problem: Option<(Code, String)>,
    /// Settings of the database that put commits at risk.
    pub warnings: Vec<String>,
    /// How long after a database outage renewals succeed again, at worst.
    pub resumes_within: Option<Duration>,
}

impl Replica {
    /// Describes the backend. Needs no leader.
    #[must_use]
    pub fn leasing(&self) -> LeasingStatus {
        let (database, health) =
            (self.shared.database.as_ref(), self.shared.core.get().and_then(|core| core.log.health()));
        LeasingStatus {
            backend: database.map_or(Backend::Raft, |_| Backend::Postgres),
            database: database.map(ToString::to_string),
            problem: health.and_then(Health::problem),
            warnings: health.map(Health::warnings).unwrap_or_default(),
            resumes_within: database.map(|database| resumes_within(database, self.shared.settings.timing)),
        }
    }

    /// Returns how many of `voters` must be up for the cluster to commit.
    #[must_use]
    pub fn voters_needed(&self, voters: usize) -> usize {
        self.shared.voters_needed(voters)
    }

    /// Returns whether enough voters agree on something. Those that are `silent` count against it only if commits need
    /// a majority too.
    #[must_use]
    pub fn is_agreed(&self, yes: &BTreeSet<NodeId>, silent: &BTreeSet<NodeId>) -> bool {
        self.shared.core.get().is_some_and(|core| core.log.is_agreed(&self.status().membership, yes, silent))
    }
}

impl Shared {
    pub(crate) fn voters_needed(&self, voters: usize) -> usize {
        if self.database.is_some() { 1 } else { voters / 2 + 1 }
    }
}
