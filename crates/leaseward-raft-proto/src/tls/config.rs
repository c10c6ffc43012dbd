//! TLS handshakes, and the verification of the other side.
//!
//! Invariants:
//! - A client accepts only a node's certificate from a trusted CA, and sends nothing before it has verified one.
//! - A handshake proves only that the client has the key of its certificate. [`Credentials::accept`] verifies the chain
//!   afterwards, so that the refusal can name the cause, which a TLS alert cannot.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use leaseward_state::Code;
use leaseward_state::config::Digest;
use leaseward_state::tls::{CertificateStatus, Trust};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{Resumption, verify_server_cert_signed_by_trust_anchor};
use rustls::crypto::{CryptoProvider, verify_tls13_signature};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{NoClientAuth, ParsedCertificate, WebPkiClientVerifier};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::TLS13;
use rustls::{ClientConfig, DigitallySignedStruct, DistinguishedName, RootCertStore, ServerConfig, SignatureScheme};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::{TlsAcceptor, TlsConnector, client, server};

use super::certificate::{from_pem, key_id};
use super::files::{Source, read};
use super::{Certificate, TlsError};

#[allow(deprecated, reason = "ring has no post-quantum key exchange, but the alternative, aws-lc, is not in the build")]
static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| Arc::new(rustls::crypto::ring::default_provider()));

/// One of a node's two ports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Port {
    /// The peer protocol.
    Peer,
    /// The HTTP API. It asks for no client certificate.
    Api,
}

impl Port {
    fn protocols(self) -> Vec<Vec<u8>> {
        match self {
            Self::Peer => vec![b"leaseward/1".to_vec()],
            Self::Api => vec![b"http/1.1".to_vec(), b"http/1.0".to_vec()],
        }
    }
}

/// The credentials of a machine, as loaded at one moment.
pub struct Credentials {
    /// The machine's certificate.
    pub certificate: Certificate,
    /// The policy of the cluster.
    pub trust: Trust,
    pub(super) source: Source,
    pub(crate) client: ClientTls,
    issuer: Option<Digest>,
    peer: Arc<ServerConfig>,
    api: Arc<ServerConfig>,
    client_chains: Arc<dyn ClientCertVerifier>,
}

impl Credentials {
    pub(super) fn new(source: Source) -> Result<Self, TlsError> {
        let chain = from_pem(&source.cert)?;
        let certificate = Certificate::parse(&chain[0])?;
        let issuer = chain.get(1).and_then(|der| key_id(der));
        let key = PrivateKeyDer::from_pem_slice(&source.key)
            .map_err(|_| TlsError::unusable("the key file holds no unencrypted private key in PEM format"))?;
        let own = CertifiedKey::from_der(chain, key, &PROVIDER)
            .map_err(|error| TlsError::unusable(format!("the private key does not fit the certificate: {error}")))?;
        let own = Arc::new(SingleCertAndKey::from(own));
        let roots = roots(from_pem(&source.ca).map_err(|error| error.about("the CA file"))?)?;
        let server = |port: Port, clients: Arc<dyn ClientCertVerifier>| {
            let mut config = ServerConfig::builder_with_provider(PROVIDER.clone())
                .with_protocol_versions(&[&TLS13])
                .expect("ring supports TLS 1.3")
                .with_client_cert_verifier(clients)
                .with_cert_resolver(own.clone());
            config.alpn_protocols = port.protocols();
            config.send_tls13_tickets = 0;
            Arc::new(config)
        };
        let mut client = client_config(NodeVerifier::Cluster(roots.clone(), certificate.cluster.clone()));
        client.client_auth_cert_resolver = own.clone();
        Ok(Self {
            client: ClientTls(Arc::new(client)),
            peer: server(Port::Peer, Arc::new(KeyPossession)),
            api: server(Port::Api, Arc::new(NoClientAuth)),
            client_chains: WebPkiClientVerifier::builder_with_provider(roots, PROVIDER.clone())
                .build()
                .map_err(TlsError::unusable)?,
            trust: source.trust.clone(),
            certificate,
            issuer,
            source,
        })
    }

    /// Returns what this machine reports to the cluster.
    #[must_use]
    pub fn status(&self) -> CertificateStatus {
        let Certificate { fingerprint, expires, .. } = self.certificate;
        let trusts = self.trust.authorities().next().map(|newest| newest.id);
        CertificateStatus { fingerprint, expires, issuer: trusts.and(self.issuer), trusts }
    }

    /// Returns the trusted CA certificates in PEM format.
    #[must_use]
    pub fn ca_pem(&self) -> String {
        // An operator's file might also hold a key.
        let certificates = from_pem(&self.source.ca).unwrap_or_default();
        super::to_pem(&certificates.iter().map(|der| der.to_vec()).collect::<Vec<_>>())
    }

