//! The released server types. Options travel in `env`, and the settings of hooks and checks in their `command`.

use std::collections::BTreeMap;

use leaseward_state::server::{Hook, ServerOptions, ServerSpec};
use leaseward_state::{ServerName, State};
use serde::{Deserialize, Serialize};

use super::{copy, format_from, schema_from};
use crate::model::toml_file::read_spec;
use crate::model::{
    AnnounceFile, CheckKind, Duration, Fence, Heir, LimitsFile, ManagerFile, MountFile, Pause, Problem, RestartFile,
    ServerFailure, ServerPhase, Time, Wanted, Wide,
};
use crate::server::spec::{self, resources};
use crate::server::{model, view};

schema_from!(model: Server, ServerList);
format_from!(spec: ServerFile, CheckFile);
format_from!(resources: HookFile, VipFile);

/// A server.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Server {
    pub name: String,
    pub version: u64,
    pub wanted: Wanted,
    pub phase: ServerPhase,
    pub paused: Option<Pause>,
    pub machine: Option<String>,
    pub token: Option<Wide>,
    pub moving_to: Option<String>,
    pub status: String,
    pub pid: Option<u32>,
    pub since: Option<Time>,
    pub restarts: u32,
    pub heir: Option<Heir>,
    pub failures: Vec<ServerFailure>,
    pub last_machine: Option<String>,
    pub worst_case: Option<Duration>,
    pub spec: ServerFile,
    pub created: Wide,
    pub modified: Wide,
}

/// A page of servers, sorted by name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerList {
    pub revision: Wide,
    pub items: Vec<Server>,
    pub next_page: Option<String>,
}

/// A server spec.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ServerFile {
    pub name: Option<String>,
    pub command: Vec<String>,
    pub stop: Vec<String>,
    pub env: BTreeMap<String, String>,
    pub cwd: Option<String>,
    pub user: Option<String>,
    pub candidates: Vec<String>,
    pub labels: BTreeMap<String, String>,
    pub anti_affinity: Vec<String>,
    pub weight: Option<u32>,
    pub auto_migrate: Option<bool>,
    pub failback: Option<String>,
    pub requires_fence: Option<Fence>,
    pub grace: Option<Duration>,
    pub check: Option<CheckFile>,
    pub start_timeout: Option<Duration>,
    pub stop_grace: Option<Duration>,
    pub restart: Option<RestartFile>,
    pub priority: i32,
    pub config: Vec<String>,
    pub vips: Vec<VipFile>,
    pub mounts: Vec<MountFile>,
    pub hooks: BTreeMap<String, HookFile>,
    pub limits: Option<LimitsFile>,
    pub state_file: Option<String>,
    pub manager: Option<ManagerFile>,
}

/// A periodic health check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CheckFile {
    pub kind: CheckKind,
    pub address: Option<String>,
    pub url: Option<String>,
    pub command: Option<Vec<String>>,
    pub interval: Option<Duration>,
    pub timeout: Option<Duration>,
    pub misses: Option<u32>,
}

/// A server lifecycle hook.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HookFile {
    pub command: Vec<String>,
    pub timeout: Option<Duration>,
}

/// A floating IP address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VipFile {
    pub ip: String,
    pub interface: Option<String>,
    pub announce: AnnounceFile,
    pub tickle: Option<bool>,
    pub fence: Option<String>,
}

/// Returns a server as the API shows it, without the keys that [`ServerFile`] cannot hold.
#[must_use]
pub fn server(state: &State, name: &ServerName, server: &leaseward_state::server::Server) -> Server {
    let shown = view::server(state, name, server);
    copy! { shown => Server {
        name version wanted phase paused machine token moving_to status pid since restarts heir failures
        last_machine worst_case created modified;
        spec: ServerFile::from_spec(name.as_str(), &server.spec)
    } }
}

