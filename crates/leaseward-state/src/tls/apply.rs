//! Applies changes to the CA, the enrolments and the join tokens.

use std::sync::Arc;

use super::{
    Authority, CertificateStatus, Certificates, Enrol, Enrolment, JoinToken, JoinTokenOrigin, Subject, TlsChange,
    TlsState, Trust,
};
use crate::audit::Principal;
use crate::command::{Outcome, Reply};
use crate::config::Digest;
use crate::event::Event;
use crate::feature::JOIN_TOKEN_CREATORS;
use crate::limits::{CERTIFICATE_LIFETIME_MS, JOIN_TOKEN_KEPT_MS, MACHINES_MAX};
use crate::name::{MachineName, TokenName};
use crate::record::stored::{DocRow, stored};
use crate::refusal::{Refusal, not_found};
use crate::state::State;
use crate::state::capability::{Capability, Hooks};

fn tls_conflict(reason: impl Into<String>) -> Refusal {
    Refusal::InUse { kind: "cluster".into(), name: "tls".into(), why: reason.into() }
}

stored!(Certificates: current, enrolments, origins);

impl DocRow for JoinTokenOrigin {
    const TABLE: &str = "join_token_origins";
    type Key = TokenName;
}

impl Capability for Certificates {
    const HOOKS: Hooks = Hooks {
        // A node keeps its certificate until it leaves the membership.
        machine_removed: |state, name, _| {
            revoke_keys(state, |subject| subject.name == *name && !subject.role.is_node());
        },
        ..Hooks::NONE
    };
}

impl State {
    /// Returns the TLS policy and the join tokens.
    #[must_use]
    pub fn tls(&self) -> &TlsState {
        &self.tls.current
    }

    /// Returns the access token that created a join token, if that is known.
    #[must_use]
    pub fn join_token_creator(&self, name: &TokenName) -> Option<&TokenName> {
        self.tls.origins.get(name)?.creator.as_ref()
    }

    /// Returns the enrolment of the key with this hash.
    #[must_use]
    pub fn enrolment(&self, key: &Digest) -> Option<&Enrolment> {
        self.tls.enrolments.get(key).map(Arc::as_ref)
    }

    /// Returns all enrolments, revoked ones included.
    pub fn enrolments(&self) -> impl Iterator<Item = &Enrolment> {
        self.tls.enrolments.values().map(Arc::as_ref)
    }

    /// Returns a machine's enrolments that are not revoked.
    pub fn enrolments_of<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a Enrolment> {
        self.enrolments().filter(move |enrolment| !enrolment.revoked && enrolment.subject.name.as_str() == name)
    }

    /// Returns the CA that issues certificates.
    ///
    /// # Errors
    /// [`Refusal::InUse`] if the cluster has none.
    pub fn authority(&self) -> Result<&Authority, Refusal> {
        let none = "the cluster has no CA: run `leaseward cert init`, unless you issue the certificates yourself";
        self.tls().trust.current.as_ref().ok_or_else(|| tls_conflict(none))
    }

    /// Returns the join token, if it permits this enrolment. A retry with the same key is permitted.
    ///
    /// # Errors
    /// Why the token does not permit it.
    pub fn check_enrol(&self, enrol: &Enrol) -> Result<&JoinToken, Refusal> {
        let Enrol { token: name, subject, .. } = enrol;
        let invalid = |why: &str| Err(Refusal::JoinTokenInvalid { token: name.to_string(), why: why.to_owned() });
        let Some(token) = self.tls().join_tokens.get(name).filter(|token| token.hash == enrol.hash) else {
            return invalid("is unknown, revoked or replaced");
        };

        // A token enrols one subject. That subject may retry, because the response can be lost.
        let existing = self.enrolment(&subject.key);
        let is_retry = token.used_by.as_ref() == Some(subject) && existing.is_some_and(|existing| !existing.revoked);
        if let Some(user) = token.used_by.as_ref().filter(|_| !is_retry) {
            return Err(Refusal::JoinTokenUsed { token: name.to_string(), by: user.name.to_string() });
        }
        if token.until <= enrol.now {
            return invalid("has expired");
        }

        if subject.role > token.role {
            return invalid(&format!("is for a {}, not a {}", token.role, subject.role));
        }
        if let Some(machine) = token.machine.as_ref().filter(|machine| **machine != subject.name) {
            return invalid(&format!("is for machine {machine}, not {}", subject.name));
        }

        let in_use = |why: String| Err(Refusal::InUse { kind: "machine".into(), name: subject.name.to_string(), why });
        if existing.is_some_and(|existing| existing.revoked || existing.subject != *subject) {
            return in_use("its key is revoked, or enrolled under another name or role".into());
        }
        let conflicts =
            |other: &Enrolment| other.subject != *subject && (!token.gateway || other.subject.role.is_node());
        if !token.replace && self.enrolments_of(subject.name.as_str()).any(conflicts) {
            return in_use(format!(
                "the name is already enrolled: choose another --name, or use a token from `leaseward token create {} \
                 --join --replace`",
                subject.name
            ));
        }

        Ok(token)
    }

