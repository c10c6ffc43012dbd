//! The text forms of access tokens and join tokens.
//!
//! Invariant: no error or debug output contains a secret.

use std::fmt;
use std::str::FromStr;

use leaseward_state::access::{Access, AccessToken, Credential};
use leaseward_state::config::Digest;
use leaseward_state::{Code, TokenName, UnixMillis};
use serde::{Deserialize, Serialize};

use super::TlsError;
use crate::runtime::random;

/// The prefix of every access token. The secret and the name follow it.
pub const ACCESS_PREFIX: &str = "lwt1";

/// Text that must not be logged.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Secret(pub String);

impl Secret {
    /// Returns 256 random bits in hexadecimal.
    #[must_use]
    pub fn generate() -> Self {
        Self(format!("{:032x}{:032x}", random::unique(), random::unique()))
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("(secret)")
    }
}

/// Returns the hash that the cluster stores in place of a secret.
#[must_use]
pub fn hash(secret: &str) -> Digest {
    Digest(*blake3::hash(secret.as_bytes()).as_bytes())
}

/// Formats an access token as a client presents it.
#[must_use]
pub fn spell(name: &TokenName, secret: &str) -> String {
    format!("{ACCESS_PREFIX}.{secret}.{name}")
}

/// An access token that a client presented.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Bearer {
    /// The name that it claims.
    pub name: TokenName,
    hash: blake3::Hash,
}

impl Bearer {
    /// Parses `lwt1.SECRET.NAME`.
    #[must_use]
    pub fn parse(token: &str) -> Option<Self> {
        let (secret, name) = token.strip_prefix(ACCESS_PREFIX)?.strip_prefix('.')?.split_once('.')?;
        Some(Self { name: TokenName::new(name).ok()?, hash: hash(secret).0.into() })
    }

    #[cfg(feature = "server")]
    pub(super) fn with_hash(name: TokenName, hash: Digest) -> Self {
        Self { name, hash: hash.0.into() }
    }

    /// Returns the token as the state machine checks it.
    #[must_use]
    pub fn credential(&self) -> Credential {
        Credential::Token(Digest(*self.hash.as_bytes()))
    }

    /// Returns the stored token.
    ///
    /// # Errors
    /// [`Code::Unauthenticated`] if the token is unknown, revoked or expired.
    pub fn verify<'a>(&self, access: &'a Access, now: UnixMillis) -> Result<&'a AccessToken, TlsError> {
        // The comparison takes constant time, and an unknown name reveals no more than a wrong secret.
        let reason = match access.tokens.get(&self.name).filter(|stored| self.hash == stored.hash.0) {
            None => "the access token is unknown or revoked".to_owned(),
            Some(stored) if stored.is_over(now) => format!("access token {} has expired", self.name),
            Some(stored) => return Ok(stored),
        };
        Err(TlsError::new(Code::Unauthenticated, reason))
    }
}

/// A join token as an operator passes it on: `lw1.NAME.SECRET.PIN`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Invitation {
    /// The token's name.
    pub name: TokenName,
    /// The token's secret.
    pub secret: Secret,
    /// The hash of the CA's public key.
    pub pin: Digest,
}

impl Invitation {
    /// Creates a token with a new secret of 128 bits.
    #[must_use]
    pub fn generate(name: TokenName, pin: Digest) -> Self {
        Self { name, secret: Secret(format!("{:032x}", random::unique())), pin }
    }

    /// Returns the text form, secret included.
    #[must_use]
    pub fn reveal(&self) -> String {
        format!("lw1.{}.{}.{}", self.name, self.secret.0, self.pin)
    }
}

impl FromStr for Invitation {
    type Err = TlsError;

    fn from_str(text: &str) -> Result<Self, TlsError> {
        let parse = || {
            let (rest, pin) = text.trim().strip_prefix("lw1.")?.rsplit_once('.')?;
            let (name, secret) = rest.rsplit_once('.')?;
            Some(Self { name: TokenName::new(name).ok()?, secret: Secret(secret.to_owned()), pin: Digest::parse(pin)? })
        };
        let reason = "the join token is incomplete or is not a join token: expected lw1.NAME.SECRET.PIN";
        parse().ok_or_else(|| TlsError::new(Code::JoinTokenInvalid, reason))
    }
}
