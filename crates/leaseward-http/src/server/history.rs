//! Reconstructs a server's incidents, phase by phase, from the event history.
//!
//! Invariant: every timestamp comes from a log entry, or is derived from one by a rule that the phase's text states.
//! An outage can begin before the log shows it, so no length is presented as an upper limit.

mod incident;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use leaseward_failover::Obstacles;
use leaseward_raft::runtime::clock::wall_millis;
use leaseward_state::event::RecordedEvent;
use leaseward_state::server::{Cause, ServerStatus, Wanted};
use leaseward_state::{Event, MachineName, ServerName, State, UnixMillis};

use self::incident::{OpenIncident, Step};
use crate::model::{History, IncidentOutcome, Timeline};
use crate::view::position::Position;

/// Returns a server's incidents in the event history, oldest first.
pub(crate) fn incidents(state: &State, name: &ServerName) -> History {
    let relevant = timelines(state, name).into_iter().filter(|found| found.outcome != IncidentOutcome::Abandoned);
    let items = relevant.map(|found| found.incident).collect();
    History { server: name.to_string(), revision: state.revision().into(), items }
}

/// Returns a server's incidents, oldest first.
pub(crate) fn timelines(state: &State, name: &ServerName) -> Vec<Timeline> {
    let earlier: Vec<_> = state.earlier_failovers().filter(|it| it.event.server() == Some(name)).collect();
    Replay::now(state).all(name, &earlier, &state.event_history().collect::<Vec<_>>())
}

/// Returns the incidents of all servers. Each server replays only its own events and those of its machines.
pub(crate) fn all_timelines(state: &State) -> Vec<Timeline> {
    let (mut by_server, mut by_machine) = (BTreeMap::<_, (Vec<_>, Vec<_>)>::new(), BTreeMap::<_, Vec<_>>::new());
    for (name, recorded) in state.earlier_failovers().filter_map(|it| Some((it.event.server()?, it))) {
        by_server.entry(name).or_default().0.push(recorded);
    }
    for recorded in state.event_history() {
        if let Some(name) = recorded.event.server() {
            by_server.entry(name).or_default().1.push(recorded);
        } else if let Some(machine) = machine_of(&recorded.event) {
            by_machine.entry(machine).or_default().push(recorded);
        }
    }

    // Replay each server's events together with those of every machine that they involve.
    let (replay, mut timelines) = (Replay::now(state), Vec::new());
    for (name, (earlier, mut events)) in by_server {
        let first = Position::before(state, name, events.iter().copied()).machine;
        let machines: BTreeSet<_> = events.iter().filter_map(|one| machine_of(&one.event)).chain(first).collect();
        events.extend(machines.into_iter().filter_map(|machine| by_machine.get(machine)).flatten());
        events.sort_by_key(|recorded| (recorded.revision, recorded.part));
        timelines.extend(replay.all(name, &earlier, &events));
    }
    timelines
}

fn machine_of(event: &Event) -> Option<&MachineName> {
    match event {
        Event::NetworkChanged { machine, .. }
        | Event::MachineSuspected { machine, .. }
        | Event::ServerPrepared { machine, .. }
        | Event::ServerAssigned { machine, .. }
        | Event::ServerReported { machine, .. }
        | Event::ServerExpired { machine, .. }
        | Event::ServerStopped { machine, .. } => Some(machine),
        _ => None,
    }
}

/// Returns `crashed` or `start_failed` if the event at `index` reports a failed run of the server.
fn failure_at(state: &State, name: &ServerName, events: &[&RecordedEvent], index: usize) -> Option<&'static str> {
    let is_own = |recorded: &&&RecordedEvent| recorded.event.server() == Some(name);
    let before = || events[..index].iter().rev().filter(is_own).map(|recorded| &recorded.event);
    let has_failed = match &events[index].event {
        Event::ServerReported { status: ServerStatus::Restarting { .. }, .. } => true,
        // The event does not say whether the run failed. The server's record does while the failure is recent, and
        // the leader's next step does for a stop that nobody announced.
        Event::ServerStopped { token, .. } => {
            let failures = state.server(name).map_or(&[][..], |server| &server.failures);
            let was_announced = matches!(
                before().next(),
                Some(Event::ServerReported { status: ServerStatus::Stopping, .. } | Event::ServerMoving { .. })
            );
            let next_step = || {
                events[index + 1..].iter().filter(is_own).find_map(|recorded| match &recorded.event {
                    Event::ServerAssigned { cause, .. } => Some(matches!(cause, Cause::Crashed | Cause::RolledBack)),
                    // The leader places a server again at once, unless it has failed.
                    Event::ServerFailed { .. } | Event::ServerDefined { .. } | Event::ServerWanted { .. } => Some(true),
                    _ => None,
                })
            };
            failures.iter().any(|failure| (failure.token, failure.at) == (*token, events[index].at))
                || (!was_announced && next_step() == Some(true))
        }
        _ => false,
    };

    let had_started = |event: &Event| match event {
        Event::ServerAssigned { .. } => Some(false),
        Event::ServerReported { status, .. } => {
            (status.is_started() || matches!(status, ServerStatus::Starting { .. })).then_some(true)
        }
        _ => None,
    };
    has_failed.then(|| if before().find_map(had_started) == Some(false) { "start_failed" } else { "crashed" })
}

