//! The server spec, as operators write it in TOML or JSON.
//!
//! Invariants: reading a spec and writing it back preserves its meaning. An unknown key is an error with a suggestion.
//!
//! The types for a server's resources, and the conversion to the stored form, are defined separately.

pub(crate) mod convert;
pub(crate) mod options;
pub(crate) mod resources;
pub(crate) mod routes;
mod standby;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use leaseward_state::server::SignalName;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use self::options::{ContextFile, OcfFile, ProcessType};
use self::resources::{HookFile, LimitsFile, MountFile, VipFile};
use self::routes::RouteFile;
use self::standby::StandbyCheckFile;
use crate::model::{Duration, Fence};

/// A server spec.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[serde(remote = "Self")]
pub struct ServerFile {
    /// Up to 128 letters, digits, `.`, `_` or `-`. Default: from the file name or URL.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(example = "pay-1")]
    pub name: Option<String>,
    /// The program and its arguments. Omit it with `unit` or `ocf`, or to move only `vips` or `mounts`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub command: Vec<String>,
    /// A systemd service to run instead of `command`, such as `nginx.service`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unit: Option<String>,
    /// A command to run instead of sending `stop_signal`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub stop: Vec<String>,
    /// Variables added to a clean environment.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub env: BTreeMap<String, String>,
    /// The working directory. Default: the root directory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cwd: Option<String>,
    /// The user to run as. Default: the agent's user.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// Machines that may run the server, best first. Default: the cluster policy's.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub candidates: Vec<String>,
    /// Run one instance, named `NAME.MACHINE`, on each machine that matches `candidates` and `labels`. Default:
    /// `false`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub per_machine: bool,
    /// Labels that the machine must have.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// Servers that must not share the machine; applies in both directions.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub anti_affinity: Vec<String>,
    /// The amount of machine capacity that the server uses. Default: `1`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub weight: Option<u32>,
    /// If false, wait for a lost machine instead of failing over. Default: `true`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub auto_migrate: Option<bool>,
    /// `auto-after 10m` returns to the first candidate once it has been available that long. Default: `manual`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(example = "auto-after 10m")]
    pub failback: Option<String>,
    /// The minimum fence level of a machine. Default: `F1`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub requires_fence: Option<Fence>,
    /// The wait from lease expiry to failover, without proof of death. Default: by fence level.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub grace: Option<Duration>,
    /// The health check. By default a live process counts as healthy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub check: Option<CheckFile>,
    /// The check that an idle machine must pass before it gets the server.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) standby_check: Option<StandbyCheckFile>,
    /// The check that runs on every candidate. The server runs where it passes, and stays up if it fails everywhere.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) preference_check: Option<StandbyCheckFile>,
    /// Maximum time until the first successful health check. Default: `60s`, or that of the `unit`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub start_timeout: Option<Duration>,
    /// Time from the stop signal until the server is killed. Default: `30s`, or that of the `unit`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stop_grace: Option<Duration>,
    /// The restart policy after a crash.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restart: Option<RestartFile>,
    /// Higher values are placed first, and displace lower ones if they have no other machine. Default: `0`.
    #[serde(default)]
    pub priority: i32,
    /// Whether a server of higher priority may stop this one although no other machine can take it. Default: `false`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) preemptible: bool,
    /// Config sets that must be on the machine's disk before the server starts.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub config: Vec<String>,
    /// Floating IP addresses that move with the server.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub vips: Vec<VipFile>,
    /// Routes that move with the server's floating addresses.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) routes: Vec<RouteFile>,
    /// File systems that move with the server.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub mounts: Vec<MountFile>,
    /// Lifecycle hooks, by step: `prepare`, `mount`, `address_add`, `pre_start`, `post_start`, `pre_stop`, `post_stop`,
    /// `address_del`, `unmount`, `fence`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub hooks: BTreeMap<String, HookFile>,
    /// Resource limits.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limits: Option<LimitsFile>,
    /// Absolute path of a state file in WebLogic Node Manager format.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub state_file: Option<String>,
    /// `ssh` also allows machines with a control script, which cannot guarantee a timely stop. Default: `agent`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub manager: Option<ManagerFile>,
    /// Whether `command` stays in the foreground or starts a daemon. Default: `simple`.
    #[serde(rename = "type", default, skip_serializing_if = "Option::is_none")]
    pub(crate) kind: Option<ProcessType>,
    /// For `forking`: absolute path of the daemon's PID file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) pid_file: Option<String>,
    /// An OCF resource agent to run instead of `command`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) ocf: Option<OcfFile>,
    /// The signal that stops the main process. Default: SIGTERM.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub(crate) stop_signal: Option<SignalName>,
    /// Absolute path of a file of `NAME=value` lines. With a leading `-`, it may be missing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) env_file: Option<String>,
    /// A command that reloads the server, run in the server's context.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) reload: Vec<String>,
    /// A signal that reloads the server.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub(crate) reload_signal: Option<SignalName>,
    /// Servers that start before this one and stop after it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) after: Vec<String>,
    /// A server with which this one shares a machine and moves, or `service/NAME` to run where that service is active.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) with: Option<String>,
    /// What must be done before the spec is safe. It passes `validate`, but cannot be applied until this key is deleted.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) todo: Vec<String>,
}

/// A periodic health check.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields, expecting = "a check as { type = \"tcp\", address = \"127.0.0.1:80\" }")]
#[serde(remote = "Self")]
pub struct CheckFile {
    /// The type of check.
    #[serde(rename = "type")]
    pub kind: CheckKind,
    /// `host:port`, for `tcp`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
    /// For `http`: a URL that must respond to GET with 2xx or 3xx. No TLS; redirects are not followed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub url: Option<String>,
    /// For `command`: must exit with 0. It has the server's user, directory and variables.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub command: Option<Vec<String>>,
    /// Time between checks; shorter while the server starts. Default: `2s`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub interval: Option<Duration>,
    /// Timeout of one check. Default: `1s`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeout: Option<Duration>,
    /// Consecutive failures after which the server is restarted or moved. Default: `3`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub misses: Option<u32>,
    /// Which processes `command` sees. Default: the server's, unless it passes only on the host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) context: Option<ContextFile>,
}

/// The type of a health check.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum CheckKind {
    /// The process is alive.
    #[default]
    Process,
    /// A TCP connection opens.
    Tcp,
    /// An HTTP GET returns 2xx or 3xx.
    Http,
    /// A command exits with 0.
    Command,
}

/// The restart policy after a crash.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RestartFile {
    /// Restarts allowed on the same machine within `per` before the server moves. Default: `3`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub in_place: Option<u32>,
    /// The time window for `in_place`. Default: `10m`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub per: Option<Duration>,
    /// Failures within `cluster_per` after which the server tries each remaining machine, and is then given up. With 0,
    /// or more than 32, it is retried for ever. Default: `0`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster: Option<u32>,
    /// The time window for `cluster`. Default: `1h`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster_per: Option<Duration>,
    /// Delays before successive restarts. The last one repeats. Default: `["0s", "1s", "2s", "5s", "10s", "30s"]`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backoff: Option<Vec<Duration>>,
}

/// How a server is controlled on its machine.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ManagerFile {
    /// Leaseward's agent.
    #[default]
    Agent,
    /// Also a control script, through the system's ssh.
    Ssh,
}
