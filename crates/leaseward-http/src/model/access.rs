//! Request and response types for access tokens.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::{Duration, StringU64, Time};

/// An access token. The cluster does not store its secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Token {
    /// The token's name.
    pub name: String,
    /// The token's roles: `metrics`, `viewer`, `operator`, `publisher:SET`, `holder:PREFIX`, `keys:PREFIX`,
    /// `keys-read:PREFIX` or `admin`.
    pub roles: Vec<String>,
    /// Expiry time, if any.
    pub until: Option<Time>,
    /// Whether the token has expired.
    pub over: bool,
    /// The token's creator.
    pub by: String,
    /// Creation time.
    pub made: Time,
}

/// An access token, with what outlasts it or depends on it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TokenDetails {
    /// The token.
    pub token: Token,
    /// The access tokens that it created. They stay valid when it is revoked.
    pub tokens: Vec<Token>,
    /// The join tokens that it created. They stay valid too.
    pub join_tokens: Vec<super::JoinToken>,
    /// The config sets whose templates read keys by its rights, which end when it is revoked.
    pub key_sets: Vec<String>,
}

/// A page of access tokens, sorted by name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TokenList {
    /// The revision that the list reflects.
    pub revision: StringU64,
    /// Whether access control is enabled, which is the case while any token exists.
    pub on: bool,
    /// The tokens.
    pub items: Vec<Token>,
    /// The `page` value for the next page, if there is one.
    pub next_page: Option<String>,
}

/// A request to create an access token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct CreateToken {
    /// The blake3 hash of the secret, in 64 hexadecimal digits. The token is `lwt1.SECRET.NAME`: the secret itself is not sent.
    pub secret_hash: String,
    /// The token's roles: `metrics`, `viewer`, `operator`, `publisher:SET`, `holder:PREFIX`, `keys:PREFIX`,
    /// `keys-read:PREFIX` or `admin`.
    pub roles: Vec<String>,
    /// Time until the token expires. Default: no expiry.
    #[serde(default)]
    pub ttl: Option<Duration>,
    /// The token's creator.
    #[serde(default)]
    pub by: String,
}

/// A request to revoke an access token.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RevokeToken {
    /// The author of the change.
    #[serde(default)]
    pub by: String,
}

/// Who made a request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Identity {
    /// The name of the access token. Null on the local socket, and while the cluster has no tokens.
    pub token: Option<String>,
    /// The token's roles, or those that a caller without a token is given.
    pub roles: Vec<String>,
    /// Whether the caller may read server logs.
    pub may_read_logs: bool,
}
