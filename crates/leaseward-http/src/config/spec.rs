//! A config set's policy as operators write it, and its conversion to and from the stored form.
//!
//! Invariants: an omitted policy key takes its default. Every default is explicit when a policy is shown.

use std::collections::BTreeMap;

use leaseward_state::ServerName;
use leaseward_state::config::links::Links;
use leaseward_state::config::spec::{DrainRule, DriftRule, Layout, RolloutRule, SetSpec};
use leaseward_state::config::{SetExtension, check_directory};
use leaseward_state::format::Spelling;
use leaseward_state::server::{Hook, SignalName};
use leaseward_state::text::HIDDEN;
use serde::{Deserialize, Deserializer, Serialize, de};
use utoipa::ToSchema;

use crate::model::toml_file::{read_generated, read_spec};
use crate::model::{Duration, Problem};
use crate::problem::invalid;

/// The number of digits in a key's fingerprint.
const FINGERPRINT: usize = 16;

/// A config set's policy: how versions are distributed and applied.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields, default)]
pub struct SetPolicy {
    /// The labels that a machine must all have to be a member. Empty: every machine.
    pub members: BTreeMap<String, String>,
    /// The absolute path at which members install the set, unless their `machine.targets` names it. Default: the set's
    /// name below `machine.config_dir`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub directory: Option<String>,
    /// How a version is installed on a member's disk.
    pub layout: LayoutMode,
    /// A hook that validates the complete new version on each member before it goes live. If it fails, the previous
    /// version stays. It sees the new version at the set's own path (as root), or at `{tree}`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub check: Option<SetHookFile>,
    /// A hook that runs on each member after a version goes live. If it fails, the member reverts to the previous
    /// version.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reload: Option<SetHookFile>,
    /// How to handle drift: files that were modified outside Leaseward.
    pub drift: DriftMode,
    /// Interval between drift scans; at least 100ms.
    #[schema(value_type = String, example = "1m")]
    pub scan_each: Duration,
    /// Up to 256 gitignore patterns for paths that programs write. These are not drift, and survive new versions.
    pub ignore: Vec<String>,
    /// Whether paths below `@label=value/` and `@machine=name/` override the others on matching members.
    pub overlays: bool,
    /// Publish the files' `user.*` extended attributes.
    pub xattrs: bool,
    /// Whether `.tmpl` files are rendered on each member, and again when something that they read changes.
    pub templates: bool,
    /// The prefixes of the keys that templates may read. A publisher needs the right to each.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) keys: Vec<String>,
    /// How long changed inputs of templates must stay the same before members render them. They wait at most four
    /// times as long. Default: no wait.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) settle: Option<Duration>,
    /// The fingerprint of the key that every file is encrypted with.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// `user` or `user:group`, then any exceptions: `root, keys=root:ssl-cert`. The last match wins.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub owner: Option<String>,
    /// When a member leaves its load balancer: `first` until it has a version, `always` for each version.
    pub drain: DrainMode,
    /// The longest wait for connections to close; at most 1h.
    #[schema(value_type = String, example = "30s")]
    pub drain_wait: Duration,
    /// The rollout strategy for new versions.
    pub rollout: RolloutFile,
    /// Maximum size of one version, in bytes.
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "crate::model::number::optional_size")]
    pub quota: Option<u64>,
    /// Versions to retain, without counting identical or rolled-back ones; 2 to 1,000.
    pub keep_versions: u32,
    /// Whether symlinks may be absolute or leave the set. Members reject a version that breaks the current rule.
    /// Default: `inside`.
    #[serde(skip_serializing_if = "is_inside")]
    pub(crate) links: Option<LinksMode>,
}

/// Where a set's symbolic links may lead.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[schema(as = LinksWord)]
pub(crate) enum LinksMode {
    /// Links are relative, and stay in the set.
    Inside,
    /// Links may be absolute, and may leave the set.
    Any,
}

