//! Applies changes to the CA, the enrolments and the join tokens.

use std::sync::Arc;

use super::Outcome;
use crate::command::Reply;
use crate::config::Digest;
use crate::event::Event;
use crate::limits::{CERTIFICATE_LIFETIME_MS, JOIN_TOKEN_KEPT_MS, MACHINES_MAX};
use crate::name::{MachineName, TokenName};
use crate::record::RecordKey;
use crate::refusal::Refusal;
use crate::state::State;
use crate::tls::{Authority, CertificateStatus, Enrol, Enrolment, JoinToken, Subject, TlsChange, TlsState, Trust};

fn not_now(why: impl Into<String>) -> Refusal {
    Refusal::InUse { kind: "cluster".into(), name: "tls".into(), why: why.into() }
}

impl State {
    /// Returns the TLS policy and the join tokens.
    #[must_use]
    pub fn tls(&self) -> &TlsState {
        &self.tls
    }

    /// Returns the enrolment of the key with this hash.
    #[must_use]
    pub fn enrolment(&self, key: &Digest) -> Option<&Enrolment> {
        self.enrolments.get(key).map(Arc::as_ref)
    }

    /// Returns all enrolments, revoked ones included.
    pub fn enrolments(&self) -> impl Iterator<Item = &Enrolment> {
        self.enrolments.values().map(Arc::as_ref)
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
        self.tls.trust.current.as_ref().ok_or_else(|| not_now(none))
    }

