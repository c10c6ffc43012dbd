//! Machine labels: those that an agent declares, and the overrides that operators set.
//!
//! Invariant: a machine's profile holds the effective labels. Their sources are stored only while it has overrides.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::doc::document;
use crate::feature::SAFE_DEFAULTS;

/// Where a machine's labels come from.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LabelSources {
    /// The labels in the agent's settings.
    pub declared: BTreeMap<String, String>,
    /// The operators' values, which take precedence. `None` hides a declared label.
    pub overrides: BTreeMap<String, Option<String>>,
}

/// A change to a machine's overrides. It names each key once.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LabelChange {
    /// Labels to set.
    pub set: BTreeMap<String, String>,
    /// Labels to remove, even if the agent declares them.
    pub remove: BTreeSet<String>,
    /// Labels that take the values that the agent declares now.
    pub reset: BTreeSet<String>,
}

impl LabelChange {
    pub(crate) fn keys(&self) -> impl Iterator<Item = &String> {
        self.set.keys().chain(&self.remove).chain(&self.reset)
    }
}

document! {
    /// The labels that were edited in an enrolled machine's settings, and on which no operator has decided since.
    pub(crate) struct IgnoredLabels {
        pub(crate) keys: BTreeSet<String> = since SAFE_DEFAULTS,
    }
}

impl fmt::Display for LabelChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let set = self.set.iter().map(|(key, value)| format!("set {key}={value}"));
        let removed = self.remove.iter().map(|key| format!("removed {key}"));
        let reset = self.reset.iter().map(|key| format!("reset {key}"));
        f.write_str(&set.chain(removed).chain(reset).collect::<Vec<_>>().join(", "))
    }
}

impl LabelSources {
    /// Returns the labels in force.
    #[must_use]
    pub fn effective(&self) -> BTreeMap<String, String> {
        let mut labels = self.declared.clone();
        for (key, value) in &self.overrides {
            match value {
                Some(value) => labels.insert(key.clone(), value.clone()),
                None => labels.remove(key),
            };
        }
        labels
    }

    /// Returns the sources after a change.
    #[must_use]
    pub fn changed(mut self, change: &LabelChange) -> Self {
        self.overrides.retain(|key, _| !change.reset.contains(key) && !change.remove.contains(key));
        let hidden = change.remove.iter().filter(|key| self.declared.contains_key(*key));
        self.overrides.extend(hidden.map(|key| (key.clone(), None)));
        self.overrides.extend(change.set.iter().map(|(key, value)| (key.clone(), Some(value.clone()))));
        self
    }
}
