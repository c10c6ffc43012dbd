//! Shows the results of standby and preference checks.
//!
//! Invariant: a check's output ends its string, where the filter for restricted readers removes it.

use leaseward_state::server::Wanted;
use leaseward_state::standby::{CheckKind, Standby, check_result};
use leaseward_state::unit::unit_obstacle;
use leaseward_state::{MachineName, ServerName, State};

use super::model::StandbyResult;

fn describe(kind: CheckKind, result: Standby<'_>) -> String {
    match result {
        Standby::Failed(failure) => failure.context(format_args!("the {} check failed", kind.name())).to_string(),
        _ => result.describe(kind),
    }
}

/// Returns the result on each machine that should run a server's check.
pub(super) fn results(state: &State, kind: CheckKind, name: &ServerName) -> Vec<StandbyResult> {
    if state.server(name).is_none_or(|server| kind.of(&server.spec).is_none()) {
        return Vec::new();
    }
    let results = state.machines().filter_map(|(machine, _)| {
        let result = check_result(state, kind, name, machine)?;
        Some(StandbyResult {
            machine: machine.to_string(),
            passed: result == Standby::Passed,
            status: describe(kind, result),
        })
    });
    results.collect()
}

/// Returns whether a move to a machine waits for its first check for the server, or for a member of its group.
pub(super) fn has_pending_check(state: &State, name: &ServerName, to: &MachineName) -> bool {
    let is_pending = |name: &ServerName| {
        state.standby(name, to) == Some(Standby::Pending)
            || unit_obstacle(state, name, to).is_some_and(|obstacle| obstacle.is_pending())
    };
    is_pending(name) || state.group(name).iter().any(|(member, _)| is_pending(member))
}

/// Returns why the unit, the disks or the check of a server, or of a member of its group, forbids a move to a machine.
pub(super) fn move_blocker(state: &State, name: &ServerName, to: &MachineName) -> Option<String> {
    let blocker_of = |name: &ServerName| {
        // Other machines have no report, and are rejected for not being candidates.
        let is_candidate = state.server(name).is_some_and(|server| state.selects(&server.spec, to))
            && state.machine(to).is_some_and(|machine| machine.session.is_some());
        let unit_blocker = unit_obstacle(state, name, to).filter(|_| is_candidate).map(|reason| reason.to_string());
        let unfit = state.standby(name, to).filter(|result| *result != Standby::Passed);
        unit_blocker.or(unfit.map(|result| describe(CheckKind::Standby, result)))
    };
    blocker_of(name).or_else(|| {
        let mut group = state.group(name).into_iter().filter(|(_, server)| server.wanted == Wanted::Running);
        group.find_map(|(member, _)| Some(format!("for {member} in its group: {}", blocker_of(member)?)))
    })
}