    /// Returns whether a rotation is in progress and its current phase awaits no machine.
    #[must_use]
    pub fn can_advance_rotation(&self) -> bool {
        self.tls().trust.is_rotating() && !self.enrolments().any(|enrolment| self.tls().trust.awaits(enrolment))
    }
}

pub(crate) fn change_tls(state: &mut State, change: &TlsChange, events: &mut Vec<Event>) -> Outcome {
    let text = match change {
        TlsChange::Init { trust, founder, replace } => init_tls(state, trust, founder, *replace)?,
        TlsChange::Raise { mode, restrict_reads } => {
            let trust = trust_mut(state);
            trust.mode = trust.mode.max(*mode);
            trust.restricts_reads |= restrict_reads;
            format!("TLS mode is {}", trust.mode)
        }
        TlsChange::JoinToken(name, token) => change_join_token(state, name, token.as_ref())?,
        TlsChange::Enrol(enrol) => {
            let used = JoinToken { used_by: Some(enrol.subject.clone()), ..state.check_enrol(enrol)?.clone() };
            enrol_subject(state, &enrol.subject, used.replace);
            state.tls.current.edit().join_tokens.insert(enrol.token.clone(), used);
            format!("{} enrolled as a {} with join token {}", enrol.subject.name, enrol.subject.role, enrol.token)
        }
        TlsChange::Report(subject, status) => return report_certificate(state, subject, *status),
        TlsChange::Renew(name) => {
            state.authority()?;
            name.iter().try_for_each(|name| check_enrolled(state, name))?;
            update_enrolments(
                state,
                |subject| name.as_ref().is_none_or(|name| subject.name == *name),
                |enrolment| enrolment.renew = true,
            );
            format!("certificate renewal requested for {}", name.as_ref().map_or("all machines", MachineName::as_str))
        }
        TlsChange::Revoke(name) => {
            check_enrolled(state, name)?;
            revoke_keys(state, |subject| subject.name == *name);
            format!("certificate of {name} revoked")
        }
        TlsChange::Rotate(next) => {
            if state.authority()?.id == next.id {
                return Err(tls_conflict("the new CA has the same key as the current one"));
            }
            if state.tls().trust.previous.is_some() {
                return Err(tls_conflict("the previous CA rotation has not finished"));
            }
            trust_mut(state).next = Some(next.clone());
            format!("CA rotation started: machines trust both CAs{}", end_unused_join_tokens(state))
        }
        TlsChange::AdvanceRotation => advance_rotation(state)?,
    };

    let Certificates { current, origins, .. } = &mut state.tls;
    origins.remove_where(|name, _| !current.join_tokens.contains_key(name));
    events.push(Event::TlsChanged { text });
    Ok(Reply::Done)
}

/// Records the caller whose change has just been applied, if it created a join token.
pub(crate) fn record_creator(state: &mut State, principal: &Principal, change: &TlsChange) {
    if let TlsChange::JoinToken(name, Some(_)) = change
        && state.feature_level() >= JOIN_TOKEN_CREATORS
    {
        state.tls.origins.set(name, JoinTokenOrigin { creator: principal.token().cloned() });
    }
}

/// Revokes the unused join tokens, because a former administrator could use one to enrol a voter and fetch the new CA's
/// key. Returns the end of the event's text.
fn end_unused_join_tokens(state: &mut State) -> String {
    let unused = state.tls().join_tokens.values().filter(|token| token.used_by.is_none()).count();
    if unused == 0 || state.feature_level() < JOIN_TOKEN_CREATORS {
        return String::new();
    }
    state.tls.current.edit().join_tokens.retain(|_, token| token.used_by.is_some());
    format!("; unused join tokens revoked: {unused}")
}

fn init_tls(state: &mut State, trust: &Trust, founder: &Subject, replace: bool) -> Result<String, Refusal> {
    if !replace && (state.tls().trust.current.is_some() || !state.tls.enrolments.is_empty()) {
        return Err(tls_conflict("TLS is already set up: see `leaseward cert ls`"));
    }
    if !CERTIFICATE_LIFETIME_MS.contains(&trust.lifetime_ms) {
        return Err(Refusal::Invalid("the certificate lifetime must be between 10s and 365d".into()));
    }
    let is_same_ca = state.tls().trust.authorities().any(|old| trust.authorities().any(|new| new.id == old.id));
    // The other nodes of a restored cluster must join again. Its members stay if their certificates do.
    revoke_keys(state, |subject| subject != founder && (subject.role.is_node() || !is_same_ca));
    let (revision, mode) = (state.revision(), trust.mode.max(state.tls().trust.mode));
    *state.tls.current.edit() =
        TlsState { trust: Arc::new(Trust { revision, mode, ..trust.clone() }), ..TlsState::default() };
    enrol_subject(state, founder, true);
    Ok(format!("CA set up on {}; TLS mode is {mode}", founder.name))
}

