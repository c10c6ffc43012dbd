//! Records and reports the results of background steps and supervisor events.
//!
//! Invariants:
//! - The end of an instance is reported once, under its token.
//! - A stop that the agent initiated is not a failure.

use std::time::Duration;

use leaseward_node::limits::TRY_LATER_PAUSE;
use leaseward_node::{HookOutcome, NodeEvent, NodeEventKind};
use leaseward_state::command::ServerReport;
use leaseward_state::internal::ServerCommand;
use leaseward_state::order::{Action, Order};
use leaseward_state::server::{Certificate, Exit, ServerStatus};
use leaseward_state::{Command, FencingToken, ServerName};
use tracing::{debug, info, warn};

use super::grants::{retire, retire_if_over};
use super::{LocalServers, Reconciler, Step};
use crate::limits::REPORTS_WAITING_MAX;

impl Reconciler<'_> {
    pub(super) async fn step_done(&self, step: Step, local: &mut LocalServers) {
        match step {
            Step::Done => {}
            Step::Drained { server, token } => drop(local.leaving.insert((server, token), true)),
            Step::Prepared { server, token, failure } => {
                // The preparation was cancelled or replaced while it ran.
                if local.prepared.get(&server) != Some(&token) {
                    return;
                }

                match &failure {
                    None => info!(%server, %token, "ready to take over the server"),
                    Some(what) => warn!(%server, %token, what, "failed to prepare for failover"),
                }
                let machine = self.config.machine.clone();
                self.reports.send(Command::ReportPrepared { machine, server, token, lacking: failure }).await.ok();
            }
            Step::Clients { server, token, clients } => {
                let runs = local.running.get(&server).is_some_and(|(running, _)| *running == token);
                // The next scan repeats this report, so it leaves queue space for reports that are sent only once.
                let has_capacity = self.reports.capacity() > REPORTS_WAITING_MAX / 2;
                if runs && has_capacity && local.clients.get(&server) != Some(&clients) {
                    local.clients.insert(server.clone(), clients.clone());
                    let command = Command::ReportServer { server, token, report: ServerReport::Clients(clients) };
                    self.reports.try_send(command).ok();
                }
            }
            Step::Started { order, outcome } => self.start_done(local, order, outcome).await,
            Step::Stopped { server, token, outcome, report } => {
                self.stop_done(local, server, token, outcome, report).await;
            }
        }
    }

    /// Records a started instance, or decides whether a failed start is retried here or reported to the leader.
    async fn start_done(&self, local: &mut LocalServers, order: Order, outcome: Result<(), leaseward_node::Error>) {
        debug_assert!(matches!(order.action, Action::Run { .. }), "only an order to run starts a server");

        // If a stop cancelled the start, that stop reports the outcome.
        if local.starting.get(&order.server) != Some(&order.token) {
            return;
        }
        local.starting.remove(&order.server);
        local.busy.remove(&order.server);

        let Action::Run { spec, .. } = &order.action else { return };
        match outcome {
            Ok(()) => {
                local.deferred.remove(&order.server);
                // A restart in place keeps the token, and an exit of the new run is a failure again.
                local.ending.retain(|(server, _)| *server != order.server);
                local.running.insert(order.server.clone(), (order.token, (**spec).clone()));
            }
            // A retry on this machine is unlikely to help, so the leader decides where the server goes next.
            Err(
                error @ (leaseward_node::Error::Launch { .. }
                | leaseward_node::Error::BadOrder { .. }
                | leaseward_node::Error::StaleToken { .. }
                | leaseward_node::Error::Io { .. }),
            ) => {
                // The report frees the lease, so an earlier attempt under this token must be over.
                let is_alive = |run: &leaseward_node::supervisor::ServerReport| {
                    run.server == order.server
                        && run.token == order.token
                        && run.phase != leaseward_node::supervisor::Phase::Over
                };
                if !self.supervisor.status().await.is_ok_and(|instances| !instances.iter().any(is_alive)) {
                    local.defer(&order, Some(TRY_LATER_PAUSE));
                    return;
                }

                self.report_not_started(local, order, error).await;
            }
            Err(error @ leaseward_node::Error::Retired { .. }) => {
                // The previous agent retired the token, and was about to report that.
                info!(
                    server = %order.server, token = %order.token, %error,
                    "token is retired; reporting the server absent"
                );
                self.report(local, order.server, order.token, ServerReport::Absent).await;
            }
            Err(leaseward_node::Error::Hook { outcome: HookOutcome::TryLater, why, .. }) => {
                debug!(server = %order.server, why, "a hook asked to retry the start later");
                local.defer(&order, Some(TRY_LATER_PAUSE));
            }
            Err(error @ (leaseward_node::Error::Remains { .. } | leaseward_node::Error::OtherTokenLives { .. })) => {
                // The obstacle may persist while another machine could run the server. A stop gets its full time.
                let since = local.defer(&order, None);
                if let leaseward_node::Error::Remains { why, .. } = &error
                    && local.stuck.insert(order.server.clone(), order.token) != Some(order.token)
                {
                    let status = ServerStatus::Stuck { step: "its previous instance".into(), why: why.clone() };
                    let report = ServerReport::Status { status, restarts: 0 };
                    self.report(local, order.server.clone(), order.token, report).await;
                }
                let hooks = spec.hooks.iter().filter(|(step, _)| step.is_stop_side());
                let stop_ms = match &error {
                    leaseward_node::Error::Remains { .. } => 0,
                    _ => spec.stop_grace_ms + hooks.map(|(_, hook)| hook.timeout_ms).sum::<u64>(),
                };
                if since.elapsed() > Duration::from_millis(spec.start_timeout_ms.saturating_add(stop_ms)) {
                    local.deferred.remove(&order.server);
                    self.report_not_started(local, order, error).await;
                }
            }
            Err(error @ leaseward_node::Error::Hook { .. }) => {
                self.report_not_started(local, order, error).await;
            }
            // For example, no renewal has confirmed the token yet.
            Err(error) => {
                debug!(server = %order.server, %error, "cannot start server yet; retrying");
                local.defer(&order, None);
            }
        }
    }

    async fn report_not_started(&self, local: &mut LocalServers, order: Order, error: leaseward_node::Error) {
        warn!(server = %order.server, token = %order.token, %error, "cannot start server on this machine");
        let report = ServerReport::NotStarted { why: error.to_string() };
        self.report(local, order.server, order.token, report).await;
    }

    /// Records the result of a stop. With `report`, it also reports the instance's end, if that is proven.
    async fn stop_done(
        &self,
        local: &mut LocalServers,
        server: ServerName,
        token: FencingToken,
        outcome: Result<Certificate, leaseward_node::Error>,
        report: bool,
    ) {
        local.busy.remove(&server);
        match outcome {
            Ok(certificate) => {
                local.running.remove(&server);
                if report {
                    self.report(local, server, token, ServerReport::Dead { certificate, failure: None }).await;
                }
            }
            Err(leaseward_node::Error::NotHere { .. }) => {
                // The instance never ran here, or its end was already reported.
                local.running.remove(&server);
                if report && self.can_find(token) {
                    self.report(local, server, token, ServerReport::Absent).await;
                } else if report {
                    // It may be alive under another run directory, so `Absent` could be a false proof of death.
                    debug!(%server, %token, "server of an earlier session not found; cannot confirm its death");
                    local.ended(&server, token);
                }
            }
            // The instance is dead, and the supervisor keeps releasing its resources.
            Err(leaseward_node::Error::Remains { .. }) => drop(local.running.remove(&server)),
            // The server is no longer busy, so the next pass can repeat the stop.
            Err(error) => warn!(%server, %token, %error, "failed to stop server; retrying"),
        }
    }

    pub(super) async fn handle_event(&self, event: NodeEvent, local: &mut LocalServers) {
        let NodeEvent { server, token, attempt, what: kind } = event;
        match kind {
            NodeEventKind::Stuck { .. } => local.stuck.insert(server.clone(), token),
            _ => local.stuck.remove(&server),
        };

        // Reporting an end frees the lease. The event may have waited in the queue while another run began under the
        // same token, so the supervisor must confirm the end as it retires the token.
        let is_own_stop = local.ending.contains(&(server.clone(), token));
        let is_end = matches!(
            kind,
            NodeEventKind::Exited { restarts_in: None, .. }
                | NodeEventKind::NeverBegan { .. }
                | NodeEventKind::GaveUp { .. }
                | NodeEventKind::DeadlinePassed { .. }
        );
        if is_end && !is_own_stop && !retire_if_over(self.supervisor, &server, token).await {
            debug!(%server, %token, attempt, "ignoring the exit of an earlier run; a new run has started");
            return;
        }

        // An exit code alone says little, so the preceding event is kept to explain the exit.
        let cause = match &kind {
            NodeEventKind::Unhealthy { why } | NodeEventKind::Failed { why } => {
                local.causes.insert(server.clone(), why.clone())
            }
            NodeEventKind::HookFailed { step, why, .. } => {
                local.causes.insert(server.clone(), format!("{}: {why}", step.name()))
            }
            NodeEventKind::Stuck { .. } => None,
            _ => local.causes.remove(&server),
        };
        let is_retry_requested = local.retrying.remove(&server);
        if matches!(kind, NodeEventKind::HookFailed { outcome: HookOutcome::TryLater, .. }) {
            local.retrying.insert(server.clone());
        }

        let explain = |exit: Exit| cause.map_or_else(|| exit.to_string(), |cause| format!("{cause} ({exit})"));
        let report = match kind {
            NodeEventKind::Started { pid } => {
                ServerReport::Status { status: ServerStatus::Starting { pid }, restarts: attempt }
            }
            NodeEventKind::Ready { pid } => {
                info!(%server, %token, pid, "server is running");
                ServerReport::Status { status: ServerStatus::Running { pid }, restarts: attempt }
            }
            NodeEventKind::Unhealthy { why } => {
                if leaseward_node::internal::is_miss_tolerated(self.supervisor, &server) {
                    let (machine, server, why) = (self.config.machine.clone(), server.clone(), why.clone());
                    self.reports.send(ServerCommand::TolerateMiss { machine, server, why }.into()).await.ok();
                }
                let pid = 0;
                ServerReport::Status { status: ServerStatus::Unhealthy { pid, why }, restarts: attempt }
            }
            // A crash would count against the restart policy, and could halt a rolling update.
            NodeEventKind::Exited { exit, restarts_in: Some(_), .. } if is_retry_requested => {
                ServerReport::Status { status: ServerStatus::Restarting { why: explain(exit) }, restarts: attempt }
            }
            NodeEventKind::Exited { exit, restarts_in: Some(wait), .. } => {
                let why = explain(exit);
                warn!(%server, %token, why, ?wait, "server exited; restarting in place");
                ServerReport::Crashed { restarts: attempt + 1, why }
            }
            // `stop_done` handles the end of an instance that the agent stopped.
            _ if is_end && is_own_stop => return,
            NodeEventKind::Exited { exit, certificate, restarts_in: None } => {
                local.running.remove(&server);
                if leaseward_node::internal::ran_out_of_lease(self.supervisor, &server, exit) {
                    let (machine, server) = (self.config.machine.clone(), server.clone());
                    self.reports.send(ServerCommand::ExplainExit { machine, server, token }.into()).await.ok();
                }
                ServerReport::Dead { certificate, failure: Some(explain(exit)) }
            }
            NodeEventKind::NeverBegan { certificate } => {
                info!(%server, %token, "the previous agent exited while starting the server");
                local.running.remove(&server);
                // The server is not at fault, so no failure is reported.
                ServerReport::Dead { certificate, failure: None }
            }
            NodeEventKind::GaveUp { why, certificate } => {
                warn!(%server, %token, why, "giving up on running the server on this machine");
                local.running.remove(&server);
                ServerReport::Dead { certificate, failure: Some(why) }
            }
            NodeEventKind::DeadlinePassed { certificate } => {
                warn!(%server, %token, "server was killed at its deadline");
                local.running.remove(&server);
                ServerReport::Dead { certificate, failure: None }
            }
            NodeEventKind::Stuck { step, why } => {
                warn!(%server, %token, step = step.name(), why, "server is dead, but releasing its resources failed");
                let status = ServerStatus::Stuck { step: step.name().to_owned(), why };
                ServerReport::Status { status, restarts: attempt }
            }
            other => {
                debug!(%server, ?other, "nothing to report");
                return;
            }
        };

        self.report(local, server, token, report).await;
    }

    /// Returns whether this agent would find an instance with this token. One from an earlier session may belong to a
    /// wiped or different run directory. Known deaths of such instances were reported when this session opened.
    fn can_find(&self, token: FencingToken) -> bool {
        token.revision() > self.keeper.session().opened()
    }

    async fn report(&self, local: &mut LocalServers, server: ServerName, token: FencingToken, report: ServerReport) {
        if local.adoptions.holds_back(&server, token, &report) {
            return;
        }

        // These reports let the leader reassign the server. The order stands until they are committed, so neither this
        // agent nor the next may start it again.
        if matches!(report, ServerReport::Dead { .. } | ServerReport::NotStarted { .. } | ServerReport::Absent) {
            local.ended(&server, token);
            retire(self.supervisor, &server, token).await;
        }
        self.reports.send(Command::ReportServer { server, token, report }).await.ok();
    }
}
