//! Tracks the progress of long-running operations: start, stop, restart, move and drain.
//!
//! Invariants: operations are derived from the event history, the state and the leader's clock. Every node reports the same
//! progress, a leader change loses none, and nothing is stored twice. An operation's ID is the revision of the entry
//! that requested it. The operation disappears when that entry's events are compacted.

mod instances;
mod settling;

use std::collections::BTreeSet;

use leaseward_failover::{Obstacles, awaited_servers, running_timers};
use leaseward_state::event::RecordedEvent;
use leaseward_state::server::{Cause, Placement, Server, ServerStatus, Wanted, failure_of};
use leaseward_state::{Event, MachineName, Revision, ServerName, State, UnixMillis};

pub(crate) use self::settling::Steadiness;
use self::settling::{concerns, interruption, runs_elsewhere};
use crate::model::{Duration, Operation, OperationPhase, OperationStep, OperationWait};
use crate::view::describe::describe;
use crate::view::position::{Position, steady_time};

/// The action that an operation performs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Action<'a> {
    Start(&'a ServerName),
    Stop(&'a ServerName),
    Move(&'a ServerName, &'a MachineName),
    Restart(&'a ServerName, &'a MachineName),
    Drain(&'a MachineName),
}

/// The final phase of an operation, with the reason if it did not succeed.
type Completion = (OperationPhase, String);

impl<'a> Action<'a> {
    fn from_event(event: &'a Event) -> Option<Self> {
        match event {
            Event::ServerWanted { server, wanted: Wanted::Running } => Some(Self::Start(server)),
            Event::ServerWanted { server, wanted: Wanted::Stopped } => Some(Self::Stop(server)),
            Event::ServerMoving { server, to, cause: Cause::Moved } => Some(Self::Move(server, to)),
            Event::ServerMoving { server, to, cause: Cause::Restarted } => Some(Self::Restart(server, to)),
            Event::MachineCordoned { machine, cordon: Some(cordon) } if cordon.drains => Some(Self::Drain(machine)),
            _ => None,
        }
    }

    fn verb(self) -> &'static str {
        match self {
            Self::Start(_) => "start",
            Self::Stop(_) => "stop",
            Self::Move(..) => "move",
            Self::Restart(..) => "restart",
            Self::Drain(_) => "drain",
        }
    }

    fn server(self) -> Option<&'a ServerName> {
        match self {
            Self::Start(server) | Self::Stop(server) | Self::Move(server, _) | Self::Restart(server, _) => Some(server),
            Self::Drain(_) => None,
        }
    }

    /// Describes the state that the action should reach.
    fn goal(self, state: &State) -> String {
        match self {
            Self::Move(server, to) if state.server(server).is_some_and(|found| found.wanted == Wanted::Stopped) => {
                format!("{server} is set to start on {to}")
            }
            Self::Start(server) => format!("{server} runs"),
            Self::Stop(server) => format!("{server} is stopped"),
            Self::Move(server, to) => format!("{server} runs on {to}"),
            Self::Restart(server, to) => format!("{server} runs again on {to}"),
            Self::Drain(machine) => format!("{machine} runs no server"),
        }
    }
}

/// Returns those of these operations that are still in the event history, with what blocks them.
pub(crate) fn all(state: &State, steadiness: Steadiness, ids: impl IntoIterator<Item = Revision>) -> Vec<Operation> {
    let obstacles = Obstacles::new(state);
    ids.into_iter().filter_map(|id| find(state, steadiness, id, Some(&obstacles))).collect()
}

/// Returns the blocked servers among those that a running operation waits for.
fn waits(state: &State, obstacles: &Obstacles<'_>, action: Action<'_>, pending: &[ServerName]) -> Vec<OperationWait> {
    let mut names: BTreeSet<_> = pending.iter().chain(action.server()).collect();
    if let Action::Drain(machine) = action {
        names.extend(awaited_servers(state, machine).map(|(name, _)| name));
    }
    names
        .into_iter()
        .filter_map(|name| Some(OperationWait { server: name.to_string(), why: obstacles.of(name)? }))
        .collect()
}

/// Returns an operation, if it is still in the event history. An entry with several requests is named by the first.
fn find(state: &State, steadiness: Steadiness, id: Revision, obstacles: Option<&Obstacles<'_>>) -> Option<Operation> {
    if let found @ Some(_) = instances::find(state, steadiness, id, obstacles) {
        return found;
    }
    let before = Revision(id.0.checked_sub(1)?);
    let mut events = state.events_after(before)?.take_while(|recorded| recorded.revision == id);
    let (request, action) = events.find_map(|recorded| Some((recorded, Action::from_event(&recorded.event)?)))?;
    track(state, steadiness, request, action, obstacles)
}

