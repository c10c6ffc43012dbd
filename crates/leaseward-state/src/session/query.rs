//! Read-only queries about sessions.

use std::sync::Arc;

use super::{Owner, Session};
use crate::audit::Principal;
use crate::feature::IDLE_SESSIONS;
use crate::state::State;
use crate::token::SessionId;

impl State {
    /// Returns the open sessions by ascending ids, except those of key leases.
    pub fn sessions(&self) -> impl Iterator<Item = (&SessionId, &Session)> {
        self.sessions
            .all
            .iter()
            .filter(|(id, _)| self.kv.lease_of(**id).is_none())
            .map(|(name, found)| (name, &**found))
    }

    /// Returns an open session.
    #[must_use]
    pub fn session(&self, id: SessionId) -> Option<&Session> {
        self.sessions.all.get(&id).map(|found| &**found)
    }

    /// Returns the member or the bearer of a token that opened a session.
    #[must_use]
    pub fn opener(&self, session: SessionId) -> Option<&Principal> {
        self.sessions.openers.get(&session).map(Arc::as_ref)
    }

    /// Returns where a session's owner runs: a machine's name, or the host from which a client opened the session.
    #[must_use]
    pub fn session_host(&self, id: SessionId) -> Option<&str> {
        match &self.session(id)?.owner {
            Owner::Machine(machine) => Some(machine.as_str()),
            Owner::Client(_) => self.sessions.hosts.get(&id).map(|found| found.host.as_str()),
        }
    }

    /// Returns whether a session must not be renewed: its token was revoked, or it is from before a restore.
    #[must_use]
    pub fn is_session_revoked(&self, id: SessionId) -> bool {
        matches!(self.opener(id), Some(Principal::RevokedToken(_))) || self.kv.is_restored(id)
    }

    /// Returns whether a client's session has held a lease, and now has no lease, queue entry or other purpose.
    /// Letting such a session lapse is not a missed renewal.
    #[must_use]
    pub fn is_session_idle(&self, id: SessionId) -> bool {
        let Some(session) = self.session(id) else { return false };
        if let Some(lease) = self.kv.lease_of(id) {
            return self.kv.lease_keys(lease).next().is_none();
        }
        self.feature_level() >= IDLE_SESSIONS
            && matches!(session.owner, Owner::Client(_))
            && session.leases.is_empty()
            && session.leases_revision.0 > id.0
            && self.leases.awaited_by(id).is_none()
            && !self.config.is_watcher(id)
            && !self.timers.is_worker(id)
    }
}
