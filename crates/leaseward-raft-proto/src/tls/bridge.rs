//! Orders a server's chain so that OpenSSL clients outlast a CA rotation.
//!
//! A *bridge* is a certificate for a new CA, signed by the old one. An intermediate CA thus has two certificates, of which
//! the stored chain has its own first. rustls and Go try both. OpenSSL stops at a CA that it trusts, and otherwise follows
//! only the first. So the bridge must be sent first, unless that path fails for a root that the other one reaches.
//!
//! The order is chosen for each handshake, because an expiry changes it. Nothing here verifies a signature.

use std::sync::Arc;

use leaseward_state::tls::Authority;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use x509_parser::certificate::X509Certificate;
use x509_parser::time::ASN1Time;

use super::certificate::x509;
use super::chain::has_issued;
use crate::runtime::clock::wall_millis;

/// A path from the issuing CA towards a root, as positions in the chain.
struct Path {
    steps: Vec<usize>,
    /// How many of the steps are within their validity period and their limit on the path's length.
    valid: usize,
    /// How many steps lead up to the last choice of a bridge, including it.
    bridged: usize,
}

struct Chain<'a> {
    cas: Vec<X509Certificate<'a>>,
    now_ms: u64,
}

fn allows_below(ca: &X509Certificate<'_>, cas: usize) -> bool {
    let limit = ca.basic_constraints().ok().flatten().and_then(|it| it.value.path_len_constraint);
    limit.is_none_or(|limit| cas <= limit as usize)
}

/// A path's length does not count such a certificate.
fn is_self_issued(ca: &X509Certificate<'_>) -> bool {
    ca.subject().as_raw() == ca.issuer().as_raw()
}

impl<'a> Chain<'a> {
    fn parse(chain: impl Iterator<Item = &'a [u8]>, now_ms: u64) -> Option<Self> {
        let cas: Vec<_> = chain.map(|der| x509(der).ok()).collect::<Option<_>>()?;
        (!cas.is_empty()).then_some(Self { cas, now_ms })
    }

    fn is_current(&self, ca: &X509Certificate<'_>) -> bool {
        ASN1Time::from_timestamp((self.now_ms / 1_000).cast_signed()).is_ok_and(|now| now <= ca.validity().not_after)
    }

    /// Returns the path that takes the bridge at its first `bridges` choices.
    fn path(&self, mut bridges: usize) -> Path {
        let (mut path, mut below) = (Path { steps: Vec::new(), valid: 0, bridged: 0 }, 0);
        loop {
            let child = path.steps.last().map(|at| &self.cas[*at]);
            let is_next = |ca: &X509Certificate<'_>| match child {
                None => ca.public_key().raw == self.cas[0].public_key().raw,
                Some(child) => has_issued(ca, child) && !has_issued(child, child),
            };
            let mut found = (0..self.cas.len()).filter(|at| !path.steps.contains(at) && is_next(&self.cas[*at]));
            let Some(own) = found.next() else { return path };
            let bridge = found.next().filter(|_| bridges > 0);

            let step = bridge.unwrap_or(own);
            let ca = &self.cas[step];
            if path.valid == path.steps.len() && self.is_current(ca) && allows_below(ca, below) {
                path.valid += 1;
            }
            below += usize::from(!is_self_issued(ca));
            path.steps.push(step);
            if bridge.is_some() {
                (bridges, path.bridged) = (bridges - 1, path.steps.len());
            }
        }
    }

    /// Returns the path that reaches the most earlier CAs.
    fn best_path(&self) -> Path {
        let direct = self.path(0);
        let root = |path: &Path| path.steps.last().map(|at| self.cas[*at].issuer().as_raw());
        let helps = |path: &Path| {
            let keeps_root = path.valid == path.steps.len() || root(path) != root(&direct);
            path.bridged > 0 && path.valid > path.bridged && keeps_root
        };
        (1..self.cas.len()).rev().map(|bridges| self.path(bridges)).find(helps).unwrap_or(direct)
    }
}

/// Returns whether an OpenSSL client that trusts `old`, or its root, would refuse the certificates of `new`.
#[must_use]
pub fn locks_out_openssl(old: &Authority, new: &Authority) -> bool {
    let now_ms = wall_millis();
    let before = Chain::parse([&old.certificate].into_iter().chain(&old.chain).map(Vec::as_slice), now_ms);
    let Some((before, after)) = before.zip(Chain::parse(new.chain.iter().map(Vec::as_slice), now_ms)) else {
        return false;
    };
    let (trusted, path) = (before.path(0).valid, after.best_path());
    let (old, first) = (&before.cas[0], &after.cas[path.steps[0]]);
    // The new chain may hold only a bridge for the old CA, but a client applies the limit in its own file.
    let is_bridged = has_issued(old, first) && allows_below(old, usize::from(!is_self_issued(first)));
    trusted > 0 && (!is_bridged || path.valid <= trusted)
}