/// Returns the progress of one request.
fn track(
    state: &State,
    steadiness: Steadiness,
    request: &RecordedEvent,
    action: Action<'_>,
    obstacles: Option<&Obstacles<'_>>,
) -> Option<Operation> {
    let id = request.revision;
    let before = Revision(request.revision.0.checked_sub(1)?);
    let mut progress = Progress { steps: vec![step(request)], ..Progress::default() };

    // Later events say nothing about a request that changed nothing.
    let held_before = match action {
        Action::Start(server) | Action::Move(server, _) => Position::after(state, server, id).is_settled(),
        Action::Stop(server) => Position::after(state, server, id).machine.is_none(),
        Action::Restart(..) | Action::Drain(_) => false,
    };
    progress.end = held_before.then(|| (OperationPhase::Done, String::new()));
    if let (true, Action::Start(server) | Action::Move(server, _)) = (held_before, action) {
        let is_start = |it: &&RecordedEvent| {
            it.revision < id && running_instance(&it.event).is_some() && concerns(&it.event, server)
        };
        progress.started.extend(state.event_history().rev().find(is_start).map(|it| (server.clone(), it)));
    }

    // A move also waits for the rest of the server's group, which moves under the same revision.
    if let Action::Move(server, _) = action {
        let own_entry = state.events_after(before)?.take_while(|recorded| recorded.revision == id);
        progress.pending = own_entry
            .filter_map(|recorded| match &recorded.event {
                Event::ServerMoving { server: other, cause: Cause::Grouped, .. } if other != server => {
                    Some(other.clone())
                }
                _ => None,
            })
            .collect();
    }

    let outcome = match action {
        Action::Drain(machine) => state.drain_outcome(machine, id),
        _ => None,
    };
    // Replay the later events. A drain with a recorded outcome ignores those from its end onward.
    for recorded in state.events_after(id)?.take_while(|it| outcome.is_none_or(|(ended, _)| it.revision < ended)) {
        if progress.end.as_ref().is_some_and(|(phase, _)| *phase != OperationPhase::Done || progress.pending.is_empty())
        {
            break;
        }
        if let Some(reason) = progress.cancelled_move(state, action, recorded) {
            progress.finish(recorded, (OperationPhase::Failed, reason));
            break;
        }
        progress.track_pending(recorded);
        match action.server() {
            _ if progress.end.is_some() => {}
            Some(server) => progress.track_server(state, action, server, id, recorded),
            None => progress.track_drain(state, action, recorded),
        }
    }

    if let Some((ended, outcome)) = outcome.filter(|_| progress.end.is_none()) {
        progress.pending.clear();
        progress.end = Some((OperationPhase::Done, String::new()));
        if let Some((obstacles, cordoned)) =
            outcome.obstacles.as_ref().zip(state.events_after(Revision(ended.0 - 1))?.next())
        {
            progress.finish(
                cordoned,
                (OperationPhase::Failed, format!("the deadline passed while waiting for {obstacles}")),
            );
        }
    }

    // The goal may have held all along, or been reached without an event of its own.
    if progress.end.is_none() && goal_holds(state, action) {
        progress.end = Some((OperationPhase::Done, String::new()));
    }
    // The operation is not done while it still waits for a server that it moved.
    if progress.pending.iter().any(|server| is_awaited(state, server)) {
        progress.end.take_if(|(phase, _)| *phase == OperationPhase::Done);
        progress.end_at = progress.end_at.filter(|_| progress.end.is_some());
    }

    let unsteady = progress.await_steadiness(state, steadiness, action, id);

    let (phase, reason) = progress.end.unwrap_or((OperationPhase::Running, String::new()));
    let ended = (phase != OperationPhase::Running).then_some(progress.end_at.unwrap_or(request.at));
    let mut goals = vec![action.goal(state)];
    if let Action::Drain(machine) = action {
        goals.extend(running_timers(state, machine).map(|(timer, _)| format!("timer {timer} has finished")));
    }
    let stable_for = steadiness.stable_for;
    let mut waits =
        obstacles.filter(|_| ended.is_none()).map_or_else(Vec::new, |it| waits(state, it, action, &progress.pending));
    if let Some((server, failure)) = unsteady {
        goals.push(format!("{server} has stayed up for {stable_for}"));
        let why = format!("it must stay up for {stable_for}, but failed {failure}");
        waits.extend((!failure.is_empty()).then(|| OperationWait { server: server.to_string(), why }));
    }
    Some(Operation {
        id: id.into(),
        verb: action.verb().to_owned(),
        subject: format!("{}/{}", request.event.kind(), request.event.subject()),
        to: match action {
            Action::Move(_, to) => Some(to.to_string()),
            _ => None,
        },
        phase,
        sentence: match phase {
            OperationPhase::Running => format!("waiting until {}", goals.join(" and ")),
            OperationPhase::Done => action.goal(state),
            OperationPhase::Failed | OperationPhase::Superseded => {
                format!("goal not reached ({}): {reason}", action.goal(state))
            }
        },
        asked: request.at.into(),
        ended: ended.map(Into::into),
        out_of_service: between(progress.outage_began, progress.recovered_at),
        steps: progress.steps,
        waits,
    })
}

