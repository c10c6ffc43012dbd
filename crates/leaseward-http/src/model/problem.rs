//! The error response: an RFC 9457 problem document, extended with recovery details for programs and operators.

use std::fmt;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::{Duration, StringU64};

/// An error, as an RFC 9457 problem document. `code` is stable; `detail` is human-readable and may change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Problem {
    /// The identifier of the error code, as a URI. It is no link: `leaseward explain CODE` prints the documentation.
    #[serde(rename = "type")]
    #[schema(example = "https://leaseward.dev/errors/LW0412")]
    pub page: String,
    /// A short summary of the error code.
    pub title: String,
    /// The HTTP status.
    pub status: u16,
    /// A description of this occurrence.
    pub detail: String,
    /// The request ID, as a URN, for support and log searches.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub instance: String,
    /// The stable error code.
    #[schema(example = "LW0412")]
    pub code: String,
    /// Whether the same request may succeed later, unchanged.
    pub retryable: bool,
    /// How long to wait before retrying, in milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retry_after_ms: Option<u64>,
    /// The leader known to the responding node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub leader: Option<String>,
    /// The object's current version, if the request expected a different one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub current_version: Option<u64>,
    /// The lease's current fencing token, if the request conflicts with it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub current_token: Option<StringU64>,
    /// The lease's current holder.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub holder: Option<String>,
    /// How long the request waited before it gave up.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub waited: Option<Duration>,
    /// The index of the transaction part that failed, starting at 0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub part: Option<u32>,
    /// A suggested fix.
    #[serde(default, rename = "do", skip_serializing_if = "String::is_empty")]
    pub hint: String,
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.code, self.detail)
    }
}

impl std::error::Error for Problem {}

/// The body of an error response: a [`Problem`], and the specific cause where there is one.
#[derive(Debug, Serialize, Deserialize)]
pub struct ProblemBody {
    /// The keys that the OpenAPI document describes.
    #[serde(flatten)]
    pub problem: Problem,
    /// Set where clients must distinguish errors that share a code.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<Reason>,
}

/// The specific cause of an error.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Reason {
    /// The tree to adopt has no files, and the request does not set `may_be_empty`.
    EmptyTree,
    /// The policy gives a set to further machines, and the request does not set `widen_members`.
    WiderMembers,
    /// A reason from a later release.
    #[serde(other)]
    Unknown,
}
