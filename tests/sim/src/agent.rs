//! A simulated agent. The product's own loop decides and reports what happens to servers, and runs them on the model of
//! a machine in `supervisor`. This file opens the sessions, and starts the workloads.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use leaseward::client::Client;
use leaseward::client::clock::Moment;
use leaseward::client::keepalive::Keeper;
use leaseward::{MachineName, ServerName, SetName};
use leaseward_core::internal::{
    Kills, LoopContext, ServerLoop, control_script_keepalive, run_services, send_reports, sweep,
};
use leaseward_machine::{Adopted, SupervisorEvent};
use leaseward_raft::net::transport::Transport;
use leaseward_raft::net::wire::{MachineView, Renewal, Renewed, SetOrder};
use leaseward_raft::runtime::clock::{ClockKind, read};
use leaseward_state::command::{OpenMachine, ServerReport};
use leaseward_state::machine::{MachineCommand, MachineProfile};
use leaseward_state::server::FenceLevel;
use leaseward_state::session::Incarnation;
use leaseward_state::{Command, Reply, Revision, SessionId};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::checker::Checker;
use crate::host::{Host, Program};
use crate::member;
use crate::mutant::Mutant;
use crate::supervisor::Supervisor;
use crate::workload::links::test_link;
use crate::workload::placement::check_standby;
use crate::workload::services::Instances;
use crate::workload::store::StoreHosts;
use crate::workload::units::check_units;
use crate::workload::{Workload, canaries, liveness};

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
    supervisor: Supervisor,
    reports: mpsc::Sender<Command>,
    /// The versions that its config sets should have.
    desired: watch::Sender<BTreeMap<SetName, u64>>,
}

