//! A simulated agent: the real client and session keepalive, with a model of everything that they fence.
//!
//! It follows the real agent's rules. An order is only a hint. An instance starts only under an acknowledged renewal
//! that names its token. Its timer is armed before it executes and is extended by renewals that name the token. Its end
//! is reported once nothing of it remains. Nothing starts under a token that may already have been reported as gone.
//! Only mutants break these rules. Only the replicated store's instances crash, and they restart in place.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use leaseward::client::Client;
use leaseward::client::clock::Moment;
use leaseward::client::keepalive::{Keeper, SessionStatus};
use leaseward::{FencingToken, MachineName, ServerName, SetName};
use leaseward_core::internal::run_services;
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

use crate::host::{Host, Program};
use crate::judge::{Judge, Shim};
use crate::member;
use crate::mutant::Mutant;
use crate::workload::Workload;
use crate::workload::placement::check_standby;
use crate::workload::services::Instances;
use crate::workload::store::StoreHosts;
use crate::workload::units::check_units;

/// The kernel's longest delay in killing after a deadline: less than the grace period of its level.
const LATE_MAX: Duration = Duration::from_millis(80);

/// The longest time that a start takes to reach the supervisor.
const START_MAX: Duration = Duration::from_millis(150);

/// The longest time to set up or tear down a server's resources.
const AROUND_MAX: Duration = Duration::from_millis(15);

/// The time-out of a machine's watchdog, and how often it is petted.
const WATCHDOG: Duration = Duration::from_secs(1);
const PET_EACH: Duration = Duration::from_millis(200);

