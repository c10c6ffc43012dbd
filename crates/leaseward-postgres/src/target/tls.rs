//! TLS to the database, with libpq's meaning of `sslmode`. `authentication.rs` decides for a URL without one.

use std::fmt::Display;
use std::sync::{Arc, Mutex};

use leaseward_os::{Trust, read_certificates};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::verify_server_name;
use rustls::crypto::{
    WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature, verify_tls13_signature_with_raw_key,
};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::{TLS12, TLS13};
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, SignatureScheme, SupportedProtocolVersion};
use tokio_postgres::config::SslMode;
use tokio_postgres_rustls::MakeRustlsConnect;

use super::certificate::{
    Expiry, {self},
};
use super::url::{Options, invalid};
use crate::error::DatabaseError;

/// Receives the first expiry among the certificates that a handshake relied on.
pub(super) type ExpirySlot = Arc<Mutex<Option<Expiry>>>;

/// Validates the TLS options, and returns whether the first attempt uses TLS.
pub(super) fn mode(options: &Options) -> Result<SslMode, DatabaseError> {
    if options.get("sslcert").is_some() != options.get("sslkey").is_some() {
        return Err(invalid("sslcert and sslkey must be given together"));
    }
    if !matches!(options.get("sslsni"), None | Some("0" | "1")) {
        return Err(invalid("sslsni must be 0 or 1"));
    }
    versions(options)?;
    match (options.get("sslmode"), options.get("sslrootcert")) {
        (Some("verify-full"), _) | (None, Some("system")) => Ok(SslMode::Require),
        // A public CA signs certificates for anyone.
        (Some(_), Some("system")) | (Some("verify-ca"), None) => {
            Err(invalid("the system's CAs need sslmode=verify-full; name your own CA in sslrootcert"))
        }
        (Some("require" | "verify-ca"), _) => Ok(SslMode::Require),
        (None | Some("prefer"), _) => Ok(SslMode::Prefer),
        (Some("disable" | "allow"), _) => Ok(SslMode::Disable),
        _ => Err(invalid("sslmode must be disable, allow, prefer, require, verify-ca or verify-full")),
    }
}

fn versions(options: &Options) -> Result<Vec<&'static SupportedProtocolVersion>, DatabaseError> {
    let minor = |key: &str, default: &str| {
        let value = options.get(key).unwrap_or(default);
        let position =
            ["TLSv1", "TLSv1.1", "TLSv1.2", "TLSv1.3"].iter().position(|name| name.eq_ignore_ascii_case(value));
        position.ok_or_else(|| invalid(format_args!("{key} must be TLSv1.2 or TLSv1.3")))
    };
    match (minor("ssl_min_protocol_version", "TLSv1.2")?, minor("ssl_max_protocol_version", "TLSv1.3")?) {
        (..=2, 2) => Ok(vec![&TLS12]),
        (..=2, 3) => Ok(vec![&TLS13, &TLS12]),
        (3, 3) => Ok(vec![&TLS13]),
        _ => Err(invalid("ssl_max_protocol_version must be at least TLSv1.2, and not below the minimum")),
    }
}

fn unusable(file: &str, reason: impl Display) -> DatabaseError {
    DatabaseError::Setup(format!("cannot use {file} for TLS: {reason}"))
}

fn certificates(file: &str) -> Result<Vec<CertificateDer<'static>>, DatabaseError> {
    read_certificates(file.as_ref()).map_err(|reason| unusable(file, reason))
}

/// Reads no file unless the connection `may_use_tls`.
pub(super) fn connector(
    options: &Options,
    may_use_tls: bool,
    expiry: ExpirySlot,
) -> Result<MakeRustlsConnect, DatabaseError> {
    #[allow(deprecated, reason = "the alternative to ring, aws-lc, is not in the build")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let option = |key: &str| options.get(key).filter(|_| may_use_tls);
    let root = option("sslrootcert");
    let chain = option("sslcert").map(certificates).transpose()?;
    let checks_name = option("sslmode") == Some("verify-full") || root == Some("system");
    let trusted = match root.filter(|file| *file != "system") {
        Some(file) => Some(Trust::new(Some(certificates(file)?))),
        None => checks_name.then(|| Trust::new(None)),
    };

    let verifier = Verifier {
        checks_key: trusted.is_some() || options.get("channel_binding") == Some("require"),
        trusted,
        checks_name,
        client_expiry: chain
            .iter()
            .flatten()
            .filter_map(certificate::parse)
            .map(|parsed| Expiry::from_certificate(&parsed))
            .min(),
        expiry,
        algorithms: provider.signature_verification_algorithms,
    };

    let builder = ClientConfig::builder_with_provider(Arc::clone(&provider))
        .with_protocol_versions(&versions(options)?)
        .expect("ring supports both versions")
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier));
    let mut config = match chain.zip(option("sslkey")) {
        Some((chain, file)) => {
            let expected = "expected an unencrypted key in PEM format, which `openssl pkey` writes";
            let pem = leaseward_os::read_text(file).map_err(|why| unusable(file, format!("{why}; {expected}")))?;
            let key = PrivateKeyDer::from_pem_slice(pem.as_bytes())
                .map_err(|why| unusable(file, format!("{why}; {expected}")))?;
            let key = provider.key_provider.load_private_key(key).map_err(|why| unusable(file, why))?;
            let client_key = CertifiedKey::new(chain, key);
            // Any other error is for the server to judge. It accepts X.509 version 1.
            if client_key.keys_match() == Err(rustls::InconsistentKeys::KeyMismatch.into()) {
                return Err(unusable(file, "it is not the key of sslcert"));
            }
            builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(client_key)))
        }
        None => builder.with_no_client_auth(),
    };
    config.enable_sni = option("sslsni") != Some("0");
    Ok(MakeRustlsConnect::new(config))
}

