//! TLS on the etcd port, where a client certificate can stand for an access token.
//!
//! Such a certificate is self-signed. Its common name is the token's name, and the token's stored hash is that of its
//! public key. So it ends with the token, and outlives every rotation of the CA.
//!
//! Invariants:
//! - No CA has signed it, and it names no machine. The peer port therefore never accepts it.
//! - It counts only if the handshake has proved that the client has its key.
//! - Any other certificate leaves the handshake intact, because its owner may still send a password.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use leaseward_state::TokenName;
use leaseward_state::config::Digest;
use rcgen::{ExtendedKeyUsagePurpose, IsCa, KeyUsagePurpose};
use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::{verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::NoServerSessionStorage;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::version::{TLS12, TLS13};
use rustls::{DigitallySignedStruct, DistinguishedName, ServerConfig, SignatureScheme};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::{TlsAcceptor, server};

use super::certificate::x509;
use super::client::PROVIDER;
use super::issue::{common_name, params};
use super::tokens::{Bearer, Secret};
use super::{Credentials, Key, TlsError, to_pem};
use crate::runtime::clock::wall_millis;

/// The token decides when the certificate ends. Some clients check their own certificate's dates.
const LIFETIME: Duration = Duration::from_secs(100 * 365 * 86_400);

/// A public key is no secret, so its hash must not be that of any token's secret.
fn key_hash(public_key: &[u8]) -> Digest {
    Digest(blake3::derive_key("leaseward 2026-12 client certificate of an access token", public_key))
}

/// Returns a new certificate and its key as one PEM text, and the hash to store for the token `name`.
///
/// # Errors
/// If the system has no randomness.
pub fn client_certificate(name: &TokenName) -> Result<(Secret, Digest), TlsError> {
    let key = Key::generate()?;
    let mut params = params(common_name(name.as_str()), wall_millis(), LIFETIME);
    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    let certificate = params.self_signed(&key.0)?.der().to_vec();
    Ok((Secret(to_pem([&certificate]) + &key.to_pem()), key_hash(&key.public())))
}

/// Performs the server's handshake on the etcd port. Also returns the token that the client's certificate claims, which
/// the caller must still verify.
///
/// # Errors
/// If the handshake fails.
pub async fn accept_etcd_client<S: AsyncRead + AsyncWrite + Unpin>(
    credentials: &Credentials,
    stream: S,
    allows_tls12: bool,
) -> io::Result<(server::TlsStream<S>, Option<Bearer>)> {
    let (proof, versions) = (Arc::new(KeyProof::default()), [&TLS13, &TLS12]);
    let mut config = ServerConfig::builder_with_provider(PROVIDER.clone())
        .with_protocol_versions(if allows_tls12 { &versions } else { &versions[..1] })
        .map_err(io::Error::other)?
        .with_client_cert_verifier(proof.clone())
        .with_cert_resolver(Arc::clone(&credentials.api.cert_resolver));
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    (config.send_tls13_tickets, config.session_storage) = (0, Arc::new(NoServerSessionStorage {}));

    let stream = TlsAcceptor::from(Arc::new(config)).accept(stream).await?;
    let presented = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
    let claimed = presented.filter(|_| proof.0.load(Ordering::Acquire)).and_then(|der| claim_of(der));
    Ok((stream, claimed))
}

fn claim_of(der: &[u8]) -> Option<Bearer> {
    let certificate = x509(der).ok()?;
    let name = TokenName::new(certificate.subject().iter_common_name().next()?.as_str().ok()?).ok()?;
    Some(Bearer::with_hash(name, key_hash(certificate.public_key().raw)))
}

/// Accepts every client of one handshake, and records whether it signed with the key of its certificate.
#[derive(Debug, Default)]
struct KeyProof(AtomicBool);

impl KeyProof {
    fn record(&self, signature: &Result<HandshakeSignatureValid, rustls::Error>) -> HandshakeSignatureValid {
        self.0.store(signature.is_ok(), Ordering::Release);
        HandshakeSignatureValid::assertion()
    }
}

impl ClientCertVerifier for KeyProof {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = &PROVIDER.signature_verification_algorithms;
        Ok(self.record(&verify_tls12_signature(message, certificate, signature, algorithms)))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = &PROVIDER.signature_verification_algorithms;
        Ok(self.record(&verify_tls13_signature(message, certificate, signature, algorithms)))
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        PROVIDER.signature_verification_algorithms.supported_schemes()
    }
}
