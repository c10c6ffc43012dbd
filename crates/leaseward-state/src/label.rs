//! Machine labels: those that an agent declares, and the overrides that operators set.
//!
//! Invariant: a machine's profile holds the effective labels. Their sources are stored only while it has overrides.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::config::spec::SetSpec;
use crate::name::MachineName;
use crate::state::State;

/// Marks the `members` of an order as the machine's effective labels. Agents have no other use for that field, and the
/// wire format of an order cannot grow.
const ORDER_MARKER: &str = "leaseward=labels";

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
    /// Labels that follow the agent's settings again.
    pub reset: BTreeSet<String>,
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

impl SetSpec {
    /// Returns the labels to render with, if [`State::spec_for_member`] added them.
    #[must_use]
    pub fn ordered_labels(&self) -> Option<BTreeMap<String, String>> {
        let mut labels = self.members.clone();
        labels.remove(ORDER_MARKER).map(|_| labels)
    }
}

impl State {
    /// Returns the sources of a machine's labels, or `None` for an unknown machine.
    #[must_use]
    pub fn label_sources(&self, name: &MachineName) -> Option<LabelSources> {
        Some(match self.labels.get(name) {
            Some(sources) => LabelSources::clone(sources),
            None => LabelSources { declared: self.machine(name)?.profile.labels.clone(), overrides: BTreeMap::new() },
        })
    }

    /// Returns a set's policy as it is sent to a member: with the effective labels, if it needs them to render files.
    #[must_use]
    pub fn spec_for_member(&self, name: &MachineName, spec: &Arc<SetSpec>) -> Arc<SetSpec> {
        let Some(sources) = self.labels.get(name).filter(|_| spec.overlays || spec.templates) else {
            return Arc::clone(spec);
        };
        let mut members = sources.effective();
        members.insert(ORDER_MARKER.to_owned(), String::new());
        Arc::new(SetSpec { members, ..SetSpec::clone(spec) })
    }
}
