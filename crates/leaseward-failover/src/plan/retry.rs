//! Sends a server that has used up its budget of failures to the machines that it has not tried yet.
//!
//! Invariant: each such attempt either succeeds or adds a tried machine, so the attempts end.

use std::collections::BTreeSet;

use leaseward_state::server::{Cause, Placement, retrying};
use leaseward_state::{MachineName, State};

use super::exhausted;
use crate::limits::GROUP_RETRY_FIRST_MS;
use crate::placement::{
    Load, Member, Ranking, failures_on, has_no_fit, last_failure, members, rank, rank_among, should_run,
};

/// Returns whether a server has just failed beyond its budget, so that only untried machines remain for it.
pub(super) fn is_over_budget(state: &State, (name, server): Member<'_>) -> bool {
    let Placement::Unplaced { next } = &server.placement else { return false };
    should_run(server)
        && next.as_ref().is_none_or(|next| next.cause == Cause::Crashed)
        && last_failure(server).is_some()
        && exhausted(state, server).is_some()
        && retrying(state, name).is_none()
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
    let exhausted_members =
        members.iter().filter(|(name, server)| exhausted(state, server).is_some() && retrying(state, name).is_none());
    exhausted_members
        .flat_map(|member| state.tried_machines(member.0).iter().chain(failed_on(state, *member)))
        .collect()
}

/// Ranks the machines that are not barred for a server.
pub(super) fn rank_remaining(state: &State, load: &Load, (name, server): Member<'_>) -> Ranking {
    let excluded = excluded(state, &members(state, name, server));
    rank_among(state, load, (name, server), &|machine| !excluded.contains(machine))
}

/// Returns whether one of these servers has just failed, and has a machine for its next attempt without displacing
/// others. It may well fail everywhere, so a further machine is not worth interrupting a server of equal priority.
pub(super) fn has_room_to_retry(state: &State, load: &Load, members: &[Member<'_>]) -> bool {
    let has_failed = |(_, server): &&Member<'_>| {
        matches!(server.placement, Placement::Unplaced { .. }) && last_failure(server).is_some()
    };
    members.iter().find(has_failed).is_some_and(|(name, server)| !has_no_fit(&rank(state, load, name, server).choice))
}

/// Returns whether a group's running members may be stopped, so that this member can start on a machine. After it has
/// failed there, the wait doubles, because each attempt interrupts servers that work.
pub(super) fn is_worth_a_move(state: &State, (name, server): Member<'_>, machine: &MachineName) -> bool {
    let Some(record) = retrying(state, name) else { return failures_on(state, server, machine) == 0 };
    record.tried.get(machine).is_none_or(|failed| {
        let longest_ms = server.spec.restart.cluster_per_ms;
        let wait_ms = failed.0.saturating_sub(record.since.0).min(longest_ms).max(GROUP_RETRY_FIRST_MS);
        failed.0.saturating_add(wait_ms) <= state.elapsed().0
    })
}
