//! Converts the keys of a server spec that are stored as [`ServerOptions`], and rejects contradictory ones.

use std::collections::BTreeMap;

use leaseward_state::ServerName;
use leaseward_state::server::{CheckContext, OcfResource, Reload, ServerKind, ServerOptions};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::server_file::{CheckKeys, CheckOptionKeys, OptionKeys, ServerKeys};
use super::{CheckFile, Duration, ServerFile};

const MONITOR_INTERVAL: Duration = Duration::from_millis(10_000);
const MONITOR_TIMEOUT: Duration = Duration::from_millis(20_000);

/// Whether a command stays in the foreground.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub(super) enum ProcessType {
    /// The command is the server's main process.
    Simple,
    /// The command starts a daemon and exits with 0.
    Forking,
}

/// Where a command check runs.
#[derive(Clone, Copy, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub(super) enum ContextFile {
    /// In the server's namespaces, where its PID file is valid.
    Server,
    /// In the agent's namespaces, where the machine's other processes are visible.
    Host,
}

/// An OCF resource agent and its parameters.
#[derive(Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields, expecting = "a resource as { agent = \"heartbeat:Dummy\", params = {} }")]
pub(super) struct OcfFile {
    /// `provider:type`, optionally with the prefix `ocf:`.
    #[schema(example = "heartbeat:anything")]
    agent: String,
    /// The agent's parameters. Integers and booleans are converted to text.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schema(value_type = BTreeMap<String, String>)]
    params: BTreeMap<String, serde_json::Value>,
    /// Time between `monitor` actions. Default: 10s.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    monitor_interval: Option<Duration>,
    /// Timeout of one `monitor` action. Default: 20s.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    monitor_timeout: Option<Duration>,
}

fn is_word(text: &str) -> bool {
    text.starts_with(|c| c != '.') && text.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c))
}

impl TryFrom<OcfFile> for OcfResource {
    type Error = String;

    fn try_from(file: OcfFile) -> Result<Self, String> {
        let agent = file.agent.strip_prefix("ocf:").unwrap_or(&file.agent);
        if !agent.split_once(':').is_some_and(|(provider, kind)| is_word(provider) && is_word(kind)) {
            return Err(format!("`ocf.agent` must be like \"heartbeat:anything\", not {:?}", file.agent));
        }
        let param = |(name, value): (String, serde_json::Value)| match value {
            _ if !is_word(&name) => Err(format!("`ocf.params`: {name:?} is not a valid parameter name")),
            serde_json::Value::String(text) if !text.contains('\0') => Ok((name, text)),
            _ if value.is_boolean() || value.is_i64() => Ok((name, value.to_string())),
            _ => Err(format!("`ocf.params.{name}` must be a string without NUL, an integer or a boolean")),
        };
        let resource = Self {
            agent: agent.to_owned(),
            params: file.params.into_iter().map(param).collect::<Result<_, _>>()?,
            monitor_interval_ms: file.monitor_interval.unwrap_or(MONITOR_INTERVAL).millis(),
            monitor_timeout_ms: file.monitor_timeout.unwrap_or(MONITOR_TIMEOUT).millis(),
        };
        if resource.monitor_interval_ms == 0 || resource.monitor_timeout_ms == 0 {
            return Err("`ocf.monitor_interval` and `ocf.monitor_timeout` must be longer than 0s".to_owned());
        }
        Ok(resource)
    }
}

impl From<OcfResource> for OcfFile {
    fn from(resource: OcfResource) -> Self {
        Self {
            agent: resource.agent,
            params: resource.params.into_iter().map(|(name, value)| (name, value.into())).collect(),
            monitor_interval: Some(Duration::from_millis(resource.monitor_interval_ms)),
            monitor_timeout: Some(Duration::from_millis(resource.monitor_timeout_ms)),
        }
    }
}

/// Returns the first rule that the keys break.
fn conflict(file: &ServerFile, keys: &OptionKeys) -> Option<&'static str> {
    let (has_command, has_stop, is_ocf) = (!file.command.is_empty(), !file.stop.is_empty(), keys.ocf.is_some());
    let has_signal = keys.stop_signal.is_some() || keys.reload_signal.is_some();
    let is_relative = |path: &str| !path.starts_with('/');
    let rules = [
        (file.env.contains_key(ServerOptions::KEY), "a name in `env` must not contain `=`"),
        (is_ocf && has_command, "`ocf` replaces `command`: remove one of them"),
        (is_ocf && file.check.is_some(), "with `ocf`, the agent's monitor action is the health check: remove `check`"),
        (
            !has_command && (keys.kind.is_some() || has_stop || has_signal),
            "`type`, `stop`, `stop_signal` and `reload_signal` need a `command`",
        ),
        (keys.pid_file.is_some() && keys.kind != Some(ProcessType::Forking), "`pid_file` needs `type = \"forking\"`"),
        (keys.pid_file.as_deref().is_some_and(is_relative), "`pid_file` must be an absolute path"),
        (
            keys.env_file.as_deref().is_some_and(|path| is_relative(path.strip_prefix('-').unwrap_or(path))),
            "`env_file` must be an absolute path",
        ),
        (has_stop && keys.stop_signal.is_some(), "`stop` replaces `stop_signal`: remove one of them"),
        (
            !keys.reload.is_empty() && keys.reload_signal.is_some(),
            "`reload` replaces `reload_signal`: remove one of them",
        ),
        (keys.reload.first().is_some_and(String::is_empty), "`reload` needs a program"),
    ];
    rules.into_iter().find_map(|(is_broken, rule)| is_broken.then_some(rule))
}

