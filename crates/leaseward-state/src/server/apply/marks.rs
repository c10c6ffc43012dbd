//! Records tolerated misses of health checks, the stops of a prune, and why an instance has stopped.

use super::{edit_marks, require_server, set_wanted, truncate_text};
use crate::command::{Outcome, Reply};
use crate::event::Event;
use crate::feature::SHARED_HOSTS;
use crate::legacy::markers::UNIT_STOPPED;
use crate::name::ServerName;
use crate::record::stored::DocRow;
use crate::refusal::Refusal;
use crate::server::marks::{ServerCommand, ServerMarks};
use crate::server::{ServerStatus, Wanted};
use crate::state::State;

impl DocRow for ServerMarks {
    const TABLE: &str = "server_marks";
    type Key = ServerName;
}

pub(crate) fn mark_server(state: &mut State, command: &ServerCommand, events: &mut Vec<Event>) -> Outcome {
    match command {
        ServerCommand::TolerateMiss { machine, server, why } => {
            if require_server(state, server)?.assignment().is_none_or(|at| at.machine != *machine) {
                return Err(Refusal::Outdated(format!("server/{server} is not on {machine}")));
            }
            edit_marks(state, server, |marks| marks.tolerated_miss = Some(truncate_text(why)));
            Ok(Reply::Done)
        }
        ServerCommand::StopForRemoval(server) => {
            let reply = set_wanted(state, server, Wanted::Stopped, events)?;
            edit_marks(state, server, |marks| marks.is_pruned = true);
            Ok(reply)
        }
        ServerCommand::ExplainExit { machine, server, token } => {
            if require_server(state, server)?.assignment().is_none_or(|at| at.machine != *machine || at.token != *token)
            {
                return Err(Refusal::Outdated(format!("server/{server} is not on {machine} under token {token}")));
            }
            mark_interrupted(state, server);
            Ok(Reply::Done)
        }
    }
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
