//! Authenticates a server beyond loopback, if the URL has no `sslmode`.
//!
//! Invariants:
//! - Such a connection uses TLS. The server proves that it knows the role's password, or has a verified certificate.
//! - Only a server with a verified certificate can receive the password or its MD5 hash.
//! - No response of a server lifts these rules. Only a node that predates them is exempt, until it can keep them.

use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::timeout;
use tokio_postgres::error::SqlState;

use super::url::Host;
use super::{Connected, RESOLVE_TIMEOUT, Target, address};
use crate::error::DatabaseError;

/// The options that ask for each proof, and its name in an error.
const PROOFS: [(&[(&str, &str)], &str); 2] = [
    (&[("sslmode", "require"), ("channel_binding", "require")], "by channel binding"),
    (&[("sslmode", "verify-full")], "by its certificate"),
];

const FIX: &str = "give the server `ssl = on`, with any certificate, and the role a scram-sha-256 password; or name \
    the server's CA with sslrootcert in the URL; or, on a network that you trust, add sslmode=prefer to the URL";

/// A check allows for two handshakes with each host.
const CHECK_TIMEOUT: Duration = Duration::from_secs(10);

/// What all connections of a [`Target`] share.
#[derive(Default)]
pub(crate) struct Authentication {
    /// Whether the certificate was the last proof, and so is tried first.
    was_by_certificate: AtomicBool,
    exemption: Mutex<Option<String>>,
}

impl Authentication {
    /// While this holds a reason, connections are made as with `sslmode=prefer`.
    pub(crate) fn exemption(&self) -> MutexGuard<'_, Option<String>> {
        self.exemption.lock().expect("lock is not poisoned")
    }
}

fn is_local(address: &IpAddr) -> bool {
    address.to_canonical().is_loopback()
}

impl Target {
    /// Returns whether the rules can concern any host. A name may resolve to any address.
    pub(crate) fn authenticates_by_default(&self) -> bool {
        let may_be_remote = |host: &Host| !host.is_socket() && !host.address.as_ref().is_some_and(is_local);
        self.option("sslmode").is_none()
            && self.option("sslrootcert") != Some("system")
            && self.hosts.iter().any(may_be_remote)
    }

    pub(super) fn must_authenticate(&self, addresses: &[IpAddr]) -> bool {
        self.authenticates_by_default() && !addresses.iter().all(is_local) && self.authentication.exemption().is_none()
    }

    /// Connects with one proof, and then with the other. The driver must know the proof before the handshake.
    pub(super) async fn connect_authenticated(
        &self,
        host: &Host,
        addresses: &[IpAddr],
    ) -> Result<Connected, DatabaseError> {
        let was_by_certificate = &self.authentication.was_by_certificate;
        let first = was_by_certificate.load(Ordering::Relaxed);
        let mut failures = Vec::new();
        for by_certificate in [first, !first] {
            let ((options, proof), mut strict) = (PROOFS[usize::from(by_certificate)], self.clone());
            if !by_certificate && self.option("channel_binding") == Some("disable") {
                continue;
            }
            options.iter().for_each(|(key, value)| strict.options.set(key, value));
            match strict.attempt(host, addresses).await {
                Ok(connected) => {
                    was_by_certificate.store(by_certificate, Ordering::Relaxed);
                    return Ok(connected);
                }
                // With this code, pg_hba.conf may admit only plaintext. Any other refusal is not about the proof.
                Err((DatabaseError::Setup(why), None | Some(SqlState::INVALID_AUTHORIZATION_SPECIFICATION))) => {
                    failures.push((proof, why));
                }
                Err((error, _)) => return Err(error),
            }
        }

        let causes = match &failures[..] {
            [(one, why), (other, more)] if why != more => format!(" {one} ({why}) or {other} ({more})"),
            _ => format!(" ({})", failures[0].1),
        };
        Err(DatabaseError::Setup(format!("cannot authenticate the server{causes}; {FIX}")))
    }

    /// Checks that the node would work without its exemption: one host passes, and none that responds is refused.
    pub(crate) async fn check_authentication(&self) -> Result<(), DatabaseError> {
        let strict = Self { authentication: Default::default(), ..self.clone() };
        let check = async |host: &Host| {
            let addresses = strict.addresses(host, RESOLVE_TIMEOUT).await?;
            let timed_out = DatabaseError::Unavailable(format!("timed out after {CHECK_TIMEOUT:?}"));
            timeout(CHECK_TIMEOUT, strict.connect_to(host, addresses)).await.unwrap_or(Err(timed_out)).map(drop)
        };
        self.resolver.refresh();
        let outcomes = join_all(self.hosts.iter().map(check)).await;

        for (host, outcome) in self.hosts.iter().zip(&outcomes) {
            if let Err(DatabaseError::Setup(why)) = outcome {
                return Err(DatabaseError::Setup(format!("at {}: {why}", address(host))));
            }
        }
        outcomes.into_iter().reduce(Result::or).expect("a URL has a host")
    }
}
