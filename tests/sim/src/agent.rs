//! A simulated agent: the real client and session keepalive, with a model of everything that they fence.
//!
//! It follows the real agent's rules. An order is only a hint. An instance starts only under an acknowledged renewal
//! that names its token. Its timer is armed before it executes and is extended by renewals that name the token. Its end
//! is reported once nothing of it remains. Nothing starts under a token that may already have been reported as gone.
//! Only mutants break these rules. Only the replicated store's instances crash, and they restart in place.

mod held_mounts;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use leaseward::client::Client;
use leaseward::client::clock::Moment;
use leaseward::client::keepalive::{Keeper, SessionStatus};
use leaseward::{FencingToken, MachineName, ServerName, SetName};
use leaseward_core::internal::{control_script_keeper, run_services};
use leaseward_raft::net::transport::Transport;
use leaseward_raft::net::wire::{MachineView, Renewal, Renewed};
use leaseward_raft::runtime::clock::{ClockKind, read};
use leaseward_raft::runtime::random::between;
use leaseward_state::command::{OpenMachine, ServerReport};
use leaseward_state::internal::MachineCommand;
use leaseward_state::machine::MachineProfile;
use leaseward_state::order::Action;
use leaseward_state::server::{Certificate, Exit, FenceLevel, ServerStatus};
use leaseward_state::session::Incarnation;
use leaseward_state::{Command, Reply, Revision, SessionId};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use self::held_mounts::{Decision, Held};
use crate::checker::{Checker, Shim};
use crate::host::{Host, Program};
use crate::member;
use crate::mutant::Mutant;
use crate::workload::placement::check_standby;
use crate::workload::services::Instances;
use crate::workload::store::StoreHosts;
use crate::workload::units::check_units;
use crate::workload::{Workload, liveness};

/// The kernel's longest delay in killing after a deadline: less than the grace period of its level.
const KILL_DELAY_MAX: Duration = Duration::from_millis(80);

/// The longest time that a start takes to reach the supervisor.
const START_MAX: Duration = Duration::from_millis(150);

/// The longest time to set up or tear down a server's resources.
const RESOURCE_SETUP_MAX: Duration = Duration::from_millis(15);

/// The time-out of a machine's watchdog, and how often it is petted.
const WATCHDOG: Duration = Duration::from_secs(1);
const PET_INTERVAL: Duration = Duration::from_millis(200);

/// An agent's configuration.
#[derive(Clone)]
pub struct Config {
    /// The addresses of the voters.
    pub voters: Vec<String>,
    /// The time to live of its session.
    pub ttl: Duration,
    /// Whether that is shorter than the TTL of the session that it resumes.
    pub shortens_ttl: bool,
    /// Servers that have a file system of their own. Then each machine has a watchdog.
    pub mounts: BTreeSet<ServerName>,
    /// The optional workloads. Those with a service run the real service agent.
    pub workloads: &'static [Workload],
    /// The rule that it breaks.
    pub mutant: Option<Mutant>,
}

/// Every second agent renews its session as a machine with a control script does, and has its stop budget.
pub(crate) fn has_control_script(host: &Host) -> bool {
    host.id().is_multiple_of(2)
}

/// Returns the program.
#[must_use]
pub fn program(config: Config, checker: Checker) -> Program {
    Arc::new(move |host| Box::pin(run(host, config.clone(), checker.clone())))
}

struct Agent {
    host: Arc<Host>,
    config: Config,
    checker: Checker,
    client: Client,
    machine: MachineName,
    boot_id: String,
    reports: mpsc::Sender<Command>,
    /// The versions that its config sets should have.
    desired: watch::Sender<BTreeMap<SetName, u64>>,
    /// Servers whose instances ended here, with the token.
    ended: BTreeMap<ServerName, FencingToken>,
    /// What was started by this process or one before it, and not yet seen dead.
    running: BTreeMap<ServerName, (u64, FencingToken)>,
    /// Starts that are under way, and under which token the last one of each server is.
    starts: JoinSet<Start>,
    starting: BTreeMap<ServerName, FencingToken>,
    /// The file systems of dead instances that another program keeps busy.
    held: BTreeMap<ServerName, Held>,
    decisions: JoinSet<Decision>,
}

/// A start that the grant allows.
struct Start {
    server: ServerName,
    token: FencingToken,
    deadline: Duration,
}