fn refused(reason: impl Display) -> rustls::Error {
    rustls::Error::General(format!("cannot verify the server's TLS certificate: {reason}"))
}

#[derive(Debug)]
struct Verifier {
    /// Without certificates to trust, TLS only encrypts.
    trusted: Option<Trust>,
    checks_name: bool,
    /// Whether anything relies on the server's certificate.
    checks_key: bool,
    client_expiry: Option<Expiry>,
    expiry: ExpirySlot,
    algorithms: WebPkiSupportedAlgorithms,
}

impl Verifier {
    /// Verifies the handshake's signature if rustls cannot read the certificate, as with X.509 version 1, which
    /// `openssl x509` creates. Channel binding proves nothing unless the server has the certificate's key.
    fn verify_by_key(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Option<Result<HandshakeSignatureValid, rustls::Error>> {
        let unreadable = ParsedCertificate::try_from(certificate).err()?;
        if !self.checks_key {
            return Some(Ok(HandshakeSignatureValid::assertion()));
        }
        // TLS 1.2 signs with the same schemes, unless the server is too old for RSA-PSS.
        Some(certificate::parse(certificate).ok_or(unreadable).and_then(|fields| {
            verify_tls13_signature_with_raw_key(message, &fields.public_key().raw.into(), signed, &self.algorithms)
        }))
    }

    /// Returns the chain's first expiry, if it is verified.
    fn verify(
        &self,
        end_entity: &CertificateDer<'_>,
        issuers: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        now: UnixTime,
    ) -> Result<Option<Expiry>, rustls::Error> {
        let Some(trusted) = &self.trusted else { return Ok(None) };
        let fields = certificate::parse(end_entity);
        // X.509 encodes version 3 as 2.
        if fields.as_ref().is_some_and(|fields| fields.version().0 < 2) {
            return Err(refused("X.509 version 1 is not supported; reissue it with a subjectAltName extension"));
        }
        let parsed = ParsedCertificate::try_from(end_entity)?;
        let fields = fields.ok_or(CertificateError::BadEncoding)?;

        // A self-signed certificate is pinned by naming it as the root.
        if !trusted.pins(end_entity) {
            if fields.is_ca() {
                return Err(refused(
                    "it has CA:TRUE; put this certificate itself in sslrootcert, or reissue it with CA:FALSE",
                ));
            }
            match trusted.verify_chain(&parsed, issuers, now) {
                Err(rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer)) => {
                    return Err(refused(format_args!(
                        "its issuer {} is not trusted; name the CA in sslrootcert",
                        fields.issuer()
                    )));
                }
                verified => verified?,
            }
        }

        let [sent, cas] = [issuers, trusted.certificates()]
            .map(|chain| chain.iter().filter_map(certificate::parse).collect::<Vec<_>>());
        if self.checks_name && verify_server_name(&parsed, name).is_err() {
            let host = name.to_str();
            let names = certificate::names(&fields, &host);
            if !names.iter().any(|name| certificate::is_match(name, &host)) {
                return Err(refused(format_args!(
                    "it is not for {host}, and its host names are {names:?}; connect by one of them, or use sslmode=verify-ca"
                )));
            }
            // rustls applies the constraints only to the names that it matches itself.
            if sent.len() < issuers.len() || certificate::has_name_constraints(&fields, &sent, &cas) {
                return Err(refused(format_args!(
                    "its CA has name constraints, so it needs {host} as a subjectAltName"
                )));
            }
        }
        Ok(Some(certificate::first_expiry(&fields, &sent, &cas)))
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        issuers: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let first = self.verify(end_entity, issuers, name, now)?.into_iter().chain(self.client_expiry.clone()).min();
        *self.expiry.lock().expect("lock is not poisoned") = first;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.verify_by_key(message, certificate, signed)
            .unwrap_or_else(|| verify_tls12_signature(message, certificate, signed, &self.algorithms))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.verify_by_key(message, certificate, signed)
            .unwrap_or_else(|| verify_tls13_signature(message, certificate, signed, &self.algorithms))
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
