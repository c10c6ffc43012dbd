//! Creates and revokes access tokens and their console sign-ins.
//!
//! Invariant: the sessions of a revoked token get no more leases and are never renewed. Their leases pass on only
//! after their TTL, because their holders may not know of the revocation.

use super::command::{CreateKeyToken, KEYS_READ_ROLE, KEYS_ROLE};
use super::sign_in::{SignIn, SignInCommand, SignInSecret, SignInStep, SignIns};
use super::{Access, AccessToken, AccessTokens, KeyRoles, Permission, Role};
use crate::audit::{Action, Principal};
use crate::command::{Outcome, Reply};
use crate::config::Digest;
use crate::config::inputs::rights::end_rights;
use crate::event::Event;
use crate::feature::SAFEGUARDS;
use crate::lease::apply::remove_waiters;
use crate::limits::{NAME_BYTES_MAX, ROLES_MAX, SIGN_IN_LINK_MS, SIGN_INS_MAX};
use crate::name::TokenName;
use crate::record::stored::{DocRow, stored};
use crate::refusal::Refusal;
use crate::rules::SafetyRule;
use crate::session::SessionEnd;
use crate::session::apply::finish_sessions;
use crate::shares::{SMALL_SHARE, has_shares};
use crate::state::State;
use crate::state::capability::{Capability, Hooks};
use crate::timer::apply::withdraw_worker;
use crate::token::UnixMillis;

stored!(AccessTokens: current, keys, sign_ins);

impl DocRow for KeyRoles {
    const TABLE: &str = "key_roles";
    type Key = TokenName;
}

impl DocRow for SignIns {
    const TABLE: &str = "sign_ins";
    type Key = TokenName;
}

impl Capability for AccessTokens {
    // A link in a backup may have been used since.
    const HOOKS: Hooks =
        Hooks { restored: |state, _, _| state.access.sign_ins.remove_where(|_, _| true), ..Hooks::NONE };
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

    pub(crate) fn read_only_prefixes(&self, token: &TokenName) -> &[String] {
        self.access.keys.get(token).map(|roles| roles.read_only.as_slice()).unwrap_or_default()
    }

    /// Returns `roles` and the token's key roles as text. Those imply `viewer`, which is then left out.
    #[must_use]
    pub fn role_names(&self, token: &TokenName, roles: &[Role]) -> Vec<String> {
        let key_roles = self.access.keys.get(token).map(|roles| roles.names()).unwrap_or_default();
        let others = roles.iter().filter(|role| key_roles.is_empty() || **role != Role::Viewer).map(Role::to_string);
        [others.collect(), key_roles].concat()
    }

    /// Returns whether secrets are hidden from roles below `operator`, and from other local users. That is always so,
    /// except in some clusters of earlier releases until their upgrade is finished.
    #[must_use]
    pub fn restricts_reads(&self) -> bool {
        // A node without a feature level has not learned its cluster's yet.
        !(1..crate::feature::SAFE_DEFAULTS).contains(&self.feature_level()) || self.tls().trust.restricts_reads
    }
}

impl KeyRoles {
    fn names(&self) -> Vec<String> {
        let writing = self.prefixes.iter().map(|prefix| format!("{KEYS_ROLE}{prefix}"));
        writing.chain(self.read_only.iter().map(|prefix| format!("{KEYS_READ_ROLE}{prefix}"))).collect()
    }
}

pub(crate) fn create_key_token(state: &mut State, command: &CreateKeyToken, events: &mut Vec<Event>) -> Outcome {
    let CreateKeyToken { name, mut token, prefixes, read_only } = command.clone();
    if prefixes.len() + read_only.len() + token.roles.len() > ROLES_MAX {
        return Err(Refusal::Invalid(format!("a token must have 1 to {ROLES_MAX} roles")));
    }
    if prefixes
        .iter()
        .chain(&read_only)
        .any(|prefix| prefix.len() > NAME_BYTES_MAX || prefix.contains(char::is_control))
    {
        let rule = format!("at most {NAME_BYTES_MAX} bytes, and no control character");
        return Err(Refusal::Invalid(format!("the prefix of a `{KEYS_ROLE}` role must have {rule}")));
    }

    if !token.may(&Permission::Look) {
        token.roles.push(Role::Viewer);
    }
    change_token(state, &name, Some(&token), &token.by, events)?;

    let roles = KeyRoles { prefixes, read_only };
    let granted = |role| Action { action: format!("role {role}"), object: format!("token/{name}") };
    events.extend(roles.names().into_iter().map(granted).map(Event::Requested));
    state.access.keys.set(&name, roles);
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
    state.access.sign_ins.remove(name);
    if token.is_none() {
        end_rights(state, name);
    }
    if token.is_none() && state.feature_level() >= SAFEGUARDS && !SafetyRule::TokenSessions.is_disabled() {
        disown_sessions(state, name, events);
    }

    let roles = token.map(|token| token.roles).unwrap_or_default();
    events.push(Event::TokenChanged { token: name.clone(), roles, by: by.to_owned() });
    Ok(Reply::Done)
}

