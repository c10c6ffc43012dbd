//! TLS to the database, with libpq's meaning of `sslmode`.

use std::fmt::Display;
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};
use tokio_postgres::config::SslMode;
use tokio_postgres_rustls::MakeRustlsConnect;

use super::url::{Options, invalid};
use crate::error::DatabaseError;

/// Validates the TLS options, and returns whether TLS is used.
pub(super) fn mode(options: &Options) -> Result<SslMode, DatabaseError> {
    if options.get("sslcert").is_some() != options.get("sslkey").is_some() {
        return Err(invalid("sslcert and sslkey must be given together"));
    }
    match (options.get("sslmode"), options.get("sslrootcert")) {
        (Some("verify-full"), _) | (None, Some("system")) => Ok(SslMode::Require),
        // A public CA signs certificates for anyone.
        (Some(_), Some("system")) | (Some("verify-ca"), None) => {
            Err(invalid("the system's CAs need sslmode=verify-full; name your own CA in sslrootcert"))
        }
        (Some("require" | "verify-ca"), _) => Ok(SslMode::Require),
        (None | Some("allow" | "prefer"), _) => Ok(SslMode::Prefer),
        (Some("disable"), _) => Ok(SslMode::Disable),
        _ => Err(invalid("sslmode must be disable, allow, prefer, require, verify-ca or verify-full")),
    }
}

fn unusable(file: &str, why: impl Display) -> DatabaseError {
    DatabaseError::Setup(format!("cannot use {file} for TLS: {why}"))
}

fn certificates(file: &str) -> Result<Vec<CertificateDer<'static>>, DatabaseError> {
    let all: Vec<_> =
        CertificateDer::pem_file_iter(file).and_then(Iterator::collect).map_err(|why| unusable(file, why))?;
    if all.is_empty() { Err(unusable(file, "it holds no PEM certificate")) } else { Ok(all) }
}

pub(super) fn connector(options: &Options) -> Result<MakeRustlsConnect, DatabaseError> {
    #[allow(deprecated, reason = "the alternative to ring, aws-lc, is not in the build")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let root = options.get("sslrootcert");
    let checks_name = options.get("sslmode") == Some("verify-full") || root == Some("system");
    let trusted = match root.filter(|file| *file != "system") {
        Some(file) => Some(certificates(file)?),
        None => checks_name.then(|| rustls_native_certs::load_native_certs().certs),
    };
    let verifier = Verifier {
        checks_key: trusted.is_some() || options.get("channel_binding") == Some("require"),
        trusted,
        checks_name,
        algorithms: provider.signature_verification_algorithms,
    };
    let builder = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .expect("ring supports the default versions")
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier));
    Ok(MakeRustlsConnect::new(match options.get("sslcert").zip(options.get("sslkey")) {
        Some((chain, file)) => {
            let key = PrivateKeyDer::from_pem_file(file).map_err(|why| unusable(file, why))?;
            builder.with_client_auth_cert(certificates(chain)?, key).map_err(|why| unusable(chain, why))?
        }
        None => builder.with_no_client_auth(),
    }))
}

#[derive(Debug)]
struct Verifier {
    /// Without certificates to trust, TLS only encrypts.
    trusted: Option<Vec<CertificateDer<'static>>>,
    checks_name: bool,
    /// Whether anything relies on the server's certificate.
    checks_key: bool,
    algorithms: WebPkiSupportedAlgorithms,
}

impl Verifier {
    /// Returns whether a certificate passes unread. rustls cannot read X.509 version 1, which `openssl x509` creates.
    fn ignores(&self, certificate: &CertificateDer<'_>) -> bool {
        !self.checks_key && ParsedCertificate::try_from(certificate).is_err()
    }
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
        let Some(trusted) = &self.trusted else { return Ok(ServerCertVerified::assertion()) };
        let (parsed, mut roots) = (ParsedCertificate::try_from(own)?, RootCertStore::empty());
        // A self-signed certificate is pinned by naming it as the root.
        if !trusted.iter().any(|root| root == own) {
            roots.add_parsable_certificates(trusted.iter().cloned());
            verify_server_cert_signed_by_trust_anchor(&parsed, &roots, issuers, now, self.algorithms.all)?;
        }
        if self.checks_name {
            verify_server_name(&parsed, name)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        if self.ignores(certificate) {
            return Ok(HandshakeSignatureValid::assertion());
        }
        verify_tls12_signature(message, certificate, signed, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        if self.ignores(certificate) {
            return Ok(HandshakeSignatureValid::assertion());
        }
        verify_tls13_signature(message, certificate, signed, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
