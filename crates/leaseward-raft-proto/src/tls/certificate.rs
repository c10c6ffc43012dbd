//! Reads the identity and validity of certificates. Nothing here verifies them.

use std::collections::BTreeSet;
use std::net::IpAddr;

use leaseward_state::UnixMillis;
use leaseward_state::config::Digest;
use leaseward_state::tls::Subject;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;

use super::TlsError;
use super::identity::Identity;

/// The contents of a machine's certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Certificate {
    /// The cluster's name.
    pub cluster: String,
    /// The machine and its key.
    pub subject: Subject,
    /// The public key, as DER `SubjectPublicKeyInfo`.
    pub public_key: Vec<u8>,
    /// The SHA-256 hash of the certificate.
    pub fingerprint: Digest,
    /// The host names and IP addresses for which browsers accept it.
    pub hosts: BTreeSet<String>,
    /// The start of its validity.
    pub starts: UnixMillis,
    /// The end of its validity.
    pub expires: UnixMillis,
}

impl Certificate {
    pub(super) fn parse(der: &[u8]) -> Result<Self, TlsError> {
        let parsed = x509(der)?;
        let names = parsed.subject_alternative_name().map_err(TlsError::unusable)?;
        let (mut uris, mut hosts) = (Vec::new(), BTreeSet::new());
        for name in names.iter().flat_map(|names| &names.value.general_names) {
            match name {
                GeneralName::URI(uri) => uris.push(*uri),
                GeneralName::DNSName(host) => hosts.extend([(*host).to_owned()]),
                GeneralName::IPAddress(octets) => hosts.extend(ip(octets).map(|ip| ip.to_string())),
                _ => {}
            }
        }

        let Identity { cluster, role, name } = Identity::from_uris(uris)?;
        let public_key = parsed.public_key().raw.to_vec();
        let millis = |seconds: i64| UnixMillis(u64::try_from(seconds).unwrap_or(0) * 1_000);
        Ok(Self {
            cluster: cluster.to_owned(),
            subject: Subject { key: sha256(&public_key), name, role },
            public_key,
            fingerprint: sha256(der),
            hosts,
            starts: millis(parsed.validity().not_before.timestamp()),
            expires: millis(parsed.validity().not_after.timestamp()),
        })
    }
}

fn ip(octets: &[u8]) -> Option<IpAddr> {
    <[u8; 4]>::try_from(octets).map(IpAddr::from).or_else(|_| <[u8; 16]>::try_from(octets).map(IpAddr::from)).ok()
}

pub(super) fn x509(der: &[u8]) -> Result<X509Certificate<'_>, TlsError> {
    let parsed = x509_parser::parse_x509_certificate(der);
    parsed.map(|(_, parsed)| parsed).map_err(|error| TlsError::unusable(format!("invalid certificate: {error}")))
}

/// Returns the hash of a certificate's public key.
pub(super) fn key_id(der: &[u8]) -> Option<Digest> {
    Some(sha256(x509(der).ok()?.public_key().raw))
}

pub(super) fn sha256(bytes: &[u8]) -> Digest {
    Digest(ring::digest::digest(&ring::digest::SHA256, bytes).as_ref().try_into().expect("SHA-256 has 32 bytes"))
}

/// Encodes DER certificates as PEM.
pub fn to_pem<'a>(certificates: impl IntoIterator<Item = &'a Vec<u8>>) -> String {
    let unix = pem::EncodeConfig::new().set_line_ending(pem::LineEnding::LF);
    certificates.into_iter().map(|der| pem::encode_config(&pem::Pem::new("CERTIFICATE", der.clone()), unix)).collect()
}
