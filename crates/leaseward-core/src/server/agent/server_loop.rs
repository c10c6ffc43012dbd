//! Feeds the [`Reconciler`], and performs its effects. It decides nothing. The simulation runs this code too.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use leaseward_machine::supervisor::Phase;
use leaseward_machine::{Adopted, Error, SupervisorEvent, SupervisorEventKind};
use leaseward_os::TaskSet;
use leaseward_raft::net::wire::MachineView;
use leaseward_state::server::ServerSpec;
use leaseward_state::{Command, FencingToken, MachineName, ServerName};
use leaseward_sync::member::Report;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;
use tracing::debug;

use super::grants::{
    extend_deadlines, retire, {self},
};
use super::kills::Kills;
use super::reconciler::{Effect, Facts, Input, Reconciler, ServerEvent, Step};
use super::supervise::Supervise;
use super::views::follow_views;
use super::{RETRY_AFTER, held_mounts};
use crate::client::Client;
use crate::client::keepalive::{Keeper, SessionStatus};
use crate::machine::readiness::Readiness;
use crate::machine::reporter::Reporter;

/// The shortest pause between two listings of the connections to floating addresses.
const CLIENTS_EVERY: Duration = Duration::from_secs(3);

/// On a busy host, the pause is this many times as long as the listing, which thus takes at most 2% of a processor.
const CLIENTS_PAUSE_FACTOR: u32 = 50;

/// The longest pause, in case a listing had to wait for a thread.
const CLIENTS_PAUSE_MAX: Duration = Duration::from_secs(60);

/// What outlasts a [`ServerLoop`].
pub struct LoopContext<'a, S> {
    /// This machine.
    pub machine: &'a MachineName,
    /// The client of the session's renewals.
    pub client: &'a Client,
    /// The session.
    pub keepalive: &'a Keeper,
    /// The machine's servers.
    pub supervisor: &'a S,
    /// The supervisor's events.
    pub events: &'a mut mpsc::Receiver<SupervisorEvent>,
    /// The queue of reports to the cluster.
    pub reports: &'a mpsc::Sender<Command>,
    /// The kills that operators have requested.
    pub kills: Kills,
    /// What load balancers probe, if any do.
    pub readiness: Option<Arc<Readiness>>,
}

/// Why [`ServerLoop::wait`] has returned.
pub struct Wakeup(Option<Input>);

/// Runs the servers of one session. Call [`Self::wait`] and [`Self::act`] in turn, until the session is over.
pub struct ServerLoop<'a, S> {
    context: LoopContext<'a, S>,
    reconciler: Reconciler,
    status: watch::Receiver<SessionStatus>,
    views: watch::Receiver<MachineView>,
    next_pass: Instant,
    next_scan: Instant,
    /// When the listing of connections began, while it runs.
    scanning_since: Option<Instant>,
    /// The effects that run in the background.
    steps: TaskSet<Option<Input>>,
    /// The tasks that probe the addresses of the servers for which this machine has prepared.
    address_watches: BTreeMap<ServerName, TaskSet<()>>,
    /// No server starts until this is cancelled. In a resumed session, the leader counts on the previous agent's fence
    /// level until it has the new profile, and this agent may have no watchdog.
    pub(super) profile_sent: Option<CancellationToken>,
    _helpers: TaskSet<()>,
}

impl<'a, S: Supervise> ServerLoop<'a, S> {
    /// Begins to follow the machine's orders and renewals. `adopted` are the servers that already run.
    #[must_use]
    pub fn new(context: LoopContext<'a, S>, adopted: &[Adopted]) -> Self {
        let LoopContext { machine, client, keepalive, supervisor, .. } = context;
        let (publish, views) = watch::channel(MachineView::default());
        let configure = {
            let supervisor = supervisor.clone();
            move |view: &MachineView| {
                let specs = view.orders.iter().filter_map(|order| Some((&order.server, order.action.spec()?)));
                supervisor.set_address_settings(&specs.collect::<Vec<_>>());
            }
        };

        // Separate tasks, so that a wait in this loop delays neither the polls nor the extension of deadlines.
        let mut helpers = TaskSet::new();
        let reporter = Reporter { client: client.clone(), machine: machine.clone(), session: keepalive.session() };
        helpers.spawn(follow_views(
            client.sharing(),
            machine.clone(),
            keepalive.ttl(),
            keepalive.session_status(),
            publish,
            configure,
        ));
        helpers.spawn(held_mounts::follow(reporter, supervisor.clone(), views.clone()));
        helpers.spawn(extend_deadlines(supervisor.clone(), keepalive.session_status()));

        let now = Instant::now();
        Self {
            context,
            reconciler: Reconciler::new(machine.clone(), keepalive.session(), adopted, now),
            status: keepalive.session_status(),
            views,
            next_pass: now,
            next_scan: now,
            scanning_since: None,
            steps: TaskSet::new(),
            address_watches: BTreeMap::new(),
            profile_sent: None,
            _helpers: helpers,
        }
    }

