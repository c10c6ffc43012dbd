//! Builds one incident from its events, and decides when it is over.
//!
//! Invariant: a server that keeps failing has one incident, and that is not `recovered` until a run has lasted.

use leaseward_core::internal::limits::TTL;
use leaseward_failover::plan::was_lost_with_most;
use leaseward_state::event::RecordedEvent;
use leaseward_state::limits::STABLE_AFTER_MS;
use leaseward_state::notify::{QuorumLoss, quorum_losses};
use leaseward_state::server::{
    Cause, FenceCapability, FenceProof, Placement, ServerStatus, is_retried, server_grace_ms,
};
use leaseward_state::{Event, MachineName, ServerName, State, UnixMillis};

use super::machine_of;
use crate::model::{Duration, Incident, IncidentOutcome, Phase, Time, Timeline};
use crate::server::events::{cause_name, planned_move, proof};
use crate::view::describe::{describe, describe_with_reason};
use crate::view::position::steady_time;

/// How far the recorded start and end of a loss of the quorum can be off.
const LOSS_ERROR_MS: u64 = 2_000;

/// The bound is that of the lease rules. The leader must also commit the expiry and the assignment.
const COMMITS_MS: u64 = 1_000;

/// A failure this soon after the recovery from another one continues its incident.
const RELAPSE_WITHIN_MS: u64 = 60_000;

/// The phases that a long crash loop keeps, at its start and again at its end.
const LOOP_PHASES_KEPT: usize = 12;

/// An event of the server, with what only the events around it tell.
#[derive(Clone, Copy)]
pub(super) struct Step<'a> {
    pub(super) recorded: &'a RecordedEvent,
    /// If the event reports a failed run, the cause: `crashed` or `start_failed`.
    pub(super) failure: Option<&'static str>,
}

impl Step<'_> {
    /// Returns the cause of the incident that this event would begin, if it interrupts the server.
    fn cause(&self, state: &State) -> Option<&'static str> {
        self.failure.or_else(|| match &self.recorded.event {
            Event::ServerExpired { .. } => Some("machine_lost"),
            Event::ServerMoving { cause, .. } => {
                Some(planned_move(state, self.recorded).map_or(cause_name(*cause), |it| it.0))
            }
            Event::ServerReported { status, .. } if status.is_suspended() => Some("suspended"),
            Event::ServerReported { status: ServerStatus::Unhealthy { .. } | ServerStatus::Idle { .. }, .. } => {
                Some("unhealthy")
            }
            Event::ServerReported { status: ServerStatus::Stopping, .. } | Event::ServerStopped { .. } => {
                Some("stopped")
            }
            _ => None,
        })
    }

    /// Returns whether it interrupts a server that is running.
    pub(super) fn interrupts(&self, state: &State) -> bool {
        self.cause(state).is_some()
    }
}

pub(super) struct OpenIncident<'a> {
    state: &'a State,
    incident: Incident,
    phases: Vec<(Phase, Option<String>)>,
    /// The machine of the event that is being added.
    machine: Option<&'a MachineName>,
    /// Set when the server is given up or abandoned.
    outcome: Option<IncidentOutcome>,
    began: UnixMillis,
    /// When the server stopped working.
    down_since: Option<UnixMillis>,
    /// When it began to work again, unless it has been interrupted since.
    up_since: Option<UnixMillis>,
    /// The longest run between two of the incident's failures.
    longest_run_ms: u64,
    /// The total of those runs that lasted long enough to count as service.
    served_ms: u64,
    silent_ms: Option<u64>,
    /// The incident began while no session could renew, such as without a quorum. The length of that period is unknown.
    is_longer: bool,
    /// The recorded loss of the quorum that caused the incident.
    quorum_loss: Option<&'a QuorumLoss>,
    decided: Option<UnixMillis>,
    grace_ms: u64,
}