async fn run(host: Arc<Host>, config: Config, checker: Checker) {
    let client = Client::new(config.voters.clone(), Transport::PlainAnywhere);
    let Ok(machine) = MachineName::new(host.name()) else { return };
    let (reports, queue) = mpsc::channel(256);
    tokio::spawn(report(client.another(), queue));
    if !config.mounts.is_empty() {
        tokio::spawn(pet_watchdog(Arc::clone(&host), checker.clone(), config.mutant));
    }
    if config.mutant == Some(Mutant::Panic) {
        tokio::spawn(async { panic!("as it was told to") });
    }
    let (desired, sets) = watch::channel(BTreeMap::new());
    tokio::spawn(member::sync_sets(Arc::clone(&host), checker.clone(), sets, config.mutant));
    let boot_id = format!("{}-{}", host.name(), host.boots());
    let (ended, running, starts, starting, held, decisions) = Default::default();
    let mut agent = Agent {
        host,
        config,
        checker,
        client,
        machine,
        boot_id,
        reports,
        desired,
        ended,
        running,
        starts,
        starting,
        held,
        decisions,
    };
    loop {
        let keeper = agent.session().await;
        agent.checker.agent_renews(&agent.host, keeper.standing());
        agent.serve(&keeper).await;
    }
}

async fn report(client: Client, mut queue: mpsc::Receiver<Command>) {
    while let Some(command) = queue.recv().await {
        while client.write(command.clone()).await.is_err_and(|error| error.is_retryable()) {}
    }
}

/// Requests a shorter TTL until the cluster has accepted it.
async fn shorten_ttl(client: Client, machine: MachineName, session: SessionId, ttl: Duration) {
    let (began, ttl_ms) = (read(ClockKind::Boot), ttl.as_millis() as u64);
    loop {
        let waited_ms = read(ClockKind::Boot).saturating_sub(began).as_millis() as u64;
        let (machine, sequence) = (machine.clone(), began.as_nanos() as u64);
        match client.write(MachineCommand::SetTtl { machine, session, sequence, ttl_ms, waited_ms }.into()).await {
            Ok(Reply::Version(current)) if current == ttl_ms => return,
            Err(error) if !error.is_retryable() => return,
            _ => sleep(Duration::from_millis(200)).await,
        }
    }
}

/// Pets the watchdog while nothing here is overdue. Opening the device also pets it.
async fn pet_watchdog(host: Arc<Host>, checker: Checker, mutant: Option<Mutant>) {
    host.pet(WATCHDOG);
    loop {
        sleep(PET_INTERVAL).await;
        if mutant == Some(Mutant::Watchdog) || !checker.is_overdue(host.id(), read(ClockKind::Boot)) {
            host.pet(WATCHDOG);
        }
    }
}

async fn follow_views(client: Client, machine: MachineName, publish: watch::Sender<MachineView>) {
    loop {
        let (revision, turn) = (publish.borrow().revision, client.turn());
        match timeout(Duration::from_secs(2), client.view(&machine, revision)).await {
            Ok(Ok(view)) if view.revision > revision => drop(publish.send_replace(view)),
            Ok(Ok(_)) => {}
            Ok(Err(_)) => sleep(Duration::from_millis(50)).await,
            Err(_) => client.rotate(turn).await,
        }
    }
}

impl Agent {
    /// Returns the session of this boot, or a new one once the instances of an earlier one are dead.
    async fn session(&mut self) -> Keeper {
        let (id, boot) = (self.host.id(), self.host.boots());
        let saved = self.checker.saved_session(id, boot);
        (self.held, self.decisions) = Default::default();
        self.running =
            self.local_instances().into_iter().map(|(server, (number, token, _))| (server, (number, token))).collect();
        if let Some(session) = saved
            && let Some(sent) = self.resume(SessionId(session)).await
        {
            self.host.log(&format!("goes on with session {session}"));
            if self.config.shortens_ttl {
                tokio::spawn(shorten_ttl(
                    self.client.another(),
                    self.machine.clone(),
                    SessionId(session),
                    self.config.ttl,
                ));
            }
            return self.keeper(SessionId(session), sent);
        }
        let all_dead = self.kill_all().await || self.config.mutant == Some(Mutant::Sweep);
        let watchdog_ms = (!self.config.mounts.is_empty()).then_some(WATCHDOG.as_millis() as u64);
        let fence = if watchdog_ms.is_some() { FenceLevel::F4 } else { FenceLevel::F3 };
        let mut open = OpenMachine {
            machine: self.machine.clone(),
            incarnation: Incarnation { boot_id: self.boot_id.clone(), instance: self.checker.next_instance(id) },
            profile: MachineProfile { fence, watchdog_ms, ..MachineProfile::default() },
            swept: all_dead && saved.is_some(),
            ttl_ms: self.config.ttl.as_millis() as u64,
        };
        let is_site = self.config.workloads.contains(&Workload::Liveness);
        if is_site {
            liveness::describe(&mut open.profile, &self.host);
        }
        let sent = Moment::now();
        loop {
            if is_site {
                liveness::identify(&self.client, &open, &self.host, &self.checker).await;
            }
            if let Ok(Reply::Session(session)) = self.client.write(Command::OpenMachine(open.clone())).await {
                self.checker.save_session(id, boot, session.0);
                self.host.log(&format!("opens session {session}"));
                return self.keeper(session, sent);
            }
            sleep(Duration::from_millis(100)).await;
        }
    }

