//! The client's side of a TLS handshake.
//!
//! Invariant: a client accepts only a node's certificate from a trusted CA, and sends nothing before it has verified
//! one.

use std::fmt::Debug;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{Resumption, verify_server_cert_signed_by_trust_anchor};
use rustls::crypto::{CryptoProvider, verify_tls13_signature};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::version::TLS13;
use rustls::{ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::{TlsConnector, client};
use webpki::EndEntityCert;

use super::error::{TlsError, failed};
use super::identity::Identity;

#[allow(deprecated, reason = "ring has no post-quantum key exchange, but the alternative, aws-lc, is not in the build")]
pub(super) static PROVIDER: LazyLock<Arc<CryptoProvider>> =
    LazyLock::new(|| Arc::new(rustls::crypto::ring::default_provider()));

/// One of a node's two ports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Port {
    /// The peer protocol.
    Peer,
    /// The HTTP API. It asks for no client certificate.
    Api,
}

impl Port {
    pub(super) fn protocols(self) -> Vec<Vec<u8>> {
        match self {
            Self::Peer => vec![b"leaseward/1".to_vec()],
            Self::Api => vec![b"http/1.1".to_vec(), b"http/1.0".to_vec()],
        }
    }
}

/// A machine also offers this protocol name, which no node selects. It tells a node that has lost its certificate, and
/// so cannot complete the handshake, that its cluster still exists.
pub(crate) const FROM_MACHINE: &[u8] = b"leaseward-machine";

/// How a client recognizes the nodes of its cluster.
#[derive(Debug, Clone)]
pub struct ClientTls(pub(super) Arc<ClientConfig>);

impl ClientTls {
    /// Trusts the CA certificates in a PEM file. The file is read again when it does not match a node.
    ///
    /// # Errors
    /// If the file cannot be read, or holds no certificate.
    pub fn from_ca_file(path: &Path) -> Result<Self, TlsError> {
        Ok(Self(Arc::new(client_config(CaFile(roots_in(path)?, path.to_owned())))))
    }

    /// Performs the client's handshake.
    ///
    /// # Errors
    /// If the handshake fails. [`TlsError::within`] returns the cause, unless it was the network.
    pub async fn connect<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        port: Port,
        address: &str,
        stream: S,
    ) -> io::Result<client::TlsStream<S>> {
        let name = ServerName::try_from("node.leaseward").expect("a valid DNS name");
        let connector = TlsConnector::from(self.0.clone());
        let mut protocols = port.protocols();
        if matches!(port, Port::Peer) && self.0.client_auth_cert_resolver.has_certs() {
            protocols.push(FROM_MACHINE.to_vec());
        }

        connector.with_alpn(protocols).connect(name, stream).await.map_err(|error| {
            match error.downcast::<rustls::Error>() {
                Ok(cause) => io::Error::other(TlsError::from(cause).about(format!("cannot verify {address}"))),
                Err(error) => io::Error::new(error.kind(), format!("TLS handshake with {address} failed: {error}")),
            }
        })
    }
}

pub(super) fn client_config(cas: impl TrustedCas) -> ClientConfig {
    let mut config = ClientConfig::builder_with_provider(PROVIDER.clone())
        .with_protocol_versions(&[&TLS13])
        .expect("ring supports TLS 1.3")
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(NodeVerifier(cas)))
        .with_no_client_auth();
    config.resumption = Resumption::disabled();
    config
}

pub(super) fn roots<'a>(
    certificates: impl IntoIterator<Item = CertificateDer<'a>>,
) -> Result<Arc<RootCertStore>, TlsError> {
    let mut roots = RootCertStore::empty();
    certificates.into_iter().try_for_each(|der| roots.add(der))?;
    Ok(Arc::new(roots))
}

fn roots_in(path: &Path) -> Result<Arc<RootCertStore>, TlsError> {
    let text = leaseward_os::read_text(path).map_err(|error| failed("read", path, &error))?;
    from_pem(text.as_bytes()).and_then(roots).map_err(|error| error.about(path.display()))
}

/// Returns the certificates in a PEM text: at least one.
pub(super) fn from_pem(text: &[u8]) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(text).collect();
    chain
        .ok()
        .filter(|chain| !chain.is_empty())
        .ok_or_else(|| TlsError::unusable("expected a certificate in PEM format"))
}

/// The certificates that a server presented.
pub(super) struct ServerChain<'a> {
    pub(super) own: &'a CertificateDer<'a>,
    pub(super) issuers: &'a [CertificateDer<'a>],
    parsed: ParsedCertificate<'a>,
}

impl ServerChain<'_> {
    pub(super) fn verify(&self, roots: &RootCertStore, at: UnixTime) -> Result<(), rustls::Error> {
        let algorithms = PROVIDER.signature_verification_algorithms.all;
        verify_server_cert_signed_by_trust_anchor(&self.parsed, roots, self.issuers, at, algorithms)
    }
}

/// Decides whether a server's certificate is from a trusted CA.
pub(super) trait TrustedCas: Debug + Send + Sync + 'static {
    fn verify(&self, server: &ServerChain<'_>, now: UnixTime) -> Result<(), rustls::Error>;
}

/// The CAs that a file held at first, or holds now.
#[derive(Debug)]
struct CaFile(Arc<RootCertStore>, PathBuf);

impl TrustedCas for CaFile {
    fn verify(&self, server: &ServerChain<'_>, now: UnixTime) -> Result<(), rustls::Error> {
        let Self(roots, file) = self;
        server.verify(roots, now).or_else(|_| server.verify(&*roots_in(file)?, now))
    }
}

/// Verifies that a server is a node.
#[derive(Debug)]
struct NodeVerifier<T>(T);

/// The methods that both verifier traits have.
macro_rules! verify_signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            _: &[u8],
            _: &CertificateDer<'_>,
            _: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, rustls::Error> {
            Err(rustls::PeerIncompatible::Tls12NotOffered.into())
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, rustls::Error> {
            verify_tls13_signature(message, certificate, signature, &PROVIDER.signature_verification_algorithms)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            PROVIDER.signature_verification_algorithms.supported_schemes()
        }
    };
}

impl<T: TrustedCas> ServerCertVerifier for NodeVerifier<T> {
    fn verify_server_cert(
        &self,
        own: &CertificateDer<'_>,
        issuers: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let server = ServerChain { own, issuers, parsed: ParsedCertificate::try_from(own)? };
        let certificate = EndEntityCert::try_from(own).map_err(TlsError::unusable)?;
        let identity = Identity::from_uris(certificate.valid_uri_names())?;
        self.0.verify(&server, now)?;
        if !identity.role.is_node() {
            return Err(TlsError::unusable("the certificate is a member's, not a node's").into());
        }
        Ok(ServerCertVerified::assertion())
    }

    verify_signatures!();
}
