//! The TLS handshakes of a machine, and the verification of the other side.
//!
//! Invariant: a handshake proves only that the client has the key of its certificate. [`Credentials::accept`] verifies
//! the chain afterwards, so that the refusal can name the cause, which a TLS alert cannot.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use leaseward_state::config::Digest;
use leaseward_state::tls::{CertificateStatus, Trust};
use leaseward_state::{Code, MachineName};
use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::verify_tls13_signature;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{NoClientAuth, ResolvesServerCert, WebPkiClientVerifier};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::TLS13;
use rustls::{DigitallySignedStruct, DistinguishedName, RootCertStore, ServerConfig, SignatureScheme};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::{TlsAcceptor, server};

use super::bridge::BridgeFirst;
use super::certificate::key_id;
use super::chain::{CaValidity, issuers};
use super::client::{PROVIDER, ServerChain, TrustedCas, client_config, from_pem, roots};
use super::files::Source;
use super::{Certificate, ClientTls, Port, TlsError};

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
    pub(super) api: Arc<ServerConfig>,
    client_chains: Arc<dyn ClientCertVerifier>,
    /// See [`presented_chain`].
    chains: Mutex<BTreeMap<MachineName, (Digest, Vec<CaValidity>)>>,
}

/// Returns the CAs above a certificate that the operator issued, if it is this machine's or has connected to it. The
/// cluster's state does not hold them.
pub fn presented_chain(own: &Credentials, machine: &MachineName, fingerprint: Digest) -> Option<Vec<CaValidity>> {
    let chains = own.chains.lock().expect("lock is not poisoned");
    chains.get(machine).filter(|(recorded, _)| *recorded == fingerprint).map(|(_, chain)| chain.clone())
}

impl Credentials {
    pub(super) fn new(source: Source) -> Result<Self, TlsError> {
        let chain = from_pem(&source.cert)?;
        let certificate = Certificate::parse(&chain[0])?;
        let issuer = chain.get(1).and_then(|der| key_id(der));
        let key = PrivateKeyDer::from_pem_slice(&source.key)
            .map_err(|_| TlsError::unusable("the key file holds no unencrypted private key in PEM format"))?;
        let own = CertifiedKey::from_der(chain.clone(), key, &PROVIDER)
            .map_err(|error| TlsError::unusable(format!("the private key does not fit the certificate: {error}")))?;
        let own = Arc::new(own);
        // An operator's own chain is sent as it is.
        let for_clients = source.trust.current.is_some().then(|| Arc::new(BridgeFirst(Arc::clone(&own))));
        let own = Arc::new(SingleCertAndKey::from(own));
        let served = for_clients.map_or::<Arc<dyn ResolvesServerCert>, _>(own.clone(), |it| it);
        let roots = roots(from_pem(&source.ca).map_err(|error| error.about("the CA file"))?)?;

        let server = |port: Port, clients: Arc<dyn ClientCertVerifier>| {
            let mut config = ServerConfig::builder_with_provider(PROVIDER.clone())
                .with_protocol_versions(&[&TLS13])
                .expect("ring supports TLS 1.3")
                .with_client_cert_verifier(clients)
                .with_cert_resolver(Arc::clone(&served));
            config.alpn_protocols = port.protocols();
            config.send_tls13_tickets = 0;
            Arc::new(config)
        };
        let mut client = client_config(ClusterCas(roots.clone(), certificate.cluster.clone()));
        client.client_auth_cert_resolver = own;

        let credentials = Self {
            chains: Mutex::default(),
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
        };
        credentials.record_chain(&credentials.certificate, &chain[0], &chain[1..]);
        Ok(credentials)
    }

    fn record_chain(&self, certificate: &Certificate, der: &[u8], sent: &[CertificateDer<'_>]) {
        if self.trust.current.is_none() {
            let trusted = from_pem(&self.source.ca).unwrap_or_default();
            let chain = issuers(der, sent.iter().chain(&trusted).map(|der| &der[..]));
            let mut chains = self.chains.lock().expect("lock is not poisoned");
            chains.insert(certificate.subject.name.clone(), (certificate.fingerprint, chain));
        }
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
            check_cluster(&certificate, &self.certificate.cluster)?;
            self.record_chain(&certificate, own, chain);
            Ok(certificate)
        });
        Ok((stream, client))
    }
}

impl ClientTls {
    /// Trusts the CA whose public key has this hash. Validity periods are left to the comparison of clocks that
    /// enrolment makes.
    #[must_use]
    pub fn pinned(pin: Digest) -> Self {
        Self(Arc::new(client_config(PinnedCa(pin))))
    }
}

/// The CA whose public key has this hash.
#[derive(Debug)]
struct PinnedCa(Digest);

impl TrustedCas for PinnedCa {
    fn verify(&self, server: &ServerChain<'_>, _: UnixTime) -> Result<(), rustls::Error> {
        let expires = Duration::from_millis(Certificate::parse(server.own)?.expires.0);
        let pinned = roots(server.issuers.iter().filter(|der| key_id(der) == Some(self.0)).cloned())?;
        server.verify(&pinned, UnixTime::since_unix_epoch(expires))
    }
}

/// A machine's CAs, for certificates of the named cluster only.
#[derive(Debug)]
struct ClusterCas(Arc<RootCertStore>, String);

impl TrustedCas for ClusterCas {
    fn verify(&self, server: &ServerChain<'_>, now: UnixTime) -> Result<(), rustls::Error> {
        let Self(roots, cluster) = self;
        server.verify(roots, now)?;
        Ok(check_cluster(&Certificate::parse(server.own)?, cluster)?)
    }
}

fn check_cluster(certificate: &Certificate, own: &str) -> Result<(), TlsError> {
    let other = &certificate.cluster;
    let wrong = || TlsError::new(Code::WrongCa, format!("the certificate is for cluster {other:?}, not {own:?}"));
    (other == own).ok_or_else(wrong)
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