    fn keeper(&self, session: SessionId, sent: Moment) -> Keeper {
        let start = if has_control_script(&self.host) { control_script_keeper } else { Keeper::start };
        start(self.client.clone(), session, self.config.ttl, sent)
    }

    async fn resume(&self, session: SessionId) -> Option<Moment> {
        loop {
            let sent = Moment::now();
            let renewal = Renewal { session, known: Revision(0) };
            match self.client.renew(vec![renewal], Duration::from_secs(1)).await {
                Ok(Some(responses)) => return matches!(responses.first(), Some(Renewed::Alive { .. })).then_some(sent),
                Ok(None) | Err(_) => sleep(Duration::from_millis(50)).await,
            }
        }
    }

    /// Returns the instances here: their numbers and tokens, and whether they execute.
    fn local_instances(&self) -> BTreeMap<ServerName, (u64, FencingToken, bool)> {
        let found = self.checker.instances_on(self.host.id(), self.host.now());
        found.into_iter().map(|(number, found)| (found.server, (number, found.token, found.executes))).collect()
    }

    /// Kills everything. Returns whether nothing is left.
    async fn kill_all(&mut self) -> bool {
        for (server, (number, token)) in std::mem::take(&mut self.running) {
            self.kill(&server, number, token).await;
        }
        self.running.is_empty() && self.held.is_empty()
    }

    /// Kills an instance, and tears down its resources. Its end is reported once both are done.
    async fn kill(&mut self, server: &ServerName, number: u64, token: FencingToken) {
        let mut gone = self.checker.kill(number, self.host.now());
        if gone {
            sleep(between(Duration::ZERO, RESOURCE_SETUP_MAX)).await;
            gone = self.checker.tear_down(number);
            if !gone && self.config.workloads.contains(&Workload::Liveness) {
                self.held.insert(server.clone(), Held::new(number, token));
                return;
            }
        }
        if !gone {
            self.checker.count("copies that stay");
            self.running.insert(server.clone(), (number, token));
            if self.config.mutant != Some(Mutant::Certificate) {
                return;
            }
        }
        self.host.log(&format!("killed {server} under {token}"));
        let certificate =
            Certificate { token, boot_id: self.boot_id.clone(), proven_at_boottime_ns: 0, exit: Exit::Signal(9) };
        self.report_end(server, token, ServerReport::Dead { certificate, failure: None });
    }

    /// Reports the end of an instance. Nothing starts under its token afterwards, even in a later process of this boot.
    fn report_end(&mut self, server: &ServerName, token: FencingToken, report: ServerReport) {
        self.ended.insert(server.clone(), token);
        self.checker.retire(self.host.id(), self.host.boots(), server, token);
        self.reports.try_send(Command::ReportServer { server: server.clone(), token, report }).ok();
    }

