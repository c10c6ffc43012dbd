//! Reads from the event history how long each server's last start, stop and fence hook took.

use std::collections::BTreeMap;

use leaseward_state::server::{FenceProof, ServerStatus};
use leaseward_state::{Event, ServerName, State};

/// Milliseconds, for the servers whose events are still in the history.
type Durations<'a> = BTreeMap<&'a ServerName, u64>;

pub(super) struct History<'a> {
    /// From the grant to the first passed check.
    pub(super) starts: Durations<'a>,
    /// Orderly stops only.
    pub(super) stops: Durations<'a>,
    /// From the end of the session to the success of the hook, including its failed runs.
    pub(super) fence_hooks: Durations<'a>,
}

impl<'a> History<'a> {
    pub(super) fn of(state: &'a State) -> Self {
        Self {
            starts: durations(state, start),
            stops: durations(state, stop),
            fence_hooks: durations(state, fence_hook),
        }
    }
}

/// Returns how long the last orderly stop of a server took, if the event history has one.
#[must_use]
pub fn last_stop_ms(state: &State, name: &ServerName) -> Option<u64> {
    durations(state, |event| stop(event).filter(|(server, _)| *server == name)).get(name).copied()
}

enum Edge {
    Begin,
    End,
}

fn start(event: &Event) -> Option<(&ServerName, Edge)> {
    match event {
        Event::ServerAssigned { server, .. } => Some((server, Edge::Begin)),
        Event::ServerReported { server, status: ServerStatus::Running { .. }, .. } => Some((server, Edge::End)),
        _ => None,
    }
}

fn stop(event: &Event) -> Option<(&ServerName, Edge)> {
    match event {
        Event::ServerReported { server, status: ServerStatus::Stopping, .. } => Some((server, Edge::Begin)),
        Event::ServerStopped { server, .. } => Some((server, Edge::End)),
        _ => None,
    }
}

fn fence_hook(event: &Event) -> Option<(&ServerName, Edge)> {
    match event {
        Event::ServerExpired { server, .. } => Some((server, Edge::Begin)),
        Event::ServerFenced { server, proof: FenceProof::Hook(_), .. } => Some((server, Edge::End)),
        _ => None,
    }
}

/// Returns, for each server, the time between its last two events that begin and end a step.
fn durations<'a>(state: &'a State, edge: impl Fn(&'a Event) -> Option<(&'a ServerName, Edge)>) -> Durations<'a> {
    let (mut began, mut took) = (Durations::new(), Durations::new());
    for recorded in state.event_history() {
        let age_ms = || state.age_ms(recorded.at, recorded.revision);
        match edge(&recorded.event) {
            Some((server, Edge::Begin)) => _ = began.insert(server, age_ms()),
            Some((server, Edge::End)) => {
                took.extend(began.remove(server).map(|began| (server, began.saturating_sub(age_ms()))));
            }
            None => {}
        }
    }
    took
}
