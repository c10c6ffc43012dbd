//! Reconstructs a server's incidents, phase by phase, from the event history.
//!
//! Invariant: every timestamp comes from a log entry, or is derived from one by a rule that the phase's text states.
//! An outage can begin before the log shows it, so no length is presented as an upper limit.

use std::collections::{BTreeMap, BTreeSet};

use leaseward_core::internal::limits::TTL;
use leaseward_failover::Obstacles;
use leaseward_failover::plan::was_lost_with_most;
use leaseward_state::event::RecordedEvent;
use leaseward_state::notify::{QuorumLoss, quorum_losses};
use leaseward_state::server::{Cause, FenceProof, ServerStatus, Wanted};
use leaseward_state::{Event, MachineName, ServerName, State, UnixMillis};

use super::events::{cause_name, planned_move, proof};
use crate::model::{Duration, History, Incident, IncidentOutcome, Phase, Time, Timeline};
use crate::view::describe::{describe, describe_with_reason};
use crate::view::position::{Position, steady_time};

/// How far the recorded start and end of a loss of the quorum can be off.
const LOSS_ERROR_MS: u64 = 2_000;

/// Returns a server's incidents in the event history, oldest first.
pub(crate) fn incidents(state: &State, name: &ServerName) -> History {
    let relevant = timelines(state, name).into_iter().filter(|found| found.outcome != IncidentOutcome::Abandoned);
    let items = relevant.map(|found| found.incident).collect();
    History { server: name.to_string(), revision: state.revision().into(), items }
}

/// Returns a server's incidents, oldest first.
pub(crate) fn timelines(state: &State, name: &ServerName) -> Vec<Timeline> {
    replay(state, &Obstacles::new(state), name, &state.event_history().collect::<Vec<_>>())
}