    /// Returns the join token, if it permits this enrolment. A retry with the same key is permitted.
    ///
    /// # Errors
    /// Why the token does not permit it.
    pub fn check_enrol(&self, enrol: &Enrol) -> Result<&JoinToken, Refusal> {
        let Enrol { token: name, subject, .. } = enrol;
        let invalid = |why: &str| Err(Refusal::JoinTokenInvalid { token: name.to_string(), why: why.to_owned() });
        let Some(token) = self.tls.join_tokens.get(name).filter(|token| token.hash == enrol.hash) else {
            return invalid("is unknown, revoked or replaced");
        };
        let known = self.enrolment(&subject.key);
        let is_retry = token.used_by.as_ref() == Some(subject) && known.is_some_and(|known| !known.revoked);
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
        if known.is_some_and(|known| known.revoked || known.subject != *subject) {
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

    pub(super) fn change_tls(&mut self, change: &TlsChange, events: &mut Vec<Event>) -> Outcome {
        let text = match change {
            TlsChange::Init { trust, founder, replace } => self.init_tls(trust, founder, *replace)?,
            TlsChange::Raise { mode, restrict_reads } => {
                let trust = self.trust_mut();
                trust.mode = trust.mode.max(*mode);
                trust.restricts_reads |= restrict_reads;
                format!("TLS mode is {}", trust.mode)
            }
            TlsChange::JoinToken(name, token) => self.change_join_token(name, token.as_ref())?,
            TlsChange::Enrol(enrol) => {
                let used = JoinToken { used_by: Some(enrol.subject.clone()), ..self.check_enrol(enrol)?.clone() };
                self.enrol(&enrol.subject, used.replace);
                self.tls_mut().join_tokens.insert(enrol.token.clone(), used);
                format!("{} enrolled as a {} with join token {}", enrol.subject.name, enrol.subject.role, enrol.token)
            }
            TlsChange::Report(subject, status) => return self.report_certificate(subject, *status),
            TlsChange::Renew(name) => {
                self.authority()?;
                name.iter().try_for_each(|name| self.check_enrolled(name))?;
                self.update_enrolments(|it| name.as_ref().is_none_or(|name| it.name == *name), |it| it.renew = true);
                format!(
                    "certificate renewal requested for {}",
                    name.as_ref().map_or("all machines", MachineName::as_str)
                )
            }
            TlsChange::Revoke(name) => {
                self.check_enrolled(name)?;
                self.revoke_keys(|subject| subject.name == *name);
                format!("certificate of {name} revoked")
            }
            TlsChange::Rotate(next) => {
                if self.authority()?.id == next.id {
                    return Err(not_now("the new CA has the same key as the current one"));
                }
                if self.tls.trust.previous.is_some() {
                    return Err(not_now("the previous CA rotation has not finished"));
                }
                self.trust_mut().next = Some(next.clone());
                "CA rotation started: machines trust both CAs".to_owned()
            }
            TlsChange::AdvanceRotation => self.advance_rotation()?.to_owned(),
        };
        events.push(Event::TlsChanged { text });
        Ok(Reply::Done)
    }

    fn init_tls(&mut self, trust: &Trust, founder: &Subject, replace: bool) -> Result<String, Refusal> {
        if !replace && (self.tls.trust.current.is_some() || !self.enrolments.is_empty()) {
            return Err(not_now("TLS is already set up: see `leaseward cert ls`"));
        }
        if !CERTIFICATE_LIFETIME_MS.contains(&trust.lifetime_ms) {
            return Err(Refusal::Invalid("the certificate lifetime must be between 10s and 365d".into()));
        }
        let is_same_ca = self.tls.trust.authorities().any(|old| trust.authorities().any(|new| new.id == old.id));
        // The other nodes of a restored cluster must join again. Its members stay if their certificates do.
        self.revoke_keys(|subject| subject != founder && (subject.role.is_node() || !is_same_ca));
        let (revision, mode) = (self.revision, trust.mode.max(self.tls.trust.mode));
        *self.tls_mut() =
            TlsState { trust: Arc::new(Trust { revision, mode, ..trust.clone() }), ..TlsState::default() };
        self.enrol(founder, true);
        Ok(format!("CA set up on {}; TLS mode is {mode}", founder.name))
    }

    fn change_join_token(&mut self, name: &TokenName, token: Option<&JoinToken>) -> Result<String, Refusal> {
        self.authority()?;
        let mut tokens = self.tls.join_tokens.clone();
        let text = match token {
            Some(token) if token.replace && token.machine.is_none() => {
                return Err(Refusal::Invalid("a join token that replaces a machine must name it".into()));
            }
            Some(token) if token.gateway && (token.machine.is_none() || token.role.is_node()) => {
                return Err(Refusal::Invalid("a join token for a gateway must name a member".into()));
            }
            Some(token) => {
                // The state's clock stays ahead after one fast clock, so the new token's time bounds it.
                let now = self.now.min(token.until);
                tokens.retain(|_, old| old.until.0.saturating_add(JOIN_TOKEN_KEPT_MS) > now.0);
                tokens.insert(name.clone(), token.clone());
                if tokens.len() > MACHINES_MAX {
                    return Err(Refusal::TooMany { what: "join tokens".into(), max: MACHINES_MAX as u64 });
                }
                format!("join token {name} created for a {}", token.role)
            }
            None => {
                tokens
                    .remove(name)
                    .ok_or_else(|| Refusal::NotFound { kind: "token".into(), name: name.to_string() })?;
                format!("join token {name} revoked")
            }
        };
        self.tls_mut().join_tokens = tokens;
        Ok(text)
    }

    fn enrol(&mut self, subject: &Subject, replace: bool) {
        self.revoke_keys(|other| replace && other.name == subject.name && other.key != subject.key);
        if self.enrolment(&subject.key).is_none() {
            self.add_enrolment(subject);
        }
    }

    /// Also forgets the machine's keys whose certificates have expired.
    fn add_enrolment(&mut self, subject: &Subject) {
        let has_expired = |old: &Enrolment| old.status.is_some_and(|status| status.expires < self.now);
        let expired = self.enrolments().filter(|old| old.subject.name == subject.name && has_expired(old));
        for key in expired.map(|old| old.subject.key).collect::<Vec<_>>() {
            self.enrolments.remove(&key);
            self.touched.insert(RecordKey::Enrolment(key));
        }
        self.put_enrolment(Enrolment { subject: subject.clone(), status: None, renew: false, revoked: false });
    }

    fn report_certificate(&mut self, subject: &Subject, status: CertificateStatus) -> Outcome {
        if self.tls.trust.current.is_none() && self.enrolment(&subject.key).is_none() {
            self.add_enrolment(subject);
        }
        let Some(known) = self.enrolment(&subject.key).filter(|known| !known.revoked && known.subject == *subject)
        else {
            return Err(Refusal::Denied(format!("the key of {} is not enrolled", subject.name)));
        };
        let renew = known.renew && known.status.is_some_and(|old| old.fingerprint == status.fingerprint);
        self.put_enrolment(Enrolment { status: Some(status), renew, ..known.clone() });
        Ok(Reply::Done)
    }

    /// Returns whether a rotation is in progress and its current phase awaits no machine.
    #[must_use]
    pub fn can_advance_rotation(&self) -> bool {
        self.tls.trust.is_rotating() && !self.enrolments().any(|enrolment| self.tls.trust.awaits(enrolment))
    }

    fn advance_rotation(&mut self) -> Result<&'static str, Refusal> {
        if !self.can_advance_rotation() {
            return Err(Refusal::Outdated("no CA rotation is ready for its next phase".into()));
        }
        let trust = self.trust_mut();
        trust.previous = trust.next.take().and_then(|next| trust.current.replace(next));
        Ok(match trust.previous {
            Some(_) => "CA rotation: the new CA issues certificates",
            None => "CA rotation finished: the old CA is no longer trusted",
        })
    }

    fn check_enrolled(&self, name: &MachineName) -> Result<(), Refusal> {
        let missing = || Refusal::NotFound { kind: "certificate".into(), name: name.to_string() };
        self.enrolments_of(name.as_str()).next().map(drop).ok_or_else(missing)
    }

    pub(super) fn revoke_keys(&mut self, which: impl Fn(&Subject) -> bool) {
        self.update_enrolments(which, |enrolment| enrolment.revoked = true);
    }

    fn update_enrolments(&mut self, which: impl Fn(&Subject) -> bool, update: impl Fn(&mut Enrolment)) {
        let chosen: Vec<_> = self.enrolments().filter(|it| !it.revoked && which(&it.subject)).cloned().collect();
        for mut enrolment in chosen {
            update(&mut enrolment);
            self.put_enrolment(enrolment);
        }
    }

    fn put_enrolment(&mut self, enrolment: Enrolment) {
        self.touched.insert(RecordKey::Enrolment(enrolment.subject.key));
        self.enrolments.insert(enrolment.subject.key, Arc::new(enrolment));
    }

    fn tls_mut(&mut self) -> &mut TlsState {
        self.touched.insert(RecordKey::Tls);
        Arc::make_mut(&mut self.tls)
    }

    fn trust_mut(&mut self) -> &mut Trust {
        let revision = self.revision;
        let trust = Arc::make_mut(&mut self.tls_mut().trust);
        trust.revision = revision;
        trust
    }
}