fn disown_sessions(state: &mut State, token: &TokenName, events: &mut Vec<Event>) {
    let owned = state.sessions().filter(|(id, _)| state.opener(**id).and_then(Principal::token) == Some(token));
    let sessions: Vec<_> = owned.map(|(id, _)| *id).collect();
    remove_waiters(state, &sessions);
    for id in &sessions {
        withdraw_worker(state, *id);
        state.sessions.set_opener(*id, Principal::RevokedToken(token.clone()));
    }

    // So many sessions would count against other clients until their TTL, which may be a day. Superseding a session
    // delays its leases for that time instead.
    if has_shares(state) && sessions.len() >= SMALL_SHARE {
        finish_sessions(state, &sessions, SessionEnd::Superseded, events);
    }
}

/// Returns the token that a sign-in acts as, with the sign-in's expiry. `None` if the secret is not valid at `now`.
#[must_use]
pub fn signed_in(state: &State, name: &TokenName, secret: SignInSecret, now: UnixMillis) -> Option<AccessToken> {
    let token = state.access().tokens.get(name)?;
    let sign_in = state.access.sign_ins.get(name)?.all.iter().find(|sign_in| sign_in.secret == Some(secret))?;
    let end =
        UnixMillis(now.0.saturating_add(sign_in.lifetime_ms().saturating_sub(sign_in.age_ms(now, state.elapsed()))));
    let until = token.until.map_or(end, |own| own.min(end));
    (until > now).then(|| AccessToken { until: Some(until), ..token.clone() })
}

pub(crate) fn apply_sign_in(state: &mut State, command: &SignInCommand, events: &mut Vec<Event>) -> Outcome {
    /// No secret has this hash.
    const NO_SECRET: Digest = Digest([0; 32]);

    let (name, now, elapsed) = (&command.token, state.now(), state.elapsed());
    let hash = state.access().tokens.get(name).map(|token| token.hash);
    if matches!(command.step, SignInStep::LocalLink(_)) && hash != Some(NO_SECRET) {
        let (roles, by) = (vec![Role::Operator], "leaseward console".to_owned());
        let token = AccessToken { hash: NO_SECRET, roles, until: None, by, made: now };
        // A new token has no sign-ins, so nothing below refuses the command.
        change_token(state, name, Some(&token), &token.by, events)?;
    } else if hash.is_none() {
        return Err(Refusal::NotFound { kind: "token".into(), name: name.to_string() });
    }

    let mut sign_ins = state.access.sign_ins.get(name).map(|stored| stored.all.clone()).unwrap_or_default();
    sign_ins.retain(|sign_in| sign_in.age_ms(now, elapsed) < sign_in.lifetime_ms());
    match command.step {
        SignInStep::Link(link) | SignInStep::LocalLink(link) => {
            let secret = Some(SignInSecret::Link(link));
            if sign_ins.iter().any(|sign_in| sign_in.secret == secret) {
                return Err(Refusal::Exists { kind: "console link of token".into(), name: name.to_string() });
            }

            // The oldest sign-in is evicted, unless it is younger than the lifetime of a link.
            if sign_ins.len() >= SIGN_INS_MAX && sign_ins.remove(0).age_ms(now, elapsed) < SIGN_IN_LINK_MS {
                let what = format!("console links per token in {} minutes", SIGN_IN_LINK_MS / 60_000);
                return Err(Refusal::TooMany { what, max: SIGN_INS_MAX as u64 });
            }
            sign_ins.push(SignIn { secret, made: (now, elapsed) });
        }
        SignInStep::Redeem(link, browser) => {
            find_sign_in(&mut sign_ins, SignInSecret::Link(link))?.secret = Some(SignInSecret::Browser(browser));
        }
        SignInStep::End(browser) => find_sign_in(&mut sign_ins, SignInSecret::Browser(browser))?.secret = None,
    }

    state.access.sign_ins.set(name, SignIns { all: sign_ins });
    Ok(Reply::Done)
}

fn find_sign_in(sign_ins: &mut [SignIn], secret: SignInSecret) -> Result<&mut SignIn, Refusal> {
    let reason = "this sign-in was already used or has expired: run `leaseward console` again";
    sign_ins.iter_mut().find(|sign_in| sign_in.secret == Some(secret)).ok_or_else(|| Refusal::Denied(reason.into()))
}
