//! When the certificates of machines and their CAs expire, for the status, the metrics and notifications.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use leaseward_raft::Replica;
use leaseward_raft::tls::{CaValidity, Credentials, Tls, authority_chain, presented_chain};
use leaseward_state::config::Digest;
use leaseward_state::tls::Enrolment;
use leaseward_state::{State, UnixMillis};

/// A new CA needs a person, and a new file on every client.
pub(crate) const WARN_MS: u64 = 30 * 86_400_000;

/// The CA certificates that machines' certificates depend on.
pub struct Authorities<'a> {
    state: &'a State,
    /// The chains of the cluster's own CAs. Empty if the operator issues the certificates.
    managed: BTreeMap<Digest, Vec<CaValidity>>,
    credentials: Option<Arc<Credentials>>,
}

impl<'a> Authorities<'a> {
    /// Returns those that a node knows.
    pub fn of(replica: &Replica, state: &'a State) -> Self {
        let managed = state.tls().trust.authorities().map(|ca| (ca.id, authority_chain(ca))).collect();
        Self { state, managed, credentials: replica.tls().and_then(Tls::credentials) }
    }

    fn presented(&self, enrolment: &Enrolment) -> Option<Vec<CaValidity>> {
        presented_chain(self.credentials.as_ref()?, &enrolment.subject.name, enrolment.status?.fingerprint)
    }

    /// Returns the first expiry among the CAs above a machine's certificate, if this node knows them.
    pub fn expiry_above(&self, enrolment: &Enrolment) -> Option<UnixMillis> {
        match enrolment.status?.issuer {
            Some(id) => self.managed.get(&id)?.iter().map(|ca| ca.expires).min(),
            None => self.presented(enrolment)?.iter().map(|ca| ca.expires).min(),
        }
    }

    /// Returns the CAs in use, by ascending expiry.
    pub fn all(&self) -> BTreeSet<CaValidity> {
        // A replaced key stays enrolled, so only each machine's newest certificate counts.
        let mut enrolments: Vec<_> =
            self.state.enrolments().filter(|enrolment| self.managed.is_empty() && !enrolment.revoked).collect();
        enrolments.sort_by_key(|enrolment| enrolment.status.map(|status| status.expires));
        let newest: BTreeMap<_, _> =
            enrolments.into_iter().map(|enrolment| (&enrolment.subject.name, enrolment)).collect();
        let presented = newest.into_values().filter_map(|enrolment| self.presented(enrolment));
        self.managed.values().cloned().chain(presented).flatten().collect()
    }

    /// Returns those that have expired or expire soon.
    pub fn expiring(&self, now_ms: u64) -> Vec<CaValidity> {
        self.all().into_iter().filter(|ca| ca.expires.0 < now_ms + WARN_MS).collect()
    }
}

/// Returns when each machine's newest certificate expires, in Unix milliseconds.
pub fn certificate_expiries(state: &State) -> BTreeMap<&str, u64> {
    let mut expiries = BTreeMap::new();
    for enrolment in state.enrolments() {
        if let Enrolment { subject, status: Some(status), revoked: false, .. } = enrolment {
            let newest = expiries.entry(subject.name.as_str()).or_default();
            *newest = status.expires.0.max(*newest);
        }
    }
    expiries
}

/// Returns those of [`certificate_expiries`] that have passed or are near.
pub fn expiring_certificates(state: &State, now_ms: u64) -> Vec<(&str, u64)> {
    let trust = &state.tls().trust;
    // Machines renew when a third is left. An operator's own certificates get a week.
    let margin_ms = if trust.current.is_some() { trust.lifetime_ms / 6 } else { 7 * 86_400_000 };
    certificate_expiries(state).into_iter().filter(|(_, at)| *at < now_ms + margin_ms).collect()
}
