//! Creates keys and CAs, and issues certificates.
//!
//! Invariants: a requester supplies only its public key, and only nodes' certificates can authenticate a server.

use std::collections::BTreeSet;
use std::time::Duration;

use leaseward_state::config::Digest;
use leaseward_state::tls::{Authority, Subject, Trust};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, DnValue, ExtendedKeyUsagePurpose, IsCa, Issuer,
    KeyIdMethod, KeyPair, KeyUsagePurpose, PublicKeyData, SanType, SerialNumber, SubjectPublicKeyInfo,
};
use rustls::pki_types::PrivatePkcs8KeyDer;
use rustls::pki_types::pem::PemObject;
use x509_parser::asn1_rs::Tag;
use x509_parser::extensions::ParsedExtension;

use super::certificate::{key_id, sha256, x509};
use super::client::from_pem;
use super::identity::SCHEME;
use super::{TlsError, to_pem};
use crate::limits::{CA_CHAIN_MAX, CA_LIFETIME, CERTIFICATE_BACKDATE, ROTATED_CHAIN_MAX};
use crate::runtime::clock::wall_millis;
use crate::runtime::random;

impl From<rcgen::Error> for TlsError {
    fn from(error: rcgen::Error) -> Self {
        Self::unusable(error)
    }
}

/// A private key.
pub struct Key(pub(super) KeyPair);

impl Key {
    /// Generates an ECDSA P-256 key, which browsers support too.
    ///
    /// # Errors
    /// If the system has no randomness.
    pub fn generate() -> Result<Self, TlsError> {
        // rcgen's default is P-384, which makes a handshake several times as costly.
        Ok(Self(KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?))
    }

    pub(super) fn from_pem(text: &[u8]) -> Result<Self, TlsError> {
        let expected = "expected an unencrypted PKCS #8 key in PEM format; `openssl pkey -in FILE` converts a key";
        let der = PrivatePkcs8KeyDer::from_pem_slice(text).map_err(|_| TlsError::unusable(expected))?;
        Ok(Self(KeyPair::try_from(&der)?))
    }

    /// Returns the private key in PEM format.
    #[must_use]
    pub fn to_pem(&self) -> String {
        self.0.serialize_pem()
    }

    /// Returns the public key, as DER `SubjectPublicKeyInfo`.
    #[must_use]
    pub fn public(&self) -> Vec<u8> {
        self.0.subject_public_key_info()
    }

    /// Returns the hash that identifies a public key.
    ///
    /// # Errors
    /// If no certificate can be issued for it.
    pub fn id_of(public: &[u8]) -> Result<Digest, TlsError> {
        Ok(sha256(&SubjectPublicKeyInfo::from_der(public)?.subject_public_key_info()))
    }
}

/// A CA with its private key.
pub struct Signer {
    authority: Authority,
    /// The private key.
    pub key: Key,
}

impl Signer {
    /// Generates a self-signed CA.
    ///
    /// # Errors
    /// If the system has no randomness.
    pub fn generate() -> Result<Self, TlsError> {
        let key = Key::generate()?;
        let id = sha256(&key.public());
        let name = common_name(&format!("Leaseward CA {:.8}", id.to_string()));
        let certificate = ca_params(name).self_signed(&key.0)?.der().to_vec();
        Ok(Self { authority: Authority { id, chain: vec![certificate.clone()], certificate }, key })
    }

    /// Imports a root or intermediate CA from PEM texts. Its own certificate comes first, and may be followed by its
    /// issuers. Machines trust only the first.
    ///
    /// # Errors
    /// If the certificate is not that of a valid CA, or does not match the key.
    pub fn import(certificates: &[u8], key: &[u8]) -> Result<Self, TlsError> {
        let chain: Vec<_> = from_pem(certificates)?.iter().take(CA_CHAIN_MAX).map(|der| der.to_vec()).collect();
        let parsed = x509(&chain[0])?;
        if !parsed.is_ca() || !parsed.validity().is_valid() {
            return Err(TlsError::unusable("the CA certificate must have CA:TRUE and be within its validity period"));
        }
        if parsed.name_constraints().is_ok_and(|constraints| constraints.is_some()) {
            return Err(TlsError::unusable("a CA certificate with name constraints is not supported"));
        }
        let id = sha256(parsed.public_key().raw);
        let signer = Self::new(Authority { id, certificate: chain[0].clone(), chain: chain.clone() }, key)?;
        if x509(&signer.certify(&signer)?)?.issuer().as_raw() != parsed.subject().as_raw() {
            return Err(TlsError::unusable("a CA whose subject repeats an attribute, such as DC, is not supported"));
        }
        Ok(signer)
    }

    /// Pairs a CA with its private key in PEM.
    ///
    /// # Errors
    /// If the key is unreadable, or belongs to another certificate.
    pub fn new(authority: Authority, key: &[u8]) -> Result<Self, TlsError> {
        let key = Key::from_pem(key)?;
        if key_id(&authority.certificate) != Some(sha256(&key.public())) {
            return Err(TlsError::unusable("the CA key does not match the CA certificate"));
        }
        Ok(Self { authority, key })
    }