async fn run(host: Arc<Host>, config: Config, checker: Checker) {
    let client = Client::new(config.voters.clone(), Transport::PlainAnywhere);
    let Ok(machine) = MachineName::new(host.name()) else { return };
    let (reports, queue) = mpsc::channel(256);
    tokio::spawn(send_reports(client.clone(), queue));
    if !config.mounts.is_empty() {
        tokio::spawn(pet_watchdog(Arc::clone(&host), checker.clone(), config.mutant));
    }
    if config.mutant == Some(Mutant::Panic) {
        tokio::spawn(async { panic!("as it was told to") });
    }
    let (desired, sets) = watch::channel(BTreeMap::new());
    tokio::spawn(member::sync_sets(Arc::clone(&host), checker.clone(), sets, config.mutant));

    let (supervisor, mut adopted, mut events) = Supervisor::open(&host, &config, &checker);
    let agent = Agent { host, config, checker, client, machine, supervisor, reports, desired };
    loop {
        let keepalive = agent.session(&mut adopted).await;
        agent.checker.agent_renews(&agent.host, keepalive.session_status());
        agent.serve(&keepalive, &std::mem::take(&mut adopted), &mut events).await;
        agent.checker.session_over(agent.host.now(), agent.host.name());
        agent.checker.site(|site| site.known_since.remove(&agent.host.id()));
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

/// Passes the live version of each config set on to the model of the member's disk.
async fn want_sets(
    mut views: watch::Receiver<MachineView>,
    desired: watch::Sender<BTreeMap<SetName, u64>>,
    mutant: Option<Mutant>,
) {
    while views.changed().await.is_ok() {
        let view = views.borrow_and_update();
        let live: BTreeMap<_, _> =
            view.sets.iter().filter_map(|(set, order)| Some((set.clone(), order.live?.number))).collect();
        let is_ignored = mutant == Some(Mutant::Newest) && desired.borrow().len() == live.len();
        if *desired.borrow() != live && !is_ignored {
            desired.send_replace(live);
        }
    }
}

/// Checks that the first voter to respond does not take a member back to an older version. The agent itself polls only a
/// voter that has renewed its session, which would hide that.
async fn check_first_view(client: Client, machine: MachineName, host: Arc<Host>, checker: Checker) {
    let before = checker.live_versions(host.id());
    let Ok(view) = client.view(&machine, Revision(0)).await else { return };
    let is_older = |(set, order): (_, &SetOrder)| order.live.is_some_and(|live| before.get(set) > Some(&live.number));
    if view.sets.iter().any(is_older) {
        checker.violated(host.now(), &format!("{machine} is offered an older version than it has"));
    }
}

impl Agent {
    /// Returns the session of this boot, or a new one once the instances of an earlier one are dead.
    async fn session(&self, adopted: &mut Vec<Adopted>) -> Keeper {
        let (id, boot) = (self.host.id(), self.host.boots());
        let saved = self.checker.saved_session(id, boot);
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
            return self.keepalive(SessionId(session), sent);
        }

        adopted.clear();
        let (certificates, all_dead) = sweep(&self.supervisor).await;
        let watchdog_ms = (!self.config.mounts.is_empty()).then_some(WATCHDOG.as_millis() as u64);
        let fence = if watchdog_ms.is_some() { FenceLevel::F4 } else { FenceLevel::F3 };
        let mut open = OpenMachine {
            machine: self.machine.clone(),
            incarnation: Incarnation {
                boot_id: self.supervisor.boot_id().into(),
                instance: self.checker.next_instance(id),
            },
            profile: MachineProfile { fence, watchdog_ms, ..MachineProfile::default() },
            swept: all_dead && (saved.is_some() || boot > 1),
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
                let keepalive = self.keepalive(session, sent);
                for (server, certificate) in certificates {
                    let (token, report) = (certificate.token, ServerReport::Dead { certificate, failure: None });
                    self.reports.send(Command::ReportServer { server, token, report }).await.ok();
                }
                return keepalive;
            }
            sleep(Duration::from_millis(100)).await;
        }
    }

    fn keepalive(&self, session: SessionId, sent: Moment) -> Keeper {
        let start = if has_control_script(&self.host) { control_script_keepalive } else { Keeper::start };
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

    /// Runs the servers and the workloads until the session is over.
    async fn serve(&self, keepalive: &Keeper, adopted: &[Adopted], events: &mut mpsc::Receiver<SupervisorEvent>) {
        let Self { machine, client, supervisor, reports, .. } = self;
        let (kills, readiness) = (Kills::default(), None);
        let context = LoopContext { machine, client, keepalive, supervisor, events, reports, kills, readiness };
        let mut servers = ServerLoop::new(context, adopted);
        let _workloads = self.start_workloads(keepalive, &servers.views());

        while !servers.is_over() {
            let wakeup = servers.wait().await;
            servers.act(wakeup).await;
        }
    }

    fn start_workloads(&self, keepalive: &Keeper, views: &watch::Receiver<MachineView>) -> JoinSet<()> {
        let mut helpers = JoinSet::new();
        let (host, checker) = (Arc::clone(&self.host), self.checker.clone());
        helpers.spawn(check_first_view(self.client.another(), self.machine.clone(), host, checker));
        helpers.spawn(want_sets(views.clone(), self.desired.clone(), self.config.mutant));
        let instances = Instances { host: Arc::clone(&self.host), checker: self.checker.clone() };
        if self.config.workloads.contains(&Workload::Store) {
            let hosts = StoreHosts::new(instances);
            helpers.spawn(run_services(self.client.another(), self.machine.clone(), hosts, keepalive.session_status()));
        } else if self.config.workloads.contains(&Workload::Services) {
            helpers.spawn(run_services(
                self.client.another(),
                self.machine.clone(),
                instances,
                keepalive.session_status(),
            ));
        }
        if self.config.workloads.contains(&Workload::Placement) {
            let (host, checker) = (Arc::clone(&self.host), self.checker.clone());
            helpers.spawn(check_units(
                Arc::clone(&host),
                checker.clone(),
                self.client.another(),
                keepalive.session(),
                views.clone(),
            ));
            helpers.spawn(check_standby(host, checker, self.client.another(), keepalive.session(), views.clone()));
        }
        if self.config.workloads.contains(&Workload::Canaries) {
            let (host, checker) = (Arc::clone(&self.host), self.checker.clone());
            let member = canaries::Member { host, checker, client: self.client.another() };
            helpers.spawn(member.follow(self.supervisor.clone(), views.clone()));
        }
        if self.config.workloads.contains(&Workload::Links) {
            let (host, checker) = (Arc::clone(&self.host), self.checker.clone());
            helpers.spawn(test_link(host, checker, self.client.another(), keepalive.session(), views.clone()));
        }
        if self.config.workloads.contains(&Workload::Liveness) {
            let (host, checker, session) = (Arc::clone(&self.host), self.checker.clone(), keepalive.session());
            helpers.spawn(check_units(
                Arc::clone(&host),
                checker.clone(),
                self.client.another(),
                session,
                views.clone(),
            ));
            helpers.spawn(liveness::check_preference(host, checker, self.client.another(), session, views.clone()));
        }
        helpers
    }
}
