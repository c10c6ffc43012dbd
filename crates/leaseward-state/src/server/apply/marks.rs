//! Records why an instance has stopped, and what it may have left behind.

use super::edit_marks;
use crate::feature::{CRASH_LOOPS, PROOFS, SHARED_HOSTS};
use crate::name::{MachineName, ServerName};
use crate::record::stored::DocRow;
use crate::server::marks::ServerMarks;
use crate::server::survivor::Survivor;
use crate::server::{Assignment, IdleCause, Placement, Server, ServerSpec, ServerStatus};
use crate::state::State;

impl DocRow for ServerMarks {
    const TABLE: &str = "server_marks";
    type Key = ServerName;
}

/// Records whether an operator has taken an instance out of service. A later `Stopping` report hides that status.
pub(super) fn mark_idle(state: &mut State, name: &ServerName, status: &ServerStatus) {
    let is_idle = match status {
        ServerStatus::Idle { cause: IdleCause::Suspended | IdleCause::UnitStopped, .. } => true,
        ServerStatus::Starting { .. } | ServerStatus::Running { .. } => false,
        _ => return,
    };
    if state.feature_level() >= SHARED_HOSTS {
        edit_marks(state, name, |marks| marks.is_idle = is_idle);
    }
}

pub(super) fn mark_interrupted(state: &mut State, name: &ServerName) {
    if state.feature_level() >= SHARED_HOSTS {
        edit_marks(state, name, |marks| marks.is_interrupted = true);
    }
}

/// Carries the restarts of an instance over to the next one, if its last run has failed or the server is retried.
pub(super) fn count_runs(state: &mut State, name: &ServerName, server: &Server, ended: &Assignment) {
    let has_failed = server.failures.last().is_some_and(|it| (it.token, it.attempt) == (ended.token, ended.restarts));
    let is_carried = has_failed || state.servers.retries.contains_key(name);
    if state.feature_level() >= CRASH_LOOPS {
        let runs = ended.restarts.saturating_add(1);
        edit_marks(state, name, |marks| {
            marks.failed_runs = if is_carried { marks.failed_runs.saturating_add(runs) } else { 0 };
        });
    }
}

/// Keeps the need for a proof if a new spec drops a disk or a resource that the last instance may still have.
pub(super) fn mark_old_survivor(state: &mut State, name: &ServerName, new: &ServerSpec) {
    let holds = |spec: &ServerSpec| spec.survivor().is_some_and(|survivor| survivor != Survivor::Guarded);
    let drops = state.server(name).is_some_and(|old| {
        matches!(old.placement, Placement::Assigned(_) | Placement::Expired(_)) && holds(&old.spec) && !holds(new)
    });
    if drops && state.feature_level() >= PROOFS {
        edit_marks(state, name, |marks| marks.has_old_survivor = true);
    }
}

/// Records what an instance without the lease is stuck on. Returns whether that is news.
pub(super) fn mark_stuck(state: &mut State, name: &ServerName, machine: &MachineName, status: &ServerStatus) -> bool {
    let is_stuck = matches!(status, ServerStatus::Stuck { .. }) && state.feature_level() >= PROOFS;
    let Some(record) = state.machine(machine).filter(|_| is_stuck) else { return false };
    let (stuck, mut is_new) = (Some((record.incarnation.boot_id.clone(), status.clone())), false);
    edit_marks(state, name, |marks| is_new = std::mem::replace(&mut marks.stuck, stuck) != marks.stuck);
    is_new
}

/// Clears what is known of the last instance, when the next one is assigned.
pub(super) fn clear_instance(state: &mut State, name: &ServerName) {
    edit_marks(state, name, |marks| {
        (marks.is_idle, marks.is_interrupted, marks.has_old_survivor) = (false, false, false);
        (marks.stuck, marks.fence_error, marks.unconfirmed_addresses) = (None, None, None);
    });
}
