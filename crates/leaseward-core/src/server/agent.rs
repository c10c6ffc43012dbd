//! The agent's main loop during a session: carries out orders, extends deadlines and reports status.
//!
//! Invariants:
//! - Orders are reconciled with what is running, so a lost or repeated order is harmless.
//! - A server starts only after a renewal, sent after the order was seen, is acknowledged with its token.
//! - Only acknowledged renewals extend deadlines, and only for tokens that the session holds.
//! - A token is retired before its instance is reported gone, because an earlier start may still be in flight.
//! - If the session cannot be renewed, servers get the stop signal one stop budget before their deadline. The kernel
//!   kills what remains at the deadline.

pub(crate) mod actions;
mod adoptions;
mod corrections;
pub(crate) mod disks;
mod grants;
pub(crate) mod hand_over;
mod held_mounts;
pub(crate) mod kills;
mod leaving;
pub(crate) mod network;
mod order_polls;
mod outcomes;
mod prepare;
mod sets;
mod standby;
mod units;
pub(crate) mod views;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::pin::pin;
use std::time::Duration;

use leaseward_node::address::connections;
use leaseward_node::{Adopted, NodeEvent, StopMode, Supervisor};
use leaseward_os::internal::TaskSet;
use leaseward_raft::net::wire::MachineView;
use leaseward_state::command::ServerReport;
use leaseward_state::internal::CheckKind;
use leaseward_state::limits::CLIENTS_KEPT_MAX;
use leaseward_state::order::{Action, Order};
use leaseward_state::server::{Certificate, Connection, HookStep, ServerSpec, ServerStatus};
use leaseward_state::{Command, FencingToken, Revision, ServerName, SetName};
use leaseward_sync::member::{Report, Wanted};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep_until, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use crate::client::Client;
use crate::client::keepalive::Keeper;
use crate::config::agent::wanted_sets;
use crate::machine::AgentConfig;
use crate::machine::handle::Requests;
use crate::machine::reporter::Reporter;
use grants::{extend_deadlines, renew_last, retire, start_granted};
use kills::{Kill, Kills};
use sets::{SetAvailability, Sets};
use views::follow_views;

/// The pause before a failed step is retried.
const RETRY_AFTER: Duration = Duration::from_millis(250);

/// The first pause before a deferred start is retried. It doubles up to [`RETRY_AFTER`].
const START_RETRY_FIRST: Duration = Duration::from_millis(10);

/// How long the agent waits for its servers to die after the session has ended.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);

/// How often the connections to floating addresses are listed.
const CLIENTS_EVERY: Duration = Duration::from_secs(3);

/// Why the loop ended.
pub(crate) enum Ended {
    /// The agent is stopping.
    Stopped,
    /// The session is over.
    SessionOver,
    /// A hand-over was requested. Holds the specs of the servers that may be running.
    HandOver(BTreeMap<ServerName, ServerSpec>),
}

/// The reconcile loop of one session.
pub(crate) struct Reconciler<'a> {
    pub(crate) config: &'a AgentConfig,
    pub(crate) client: &'a Client,
    pub(crate) supervisor: &'a Supervisor,
    pub(crate) requests: &'a Requests,
    pub(crate) kills: &'a Kills,
    pub(crate) events: &'a mut mpsc::Receiver<NodeEvent>,
    pub(crate) reports: &'a mpsc::Sender<Command>,
    pub(crate) wanted: &'a watch::Sender<Wanted>,
    pub(crate) synced: &'a mut mpsc::Receiver<Report>,
    /// The latest report of each config set. It outlives the session.
    pub(crate) set_reports: &'a mut BTreeMap<SetName, Report>,
    pub(crate) keeper: &'a Keeper,
}

/// The result of a background step.
enum Step {
    Started {
        order: Order,
        outcome: Result<(), leaseward_node::Error>,
    },
    Stopped {
        server: ServerName,
        token: FencingToken,
        outcome: Result<Certificate, leaseward_node::Error>,
        /// False for a restart in place, which keeps the token.
        report: bool,
    },
    /// Load balancers and client connections no longer delay the server's stop.
    Drained {
        server: ServerName,
        token: FencingToken,
    },
    /// The step needs no follow-up.
    Done,
    Prepared {
        server: ServerName,
        token: FencingToken,
        failure: Option<String>,
    },
    /// The connections to a server's floating addresses.
    Clients {
        server: ServerName,
        token: FencingToken,
        clients: Vec<Connection>,
    },
}

