//! The config policy: how members install and maintain a set.
//!
//! Invariant: the default policy requires nothing, so publishing a first version is enough to reach every member. A
//! set's decryption keys are in each machine's settings.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::links::Links;
use crate::format::Spelling;
use crate::limits::{
    CANDIDATES_MAX, HOOK_MS_MAX, IGNORES_MAX, SCAN_INTERVAL_MS, SCAN_INTERVAL_MS_MIN, SPEC_BYTES_MAX, TEXT_BYTES_MAX,
    VERSIONS_KEPT_DEFAULT, VERSIONS_KEPT_MAX,
};
use crate::refusal::Refusal;
use crate::server::Hook;

/// The policy of a config set.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SetSpec {
    /// Machines that have all of these labels are its members; empty: every machine.
    pub members: BTreeMap<String, String>,
    /// How a version is installed on a member's disk.
    pub layout: Layout,
    /// Runs on each member against the whole new version before it is live; a failure leaves the old one.
    pub check: Option<Hook>,
    /// Runs on each member after a version is live; after a failure the member goes back to the old one.
    pub reload: Option<Hook>,
    /// How drifted files are handled.
    pub drift: DriftRule,
    /// The interval between drift scans, in milliseconds.
    pub scan_each_ms: u64,
    /// Patterns (`*`, `?`, `**`) for paths that programs write themselves. These are neither drift nor deleted. A
    /// version installs such a path only if it is missing, or unchanged since an earlier version installed it.
    pub ignore: Vec<String>,
    /// Where the set's symbolic links may lead.
    pub links: Links,
    /// How `ignore` and `links` were stored.
    pub ignore_spelling: Spelling,
    /// Whether paths below `@label=value/` and `@machine=name/` are laid over the rest where they match.
    pub overlays: bool,
    /// Whether files whose names end in `.tmpl` are filled in from the machine's name and labels.
    pub templates: bool,
    /// The fingerprint of the key that every file is encrypted with; `None`: plain files.
    pub key: Option<String>,
    /// The owner of all files, as `user` or `user:group` resolved on each member, followed by overrides for some paths
    /// (`root, keys=root:ssl-cert`); `None`: the agent's user.
    pub owner: Option<String>,
    /// When a member leaves its load balancer before it applies.
    pub drain: DrainRule,
    /// How long it waits for its sessions to end then, in milliseconds.
    pub drain_ms: u64,
    /// In which order members get a new version.
    pub rollout: RolloutRule,
    /// The size limit of one version, in bytes; `None`: the built-in limit. The cluster policy limits the total of all
    /// sets.
    pub quota_bytes: Option<u64>,
    /// How many of the newest versions, and of the newest distinct contents, are kept. Versions in use are kept besides.
    pub keep_versions: u32,
    /// Whether publishing a directory preserves the extended attributes `user.*` of its files.
    pub xattrs: bool,
}

impl Default for SetSpec {
    fn default() -> Self {
        Self {
            members: BTreeMap::new(),
            layout: Layout::Tree,
            check: None,
            reload: None,
            drift: DriftRule::Report,
            scan_each_ms: SCAN_INTERVAL_MS,
            ignore: Vec::new(),
            links: Links::Inside,
            ignore_spelling: Spelling::default(),
            overlays: false,
            templates: false,
            key: None,
            owner: None,
            drain: DrainRule::Never,
            drain_ms: 30_000,
            rollout: RolloutRule::default(),
            quota_bytes: None,
            keep_versions: VERSIONS_KEPT_DEFAULT,
            xattrs: false,
        }
    }
}

/// How a version is installed on a member's disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Layout {
    /// A new directory replaces the old one, so readers never see a mix of two versions.
    Tree,
    /// Each file is replaced in place, from a journal: for directories that are shared with other files, and
    /// for programs that hold on to a directory.
    Files,
}

/// How drifted files are handled.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum DriftRule {
    /// Drift is reported, and left in place until the next version.
    Report,
    /// Drift is repaired, once no editor or package manager is at work. The modified files are saved next to the set's state.
    Repair,
    /// The leader publishes the drifted files as a new version for all members.
    Adopt,
}

/// When a member leaves its load balancer before it applies.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum DrainRule {
    /// Never, because the switch does not disrupt clients.
    Never,
    /// While it has no version at all.
    First,
    /// Before each version.
    Always,
}

impl DrainRule {
    /// Returns whether a member that has `version` (0 if none) drains for the next one.
    #[must_use]
    pub fn applies_after(self, version: u64) -> bool {
        self == Self::Always || self == Self::First && version == 0
    }
}

