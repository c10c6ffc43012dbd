//! Records tolerated misses of health checks, and the stops of a prune.

use super::{cut, edit_marks, known_server, set_wanted};
use crate::command::{Outcome, Reply};
use crate::event::Event;
use crate::name::ServerName;
use crate::record::stored::DocRow;
use crate::refusal::Refusal;
use crate::server::Wanted;
use crate::server::marks::{ServerCommand, ServerMarks};
use crate::state::State;

impl DocRow for ServerMarks {
    const TABLE: &str = "server_marks";
    type Key = ServerName;
}

pub(crate) fn mark_server(state: &mut State, command: &ServerCommand, events: &mut Vec<Event>) -> Outcome {
    match command {
        ServerCommand::TolerateMiss { machine, server, why } => {
            if known_server(state, server)?.assignment().is_none_or(|at| at.machine != *machine) {
                return Err(Refusal::Outdated(format!("server/{server} is not on {machine}")));
            }
            edit_marks(state, server, |marks| marks.tolerated_miss = Some(cut(why)));
            Ok(Reply::Done)
        }
        ServerCommand::StopForRemoval(server) => {
            let reply = set_wanted(state, server, Wanted::Stopped, events)?;
            edit_marks(state, server, |marks| marks.is_pruned = true);
            Ok(reply)
        }
    }
}
