//! Deletes the old versions of a set.
//!
//! Invariants:
//! - The newest `keep_versions` versions always stay, because each may be the base of the next one's delta.
//! - No series of identical, rejected or rolled-back versions deletes the last good one.

use std::collections::BTreeSet;

use crate::config::set::ConfigSet;
use crate::feature::SAFE_DEFAULTS;
use crate::limits::FAILED_VERSIONS_MAX;
use crate::name::SetName;
use crate::state::State;

/// Deletes versions beyond the retention limit, except those that a member or a rollback needs.
pub(super) fn prune_versions(state: &mut State, name: &SetName, set: &mut ConfigSet) {
    let surplus = set.versions.len().saturating_sub(set.spec.keep_versions as usize);
    let mut old: Vec<u64> = set.versions.keys().copied().take(surplus).filter(|it| !set.is_needed(*it)).collect();
    if !old.is_empty() && state.feature_level() >= SAFE_DEFAULTS {
        let kept: BTreeSet<u64> = distinct_versions(set).chain(applied_versions(state, name, set)).collect();
        old.retain(|number| !kept.contains(number));
    }

    for number in old {
        let removed = set.versions.remove(&number);
        state.config.bytes -= removed.map_or(0, |version| version.bytes);
        state.config.sets.changed_versions.push((name.clone(), number));
    }
    while set.bad.len() > FAILED_VERSIONS_MAX {
        set.bad.pop_first();
    }
}

/// Returns the newest version of each of the last `keep_versions` contents, without those that were or may yet be
/// rolled back.
fn distinct_versions(set: &ConfigSet) -> impl Iterator<Item = u64> {
    let mut seen = BTreeSet::new();
    let pending = set.rollout.as_ref().map(|rollout| rollout.version);
    let good =
        set.versions.values().rev().filter(move |it| !set.bad.contains_key(&it.number) && Some(it.number) != pending);
    good.filter(move |it| seen.insert(it.manifest)).take(set.spec.keep_versions as usize).map(|it| it.number)
}

/// Returns the versions that programs and connected members use, and the newest that any member has applied. A member
/// that is down and behind the others keeps no version.
fn applied_versions(state: &State, name: &SetName, set: &ConfigSet) -> Vec<u64> {
    let (mut versions, mut newest) = (Vec::new(), None);
    for (machine_name, machine) in state.members_of(name, set) {
        let applied = state.sync(name, machine_name).map(|sync| sync.applied);
        newest = newest.max(applied);
        versions.extend(applied.filter(|_| machine.session.is_some()));
    }
    versions.extend(newest);
    versions.extend(state.programs_of(name).map(|(_, program)| program.report.applied));
    versions
}