    /// Returns the public part.
    #[must_use]
    pub fn authority(&self) -> &Authority {
        &self.authority
    }

    /// Returns the certificate and the private key as one PEM text, which [`Signer::import`] reads.
    #[must_use]
    pub fn export(&self) -> String {
        to_pem([&self.authority.certificate]) + &self.key.to_pem()
    }

    /// Issues a certificate at the wall-clock time `now_ms`, and returns it with its chain in PEM format.
    ///
    /// # Errors
    /// If the public key or a host name is invalid.
    pub fn issue(
        &self,
        trust: &Trust,
        subject: &Subject,
        public_key: &[u8],
        hosts: &BTreeSet<String>,
        now_ms: u64,
    ) -> Result<String, TlsError> {
        let mut params = params(common_name(subject.name.as_str()), now_ms, Duration::from_millis(trust.lifetime_ms));
        params.subject_alt_names = CertificateParams::new(Vec::from_iter(hosts.iter().cloned()))?.subject_alt_names;
        let identity = format!("{SCHEME}{}/{}/{}", trust.cluster, subject.role, subject.name);
        params.subject_alt_names.push(SanType::URI(identity.try_into()?));
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        params.extended_key_usages.extend(subject.role.is_node().then_some(ExtendedKeyUsagePurpose::ServerAuth));

        let leaf = params.signed_by(&SubjectPublicKeyInfo::from_der(public_key)?, &self.issuer()?)?.der().to_vec();
        Ok(to_pem([&leaf].into_iter().chain(&self.authority.chain)))
    }

    /// Has `old` certify this CA, so that clients that trust only `old` accept its certificates.
    pub fn succeeding(mut self, old: &Self) -> Result<Self, TlsError> {
        let bridge = old.certify(&self)?;
        let chain = &mut self.authority.chain;
        // OpenSSL ends a path at the first self-signed certificate, so the bridge replaces this CA's own.
        if x509(&chain[0]).is_ok_and(|parsed| parsed.issuer() == parsed.subject()) {
            chain.clear();
        }
        chain.push(bridge);
        let earlier: Vec<_> = old.authority.chain.iter().filter(|der| !chain.contains(der)).cloned().collect();
        chain.extend(earlier);
        chain.truncate(ROTATED_CHAIN_MAX);
        Ok(self)
    }

    /// Returns a CA certificate with the name and key of `other`, signed by this CA.
    fn certify(&self, other: &Self) -> Result<Vec<u8>, TlsError> {
        let parsed = x509(&other.authority.certificate)?;
        let mut name = DistinguishedName::new();
        for attribute in parsed.subject().iter_attributes() {
            let text = attribute.as_str().map_err(TlsError::unusable)?;
            let value = match attribute.attr_value().tag() {
                // X.509 allows this character, but the DER writer panics on it.
                Tag::PrintableString if text.contains('?') => {
                    return Err(TlsError::unusable(
                        "a CA whose subject has `?` in a PrintableString is not supported; encode the subject as UTF8String",
                    ));
                }
                Tag::PrintableString => DnValue::PrintableString(text.try_into()?),
                Tag::Ia5String => DnValue::Ia5String(text.try_into()?),
                _ => text.into(),
            };
            let oid: Vec<u64> = attribute.attr_type().iter().into_iter().flatten().collect();
            // The DER writer panics on any other OID.
            if !matches!(oid[..], [0..=2, 0..40, ..]) {
                return Err(TlsError::unusable("the CA's subject has an attribute with an unsupported OID"));
            }
            name.push(DnType::from_oid(&oid), value);
        }

        let mut params = ca_params(name);
        for extension in parsed.extensions() {
            if let ParsedExtension::SubjectKeyIdentifier(id) = extension.parsed_extension() {
                params.key_identifier_method = KeyIdMethod::PreSpecified(id.0.to_vec());
            }
        }
        Ok(params.signed_by(&other.key.0, &self.issuer()?)?.der().to_vec())
    }

    fn issuer(&self) -> Result<Issuer<'_, &KeyPair>, TlsError> {
        Ok(Issuer::from_ca_cert_der(&self.authority.certificate.as_slice().into(), &self.key.0)?)
    }
}

pub(super) fn common_name(text: &str) -> DistinguishedName {
    let mut name = DistinguishedName::new();
    name.push(DnType::CommonName, text);
    name
}

pub(super) fn params(name: DistinguishedName, now_ms: u64, lifetime: Duration) -> CertificateParams {
    let now = rcgen::date_time_ymd(1970, 1, 1) + Duration::from_millis(now_ms);
    let mut params = CertificateParams::default();
    params.distinguished_name = name;
    (params.not_before, params.not_after) = (now - CERTIFICATE_BACKDATE, now + lifetime);
    params.serial_number = Some(SerialNumber::from_slice(&random::unique().to_be_bytes()));
    params.use_authority_key_identifier_extension = true;
    params
}

fn ca_params(name: DistinguishedName) -> CertificateParams {
    let mut params = params(name, wall_millis(), CA_LIFETIME);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_keys_are_p256() {
        assert_eq!(Key::generate().expect("a key").0.algorithm(), &rcgen::PKCS_ECDSA_P256_SHA256);
    }
}
