//! Reads the names and the validity of the database's certificates. Nothing here checks a signature.

use std::net::IpAddr;

use rustls::pki_types::CertificateDer;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;

/// A warning begins this many seconds before an expiry, or a sixth of the lifetime if that is less.
const WARN_SECONDS: u64 = 30 * 86_400;

/// The end of a certificate's validity. Times are Unix seconds.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Expiry {
    pub(crate) at: u64,
    warn_from: u64,
    subject: String,
}

impl Expiry {
    pub(super) fn from_certificate(certificate: &X509Certificate<'_>) -> Self {
        let validity = certificate.validity();
        let [from, at] = [validity.not_before, validity.not_after].map(|time| time.timestamp().max(0).cast_unsigned());
        let warn_from = at - (at.saturating_sub(from) / 6).min(WARN_SECONDS);
        Self { at, warn_from, subject: certificate.subject().to_string() }
    }

    pub(crate) fn warning(&self, now: u64) -> Option<String> {
        let left = self.at.checked_sub(now);
        let when = left.map_or("has expired".to_owned(), |left| format!("expires within {}d", left / 86_400 + 1));
        (now >= self.warn_from)
            .then(|| format!("the certificate {:?} of the database connection {when}; replace it", self.subject))
    }
}

pub(super) fn parse<'a>(der: &'a CertificateDer<'_>) -> Option<X509Certificate<'a>> {
    x509_parser::parse_x509_certificate(der).ok().map(|(_, parsed)| parsed)
}

/// Returns the first expiry on the path from `end_entity` to a trusted CA. Of a renewed CA, the newest certificate
/// counts.
pub(super) fn first_expiry<'a>(
    end_entity: &X509Certificate<'a>,
    sent: &[X509Certificate<'a>],
    trusted: &[X509Certificate<'a>],
) -> Expiry {
    let (mut first, mut last) = (Expiry::from_certificate(end_entity), end_entity);
    for _ in 0..=sent.len() {
        let [root, intermediate] = [trusted, sent].map(|cas| {
            cas.iter().filter(|ca| ca.subject() == last.issuer()).max_by_key(|ca| Expiry::from_certificate(ca))
        });
        let Some(issuer) = root.or(intermediate) else { break };
        (first, last) = (first.min(Expiry::from_certificate(issuer)), issuer);
        if root.is_some() {
            break;
        }
    }
    first
}

/// Returns whether a CA that may be on the path limits the names below it.
pub(super) fn has_name_constraints<'a>(
    own: &X509Certificate<'a>,
    sent: &[X509Certificate<'a>],
    trusted: &[X509Certificate<'a>],
) -> bool {
    let roots = trusted.iter().filter(|ca| sent.iter().chain([own]).any(|below| below.issuer() == ca.subject()));
    roots.chain(sent).any(|ca| !matches!(ca.name_constraints(), Ok(None)))
}

/// Returns the names that libpq compares with `host` as text: the DNS names, and the common name unless an alternative
/// name has the host's type.
pub(super) fn names<'a>(certificate: &'a X509Certificate<'_>, host: &str) -> Vec<&'a str> {
    let Ok(alternatives) = certificate.subject_alternative_name() else { return Vec::new() };
    let (mut names, mut has_address) = (Vec::new(), false);
    for name in alternatives.into_iter().flat_map(|extension| &extension.value.general_names) {
        match name {
            GeneralName::DNSName(name) => names.push(*name),
            GeneralName::IPAddress(_) => has_address = true,
            _ => {}
        }
    }
    let uses_common_name = if host.parse::<IpAddr>().is_ok() { !has_address } else { names.is_empty() };
    if uses_common_name {
        names.extend(certificate.subject().iter_common_name().next().and_then(|name| name.as_str().ok()));
    }
    names
}

/// A leading `*` stands for one label.
pub(super) fn is_match(name: &str, host: &str) -> bool {
    let domains = name.strip_prefix("*.").filter(|domain| !domain.is_empty()).zip(host.split_once('.'));
    name.eq_ignore_ascii_case(host) || domains.is_some_and(|(domain, (_, own))| domain.eq_ignore_ascii_case(own))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wildcard_matches_one_label() {
        let hosts = ["db.Example.org", "example.org", "a.db.example.org", "dbexample.org"];
        assert_eq!(hosts.map(|host| is_match("*.example.org", host)), [true, false, false, false]);
        assert!(is_match("DB", "db") && !is_match("*", "db") && !is_match("*.", "db."));
    }

    #[test]
    fn a_warning_precedes_the_expiry_and_stays() {
        let expiry = Expiry { at: 200_000, warn_from: 100_000, subject: "CN=db".to_owned() };
        assert_eq!(expiry.warning(99_999), None);
        assert!(expiry.warning(100_000).unwrap().contains("within 2d"));
        assert!(expiry.warning(200_001).unwrap().contains("has expired"));
    }
}