/// What an agent does.
#[derive(Clone)]
pub struct Habits {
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

/// Returns the program.
#[must_use]
pub fn program(habits: Habits, judge: Judge) -> Program {
    Arc::new(move |host| Box::pin(run(host, habits.clone(), judge.clone())))
}

struct Agent {
    host: Arc<Host>,
    habits: Habits,
    judge: Judge,
    client: Client,
    machine: MachineName,
    boot_id: String,
    reports: mpsc::Sender<Command>,
    /// The versions that its config sets should have.
    wanted: watch::Sender<BTreeMap<SetName, u64>>,
    /// Servers whose instances ended here, with the token.
    ended: BTreeMap<ServerName, FencingToken>,
    /// What was started by this process or one before it, and not yet seen dead.
    running: BTreeMap<ServerName, (u64, FencingToken)>,
    /// Starts that are under way, and under which token the last one of each server is.
    starts: JoinSet<Start>,
    starting: BTreeMap<ServerName, FencingToken>,
}

/// A start that the grant allows.
struct Start {
    server: ServerName,
    token: FencingToken,
    deadline: Duration,
}

async fn run(host: Arc<Host>, habits: Habits, judge: Judge) {
    let client = Client::new(habits.voters.clone(), Transport::PlainAnywhere);
    let Ok(machine) = MachineName::new(host.name()) else { return };
    let (reports, queue) = mpsc::channel(256);
    tokio::spawn(report(client.another(), queue));
    if !habits.mounts.is_empty() {
        tokio::spawn(pet_watchdog(Arc::clone(&host), judge.clone(), habits.mutant));
    }
    if habits.mutant == Some(Mutant::Panic) {
        tokio::spawn(async { panic!("as it was told to") });
    }
    let (wanted, sets) = watch::channel(BTreeMap::new());
    tokio::spawn(member::keep(Arc::clone(&host), judge.clone(), sets, habits.mutant));
    let boot_id = format!("{}-{}", host.name(), host.boots());
    let (ended, running, starts, starting) = Default::default();
    let mut agent =
        Agent { host, habits, judge, client, machine, boot_id, reports, wanted, ended, running, starts, starting };
    loop {
        let keeper = agent.session().await;
        agent.judge.agent_renews(&agent.host, keeper.standing());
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
async fn pet_watchdog(host: Arc<Host>, judge: Judge, mutant: Option<Mutant>) {
    host.pet(WATCHDOG);
    loop {
        sleep(PET_EACH).await;
        if mutant == Some(Mutant::Watchdog) || !judge.is_overdue(host.id(), read(ClockKind::Boot)) {
            host.pet(WATCHDOG);
        }
    }
}

async fn follow_views(client: Client, machine: MachineName, publish: watch::Sender<MachineView>) {
    loop {
        let (known, turn) = (publish.borrow().revision, client.turn());
        match timeout(Duration::from_secs(2), client.view(&machine, known)).await {
            Ok(Ok(view)) if view.revision > known => drop(publish.send_replace(view)),
            Ok(Ok(_)) => {}
            Ok(Err(_)) => sleep(Duration::from_millis(50)).await,
            Err(_) => client.rotate(turn).await,
        }
    }
}

impl Agent {
    /// Returns the session of this boot, or a new one once nothing of an earlier one lives here.
    async fn session(&mut self) -> Keeper {
        let (id, boot) = (self.host.id(), self.host.boots());
        let remembered = self.judge.remembered(id, boot);
        self.running = self.found().into_iter().map(|(server, (number, token, _))| (server, (number, token))).collect();
        if let Some(session) = remembered
            && let Some(sent) = self.resume(SessionId(session)).await
        {
            self.host.say(&format!("goes on with session {session}"));
            if self.habits.shortens_ttl {
                tokio::spawn(shorten_ttl(
                    self.client.another(),
                    self.machine.clone(),
                    SessionId(session),
                    self.habits.ttl,
                ));
            }
            return Keeper::start(self.client.clone(), SessionId(session), self.habits.ttl, sent);
        }
        let all_dead = self.kill_all().await || self.habits.mutant == Some(Mutant::Sweep);
        let watchdog_ms = (!self.habits.mounts.is_empty()).then_some(WATCHDOG.as_millis() as u64);
        let fence = if watchdog_ms.is_some() { FenceLevel::F4 } else { FenceLevel::F3 };
        let open = OpenMachine {
            machine: self.machine.clone(),
            incarnation: Incarnation { boot_id: self.boot_id.clone(), instance: self.judge.next_instance(id) },
            profile: MachineProfile { fence, watchdog_ms, ..MachineProfile::default() },
            swept: all_dead && remembered.is_some(),
            ttl_ms: self.habits.ttl.as_millis() as u64,
        };
        let sent = Moment::now();
        loop {
            if let Ok(Reply::Session(session)) = self.client.write(Command::OpenMachine(open.clone())).await {
                self.judge.remember(id, boot, session.0);
                self.host.say(&format!("opens session {session}"));
                return Keeper::start(self.client.clone(), session, self.habits.ttl, sent);
            }
            sleep(Duration::from_millis(100)).await;
        }
    }

    async fn resume(&self, session: SessionId) -> Option<Moment> {
        loop {
            let sent = Moment::now();
            let renewal = Renewal { session, known: Revision(0) };
            match self.client.renew(vec![renewal], Duration::from_secs(1)).await {
                Ok(Some(answers)) => return matches!(answers.first(), Some(Renewed::Alive { .. })).then_some(sent),
                Ok(None) | Err(_) => sleep(Duration::from_millis(50)).await,
            }
        }
    }

    /// Returns the instances here: their numbers and tokens, and whether they execute.
    fn found(&self) -> BTreeMap<ServerName, (u64, FencingToken, bool)> {
        let found = self.judge.found_on(self.host.id(), self.host.now());
        found.into_iter().map(|(number, found)| (found.server, (number, found.token, found.executes))).collect()
    }

    /// Kills everything. Returns whether nothing is left.
    async fn kill_all(&mut self) -> bool {
        for (server, (number, token)) in std::mem::take(&mut self.running) {
            self.kill(&server, number, token).await;
        }
        self.running.is_empty()
    }

    /// Kills an instance, and tears down its resources. Its end is reported once both are done.
    async fn kill(&mut self, server: &ServerName, number: u64, token: FencingToken) {
        let mut gone = self.judge.kill(number, self.host.now());
        if gone {
            sleep(between(Duration::ZERO, AROUND_MAX)).await;
            gone = self.judge.take_down(number);
        }
        if !gone {
            self.judge.count("copies that stay");
            self.running.insert(server.clone(), (number, token));
            if self.habits.mutant != Some(Mutant::Certificate) {
                return;
            }
        }
        self.host.say(&format!("killed {server} under {token}"));
        let certificate =
            Certificate { token, boot_id: self.boot_id.clone(), proven_at_boottime_ns: 0, exit: Exit::Signal(9) };
        self.report_end(server, token, ServerReport::Dead { certificate, failure: None });
    }

    /// Reports the end of an instance. Nothing starts under its token afterwards, even in a later process of this boot.
    fn report_end(&mut self, server: &ServerName, token: FencingToken, report: ServerReport) {
        self.ended.insert(server.clone(), token);
        self.judge.retire(self.host.id(), self.host.boots(), server, token);
        self.reports.try_send(Command::ReportServer { server: server.clone(), token, report }).ok();
    }

    async fn serve(&mut self, keeper: &Keeper) {
        let mut helpers = JoinSet::new();
        let (publish, mut views) = watch::channel(MachineView::default());
        helpers.spawn(follow_views(self.client.another(), self.machine.clone(), publish));
        let instances = Instances { host: Arc::clone(&self.host), judge: self.judge.clone() };
        let has_store = self.habits.workloads.contains(&Workload::Store);
        if has_store {
            let hosts = StoreHosts::new(instances);
            helpers.spawn(run_services(self.client.another(), self.machine.clone(), hosts, keeper.standing()));
        } else if self.habits.workloads.contains(&Workload::Services) {
            helpers.spawn(run_services(self.client.another(), self.machine.clone(), instances, keeper.standing()));
        }
        if self.habits.workloads.contains(&Workload::Placement) {
            let (host, judge) = (Arc::clone(&self.host), self.judge.clone());
            helpers.spawn(check_units(
                Arc::clone(&host),
                judge.clone(),
                self.client.another(),
                keeper.session(),
                views.clone(),
            ));
            helpers.spawn(check_standby(host, judge, self.client.another(), keeper.session(), views.clone()));
        }
        let (mut reported, mut seen) = (BTreeMap::new(), Revision(0));
        let mut standing = keeper.standing();
        loop {
            let now = standing.borrow_and_update().clone();
            if now.over {
                self.judge.session_over(self.host.now(), self.host.name());
                self.kill_all().await;
                return;
            }
            self.extend(&now);
            // Instances that their own timers killed.
            let found = self.found();
            let lives = |server: &ServerName| found.get(server).is_some_and(|(.., executes)| *executes);
            let died: Vec<_> = self.running.extract_if(.., |server, _| !lives(server)).collect();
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
            self.reconcile(&view, &now, keeper).await;
            let live = view.sets.iter().filter_map(|(set, order)| Some((set.clone(), order.live?.number))).collect();
            let deaf = self.habits.mutant == Some(Mutant::Newest);
            self.wanted.send_if_modified(|wanted: &mut BTreeMap<SetName, u64>| {
                let changed = view.revision > Revision(0) && *wanted != live && !(deaf && wanted.len() == live.len());
                if changed {
                    *wanted = live;
                }
                changed
            });
            tokio::select! {
                biased;
                _ = standing.changed() => {}
                _ = views.changed() => {}
                Some(Ok(start)) = self.starts.join_next() => self.execute(start).await,
                () = sleep(Duration::from_millis(100)) => {}
            }
        }
    }

    /// Reports the instances that were adopted, have crashed or have restarted in place.
    fn report_attempts(&self, reported: &mut BTreeMap<u64, (u32, bool)>) {
        for (server, &(number, token)) in &self.running {
            let (restarts, is_ready) = self.judge.attempt(self.host.now(), self.host.id(), number);
            let before = reported.insert(number, (restarts, is_ready)).unwrap_or_default();
            let crashed = (before.0 < restarts).then(|| ServerReport::Crashed { restarts, why: "signal 9".into() });
            let running = ServerReport::Status { status: ServerStatus::Running { pid: 1 }, restarts };
            for report in crashed.into_iter().chain((is_ready && before != (restarts, true)).then_some(running)) {
                self.reports.try_send(Command::ReportServer { server: server.clone(), token, report }).ok();
            }
        }
    }

    /// Returns until when instances may execute, on the boot clock.
    fn deadline(&self, standing: &SessionStatus) -> Option<Duration> {
        // Read the clock first, so that a stall between the two readings can only shorten the deadline.
        let now = read(ClockKind::Boot);
        if self.habits.mutant == Some(Mutant::Sending) {
            return Some(now + self.habits.ttl);
        }
        let remaining = standing.remaining();
        (!remaining.is_zero()).then_some(now + remaining)
    }

    fn extend(&self, standing: &SessionStatus) {
        if let Some(deadline) = self.deadline(standing).filter(|_| standing.renewals > 0) {
            // Only what the session holds, whatever else is here.
            let all = self.habits.mutant == Some(Mutant::Held);
            let may = |server: &ServerName, token| all || standing.held.get(&server.lease()) == Some(&token);
            self.judge.extend(self.host.id(), deadline, may);
        }
    }

    async fn reconcile(&mut self, view: &MachineView, standing: &SessionStatus, keeper: &Keeper) {
        if view.revision == Revision(0) {
            return;
        }
        for order in &view.orders {
            if self.ended.get(&order.server).is_some_and(|token| *token >= order.token) {
                continue;
            }
            let runs = self.running.get(&order.server).copied();
            match (&order.action, runs) {
                (Action::Run { .. }, Some((_, token))) if token == order.token => {}
                (Action::Run { .. }, None) if self.starting.get(&order.server) == Some(&order.token) => {}
                (Action::Run { .. }, None) => {
                    let named = standing.held.get(&order.server.lease()) == Some(&order.token);
                    if named || self.habits.mutant == Some(Mutant::Grant) {
                        self.start(&order.server, order.token, standing);
                    } else {
                        keeper.renew_now();
                    }
                }
                (Action::Prepare { .. }, _) => {}
                (action, Some((number, token))) => {
                    if matches!(action, Action::Stop { .. }) && token == order.token {
                        self.judge.check_stop(self.host.now(), self.host.id(), &order.server, token);
                        self.judge.record_stop_order(self.host.id(), &order.server);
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
    fn start(&mut self, server: &ServerName, token: FencingToken, standing: &SessionStatus) {
        let deadline = match (self.deadline(standing), self.habits.mutant) {
            (Some(deadline), _) => deadline,
            (None, Some(Mutant::Grant)) => read(ClockKind::Boot) + self.habits.ttl,
            (None, _) => return,
        };
        self.starting.insert(server.clone(), token);
        // Half of them are there at once, as on a machine that is at rest.
        let (server, under_way) = (server.clone(), between(Duration::ZERO, START_MAX * 2).saturating_sub(START_MAX));
        // A dependent that does not wait for its prerequisite must overtake it.
        let under_way = if self.judge.is_prerequisite(&server) { under_way + START_MAX * 2 } else { under_way };
        self.starts.spawn(async move {
            sleep(under_way).await;
            Start { server, token, deadline }
        });
    }

    async fn execute(&mut self, Start { server, token, deadline }: Start) {
        let is_last = self.starting.get(&server) == Some(&token);
        if is_last {
            self.starting.remove(&server);
        }
        let (host, boot) = (self.host.id(), self.host.boots());
        let forgets = self.habits.mutant == Some(Mutant::Retire);
        if self.judge.retired(host, boot, &server).is_some_and(|retired| token <= retired) && !forgets {
            self.judge.count("starts that came too late");
            if is_last {
                self.report_end(&server, token, ServerReport::Absent);
            }
            return;
        }
        if deadline <= read(ClockKind::Boot) || self.running.contains_key(&server) {
            return;
        }
        let armed_first = self.habits.mutant != Some(Mutant::Arm);
        let shim = Shim {
            server: server.clone(),
            token,
            host: Arc::clone(&self.host),
            boot,
            deadline: armed_first.then_some(deadline),
            late: between(Duration::ZERO, LATE_MAX),
            mounts: self.habits.mounts.contains(&server),
            broken: self.habits.mutant,
            executes: false,
        };
        let number = self.judge.put_up(shim);
        self.running.insert(server.clone(), (number, token));
        sleep(between(Duration::ZERO, AROUND_MAX)).await;
        if deadline <= read(ClockKind::Boot) {
            // Its deadline passed before it started. Its resources are torn down as after a death.
            return;
        }
        self.judge.check_start(self.host.now(), &server, token);
        self.judge.start(number);
        if !armed_first {
            sleep(Duration::from_millis(30)).await;
            self.judge.arm(number, deadline);
        }
        let report = ServerReport::Status { status: ServerStatus::Running { pid: 1 }, restarts: 0 };
        self.reports.try_send(Command::ReportServer { server, token, report }).ok();
    }
}
