//! Tells whether a lost instance may count as dead after a grace period, and what its agent is stuck on.
//!
//! Invariant: no grace period elapses for a disk or a resource while its machine is connected. The agent there knows
//! whether it has released them.

use super::marks::ServerMarks;
use super::{FenceCapability, FenceProof, Placement, ServerStatus, StuckStep};
use crate::failure::Failure;
use crate::feature::PROOFS;
use crate::name::{MachineName, ServerName};
use crate::refusal::Refusal;
use crate::rules::SafetyRule;
use crate::state::State;
use crate::unit::query::{UNIT_GRACE_MS, unit_of};

/// An instance that its agent cannot end or clean up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StuckInstance<'a> {
    /// Its machine.
    pub machine: &'a MachineName,
    /// The blocked step.
    pub step: &'a StuckStep,
    /// The cause.
    pub why: &'a Failure,
    /// Whether only a reset of the machine is sure to end it.
    pub needs_reset: bool,
}

fn marks<'a>(state: &'a State, name: &ServerName) -> Option<&'a ServerMarks> {
    state.servers.marks.get(name).map(AsRef::as_ref)
}

/// Returns what the agent has last reported of an instance that is stuck, with or without its lease.
#[must_use]
pub fn stuck_instance<'a>(state: &'a State, name: &ServerName) -> Option<StuckInstance<'a>> {
    let (machine, status) = match &state.server(name)?.placement {
        Placement::Assigned(at) => (&at.machine, &at.status),
        Placement::Expired(lost) if lost.fence.is_none() => {
            let (boot_id, status) = marks(state, name)?.stuck.as_ref()?;
            (state.machine(&lost.machine)?.incarnation.boot_id == *boot_id).then_some((&lost.machine, status))?
        }
        _ => return None,
    };
    let ServerStatus::Stuck { step, why } = status else { return None };
    Some(StuckInstance { machine, step, why, needs_reset: status.needs_reset() })
}

/// Returns why the fence hook last failed against a lost instance that is not proven dead yet.
#[must_use]
pub fn fence_error<'a>(state: &'a State, name: &ServerName) -> Option<&'a Failure> {
    state.unfenced_since(name).and(marks(state, name)?.fence_error.as_ref())
}

/// Returns whether the server's instance needs a proof for a reason that its present spec does not show.
fn outlives_its_spec(state: &State, name: &ServerName) -> bool {
    let is_fenced = |stuck: StuckInstance<'_>| state.reset(stuck.machine).is_some_and(|reset| reset.is_due);
    marks(state, name).is_some_and(|marks| marks.has_old_survivor) || stuck_instance(state, name).is_some_and(is_fenced)
}

/// Returns the grace period of an instance that ran under `earned`, in milliseconds, or `None` if it needs a proof.
#[must_use]
pub fn server_grace_ms(state: &State, name: &ServerName, earned: FenceCapability) -> Option<u64> {
    let spec = &state.server(name)?.spec;
    let grace_ms = spec.effective_grace_ms(earned)?;
    if outlives_its_spec(state, name) {
        return spec.watchdog_grace_ms(earned);
    }
    // A unit's default is longer than a namespace's.
    let min_ms = if unit_of(state, name).is_some() && spec.grace_ms.is_none() { UNIT_GRACE_MS } else { 0 };
    Some(grace_ms.max(min_ms))
}

/// Returns whether time counts towards the grace period of a lost instance now.
#[must_use]
pub fn grace_runs(state: &State, name: &ServerName) -> bool {
    let Some(server) = state.server(name) else { return false };
    let Placement::Expired(lost) = &server.placement else { return false };
    let is_connected = state.machine(&lost.machine).is_some_and(|machine| machine.session.is_some());
    let has_more_than_processes =
        || !server.spec.mounts.is_empty() || server.spec.survivor().is_some() || outlives_its_spec(state, name);
    !is_connected || SafetyRule::ConnectedAgent.is_disabled() || !has_more_than_processes()
}

/// Refuses an elapsed grace period if the machine has come back, or the spec has changed, since the leader planned.
pub(super) fn check_grace(state: &State, name: &ServerName, proof: Option<&FenceProof>) -> Result<(), Refusal> {
    let Some(Placement::Expired(lost)) = state.server(name).map(|server| &server.placement) else { return Ok(()) };
    let relies_on_time = lost.fence.is_none() && matches!(proof, Some(FenceProof::Grace(_)));
    let has_grace = || grace_runs(state, name) && server_grace_ms(state, name, lost.earned).is_some();
    if relies_on_time && state.feature_level() >= PROOFS && !has_grace() {
        return Err(Refusal::Outdated(format!("server/{name}: only a proof can fence its previous instance")));
    }
    Ok(())
}