impl<'a> OpenIncident<'a> {
    /// Returns the incident that this event starts, if any. `early` has the events since its machine was first missed.
    pub(super) fn begin(
        state: &'a State,
        step: Step<'a>,
        from: Option<&MachineName>,
        early: &[&'a RecordedEvent],
        undisturbed_since: UnixMillis,
    ) -> Option<Self> {
        let (recorded, cause) = (step.recorded, step.cause(state)?);
        let (mut began, mut silent, mut grace_ms) = (recorded.at, None, None);
        if let Event::ServerExpired { server, machine, silent_ms, .. } = &recorded.event {
            let suspected = early.first().map(|it| steady_time(state, recorded.revision, it));
            began = UnixMillis(began.0.saturating_sub(*silent_ms)).min(suspected.unwrap_or(began));
            silent = Some(*silent_ms).filter(|silent| *silent > 0);
            // The event of the assignment has the grace period only if no proof came sooner.
            grace_ms = state.machine(machine).and_then(|machine| {
                let earned = FenceCapability { level: machine.profile.fence, watchdog_ms: machine.profile.watchdog_ms };
                server_grace_ms(state, server, earned)
            });
        }

        let incident = Incident {
            revision: recorded.revision.into(),
            cause: cause.to_owned(),
            failures: 0,
            last_failure: None,
            from: from.map(ToString::to_string),
            to: None,
            began: began.into(),
            ended: None,
            out_of_service: None,
            bound: None,
            took: None,
            late: None,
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
            up_since: None,
            longest_run_ms: 0,
            served_ms: 0,
            silent_ms: silent,
            is_longer: silent.is_some() && was_lost_with_most(state, recorded.at),
            quorum_loss: None,
            decided: None,
            grace_ms: grace_ms.unwrap_or(0),
        };

        if let Some(silent) = silent {
            open.phase("last_renewal", began, format!("latest possible renewal, given a time to live of {silent} ms"));
        }
        open.add_early_events(early);
        open.blame_quorum(recorded, undisturbed_since);
        Some(open)
    }

    /// Returns whether the server has stopped working at some point.
    pub(super) fn has_interrupted(&self) -> bool {
        self.down_since.is_some()
    }

    /// Returns whether the server works again.
    pub(super) fn is_up(&self) -> bool {
        self.up_since.is_some()
    }

    /// Returns whether the server works again, and has shown by `now` that it stays up. After repeated failures, that
    /// takes twice as long as its longest run between them.
    fn has_recovered(&self, now: UnixMillis) -> bool {
        let needed_ms = match self.incident.failures {
            0 | 1 => 0,
            _ => (2 * self.longest_run_ms).clamp(STABLE_AFTER_MS, RELAPSE_WITHIN_MS),
        };
        self.up_since.is_some_and(|since| now.0.saturating_sub(since.0) >= needed_ms)
    }

    /// Returns whether an interruption of the server, which works again, belongs to this incident.
    pub(super) fn is_continued_by(&self, step: Step<'_>) -> bool {
        let at = self.time(step.recorded);
        let is_soon = self.up_since.is_some_and(|since| at.0.saturating_sub(since.0) < RELAPSE_WITHIN_MS);
        match step.cause(self.state) {
            // A failover is never hidden in a crash loop.
            Some("machine_lost" | "network_lost") => false,
            cause if step.failure.is_some() || cause == Some("unhealthy") => is_soon && self.incident.failures > 0,
            _ => !self.has_recovered(at),
        }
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
    pub(super) fn blame_link(&mut self, report: Option<&'a RecordedEvent>) {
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
        // Every lease outlasts a shorter loss, such as the election that follows the loss of the leader's machine.
        if loss.length_ms >= ttl_ms * 2 / 3 {
            "no_quorum".clone_into(&mut self.incident.cause);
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

    /// Adds the next event.
    pub(super) fn add_event(&mut self, Step { recorded, failure }: Step<'a>) {
        self.machine = machine_of(&recorded.event);
        let (at, text) = (self.time(recorded), describe_with_reason(self.state, recorded).text);
        if let Some(since) = self.up_since.take() {
            let run_ms = at.0.saturating_sub(since.0);
            self.longest_run_ms = self.longest_run_ms.max(run_ms);
            self.served_ms += if run_ms >= STABLE_AFTER_MS { run_ms } else { 0 };
        }
        if failure.is_some()
            && let Event::ServerStopped { why, .. }
            | Event::ServerReported { status: ServerStatus::Restarting { why }, .. } = &recorded.event
        {
            self.incident.failures += 1;
            self.incident.last_failure = Some(why.public());
        }

        match &recorded.event {
            Event::ServerExpired { .. } => {
                // An agent that cannot renew stops its servers, and its report may still arrive before the expiry.
                if self.incident.cause == "stopped" {
                    cause_name(Cause::MachineLost).clone_into(&mut self.incident.cause);
                }
                self.phase("expired", at, text);
            }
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
                // A server that was reported as failed is being retried.
                self.outcome = None;
                self.decided.get_or_insert(at);
                self.incident.to = Some(machine.to_string());
                self.phase("decided", at, text);
            }
            Event::ServerFailed { server, .. } => {
                self.phase("failed", at, text);
                // A server without a failure limit is only reported as failed, and its outage goes on.
                let is_given_up = self.state.server(server).is_none_or(|it| {
                    matches!(it.placement, Placement::Failed { .. }) || !is_retried(self.state, &it.spec.restart)
                });
                self.outcome = is_given_up.then_some(IncidentOutcome::Failed);
            }
            Event::ServerReported { status, .. } => self.add_report(at, text, status),
            _ => {}
        }
    }

    /// Adds a status that the agent reported.
    fn add_report(&mut self, at: UnixMillis, text: String, status: &ServerStatus) {
        let name = match status {
            ServerStatus::Ordered => return,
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
            ServerStatus::Stuck { step, .. } => step.name(),
            ServerStatus::Preparing { step } => step.as_str(),
            ServerStatus::Starting { .. } => "exec",
            // The server keeps working until it stops.
            ServerStatus::Running { .. } if self.down_since.is_none() => return,
            ServerStatus::Running { .. } => {
                (self.up_since, self.outcome) = (Some(at), None);
                "ready"
            }
        };
        self.phase(name, at, text);
    }

    /// Returns whether the leader has given the server up, and has not tried it since.
    pub(super) fn has_failed(&self) -> bool {
        self.outcome == Some(IncidentOutcome::Failed)
    }

    /// Ends the incident because an operator stopped or removed the server, unless nothing was interrupted yet.
    pub(super) fn abandon(mut self, name: &ServerName, recorded: &RecordedEvent) -> Option<Timeline> {
        self.down_since?;
        if !self.has_failed() && !self.has_recovered(self.time(recorded)) {
            (self.machine, self.up_since, self.outcome) = (None, None, Some(IncidentOutcome::Abandoned));
            self.phase("abandoned", self.time(recorded), describe(recorded).text);
        }
        Some(self.close(name, None))
    }

    /// Returns the server's latest incident as it stands at `now`. `obstacle` is what keeps the server from running.
    pub(super) fn at_present(mut self, name: &ServerName, now: UnixMillis, obstacle: Option<String>) -> Timeline {
        let is_unproven = self.is_up() && !self.has_recovered(now);
        if is_unproven {
            self.up_since = None;
        }
        let unproven = is_unproven.then(|| "it has started again, but not yet stayed up".to_owned());
        self.close(name, unproven.or(obstacle))
    }

    /// Replaces the middle of a long crash loop with one phase.
    fn shorten(&mut self) {
        let middle = LOOP_PHASES_KEPT..self.phases.len().saturating_sub(LOOP_PHASES_KEPT);
        if self.incident.failures > 1 && middle.len() > 1 {
            let text = format!("{} more steps while the server kept failing", middle.len());
            let repeated = Phase { name: "repeated".into(), text, ..self.phases[middle.start].0.clone() };
            self.phases.splice(middle, [(repeated, None)]);
        }
    }

    pub(super) fn close(mut self, name: &ServerName, obstacle: Option<String>) -> Timeline {
        if let Some((down, up)) = self.down_since.zip(self.up_since) {
            self.outcome = Some(IncidentOutcome::Recovered);
            self.incident.ended = Some(up.into());
            self.incident.out_of_service = Some(Duration::from_millis(up.0.saturating_sub(down.0 + self.served_ms)));
        }
        if let Some(silent) = self.silent_ms.filter(|_| !self.is_longer) {
            let bound = (silent + silent.div_ceil(500)).saturating_add(self.grace_ms);
            let took = self.decided.map(|decided| decided.0.saturating_sub(self.began.0));
            let late = took.map(|took| took.saturating_sub(bound)).filter(|late| *late > COMMITS_MS);
            self.incident.bound = Some(Duration::from_millis(bound));
            (self.incident.took, self.incident.late) =
                (took.map(Duration::from_millis), late.map(Duration::from_millis));
        }
        self.shorten();

        let sentence = self.sentence(name, obstacle);
        let unfinished = if self.down_since.is_some() { IncidentOutcome::Ongoing } else { IncidentOutcome::Pending };
        let (phases, machines) = self.phases.into_iter().unzip();
        let incident = Incident { phases, sentence, ..self.incident };
        Timeline { server: name.to_string(), outcome: self.outcome.unwrap_or(unfinished), incident, machines }
    }

    fn sentence(&self, name: &ServerName, obstacle: Option<String>) -> String {
        let incident = &self.incident;
        let failures = incident.last_failure.as_ref().map_or_else(String::new, |why| match incident.failures {
            1 => format!(" ({why})"),
            count => format!(" ({count} failures, the last: {why})"),
        });
        let cause = incident.cause.replace('_', " ") + &failures;
        let route = match (&incident.from, &incident.to) {
            (Some(from), Some(to)) if from != to => format!(" from {from} to {to}"),
            (_, Some(to)) => format!(" on {to}"),
            (Some(from), None) => format!(" on {from}"),
            (None, None) => String::new(),
        };
        let bound = match (incident.took, incident.bound) {
            (Some(took), Some(bound)) => {
                let verdict = incident.late.map_or_else(|| "within".to_owned(), |late| format!("{late} past"));
                format!("; placed {took} after the last renewal, {verdict} the bound ({bound} and the commits)")
            }
            _ => String::new(),
        };
        let obstacle = obstacle.map_or_else(String::new, |reason| format!(": {reason}"));

        match incident.out_of_service {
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
        }
    }
}
