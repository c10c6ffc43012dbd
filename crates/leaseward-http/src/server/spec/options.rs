//! Converts the keys that say how a server is started and reloaded, and rejects contradictory keys.

use std::collections::BTreeMap;

use leaseward_state::server::{OcfResource, Reload, ServerKind};
use leaseward_state::{ServerName, ServiceName};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use utoipa::ToSchema;

use super::{CheckFile, ServerFile};
use crate::model::Duration;

const MONITOR_INTERVAL: Duration = Duration::from_millis(10_000);
const MONITOR_TIMEOUT: Duration = Duration::from_millis(20_000);

/// Whether a command stays in the foreground.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub(crate) enum ProcessType {
    /// The command is the server's main process.
    Simple,
    /// The command starts a daemon and exits with 0.
    Forking,
}

/// Where a command check runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub(crate) enum ContextFile {
    /// In the server's namespaces, where its PID file is valid.
    Server,
    /// In the agent's namespaces, where the machine's other processes are visible.
    Host,
}

/// An OCF resource agent and its parameters.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields, expecting = "a resource as { agent = \"heartbeat:Dummy\", params = {} }")]
pub(crate) struct OcfFile {
    /// `provider:type`, optionally with the prefix `ocf:`.
    #[schema(example = "heartbeat:anything")]
    agent: String,
    /// The agent's parameters: strings, integers or booleans.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schema(value_type = BTreeMap<String, String>)]
    pub(crate) params: BTreeMap<String, serde_json::Value>,
    /// Time between `monitor` actions. Default: `10s`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    monitor_interval: Option<Duration>,
    /// Timeout of one `monitor` action. Default: `20s`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    monitor_timeout: Option<Duration>,
}

impl OcfFile {
    fn to_resource(&self) -> OcfResource {
        let text = |value: &serde_json::Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        OcfResource {
            agent: self.agent.strip_prefix("ocf:").unwrap_or(&self.agent).to_owned(),
            params: self.params.iter().map(|(name, value)| (name.clone(), text(value))).collect(),
            monitor_interval_ms: self.monitor_interval.unwrap_or(MONITOR_INTERVAL).millis(),
            monitor_timeout_ms: self.monitor_timeout.unwrap_or(MONITOR_TIMEOUT).millis(),
        }
    }

    fn validate(&self) -> Result<(), String> {
        match self.params.iter().find(|(_, value)| !(value.is_string() || value.is_boolean() || value.is_i64())) {
            Some((name, _)) => Err(format!("`ocf.params.{name}` must be a string, an integer or a boolean")),
            None => Ok(()),
        }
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
fn conflict(file: &ServerFile) -> Option<&'static str> {
    let (has_command, has_stop, is_ocf) = (!file.command.is_empty(), !file.stop.is_empty(), file.ocf.is_some());
    let has_signal = file.stop_signal.is_some() || file.reload_signal.is_some() && file.unit.is_none();
    let rules = [
        (file.unit.is_some() && (has_command || is_ocf), "`unit` replaces `command` and `ocf`: keep only one of them"),
        (is_ocf && has_command, "`ocf` replaces `command`: remove one of them"),
        (is_ocf && file.check.is_some(), "with `ocf`, the agent's monitor action is the health check: remove `check`"),
        (
            !has_command && (file.kind.is_some() || has_stop || has_signal),
            "`type`, `stop`, `stop_signal` and `reload_signal` need a `command`",
        ),
        (file.pid_file.is_some() && file.kind != Some(ProcessType::Forking), "`pid_file` needs `type = \"forking\"`"),
        (has_stop && file.stop_signal.is_some(), "`stop` replaces `stop_signal`: remove one of them"),
        (
            !file.reload.is_empty() && file.reload_signal.is_some(),
            "`reload` replaces `reload_signal`: remove one of them",
        ),
    ];
    rules.into_iter().find_map(|(is_broken, rule)| is_broken.then_some(rule))
}

impl ServerFile {
    /// Rejects contradictory keys. Drops options that only state a default, because older nodes refuse their keys.
    fn validated(mut self) -> Result<Self, String> {
        conflict(&self).map_or(Ok(()), Err)?;
        self.ocf.iter().try_for_each(OcfFile::validate)?;
        let with = if self.with_service()?.is_some() { &[] } else { self.with.as_slice() };
        for (key, names) in [("after", self.after.as_slice()), ("with", with)] {
            for name in names {
                ServerName::new(name).map_err(|error| format!("`{key}`: {error}"))?;
            }
        }
        self.kind = self.kind.filter(|kind| *kind != ProcessType::Simple);
        Ok(self)
    }

    /// Returns the service that `with` names, if it names one.
    pub(super) fn with_service(&self) -> Result<Option<ServiceName>, String> {
        let name = self.with.as_deref().and_then(|with| with.strip_prefix("service/"));
        name.map(ServiceName::new).transpose().map_err(|error| format!("`with`: {error}"))
    }

    pub(super) fn server_kind(&self) -> ServerKind {
        let has_resources = !(self.vips.is_empty() && self.mounts.is_empty());
        match (&self.ocf, self.kind) {
            (Some(ocf), _) => ServerKind::Ocf(ocf.to_resource()),
            (None, Some(ProcessType::Forking)) => ServerKind::Forking { pid_file: self.pid_file.clone() },
            (None, _) if self.command.is_empty() && (has_resources || self.unit.is_some()) => ServerKind::ResourcesOnly,
            (None, _) => ServerKind::Simple,
        }
    }

    pub(super) fn reload_method(&self) -> Option<Reload> {
        let command = (!self.reload.is_empty()).then(|| Reload::Command(self.reload.clone()));
        command.or(self.reload_signal.clone().map(Reload::Signal))
    }

    /// Returns a spec in which only the keys for the kind and the reload are set.
    pub(super) fn from_process(kind: ServerKind, reload: Option<Reload>) -> Self {
        let mut file = Self::default();
        match kind {
            ServerKind::Forking { pid_file } => (file.kind, file.pid_file) = (Some(ProcessType::Forking), pid_file),
            ServerKind::Ocf(resource) => file.ocf = Some(resource.into()),
            ServerKind::Simple | ServerKind::ResourcesOnly => {}
        }
        match reload {
            Some(Reload::Command(command)) => file.reload = command,
            Some(Reload::Signal(signal)) => file.reload_signal = Some(signal),
            None => {}
        }
        file
    }
}

impl CheckFile {
    fn validated(self) -> Result<Self, &'static str> {
        match self.context.is_some() && self.command.as_ref().is_none_or(Vec::is_empty) {
            true => Err("`check.context` needs `check.command`"),
            false => Ok(self),
        }
    }
}

/// Implements serde's traits with the functions that `remote = "Self"` derives, and calls `validated` after reading.
macro_rules! validate_when_read {
    ($($file:ty),*) => {$(
        impl Serialize for $file {
            fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
                Self::serialize(self, to)
            }
        }

        impl<'de> Deserialize<'de> for $file {
            fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
                Self::deserialize(from)?.validated().map_err(de::Error::custom)
            }
        }
    )*};
}

validate_when_read!(ServerFile, CheckFile);
