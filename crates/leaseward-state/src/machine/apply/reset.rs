//! Takes the steps of a machine's reset. The leader chooses their times, and protects the quorum.

use std::sync::Arc;

use super::set_cordon;
use crate::command::{Outcome, Reply};
use crate::event::Event;
use crate::machine::Cordon;
use crate::machine::reset::{Reset, ResetStep};
use crate::name::MachineName;
use crate::record::stored::DocRow;
use crate::refusal::{Refusal, not_found};
use crate::server::FenceProof;
use crate::session::SessionEnd;
use crate::session::apply::finish_sessions;
use crate::state::State;

impl DocRow for Reset {
    const TABLE: &str = "machine_resets";
    type Key = MachineName;
}

pub(super) fn take_step(state: &mut State, name: &MachineName, step: ResetStep, events: &mut Vec<Event>) -> Outcome {
    let machine = state.machine(name).ok_or_else(|| not_found("machine", name))?.clone();
    let stuck = state.wanted_resets().find(|(it, _)| *it == name).map(|(_, server)| server.clone());

    // The agent may have freed the server, or an operator may have paused one, since the leader decided this.
    match (step, state.reset(name).cloned(), stuck.zip(machine.session)) {
        (ResetStep::HandOver, None, Some((server, _))) => {
            let why = format!("the leader resets the machine, because server {server} is stuck there");
            set_cordon(state, name, Some(&Cordon { why, drains: true, quarantine: false, until: None }), events)?;
            let reset = Reset { boot_id: machine.incarnation.boot_id, cordon: machine.cordoned, ..Reset::default() };
            state.machines.resets.insert(name.clone(), Arc::new(reset));
        }
        (ResetStep::Fence, Some(reset), Some((_, session))) if !reset.is_due => {
            state.machines.resets.insert(name.clone(), Arc::new(Reset { is_due: true, ..reset }));
            finish_sessions(state, &[session], SessionEnd::Ended, events);
        }
        (ResetStep::End, Some(reset), _) if state.is_reset_over(name) => {
            set_cordon(state, name, reset.cordon.as_ref(), events)?;
        }
        _ => return Err(Refusal::Outdated(format!("machine/{name}: its reset has changed"))),
    }
    Ok(Reply::Done)
}

/// Keeps a machine drained that a fence hook has cut off. The hook may have left it running, without its storage.
pub(super) fn record_fences(state: &mut State, events: &[Event]) {
    for event in events {
        if let Event::ServerFenced { server, proof: FenceProof::Hook(_), .. } = event
            && let Some(machine) = state.server(server).and_then(|server| server.last_machine.clone())
            && let Some(reset) = state.machines.resets.get_mut(&machine)
        {
            Arc::make_mut(reset).is_fenced = true;
        }
    }
}
