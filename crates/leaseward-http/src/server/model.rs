//! Types for the status of servers.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::spec::ServerFile;
use crate::model::{Duration, Pause, StringU64, Time};

/// The desired state of a server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Wanted {
    /// The server should run on exactly one machine.
    Running,
    /// The server should not run.
    Stopped,
}

/// A server's lifecycle phase.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ServerPhase {
    /// Stopped, as desired.
    Stopped,
    /// Should be running, but has no machine yet.
    Unplaced,
    /// Resources are being prepared: mounts, addresses and hooks.
    Preparing,
    /// The process has exited, but its resources cannot be released.
    Stuck,
    /// Assigned to a machine that has not reported yet.
    Ordered,
    /// The process is alive but has not passed its first health check.
    Starting,
    /// Running and healthy, or suspended by an operator.
    Running,
    /// Health checks are failing.
    Unhealthy,
    /// Crashed, and being restarted in place.
    Restarting,
    /// Being stopped.
    Stopping,
    /// Being moved to another machine.
    Moving,
    /// The machine is lost, and the instance there is not proven dead yet.
    Fencing,
    /// The machine is lost and the instance there is dead. Waiting for placement.
    Fenced,
    /// Failed too often. An operator must start the server again.
    Failed,
}

impl ServerPhase {
    /// Returns the phase's JSON value.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Stopped => "stopped",
            Self::Unplaced => "unplaced",
            Self::Preparing => "preparing",
            Self::Stuck => "stuck",
            Self::Ordered => "ordered",
            Self::Starting => "starting",
            Self::Running => "running",
            Self::Unhealthy => "unhealthy",
            Self::Restarting => "restarting",
            Self::Stopping => "stopping",
            Self::Moving => "moving",
            Self::Fencing => "fencing",
            Self::Fenced => "fenced",
            Self::Failed => "failed",
        }
    }
}

/// A server.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Server {
    /// The server's name.
    #[schema(example = "pay-1")]
    pub name: String,
    /// The version of the spec.
    pub version: u64,
    /// The desired state.
    pub wanted: Wanted,
    /// The lifecycle phase.
    pub phase: ServerPhase,
    /// Set while the server is paused, so that it is neither restarted nor moved.
    pub paused: Option<Pause>,
    /// Whether an operator has frozen the server's processes. Omitted if false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub suspended: bool,
    /// Whether the server has failed on every machine, and the leader keeps trying. Omitted if false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub retrying: bool,
    /// The machine that holds the server's lease, or held it before being lost.
    pub machine: Option<String>,
    /// The fencing token on that machine.
    pub token: Option<StringU64>,
    /// The target machine, during a move.
    pub moving_to: Option<String>,
    /// Human-readable details of the phase.
    pub status: String,
    /// The process ID on that machine.
    pub pid: Option<u32>,
    /// Time of the assignment.
    pub since: Option<Time>,
    /// Number of restarts: in place, and on any machine after a failure. A start, a move or a failover resets it.
    pub restarts: u32,
    /// The failover target that is being prepared while the server's machine is unreachable.
    pub heir: Option<FailoverTarget>,
    /// The results of the standby check on the connected, idle candidates. Omitted if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) standbys: Vec<StandbyResult>,
    /// The results of the preference check on the connected candidates. Omitted if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) preferences: Vec<StandbyResult>,
    /// Recorded failures, oldest first.
    pub failures: Vec<ServerFailure>,
    /// The machine where the server last ran.
    pub last_machine: Option<String>,
    /// Maximum time from the machine's last renewal until another machine may start the server. Null if the server has
    /// no machine, or if its fence level needs a `grace` that is not set.
    pub worst_case: Option<Duration>,
    /// The instances of a per-machine server. Omitted if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub instances: Vec<String>,
    /// The per-machine server of which this is an instance. Omitted for other servers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub instance_of: Option<String>,
    /// Whether a prune has stopped the server, but not removed it. Applying its spec starts it again. Omitted if false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub removing: bool,
    /// The server's spec.
    pub spec: ServerFile,
    /// The revision at which the object was created.
    pub created: StringU64,
    /// The revision at which the object was last modified.
    pub modified: StringU64,
}

/// A failover target: a machine that prepares to take over a server whose own machine is unreachable.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = Heir)]
pub struct FailoverTarget {
    /// The machine.
    pub machine: String,
    /// `preparing`, `ready` or `lacking`.
    pub readiness: String,
    /// The unmet requirement, if any.
    pub lacking: Option<String>,
}

/// The result of a server's standby or preference check on one machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub(crate) struct StandbyResult {
    /// The machine.
    pub(crate) machine: String,
    /// False if the check failed, or has no result yet.
    pub(crate) passed: bool,
    /// Human-readable details, with the output of a failed check.
    pub(crate) status: String,
}

/// A failure of a server.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ServerFailure {
    /// Time of the failure.
    pub at: Time,
    /// The machine where the server failed.
    pub machine: String,
    /// The fencing token of the failed instance.
    pub token: StringU64,
    /// The restart count under that token, starting at 0.
    pub attempt: u32,
    /// The cause.
    pub why: String,
    /// Whether the whole machine was lost, soon after the server was placed on it.
    #[serde(default)]
    pub machine_lost: bool,
}

/// A page of servers, sorted by name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ServerList {
    /// The revision to watch from.
    pub revision: StringU64,
    /// The servers.
    pub items: Vec<Server>,
    /// On the first page, all per-machine servers. Their instances are in `items`. Omitted if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub per_machine: Vec<Server>,
    /// The `page` value for the next page, if there is one.
    pub next_page: Option<String>,
}

/// A server's health, for load balancers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ServerHealth {
    /// The server.
    pub server: String,
    /// The lifecycle phase.
    pub phase: ServerPhase,
    /// The server's machine.
    pub machine: Option<String>,
    /// The server's fencing token.
    pub token: Option<StringU64>,
}

/// A server's logs from one machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ServerOutput {
    /// The server.
    pub server: String,
    /// The machine.
    pub machine: String,
    /// The last lines, oldest first.
    pub lines: Vec<String>,
}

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
pub struct ExecResult {
    /// The machine where it ran.
    pub machine: String,
    /// The server's fencing token there.
    pub token: StringU64,
    /// The exit code, or 128 plus the number of the signal that ended the command. Null if it timed out.
    pub exit_code: Option<i32>,
    /// The last 256 KiB of standard output, in Base64.
    pub stdout_base64: String,
    /// The last 256 KiB of standard error, in Base64.
    pub stderr_base64: String,
    /// Whether earlier output was discarded.
    pub truncated: bool,
}
