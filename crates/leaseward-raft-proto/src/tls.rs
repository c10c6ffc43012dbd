//! TLS credentials: a machine's key and certificate, the CAs that it trusts, and the tokens of programs.
//!
//! A certificate names its owner in the URI `leaseward://CLUSTER/ROLE/NAME`. Callers verify that name and not the host
//! name, so addresses may change.
//!
//! Invariants:
//! - Only TLS 1.3 is used, except where the etcd port allows 1.2. No session is resumed, so every connection verifies a
//!   certificate.
//! - Files that cannot be loaded never replace credentials that are in use.
//! - A machine never goes back to an older [`Trust`](leaseward_state::tls::Trust).

#[macro_use]
mod client;
mod error;
mod identity;
#[cfg(test)]
mod tests;
pub mod tokens;

#[cfg(feature = "server")]
mod bridge;
#[cfg(feature = "server")]
mod certificate;
#[cfg(feature = "server")]
mod chain;
#[cfg(feature = "server")]
mod config;
#[cfg(feature = "server")]
mod etcd;
#[cfg(feature = "server")]
mod files;
#[cfg(feature = "server")]
mod issue;
#[cfg(feature = "server")]
mod machine;

#[cfg(feature = "server")]
pub(crate) use self::client::FROM_MACHINE;
pub use self::client::{ClientTls, Port};
pub use self::error::TlsError;
#[cfg(feature = "server")]
pub use self::{
    bridge::locks_out_openssl,
    certificate::{Certificate, to_pem},
    chain::{CaValidity, authority_chain, lacks_root, validity_of},
    config::{Credentials, presented_chain},
    etcd::{accept_etcd_client, client_certificate},
    files::TlsFiles,
    issue::{Key, Signer},
    machine::{Tls, is_due},
};

/// Parses a machine's certificate from DER, without verifying it.
#[cfg(feature = "server")]
#[must_use]
pub fn parse_certificate(der: &[u8]) -> Option<Certificate> {
    Certificate::parse(der).ok()
}
