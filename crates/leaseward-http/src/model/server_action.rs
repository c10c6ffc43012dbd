//! Types for commands that run in a server's context.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::{Duration, Wide};

/// A request to run a command in a server's context.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ExecCommand {
    /// The program and its arguments. No shell, and no standard input.
    pub command: Vec<String>,
    /// Time after which the command is killed. Default: 1m. Maximum: 10m.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeout: Option<Duration>,
}

/// The result of a command that ran in a server's context.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct ExecResult {
    /// The machine where it ran.
    pub machine: String,
    /// The server's fencing token there.
    pub token: Wide,
    /// The exit code, or 128 plus the number of the signal that ended the command. Null if it timed out.
    pub exit_code: Option<i32>,
    /// The last 256 KiB of standard output, in Base64.
    pub stdout_base64: String,
    /// The last 256 KiB of standard error, in Base64.
    pub stderr_base64: String,
    /// Whether earlier output was discarded.
    pub truncated: bool,
}