/// Presents a certificate of the cluster's CA, with the best path first.
#[derive(Debug)]
pub(super) struct BridgeFirst(pub(super) Arc<CertifiedKey>);

impl BridgeFirst {
    fn at(&self, now_ms: u64) -> Option<CertifiedKey> {
        let (own, cas) = self.0.cert.split_first().filter(|(_, cas)| cas.len() > 1)?;
        let steps = Chain::parse(cas.iter().map(|der| &der[..]), now_ms)?.best_path().steps;
        let order = steps.iter().copied().chain((0..cas.len()).filter(|at| !steps.contains(at)));
        let cert = [own].into_iter().chain(order.map(|at| &cas[at])).cloned().collect();
        Some(CertifiedKey::new(cert, Arc::clone(&self.0.key)))
    }
}

impl ResolvesServerCert for BridgeFirst {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.at(wall_millis()).map_or_else(|| Arc::clone(&self.0), Arc::new))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rcgen::{BasicConstraints, IsCa, Issuer};

    use super::super::issue::{common_name, params};
    use super::super::{Key, Signer, to_pem};
    use super::*;

    const DAY_MS: u64 = 86_400_000;

    /// Returns a CA with its issuer appended, as an operator imports it.
    fn ca(name: &str, issuer: Option<&Signer>, path_length: Option<u8>, days: u64) -> Signer {
        let mut params = params(common_name(name), wall_millis(), Duration::from_millis(days * DAY_MS));
        params.is_ca = IsCa::Ca(path_length.map_or(BasicConstraints::Unconstrained, BasicConstraints::Constrained));
        let key = Key::generate().unwrap();
        let above = issuer.map(|issuer| &issuer.authority().certificate);
        let own = match issuer.zip(above) {
            Some((issuer, der)) => {
                params.signed_by(&key.0, &Issuer::from_ca_cert_der(&der[..].into(), &issuer.key.0).unwrap())
            }
            None => params.self_signed(&key.0),
        };
        let pem = to_pem([&own.unwrap().der().to_vec()].into_iter().chain(above));
        Signer::import(pem.as_bytes(), key.to_pem().as_bytes()).unwrap()
    }

    /// Returns the issuer of each certificate on the path that is sent first.
    fn issuers(ca: &Signer, after_days: u64) -> String {
        let chain = Chain::parse(ca.authority().chain.iter().map(Vec::as_slice), wall_millis() + after_days * DAY_MS);
        let chain = chain.unwrap();
        let names = chain.best_path().steps.into_iter().map(|at| chain.cas[at].issuer().to_string().split_off(3));
        Vec::from_iter(names).join(" ")
    }

    #[test]
    fn path_leads_through_every_earlier_intermediate_until_it_expires() {
        let root = ca("root", None, None, 900);
        let mut current = ca("a", Some(&root), None, 10);
        for name in ["b", "c", "d", "e"] {
            let next = ca(name, Some(&root), None, 90).succeeding(&current).unwrap();
            assert!(!locks_out_openssl(current.authority(), next.authority()));
            current = next;
        }
        assert_eq!(issuers(&current, 0), "d c b a root root");
        assert_eq!(issuers(&current, 11), "d c b root root");
    }

    #[test]
    fn limit_on_the_path_length_keeps_the_root_and_is_reported() {
        for (of_root, of_old, name, path, locks_out) in [
            (None, Some(0), "new", "root root", true),
            (Some(1), None, "new", "root root", true),
            (Some(2), Some(1), "new", "old root root", false),
            (Some(1), Some(0), "old", "old root root", false),
        ] {
            let root = ca("root", None, of_root, 900);
            let old = ca("old", Some(&root), of_old, 90);
            let new = ca(name, Some(&root), of_old, 90).succeeding(&old).unwrap();
            assert_eq!((&*issuers(&new, 0), locks_out_openssl(old.authority(), new.authority())), (path, locks_out));
        }
    }

    #[test]
    fn self_signed_ca_is_bridged_unless_it_forbids_that() {
        let root = ca("root", None, None, 900);
        for limit in [None, Some(0)] {
            let old = ca("old", None, limit, 90).succeeding(&ca("first", None, None, 90)).unwrap();
            for new in [ca("new", Some(&root), None, 90), Signer::generate().unwrap()] {
                let new = new.succeeding(&old).unwrap();
                assert_eq!(issuers(&new, 0), "old first first");
                assert_eq!(locks_out_openssl(old.authority(), new.authority()), limit.is_some());
            }
        }
    }
}