/// The agent's record of the servers on this machine.
#[derive(Default)]
struct LocalServers {
    adoptions: adoptions::Adoptions,
    running: BTreeMap<ServerName, (FencingToken, ServerSpec)>,
    /// Servers with a start or a stop in progress.
    busy: BTreeSet<ServerName>,
    /// Instances that the agent is stopping. Their exit is not a failure.
    ending: BTreeSet<(ServerName, FencingToken)>,
    /// The highest token of each server whose end was reported. Orders under it are ignored, because a view can predate
    /// the report.
    ended: BTreeMap<ServerName, FencingToken>,
    /// Starts in progress, with their tokens. A stop cancels them.
    starting: BTreeMap<ServerName, FencingToken>,
    /// Instances that are ordered to stop, and whether their drain has finished.
    leaving: BTreeMap<(ServerName, FencingToken), bool>,
    /// Starts that wait for a retry.
    deferred: BTreeMap<ServerName, DeferredStart>,
    /// Instances on other machines for which this machine is the failover target.
    prepared: BTreeMap<ServerName, FencingToken>,
    /// Tasks that monitor the addresses of the instances in `prepared`.
    watched: BTreeMap<ServerName, TaskSet<()>>,
    /// The paused servers, or `None` until the supervisor has been given them in this session.
    paused: Option<BTreeSet<ServerName>>,
    /// The client connections that were reported last.
    clients: BTreeMap<ServerName, Vec<Connection>>,
    /// Why the current run of a server is failing, if an event has said so.
    causes: BTreeMap<ServerName, String>,
    /// Servers whose latest event is a hook's request to retry later.
    retrying: BTreeSet<ServerName>,
    /// Instances whose latest event is a failed stop step. A start must not hide that status.
    stuck: BTreeMap<ServerName, FencingToken>,
    sets: Sets,
    units: units::OrderedUnits,
}

/// A start that is waiting for a retry, with its token and backoff state.
struct DeferredStart {
    token: FencingToken,
    since: Instant,
    until: Instant,
    pause: Duration,
}

impl LocalServers {
    /// Returns the specs of the servers that are running or ordered to run.
    fn into_specs(self, view: &MachineView) -> BTreeMap<ServerName, ServerSpec> {
        let ordered = view.orders.iter().filter_map(|order| match &order.action {
            Action::Run { spec, .. } => Some((order.server.clone(), (**spec).clone())),
            _ => None,
        });
        ordered.chain(self.running.into_iter().map(|(server, (_, spec))| (server, spec))).collect()
    }

    /// Records that the end of an instance was reported.
    fn ended(&mut self, server: &ServerName, token: FencingToken) {
        let last = self.ended.entry(server.clone()).or_insert(token);
        *last = token.max(*last);
    }

    /// Defers a start by `pause`, or else with exponential backoff. Returns when the start was first deferred.
    fn defer(&mut self, order: &Order, pause: Option<Duration>) -> Instant {
        let before = self.deferred.get(&order.server).filter(|before| before.token == order.token);
        let longer = || before.map_or(START_RETRY_FIRST, |before| (before.pause * 2).min(RETRY_AFTER));
        let (now, pause) = (Instant::now(), pause.unwrap_or_else(longer));
        let since = before.map_or(now, |before| before.since);
        self.deferred
            .insert(order.server.clone(), DeferredStart { token: order.token, since, until: now + pause, pause });
        since
    }
}

