//! The released config types. `links` travels in `ignore`, and a hook's action in its `command`.

use std::collections::BTreeMap;

use leaseward_state::config::spec::{SetHook, SetSpec};
use serde::{Deserialize, Serialize};

use super::{copy, format_from, schema_from};
use crate::config::{model, spec};
use crate::model::toml_file::read_spec;
use crate::model::{
    ConfigVersion, DrainWord, DriftWord, Duration, LayoutWord, PinView, Problem, RolloutFile, RolloutView, TakenBack,
    Wide,
};

schema_from!(model: ConfigSet, ConfigSetList);
format_from!(spec: SetPolicy, SetHookFile);

/// A config set.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConfigSet {
    pub name: String,
    pub version: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub newest: Option<ConfigVersion>,
    pub versions_kept: u64,
    pub in_sync: u64,
    pub members: u64,
    pub policy: SetPolicy,
    pub policy_version: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rollout: Option<RolloutView>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pins: Vec<PinView>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub taken_back: Vec<TakenBack>,
    pub created: Wide,
    pub modified: Wide,
}

/// A page of config sets, sorted by name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConfigSetList {
    pub revision: Wide,
    pub items: Vec<ConfigSet>,
    pub next_page: Option<String>,
}

/// A config set's policy: how versions are distributed and applied.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SetPolicy {
    pub members: BTreeMap<String, String>,
    pub layout: LayoutWord,
    pub check: Option<SetHookFile>,
    pub reload: Option<SetHookFile>,
    pub drift: DriftWord,
    pub scan_each: Duration,
    pub ignore: Vec<String>,
    pub overlays: bool,
    pub xattrs: bool,
    pub templates: bool,
    pub key: Option<String>,
    pub owner: Option<String>,
    pub drain: DrainWord,
    pub drain_wait: Duration,
    pub rollout: RolloutFile,
    pub quota: Option<u64>,
    pub keep_versions: u32,
}

/// A hook that members run for a config set.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SetHookFile {
    pub command: Vec<String>,
    pub timeout: Duration,
}

impl SetPolicy {
    /// Reads and validates the TOML form. An error names the line.
    pub fn from_toml(text: &str) -> Result<Self, Box<Problem>> {
        read_spec(text, |policy: &Self| spec::SetPolicy::from(policy.clone()).validate())
    }

    /// Writes the TOML form.
    pub fn to_toml(&self) -> Result<String, Box<Problem>> {
        spec::SetPolicy::from(self.clone()).to_toml()
    }
}

impl Default for SetPolicy {
    fn default() -> Self {
        spec::SetPolicy::default().into()
    }
}

impl From<&SetSpec> for SetPolicy {
    fn from(stored: &SetSpec) -> Self {
        Self { ignore: stored.ignore.clone(), ..spec::SetPolicy::from(stored).into() }
    }
}

impl From<&SetPolicy> for SetSpec {
    fn from(file: &SetPolicy) -> Self {
        Self { ignore: file.ignore.clone(), ..Self::from(&spec::SetPolicy::from(file.clone())) }
    }
}

impl From<spec::SetPolicy> for SetPolicy {
    fn from(file: spec::SetPolicy) -> Self {
        let ignore = file.stored_ignore();
        let (check, reload) = (file.check.map(Into::into), file.reload.map(Into::into));
        copy! { file => Self {
            members layout drift scan_each overlays xattrs templates key owner drain drain_wait rollout quota
            keep_versions;
            check, reload, ignore
        } }
    }
}

impl From<SetPolicy> for spec::SetPolicy {
    fn from(file: SetPolicy) -> Self {
        let (check, reload) = (file.check.map(Into::into), file.reload.map(Into::into));
        copy! { file => Self {
            members layout drift scan_each overlays xattrs templates key owner drain drain_wait rollout quota
            keep_versions;
            check, reload, ..Self::from(&SetSpec { ignore: file.ignore, ..SetSpec::default() })
        } }
    }
}

impl From<spec::SetHookFile> for SetHookFile {
    fn from(file: spec::SetHookFile) -> Self {
        Self { command: file.action().stored(), timeout: file.timeout }
    }
}

impl From<SetHookFile> for spec::SetHookFile {
    fn from(file: SetHookFile) -> Self {
        Self::from(&SetHook { command: file.command, timeout_ms: file.timeout.millis() })
    }
}