    /// Watches the machine's newest view.
    #[must_use]
    pub fn views(&self) -> watch::Receiver<MachineView> {
        self.views.clone()
    }

    /// Returns whether the session has ended.
    #[must_use]
    pub fn is_over(&self) -> bool {
        self.status.borrow().over || self.status.has_changed().is_err()
    }

    pub(super) fn has_instances(&self) -> bool {
        self.reconciler.has_instances()
    }

    /// Records the status of a config set, for which a start may be waiting.
    pub(super) fn record_set(&mut self, report: &Report) {
        self.reconciler.sets.record(report);
        self.next_pass = Instant::now();
    }

    /// Cancels the starts in flight. Returns the specs of the servers that are running or ordered to run.
    pub(super) async fn into_specs(mut self) -> BTreeMap<ServerName, ServerSpec> {
        self.steps.shutdown().await;
        self.reconciler.specs()
    }

    /// Waits until something has happened, or a pass is due. Cancel safe.
    pub async fn wait(&mut self) -> Wakeup {
        Wakeup(tokio::select! {
            _ = self.status.changed() => None,
            Ok(()) = self.views.changed() => Some(Input::View(self.views.borrow_and_update().clone())),
            Some(event) = self.context.events.recv() => Some(Input::Event(self.describe(event))),
            Some(step) = self.steps.join_next() => step.ok().flatten().filter(|input| {
                let (reports, Input::Clients(_)) = (self.context.reports, input) else { return true };
                let cost = self.scanning_since.take().map(|since| since.elapsed()).unwrap_or_default();
                self.next_scan = Instant::now() + (cost * CLIENTS_PAUSE_FACTOR).clamp(CLIENTS_EVERY, CLIENTS_PAUSE_MAX);
                // The next scan repeats a list of clients, so it leaves room for reports that are sent only once.
                reports.capacity() > reports.max_capacity() / 2
            }),
            () = sleep_until(self.next_scan), if self.scanning_since.is_none() => {
                self.next_scan = Instant::now() + CLIENTS_EVERY;
                Some(Input::ScanDue)
            }
            () = sleep_until(self.next_pass) => None,
        })
    }

    /// Acts on what has happened, and makes a pass over the orders. Not cancel safe.
    pub async fn act(&mut self, Wakeup(input): Wakeup) {
        if let Some(input) = input {
            let effects = self.reconciler.handle(Instant::now(), input);
            self.perform_all(effects).await;
        }
        if self.is_over() {
            return;
        }

        let (now, facts) = (Instant::now(), self.facts());
        let effects = self.reconciler.reconcile(now, &facts);
        self.next_pass =
            self.reconciler.next_pass(now, &facts.grants).into_iter().fold(now + RETRY_AFTER, Instant::min);
        self.perform_all(effects).await;
    }

    fn facts(&mut self) -> Facts {
        let LoopContext { supervisor, kills, readiness, .. } = &self.context;
        let orders = self.reconciler.view().orders.iter();
        let mut grants = grants::read(*supervisor, &self.status.borrow_and_update());
        grants.is_in_doubt |= self.profile_sent.as_ref().is_some_and(|sent| !sent.is_cancelled());
        Facts {
            grants,
            held_mounts: supervisor.held_mounts().borrow().iter().map(|(name, it)| (name.clone(), it.token)).collect(),
            kills: orders
                .filter_map(|order| kills.overriding(order).map(|kill| (order.server.clone(), kill)))
                .collect(),
            is_probed: readiness.is_some(),
        }
    }

    fn describe(&self, event: SupervisorEvent) -> ServerEvent {
        let (supervisor, server) = (self.context.supervisor, &event.server);
        let (is_miss_tolerated, ran_out_of_lease) = match event.what {
            SupervisorEventKind::Unhealthy { .. } => (supervisor.is_miss_tolerated(server), false),
            SupervisorEventKind::Exited { exit, restarts_in: None, .. } => {
                (false, supervisor.ran_out_of_lease(server, exit))
            }
            _ => (false, false),
        };
        ServerEvent { event, is_miss_tolerated, ran_out_of_lease }
    }