    async fn serve(&mut self, keeper: &Keeper) {
        let mut helpers = JoinSet::new();
        let (publish, mut views) = watch::channel(MachineView::default());
        helpers.spawn(follow_views(self.client.another(), self.machine.clone(), publish));
        let instances = Instances { host: Arc::clone(&self.host), checker: self.checker.clone() };
        let has_store = self.config.workloads.contains(&Workload::Store);
        if has_store {
            let hosts = StoreHosts::new(instances);
            helpers.spawn(run_services(self.client.another(), self.machine.clone(), hosts, keeper.standing()));
        } else if self.config.workloads.contains(&Workload::Services) {
            helpers.spawn(run_services(self.client.another(), self.machine.clone(), instances, keeper.standing()));
        }
        if self.config.workloads.contains(&Workload::Placement) {
            let (host, checker) = (Arc::clone(&self.host), self.checker.clone());
            helpers.spawn(check_units(
                Arc::clone(&host),
                checker.clone(),
                self.client.another(),
                keeper.session(),
                views.clone(),
            ));
            helpers.spawn(check_standby(host, checker, self.client.another(), keeper.session(), views.clone()));
        }
        if self.config.workloads.contains(&Workload::Liveness) {
            let (host, checker, session) = (Arc::clone(&self.host), self.checker.clone(), keeper.session());
            helpers.spawn(check_units(
                Arc::clone(&host),
                checker.clone(),
                self.client.another(),
                session,
                views.clone(),
            ));
            helpers.spawn(liveness::check_preference(host, checker, self.client.another(), session, views.clone()));
        }
        let (mut reported, mut seen) = (BTreeMap::new(), Revision(0));
        let mut session_status = keeper.standing();
        loop {
            let status = session_status.borrow_and_update().clone();
            if status.over {
                self.checker.session_over(self.host.now(), self.host.name());
                self.kill_all().await;
                return;
            }
            self.extend(&status);
            // Instances that their own timers killed.
            let found = self.local_instances();
            let is_executing = |server: &ServerName| found.get(server).is_some_and(|(.., executes)| *executes);
            let died: Vec<_> = self.running.extract_if(.., |server, _| !is_executing(server)).collect();
            for (server, (number, token)) in died {
                self.kill(&server, number, token).await;
            }
            let view = views.borrow_and_update().clone();
            if has_store {
                self.report_attempts(&mut reported);
                // The workers of services learn of a change from a renewal.
                if std::mem::replace(&mut seen, view.revision) < view.revision {
                    keeper.renew_now();
                }
            }
            self.follow_held_mounts(&view, keeper.session());
            self.reconcile(&view, &status, keeper).await;
            let live = view.sets.iter().filter_map(|(set, order)| Some((set.clone(), order.live?.number))).collect();
            let ignores_updates = self.config.mutant == Some(Mutant::Newest);
            self.desired.send_if_modified(|desired: &mut BTreeMap<SetName, u64>| {
                let changed = view.revision > Revision(0)
                    && *desired != live
                    && !(ignores_updates && desired.len() == live.len());
                if changed {
                    *desired = live;
                }
                changed
            });
            tokio::select! {
                biased;
                _ = session_status.changed() => {}
                _ = views.changed() => {}
                Some(Ok(start)) = self.starts.join_next() => self.execute(start).await,
                Some(Ok(decision)) = self.decisions.join_next() => self.apply_decision(decision),
                () = sleep(Duration::from_millis(100)) => {}
            }
        }
    }

    /// Reports the instances that were adopted, have crashed or have restarted in place.
    fn report_attempts(&self, reported: &mut BTreeMap<u64, (u32, bool)>) {
        for (server, &(number, token)) in &self.running {
            let (restarts, is_ready) = self.checker.attempt(self.host.now(), self.host.id(), number);
            let before = reported.insert(number, (restarts, is_ready)).unwrap_or_default();
            let crashed = (before.0 < restarts).then(|| ServerReport::Crashed { restarts, why: "signal 9".into() });
            let running = ServerReport::Status { status: ServerStatus::Running { pid: 1 }, restarts };
            for report in crashed.into_iter().chain((is_ready && before != (restarts, true)).then_some(running)) {
                self.reports.try_send(Command::ReportServer { server: server.clone(), token, report }).ok();
            }
        }
    }

    /// Returns until when instances may execute, on the boot clock.
    fn deadline(&self, session_status: &SessionStatus) -> Option<Duration> {
        // Read the clock first, so that a stall between the two readings can only shorten the deadline.
        let now = read(ClockKind::Boot);
        if self.config.mutant == Some(Mutant::Sending) {
            return Some(now + self.config.ttl);
        }
        let remaining = session_status.remaining();
        (!remaining.is_zero()).then_some(now + remaining)
    }

    fn extend(&self, session_status: &SessionStatus) {
        if let Some(deadline) = self.deadline(session_status).filter(|_| session_status.renewals > 0) {
            // Only what the session holds, whatever else is here.
            let extends_all = self.config.mutant == Some(Mutant::Held);
            let is_held =
                |server: &ServerName, token| extends_all || session_status.held.get(&server.lease()) == Some(&token);
            self.checker.extend(self.host.id(), deadline, is_held);
        }
    }