/// Returns whether an operation is still running. If its goal has held for a while, its events are not examined.
pub(crate) fn is_in_progress(state: &State, steadiness: Steadiness, id: Revision) -> bool {
    if let Some(operation) = instances::find(state, steadiness, id, None) {
        return operation.phase == OperationPhase::Running;
    }
    let Some(retained) = id.0.checked_sub(1).and_then(|before| state.events_after(Revision(before))) else {
        return false;
    };
    let action = retained
        .take_while(|recorded| recorded.revision == id)
        .find_map(|recorded| Action::from_event(&recorded.event));
    let has_just_changed = |server: &ServerName| {
        let mut recent = state.event_history().rev().take_while(|it| steadiness.is_recent(state, it));
        recent.any(|it| concerns(&it.event, server))
    };
    action.is_some_and(|action| !goal_holds(state, action) || action.server().is_none_or(has_just_changed))
        && find(state, steadiness, id, None).is_some_and(|operation| operation.phase == OperationPhase::Running)
}

/// Returns the IDs of all operations in the event history, ascending.
pub(crate) fn ids(state: &State) -> impl Iterator<Item = Revision> {
    let mut last = Revision(0);
    state
        .event_history()
        .filter(|it| Action::from_event(&it.event).is_some() || instances::request(state, &it.event).is_some())
        .filter_map(move |recorded| {
            let is_new = recorded.revision != last;
            last = recorded.revision;
            is_new.then_some(last)
        })
}

/// An operation's progress, accumulated from the events after its request.
#[derive(Default)]
struct Progress<'a> {
    steps: Vec<OperationStep>,
    end: Option<Completion>,
    end_at: Option<UnixMillis>,
    outage_began: Option<UnixMillis>,
    recovered_at: Option<UnixMillis>,
    leaving: Vec<ServerName>,
    /// The other servers that the operation has moved, and that do not run again yet.
    pending: Vec<ServerName>,
    /// The servers that the operation has started, each with its first report that it runs.
    started: Vec<(ServerName, &'a RecordedEvent)>,
    /// Where and why the server last failed after the request.
    last_failure: Option<String>,
}

impl<'a> Progress<'a> {
    fn finish(&mut self, recorded: &RecordedEvent, end: Completion) {
        (self.end, self.end_at) = (Some(end), Some(recorded.at));
    }

    /// Keeps an operation from being done until the servers that it started have stayed up. Returns one that has not
    /// yet, with its last failure, or an empty string.
    fn await_steadiness(
        &mut self,
        state: &'a State,
        steadiness: Steadiness,
        action: Action<'_>,
        id: Revision,
    ) -> Option<(ServerName, String)> {
        if steadiness.stable_for.millis() == 0 || !matches!(self.end, Some((OperationPhase::Done, _))) {
            return None;
        }
        let (mut unsteady, mut later) = (None, Vec::new());
        for (server, first) in std::mem::take(&mut self.started) {
            let to = match action {
                Action::Move(moved, to) | Action::Restart(moved, to) if *moved == server => Some(to),
                _ => None,
            };
            let settled = settling::follow(state, steadiness, id, (&server, first), to);
            if let Some(last) = settled.events.last() {
                self.end_at = self.end_at.max(Some(last.at));
                if action.server() == Some(&server) {
                    self.recovered_at = running_instance(&last.event).map(|_| steady_time(state, id, last));
                }
            }
            later.extend(settled.events);
            match settled.phase {
                OperationPhase::Done => {}
                OperationPhase::Running => unsteady = Some((server, settled.reason)),
                // A request for another server does not replace this operation.
                OperationPhase::Superseded if action.server() != Some(&server) => {}
                phase => self.end = Some((phase, settled.reason)),
            }
        }

        // Clients print the steps that are new, so these follow the known ones. A drain may have them already.
        let known = self.steps.last().map_or(0, |last| last.revision.0);
        later.sort_by_key(|it| (it.revision, it.part));
        self.steps.extend(later.into_iter().filter(|it| it.revision.0 > known).map(step));
        unsteady.filter(|_| self.end.take_if(|(phase, _)| *phase == OperationPhase::Done).is_some())
    }

