//! Finds config sets that expose files, and edited labels that are not in force.

use leaseward_raft::Replica;
use leaseward_state::config::Version;
use leaseward_state::config::exposure::Exposure;
use leaseward_state::feature::SAFE_DEFAULTS;
use leaseward_state::notify::Problem;
use leaseward_state::state::ConfigSet;
use leaseward_state::{SetName, State};

use super::kinds;
use crate::content::exposure::versions_in_use;

pub(super) fn find(replica: &Replica, state: &State) -> Vec<Problem> {
    let is_upgrading = state.feature_level() < SAFE_DEFAULTS;
    let content = replica.publish_check();
    let examine = |version: &Version| content.as_ref()?.exposure(version.manifest);
    let sets = state.sets().flat_map(|(name, set)| of_set(name, set, &examine, is_upgrading));
    sets.chain(ignored_labels(state)).chain(is_upgrading.then(|| frozen_labels(state)).flatten()).collect()
}

fn of_set(
    name: &SetName,
    set: &ConfigSet,
    examine: &dyn Fn(&Version) -> Option<Exposure>,
    is_upgrading: bool,
) -> Vec<Problem> {
    let (mut problems, mut readable) = (Vec::new(), None);
    for (number, exposure) in versions_in_use(set).filter_map(|it| Some((it.number, examine(it)?))) {
        if let Some(path) = exposure.repository {
            let text = format!(
                "every user of a member can read {path} in config {name} v{number}; publish the set again, which \
                 leaves it out, and change any credentials in it"
            );
            let problem = kinds::CONFIG_EXPOSED.of("config", name, text).on("repository");
            problems.push(problem.then(format!("leaseward config get {name} --version {number}")));
        }
        if let Some(path) = exposure.overlay_file.filter(|_| !set.spec.overlays) {
            let text = format!(
                "config {name} has no overlays, so every member gets {path} of v{number}, and such a version can no \
                 longer be published; turn overlays on or remove the directory, and change any secret in it"
            );
            let problem = kinds::CONFIG_EXPOSED.of("config", name, text).on("overlays");
            problems.push(problem.then(format!("leaseward config policy {name} overlays=true")));
        }
        readable = readable.or(exposure.readable_file);
    }

    // A version does not record the mode of its source, so only the publisher knows whether this is an exposure.
    problems.extend(readable.filter(|_| is_upgrading).map(|path| {
        let text = format!(
            "every token and every user of a member can read files of config {name}, such as {path}; if you publish \
             them from a private directory, that is now refused: run `chmod 755` on it, or `chmod go-rwx` on the \
             files and change their secrets"
        );
        kinds::DEFAULT_CHANGES.of("config", name, text).on("modes").then(format!("leaseward config get {name}"))
    }));
    problems
}

fn ignored_labels(state: &State) -> impl Iterator<Item = Problem> {
    state.ignored_labels().map(|(name, keys)| {
        let keys = Vec::from_iter(keys.iter().map(String::as_str)).join(", ");
        let text = format!(
            "machine {name} has edited labels in its settings, which are ignored after enrolment: {keys}; accept \
             each with `leaseward machine label {name} --reset KEY`, or undo the edit"
        );
        kinds::LABELS_IGNORED.of("machine", name, text).then(format!("leaseward machine label {name}"))
    })
}

fn frozen_labels(state: &State) -> Option<Problem> {
    let has_labels = |name| state.label_sources(name).is_some_and(|sources| !sources.declared.is_empty());
    let text = "once the upgrade is finished, machines keep their labels when `machine.labels` is edited; change \
                labels with `leaseward machine label`";
    let has_any = state.machines().any(|(name, _)| has_labels(name));
    has_any.then(|| kinds::DEFAULT_CHANGES.of_cluster("labels", text, "leaseward machine ls -o wide"))
}
