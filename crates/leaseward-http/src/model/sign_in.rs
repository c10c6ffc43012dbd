//! Request and response types for signing in to the console.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A request for a sign-in link.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct CreateConsoleLink {
    /// The blake3 hash of the link's secret, in 64 hexadecimal digits. The secret must not contain a dot.
    pub secret_hash: String,
}

/// What a client needs to build a sign-in link.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ConsoleLink {
    /// The name of the token that the browser will act as. Null if the cluster has no tokens, and needs no sign-in.
    pub token: Option<String>,
    /// The API address of the responding node.
    pub api_address: Option<String>,
    /// The SHA-256 fingerprint of that node's certificate, if it serves HTTPS.
    pub fingerprint: Option<String>,
}

/// A request to redeem a sign-in link.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ConsoleSignIn {
    /// The end of the link: `SECRET.TOKEN`.
    pub code: String,
}

/// A browser's credential.
#[derive(Serialize, ToSchema)]
pub(crate) struct ConsoleToken {
    /// The value for `Authorization: Bearer`.
    pub(crate) token: String,
}
