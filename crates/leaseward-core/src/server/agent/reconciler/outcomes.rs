//! Records and reports the results of effects, and the supervisor's events.
//!
//! Invariants:
//! - A result or an event changes the phase only if it belongs to that phase's token.
//! - A stop that the agent initiated is not a failure.

use std::mem::take;
use std::time::Duration;

use leaseward_machine::limits::TRY_LATER_PAUSE;
use leaseward_machine::{Error, HookOutcome, SupervisorEvent, SupervisorEventKind};
use leaseward_state::command::ServerReport;
use leaseward_state::server::{Certificate, Connection, Exit, ServerCommand, ServerSpec, ServerStatus, StuckStep};
use leaseward_state::{Command, Failure, FencingToken, MachineName, SessionId};
use tokio::time::Instant;
use tracing::{debug, info, warn};

use super::record::{AfterStop, Drain, Instance, Phase, Start};
use super::{Effect, Server, ServerEvent, is_end};

impl Server<'_> {
    pub(super) fn on_started(
        &mut self,
        now: Instant,
        token: FencingToken,
        outcome: Result<(), Error>,
        may_be_alive: bool,
    ) {
        self.record.phase = match (take(&mut self.record.phase), outcome) {
            (Phase::Starting(start, spec), Ok(())) if start.token == token => {
                // A restart in place keeps the token, and an exit of the new run is a failure again.
                self.record.stopped = None;
                Phase::Running(Instance::new(token, spec))
            }
            (Phase::Starting(start, spec), Err(error)) if start.token == token => {
                self.after_failed_start(now, start, &spec, &error, may_be_alive)
            }
            // A stop has cancelled the start, or the instance has already ended.
            (other, _) => other,
        };
    }

    /// Decides whether a failed start is retried here or reported to the leader.
    fn after_failed_start(
        &mut self,
        now: Instant,
        mut start: Start,
        spec: &ServerSpec,
        error: &Error,
        may_be_alive: bool,
    ) -> Phase {
        let (server, token) = (self.name, start.token);
        // Giving up frees the lease for other machines, although the earlier instance may still have a disk or a guest.
        let may_leave_remains = spec.survivor().is_none();
        let gives_up = match error {
            // A retry on this machine is unlikely to help. But the report frees the lease, so an earlier attempt under
            // this token must be over.
            Error::Launch { .. } | Error::BadOrder { .. } | Error::StaleToken { .. } | Error::Io { .. } => {
                start.defer(now, Some(TRY_LATER_PAUSE));
                !may_be_alive
            }
            // The previous agent retired the token, and was about to report that.
            Error::Retired { .. } => {
                info!(%server, %token, %error, "token is retired; reporting the server absent");
                self.report(token, ServerReport::Absent);
                return Phase::Idle;
            }
            Error::Hook { outcome: HookOutcome::TryLater, why, .. } => {
                debug!(%server, why = why.public(), "a hook asked to retry the start later");
                start.defer(now, Some(TRY_LATER_PAUSE));
                false
            }
            Error::Hook { .. } => true,
            // The obstacle may persist while another machine could run the server.
            Error::Remains { why, .. } => {
                if self.record.failure.stuck.replace(token) != Some(token) {
                    let status = ServerStatus::Stuck { step: StuckStep::PreviousInstance, why: why.clone() };
                    self.report(token, ServerReport::Status { status, restarts: 0 });
                }
                now - start.defer(now, None) > Duration::from_millis(spec.start_timeout_ms) && may_leave_remains
            }
            // The stop of that instance gets its full time.
            Error::OtherTokenLives { .. } => {
                let hooks = spec.hooks.iter().filter(|(step, _)| step.is_stop_side());
                let stop_ms = spec.stop_grace_ms + hooks.map(|(_, hook)| hook.timeout_ms).sum::<u64>();
                let patience = Duration::from_millis(spec.start_timeout_ms.saturating_add(stop_ms));
                now - start.defer(now, None) > patience && may_leave_remains
            }
            // For example, the deadline has passed before the launch.
            _ => {
                debug!(%server, error = Failure::from(error.to_string()).public(), "cannot start server yet; retrying");
                start.defer(now, None);
                false
            }
        };
        if !gives_up {
            return Phase::Waiting(start);
        }

        let why = Failure::from(error.to_string());
        warn!(%server, %token, error = why.public(), "cannot start server on this machine");
        self.report(token, ServerReport::NotStarted { why });
        Phase::Idle
    }

    pub(super) fn on_stopped(&mut self, session: SessionId, token: FencingToken, outcome: Result<Certificate, Error>) {
        let (instance, after) = match take(&mut self.record.phase) {
            Phase::Stopping(instance, after) if instance.token == token => (Some(instance), after),
            Phase::Clearing(own) if own == token => (None, AfterStop::Report),
            // A kill has overtaken this stop.
            other => {
                self.record.phase = other;
                return;
            }
        };

        let server = self.name;
        match outcome {
            Ok(_) | Err(Error::NotHere { .. }) if after == AfterStop::Restart => {}
            Ok(certificate) => self.report(token, ServerReport::Dead { certificate, failure: None }),
            // The instance never ran here, or its end was already reported.
            Err(Error::NotHere { .. }) if token.revision() > session.opened() => {
                self.report(token, ServerReport::Absent);
            }
            // One of an earlier session may be alive under a wiped or different run directory, so `Absent` could be a
            // false proof of death. The known deaths of such instances were reported when this session opened.
            Err(Error::NotHere { .. }) => {
                debug!(%server, %token, "server of an earlier session not found; cannot confirm its death");
                self.record.ended = self.record.ended.max(Some(token));
            }
            // The instance is dead, and the supervisor keeps releasing its resources.
            Err(Error::Remains { .. }) => {}
            Err(error) => {
                warn!(%server, %token, error = Failure::from(error.to_string()).public(), "failed to stop server; retrying");
                self.record.phase = instance.map_or(Phase::Idle, Phase::Running);
            }
        }
    }

    pub(super) fn on_drained(&mut self, token: FencingToken) {
        if let Some(instance) = self.record.instance_mut().filter(|instance| instance.token == token) {
            instance.drain = Drain::Done;
        }
    }

    pub(super) fn on_prepared(&mut self, machine: MachineName, token: FencingToken, failure: Option<Failure>) {
        // The preparation was cancelled or replaced while it ran.
        if self.record.prepared != Some(token) {
            return;
        }

        let server = self.name.clone();
        match &failure {
            None => info!(%server, %token, "ready to take over the server"),
            Some(what) => warn!(%server, %token, what = what.public(), "failed to prepare for taking over the server"),
        }
        self.effects.push(Effect::Report(Command::ReportPrepared { machine, server, token, lacking: failure }));
    }

    pub(super) fn on_clients(&mut self, now: Instant, token: FencingToken, open: Vec<Connection>) {
        if let Some(instance) = self.record.instance_mut().filter(|instance| instance.token == token)
            && let Some(clients) = instance.clients.update(now, open)
        {
            let (server, report) = (self.name.clone(), ServerReport::Clients(clients));
            self.effects.push(Effect::ReportIfRoom(Command::ReportServer { server, token, report }));
        }
    }

    pub(super) fn on_event(&mut self, machine: &MachineName, event: ServerEvent) {
        let SupervisorEvent { server, token, what: kind, .. } = &event.event;
        if let SupervisorEventKind::AddressesChanged { version, unclaimed } = kind.clone() {
            let (machine, server, token) = (machine.clone(), server.clone(), *token);
            let confirmation = ServerCommand::ConfirmAddresses { machine, server, token, version, unclaimed };
            return self.effects.push(Effect::Report(confirmation.into()));
        }

        self.record.failure.stuck =
            matches!(kind, SupervisorEventKind::Stuck { .. } | SupervisorEventKind::NeedsReset { .. })
                .then_some(*token);
        // Events arrive in order, so the stopped run has exited by now. The new one may exit before its start returns.
        if matches!((kind, &self.record.phase), (SupervisorEventKind::Started { .. }, Phase::Starting(..))) {
            self.record.stopped = None;
        }

        // Reporting an end frees the lease. The event may have waited in the queue while another run began under the
        // same token, so the supervisor must confirm the end as it retires the token.
        if !is_final(kind) {
            self.report_event(machine, event);
        } else if self.record.stopped == Some(*token) {
            // The result of the stop reports this end.
            (self.record.failure.cause, self.record.failure.is_retry_requested) = (None, false);
        } else {
            self.effects.push(Effect::ConfirmEnd(event));
        }
    }

    pub(super) fn report_event(&mut self, machine: &MachineName, event: ServerEvent) {
        let SupervisorEvent { server, token, attempt, what: kind } = event.event;
        let machine = machine.clone();

        // An exit code alone says little, so the preceding event is kept to explain the exit.
        let failure = &mut self.record.failure;
        let cause = match &kind {
            SupervisorEventKind::Unhealthy { why } | SupervisorEventKind::Failed { why } => {
                failure.cause.replace(why.clone())
            }
            SupervisorEventKind::Idle { cause } => failure.cause.replace(cause.to_string().into()),
            SupervisorEventKind::HookFailed { step, why, .. } => failure.cause.replace(why.context(step.name())),
            SupervisorEventKind::Stuck { .. } | SupervisorEventKind::NeedsReset { .. } => None,
            _ => failure.cause.take(),
        };
        let asks_for_retry = matches!(kind, SupervisorEventKind::HookFailed { outcome: HookOutcome::TryLater, .. });
        let is_retry_requested = std::mem::replace(&mut failure.is_retry_requested, asks_for_retry);

        let explain =
            |exit: Exit| Failure::from(cause.map_or_else(|| exit.to_string(), |cause| format!("{cause} ({exit})")));
        let status = |status| ServerReport::Status { status, restarts: attempt };
        let report = match kind {
            SupervisorEventKind::Started { pid } => status(ServerStatus::Starting { pid }),
            SupervisorEventKind::Ready { pid } => {
                info!(%server, %token, pid, "server is running");
                status(ServerStatus::Running { pid })
            }
            SupervisorEventKind::Unhealthy { why } => {
                if event.is_miss_tolerated {
                    let miss = ServerCommand::TolerateMiss { machine, server, why: why.clone() };
                    self.effects.push(Effect::Report(miss.into()));
                }
                status(ServerStatus::Unhealthy { pid: 0, why })
            }
            SupervisorEventKind::Idle { cause } => status(ServerStatus::Idle { pid: 0, cause }),
            // A crash would count against the restart policy, and could halt a rolling update.
            SupervisorEventKind::Exited { exit, restarts_in: Some(_), .. } if is_retry_requested => {
                status(ServerStatus::Restarting { why: explain(exit) })
            }
            SupervisorEventKind::Exited { exit, restarts_in: Some(wait), .. } => {
                let why = explain(exit);
                warn!(%server, %token, why = why.public(), ?wait, "server exited; restarting in place");
                ServerReport::Crashed { restarts: attempt + 1, why }
            }
            SupervisorEventKind::Exited { exit, certificate, restarts_in: None } => {
                if event.ran_out_of_lease {
                    self.effects.push(Effect::Report(ServerCommand::ExplainExit { machine, server, token }.into()));
                }
                ServerReport::Dead { certificate, failure: Some(explain(exit)) }
            }
            SupervisorEventKind::NeverBegan { certificate } => {
                info!(%server, %token, "the previous agent exited while starting the server");
                // The server is not at fault, so no failure is reported.
                ServerReport::Dead { certificate, failure: None }
            }
            SupervisorEventKind::GaveUp { why, certificate } => {
                warn!(%server, %token, why = why.public(), "giving up on running the server on this machine");
                ServerReport::Dead { certificate, failure: Some(why) }
            }
            SupervisorEventKind::DeadlinePassed { certificate } => {
                warn!(%server, %token, "server was killed at its deadline");
                ServerReport::Dead { certificate, failure: None }
            }
            SupervisorEventKind::Stuck { step, why } => {
                warn!(%server, %token, step = step.name(), why = why.public(), "server is dead, but releasing its resources failed");
                status(ServerStatus::Stuck { step: StuckStep::Hook(step), why })
            }
            SupervisorEventKind::NeedsReset { step, why } => {
                warn!(%server, %token, step = step.name(), why = why.public(), "cannot end the server; the machine may have to be reset");
                status(ServerStatus::Stuck { step, why })
            }
            _ => return debug!(%server, "nothing to report"),
        };

        if is_end(&report) && self.record.phase.token() == Some(token) {
            self.record.phase = Phase::Idle;
        }
        self.report(token, report);
    }
}

/// Returns whether no run follows the one of this event.
fn is_final(kind: &SupervisorEventKind) -> bool {
    matches!(
        kind,
        SupervisorEventKind::Exited { restarts_in: None, .. }
            | SupervisorEventKind::NeverBegan { .. }
            | SupervisorEventKind::GaveUp { .. }
            | SupervisorEventKind::DeadlinePassed { .. }
    )
}
