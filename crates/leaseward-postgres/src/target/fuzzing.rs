//! Fuzzing entry points. They read no file or environment variable, and open no connection.

use leaseward_os::parse_addresses;
use rustls::pki_types::CertificateDer;

use super::Target;
use super::certificate::{
    Expiry, {self},
};
use super::environment::Environment;
use super::password::look_up;
use super::url::with_option;

/// Returns whether `text` is a connection string. Panics if printing or extending it changes its meaning.
pub fn fuzz_connection_string(text: &str) -> bool {
    const SPECIAL_CHARACTERS: &str = r"a '\&?@%";
    let parse = |text: &str| Target::parse_in(text, &Environment::default());
    let Ok(target) = parse(text) else { return false };
    let printed = parse(&target.to_string()).expect("a printed URL is valid");
    assert_eq!(printed.to_string(), target.to_string());
    assert_eq!(printed.option("password"), None, "the password is printed");
    let extended = parse(&with_option(text, "application_name", SPECIAL_CHARACTERS)).expect("an extended URL is valid");
    assert!(
        target.option("application_name").is_some() || extended.option("application_name") == Some(SPECIAL_CHARACTERS)
    );
    for key in ["host", "port", "user", "dbname", "password", "sslmode"] {
        assert_eq!(extended.option(key), target.option(key), "adding an option changes {key}");
    }
    true
}

/// Returns whether `text`, as a `.pgpass` file, has a password for `u@h:5432/d`.
pub fn fuzz_pgpass(text: &str) -> bool {
    look_up(text, ["h", "5432", "d", "u"]).is_some()
}

/// Returns whether `text` is an address cache, or a certificate's name and a matching host with a space between them.
pub fn fuzz_host_names(text: &str) -> bool {
    let matched = text.split_once(' ').filter(|(name, host)| certificate::is_match(name, host));
    if let Some((name, host)) = matched {
        assert_eq!(name.matches('.').count(), host.matches('.').count(), "a wildcard spans several labels");
    }
    parse_addresses::<std::net::IpAddr>(text).values().any(|addresses| !addresses.is_empty()) || matched.is_some()
}

/// Reads the names and the expiry of a database's certificate, with a trusted `ca`. Both are DER.
pub fn fuzz_database_certificate(leaf: &[u8], ca: &[u8]) {
    let (leaf, ca) = (CertificateDer::from(leaf), CertificateDer::from(ca));
    let (Some(leaf), Some(ca)) = (certificate::parse(&leaf), certificate::parse(&ca)) else { return };
    let (sent, trusted) = (std::slice::from_ref(&leaf), std::slice::from_ref(&ca));
    let first = certificate::first_expiry(&leaf, sent, trusted);
    assert!(first <= Expiry::from_certificate(&leaf) && first.warning(first.at).is_some());
    certificate::has_name_constraints(&leaf, sent, trusted);
    for host in ["db.example.org", "192.0.2.1"] {
        assert!(certificate::names(&leaf, host).iter().all(|name| certificate::is_match(name, name)));
    }
}