impl Reconciler<'_> {
    pub(crate) async fn run(mut self, adopted: &[Adopted], stop: &CancellationToken) -> Ended {
        let mut local = LocalServers::default();
        self.resend_set_reports(&mut local).await;
        for server in adopted {
            local.running.insert(server.server.clone(), (server.token, server.spec.clone()));
            local.adoptions.add(server);
        }

        // Separate tasks, so that a wait in this loop delays neither the polls nor the extension of deadlines.
        let mut helpers = TaskSet::new();
        let (publish, mut views) = watch::channel(MachineView::default());
        let (supervisor, ordered_units) = (self.supervisor.clone(), local.units.clone());
        helpers.spawn(follow_views(
            self.client.sharing(),
            self.config.machine.clone(),
            self.keeper.ttl(),
            self.keeper.standing(),
            publish,
            move |revision, extensions| {
                supervisor.set_extensions(&extensions);
                ordered_units.set(revision, &extensions);
            },
        ));
        helpers.spawn(corrections::follow(self.client.another(), self.config.machine.clone(), self.supervisor.clone()));
        let (machine, session) = (self.config.machine.clone(), self.keeper.session());
        let reporter = Reporter { client: self.client.clone(), machine, session };
        helpers.spawn(units::follow(reporter.clone(), self.supervisor.clone(), views.clone(), self.keeper.standing()));
        for kind in [CheckKind::Standby, CheckKind::Preference] {
            let (reporter, supervisor) = (reporter.clone(), self.supervisor.clone());
            helpers.spawn(standby::follow(kind, reporter, supervisor, views.clone(), self.keeper.standing()));
        }
        helpers.spawn(held_mounts::follow(reporter, self.supervisor.clone(), views.clone()));
        let mut client_scans = interval(CLIENTS_EVERY);
        client_scans.set_missed_tick_behavior(MissedTickBehavior::Delay);
        helpers.spawn(extend_deadlines(self.supervisor.clone(), self.keeper.standing()));

        let mut steps: TaskSet<Step> = TaskSet::new();
        let mut status = self.keeper.standing();
        let (mut shim_budget, mut is_stopping) = (None, false);
        let mut previous = MachineView::default();
        let mut tick = Instant::now() + RETRY_AFTER;
        // The loop goes on meanwhile, because a planned move needs it to stop the service's companions.
        let mut hand_over =
            pin!(hand_over::prepare_hand_over(self.requests, self.client.another(), &self.config.machine, self.keeper));

        loop {
            self.requests.begin_iteration();

            // After the TTL was raised, the remaining time still follows the old one until the next renewal.
            let budget = super::outage::stop_budget(status.borrow().validity.ttl(), false);
            if shim_budget.replace(budget) != Some(budget) {
                // Later than the agent's own stop, so that a shim acts only if the agent does not.
                self.supervisor.stop_before_deadlines(budget.mul_f64(0.8)).await.ok();
            }

            let left = status.borrow_and_update().remaining();
            if status.borrow().over {
                self.requests.leave_loop();
                self.end_everything().await;
                return Ended::SessionOver;
            }

            // Servers are stopped once per outage. A renewal that restores the margin ends the outage.
            if left > budget {
                is_stopping = false;
            } else if !is_stopping {
                is_stopping = true;
                self.stop_in_time(&mut local, &mut steps, left);
            }
            if left.is_zero() && self.everything_is_dead().await {
                // The cluster is unreachable. Either the leader ends the session, or renewals resume.
                local.running.clear();
            }

            let stop_at = Instant::now() + left.saturating_sub(budget).max(Duration::from_millis(5));
            tokio::select! {
                () = stop.cancelled() => {
                    // The servers outlive this agent, so the next one needs time to adopt them.
                    if !local.running.is_empty() && !self.config.renewed_while_stopping.is_zero() {
                        renew_last(self.supervisor, self.keeper).await;
                    }
                    return Ended::Stopped;
                }
                () = &mut hand_over => {
                    // No start may be in flight when the hand-over begins.
                    steps.shutdown().await;
                    return Ended::HandOver(local.into_specs(&views.borrow()));
                }
                changed = status.changed() => if changed.is_err() { return Ended::SessionOver },
                changed = views.changed() => {
                    if changed.is_ok() {
                        let view = views.borrow_and_update().clone();
                        self.want_sets(&view);
                        self.reconcile(&view, &mut local, &mut steps);
                        // The view does not show services. Their workers learn of a change from a renewal.
                        if !view.orders.is_empty() && view.sets == previous.sets {
                            self.keeper.renew_now();
                        }
                        previous = view;
                    }
                }
                Some(event) = self.events.recv() => self.handle_event(event, &mut local).await,
                Some(report) = self.synced.recv() => {
                    self.synced(report, &mut local).await;
                    // A start may be waiting for this config set.
                    let view = views.borrow().clone();
                    self.reconcile(&view, &mut local, &mut steps);
                }
                Some(done) = steps.join_next() => {
                    if let Ok(step) = done {
                        self.step_done(step, &mut local).await;
                        // A deferred start may be due before the next regular tick.
                        tick = local.deferred.values().map(|deferred| deferred.until).fold(tick, Instant::min);
                    }
                    let view = views.borrow().clone();
                    self.reconcile(&view, &mut local, &mut steps);
                }
                () = sleep_until(stop_at), if !is_stopping => {}
                _ = client_scans.tick() => self.scan_clients(&mut local, &mut steps),
                () = sleep_until(tick) => {
                    tick = Instant::now() + RETRY_AFTER;
                    for report in local.adoptions.overdue(Instant::now()) {
                        self.reports.send(report).await.ok();
                    }
                    let view = views.borrow().clone();
                    self.reconcile(&view, &mut local, &mut steps);
                }
            }
        }
    }

    fn want_sets(&self, view: &MachineView) {
        let wanted = wanted_sets(view);
        if view.revision > Revision(0) {
            self.config.readiness.has(wanted.keys());
        }
        self.wanted.send_if_modified(|current| {
            let changed = *current != wanted;
            *current = wanted;
            changed
        });
    }

    /// Compares what is ordered with what runs, and closes the gap in the background.
    fn reconcile(&self, view: &MachineView, local: &mut LocalServers, steps: &mut TaskSet<Step>) {
        // No view has arrived yet. The empty placeholder does not mean that nothing is ordered.
        if view.revision == Revision(0) {
            return;
        }

        self.update_pauses(view, local, steps);
        self.prepare(view, local, steps);
        for order in &view.orders {
            self.reconcile_order(view, local, steps, order);
        }
        self.stop_surplus(view, local, steps);
    }

    /// Begins the next step that one order needs, if any.
    fn reconcile_order(&self, view: &MachineView, local: &mut LocalServers, steps: &mut TaskSet<Step>, order: &Order) {
        // The cluster may count on this instance to take over an earlier one's mounts. Until it has them, a report of
        // its end would free the server for other machines while the disk is mounted here.
        let held = leaseward_node::internal::held_mounts(self.supervisor);
        if held.borrow().get(&order.server).is_some_and(|mounts| mounts.token < order.token) {
            return;
        }

        // The log records an operator's kill as an ordinary stop. An announced kill holds back that stop, so that
        // `pre_stop` does not run. A confirmed kill does not wait for the step in progress.
        if let Some(kill) = self.kills.overriding(order) {
            if kill == Kill::Confirmed {
                local.starting.remove(&order.server);
                local.busy.remove(&order.server);
                self.stop(local, steps, &order.server, order.token, StopMode::Force, true);
            }
            return;
        }

        // A start can take long, so a stop cancels it.
        let cancels_start = !matches!(order.action, Action::Run { .. } | Action::Prepare { .. })
            && local.starting.get(&order.server) == Some(&order.token);
        if cancels_start {
            local.starting.remove(&order.server);
            local.busy.remove(&order.server);
        }

        // The view can predate the report of the instance's end. A busy server is reconciled when its step ends.
        let ended = local.ended.get(&order.server).is_some_and(|token| *token >= order.token);
        if ended || local.busy.contains(&order.server) {
            return;
        }

        let running = local.running.get(&order.server);
        match &order.action {
            Action::Run { spec, .. } => match running {
                // The ordered instance runs, and any change of its spec applies without a restart.
                Some((token, running_spec)) if *token == order.token && running_spec.runs_alike(spec) => {
                    if *running_spec != **spec {
                        local.running.insert(order.server.clone(), (order.token, (**spec).clone()));
                        let (supervisor, order) = (self.supervisor.clone(), order.clone());
                        steps.spawn(async move {
                            if let Action::Run { spec, .. } = order.action {
                                supervisor.revise(&order.server, order.token, *spec).await.ok();
                            }
                            Step::Done
                        });
                    }
                }
                // This stop is not reported, so the token stays valid and a later pass starts the new spec.
                Some((token, _)) if *token == order.token => {
                    info!(server = %order.server, "server spec changed; restarting in place");
                    let mode = StopMode::Graceful { grace: Duration::from_millis(spec.stop_grace_ms) };
                    self.stop(local, steps, &order.server, *token, mode, false);
                }
                // The local instance belongs to another placement, and must be gone before the ordered one starts.
                Some((token, _)) => {
                    let token = *token;
                    self.stop(local, steps, &order.server, token, StopMode::Force, true);
                }
                None => self.start(view, local, steps, order),
            },
            // A drained machine first leaves its load balancers.
            Action::Stop { .. } if !self.may_stop(order, local, steps) => {}
            Action::Stop { grace_ms } => {
                let mode = StopMode::Graceful { grace: Duration::from_millis(*grace_ms) };
                self.stop(local, steps, &order.server, order.token, mode, true);
            }
            Action::Kill => self.stop(local, steps, &order.server, order.token, StopMode::Force, true),
            // A local instance belongs to an older placement, and `stop_surplus` stops it.
            Action::Prepare { .. } => {}
        }
    }

    /// Kills the instances that have no order. Their servers were moved or removed in the meantime.
    fn stop_surplus(&self, view: &MachineView, local: &mut LocalServers, steps: &mut TaskSet<Step>) {
        let assigned = view.orders.iter().filter(|order| !matches!(order.action, Action::Prepare { .. }));
        let ordered: BTreeSet<_> = assigned.map(|order| (&order.server, order.token)).collect();

        // A view that is older than a token cannot contain its order, so it says nothing about that instance.
        let surplus: Vec<_> = local
            .running
            .iter()
            .filter(|(server, (token, _))| {
                !ordered.contains(&(*server, *token))
                    && token.revision() <= view.revision
                    && !local.busy.contains(*server)
            })
            .map(|(server, (token, _))| (server.clone(), *token))
            .collect();
        for (server, token) in surplus {
            self.stop(local, steps, &server, token, StopMode::Force, true);
        }
    }

    /// Lists the connections to floating addresses, so that the next owner can make those clients reconnect.
    fn scan_clients(&self, local: &mut LocalServers, steps: &mut TaskSet<Step>) {
        let LocalServers { running, clients, .. } = local;
        clients.retain(|server, _| running.contains_key(server));
        for (server, (token, spec)) in running {
            let tickled = spec.addresses.iter().filter(|address| address.tickle);
            let ips: Vec<IpAddr> = tickled.filter_map(|address| address.ip.parse().ok()).collect();
            if ips.is_empty() {
                continue;
            }

            let (server, token) = (server.clone(), *token);
            steps.spawn_blocking(move || {
                let sockets = ips.into_iter().filter_map(|ip| connections(ip).ok()).flatten();
                let mut clients: Vec<_> =
                    sockets.map(|(local_address, peer)| Connection { local: local_address, peer }).collect();
                // Sorted, so that the same connections compare equal and are not reported again.
                clients.sort_unstable();
                clients.truncate(CLIENTS_KEPT_MAX);
                Step::Clients { server, token, clients }
            });
        }
    }

    /// Gives the supervisor the paused servers. This also clears pauses from an earlier session.
    fn update_pauses(&self, view: &MachineView, local: &mut LocalServers, steps: &mut TaskSet<Step>) {
        // An order to stop does not end a pause. A unit that the operator has stopped would start just before that
        // stop.
        let is_paused = |order: &&Order| match order.action {
            Action::Run { paused, .. } => paused,
            Action::Stop { .. } | Action::Kill => {
                local.paused.as_ref().is_some_and(|paused| paused.contains(&order.server))
            }
            Action::Prepare { .. } => false,
        };
        let paused_servers: BTreeSet<_> =
            view.orders.iter().filter(is_paused).map(|order| order.server.clone()).collect();
        if local.paused.as_ref() == Some(&paused_servers) {
            return;
        }

        local.paused = Some(paused_servers.clone());
        let supervisor = self.supervisor.clone();
        steps.spawn(async move {
            let paused: Vec<_> = paused_servers.iter().map(ToString::to_string).collect();
            if supervisor.hold(paused_servers).await.is_ok() && !paused.is_empty() {
                info!(servers = paused.join(", "), "leaving paused servers unchanged");
            }
            Step::Done
        });
    }

    fn start(&self, view: &MachineView, local: &mut LocalServers, steps: &mut TaskSet<Step>, order: &Order) {
        debug_assert!(!local.busy.contains(&order.server), "a start waits for the server's previous step");
        debug_assert!(!local.running.contains_key(&order.server), "the old instance stops before a new one starts");
        debug_assert!(local.ended.get(&order.server) < Some(&order.token), "an ended instance never starts again");

        let Action::Run { spec, clients, .. } = &order.action else { return };
        // If the units belong to another revision, a newer view is about to arrive.
        let Some(unit) = local.units.in_view(view, &order.server) else { return };
        let deferred = local.deferred.get(&order.server).filter(|deferred| deferred.token == order.token);
        let deferred = deferred.map(|deferred| deferred.until);
        if deferred.is_some_and(|until| Instant::now() < until) {
            return;
        }

        let is_stuck = local.stuck.get(&order.server) == Some(&order.token);
        let report_step = |step| {
            if is_stuck {
                return;
            }
            let report = ServerReport::Status { status: ServerStatus::Preparing { step }, restarts: 0 };
            let command = Command::ReportServer { server: order.server.clone(), token: order.token, report };
            self.reports.try_send(command).ok();
        };

        // A server that waits for config is not marked busy, so every pass checks its sets again.
        let needed = local.sets.needed_by(view, order, spec);
        if let SetAvailability::Awaited { set, is_new } = &needed {
            if *is_new {
                report_step(format!("waiting for config/{set}"));
            }
            return;
        }

        local.busy.insert(order.server.clone());
        local.starting.insert(order.server.clone(), order.token);
        if let SetAvailability::Missing(why) = needed {
            // Handled like any failed launch, so that the leader can try another machine.
            let outcome = Err(leaseward_node::Error::Launch { server: order.server.to_string(), why });
            steps.spawn(std::future::ready(Step::Started { order: order.clone(), outcome }));
            return;
        }

        // Reported only on the first attempt.
        if let Some(step) = preparing(spec).filter(|_| deferred.is_none()) {
            report_step(step);
        }

        // The order may be stale, so the start waits for a renewal that confirms its token. Renewing now shortens that
        // wait.
        let (supervisor, status) = (self.supervisor.clone(), self.keeper.standing());
        self.keeper.renew_now();
        let (order, spec, clients) = (order.clone(), (**spec).clone(), clients.clone());
        steps.spawn(async move {
            let outcome = start_granted(&supervisor, status, &order, spec, clients, unit).await;
            Step::Started { order, outcome }
        });
    }

    /// Begins to stop an instance, unless its server is busy. With `report`, the token is retired and the end is
    /// reported. Without it, the server can start again under the same token.
    fn stop(
        &self,
        local: &mut LocalServers,
        steps: &mut TaskSet<Step>,
        server: &ServerName,
        token: FencingToken,
        mode: StopMode,
        report: bool,
    ) {
        if !local.busy.insert(server.clone()) {
            return;
        }

        if local.ending.insert((server.clone(), token)) && report {
            // A full queue may drop this status, because the report of the end follows.
            let status = ServerReport::Status { status: ServerStatus::Stopping, restarts: 0 };
            let command = Command::ReportServer { server: server.clone(), token, report: status };
            self.reports.try_send(command).ok();
        }

        let (supervisor, server) = (self.supervisor.clone(), server.clone());
        steps.spawn(async move {
            // A start may still wait for its renewal. Retiring first keeps it from launching after this stop.
            if report {
                retire(&supervisor, &server, token).await;
            }
            // A kill does not wait for a stuck teardown, because a later order may need the agent's response.
            let outcome = match mode {
                StopMode::Force => supervisor.end(&server, token).await,
                _ => supervisor.stop(&server, token, mode).await,
            };
            Step::Stopped { server, token, outcome, report }
        });
    }

    /// Repeats the config reports in a new session, because the machine may have been removed while it was away.
    async fn resend_set_reports(&self, local: &mut LocalServers) {
        let reports: Vec<Report> = self.set_reports.values().cloned().collect();
        for report in reports {
            self.send_set_report(report, local).await;
        }
    }

    async fn synced(&mut self, report: Report, local: &mut LocalServers) {
        info!(set = %report.set, applied = report.applied, state = ?report.state, "config set status");
        self.set_reports.insert(report.set.clone(), report.clone());
        self.send_set_report(report, local).await;
    }

    async fn send_set_report(&self, report: Report, local: &mut LocalServers) {
        local.sets.record(&report);
        let machine = self.config.machine.clone();
        let Report { set, applied, state, terms } = report;
        self.reports.send(Command::ReportSyncUnder { machine, set, applied, state, terms: Box::new(terms) }).await.ok();
    }

    /// Stops all servers while there is still time to do so gracefully. Called when renewals fail.
    fn stop_in_time(&self, local: &mut LocalServers, steps: &mut TaskSet<Step>, left: Duration) {
        let running: Vec<_> = local.running.iter().map(|(server, (token, _))| (server.clone(), *token)).collect();
        for (server, token) in running {
            warn!(
                %server, left_ms = left.as_millis() as u64,
                "cannot renew the session; stopping the server before its deadline"
            );
            let mode = StopMode::InTime { grace: left.mul_f64(0.8) };
            self.stop(local, steps, &server, token, mode, true);
        }
    }

    async fn everything_is_dead(&self) -> bool {
        let status = self.supervisor.status().await;
        status.is_ok_and(|servers| servers.iter().all(|server| server.certificate.is_some()))
    }

    /// Kills all servers, because their leases ended with the session.
    async fn end_everything(&self) {
        let Ok(servers) = self.supervisor.status().await else { return };
        let mut kills = TaskSet::new();
        for server in servers.into_iter().filter(|server| server.certificate.is_none()) {
            let supervisor = self.supervisor.clone();
            kills.spawn(async move { supervisor.end(&server.server, server.token).await });
        }
        timeout(KILL_TIMEOUT, async { while kills.join_next().await.is_some() {} }).await.ok();
    }
}

