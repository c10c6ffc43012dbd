//! Read-only queries about leases.

use std::time::Duration;

use super::Lease;
use crate::limits::TTL_MS_MAX;
use crate::name::LeaseName;
use crate::refusal::Refusal;
use crate::rules::SafetyRule;
use crate::session::Session;
use crate::state::State;
use crate::token::FencingToken;

impl State {
    /// Returns the leases by ascending names.
    pub fn leases(&self) -> impl Iterator<Item = (&LeaseName, &Lease)> {
        self.leases.all.iter().map(|(name, found)| (name, &**found))
    }

    /// Returns a lease that is held, delayed or waited for.
    #[must_use]
    pub fn lease(&self, name: &LeaseName) -> Option<&Lease> {
        self.leases.all.get(name).map(|found| &**found)
    }

    /// Returns the token under which a lease is held now.
    #[must_use]
    pub fn token(&self, lease: &LeaseName) -> Option<FencingToken> {
        Some(self.lease(lease)?.grant()?.token)
    }

    /// Refuses a write that is fenced by `token`, unless the lease is held under it.
    pub(crate) fn check_fence(&self, lease: &LeaseName, token: FencingToken) -> Result<(), Refusal> {
        let current = self.token(lease);
        if current == Some(token) || SafetyRule::FencedWrite.is_disabled() {
            return Ok(());
        }
        Err(Refusal::StaleToken { lease: lease.to_string(), given: token, current })
    }

    /// Returns the leases whose sessions are `session`'s, with their tokens, ascending.
    #[must_use]
    pub fn held(&self, session: &Session) -> Vec<(LeaseName, FencingToken)> {
        session.leases.iter().filter_map(|name| Some((name.clone(), self.token(name)?))).collect()
    }

    /// Returns the longest TTL with which a client may acquire a lease, in milliseconds.
    #[must_use]
    pub fn max_ttl_ms(&self) -> u64 {
        self.leases.bounds.max_ttl_ms.unwrap_or(TTL_MS_MAX)
    }

    /// Returns what is left of the wait after a restore, as of the last entry. `None` if leases are granted.
    #[must_use]
    pub fn restore_wait(&self) -> Option<Duration> {
        self.leases.bounds.wait_until.map(|until| Duration::from_millis(until.0.saturating_sub(self.elapsed().0)))
    }
}