    /// Performs the server's handshake. If the client presented a certificate, also returns the verified certificate,
    /// or why it must be refused.
    ///
    /// # Errors
    /// If the handshake fails.
    pub async fn accept<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        port: Port,
        stream: S,
    ) -> io::Result<(server::TlsStream<S>, Option<Result<Certificate, TlsError>>)> {
        let config = if port == Port::Peer { &self.peer } else { &self.api };
        let stream = TlsAcceptor::from(config.clone()).accept(stream).await?;
        let presented = stream.get_ref().1.peer_certificates().and_then(<[_]>::split_first);
        let client = presented.map(|(own, chain)| {
            self.client_chains.verify_client_cert(own, chain, UnixTime::now())?;
            let certificate = Certificate::parse(own)?;
            check_cluster(&certificate, &self.certificate.cluster).map(|()| certificate)
        });
        Ok((stream, client))
    }
}

/// How a client recognizes the nodes of its cluster.
#[derive(Debug, Clone)]
pub struct ClientTls(Arc<ClientConfig>);

impl ClientTls {
    /// Trusts the CA certificates in a PEM file. The file is read again when it does not match a node.
    ///
    /// # Errors
    /// If the file cannot be read, or holds no certificate.
    pub fn from_ca_file(path: &Path) -> Result<Self, TlsError> {
        Ok(Self(Arc::new(client_config(NodeVerifier::File(roots_in(path)?, path.to_owned())))))
    }

    /// Trusts the CA whose public key has this hash. Validity periods are left to the comparison of clocks that
    /// enrolment makes.
    #[must_use]
    pub fn pinned(pin: Digest) -> Self {
        Self(Arc::new(client_config(NodeVerifier::Pin(pin))))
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
        connector.with_alpn(port.protocols()).connect(name, stream).await.map_err(|error| {
            match error.downcast::<rustls::Error>() {
                Ok(cause) => io::Error::other(TlsError::from(cause).about(format!("cannot verify {address}"))),
                Err(error) => io::Error::new(error.kind(), format!("TLS handshake with {address} failed: {error}")),
            }
        })
    }
}

fn client_config(verifier: NodeVerifier) -> ClientConfig {
    let mut config = ClientConfig::builder_with_provider(PROVIDER.clone())
        .with_protocol_versions(&[&TLS13])
        .expect("ring supports TLS 1.3")
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_no_client_auth();
    config.resumption = Resumption::disabled();
    config
}

fn roots<'a>(certificates: impl IntoIterator<Item = CertificateDer<'a>>) -> Result<Arc<RootCertStore>, TlsError> {
    let mut roots = RootCertStore::empty();
    certificates.into_iter().try_for_each(|der| roots.add(der))?;
    Ok(Arc::new(roots))
}

fn roots_in(path: &Path) -> Result<Arc<RootCertStore>, TlsError> {
    from_pem(&read(path)?).and_then(roots).map_err(|error| error.about(path.display()))
}

fn check_cluster(certificate: &Certificate, own: &str) -> Result<(), TlsError> {
    let other = &certificate.cluster;
    let wrong = || TlsError::new(Code::WrongCa, format!("the certificate is for cluster {other:?}, not {own:?}"));
    (other == own).then_some(()).ok_or_else(wrong)
}

/// Verifies that a server is a node.
#[derive(Debug)]
enum NodeVerifier {
    Cluster(Arc<RootCertStore>, String),
    File(Arc<RootCertStore>, PathBuf),
    Pin(Digest),
}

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

impl ServerCertVerifier for NodeVerifier {
    fn verify_server_cert(
        &self,
        own: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let (parsed, certificate) = (ParsedCertificate::try_from(own)?, Certificate::parse(own)?);
        let verify = |roots: &RootCertStore, at| {
            let algorithms = PROVIDER.signature_verification_algorithms.all;
            verify_server_cert_signed_by_trust_anchor(&parsed, roots, chain, at, algorithms)
        };
        match self {
            Self::Cluster(roots, cluster) => {
                verify(roots, now)?;
                check_cluster(&certificate, cluster)?;
            }
            Self::File(roots, path) => verify(roots, now).or_else(|_| verify(&*roots_in(path)?, now))?,
            Self::Pin(pin) => {
                let pinned = roots(chain.iter().filter(|der| key_id(der) == Some(*pin)).cloned())?;
                verify(&pinned, UnixTime::since_unix_epoch(Duration::from_millis(certificate.expires.0)))?;
            }
        }
        if !certificate.subject.role.is_node() {
            return Err(TlsError::unusable("the certificate is a member's, not a node's").into());
        }
        Ok(ServerCertVerified::assertion())
    }

    verify_signatures!();
}

/// Accepts any client that has the key of its certificate, and clients without one.
#[derive(Debug)]
struct KeyPossession;

impl ClientCertVerifier for KeyPossession {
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

    verify_signatures!();
}
