//! Creates and revokes access tokens.
//!
//! Invariant: the sessions of a revoked token get no more leases and are never renewed. They end only with their TTL,
//! because their holders may not know of the revocation.

use std::sync::Arc;

use super::Outcome;
use crate::access::{Access, AccessToken};
use crate::audit::Principal;
use crate::command::Reply;
use crate::event::Event;
use crate::feature::SAFEGUARDS;
use crate::name::TokenName;
use crate::record::RecordKey;
use crate::state::State;
use crate::token::SessionId;

impl State {
    /// Returns who may ask what.
    #[must_use]
    pub fn access(&self) -> &Access {
        &self.access
    }

    pub(super) fn change_token(
        &mut self,
        name: &TokenName,
        token: Option<&AccessToken>,
        by: &str,
        events: &mut Vec<Event>,
    ) -> Outcome {
        let token = token.map(|token| AccessToken { made: self.now, ..token.clone() });
        self.access = Arc::new(self.access.with(name, token.as_ref())?);
        self.touched.insert(RecordKey::Access);
        if token.is_none() && self.feature_level >= SAFEGUARDS {
            self.disown_sessions(name);
        }
        let roles = token.map(|token| token.roles).unwrap_or_default();
        events.push(Event::TokenChanged { token: name.clone(), roles, by: by.to_owned() });
        Ok(Reply::Done)
    }

    fn disown_sessions(&mut self, token: &TokenName) {
        let owned = self.session_principals.iter().filter(|(_, owner)| owner.token() == Some(token));
        let sessions: Vec<_> = owned.map(|(id, _)| *id).collect();
        self.forget_waiters(&sessions);
        let revoked = Arc::new(Principal::RevokedToken(token.clone()));
        for id in sessions {
            self.withdraw_worker(id);
            self.session_principals.insert(id, Arc::clone(&revoked));
            self.touched.insert(RecordKey::Session(id));
        }
    }

    /// Returns whether the token that opened a session was revoked.
    #[doc(hidden)]
    #[must_use]
    pub fn is_session_revoked(&self, id: SessionId) -> bool {
        matches!(self.opener(id), Some(Principal::RevokedToken(_)))
    }
}