    async fn perform_all(&mut self, effects: Vec<Effect>) {
        let mut effects = VecDeque::from(effects);
        while let Some(effect) = effects.pop_front() {
            if let Some(input) = self.perform(effect).await {
                effects.extend(self.reconciler.handle(Instant::now(), input));
            }
        }
    }

    /// Returns the effect's result, unless that comes later.
    async fn perform(&mut self, effect: Effect) -> Option<Input> {
        let (supervisor, reports) = (self.context.supervisor, self.context.reports);
        match effect {
            Effect::Retire(server, token) => retire(supervisor, &server, token).await,
            Effect::ConfirmEnd(end) => {
                let SupervisorEvent { server, token, attempt, .. } = &end.event;
                if supervisor.retire_if_over(server, *token).await {
                    return Some(Input::EndConfirmed(end));
                }
                debug!(%server, %token, attempt, "ignoring the exit of an earlier run; a new run has started");
            }
            Effect::Report(command) => drop(reports.send(command).await),
            Effect::ReportIfRoom(command) => drop(reports.try_send(command)),
            Effect::SetStopLead(lead) => supervisor.stop_before_deadlines(lead).await,
            Effect::CheckAllDead => {
                let servers = supervisor.status().await.ok()?;
                return servers.iter().all(|server| server.certificate.is_some()).then_some(Input::AllDead);
            }
            Effect::RenewNow => self.context.keepalive.renew_now(),
            Effect::Spawn(step) => self.spawn(step),
        }
        None
    }

    fn spawn(&mut self, step: Step) {
        let supervisor = self.context.supervisor.clone();
        match step {
            Step::Start(order) => self.steps.spawn(async move {
                let (server, token) = (order.server.clone(), order.token);
                supervisor.end_preparation(&server).await;
                let outcome = supervisor.start(*order).await;
                Some(started(&supervisor, server, token, outcome).await)
            }),
            Step::FailStart(server, token, why) => self.steps.spawn(async move {
                let error = Error::Launch { server: server.to_string(), why };
                Some(started(&supervisor, server, token, Err(error)).await)
            }),
            Step::Stop { server, token, mode, retires } => self.steps.spawn(async move {
                // Retiring first keeps a start in flight from launching after this stop.
                if retires {
                    retire(&supervisor, &server, token).await;
                }
                let outcome = supervisor.stop(&server, token, mode).await;
                Some(Input::Stopped { server, token, outcome })
            }),
            Step::Revise(server, token, spec, address_version) => self.steps.spawn(async move {
                supervisor.revise(&server, token, *spec, address_version).await;
                None
            }),
            Step::Pause(servers) => self.steps.spawn(async move {
                supervisor.pause(servers).await;
                None
            }),
            Step::Drain(server, token) => {
                let LoopContext { client, machine, readiness, .. } = &self.context;
                let (client, machine, readiness) = (client.another(), (*machine).clone(), readiness.clone());
                self.steps.spawn(async move {
                    readiness?.wait_if_drained(&client, &machine).await;
                    Some(Input::Drained(server, token))
                })
            }
            Step::Prepare(server, token, spec) => {
                let watch = self.address_watches.entry(server.clone()).or_default();
                let (watcher, watched) = (supervisor.clone(), spec.clone());
                watch.spawn(async move { watcher.watch_addresses(&watched).await });
                self.steps.spawn(async move {
                    let failure = supervisor.prepare(&server, &spec, token).await.err();
                    Some(Input::Prepared { server, token, failure })
                })
            }
            Step::EndPreparation(server) => {
                self.address_watches.remove(&server);
                self.steps.spawn(async move {
                    supervisor.end_preparation(&server).await;
                    None
                })
            }
            Step::ScanClients(servers) => {
                self.scanning_since = Some(Instant::now());
                self.steps.spawn_blocking(move || {
                    let found = supervisor.connections(&Vec::from_iter(servers.iter().map(|(.., ips)| &ips[..])));
                    let found = servers.into_iter().zip(found).map(|((server, token, _), open)| (server, token, open));
                    Some(Input::Clients(found.collect()))
                })
            }
        };
    }
}

async fn started(
    supervisor: &impl Supervise,
    server: ServerName,
    token: FencingToken,
    outcome: Result<(), Error>,
) -> Input {
    let may_be_alive = outcome.is_ok()
        || !supervisor.status().await.is_ok_and(|runs| {
            runs.iter().all(|run| (&run.server, run.token) != (&server, token) || run.phase == Phase::Over)
        });
    Input::Started { server, token, outcome, may_be_alive }
}
