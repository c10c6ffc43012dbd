//! Shows the results of standby and preference checks.
//!
//! Invariant: a check's output ends its string, where the filter for restricted readers removes it.

use std::sync::Arc;

use leaseward_state::internal::{CheckKind, Standby, check_result, join_hook_output, unit_obstacle};
use leaseward_state::server::Wanted;
use leaseward_state::{MachineName, ServerName, State};
use tokio::time::timeout;

use super::model::StandbyResult;
use crate::api::Api;
use crate::limits::FIRST_CHECK_WAIT;
use crate::response::Fault;

fn describe(kind: CheckKind, result: Standby<'_>) -> String {
    join_hook_output(result.describe(kind), if let Standby::Failed(_, output) = result { output } else { "" })
}

/// Returns the result on each machine that should run a server's check.
pub(super) fn results(state: &State, kind: CheckKind, name: &ServerName) -> Vec<StandbyResult> {
    if state.server_extension(name).is_none_or(|extension| kind.of(extension).is_none()) {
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

/// Returns a current state in which no first check that a move depends on is pending, unless that takes too long. A
/// machine repeats its checks in each new session, so a move would otherwise be refused after any reconnection.
pub(super) async fn state_after_checks(api: &Api, name: &ServerName, to: &MachineName) -> Result<Arc<State>, Fault> {
    let is_pending = |state: &State, name: &ServerName| {
        state.standby(name, to) == Some(Standby::Pending)
            || unit_obstacle(state, name, to).is_some_and(|obstacle| obstacle.is_pending())
    };
    let is_checked = |state: &State| {
        !is_pending(state, name) && state.group(name).iter().all(|(member, _)| !is_pending(state, member))
    };

    let state = api.read_linearizable().await?;
    if is_checked(&state) {
        return Ok(state);
    }
    timeout(FIRST_CHECK_WAIT, api.replica.published().wait_for(|now| is_checked(&now.state))).await.ok();
    api.read_linearizable().await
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
