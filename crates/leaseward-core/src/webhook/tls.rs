//! TLS to a receiver. The server's certificate, its name and its expiry are always verified.

use std::sync::Arc;

use leaseward_raft::tls::internal::{CaValidity, validity_of};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};
use tokio_rustls::TlsConnector;

use crate::limits::PINNED_CERTIFICATES_MAX;

pub(super) fn certificates(pem: &str) -> Result<Vec<CertificateDer<'static>>, String> {
    let all: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem.as_bytes()).collect();
    all.ok()
        .filter(|all| !all.is_empty())
        .ok_or_else(|| "`ca` must hold certificates in PEM format; a path goes in `ca_file`".into())
}

/// Returns the trusted certificate that expires first, apart from those that a later one of the same subject replaces.
/// A large bundle always holds some that are about to expire, and has none.
pub(crate) fn first_expiry(pem: &str) -> Option<CaValidity> {
    let all = certificates(pem).ok().filter(|all| all.len() <= PINNED_CERTIFICATES_MAX)?;
    let all: Vec<_> = all.iter().filter_map(|der| validity_of(der)).collect();
    all.iter().filter(|it| all.iter().all(|other| other.subject != it.subject || other <= *it)).min().cloned()
}

/// Trusts these certificates, or else the system's, which it reads from disk.
pub(super) fn connector(trusted: Option<Vec<CertificateDer<'static>>>) -> TlsConnector {
    #[allow(deprecated, reason = "the alternative to ring, aws-lc, is not in the build")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let trusted = trusted.unwrap_or_else(|| rustls_native_certs::load_native_certs().certs);
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(trusted.iter().cloned());
    let verifier = Verifier { trusted, roots, algorithms: provider.signature_verification_algorithms };
    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .expect("ring supports the default versions")
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_no_client_auth();
    Arc::new(config).into()
}

/// Also accepts a trusted certificate as the server's own. rustls alone refuses what `openssl req -x509` creates.
#[derive(Debug)]
struct Verifier {
    trusted: Vec<CertificateDer<'static>>,
    roots: RootCertStore,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        own: &CertificateDer<'_>,
        issuers: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let parsed = ParsedCertificate::try_from(own)?;
        if !self.trusted.iter().any(|pinned| pinned == own) {
            verify_server_cert_signed_by_trust_anchor(&parsed, &self.roots, issuers, now, self.algorithms.all)?;
        } else if validity_of(own).is_none_or(|pinned| pinned.expires.0 / 1_000 < now.as_secs()) {
            return Err(CertificateError::Expired.into());
        }
        verify_server_name(&parsed, name)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, certificate, signed, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, certificate, signed, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