/// Lists the resources to set up before a server starts, for its status.
fn preparing(spec: &ServerSpec) -> Option<String> {
    let steps_needed = [
        (!spec.mounts.is_empty(), "mount"),
        (!spec.addresses.is_empty(), "address"),
        (spec.hooks.contains_key(&HookStep::PreStart), "pre_start"),
    ];
    let steps_needed: Vec<_> =
        steps_needed.into_iter().filter(|(is_needed, _)| *is_needed).map(|(_, step_name)| step_name).collect();
    (!steps_needed.is_empty()).then(|| steps_needed.join(", "))
}

#[cfg(test)]
mod tests {
    use leaseward_node::limits::TRY_LATER_PAUSE;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn deferred_start_backs_off_and_resets_for_a_new_token() {
        let server = ServerName::new("pay").expect("a name");
        let order = |token| Order { server: server.clone(), token: FencingToken(token), action: Action::Kill };
        let mut local = LocalServers::default();
        let mut left = |order: &Order, pause| {
            local.defer(order, pause);
            local.deferred[&server].until - Instant::now()
        };
        let paused: Vec<Duration> = (0..8).map(|_| left(&order(7), None)).collect();
        assert_eq!((paused[0], paused[1], paused[7]), (START_RETRY_FIRST, START_RETRY_FIRST * 2, RETRY_AFTER));
        assert_eq!(left(&order(7), Some(TRY_LATER_PAUSE)), TRY_LATER_PAUSE);
        assert_eq!(left(&order(8), None), START_RETRY_FIRST);
    }
}
