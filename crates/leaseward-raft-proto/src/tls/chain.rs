//! Finds the CA certificates above a certificate, whose expiry ends its validity too. Nothing here verifies them.

use leaseward_state::UnixMillis;
use leaseward_state::tls::Authority;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::ParsedExtension;

use super::certificate::x509;
use super::client::from_pem;

/// A CA certificate. The one that expires first sorts first.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct CaValidity {
    /// The end of its validity.
    pub expires: UnixMillis,
    /// The CA's distinguished name.
    pub subject: String,
}

fn validity(certificate: &X509Certificate<'_>) -> CaValidity {
    let seconds = u64::try_from(certificate.validity().not_after.timestamp()).unwrap_or(0);
    CaValidity { expires: UnixMillis(seconds * 1_000), subject: certificate.subject().to_string() }
}

/// Returns the subject and the expiry of a certificate in DER, without verifying it.
#[must_use]
pub fn validity_of(der: &[u8]) -> Option<CaValidity> {
    x509(der).ok().map(|certificate| validity(&certificate))
}

/// Compares the names, and the key identifiers if both certificates have them.
pub(super) fn has_issued(ca: &X509Certificate<'_>, child: &X509Certificate<'_>) -> bool {
    let key_id = ca.extensions().iter().find_map(|extension| match extension.parsed_extension() {
        ParsedExtension::SubjectKeyIdentifier(id) => Some(id.0),
        _ => None,
    });
    let issuer_key_id = child.extensions().iter().find_map(|extension| match extension.parsed_extension() {
        ParsedExtension::AuthorityKeyIdentifier(id) => id.key_identifier.as_ref().map(|id| id.0),
        _ => None,
    });
    ca.subject().as_raw() == child.issuer().as_raw()
        && key_id.zip(issuer_key_id).is_none_or(|(key_id, issuer_key_id)| key_id == issuer_key_id)
}

/// Returns the path from the issuer of `own` towards a root. Of a renewed CA, the newest certificate counts.
pub(super) fn issuers<'a>(own: &'a [u8], candidates: impl Iterator<Item = &'a [u8]>) -> Vec<CaValidity> {
    let (mut path, mut left) = (Vec::new(), candidates.flat_map(x509).collect::<Vec<_>>());
    left.sort_by_key(validity);
    let Ok(mut last) = x509(own) else { return path };
    while !has_issued(&last, &last)
        && let Some(next) = left.iter().rposition(|ca| has_issued(ca, &last))
    {
        last = left.remove(next);
        path.push(validity(&last));
    }
    path
}

/// Returns a CA of the cluster and its issuers, without the earlier CAs that its chain also leads to.
#[must_use]
pub fn authority_chain(ca: &Authority) -> Vec<CaValidity> {
    let first = x509(&ca.certificate).map(|first| validity(&first));
    first.into_iter().chain(issuers(&ca.certificate, ca.chain.iter().map(Vec::as_slice))).collect()
}

/// Returns whether a PEM text holds a certificate without its issuer.
#[must_use]
pub fn lacks_root(pem: &str) -> bool {
    let chain = from_pem(pem.as_bytes()).unwrap_or_default();
    let chain: Vec<_> = chain.iter().flat_map(|der| x509(der)).collect();
    chain.iter().any(|child| !chain.iter().any(|ca| has_issued(ca, child)))
}
