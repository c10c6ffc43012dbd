//! The state for a backup, when the content of some config versions cannot be found.
//!
//! Invariant: nothing in the result refers to an omitted version, except the entry in `bad` that reports it.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::config::Digest;
use crate::config::set::BadVersion;
use crate::config::set::ConfigSet;
use crate::name::SetName;
use crate::state::State;

impl State {
    /// Returns this state without the versions that have one of these manifests.
    #[must_use]
    pub fn without_manifests(&self, lost: &BTreeSet<Digest>) -> Self {
        let mut state = self.clone();
        for (name, set) in self.sets() {
            state.config.sets.all.loading().insert(name.clone(), without_lost_versions(set, lost));
        }
        state.config.count_bytes();
        state
    }

    /// Returns the versions that the last [`State::without_manifests`] removed.
    pub fn omitted_versions(&self) -> impl Iterator<Item = (&SetName, u64)> {
        self.sets().flat_map(|(name, set)| {
            set.bad.iter().filter(|(_, reason)| **reason == BadVersion::Omitted).map(move |(number, _)| (name, *number))
        })
    }
}

fn without_lost_versions(original: &ConfigSet, lost: &BTreeSet<Digest>) -> ConfigSet {
    let mut set = original.clone();
    set.bad.retain(|_, reason| *reason != BadVersion::Omitted);

    let is_lost = |number: u64| original.versions.get(&number).is_some_and(|version| lost.contains(&version.manifest));
    for number in original.versions.keys().copied().filter(|number| is_lost(*number)) {
        set.versions.remove(&number);
        set.bad.insert(number, BadVersion::Omitted);
    }
    set.head = set.versions.get_max().map_or(0, |(number, _)| *number);

    for pin in set.pins.values_mut() {
        // A pin without a version leaves the member's files as they are.
        pin.version.take_if(|number| is_lost(*number));
    }

    // A restore returns to the base of a rollout. Without a base it halts the rollout for the operator.
    set.rollout.take_if(|_| set.head == 0);
    if let Some(rollout) = set.rollout.as_mut().map(Arc::make_mut) {
        rollout.version = rollout.version.min(set.head);
        rollout.kept.retain(|_, number| !is_lost(*number));
        if is_lost(rollout.base) {
            rollout.base = 0;
        }
    }

    set
}
