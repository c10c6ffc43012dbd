//! Sends a server that has used up `restart.cluster` to the machines that it has not tried yet.
//!
//! Invariant: each such attempt either succeeds or adds a tried machine, so the attempts end.

use std::collections::BTreeSet;

use leaseward_state::feature::REPLICAS;
use leaseward_state::server::{Cause, Placement};
use leaseward_state::{MachineName, State};

use super::exhausted;
use crate::placement::{Load, Member, Ranking, last_failure, members, rank_among, should_run};

/// Returns whether a server has just failed beyond its budget, so that only untried machines remain for it.
pub(super) fn is_over_budget(state: &State, (name, server): Member<'_>) -> bool {
    let Placement::Unplaced { next } = &server.placement else { return false };
    state.feature_level() >= REPLICAS
        && should_run(server)
        && next.as_ref().is_none_or(|next| next.cause == Cause::Crashed)
        && last_failure(server).is_some()
        && exhausted(state, server).is_some()
        && state.pause_of(server).is_none()
        && state.preempted_by(name).is_none()
}

/// Returns the machines on which a server failed within `restart.cluster_per`.
pub(super) fn failed_on<'a>(state: &State, (_, server): Member<'a>) -> Vec<&'a MachineName> {
    let since = state.now().0.saturating_sub(server.spec.restart.cluster_per_ms);
    let recent = server.failures.iter().filter(|failure| failure.at.0 >= since && !failure.machine_lost);
    recent.map(|failure| &failure.machine).collect()
}

/// Returns the machines that a group with an over-budget member must avoid. Those of every exhausted member count,
/// because two of them could otherwise pull the group back and forth.
pub(super) fn excluded<'a>(state: &'a State, members: &[Member<'a>]) -> BTreeSet<&'a MachineName> {
    if !members.iter().any(|member| is_over_budget(state, *member)) {
        return BTreeSet::new();
    }
    let exhausted_members = members.iter().filter(|(_, server)| exhausted(state, server).is_some());
    exhausted_members
        .flat_map(|member| state.tried_machines(member.0).iter().chain(failed_on(state, *member)))
        .collect()
}

/// Ranks the machines that are not barred for a server.
pub(super) fn rank_remaining(state: &State, load: &Load, (name, server): Member<'_>) -> Ranking {
    let excluded = excluded(state, &members(state, name, server));
    rank_among(state, load, (name, server), &|machine| !excluded.contains(machine))
}