/// A hook that members run for a config set.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields, expecting = "a program as { command = [\"nginx\", \"-t\"], timeout = \"10s\" }")]
pub struct SetHookFile {
    /// The program and its arguments. No shell.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub command: Vec<String>,
    /// Time after which the hook's process group is killed; at most 1h. Default: `30s`.
    #[serde(default = "hook_timeout")]
    #[schema(value_type = String, example = "30s")]
    pub timeout: Duration,
    /// The user who runs `command`. Default: the user of `server`, or else of the agent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) user: Option<String>,
    /// For `reload`: the server to reload, in its context and only where it runs.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "server_name")]
    #[schema(value_type = Option<String>)]
    pub(crate) server: Option<ServerName>,
    /// With `server`: send it this signal.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub(crate) signal: Option<SignalName>,
    /// With `server`: restart it in place.
    #[serde(default, skip_serializing_if = "is_off")]
    pub(crate) restart: Option<bool>,
}

impl From<&SetHookFile> for Hook {
    fn from(file: &SetHookFile) -> Self {
        let SetHookFile { command, timeout, user, server, signal, restart } = file.clone();
        Self { user, server, signal, restart: !is_off(&restart), ..Self::new(command, timeout.millis()) }
    }
}

impl From<&Hook> for SetHookFile {
    fn from(hook: &Hook) -> Self {
        let Hook { command, user, server, signal, restart, .. } = hook.clone();
        let timeout = Duration::from_millis(hook.timeout_ms);
        Self { command, timeout, user, server, signal, restart: restart.then_some(true) }
    }
}

fn server_name<'de, D: Deserializer<'de>>(from: D) -> Result<Option<ServerName>, D::Error> {
    let name = Option::<String>::deserialize(from)?.map(ServerName::new);
    name.transpose().map_err(|error| de::Error::custom(format!("`server`: {error}")))
}

// These defaults are not written, because older nodes refuse the keys.
fn is_inside(links: &Option<LinksMode>) -> bool {
    *links != Some(LinksMode::Any)
}

fn is_off(flag: &Option<bool>) -> bool {
    *flag != Some(true)
}

fn names_tree(check: &Hook) -> bool {
    check.command.iter().any(|word| word.contains("{tree}") || word == HIDDEN)
}

fn hook_timeout() -> Duration {
    Duration::from_millis(30_000)
}

/// How a version is installed on a member's disk.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[schema(as = LayoutWord)]
pub enum LayoutMode {
    /// A complete new directory replaces the old one.
    #[default]
    Tree,
    /// Each file is replaced in place.
    Files,
}

/// How to handle drift: files that were modified outside Leaseward.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[schema(as = DriftWord)]
pub enum DriftMode {
    /// Report drift, and leave the files until the next version.
    #[default]
    Report,
    /// Repair drift immediately.
    Repair,
    /// Publish the drifted files as a new version for all members.
    Adopt,
}

/// When a member drains from its load balancer before applying a version.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[schema(as = DrainWord)]
pub enum DrainMode {
    /// Never.
    #[default]
    Never,
    /// Only while the member has no version.
    First,
    /// Before each version.
    Always,
}

/// The rollout strategy for new versions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields, default, expecting = "a table as { canaries = 1, roll_back = true }")]
pub struct RolloutFile {
    /// Number of members that get the version before all others.
    pub canaries: u32,
    /// Members with these labels are preferred as canaries.
    pub canary_labels: BTreeMap<String, String>,
    /// Members that update at once. 0 means all, or one if they drain.
    pub max_unavailable: u32,
    /// The wait after the canaries and after each batch; at most 1h.
    #[schema(value_type = String, example = "10s")]
    pub bake: Duration,
    /// Have every member store and check the version before any switches.
    pub staged: bool,
    /// The rollout halts when more than this many members fail.
    pub max_failed: u32,
    /// Whether to roll back automatically when failures halt the rollout.
    pub roll_back: bool,
}

impl Default for RolloutFile {
    fn default() -> Self {
        Self::from(&RolloutRule::default())
    }
}

impl From<&RolloutRule> for RolloutFile {
    fn from(rule: &RolloutRule) -> Self {
        Self {
            canaries: rule.canaries,
            canary_labels: rule.canary_labels.clone(),
            max_unavailable: rule.max_unavailable,
            bake: Duration::from_millis(rule.bake_ms),
            staged: rule.staged,
            max_failed: rule.max_failed,
            roll_back: rule.roll_back,
        }
    }
}

