//! Tells which machines have a fence hook running against them, and which have come back.

use std::sync::Arc;

use super::FenceRun;
use crate::name::MachineName;
use crate::rules::SafetyRule;
use crate::state::State;
use crate::token::{Revision, UnixMillis};

/// Returns the run against a machine, if there is one.
#[must_use]
pub fn fence_run<'a>(state: &'a State, machine: &MachineName) -> Option<&'a FenceRun> {
    state.machines.fence_runs.get(machine).map(Arc::as_ref).filter(|_| !SafetyRule::FenceRun.is_disabled())
}

/// Returns every run.
pub fn fence_runs(state: &State) -> impl Iterator<Item = (&MachineName, &FenceRun)> {
    state.machines.fence_runs.iter().map(|(machine, run)| (machine, &**run))
}

/// A boot of a machine's own host that has asked for a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReturningBoot {
    /// The entry of its first request.
    pub first: Revision,
    /// The time and entry of its latest.
    pub latest: (UnixMillis, Revision),
}

/// Returns the newest such boot. The cluster refuses it until the session of the boot before has expired.
#[must_use]
pub fn awaited_return(state: &State, machine: &MachineName) -> Option<ReturningBoot> {
    let record = state.machines.hosts.get(machine)?;
    let claim = record.claims.iter().filter(|claim| !record.is_other_host(claim)).max_by_key(|claim| claim.first)?;
    Some(ReturningBoot { first: claim.first, latest: claim.latest })
}