impl ServerFile {
    /// Reads and validates the TOML form. An error names the line.
    pub fn from_toml(text: &str) -> Result<Self, Box<Problem>> {
        read_spec(text, Self::to_spec)
    }

    /// Returns the stored form, with every default filled in. An error names the key.
    pub fn to_spec(&self) -> Result<ServerSpec, Box<Problem>> {
        // The result has no place for a prefix, which must not be lost silently.
        if let Some(VipFile { ip, .. }) = self.vips.iter().find(|vip| vip.ip.contains('/')) {
            let reason = format!("`vips.ip` must be an IP address without a prefix in this type, not \"{ip}\"");
            return Err(crate::problem::of(leaseward_state::Code::Invalid, reason).into());
        }
        spec::ServerFile::from(self.clone()).to_spec()
    }

    /// Returns the written form of a stored spec.
    #[must_use]
    pub fn from_spec(name: &str, stored: &ServerSpec) -> Self {
        Self { env: stored.environment.clone(), ..spec::ServerFile::from_spec(name, stored).into() }
    }

    /// Writes the TOML form.
    pub fn to_toml(&self) -> Result<String, Box<Problem>> {
        spec::ServerFile::from(self.clone()).to_toml()
    }

    /// Returns the keys that this struct has no fields for. Set them with [`ServerOptions::write`] on `env`.
    #[must_use]
    pub fn options(&self) -> ServerOptions {
        spec::ServerFile::from(self.clone()).options()
    }
}

impl From<spec::ServerFile> for ServerFile {
    fn from(mut file: spec::ServerFile) -> Self {
        file.options().write(&mut file.env);
        let check = file.check.map(Into::into);
        let vips = file.vips.into_iter().map(Into::into).collect();
        let hooks = file.hooks.into_iter().map(|(step, hook)| (step, hook.into())).collect();
        copy! { file => Self {
            name command stop env cwd user candidates labels anti_affinity weight auto_migrate failback requires_fence
            grace start_timeout stop_grace restart priority config mounts limits state_file manager;
            check, vips, hooks
        } }
    }
}

impl From<ServerFile> for spec::ServerFile {
    fn from(mut file: ServerFile) -> Self {
        let options = ServerOptions::read(&file.env).unwrap_or_default();
        file.env.remove(ServerOptions::KEY);
        let check = file.check.map(Into::into);
        let vips = file.vips.into_iter().map(Into::into).collect();
        let hooks = file.hooks.into_iter().map(|(step, hook)| (step, hook.into())).collect();
        copy! { file => Self {
            name command stop env cwd user candidates labels anti_affinity weight auto_migrate failback requires_fence
            grace start_timeout stop_grace restart priority config mounts limits state_file manager;
            check, vips, hooks, ..Self::from_options(options)
        } }
    }
}

impl From<spec::CheckFile> for CheckFile {
    fn from(file: spec::CheckFile) -> Self {
        let command = file.stored_command();
        copy! { file => Self { kind address url interval timeout misses; command } }
    }
}

impl From<CheckFile> for spec::CheckFile {
    fn from(file: CheckFile) -> Self {
        let rest = Self::from_stored_command(file.command.as_deref());
        copy! { file => Self { kind address url interval timeout misses; ..rest } }
    }
}

impl From<resources::HookFile> for HookFile {
    fn from(file: resources::HookFile) -> Self {
        Self { command: file.to_hook().command, timeout: file.timeout }
    }
}

impl From<HookFile> for resources::HookFile {
    fn from(file: HookFile) -> Self {
        Self { timeout: file.timeout, ..Self::from_hook(&Hook { command: file.command, timeout_ms: 0 }) }
    }
}

impl From<resources::VipFile> for VipFile {
    fn from(file: resources::VipFile) -> Self {
        copy! { file => Self { ip interface announce tickle fence; } }
    }
}

impl From<VipFile> for resources::VipFile {
    fn from(file: VipFile) -> Self {
        copy! { file => Self { ip interface announce tickle fence; ..Self::default() } }
    }
}