impl TryFrom<ServerKeys> for ServerFile {
    type Error = String;

    fn try_from(keys: ServerKeys) -> Result<Self, String> {
        let (mut file, keys) = keys.split();
        if let Some(rule) = conflict(&file, &keys) {
            return Err(rule.to_owned());
        }
        let server = |key: &str, name: String| ServerName::new(name).map_err(|error| format!("`{key}`: {error}"));
        let mut options = ServerOptions::default();
        options.kind = match (keys.ocf, keys.kind) {
            (Some(ocf), _) => ServerKind::Ocf(ocf.try_into()?),
            (None, Some(ProcessType::Forking)) => ServerKind::Forking { pid_file: keys.pid_file },
            (None, _) => ServerKind::Simple,
        };
        options.stop_signal = keys.stop_signal;
        options.env_file = keys.env_file;
        let command = (!keys.reload.is_empty()).then_some(Reload::Command(keys.reload));
        options.reload = command.or(keys.reload_signal.map(Reload::Signal));
        options.after = keys.after.into_iter().map(|name| server("after", name)).collect::<Result<_, _>>()?;
        options.with = keys.with.map(|name| server("with", name)).transpose()?;
        options.write(&mut file.env);
        file.options().write(&mut file.env);
        Ok(file)
    }
}

impl From<ServerFile> for ServerKeys {
    fn from(mut file: ServerFile) -> Self {
        let options = file.options();
        file.env.remove(ServerOptions::KEY);
        let mut keys = OptionKeys {
            stop_signal: options.stop_signal,
            env_file: options.env_file,
            after: options.after.iter().map(ToString::to_string).collect(),
            with: options.with.map(|server| server.to_string()),
            ..OptionKeys::default()
        };
        match options.kind {
            ServerKind::Forking { pid_file } => (keys.kind, keys.pid_file) = (Some(ProcessType::Forking), pid_file),
            ServerKind::Ocf(resource) => keys.ocf = Some(resource.into()),
            ServerKind::Simple | ServerKind::ResourcesOnly => {}
        }
        match options.reload {
            Some(Reload::Command(command)) => keys.reload = command,
            Some(Reload::Signal(signal)) => keys.reload_signal = Some(signal),
            None => {}
        }
        Self::join(file, keys)
    }
}

impl ServerFile {
    /// Returns the keys that this struct has no fields for. Set them with [`ServerOptions::write`] on `env`.
    #[must_use]
    pub fn options(&self) -> ServerOptions {
        let mut options = ServerOptions::read(&self.env).unwrap_or_default();
        if matches!(options.kind, ServerKind::Simple | ServerKind::ResourcesOnly) {
            let resources_only = self.command.is_empty() && !(self.vips.is_empty() && self.mounts.is_empty());
            options.kind = if resources_only { ServerKind::ResourcesOnly } else { ServerKind::Simple };
        }
        options
    }
}

impl TryFrom<CheckKeys> for CheckFile {
    type Error = &'static str;

    fn try_from(keys: CheckKeys) -> Result<Self, Self::Error> {
        let (file, keys) = keys.split();
        let context = match keys.context {
            Some(ContextFile::Server) => CheckContext::Server,
            Some(ContextFile::Host) => CheckContext::Host,
            None => return Ok(file),
        };
        let command = file.command.as_ref().filter(|command| !command.is_empty());
        Ok(Self { command: Some(context.prefix(command.ok_or("`check.context` needs `check.command`")?)), ..file })
    }
}

impl From<CheckFile> for CheckKeys {
    fn from(file: CheckFile) -> Self {
        let (context, argv) = file.command.as_deref().map(CheckContext::split).unzip();
        let context = context.flatten().map(|context| match context {
            CheckContext::Server => ContextFile::Server,
            CheckContext::Host => ContextFile::Host,
        });
        Self::join(CheckFile { command: argv.map(<[String]>::to_vec), ..file }, CheckOptionKeys { context })
    }
}
