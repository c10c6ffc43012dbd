//! Changes label overrides, and merges them with the labels that an agent declares.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::edit_machine;
use crate::command::{Outcome, Reply};
use crate::event::Event;
use crate::label::{LabelChange, LabelSources};
use crate::limits::META_BYTES_MAX;
use crate::machine::{MANAGER_LABEL, MachineProfile};
use crate::name::MachineName;
use crate::refusal::{Refusal, not_found};
use crate::state::State;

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
    if let Some(existing) = state.machines.labels.get(name) {
        let sources = LabelSources { declared: profile.labels, overrides: existing.overrides.clone() };
        profile.labels = sources.effective();
        store_labels(state, name, sources);
    }
    profile
}

fn store_labels(state: &mut State, name: &MachineName, sources: LabelSources) {
    if sources.overrides.is_empty() {
        state.machines.labels.remove(name);
        return;
    }
    state.machines.labels.insert(name.clone(), Arc::new(sources));
}

fn check(change: &LabelChange) -> Result<(), String> {
    let keys = change.set.keys().chain(&change.remove).chain(&change.reset);
    if keys.clone().chain(change.set.values()).map(String::len).sum::<usize>() > META_BYTES_MAX {
        return Err(format!("the labels in one change must total at most {META_BYTES_MAX} bytes"));
    }

    let mut seen = BTreeSet::new();
    for key in keys {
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
