//! Applies the results of preference checks to placement.
//!
//! Invariant: a result only orders the machines. It makes none unfit, so a check that fails everywhere stops nothing.

use std::time::Duration;

use leaseward_state::standby::{CheckKind, Standby, check_result};
use leaseward_state::{MachineName, State};

use super::Member;
use crate::limits::{PREFERENCE_MARGIN, PREFERENCE_SETTLE_MAX};

fn results<'a>(
    state: &'a State,
    members: &'a [Member<'_>],
    machine: &'a MachineName,
) -> impl Iterator<Item = Standby<'a>> {
    members.iter().filter_map(move |(name, _)| check_result(state, CheckKind::Preference, name, machine))
}

/// Returns how many checks of these servers have not passed on a machine, and how many of those have failed.
pub(crate) fn shortfall(state: &State, members: &[Member<'_>], machine: &MachineName) -> (usize, usize) {
    let open = results(state, members, machine).filter(|result| *result != Standby::Passed);
    open.fold((0, 0), |(open, failed), result| (open + 1, failed + usize::from(matches!(result, Standby::Failed(..)))))
}

/// Returns whether `to` is better than `from`, whatever the results that are still missing.
pub(crate) fn is_better(state: &State, members: &[Member<'_>], to: &MachineName, from: &MachineName) -> bool {
    let ((open_there, _), (_, failed_here)) = (shortfall(state, members, to), shortfall(state, members, from));
    open_there < failed_here
}

/// Returns how long another machine must have been better before these servers move; `None` if they have no check.
pub(crate) fn settle_time(state: &State, members: &[Member<'_>]) -> Option<Duration> {
    let checks = members.iter().filter_map(|(name, _)| state.server(name)?.spec.preference_check.as_ref());
    let interval = Duration::from_millis(checks.map(|check| check.interval_ms).max()?);
    Some((interval + PREFERENCE_MARGIN).min(PREFERENCE_SETTLE_MAX))
}

/// Returns whether these servers must stay where they are, because a check has moved them too often.
pub(crate) fn is_held(state: &State, members: &[Member<'_>]) -> bool {
    members.iter().any(|(name, _)| state.is_held_for_flapping(name))
}

/// Returns whether a machine's first result is not due yet.
pub(super) fn is_pending(state: &State, members: &[Member<'_>], machine: &MachineName) -> bool {
    results(state, members, machine).any(|result| result == Standby::Pending)
}

/// Returns why the leader would undo a move of these servers.
pub(super) fn objection(state: &State, members: &[Member<'_>], from: &MachineName, to: &MachineName) -> Option<String> {
    let failed = results(state, members, to).find(|result| matches!(result, Standby::Failed(..)))?;
    is_better(state, members, from, to)
        .then(|| format!("{}, so the server would move back to {from}", failed.describe(CheckKind::Preference)))
}
