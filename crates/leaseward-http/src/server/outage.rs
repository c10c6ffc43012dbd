//! Warns of servers that should run and may not, or that run on the wrong machine, with the obstacle of each.

use leaseward_failover::internal::Obstacles;
use leaseward_state::server::{Server, Wanted};
use leaseward_state::{ServerName, State};

use super::model::ServerPhase;
use super::view::phase;

/// Returns the warnings, with prerequisites before the servers that wait for them.
pub(crate) fn warnings(state: &State) -> Vec<String> {
    let obstacles = Obstacles::new(state);
    let warning = |(name, server): (&ServerName, &Server)| {
        let condition = match phase(server) {
            ServerPhase::Fenced if server.wanted == Wanted::Stopped => return None,
            ServerPhase::Fencing | ServerPhase::Fenced | ServerPhase::Unplaced => "has no machine",
            _ if is_unreachable(state, server) => "may be down",
            ServerPhase::Restarting => "has ended and is being restarted",
            _ => return None,
        };
        let text = match obstacles.of(name) {
            Some(why) => format!("server {name} {condition}: {why}"),
            None => format!("server {name} {condition}"),
        };
        Some((state.start_blocker(name).is_some(), text))
    };
    let mut all: Vec<_> = state.servers().filter_map(warning).collect();
    all.sort();
    let misplaced = obstacles.misplaced().into_iter().filter_map(|(name, why)| {
        Some(format!("server {name} is misplaced on {}: {why}", state.server(name)?.assignment()?.machine))
    });
    all.into_iter().map(|(_, text)| text).chain(misplaced).collect()
}

/// Returns whether a server's machine has stopped renewing, so that its last report may be out of date.
pub(super) fn is_unreachable(state: &State, server: &Server) -> bool {
    server.assignment().and_then(|at| state.machine(&at.machine)).is_some_and(|machine| machine.suspected.is_some())
}
