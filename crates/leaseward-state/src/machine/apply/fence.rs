//! Begins and ends the runs of fence hooks.

use crate::command::{Outcome, Reply};
use crate::machine::fence::FenceRun;
use crate::machine::fence::query::awaited_return;
use crate::name::MachineName;
use crate::record::stored::DocRow;
use crate::refusal::{Refusal, not_found};
use crate::rules::SafetyRule;
use crate::state::State;
use crate::token::{ClusterMillis, Revision, Term};

impl DocRow for FenceRun {
    const TABLE: &str = "fence_runs";
    type Key = MachineName;
}

pub(super) fn begin(state: &mut State, name: &MachineName, seen: Revision, timeout_ms: u64, term: Term) -> Outcome {
    let machine = state.machine(name).ok_or_else(|| not_found("machine", name))?;
    let is_back = machine.session.is_some() || awaited_return(state, name).is_some_and(|boot| boot.first > seen);
    if is_back && !state.is_reset_due(name) && !SafetyRule::FenceReturn.is_disabled() {
        return Err(Refusal::Outdated(format!("machine/{name} has come back")));
    }

    let old = state.machines.fence_runs.get(name).map(|run| FenceRun::clone(run)).unwrap_or_default();
    let until = old.until.max(ClusterMillis(state.elapsed().0.saturating_add(timeout_ms)));
    let inherited_until = if old.term == term.0 { old.inherited_until } else { old.until };
    state.machines.fence_runs.set(name, FenceRun { until, inherited_until, term: term.0 });
    Ok(Reply::Done)
}

/// Refused if a hook has begun since the leader decided this.
pub(super) fn end(state: &mut State, name: &MachineName, until: ClusterMillis) -> Outcome {
    if state.machines.fence_runs.get(name).is_none_or(|run| run.until != until) {
        return Err(Refusal::Outdated(format!("machine/{name}: its fence hooks have changed")));
    }
    state.machines.fence_runs.remove(name);
    Ok(Reply::Done)
}
