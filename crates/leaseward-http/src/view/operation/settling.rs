//! Decides whether a server that an operation has started stays up.
//!
//! A server without a health check counts as running as soon as its process exists, so that alone proves little.
//!
//! Invariant: once a run has lasted long enough, later events do not change the result.

use leaseward_state::event::RecordedEvent;
use leaseward_state::server::ServerStatus;
use leaseward_state::{Event, MachineName, Revision, ServerName, State, UnixMillis};

use super::Action;
use crate::model::{Duration, OperationPhase};

/// How long a started server must stay up, and the time by which that is judged.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Steadiness {
    pub(crate) stable_for: Duration,
    /// The leader's clock, read before the state. An idle cluster commits nothing, so its state does not age.
    pub(crate) now: UnixMillis,
}

impl Steadiness {
    /// Returns whether an event is more recent than `stable_for`.
    pub(super) fn is_recent(self, state: &State, recorded: &RecordedEvent) -> bool {
        let idle_ms = self.now.0.saturating_sub(state.now().0);
        state.age_ms(recorded.at, recorded.revision).saturating_add(idle_ms) < self.stable_for.millis()
    }

    fn lies_between(self, state: &State, earlier: &RecordedEvent, later: &RecordedEvent) -> bool {
        let [earlier, later] = [earlier, later].map(|it| state.age_ms(it.at, it.revision));
        earlier.saturating_sub(later) >= self.stable_for.millis()
    }
}

/// What has become of a server since it first ran.
pub(super) struct Settling<'a> {
    pub(super) phase: OperationPhase,
    /// Why the server has not stayed up, if it has not.
    pub(super) reason: String,
    /// Its events from the first interruption on.
    pub(super) events: Vec<&'a RecordedEvent>,
}

/// Follows a server from `first`, its report that it runs. `id` is the operation, and `to` the machine that it names.
pub(super) fn follow<'a>(
    state: &'a State,
    steadiness: Steadiness,
    id: Revision,
    (server, first): (&ServerName, &'a RecordedEvent),
    to: Option<&MachineName>,
) -> Settling<'a> {
    let (mut up_since, mut last_failure, mut events) = (Some(first), None::<String>, Vec::new());
    let mut end = None;
    for recorded in state.events_after(first.revision).into_iter().flatten() {
        let event = &recorded.event;
        if up_since.is_some_and(|since| steadiness.lies_between(state, since, recorded)) {
            break;
        }
        // A repeated start interrupts nothing.
        let is_start = matches!(Action::from_event(event), Some(Action::Start(_)));
        if !concerns(event, server) || recorded.revision <= id || is_start {
            continue;
        }

        // What an operator does next is no failure of this operation.
        if Action::from_event(event).is_some() || matches!(event, Event::ServerRemoved { .. }) {
            end = Some(match up_since {
                Some(_) => (OperationPhase::Done, String::new()),
                None => (OperationPhase::Superseded, format!("superseded by op/{}", recorded.revision)),
            });
            break;
        }

        match event {
            Event::ServerFailed { why, .. } => end = Some((OperationPhase::Failed, format!("{server} failed: {why}"))),
            Event::ServerReported { machine, status: ServerStatus::Running { .. }, .. } => {
                up_since = Some(recorded);
                if to.is_some_and(|to| to != machine) {
                    end = Some((OperationPhase::Failed, runs_elsewhere(machine, last_failure.as_deref())));
                }
            }
            // The leader may move a healthy server again at once, which ends its run without a failure.
            Event::ServerMoving { .. } if up_since.is_some() => end = Some((OperationPhase::Done, String::new())),
            Event::ServerReported { status: ServerStatus::Idle { .. }, .. } => {}
            Event::ServerReported { .. } | Event::ServerStopped { .. } | Event::ServerExpired { .. } => {
                (up_since, last_failure) = (None, interruption(event).or(last_failure));
            }
            _ => {}
        }
        events.extend(last_failure.is_some().then_some(recorded));
        if end.is_some() {
            break;
        }
    }

    let (phase, reason) = end.unwrap_or_else(|| match up_since {
        Some(since) if !steadiness.is_recent(state, since) => (OperationPhase::Done, String::new()),
        _ => (OperationPhase::Running, last_failure.unwrap_or_default()),
    });
    Settling { phase, reason, events }
}

/// Returns whether an event is about this server.
pub(super) fn concerns(event: &Event, server: &ServerName) -> bool {
    event.kind() == "server" && event.subject() == server.as_str()
}

/// If the event ends a run or reports it unhealthy, returns where and why.
pub(super) fn interruption(event: &Event) -> Option<String> {
    match event {
        Event::ServerReported {
            machine,
            status: ServerStatus::Restarting { why } | ServerStatus::Unhealthy { why, .. },
            ..
        }
        | Event::ServerStopped { machine, why, .. } => Some(format!("on {machine}: {why}")),
        Event::ServerExpired { machine, .. } => Some(format!("on {machine}: the machine was lost")),
        _ => None,
    }
}

/// Says that a server missed its target. The failure comes last, because it may end with a program's output.
pub(super) fn runs_elsewhere(machine: &MachineName, failure: Option<&str>) -> String {
    let cause = failure.map(|failure| format!(", after it failed {failure}")).unwrap_or_default();
    format!("the server runs on {machine} instead{cause}")
}