/// Returns the incidents of all servers. Each server replays only its own events and those of its machines.
pub(crate) fn all_timelines(state: &State) -> Vec<Timeline> {
    let (mut by_server, mut by_machine) = (BTreeMap::<_, Vec<_>>::new(), BTreeMap::<_, Vec<_>>::new());
    for recorded in state.event_history() {
        if recorded.event.kind() == "server" {
            by_server.entry(recorded.event.subject()).or_default().push(recorded);
        } else if let Some(machine) = machine_of(&recorded.event) {
            by_machine.entry(machine).or_default().push(recorded);
        }
    }

    // Replay each server's events together with those of every machine that they involve.
    let (obstacles, mut timelines) = (Obstacles::new(state), Vec::new());
    for (name, mut events) in by_server {
        let Ok(name) = ServerName::new(name) else { continue };
        let first = Position::before(state, &name, events.iter().copied()).machine;
        let machines: BTreeSet<_> = events.iter().filter_map(|one| machine_of(&one.event)).chain(first).collect();
        events.extend(machines.into_iter().filter_map(|machine| by_machine.get(machine)).flatten());
        events.sort_by_key(|recorded| (recorded.revision, recorded.part));
        timelines.extend(replay(state, &obstacles, &name, &events));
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

fn replay(state: &State, obstacles: &Obstacles<'_>, name: &ServerName, events: &[&RecordedEvent]) -> Vec<Timeline> {
    let mut position = Position::before(state, name, events.iter().copied());
    let (mut items, mut open, mut current_machine) = (Vec::new(), None::<OpenIncident<'_>>, position.machine.cloned());
    let mut is_wanted = true;
    let mut link_outage = None;
    // When the instance was placed, or its last incident ended.
    let mut undisturbed_since = UnixMillis(0);
    // Events from the time when the machine was unreachable but its lease had not expired.
    let mut early: Vec<&RecordedEvent> = Vec::new();

    for &recorded in events {
        position.advance(name, &recorded.event);
        // First track the machine's troubles, which may explain an incident that begins later.
        match &recorded.event {
            Event::NetworkChanged { machine, outage: true, .. } if Some(machine) == current_machine.as_ref() => {
                link_outage = Some(recorded);
            }
            Event::MachineSuspected { machine, suspected } if Some(machine) == current_machine.as_ref() => {
                early.clear();
                early.extend(suspected.then_some(recorded));
                continue;
            }
            Event::ServerPrepared { server, .. } if server == name && open.is_none() => {
                // Without a suspicion, this is the result of a standby check.
                if !early.is_empty() {
                    early.push(recorded);
                }
                continue;
            }
            _ => {}
        }

        if recorded.event.kind() != "server" || recorded.event.subject() != name.as_str() {
            continue;
        }
        match &recorded.event {
            Event::ServerWanted { wanted, .. } => {
                is_wanted = *wanted == Wanted::Running;
                items.extend(open.take_if(|_| !is_wanted).and_then(|open| open.abandon(name, recorded)));
            }
            Event::ServerRemoved { .. } => {
                is_wanted = true;
                items.extend(open.take().and_then(|open| open.abandon(name, recorded)));
            }
            _ if !is_wanted => {}
            event if open.is_none() && position.is_idle_move(event) => {}
            event => {
                let is_link_lost = matches!(event, Event::ServerMoving { cause: Cause::NetworkLost, .. });
                if is_link_lost || matches!(event, Event::ServerExpired { .. }) {
                    // The failure interrupts the server, not the move that had not begun yet.
                    open = open.filter(|open| open.down_since.is_some());
                }

                let mut incident = open.take().or_else(|| {
                    let suspected = early.first().map(|it| steady_time(state, recorded.revision, it));
                    let mut opened = OpenIncident::begin(state, recorded, current_machine.as_ref(), suspected)?;
                    opened.is_longer = opened.silent_ms.is_some() && was_lost_with_most(state, recorded.at);
                    opened.add_early_events(&early);
                    opened.blame_quorum(recorded, undisturbed_since);
                    Some(opened)
                });
                if let Some(incident) = incident.as_mut().filter(|_| is_link_lost) {
                    incident.blame_link(link_outage);
                }

                let ended = incident.as_mut().is_some_and(|incident| incident.add_event(recorded));
                if ended || matches!(event, Event::ServerAssigned { .. }) {
                    undisturbed_since = recorded.at;
                }
                match incident {
                    Some(incident) if ended => items.push(incident.close(name)),
                    other => open = other,
                }
                if let Event::ServerAssigned { machine, .. } = event {
                    early.clear();
                    link_outage = None;
                    current_machine = Some(machine.clone());
                }
            }
        }
    }
    // An incident that is still open reports what blocks it now.
    items.extend(open.map(|open| OpenIncident { obstacle: obstacles.of(name), ..open }.close(name)));
    items
}

struct OpenIncident<'a> {
    state: &'a State,
    incident: Incident,
    phases: Vec<(Phase, Option<String>)>,
    /// The machine of the event that is being added.
    machine: Option<&'a MachineName>,
    /// Set when the incident ends.
    outcome: Option<IncidentOutcome>,
    began: UnixMillis,
    /// When the server stopped working.
    down_since: Option<UnixMillis>,
    silent_ms: Option<u64>,
    /// What keeps an unfinished incident from ending.
    obstacle: Option<String>,
    /// The incident began while no session could renew, such as without a quorum. The length of that period is unknown.
    is_longer: bool,
    /// The recorded loss of the quorum that caused the incident.
    quorum_loss: Option<&'a QuorumLoss>,
    decided: Option<UnixMillis>,
    grace_ms: u64,
}

impl<'a> OpenIncident<'a> {
    /// Returns the incident that this event starts, if any. `suspected` is when its machine was first missed.
    fn begin(
        state: &'a State,
        recorded: &'a RecordedEvent,
        from: Option<&MachineName>,
        suspected: Option<UnixMillis>,
    ) -> Option<Self> {
        let mut began = recorded.at;
        let mut silent = None;
        let cause = match &recorded.event {
            Event::ServerExpired { silent_ms, .. } => {
                began = UnixMillis(began.0.saturating_sub(*silent_ms)).min(suspected.unwrap_or(began));
                silent = Some(*silent_ms).filter(|silent| *silent > 0);
                "machine_lost"
            }
            Event::ServerMoving { cause, .. } => planned_move(state, recorded).map_or(cause_name(*cause), |it| it.0),
            Event::ServerReported { status: ServerStatus::Restarting { .. }, .. } => "crashed",
            Event::ServerReported { status, .. } if status.is_suspended() => "suspended",
            Event::ServerReported { status: ServerStatus::Unhealthy { .. } | ServerStatus::Idle { .. }, .. } => {
                "unhealthy"
            }
            Event::ServerReported { status: ServerStatus::Stopping, .. } | Event::ServerStopped { .. } => "stopped",
            _ => return None,
        };

        let incident = Incident {
            revision: recorded.revision.into(),
            cause: cause.to_owned(),
            from: from.map(ToString::to_string),
            to: None,
            began: began.into(),
            ended: None,
            out_of_service: None,
            bound: None,
            took: None,
            sentence: String::new(),
            phases: Vec::new(),
        };
        // During a move, the server keeps working until it stops.
        let down_since = (!matches!(recorded.event, Event::ServerMoving { .. })).then_some(began);
        let mut open = Self {
            state,
            incident,
            phases: Vec::new(),
            machine: machine_of(&recorded.event),
            outcome: None,
            began,
            down_since,
            silent_ms: silent,
            obstacle: None,
            is_longer: false,
            quorum_loss: None,
            decided: None,
            grace_ms: 0,
        };

        if let Some(silent) = silent {
            open.phase("last_renewal", began, format!("latest possible renewal, given a time to live of {silent} ms"));
        }
        Some(open)
    }

    /// Adds the events from the time when the machine was suspected but not yet lost.
    fn add_early_events(&mut self, early: &[&'a RecordedEvent]) {
        if self.silent_ms.is_none() {
            return;
        }
        for recorded in early {
            let name = match &recorded.event {
                Event::ServerPrepared { .. } => "prepared",
                _ => "suspect",
            };
            self.machine = machine_of(&recorded.event);
            self.phase(name, self.time(recorded), describe(recorded).text);
        }
    }

    /// Attributes the incident to a link, even if a health check noticed the outage first.
    fn blame_link(&mut self, report: Option<&'a RecordedEvent>) {
        cause_name(Cause::NetworkLost).clone_into(&mut self.incident.cause);
        let Some(report) = report else { return };
        self.machine = machine_of(&report.event);
        self.backdate("link", self.time(report), describe(report).text);
    }

    /// Moves the start of the incident back to a loss of the quorum, during which no event could be recorded.
    fn blame_quorum(&mut self, first: &RecordedEvent, undisturbed_since: UnixMillis) {
        let session = self.machine.and_then(|name| self.state.session(self.state.machine(name)?.session?));
        let ttl_ms = self.silent_ms.or(session.map(|it| it.ttl_ms)).unwrap_or(TTL.as_millis() as u64);
        // An agent that survived has kept its server for most of one more TTL.
        let kept_ms = match first.event {
            Event::ServerReported { status: ServerStatus::Stopping, .. } => ttl_ms * 2 / 3,
            Event::ServerStopped { .. } | Event::ServerExpired { .. } => 0,
            _ => return,
        };

        // Within a TTL of the quorum's return, the agent has reported or its session has expired.
        self.quorum_loss = quorum_losses(self.state).find(|loss| {
            let reported = loss.began.0 + kept_ms..=loss.began.0 + loss.length_ms + ttl_ms + LOSS_ERROR_MS;
            undisturbed_since.0 < loss.began.0 + LOSS_ERROR_MS
                && loss.length_ms >= kept_ms
                && reported.contains(&first.at.0)
        });

        let Some(loss) = self.quorum_loss else { return };
        let mut text = format!("the cluster had no quorum for {}", Duration::from_millis(loss.length_ms));
        if kept_ms > 0 {
            text += &format!("; the agent kept the server for about the first {}", Duration::from_millis(kept_ms));
        }
        self.is_longer = true;
        self.phases.retain(|(phase, _)| {
            phase.name != "last_renewal" || phase.at.unix_millis() < Time::from(loss.began).unix_millis()
        });
        self.backdate("no_quorum", loss.began, text);
        self.down_since = Some(UnixMillis(self.began.0 + kept_ms));
    }

    /// Adds a phase that may precede the others, and lets the outage begin with the earliest.
    fn backdate(&mut self, name: &str, at: UnixMillis, text: String) {
        self.began = self.began.min(at);
        (self.incident.began, self.down_since) = (self.began.into(), Some(self.began));
        self.phase(name, at, text);
        self.phases.sort_by_key(|(phase, _)| phase.at.unix_millis());
        for (phase, _) in &mut self.phases {
            phase.after = Duration::from_millis(phase.at.unix_millis().abs_diff(self.incident.began.unix_millis()));
        }
    }

    fn time(&self, recorded: &RecordedEvent) -> UnixMillis {
        steady_time(self.state, self.incident.revision.into(), recorded)
    }

    fn phase(&mut self, name: &str, at: UnixMillis, text: String) {
        let after = Duration::from_millis(at.0.saturating_sub(self.began.0));
        let machine = self.machine.map(ToString::to_string);
        self.phases.push((Phase { name: name.to_owned(), at: at.into(), after, text }, machine));
    }

    /// Adds the next event. Returns whether the incident is over.
    fn add_event(&mut self, recorded: &'a RecordedEvent) -> bool {
        self.machine = machine_of(&recorded.event);
        let (at, text) = (self.time(recorded), describe_with_reason(self.state, recorded).text);
        match &recorded.event {
            Event::ServerExpired { .. } => self.phase("expired", at, text),
            Event::ServerMoving { .. } => self.phase("asked", at, text),
            Event::ServerPrepared { .. } => self.phase("prepared", at, text),
            Event::ServerFenced { .. } => self.phase("fenced", at, text),
            Event::ServerStopped { .. } => {
                self.down_since.get_or_insert(at);
                self.phase("stopped", at, text);
            }
            Event::ServerAssigned { machine, fence, .. } => {
                if let Some(fence_proof @ FenceProof::Grace(ms)) = fence {
                    self.grace_ms = *ms;
                    if self.phases.last().is_none_or(|(last, _)| last.name != "fenced") {
                        let next = self.machine.take();
                        self.phase("fenced", at, format!("instance fenced: {}", proof(fence_proof)));
                        self.machine = next;
                    }
                }
                self.decided.get_or_insert(at);
                self.incident.to = Some(machine.to_string());
                self.phase("decided", at, text);
            }
            Event::ServerFailed { .. } => {
                self.phase("failed", at, text);
                self.outcome = Some(IncidentOutcome::Failed);
                return true;
            }
            Event::ServerReported { status, .. } => return self.add_report(at, text, status),
            _ => {}
        }
        false
    }

    /// Adds a status that the agent reported. Returns whether the incident is over.
    fn add_report(&mut self, at: UnixMillis, text: String, status: &ServerStatus) -> bool {
        let name = match status {
            ServerStatus::Ordered => return false,
            ServerStatus::Restarting { .. } => {
                self.down_since.get_or_insert(at);
                "crashed"
            }
            ServerStatus::Unhealthy { .. } | ServerStatus::Idle { .. } => {
                self.down_since.get_or_insert(at);
                if status.is_suspended() { "suspended" } else { "unhealthy" }
            }
            ServerStatus::Stopping => {
                self.down_since.get_or_insert(at);
                "stopping"
            }
            status if status.is_stuck() => "stuck",
            ServerStatus::Stuck { step, .. } => {
                self.phase(step.name(), at, text);
                return false;
            }
            ServerStatus::Preparing { step } => {
                self.phase(step, at, text);
                return false;
            }
            ServerStatus::Starting { .. } => "exec",
            ServerStatus::Running { .. } => {
                // The server keeps working until it stops.
                let Some(down_since) = self.down_since else { return false };
                self.phase("ready", at, text);
                self.outcome = Some(IncidentOutcome::Recovered);
                self.incident.ended = Some(at.into());
                self.incident.out_of_service = Some(Duration::from_millis(at.0.saturating_sub(down_since.0)));
                return true;
            }
        };
        self.phase(name, at, text);
        false
    }

    /// Ends the incident because an operator stopped or removed the server, unless nothing was interrupted yet.
    fn abandon(mut self, name: &ServerName, recorded: &RecordedEvent) -> Option<Timeline> {
        self.down_since?;
        (self.machine, self.outcome) = (None, Some(IncidentOutcome::Abandoned));
        self.phase("abandoned", self.time(recorded), describe(recorded).text);
        Some(self.close(name))
    }

    fn close(mut self, name: &ServerName) -> Timeline {
        if let Some(silent) = self.silent_ms.filter(|_| !self.is_longer) {
            self.incident.bound = Some(Duration::from_millis(silent + silent.div_ceil(500) + self.grace_ms));
            let took = self.decided.map(|decided| decided.0.saturating_sub(self.began.0));
            self.incident.took = took.map(Duration::from_millis);
        }

        let incident = &mut self.incident;
        let cause = incident.cause.replace('_', " ");
        let route = match (&incident.from, &incident.to) {
            (Some(from), Some(to)) if from != to => format!(" from {from} to {to}"),
            (_, Some(to)) => format!(" on {to}"),
            (Some(from), None) => format!(" on {from}"),
            (None, None) => String::new(),
        };
        let bound = match (incident.took, incident.bound) {
            (Some(took), Some(bound)) => format!("; placed {took} after the last renewal, computed bound {bound}"),
            _ => String::new(),
        };
        let obstacle = self.obstacle.map_or_else(String::new, |reason| format!(": {reason}"));

        incident.sentence = match incident.out_of_service {
            Some(gap) if let Some(loss) = self.quorum_loss => {
                let length = Duration::from_millis(loss.length_ms);
                format!("{name}{route}: {cause}; out of service about {gap}: the cluster had no quorum for {length}")
            }
            Some(gap) if self.is_longer => {
                format!(
                    "{name}{route}: {cause}; out of service {gap} or longer: most machines were lost at once, which \
                     suggests a loss of quorum or of the leasing database"
                )
            }
            Some(gap) if self.silent_ms.is_some() => format!(
                "{name}{route}: {cause}; out of service {gap}, or longer if a leader change or stall delayed the \
                 expiry{bound}"
            ),
            // Without a quorum, a stop is not recorded until the quorum returns.
            Some(gap) => format!("{name}{route}: {cause}; out of service {gap} from the first report"),
            None if self.outcome.is_some() => format!("{name}{route}: {cause}; did not recover{bound}"),
            None if self.down_since.is_none() => format!("{name}{route}: {cause}; not interrupted yet{obstacle}"),
            None => format!("{name}{route}: {cause}; still out of service{obstacle}{bound}"),
        };

        let unfinished = if self.down_since.is_some() { IncidentOutcome::Ongoing } else { IncidentOutcome::Pending };
        let (phases, machines) = self.phases.into_iter().unzip();
        let incident = Incident { phases, ..self.incident };
        Timeline { server: name.to_string(), outcome: self.outcome.unwrap_or(unfinished), incident, machines }
    }
}
