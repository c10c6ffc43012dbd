//! Applies the named commands for servers.

use super::addresses::confirm;
use super::fence::record_failed_hook;
use super::held_mounts::hold_mounts;
use super::marks::mark_interrupted;
use super::retry::{declare_failed, recover};
use super::{edit_marks, require_server, set_wanted, truncate};
use crate::command::{Outcome, Reply};
use crate::event::Event;
use crate::refusal::Refusal;
use crate::server::Wanted;
use crate::server::marks::ServerCommand;
use crate::state::State;
use crate::unit::apply::users::check_disks;

pub(crate) fn apply(state: &mut State, command: &ServerCommand, events: &mut Vec<Event>) -> Outcome {
    match command {
        ServerCommand::TolerateMiss { machine, server, why } => {
            if require_server(state, server)?.assignment().is_none_or(|at| at.machine != *machine) {
                return Err(Refusal::Outdated(format!("server/{server} is not on {machine}")));
            }
            edit_marks(state, server, |marks| marks.tolerated_miss = Some(truncate(why)));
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
        ServerCommand::DeclareFailed { server, token, why, .. } => declare_failed(state, server, *token, why, events),
        ServerCommand::Recover { server, token, .. } => recover(state, server, *token),
        ServerCommand::HoldMounts(report) | ServerCommand::HoldVolume(report) => hold_mounts(state, report, events),
        ServerCommand::CheckDisks { server, machine, .. } => check_disks(state, server, machine),
        ServerCommand::ConfirmAddresses { machine, server, token, version, unclaimed } => {
            confirm(state, server, (machine, *token), *version, unclaimed)
        }
        ServerCommand::FenceFailed { server, token, why, .. } => record_failed_hook(state, server, *token, why, events),
    }
}