    async fn reconcile(&mut self, view: &MachineView, session_status: &SessionStatus, keeper: &Keeper) {
        if view.revision == Revision(0) {
            return;
        }
        for order in &view.orders {
            if self.ended.get(&order.server).is_some_and(|token| *token >= order.token) || self.is_held_back(order) {
                continue;
            }
            let instance = self.running.get(&order.server).copied();
            match (&order.action, instance) {
                (Action::Run { .. }, Some((_, token))) if token == order.token => {}
                (Action::Run { .. }, None) if self.starting.get(&order.server) == Some(&order.token) => {}
                (Action::Run { .. }, None) => {
                    let is_granted = session_status.held.get(&order.server.lease()) == Some(&order.token);
                    if is_granted || self.config.mutant == Some(Mutant::Grant) {
                        self.start(&order.server, order.token, session_status);
                    } else {
                        keeper.renew_now();
                    }
                }
                (Action::Prepare { .. }, _) => {}
                (action, Some((number, token))) => {
                    if matches!(action, Action::Stop { .. }) && token == order.token {
                        self.checker.check_stop(self.host.now(), self.host.id(), &order.server, token);
                        self.checker.record_stop_order(self.host.id(), &order.server);
                    }
                    self.running.remove(&order.server);
                    self.kill(&order.server, number, token).await;
                }
                // A start that is under way is overtaken.
                (_, None) => self.report_end(&order.server, order.token, ServerReport::Absent),
            }
        }
        let ordered = |server: &ServerName, token| {
            view.orders.iter().any(|order| order.server == *server && order.token == token)
        };
        let surplus: Vec<_> = self
            .running
            .extract_if(.., |server, (_, token)| !ordered(server, *token) && token.revision() <= view.revision)
            .collect();
        for (server, (number, token)) in surplus {
            self.kill(&server, number, token).await;
        }
    }

    /// Orders a start. The deadline is the one of the grant that allows it.
    fn start(&mut self, server: &ServerName, token: FencingToken, session_status: &SessionStatus) {
        let deadline = match (self.deadline(session_status), self.config.mutant) {
            (Some(deadline), _) => deadline,
            (None, Some(Mutant::Grant)) => read(ClockKind::Boot) + self.config.ttl,
            (None, _) => return,
        };
        self.starting.insert(server.clone(), token);
        // Half of the starts have no delay, as on an idle machine.
        let (server, delay) = (server.clone(), between(Duration::ZERO, START_MAX * 2).saturating_sub(START_MAX));
        // A dependent that does not wait for its prerequisite must overtake it.
        let delay = if self.checker.is_prerequisite(&server) { delay + START_MAX * 2 } else { delay };
        self.starts.spawn(async move {
            sleep(delay).await;
            Start { server, token, deadline }
        });
    }

    async fn execute(&mut self, Start { server, token, deadline }: Start) {
        let is_last = self.starting.get(&server) == Some(&token);
        if is_last {
            self.starting.remove(&server);
        }
        if self.held.get(&server).is_some_and(|held| !held.is_passed_to(token)) {
            return;
        }
        let (host, boot) = (self.host.id(), self.host.boots());
        let ignores_retired = self.config.mutant == Some(Mutant::Retire);
        if self.checker.retired(host, boot, &server).is_some_and(|retired| token <= retired) && !ignores_retired {
            self.checker.count("starts that came too late");
            if is_last {
                self.report_end(&server, token, ServerReport::Absent);
            }
            return;
        }
        if deadline <= read(ClockKind::Boot) || self.running.contains_key(&server) {
            return;
        }
        let (has_disk, is_missing) =
            self.checker.site(|site| (site.disk_servers.contains(&server), site.without_disks.contains(&host)));
        match self.held.remove(&server) {
            Some(held) => self.checker.take_over(self.host.now(), held.number),
            None if has_disk && is_missing => {
                self.checker.count("starts without a disk");
                return self.report_end(&server, token, ServerReport::NotStarted { why: "no such device".into() });
            }
            None => {}
        }
        let armed_first = self.config.mutant != Some(Mutant::Arm);
        let shim = Shim {
            server: server.clone(),
            token,
            host: Arc::clone(&self.host),
            boot,
            deadline: armed_first.then_some(deadline),
            kill_delay: between(Duration::ZERO, KILL_DELAY_MAX),
            mounts: has_disk || self.config.mounts.contains(&server),
            broken: self.config.mutant,
            executes: false,
        };
        let number = self.checker.set_up(shim);
        self.running.insert(server.clone(), (number, token));
        sleep(between(Duration::ZERO, RESOURCE_SETUP_MAX)).await;
        if deadline <= read(ClockKind::Boot) {
            // Its deadline passed before it started. Its resources are torn down as after a death.
            return;
        }
        self.checker.check_start(self.host.now(), &server, token);
        self.checker.start(number);
        if !armed_first {
            sleep(Duration::from_millis(30)).await;
            self.checker.arm(number, deadline);
        }
        let report = ServerReport::Status { status: ServerStatus::Running { pid: 1 }, restarts: 0 };
        self.reports.try_send(Command::ReportServer { server, token, report }).ok();
    }
}
