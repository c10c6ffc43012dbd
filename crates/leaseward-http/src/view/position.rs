//! Follows a server through the event history, to recognise requests that asked for what was already the case.

use leaseward_state::event::RecordedEvent;
use leaseward_state::server::{Cause, Placement, ServerStatus, Wanted};
use leaseward_state::{Event, MachineName, Revision, ServerName, State, UnixMillis};

/// Returns the time of an event, corrected so that no clock step shortens its distance from `origin`. A forward step
/// that was not undone counts, because all nodes may have been down for that time.
pub(crate) fn steady_time(state: &State, origin: Revision, recorded: &RecordedEvent) -> UnixMillis {
    let stepped =
        state.stepped_ms(origin, recorded.revision).min(0) - state.stepped_ms(recorded.revision, origin).min(0);
    UnixMillis(recorded.at.0.saturating_sub_signed(stepped))
}

/// Where a server was at some point of the history.
#[derive(Default)]
pub(crate) struct Position<'a> {
    /// The machine of its instance, if it had one.
    pub(crate) machine: Option<&'a MachineName>,
    is_running: bool,
    is_leaving: bool,
}

impl<'a> Position<'a> {
    /// Returns the position before the oldest kept event, which may be later than the server's assignment.
    pub(crate) fn initial(state: &'a State, name: &ServerName) -> Self {
        Self::before(state, name, state.event_history())
    }

    /// Does the same with a part of the history that has all of the server's events.
    pub(crate) fn before(
        state: &'a State,
        name: &ServerName,
        mut events: impl Iterator<Item = &'a RecordedEvent>,
    ) -> Self {
        let is_running = |status: &_| matches!(status, ServerStatus::Running { .. });
        let first = events.find_map(|recorded| match &recorded.event {
            Event::ServerAssigned { server, .. } if server == name => Some((None, false)),
            Event::ServerReported { server, machine, status, .. } if server == name => {
                let was_starting = matches!(status, ServerStatus::Preparing { .. } | ServerStatus::Starting { .. });
                Some((Some(machine), !was_starting && !is_running(status)))
            }
            Event::ServerExpired { server, machine, .. } | Event::ServerStopped { server, machine, .. }
                if server == name =>
            {
                Some((Some(machine), true))
            }
            _ => None,
        });
        let (machine, is_running) = first.unwrap_or_else(|| match state.server(name).map(|server| &server.placement) {
            Some(Placement::Assigned(at)) => (Some(&at.machine), is_running(&at.status)),
            Some(Placement::Expired(expired)) => (Some(&expired.machine), false),
            _ => (None, false),
        });
        Self { machine, is_running, is_leaving: false }
    }

    /// Returns the position directly after an entry.
    pub(crate) fn after(state: &'a State, name: &ServerName, revision: Revision) -> Self {
        let mut position = Self::initial(state, name);
        for recorded in state.event_history().take_while(|recorded| recorded.revision <= revision) {
            position.advance(name, &recorded.event);
        }
        position
    }

    pub(crate) fn advance(&mut self, name: &ServerName, event: &'a Event) {
        match event {
            Event::ServerAssigned { server, machine, .. } if server == name => {
                *self = Self { machine: Some(machine), ..Self::default() }
            }
            Event::ServerReported { server, status, .. } if server == name => {
                self.is_running = matches!(status, ServerStatus::Running { .. });
            }
            Event::ServerStopped { server, .. } | Event::ServerFenced { server, .. } if server == name => {
                *self = Self::default();
            }
            Event::ServerExpired { server, .. } | Event::ServerWanted { server, wanted: Wanted::Stopped }
                if server == name =>
            {
                self.is_leaving = true;
            }
            Event::ServerMoving { server, .. } if server == name && !self.is_idle_move(event) => self.is_leaving = true,
            _ => {}
        }
    }

    /// Returns whether the event is a move that stops no instance.
    pub(crate) fn is_idle_move(&self, event: &Event) -> bool {
        matches!(event, Event::ServerMoving { to, cause: Cause::Moved, .. } if self.machine.is_none_or(|at| at == to))
    }

    /// Returns whether the server was running, with no stop ahead.
    pub(crate) fn is_settled(&self) -> bool {
        self.is_running && !self.is_leaving
    }
}

#[cfg(test)]
mod tests {
    use leaseward_state::feature::FEATURE_LEVEL;
    use leaseward_state::{ClusterMillis, Command, Entry, Term};

    use super::*;

    #[test]
    fn downtime_counts_towards_an_outage_and_a_backward_step_does_not_shorten_it() {
        for (stamp, expected) in [(900_000, 900_000), (1_000, 502_000)] {
            let (mut state, term) = (State::default(), Term(1));
            let raise = Command::RaiseFeatureLevel { to: FEATURE_LEVEL, term };
            let open = Command::OpenSession { name: "client".into(), ttl_ms: 3_000 };
            for (at, elapsed, command) in [(500_000, 0, raise), (stamp, 2_000, open)] {
                let (revision, at, elapsed) = (state.revision().next(), UnixMillis(at), ClusterMillis(elapsed));
                state.apply(&Entry { revision, term, at, elapsed, request: command.into() });
            }
            assert_eq!(
                steady_time(&state, Revision(1), state.event_history().next_back().unwrap()),
                UnixMillis(expected)
            );
        }
    }
}
