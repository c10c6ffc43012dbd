//! Records why an instance has stopped.

use super::edit_marks;
use crate::feature::SHARED_HOSTS;
use crate::legacy::markers::UNIT_STOPPED;
use crate::name::ServerName;
use crate::record::stored::DocRow;
use crate::server::ServerStatus;
use crate::server::marks::ServerMarks;
use crate::state::State;

impl DocRow for ServerMarks {
    const TABLE: &str = "server_marks";
    type Key = ServerName;
}

/// Records whether an operator has taken an instance out of service. A later `Stopping` report hides that status.
pub(super) fn mark_idle(state: &mut State, name: &ServerName, status: &ServerStatus) {
    let is_idle = match status {
        ServerStatus::Unhealthy { why, .. } if status.is_suspended() || why == UNIT_STOPPED => true,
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

/// Clears the reason that the last instance stopped.
pub(super) fn clear_stop_reason(state: &mut State, name: &ServerName) {
    edit_marks(state, name, |marks| (marks.is_idle, marks.is_interrupted) = (false, false));
}