/// Derives incidents from events, as they stand at one moment.
struct Replay<'a> {
    state: &'a State,
    obstacles: Obstacles<'a>,
    now: UnixMillis,
}

impl<'a> Replay<'a> {
    /// An idle cluster writes no entry, so only the clock tells that a server has stayed up.
    fn now(state: &'a State) -> Self {
        Self { state, obstacles: Obstacles::new(state), now: state.now().max(UnixMillis(wall_millis())) }
    }

    /// Returns the server's incidents: those of its `earlier` failovers, and those of the event history.
    fn all(&self, name: &ServerName, earlier: &[&'a RecordedEvent], events: &[&'a RecordedEvent]) -> Vec<Timeline> {
        // The last failover may continue in the history. What followed the others is lost, so only a recovery is known
        // to be the end of its incident.
        let whole = earlier.iter().rposition(|it| it.event.ends_failover()).map_or(0, |last| last + 1);
        let failovers = earlier[..whole].split_inclusive(|it| it.event.ends_failover());
        let mut items: Vec<_> = failovers.flat_map(|failover| self.run(name, failover)).collect();
        items.retain(|found| found.outcome == IncidentOutcome::Recovered);
        items.extend(self.run(name, &[&earlier[whole..], events].concat()));
        items
    }

    /// Returns the incidents in a series of events that has no gap.
    fn run(&self, name: &ServerName, events: &[&'a RecordedEvent]) -> Vec<Timeline> {
        let state = self.state;
        let mut position = Position::before(state, name, events.iter().copied());
        let (mut items, mut open, mut current_machine) = (Vec::new(), None::<OpenIncident<'_>>, position.machine);
        let mut is_wanted = true;
        let mut link_outage = None;
        // When the instance was placed, or last came back into service.
        let mut undisturbed_since = UnixMillis(0);
        // Events from the time when the machine was unreachable but its lease had not expired.
        let mut early: Vec<&RecordedEvent> = Vec::new();

        for (index, &recorded) in events.iter().enumerate() {
            position.advance(name, &recorded.event);
            let is_up = open.as_ref().is_none_or(OpenIncident::is_up);
            // First track the machine's troubles, which may explain an incident that begins later.
            match &recorded.event {
                Event::NetworkChanged { machine, outage: true, .. } if Some(machine) == current_machine => {
                    link_outage = Some(recorded);
                }
                Event::MachineSuspected { machine, suspected } if Some(machine) == current_machine => {
                    early.clear();
                    early.extend(suspected.then_some(recorded));
                }
                // Without a suspicion, this is the result of a standby check.
                Event::ServerPrepared { server, .. } if server == name && is_up && !early.is_empty() => {
                    early.push(recorded);
                }
                _ => {}
            }
            if recorded.event.server() != Some(name) {
                continue;
            }

            let step = Step { recorded, failure: failure_at(state, name, events, index) };
            match &recorded.event {
                Event::ServerWanted { wanted, .. } => {
                    is_wanted = *wanted == Wanted::Running;
                    let ended = open.take_if(|open| !is_wanted || open.has_failed());
                    items.extend(ended.and_then(|open| open.abandon(name, recorded)));
                }
                Event::ServerRemoved { .. } => {
                    is_wanted = true;
                    items.extend(open.take().and_then(|open| open.abandon(name, recorded)));
                }
                event if !is_wanted || (is_up && (position.is_idle_move(event) || !step.interrupts(state))) => {}
                event => {
                    // An incident stays open after the server is back, until the next interruption shows that it is over.
                    let over = open.take_if(|open| is_up && !open.is_continued_by(step));
                    items.extend(over.map(|over| over.close(name, None)));
                    let is_link_lost = matches!(event, Event::ServerMoving { cause: Cause::NetworkLost, .. });
                    if is_link_lost || matches!(event, Event::ServerExpired { .. }) {
                        // The failure interrupts the server, not the move that had not begun yet.
                        open = open.filter(OpenIncident::has_interrupted);
                    }

                    open =
                        open.or_else(|| OpenIncident::begin(state, step, current_machine, &early, undisturbed_since));
                    if let Some(incident) = &mut open {
                        if is_link_lost {
                            incident.blame_link(link_outage);
                        }
                        incident.add_event(step);
                        if incident.is_up() {
                            undisturbed_since = recorded.at;
                        }
                    }
                }
            }
            if let Event::ServerAssigned { machine, .. } = &recorded.event {
                early.clear();
                (link_outage, current_machine, undisturbed_since) = (None, Some(machine), recorded.at);
            }
        }
        items.extend(open.map(|open| open.at_present(name, self.now, self.obstacles.of(name))));
        items
    }
}