fn change_join_token(state: &mut State, name: &TokenName, token: Option<&JoinToken>) -> Result<String, Refusal> {
    state.authority()?;
    let mut tokens = state.tls().join_tokens.clone();
    let text = match token {
        Some(token) if token.replace && token.machine.is_none() => {
            return Err(Refusal::Invalid("a join token that replaces a machine must name it".into()));
        }
        Some(token) if token.gateway && (token.machine.is_none() || token.role.is_node()) => {
            return Err(Refusal::Invalid("a join token for a gateway must name a member".into()));
        }
        Some(token) => {
            // The state's clock may be ahead, so the new token's time bounds it.
            let now = state.now().min(token.until);
            tokens.retain(|_, old| old.until.0.saturating_add(JOIN_TOKEN_KEPT_MS) > now.0);
            tokens.insert(name.clone(), token.clone());
            if tokens.len() > MACHINES_MAX {
                return Err(Refusal::TooMany { what: "join tokens".into(), max: MACHINES_MAX as u64 });
            }
            format!("join token {name} created for a {}", token.role)
        }
        None => {
            tokens.remove(name).ok_or_else(|| not_found("token", name))?;
            format!("join token {name} revoked")
        }
    };
    state.tls.current.edit().join_tokens = tokens;
    state.tls.origins.remove(name);
    Ok(text)
}

fn enrol_subject(state: &mut State, subject: &Subject, replace: bool) {
    revoke_keys(state, |other| replace && other.name == subject.name && other.key != subject.key);
    if state.enrolment(&subject.key).is_none() {
        add_enrolment(state, subject);
    }
}

/// Also deletes the machine's keys whose certificates have expired.
fn add_enrolment(state: &mut State, subject: &Subject) {
    let has_expired = |old: &Enrolment| old.status.is_some_and(|status| status.expires < state.now());
    let expired = state.enrolments().filter(|old| old.subject.name == subject.name && has_expired(old));
    for key in expired.map(|old| old.subject.key).collect::<Vec<_>>() {
        state.tls.enrolments.remove(&key);
    }
    put_enrolment(state, Enrolment { subject: subject.clone(), status: None, renew: false, revoked: false });
}

fn report_certificate(state: &mut State, subject: &Subject, status: CertificateStatus) -> Outcome {
    if state.tls().trust.current.is_none() && state.enrolment(&subject.key).is_none() {
        add_enrolment(state, subject);
    }
    let Some(existing) =
        state.enrolment(&subject.key).filter(|existing| !existing.revoked && existing.subject == *subject)
    else {
        return Err(Refusal::Denied(format!("the key of {} is not enrolled", subject.name)));
    };
    let renew = existing.renew && existing.status.is_some_and(|old| old.fingerprint == status.fingerprint);
    put_enrolment(state, Enrolment { status: Some(status), renew, ..existing.clone() });
    Ok(Reply::Done)
}

fn advance_rotation(state: &mut State) -> Result<String, Refusal> {
    if !state.can_advance_rotation() {
        return Err(Refusal::Outdated("no CA rotation is ready for its next phase".into()));
    }
    let trust = trust_mut(state);
    trust.previous = trust.next.take().and_then(|next| trust.current.replace(next));
    Ok(match trust.previous {
        Some(_) => "CA rotation: the new CA issues certificates".to_owned(),
        None => format!("CA rotation finished: the old CA is no longer trusted{}", end_unused_join_tokens(state)),
    })
}

fn check_enrolled(state: &State, name: &MachineName) -> Result<(), Refusal> {
    let missing = || not_found("certificate", name);
    state.enrolments_of(name.as_str()).next().map(drop).ok_or_else(missing)
}

fn revoke_keys(state: &mut State, filter: impl Fn(&Subject) -> bool) {
    update_enrolments(state, filter, |enrolment| enrolment.revoked = true);
}

fn update_enrolments(state: &mut State, filter: impl Fn(&Subject) -> bool, update: impl Fn(&mut Enrolment)) {
    let chosen: Vec<_> =
        state.enrolments().filter(|enrolment| !enrolment.revoked && filter(&enrolment.subject)).cloned().collect();
    for mut enrolment in chosen {
        update(&mut enrolment);
        put_enrolment(state, enrolment);
    }
}

fn put_enrolment(state: &mut State, enrolment: Enrolment) {
    state.tls.enrolments.insert(enrolment.subject.key, Arc::new(enrolment));
}

fn trust_mut(state: &mut State) -> &mut Trust {
    let revision = state.revision();
    let trust = Arc::make_mut(&mut state.tls.current.edit().trust);
    trust.revision = revision;
    trust
}