    /// Returns the cause if this event cancels the move of one of the operation's servers, because of a mount.
    fn cancelled_move(&self, state: &State, action: Action<'_>, recorded: &RecordedEvent) -> Option<String> {
        let Event::ServerMoving { server, to, cause: Cause::RolledBack } = &recorded.event else { return None };
        let is_moved = matches!(action, Action::Move(moved, _) | Action::Restart(moved, _) if moved == server)
            && self.end.is_none();
        if !is_moved && !self.pending.contains(server) {
            return None;
        }
        let mut entry =
            state.events_after(Revision(recorded.revision.0 - 1))?.take_while(|it| it.revision == recorded.revision);
        entry.find_map(|other| match &other.event {
            Event::ServerReported { server, status: ServerStatus::Stuck { why, .. }, .. } => {
                Some(format!("{server} starts again on {to}, which cannot release its mount: {why}"))
            }
            _ => None,
        })
    }

    fn track_pending(&mut self, recorded: &'a RecordedEvent) {
        let event = &recorded.event;
        let Some(place) = self.pending.iter().position(|server| concerns(event, server)) else { return };
        if let Event::ServerFailed { server, why } = event {
            self.finish(recorded, (OperationPhase::Failed, format!("{server} failed: {why}")));
        } else if running_instance(event).is_some() {
            self.started.push((self.pending.remove(place), recorded));
        } else if Action::from_event(event).is_some() || matches!(event, Event::ServerRemoved { .. }) {
            self.pending.remove(place);
        }
    }

    fn track_server(
        &mut self,
        state: &State,
        action: Action<'_>,
        server: &ServerName,
        id: Revision,
        recorded: &'a RecordedEvent,
    ) {
        let event = &recorded.event;
        if !concerns(event, server) {
            return;
        }
        if let Some(other) = Action::from_event(event) {
            if other != action {
                self.finish(recorded, (OperationPhase::Superseded, format!("superseded by op/{}", recorded.revision)));
            }
            return;
        }

        self.steps.push(step(recorded));
        let at = steady_time(state, id, recorded);
        if begins_outage(event) && self.outage_began.is_none() {
            let silent_ms = if let Event::ServerExpired { silent_ms, .. } = event { *silent_ms } else { 0 };
            self.outage_began = Some(UnixMillis(at.0.saturating_sub(silent_ms)));
        }
        // The end of the instance that the request replaces is no failure.
        if let Event::ServerReported { token, .. }
        | Event::ServerStopped { token, .. }
        | Event::ServerExpired { token, .. } = event
            && token.revision() > id
        {
            self.last_failure = interruption(event).or(self.last_failure.take());
        }
        if let Some(end) = completion(action, id, event, self.last_failure.as_deref()) {
            self.started.extend(running_instance(event).map(|_| (server.clone(), recorded)));
            self.finish(recorded, end);
            self.recovered_at = running_instance(event).map(|_| at);
        }
    }

    /// Tracks the servers that the leader moves off the machine, whatever their outcome.
    fn track_drain(&mut self, state: &State, action: Action<'_>, recorded: &RecordedEvent) {
        let Action::Drain(machine) = action else { return };
        match &recorded.event {
            Event::MachineCordoned { machine: other, .. }
                if other == machine && Action::from_event(&recorded.event) != Some(action) =>
            {
                self.finish(
                    recorded,
                    (OperationPhase::Superseded, "the machine was resumed, or a cordon replaced the drain".into()),
                );
            }
            Event::ServerMoving { server, cause: Cause::Drained, .. }
                if Position::after(state, server, recorded.revision).machine == Some(machine) =>
            {
                self.leaving.push(server.clone());
                self.pending.retain(|other| other != server);
                self.pending.push(server.clone());
                self.steps.push(step(recorded));
            }
            Event::ServerWanted { server, wanted: Wanted::Stopped }
                if state.instance(server).is_some_and(|it| it.machine == *machine) =>
            {
                self.leaving.push(server.clone());
                self.steps.push(step(recorded));
            }
            event
                if event.kind() == "server" && self.leaving.iter().any(|server| server.as_str() == event.subject()) =>
            {
                self.steps.push(step(recorded));
                self.end_at = Some(recorded.at);
            }
            _ => {}
        }
    }
}

