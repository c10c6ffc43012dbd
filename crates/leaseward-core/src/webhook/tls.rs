//! TLS to a receiver. The server's certificate, its name and its expiry are always verified.

use std::sync::Arc;

use leaseward_os::{Trust, client_builder, parse_certificates};
use leaseward_raft::tls::{CaValidity, validity_of};
use rustls::pki_types::CertificateDer;
use tokio_rustls::TlsConnector;

use crate::limits::PINNED_CERTIFICATES_MAX;

pub(super) fn certificates(pem: &str) -> Result<Vec<CertificateDer<'static>>, String> {
    parse_certificates(pem.as_bytes())
        .map_err(|_| "`ca` must hold certificates in PEM format; a path goes in `ca_file`".into())
}

/// Returns the trusted certificate that expires first, apart from those that a later one of the same subject replaces.
/// Returns `None` for a large bundle, which always holds some certificates that are about to expire.
pub(crate) fn first_expiry(pem: &str) -> Option<CaValidity> {
    let pinned = certificates(pem).ok().filter(|pinned| pinned.len() <= PINNED_CERTIFICATES_MAX)?;
    let validities: Vec<_> = pinned.iter().filter_map(|der| validity_of(der)).collect();
    validities
        .iter()
        .filter(|validity| validities.iter().all(|other| other.subject != validity.subject || other <= *validity))
        .min()
        .cloned()
}

/// Trusts these certificates, or else the system's, which it reads from disk.
pub(super) fn connector(trusted: Option<Vec<CertificateDer<'static>>>) -> TlsConnector {
    Arc::new(client_builder(Trust::new(trusted)).with_no_client_auth()).into()
}
