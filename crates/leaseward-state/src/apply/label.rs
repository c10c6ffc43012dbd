//! Changes label overrides, and merges them with the labels that an agent declares.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::Outcome;
use super::machine::not_found;
use crate::command::Reply;
use crate::event::Event;
use crate::label::{LabelChange, LabelSources};
use crate::limits::META_BYTES_MAX;
use crate::machine::{MANAGER_LABEL, MachineProfile};
use crate::name::MachineName;
use crate::record::RecordKey;
use crate::refusal::Refusal;
use crate::state::State;

impl State {
    pub(super) fn label_machine(
        &mut self,
        name: &MachineName,
        change: &LabelChange,
        events: &mut Vec<Event>,
    ) -> Outcome {
        check(change).map_err(Refusal::Invalid)?;
        let before = self.label_sources(name).ok_or_else(|| not_found(name))?;
        let after = before.clone().changed(change);
        let sizes = after.overrides.iter().map(|(key, value)| key.len() + value.as_ref().map_or(0, String::len));
        if sizes.sum::<usize>() > META_BYTES_MAX {
            return Err(Refusal::Invalid(format!(
                "the label overrides of machine/{name} must total at most {META_BYTES_MAX} bytes: reset some first"
            )));
        }
        if after != before {
            let machine = Arc::make_mut(self.machines.get_mut(name).ok_or_else(|| not_found(name))?);
            (machine.profile.labels, machine.modified) = (after.effective(), self.revision);
            self.store_labels(name, after);
            self.orders_changed(name);
            events.push(Event::MachineLabelled { machine: name.clone(), change: Box::new(change.clone()) });
        }
        Ok(Reply::Done)
    }

    /// Records the labels that an agent declares, and returns its profile with the overrides applied.
    pub(super) fn declare_profile(&mut self, name: &MachineName, profile: &MachineProfile) -> MachineProfile {
        let mut profile = profile.clone();
        if let Some(known) = self.labels.get(name) {
            let sources = LabelSources { declared: profile.labels, overrides: known.overrides.clone() };
            profile.labels = sources.effective();
            self.store_labels(name, sources);
        }
        profile
    }

    fn store_labels(&mut self, name: &MachineName, sources: LabelSources) {
        if sources.overrides.is_empty() {
            return self.forget_labels(name);
        }
        self.labels.insert(name.clone(), Arc::new(sources));
        self.touched.insert(RecordKey::Labels(name.clone()));
    }

    pub(super) fn forget_labels(&mut self, name: &MachineName) {
        if self.labels.remove(name).is_some() {
            self.touched.insert(RecordKey::Labels(name.clone()));
        }
    }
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