/// In which order members get a new version.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RolloutRule {
    /// The number of members that get the version before all others; 0: none.
    pub canaries: u32,
    /// Members with these labels are preferred as canaries.
    pub canary_labels: BTreeMap<String, String>,
    /// The most members that may be updating at once; 0: all.
    pub max_unavailable: u32,
    /// The observation period after the canaries and after each batch, in milliseconds.
    pub bake_ms: u64,
    /// The version is on every member's disk, checked, before any of them switches to it.
    pub staged: bool,
    /// The rollout stops if more members than this fail.
    pub max_failed: u32,
    /// Whether all members roll back automatically when failures stop the rollout.
    pub roll_back: bool,
}

impl RolloutRule {
    /// Returns whether a new version goes to all members at once.
    #[must_use]
    pub fn is_at_once(&self) -> bool {
        self.canaries == 0 && self.max_unavailable == 0 && !self.staged && !self.roll_back
    }
}

impl SetSpec {
    /// Returns whether a machine with these labels is a member.
    #[must_use]
    pub fn is_for(&self, labels: &BTreeMap<String, String>) -> bool {
        has_all(labels, &self.members)
    }

    /// Describes the machines that `next` could add to the members, if its selector lacks a label of this one.
    #[doc(hidden)]
    #[must_use]
    pub fn members_added_by(&self, next: &Self) -> Option<String> {
        let lost = self.members.iter().filter(|(key, value)| next.members.get(*key) != Some(value));
        let lost: Vec<_> = lost.map(|(key, value)| format!("{key}={value}")).collect();
        (!lost.is_empty()).then(|| format!("machines without {}", lost.join(", ")))
    }

    /// Validates the policy. A refusal names the key and the fix.
    pub(crate) fn check(&self) -> Result<(), Refusal> {
        let refuse = |reason: String| Err(Refusal::Invalid(reason));
        for (name, hook) in [("check", &self.check), ("reload", &self.reload)] {
            let Some(hook) = hook else { continue };
            hook.validate_for_set(name).map_err(Refusal::Invalid)?;
            if hook.timeout_ms == 0 || hook.timeout_ms > HOOK_MS_MAX {
                return refuse(format!("`{name}.timeout` must be between 1 ms and {} s", HOOK_MS_MAX / 1000));
            }
            if Self::stored_hook_len(hook) > TEXT_BYTES_MAX {
                return refuse(format!("`{name}.command` has more than {TEXT_BYTES_MAX} bytes"));
            }
        }

        if self.scan_each_ms < SCAN_INTERVAL_MS_MIN {
            return refuse(format!(
                "`scan_each` must be at least {SCAN_INTERVAL_MS_MIN} ms, because each scan checks every file"
            ));
        }
        let ignore = self.stored_ignore();
        if ignore.entries().len() > IGNORES_MAX || self.members.len() > CANDIDATES_MAX {
            return refuse(format!(
                "`ignore` takes at most {IGNORES_MAX} patterns, and `members` at most {CANDIDATES_MAX} labels"
            ));
        }
        if let Some(bad) = self.ignore.iter().find(|pattern| pattern.is_empty() || pattern.starts_with('/')) {
            return refuse(format!("`ignore`: `{bad}` must be relative to the set and not empty"));
        }
        if self.drain_ms > HOOK_MS_MAX || self.rollout.bake_ms > HOOK_MS_MAX {
            return refuse(format!("`drain_wait` and `rollout.bake` must be at most {} s", HOOK_MS_MAX / 1000));
        }
        if self.keep_versions < 2 || self.keep_versions as usize > VERSIONS_KEPT_MAX {
            return refuse(format!(
                "`keep_versions` must be between 2 and {VERSIONS_KEPT_MAX}, so that a rollback is possible"
            ));
        }

        let text_bytes = ignore.entries().iter().map(String::len).sum::<usize>()
            + self.members.iter().chain(&self.rollout.canary_labels).map(|(k, v)| k.len() + v.len()).sum::<usize>()
            + self.owner.as_ref().map_or(0, String::len)
            + self.key.as_ref().map_or(0, String::len);
        if text_bytes > SPEC_BYTES_MAX {
            return refuse(format!("the policy has more than {SPEC_BYTES_MAX} bytes of text"));
        }
        Ok(())
    }
}

/// Returns whether `labels` contains all of `required`.
pub(crate) fn has_all(labels: &BTreeMap<String, String>, required: &BTreeMap<String, String>) -> bool {
    required.iter().all(|(key, value)| labels.get(key) == Some(value))
}
