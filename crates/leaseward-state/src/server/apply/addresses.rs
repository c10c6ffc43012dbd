//! Records the addresses that a running server gains and loses, until its agent confirms the change.

use super::{edit_marks, require_server};
use crate::command::{Outcome, Reply};
use crate::name::{MachineName, ServerName};
use crate::refusal::Refusal;
use crate::server::{FloatingAddress, ServerSpec};
use crate::state::State;
use crate::token::FencingToken;

/// Marks the addresses in which a new spec differs from the stored one, if they change in place.
pub(super) fn mark_changes(state: &mut State, name: &ServerName, new: &ServerSpec) {
    let Some(old) = state.server(name).filter(|_| state.changes_addresses_in_place(name, new)) else { return };
    let (old, new) = (old.spec.addresses.clone(), &new.addresses);
    edit_marks(state, name, |marks| {
        let unconfirmed = marks.unconfirmed_addresses.get_or_insert_default();
        for address in old.iter().chain(new).filter(|it| old.contains(it) != new.contains(it)) {
            if !unconfirmed.contains(address) {
                unconfirmed.push(address.clone());
            }
        }
    });
}

/// Applies an agent's report that an instance has the addresses of a version except `unclaimed`, and no others.
pub(super) fn confirm(
    state: &mut State,
    name: &ServerName,
    (machine, token): (&MachineName, FencingToken),
    version: u64,
    unclaimed: &[FloatingAddress],
) -> Outcome {
    let server = require_server(state, name)?;
    if server.version != version || server.assignment().is_none_or(|at| at.machine != *machine || at.token != token) {
        return Err(Refusal::Outdated(format!("server/{name} has a later spec or instance")));
    }
    keep_unconfirmed(state, name, unclaimed);
    Ok(Reply::Done)
}

impl State {
    /// For a prediction: assumes that the agents have released the addresses that their running servers have lost.
    pub fn assume_addresses_released(&mut self) {
        let changing = self.servers().filter(|(name, _)| self.unconfirmed_addresses(name).is_some());
        let running = changing.filter(|(_, server)| server.assignment().is_some());
        let running: Vec<_> = running.map(|(name, server)| (name.clone(), server.spec.addresses.clone())).collect();
        for (name, addresses) in running {
            keep_unconfirmed(self, &name, &addresses);
        }
    }
}

fn keep_unconfirmed(state: &mut State, name: &ServerName, kept: &[FloatingAddress]) {
    edit_marks(state, name, |marks| {
        marks.unconfirmed_addresses.iter_mut().for_each(|all| all.retain(|address| kept.contains(address)));
    });
}
