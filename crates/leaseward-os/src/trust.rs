//! Trusts the certificates of a CA file, for TLS to programs outside the cluster.
//!
//! A server's certificate passes if a trusted CA has signed it, or if it is itself one of the trusted certificates. The
//! second rule *pins* a self-signed certificate: rustls alone refuses the kind that `openssl req -x509` creates.

use std::path::Path;
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{WantsClientCert, verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, ClientConfig, ConfigBuilder, DigitallySignedStruct, RootCertStore, SignatureScheme};

/// Returns the certificates in PEM text.
///
/// # Errors
/// Why there is none, or why one is damaged.
pub fn parse_certificates(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, String> {
    let certificates: Vec<_> =
        CertificateDer::pem_slice_iter(pem).collect::<Result<_, _>>().map_err(|reason| reason.to_string())?;
    if certificates.is_empty() {
        return Err("it holds no PEM certificate; `openssl x509 -inform der` converts one".to_owned());
    }
    Ok(certificates)
}

/// Returns the certificates in a PEM file.
///
/// # Errors
/// As [`parse_certificates`], and why the file cannot be read.
pub fn read_certificates(file: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    parse_certificates(crate::read_text(file).map_err(|reason| reason.to_string())?.as_bytes())
}

fn provider() -> CryptoProvider {
    #[allow(deprecated, reason = "the alternative to ring, aws-lc, is not in the build")]
    rustls::crypto::ring::default_provider()
}

/// Returns the start of a client's configuration, which always verifies the server's certificate, name and expiry.
#[must_use]
pub fn client_builder(trust: Trust) -> ConfigBuilder<ClientConfig, WantsClientCert> {
    ClientConfig::builder_with_provider(Arc::new(provider()))
        .with_safe_default_protocol_versions()
        .expect("ring supports the default versions")
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(trust))
}

/// The certificates that a client trusts.
#[derive(Debug)]
pub struct Trust {
    certificates: Vec<CertificateDer<'static>>,
    roots: RootCertStore,
    algorithms: WebPkiSupportedAlgorithms,
}

impl Trust {
    /// Trusts these certificates, or else the system's, which it reads from disk.
    #[must_use]
    pub fn new(certificates: Option<Vec<CertificateDer<'static>>>) -> Self {
        let certificates = certificates.unwrap_or_else(|| rustls_native_certs::load_native_certs().certs);
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(certificates.iter().cloned());
        Self { certificates, roots, algorithms: provider().signature_verification_algorithms }
    }

    /// Returns the trusted certificates.
    #[must_use]
    pub fn certificates(&self) -> &[CertificateDer<'static>] {
        &self.certificates
    }

    /// Returns whether a server's certificate is itself trusted.
    #[must_use]
    pub fn pins(&self, end_entity: &CertificateDer<'_>) -> bool {
        self.certificates.iter().any(|trusted| trusted == end_entity)
    }

    /// Verifies the chain from a server's certificate to a trusted CA. It does not check the server's name.
    ///
    /// # Errors
    /// If a certificate is not trusted, has expired or has a wrong signature.
    pub fn verify_chain(
        &self,
        end_entity: &ParsedCertificate<'_>,
        issuers: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), rustls::Error> {
        verify_server_cert_signed_by_trust_anchor(end_entity, &self.roots, issuers, now, self.algorithms.all)
    }
}

impl ServerCertVerifier for Trust {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        issuers: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let parsed = ParsedCertificate::try_from(end_entity)?;
        if self.pins(end_entity) {
            // No chain is verified, so nothing else checks the expiry.
            let (_, fields) =
                x509_parser::parse_x509_certificate(end_entity).map_err(|_| CertificateError::BadEncoding)?;
            if fields.validity().not_after.timestamp() < now.as_secs().cast_signed() {
                return Err(CertificateError::Expired.into());
            }
        } else {
            self.verify_chain(&parsed, issuers, now)?;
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

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair, date_time_ymd};

    use super::*;

    /// Returns what `openssl req -x509` creates: a server's certificate that is also a CA.
    fn self_signed() -> CertificateDer<'static> {
        let mut params = CertificateParams::new(["db".to_owned()]).unwrap();
        (params.is_ca, params.not_after) = (IsCa::Ca(BasicConstraints::Unconstrained), date_time_ymd(2001, 1, 1));
        params.self_signed(&KeyPair::generate().unwrap()).unwrap().der().clone()
    }

    #[test]
    fn pinned_certificate_passes_only_for_its_name_and_until_it_expires() {
        let own = self_signed();
        let trust = Trust::new(Some(vec![own.clone()]));
        let passes = |certificate, name: &'static str, seconds| {
            let now = UnixTime::since_unix_epoch(Duration::from_secs(seconds));
            trust.verify_server_cert(certificate, &[], &name.try_into().unwrap(), &[], now).is_ok()
        };
        let (other, valid, expired) = (self_signed(), 900_000_000, 1_000_000_000);
        assert!(passes(&own, "db", valid));
        assert!(!passes(&own, "other", valid) && !passes(&own, "db", expired) && !passes(&other, "db", valid));
    }
}
