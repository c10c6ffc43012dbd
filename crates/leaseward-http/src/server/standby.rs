//! Shows the results of standby checks, and warns of servers that could not fail over.
//!
//! Invariant: a check's output ends its string, where the filter for restricted readers removes it.

use std::cell::LazyCell;

use leaseward_failover::placement::{Load, Unfit, rank};
use leaseward_state::internal::{Standby, join_hook_output};
use leaseward_state::server::Wanted;
use leaseward_state::{MachineName, ServerName, State};

use super::model::StandbyResult;

fn describe(result: Standby<'_>) -> String {
    join_hook_output(result.to_string(), if let Standby::Failed(_, output) = result { output } else { "" })
}

/// Returns the result on each machine that should run a server's check.
pub(super) fn results(state: &State, name: &ServerName) -> Vec<StandbyResult> {
    if state.server_extension(name).is_none_or(|added| added.standby_check.is_none()) {
        return Vec::new();
    }
    let results = state.machines().filter_map(|(machine, _)| {
        let result = state.standby(name, machine)?;
        Some(StandbyResult {
            machine: machine.to_string(),
            passed: result == Standby::Passed,
            status: describe(result),
        })
    });
    results.collect()
}

/// Returns why the check of a server, or of a member of its group, forbids a move to a machine.
pub(super) fn objection(state: &State, name: &ServerName, to: &MachineName) -> Option<String> {
    let of = |name: &ServerName| state.standby(name, to).filter(|result| *result != Standby::Passed).map(describe);
    of(name).or_else(|| {
        let mut group = state.group(name).into_iter().filter(|(_, server)| server.wanted == Wanted::Running);
        group.find_map(|(member, _)| Some(format!("for {member} in its group: {}", of(member)?)))
    })
}

/// Counts the other machines that could take each running server that has a check. A machine also counts if it only
/// waits for a start slot or a first result, or if the server would retry it.
pub(crate) fn fit_counts(state: &State) -> Vec<(&ServerName, usize)> {
    let load = LazyCell::new(|| Load::of(state));
    let counts = state.standby_checked().filter_map(|name| {
        let mut server = state.server(name).filter(|server| server.is_staying())?.clone();
        // Without automatic migration, the standbys serve an operator's move.
        server.spec.migrates = true;
        let (own, choice) = (&server.assignment()?.machine, rank(state, &load, name, &server).choice);
        // A companion can go only where its service can.
        let hosts =
            state.companion_of(name).and_then(|it| state.service(it)).map(|it| state.service_candidates(&it.spec));
        let has_host = |machine: &MachineName| {
            hosts.iter().flatten().filter_map(|host| state.server(host)?.assignment()).any(|at| at.machine == *machine)
        };
        let is_fit = |machine: &MachineName| {
            matches!(choice.unfit.get(machine), None | Some(Unfit::Busy(_) | Unfit::FailedThere(_)))
                && (hosts.is_none() || has_host(machine))
        };
        Some((name, state.machines().filter(|(machine, _)| *machine != own && is_fit(machine)).count()))
    });
    counts.collect()
}

pub(crate) fn warnings(state: &State) -> impl Iterator<Item = String> {
    fit_counts(state).into_iter().filter(|(_, count)| *count == 0).map(|(name, _)| {
        format!("server {name} has no fit standby, so it cannot fail over: see `leaseward explain server/{name}`")
    })
}