impl Default for SetPolicy {
    fn default() -> Self {
        Self::from(&SetSpec::default())
    }
}

impl From<&SetSpec> for SetPolicy {
    fn from(spec: &SetSpec) -> Self {
        Self {
            members: spec.members.clone(),
            layout: match spec.layout {
                Layout::Tree => LayoutMode::Tree,
                Layout::Files => LayoutMode::Files,
            },
            check: spec.check.as_ref().map(Into::into),
            reload: spec.reload.as_ref().map(Into::into),
            drift: match spec.drift {
                DriftRule::Report => DriftMode::Report,
                DriftRule::Repair => DriftMode::Repair,
                DriftRule::Adopt => DriftMode::Adopt,
            },
            scan_each: Duration::from_millis(spec.scan_each_ms),
            ignore: spec.ignore.clone(),
            links: (spec.links == Links::Any).then_some(LinksMode::Any),
            overlays: spec.overlays,
            templates: spec.templates,
            directory: None,
            keys: Vec::new(),
            settle: None,
            key: spec.key.clone(),
            owner: spec.owner.clone(),
            drain: match spec.drain {
                DrainRule::Never => DrainMode::Never,
                DrainRule::First => DrainMode::First,
                DrainRule::Always => DrainMode::Always,
            },
            drain_wait: Duration::from_millis(spec.drain_ms),
            rollout: RolloutFile::from(&spec.rollout),
            quota: spec.quota_bytes,
            keep_versions: spec.keep_versions,
            xattrs: spec.xattrs,
        }
    }
}

impl From<&SetPolicy> for SetSpec {
    fn from(file: &SetPolicy) -> Self {
        Self {
            members: file.members.clone(),
            layout: match file.layout {
                LayoutMode::Tree => Layout::Tree,
                LayoutMode::Files => Layout::Files,
            },
            check: file.check.as_ref().map(Into::into),
            reload: file.reload.as_ref().map(Into::into),
            drift: match file.drift {
                DriftMode::Report => DriftRule::Report,
                DriftMode::Repair => DriftRule::Repair,
                DriftMode::Adopt => DriftRule::Adopt,
            },
            scan_each_ms: file.scan_each.millis(),
            ignore: file.ignore.clone(),
            links: file.links(),
            ignore_spelling: Spelling::default(),
            overlays: file.overlays,
            templates: file.templates,
            key: file.key.clone(),
            owner: file.owner.clone(),
            drain: match file.drain {
                DrainMode::Never => DrainRule::Never,
                DrainMode::First => DrainRule::First,
                DrainMode::Always => DrainRule::Always,
            },
            drain_ms: file.drain_wait.millis(),
            rollout: RolloutRule {
                canaries: file.rollout.canaries,
                canary_labels: file.rollout.canary_labels.clone(),
                max_unavailable: file.rollout.max_unavailable,
                bake_ms: file.rollout.bake.millis(),
                staged: file.rollout.staged,
                max_failed: file.rollout.max_failed,
                roll_back: file.rollout.roll_back,
            },
            quota_bytes: file.quota,
            keep_versions: file.keep_versions,
            xattrs: file.xattrs,
        }
    }
}

impl SetPolicy {
    /// Returns the stored spec and its extension. Convert a new key here and in `from_stored`.
    pub(crate) fn to_stored(&self) -> (SetSpec, SetExtension) {
        let mut extension = SetExtension::default();
        extension.keys.clone_from(&self.keys);
        extension.settle_ms = self.settle.map_or(0, Duration::millis);
        extension.directory = self.plain_directory().map(str::to_owned);
        (self.into(), extension)
    }

    /// Returns `directory` without the final slash that a shell's completion adds.
    fn plain_directory(&self) -> Option<&str> {
        let directory = self.directory.as_deref()?;
        Some(directory.strip_suffix('/').filter(|plain| !plain.is_empty()).unwrap_or(directory))
    }

