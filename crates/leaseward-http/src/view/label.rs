//! Renders a machine's labels, and the effects of changing them.

use std::collections::BTreeMap;

use leaseward_failover::predict::predict;
use leaseward_state::label::LabelChange;
use leaseward_state::{Command, MachineName, State};
use serde_json::{Value, json};

use crate::model::LabelReport;
use crate::view::prediction::prediction;

type Labels = BTreeMap<String, String>;

pub(crate) fn labels(state: &State, name: &MachineName, effects: Vec<String>) -> Option<LabelReport> {
    let sources = state.label_sources(name)?;
    let overrides = sources.overrides.iter();
    Some(LabelReport {
        name: name.to_string(),
        labels: sources.effective(),
        overrides: overrides.clone().filter_map(|(key, value)| Some((key.clone(), value.clone()?))).collect(),
        removed: overrides.filter(|(_, value)| value.is_none()).map(|(key, _)| key.clone()).collect(),
        declared: sources.declared,
        effects,
    })
}

/// Returns the first required label that is absent or different, as `key=value`.
pub(crate) fn missing(labels: &Labels, required: &Labels) -> Option<String> {
    required.iter().find(|(key, value)| labels.get(*key) != Some(*value)).map(|(key, value)| format!("{key}={value}"))
}

/// Returns the effects of a change that the planner's prediction does not show.
pub(crate) fn effects(state: &State, name: &MachineName, change: &LabelChange) -> Vec<String> {
    let sources = state.label_sources(name).unwrap_or_default();
    let (old, new) = (sources.effective(), sources.changed(change).effective());
    // Whether the machine has the required labels, before and after the change.
    let matches = |required: &Labels| (missing(&old, required).is_none(), missing(&new, required).is_none());

    let mut effects = Vec::new();
    for (server, found) in state.servers() {
        let sets = found.spec.needs_sets.iter().filter_map(|set| state.set(&set.parse().ok()?));
        let mut selectors = sets.map(|set| &set.spec.members);
        let (_, still_matches) = matches(&found.spec.labels);
        if found.assignment().is_some_and(|at| at.machine == *name)
            && still_matches
            && selectors.any(|required| matches(required) == (true, false))
        {
            effects.push(format!("server/{server} keeps running on {name}, but cannot be placed there again"));
        }
    }

    for (server, found) in state.per_machine_servers() {
        if matches(&found.spec.labels) == (true, false)
            && let Some(instance) = state.instance_on(server, name)
        {
            effects.push(format!("server/{instance} is stopped and removed"));
        }
    }

    for (set, found) in state.sets() {
        effects.push(match matches(&found.spec.members) {
            (false, true) => format!("{name} joins config/{set}"),
            (true, false) => format!("{name} leaves config/{set}, whose files stay without updates"),
            (true, true) if old != new && (found.spec.templates || found.spec.overlays) => {
                format!(
                    "{name} renders config/{set} again (a different result is reloaded, and discards edits by hand)"
                )
            }
            _ => continue,
        });
    }

    for (timer, found) in state.timers() {
        let is_candidate = found.spec.candidates.is_empty() || found.spec.candidates.contains(name);
        effects.push(match matches(&found.spec.labels) {
            (false, true) if is_candidate => format!("{name} matches the labels of timer/{timer}"),
            (true, false) if is_candidate => format!("{name} gets no further runs of timer/{timer}"),
            _ => continue,
        });
    }
    effects
}

/// Returns what a change of labels does to running servers.
pub(crate) fn moves(state: &State, command: &Command) -> Vec<String> {
    if state.servers().all(|(_, server)| server.spec.labels.is_empty()) {
        return Vec::new();
    }
    let mut predictions = predict(state, command).unwrap_or_default();
    predictions.retain(|it| it.from.is_some() && (it.to != it.from || it.why_not.is_some()));
    prediction(state, String::new(), &predictions).servers.into_iter().map(|it| it.sentence).collect()
}

pub(crate) fn event(name: &MachineName, change: &LabelChange) -> (String, Value) {
    let data = json!({ "event": "labelled", "set": change.set, "remove": change.remove, "reset": change.reset });
    (format!("labels of {name} changed: {change}"), data)
}
