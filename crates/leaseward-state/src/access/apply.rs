//! Creates and revokes access tokens.
//!
//! Invariant: the sessions of a revoked token get no more leases and are never renewed. They end only with their TTL,
//! because their holders may not know of the revocation.

use super::command::{CreateKeyToken, KEYS_ROLE};
use super::{Access, AccessToken, AccessTokens, KeyRoles, Permission, Role};
use crate::audit::{Action, Principal};
use crate::command::{Outcome, Reply};
use crate::event::Event;
use crate::feature::SAFEGUARDS;
use crate::lease::apply::remove_waiters;
use crate::limits::{NAME_BYTES_MAX, ROLES_MAX};
use crate::name::TokenName;
use crate::record::stored::{DocRow, stored};
use crate::refusal::Refusal;
use crate::rules::SafetyRule;
use crate::state::State;
use crate::state::capability::{Capability, Hooks};
use crate::timer::apply::withdraw_worker;

stored!(AccessTokens: current, keys);

impl DocRow for KeyRoles {
    const TABLE: &str = "key_roles";
    type Key = TokenName;
}

impl Capability for AccessTokens {
    const HOOKS: Hooks = Hooks::NONE;
}

impl State {
    /// Returns the access control state.
    #[must_use]
    pub fn access(&self) -> &Access {
        &self.access.current
    }

    pub(crate) fn key_prefixes(&self, token: &TokenName) -> &[String] {
        self.access.keys.get(token).map(|roles| roles.prefixes.as_slice()).unwrap_or_default()
    }

    /// Returns `roles` and the token's `keys:PREFIX` roles as text. Those imply `viewer`, which is then left out.
    #[doc(hidden)]
    #[must_use]
    pub fn role_names(&self, token: &TokenName, roles: &[Role]) -> Vec<String> {
        let prefixes = self.key_prefixes(token);
        let others = roles.iter().filter(|role| prefixes.is_empty() || **role != Role::Viewer).map(Role::to_string);
        others.chain(prefixes.iter().map(|prefix| format!("{KEYS_ROLE}{prefix}"))).collect()
    }
}

pub(crate) fn create_key_token(state: &mut State, command: &CreateKeyToken, events: &mut Vec<Event>) -> Outcome {
    let CreateKeyToken { name, mut token, prefixes } = command.clone();
    if prefixes.len() + token.roles.len() > ROLES_MAX {
        return Err(Refusal::Invalid(format!("a token must have 1 to {ROLES_MAX} roles")));
    }
    if prefixes.iter().any(|prefix| prefix.len() > NAME_BYTES_MAX || prefix.contains(char::is_control)) {
        let rule = format!("at most {NAME_BYTES_MAX} bytes, and no control character");
        return Err(Refusal::Invalid(format!("the prefix of a `{KEYS_ROLE}` role must have {rule}")));
    }
    if !token.may(&Permission::Look) {
        token.roles.push(Role::Viewer);
    }
    change_token(state, &name, Some(&token), &token.by, events)?;
    let granted = |prefix| Action { action: format!("role {KEYS_ROLE}{prefix}"), object: format!("token/{name}") };
    events.extend(prefixes.iter().map(granted).map(Event::Requested));
    state.access.keys.set(&name, KeyRoles { prefixes });
    Ok(Reply::Done)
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
    state.access.keys.remove(name);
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