    /// Like [`Self::to_stored`], with the checks that a new policy must pass. The `current` patterns stay valid.
    pub(crate) fn to_checked(&self, current: &[String]) -> Result<(SetSpec, SetExtension), Box<Problem>> {
        let (mut spec, extension) = self.to_stored();
        spec.ignore = leaseward_sync::patterns::Patterns::for_policy(&spec.ignore, current)
            .map_err(|error| invalid(format!("`ignore`: {error}")))?;

        if let Some(owner) = &spec.owner {
            leaseward_sync::Owners::check(owner).map_err(|error| invalid(error.to_string()))?;
        }
        if let Some(key) = &spec.key
            && (key.len() != FINGERPRINT || !key.bytes().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f')))
        {
            let detail =
                format!("`key` must be the {FINGERPRINT}-digit fingerprint that `leaseward config key FILE` prints");
            return Err(invalid(detail));
        }

        if spec.layout == Layout::Files && spec.check.as_ref().is_some_and(|check| !names_tree(check)) {
            // Every member would refuse every version.
            let detail = "`check.command` must use {tree} when `layout` is \"files\": the set's own path still has the \
            old files while `check` runs";
            return Err(invalid(detail));
        }
        if spec.rollout.canaries == 0 && !spec.rollout.canary_labels.is_empty() {
            // Every member would get each version at once.
            let detail = "`rollout.canary_labels` has no effect without canaries: also set `rollout.canaries`";
            return Err(invalid(detail));
        }
        Ok((spec, extension))
    }

    /// Returns the written form of a stored spec and its extension.
    pub(crate) fn from_stored(spec: &SetSpec, extension: Option<&SetExtension>) -> Self {
        let settle = extension.map(|extension| extension.settle_ms).filter(|ms| *ms > 0).map(Duration::from_millis);
        let keys = extension.map(|extension| extension.keys.clone()).unwrap_or_default();
        Self { keys, settle, directory: extension.and_then(|extension| extension.directory.clone()), ..spec.into() }
    }

    /// Returns where the set's symbolic links may lead.
    #[must_use]
    pub fn links(&self) -> Links {
        if is_inside(&self.links) { Links::Inside } else { Links::Any }
    }

    /// Reads the TOML form.
    ///
    /// # Errors
    /// A [`Problem`]: LW0103 with a suggestion for an unknown key, LW0101 for a wrong value. The detail names the line.
    pub fn from_toml(text: &str) -> Result<Self, Box<Problem>> {
        read_spec(text, Self::validate)
    }

    /// As [`Self::from_toml`], for keys and values that come from no file.
    ///
    /// # Errors
    /// A [`Problem`] whose detail names the key, and no line.
    pub fn from_table(table: &toml::Table) -> Result<Self, Box<Problem>> {
        let policy: Self = read_generated(&toml::to_string(table).map_err(|error| invalid(error.to_string()))?)?;
        policy.validate().map(|()| policy)
    }

    pub(crate) fn validate(&self) -> Result<(), Box<Problem>> {
        let validate =
            |name, hook: &Option<SetHookFile>| hook.iter().try_for_each(|it| Hook::from(it).validate_for_set(name));
        validate("check", &self.check).and_then(|()| validate("reload", &self.reload)).map_err(invalid)?;
        self.plain_directory().into_iter().try_for_each(check_directory).map_err(invalid)?;
        SetSpec::from(self).check_storable().map_err(invalid)
    }

    /// Writes the TOML form. An unset key appears as a comment with an example.
    ///
    /// # Errors
    /// A [`Problem`] for a value that TOML cannot represent.
    pub fn to_toml(&self) -> Result<String, Box<Problem>> {
        let text = toml::to_string_pretty(self).map_err(|error| invalid(error.to_string()))?;
        let examples = [
            (self.directory.is_none(), r#"directory = "/etc/app""#),
            (self.check.is_none(), r#"check = { command = ["nginx", "-t"], timeout = "30s" }"#),
            (self.reload.is_none(), r#"reload = { server = "web", command = ["nginx", "-s", "reload"] }"#),
            (self.key.is_none(), r#"key = "FINGERPRINT""#),
            (self.templates && self.keys.is_empty(), r#"keys = ["app/"]"#),
            (self.templates && self.settle.is_none(), r#"settle = "2s""#),
            (self.owner.is_none(), r#"owner = "user:group""#),
            (self.quota.is_none(), "quota = 100000000"),
        ];
        let unset = examples.into_iter().filter(|(is_unset, _)| *is_unset);
        Ok(unset.map(|(_, example)| format!("# not set: {example}\n")).chain([text]).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn policy_round_trips_and_an_unknown_key_is_named() {
        let policy = SetPolicy::from_toml("drift = \"repair\"\nscan_each = \"5s\"\n[rollout]\ncanaries = 2\n").unwrap();
        assert_eq!(SetPolicy::from_toml(&policy.to_toml().unwrap()).unwrap(), policy);
        assert_eq!(SetPolicy::from(&SetSpec::from(&policy)), policy);
        let wrong = SetPolicy::from_toml("drift = \"report\"\nscan_eech = \"5s\"\n").unwrap_err();
        assert_eq!(wrong.code, "LW0103");
        assert!(wrong.detail.contains("line 2") && wrong.detail.contains("scan_eech"), "{}", wrong.detail);
    }

    #[test]
    fn every_key_is_shown_and_the_examples_of_those_without_a_value_can_be_read() {
        let shown = SetPolicy::default().to_toml().unwrap();
        let all = SetPolicy::from_toml(&shown.replace("# not set: ", "")).unwrap();
        assert!(all.check.is_some() && all.reload.is_some(), "{shown}");
        assert!(all.key.is_some() && all.owner.is_some() && all.quota.is_some(), "{shown}");
        assert!(!all.to_toml().unwrap().contains('#'));
    }

    #[test]
    fn directory_is_a_plain_absolute_path() {
        let stored = |path: &str| SetPolicy::from_toml(&format!("directory = {path:?}")).map(|it| it.to_stored().1);
        for path in ["/etc/my app", "/etc/my app/"] {
            assert_eq!(stored(path).unwrap().directory.as_deref(), Some("/etc/my app"));
        }
        for path in
            ["", "app", "~/app", "/", "//", "/etc/../root", "/etc/.", "/etc//app", "/etc/app ", "/a\nb", "/proc/1"]
        {
            let detail = stored(path).unwrap_err().detail;
            assert!(detail.starts_with("line 1: `directory` must"), "{path:?}: {detail}");
        }
    }

    #[test]
    fn syntax_error_names_a_character_that_looks_like_another() {
        for (line, named) in [
            ("owner =\u{a0}\"web\"", "no-break space (U+00A0)"),
            ("owner\u{a0}= \"web\"", "no-break space (U+00A0)"),
            ("owner = \u{201c}web\u{201d}", "curly quote (U+201C)"),
            ("owner = \"web\u{201d}", "curly quote (U+201D)"),
            ("ignore = [\"it\u{2019}s\",\u{200b} \"b\"]", "invisible character (U+200B)"),
            ("owner = \"it\u{2019}s\" x # \u{a0}", ""),
        ] {
            let detail = SetPolicy::from_toml(&format!("xattrs = true\n{line}\n")).unwrap_err().detail;
            assert!(detail.starts_with("line 2: ") && detail.contains(named), "{line}: {detail}");
            assert_eq!(detail.contains("U+"), !named.is_empty(), "{line}: {detail}");
        }
    }

    #[test]
    fn policy_in_the_manual_is_valid() {
        let manual = include_str!("../../../../docs/how-to/config.md");
        let (_, rest) = manual.split_once("```toml\n").unwrap();
        let (example, _) = rest.split_once("```").unwrap();
        let policy = SetPolicy::from_toml(example).unwrap();
        assert_eq!((policy.rollout.canaries, policy.drift), (1, DriftMode::Repair));
        for key in ["staged", "overlays", "templates", "layout", "drain_wait", "scan_each", "xattrs"] {
            assert!(SetPolicy::default().to_toml().unwrap().contains(key), "{key} is in the manual");
        }
    }
}