fn completion(action: Action<'_>, id: Revision, event: &Event, last_failure: Option<&str>) -> Option<Completion> {
    let done = || Some((OperationPhase::Done, String::new()));
    let failed = |why: String| Some((OperationPhase::Failed, why));
    match (action, event) {
        (Action::Stop(_), Event::ServerStopped { .. } | Event::ServerRemoved { .. }) => done(),
        (Action::Start(_), event) if running_instance(event).is_some() => done(),
        (Action::Move(_, to) | Action::Restart(_, to), event)
            if running_instance(event).is_some_and(|at| at.1 > id) =>
        {
            match running_instance(event) {
                Some((machine, _)) if machine != to => failed(runs_elsewhere(machine, last_failure)),
                _ => done(),
            }
        }
        (Action::Stop(_), _) => None,
        (_, Event::ServerFailed { why, .. }) => failed(why.to_string()),
        (_, Event::ServerRemoved { .. }) => failed("the server was removed".into()),
        _ => None,
    }
}

/// If the event reports a running server, returns its machine and the revision of its grant.
fn running_instance(event: &Event) -> Option<(&MachineName, Revision)> {
    match event {
        Event::ServerReported { machine, token, status: ServerStatus::Running { .. }, .. } => {
            Some((machine, token.revision()))
        }
        _ => None,
    }
}

/// Whether clients can no longer rely on a server from here on.
fn begins_outage(event: &Event) -> bool {
    matches!(
        event,
        Event::ServerReported { status: ServerStatus::Stopping | ServerStatus::Restarting { .. }, .. }
            | Event::ServerStopped { .. }
            | Event::ServerExpired { .. }
    )
}

/// Returns whether a server is expected to start without an operator.
fn is_awaited(state: &State, name: &ServerName) -> bool {
    let is_running = |server: &Server| server.assignment().is_some_and(|at| at.ready);
    state.server(name).is_some_and(|server| !is_off(state, name, server) && !is_running(server))
        && !state.prerequisites(name).iter().any(|(other, server)| is_off(state, other, server))
}

fn is_off(state: &State, name: &ServerName, server: &Server) -> bool {
    server.wanted == Wanted::Stopped || failure_of(state, name).is_some()
}

fn goal_holds(state: &State, action: Action<'_>) -> bool {
    let placement = |server: &ServerName| state.server(server).map(|found| &found.placement);
    let runs = |server: &ServerName| match placement(server) {
        Some(Placement::Assigned(at)) if matches!(at.status, ServerStatus::Running { .. }) && at.moving.is_none() => {
            Some(at.machine.clone())
        }
        _ => None,
    };
    match action {
        Action::Start(server) => runs(server).is_some(),
        Action::Stop(server) => {
            matches!(placement(server), None | Some(Placement::Unplaced { .. } | Placement::Failed { .. }))
        }
        // Moving a stopped server only sets where it starts next.
        Action::Move(server, to)
            if state.server(server).is_some_and(|found| found.wanted == Wanted::Stopped)
                && matches!(placement(server), Some(Placement::Unplaced { .. })) =>
        {
            matches!(placement(server), Some(Placement::Unplaced { next: Some(next) }) if next.machine == *to)
        }
        Action::Move(server, to) | Action::Restart(server, to) => runs(server).as_ref() == Some(to),
        Action::Drain(machine) => !state.runs_timers(machine) && awaited_servers(state, machine).next().is_none(),
    }
}

fn step(recorded: &RecordedEvent) -> OperationStep {
    let shown = describe(recorded);
    OperationStep { revision: shown.revision, at: shown.at, text: shown.text }
}

fn between(from: Option<UnixMillis>, to: Option<UnixMillis>) -> Option<Duration> {
    Some(Duration::from_millis(to?.0.saturating_sub(from?.0)))
}
