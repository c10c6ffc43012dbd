//! Creates and revokes access tokens.
//!
//! Invariant: the sessions of a revoked token get no more leases and are never renewed. They end only with their TTL,
//! because their holders may not know of the revocation.

use super::{Access, AccessToken, AccessTokens};
use crate::audit::Principal;
use crate::command::{Outcome, Reply};
use crate::event::Event;
use crate::feature::SAFEGUARDS;
use crate::lease::apply::remove_waiters;
use crate::name::TokenName;
use crate::record::stored::stored;
use crate::rules::SafetyRule;
use crate::state::State;
use crate::state::capability::{Capability, Hooks};
use crate::timer::apply::withdraw_worker;

stored!(AccessTokens: current);

impl Capability for AccessTokens {
    const HOOKS: Hooks = Hooks::NONE;
}

impl State {
    /// Returns the access control state.
    #[must_use]
    pub fn access(&self) -> &Access {
        &self.access.current
    }
}

pub(crate) fn change_token(
    state: &mut State,
    name: &TokenName,
    token: Option<&AccessToken>,
    by: &str,
    events: &mut Vec<Event>,
) -> Outcome {
    let token = token.map(|token| AccessToken { made: state.now(), ..token.clone() });
    *state.access.current.edit() = state.access().with(name, token.as_ref())?;
    if token.is_none() && state.feature_level() >= SAFEGUARDS && !SafetyRule::TokenSessions.is_disabled() {
        disown_sessions(state, name);
    }
    let roles = token.map(|token| token.roles).unwrap_or_default();
    events.push(Event::TokenChanged { token: name.clone(), roles, by: by.to_owned() });
    Ok(Reply::Done)
}

fn disown_sessions(state: &mut State, token: &TokenName) {
    let owned = state.sessions().filter(|(id, _)| state.opener(**id).and_then(Principal::token) == Some(token));
    let sessions: Vec<_> = owned.map(|(id, _)| *id).collect();
    remove_waiters(state, &sessions);
    for id in sessions {
        withdraw_worker(state, id);
        state.sessions.set_opener(id, Principal::RevokedToken(token.clone()));
    }
}
