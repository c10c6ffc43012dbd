//! Changes label overrides, and merges them with the labels that an agent declares.
//!
//! Invariant: once a machine is known, its agent cannot change its labels, which select the secrets that it gets.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::edit_machine;
use crate::command::{Outcome, Reply};
use crate::event::Event;
use crate::feature::SAFE_DEFAULTS;
use crate::label::{IgnoredLabels, LabelChange, LabelSources};
use crate::limits::META_BYTES_MAX;
use crate::machine::{MANAGER_LABEL, MachineProfile};
use crate::name::MachineName;
use crate::record::stored::DocRow;
use crate::refusal::{Refusal, not_found};
use crate::state::State;

impl DocRow for IgnoredLabels {
    const TABLE: &str = "ignored_labels";
    type Key = MachineName;
}

pub(crate) fn label_machine(
    state: &mut State,
    name: &MachineName,
    change: &LabelChange,
    events: &mut Vec<Event>,
) -> Outcome {
    check(change).map_err(Refusal::Invalid)?;
    let before = state.label_sources(name).ok_or_else(|| not_found("machine", name))?;
    let after = before.clone().changed(change);

    // Overrides accumulate, so the limit on one change does not bound them.
    let sizes = after.overrides.iter().map(|(key, value)| key.len() + value.as_ref().map_or(0, String::len));
    if sizes.sum::<usize>() > META_BYTES_MAX {
        return Err(Refusal::Invalid(format!(
            "the label overrides of machine/{name} must total at most {META_BYTES_MAX} bytes: reset some first"
        )));
    }

    // The operator has now decided on these keys.
    if let Some(ignored) = state.machines.ignored_labels.get(name) {
        let mut ignored = IgnoredLabels::clone(ignored);
        ignored.keys.retain(|key| !change.keys().any(|changed| changed == key));
        state.machines.ignored_labels.set(name, ignored);
    }

    if after != before {
        edit_machine(state, name).profile.labels = after.effective();
        store_labels(state, name, after);
        state.machines.orders_changed(name, state.revision());
        events.push(Event::MachineLabelled { machine: name.clone(), change: Box::new(change.clone()) });
    }
    Ok(Reply::Done)
}

/// Records the labels that an agent declares, and returns its profile with the overrides applied.
pub(super) fn declare_profile(state: &mut State, name: &MachineName, profile: &MachineProfile) -> MachineProfile {
    let mut profile = profile.clone();
    if let Some(before) = state.label_sources(name).filter(|before| before.declared != profile.labels) {
        let mut sources = LabelSources { declared: profile.labels, overrides: before.overrides.clone() };
        if state.feature_level() >= SAFE_DEFAULTS {
            keep_labels(state, name, &before, &mut sources);
        }
        profile.labels = sources.effective();
        store_labels(state, name, sources);
    } else if let Some(sources) = state.machines.labels.get(name) {
        profile.labels = sources.effective();
    }
    profile
}

/// Overrides each edited label with the value in force, and records that the edit is ignored.
fn keep_labels(state: &mut State, name: &MachineName, before: &LabelSources, after: &mut LabelSources) {
    let in_force = before.effective();
    let mut ignored = state.machines.ignored_labels.get(name).map(|it| IgnoredLabels::clone(it)).unwrap_or_default();
    // The manager label says how the machine is fenced, so it must follow the agent.
    for key in before.declared.keys().chain(after.declared.keys()).filter(|key| *key != MANAGER_LABEL.0) {
        let declared = after.declared.get(key);
        if declared == before.declared.get(key) {
            continue;
        }
        if declared == in_force.get(key) {
            after.overrides.remove(key);
            ignored.keys.remove(key);
        } else {
            after.overrides.insert(key.clone(), in_force.get(key).cloned());
            ignored.keys.insert(key.clone());
        }
    }
    state.machines.ignored_labels.set(name, ignored);
}

impl State {
    /// Returns the machines whose settings have edited labels that are not in force, with the keys of those labels.
    pub fn ignored_labels(&self) -> impl Iterator<Item = (&MachineName, &BTreeSet<String>)> {
        self.machines.ignored_labels.iter().map(|(name, ignored)| (name, &ignored.keys))
    }
}

fn store_labels(state: &mut State, name: &MachineName, sources: LabelSources) {
    if sources.overrides.is_empty() {
        state.machines.labels.remove(name);
        return;
    }
    state.machines.labels.insert(name.clone(), Arc::new(sources));
}

fn check(change: &LabelChange) -> Result<(), String> {
    if change.keys().chain(change.set.values()).map(String::len).sum::<usize>() > META_BYTES_MAX {
        return Err(format!("the labels in one change must total at most {META_BYTES_MAX} bytes"));
    }

    let mut seen = BTreeSet::new();
    for key in change.keys() {
        if key == MANAGER_LABEL.0 {
            return Err(format!("the label `{key}` is reserved for machines that are managed by ssh: use another key"));
        }
        if !seen.insert(key) {
            return Err(format!("the label {key:?} is named twice: set, remove or reset it"));
        }
    }

    for (key, value) in &change.set {
        if key.is_empty() || key.contains(|c: char| c == '=' || c == ' ' || c.is_control()) {
            return Err(format!("invalid label key {key:?}: use a word without spaces, control characters or `=`"));
        }
        if value.contains(char::is_control) {
            return Err(format!("the value of the label {key:?} must not contain control characters"));
        }
    }
    Ok(())
}
