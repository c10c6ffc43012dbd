//! The CA certificates that machines' certificates depend on, for the status, the certificate list and the metrics.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use leaseward_raft::Replica;
use leaseward_raft::tls::internal::{CaValidity, authority_chain, presented_chain};
use leaseward_raft::tls::{Credentials, Tls};
use leaseward_state::config::Digest;
use leaseward_state::tls::Enrolment;
use leaseward_state::{State, UnixMillis};

use crate::model::Time;

/// A new CA needs a person, and a new file on every client.
const WARN_MS: u64 = 30 * 86_400_000;

pub(crate) struct Authorities<'a> {
    state: &'a State,
    /// The chains of the cluster's own CAs. Empty if the operator issues the certificates.
    managed: BTreeMap<Digest, Vec<CaValidity>>,
    own: Option<Arc<Credentials>>,
}

impl<'a> Authorities<'a> {
    pub(crate) fn of(replica: &Replica, state: &'a State) -> Self {
        let managed = state.tls().trust.authorities().map(|ca| (ca.id, authority_chain(ca))).collect();
        Self { state, managed, own: replica.tls().and_then(Tls::credentials) }
    }

    fn presented(&self, enrolment: &Enrolment) -> Option<Vec<CaValidity>> {
        presented_chain(self.own.as_ref()?, &enrolment.subject.name, enrolment.status?.fingerprint)
    }

    /// Returns the first expiry among the CAs above a machine's certificate, if this node knows them.
    pub(crate) fn expiry_above(&self, enrolment: &Enrolment) -> Option<UnixMillis> {
        match enrolment.status?.issuer {
            Some(id) => self.managed.get(&id)?.iter().map(|ca| ca.expires).min(),
            None => self.presented(enrolment)?.iter().map(|ca| ca.expires).min(),
        }
    }

    /// Returns the CAs in use, by ascending expiry.
    pub(crate) fn all(&self) -> BTreeSet<CaValidity> {
        // A replaced key stays enrolled, so only each machine's newest certificate counts.
        let mut enrolments: Vec<_> =
            self.state.enrolments().filter(|it| self.managed.is_empty() && !it.revoked).collect();
        enrolments.sort_by_key(|it| it.status.map(|status| status.expires));
        let newest: BTreeMap<_, _> = enrolments.into_iter().map(|it| (&it.subject.name, it)).collect();
        let presented = newest.into_values().filter_map(|it| self.presented(it));
        self.managed.values().cloned().chain(presented).flatten().collect()
    }

    pub(crate) fn warnings(&self, now_ms: u64) -> Vec<String> {
        let fix = if self.managed.is_empty() { "renew it on every machine" } else { "run `leaseward cert rotate-ca`" };
        let warning = |CaValidity { expires, subject }| {
            let verb = if expires.0 <= now_ms { "expired" } else { "expires" };
            format!("the CA certificate {subject:?} {verb} at {}, and with it all below it; {fix}", Time::from(expires))
        };
        self.all().into_iter().filter(|ca| ca.expires.0 < now_ms + WARN_MS).map(warning).collect()
    }
}
