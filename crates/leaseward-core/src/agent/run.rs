//! The agent, which holds a machine's session, supervises its servers and syncs its config sets.
//!
//! Invariants:
//! - A server runs only under a renewal that a quorum confirmed for its exact fencing token. The shim, not the agent,
//!   stops the server at its deadline.
//! - An agent restarted within the same boot resumes its session and adopts the live shims. Otherwise it stops the
//!   servers of earlier runs, and collects proofs of their death, before it opens a new session.
//! - Between its start and the renewal that resumes a session, an agent writes no file and needs no particular node.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use leaseward_machine::{Adopted, Supervisor, SupervisorConfig, SupervisorEvent, boot_id, fence};
use leaseward_os::{TaskSet, spawn, spawn_blocking};
use leaseward_raft::runtime::BoxedFuture;
use leaseward_state::command::{OpenMachine, ServerReport};
use leaseward_state::machine::MachineProfile;
use leaseward_state::server::FenceLevel;
use leaseward_state::session::{BootId, Incarnation};
use leaseward_state::{Code, Command};
use leaseward_sync::member::{Report, Wanted};
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::{AbortOnDropHandle, TaskTracker};
use tracing::{info, warn};

use super::{directories, failed, identity, queries, resume, session};
use crate::agent::own_node::OwnNode;
use crate::agent::resume::{SavedSession, SessionFile};
use crate::agent::ttl::TtlChange;
use crate::client::Client;
use crate::client::keepalive::{Keeper, KeeperOptions};
use crate::error::Result;
use crate::limits::REPORTS_WAITING_MAX;
use crate::machine::handle::{AgentHandle, Requests};
use crate::machine::reporter::Reporter;
use crate::machine::resume::resume;
use crate::machine::{AgentConfig, AgentContext, update_profile};
use crate::server::agent::actions::Actions;
use crate::server::agent::grants::sweep;
use crate::server::agent::hand_over::HandOver;
use crate::server::agent::kills::Kills;
use crate::server::agent::{Ended, SessionLoop, disks, network};
use crate::{capabilities, config};

/// How long a hand-over waits for a session before it stops the servers without one.
const RESUME_TIMEOUT: Duration = Duration::from_millis(500);

/// Runs work that may wait for the disk.
async fn on_own_thread<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    spawn_blocking(work).await.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))
}

/// Raises the fence level of the shims for a network fence and a watchdog.
fn raised_level(level: FenceLevel, network_fence: bool, watchdog: bool) -> FenceLevel {
    match (level, network_fence, watchdog) {
        (FenceLevel::F2, _, true) => FenceLevel::F4,
        (FenceLevel::F2, true, false) => FenceLevel::F3,
        (level, ..) => level,
    }
}

/// Supervises a machine's servers and syncs its config sets. Call [`Agent::open`], then [`Agent::run`].
pub struct Agent {
    config: AgentConfig,
    client: Client,
    boot_id: BootId,
    /// Identifies the run directory. A wiped one gets a new mark, because it has lost its records of servers.
    run_mark: String,
    host: String,
    file: SessionFile,
    own_node: OwnNode,
    supervisor: Supervisor,
    events: mpsc::Receiver<SupervisorEvent>,
    profile: MachineProfile,
    requests: Arc<Requests>,
    gateways: BTreeMap<String, IpAddr>,
    kills: Kills,
    /// The tasks of capabilities that clean up before the agent exits.
    tasks: TaskTracker,
}

impl Agent {
    /// Creates the agent's directories, adopts running servers and detects the machine's fence level. Pass the returned
    /// servers to [`Agent::run`].
    ///
    /// # Errors
    /// [`Error::Start`](crate::Error::Start): `LW0600` for an unusable file or directory, `LW0343` for an unusable watchdog, or the code of
    /// a supervisor or network fence failure.
    pub fn open(config: AgentConfig, client: Client) -> BoxedFuture<'static, Result<(Self, Vec<Adopted>)>> {
        Box::pin(async move {
            let config = on_own_thread(move || directories::prepare(&config).map(|()| config)).await?;
            client
                .cluster_pin()
                .persist_in(config.data.join("cluster"))
                .map_err(|error| failed(Code::Io, error.to_string()))?;
            let boot_id = boot_id().map(BootId::from).map_err(|error| failed(Code::Io, error.to_string()))?;

            // The supervisor locks the run directory and adopts its servers.
            let node = SupervisorConfig {
                run_dir: config.run_dir.clone(),
                log_dir: config.log_dir.clone(),
                shim_exe: config.shim_exe.clone(),
                shim_arguments: config.shim_arguments.clone(),
                machine: config.machine.clone(),
                real_time: config.real_time,
                interfaces: config.interfaces.clone(),
            };
            let (supervisor, adopted, events) =
                Supervisor::open(node).await.map_err(|error| failed(error.code(), error.to_string()))?;

            let run_dir = config.run_dir.clone();
            let run_mark = on_own_thread(move || resume::mark(&run_dir)).await;
            let run_mark = run_mark.map_err(|error| failed(Code::Io, error.to_string()))?;

            let (real_time, network_fence) = (config.real_time, config.network_fence);
            let level = spawn_blocking(move || fence::level(real_time)).await.unwrap_or_default();
            if network_fence {
                leaseward_machine::address::check_network_fence()
                    .await
                    .map_err(|error| failed(error.code(), error.to_string()))?;
            }

            // The kernel feeds the watchdog once more if its feeder dies, so a reset can take two timeouts.
            let guarded = supervisor.guard(config.watchdog.clone()).await;
            let watchdog = guarded.map_err(|error| failed(error.code(), error.to_string()))?;
            let watchdog_ms = watchdog.map(|timeout| u64::try_from(timeout.as_millis() * 2).unwrap_or(u64::MAX));
            let level = raised_level(level, network_fence, watchdog.is_some());
            if watchdog.is_some() && level < FenceLevel::F4 {
                warn!(fence = %level, "{}: fence level F4 also needs root and real-time priority", Code::WatchdogUnusable);
            }

            let profile = MachineProfile {
                labels: config.labels.clone(),
                fence: level,
                address: config.address.clone(),
                version: env!("CARGO_PKG_VERSION").to_owned(),
                capacity: config.capacity,
                start_slots: config.start_slots,
                watchdog_ms,
            };
            info!(machine = %config.machine, fence = %profile.fence, adopted = adopted.len(), "agent started");
            let requests = Arc::new(Requests::new(Arc::clone(&config.readiness)));
            let (gateways, kills, tasks) = (BTreeMap::new(), Kills::default(), TaskTracker::new());
            Ok((
                Self {
                    host: identity::host_id(&config.data),
                    file: SessionFile::in_dir(&config.data),
                    own_node: OwnNode::default(),
                    config,
                    client,
                    boot_id,
                    run_mark,
                    supervisor,
                    events,
                    profile,
                    requests,
                    gateways,
                    kills,
                    tasks,
                },
                adopted,
            ))
        })
    }

    /// Sets the gateway to probe on each interface. Floating addresses leave an interface whose gateway does not
    /// answer.
    #[must_use]
    pub fn with_gateways(self, gateways: BTreeMap<String, IpAddr>) -> Self {
        Self { gateways, ..self }
    }

    /// Lets the agent read config content from a voter in this process, whenever that runs.
    #[doc(hidden)]
    #[must_use]
    pub fn with_own_node(self, own_node: OwnNode) -> Self {
        Self { own_node, ..self }
    }

    /// Returns a handle for use while [`Agent::run`] runs.
    #[must_use]
    pub fn handle(&self) -> AgentHandle {
        self.requests.handle()
    }

    /// Runs the agent until `stop` is cancelled. Servers and the jobs of timers then keep running until their
    /// deadlines, so that the next agent can adopt them.
    ///
    /// # Cancel safety
    /// Not cancel safe: dropping the future leaves background tasks running. Cancel `stop` and await the future
    /// instead.
    pub fn run(mut self, adopted: Vec<Adopted>, stop: CancellationToken) -> BoxedFuture<'static, ()> {
        let run: BoxedFuture<'static, ()> = Box::pin(async move {
            let (reports, report_queue) = mpsc::channel(REPORTS_WAITING_MAX);
            let reporter = spawn(crate::agent::reports::send_reports(self.client.clone(), report_queue));
            let (machine, log_dir) = (self.config.machine.clone(), self.config.log_dir.clone());
            let readiness = Arc::clone(&self.config.readiness);
            let drained = spawn(readiness.follow(self.client.sharing(), machine.clone()));
            let actions = Actions::new(self.supervisor.clone(), self.kills.clone());
            let sets = config::agent::locations(&self.config);
            let query_server = spawn(queries::serve(self.client.sharing(), machine, log_dir, sets, actions));

            let (configured_blobs, own_node) = (self.config.blobs.clone(), self.own_node.clone());
            let own_blobs = move || configured_blobs.clone().or_else(|| own_node.blobs());
            let (member, wanted, mut synced) =
                config::agent::start(&self.config, &self.client, &self.supervisor, own_blobs, &stop);

            // A reload may outlast the session's TTL, so renewals continue while it ends. The tasks exit after it, because
            // they extend their deadlines for the last time.
            let (stop_requested, stop, renewed) = (stop, CancellationToken::new(), self.config.renewed_while_stopping);
            let exiting = stop.child_token();
            let member_stopped = spawn({
                let (exiting, stop, tasks) = (exiting.clone(), stop.clone(), self.tasks.clone());
                async move {
                    stop_requested.cancelled().await;
                    tasks.close();
                    let mut stopping = pin!(async {
                        member.stop().await;
                        exiting.cancel();
                        tasks.wait().await;
                    });
                    let in_time = timeout(renewed, &mut stopping).await.is_ok();
                    stop.cancel();
                    if !in_time {
                        stopping.await;
                    }
                }
            });

            let requests = Arc::clone(&self.requests);
            let probes = requests.serve_probes(self.supervisor.clone(), &reports);
            tokio::select! {
                () = self.serve(adopted, &reports, &wanted, &mut synced, &exiting, &stop) => {}
                never = probes => match never {},
            }

            // The supervisor's lock keeps the next agent out while a task may still start a job.
            let Self { supervisor, mut events, tasks, .. } = self;
            tasks.wait().await;

            // The events end once the supervisor has stopped, and has told the watchdog's feeder what remains.
            drop(supervisor);
            query_server.abort();
            while events.recv().await.is_some() {}
            member_stopped.await.ok();
            reporter.abort();
            drained.abort();
        });
        // The agent runs in its own task, so that a wait for the disk does not block the runtime's other tasks.
        Box::pin(async move {
            if let Err(Ok(panic)) =
                AbortOnDropHandle::new(spawn(run)).await.map_err(tokio::task::JoinError::try_into_panic)
            {
                std::panic::resume_unwind(panic);
            }
        })
    }

    /// Serves one session after another, until `stop` is cancelled. After a hand-over it only waits for `stop`. The
    /// tasks that must clean up begin to do so at `exiting`.
    async fn serve(
        &mut self,
        mut adopted: Vec<Adopted>,
        reports: &mpsc::Sender<Command>,
        wanted: &watch::Sender<Wanted>,
        synced: &mut mpsc::Receiver<Report>,
        exiting: &CancellationToken,
        stop: &CancellationToken,
    ) {
        let (mut set_reports, shared_sets) = (BTreeMap::new(), watch::Sender::default());
        let (publish, network) = watch::channel(None);
        let mut monitor = TaskSet::new();
        let (addresses, warnings) = (self.supervisor.addresses().clone(), self.supervisor.leftovers());
        monitor.spawn(network::monitor(addresses, warnings, self.gateways.clone(), publish));
        let (publish, disks) = watch::channel(None);
        let directories = vec![self.config.data.clone(), self.config.run_dir.clone(), self.config.log_dir.clone()];
        monitor.spawn(disks::monitor(directories, publish));
        let (_, places) = watch::channel(Some(crate::config::agent::places(&self.config)));

        let inherited = self.file.load(&self.boot_id).map(|saved| saved.session());
        let (mut saved, mut is_first) = (self.saved_session(!adopted.is_empty()), true);
        let (specs, session) = loop {
            let session = tokio::select! {
                session = self.session(saved, &mut adopted, reports) => session,
                () = stop.cancelled() => return,
                // A restarted agent needs a moment to resume the session that keeps its servers alive.
                () = async { self.requests.hand_over_requested().await; self.client.within(RESUME_TIMEOUT, std::future::pending::<()>()).await; } => {
                    break (adopted.into_iter().map(|server| (server.server, server.spec)).collect(), None);
                }
            };

            let (mut reporters, keepalive, id) = (TaskSet::new(), &session.keepalive, session.keepalive.session());
            let reporter =
                || Reporter { client: self.client.clone(), machine: self.config.machine.clone(), session: id };
            reporters.spawn(reporter().run(network.clone(), inherited == Some(id)));
            reporters.spawn(reporter().run(disks.clone(), inherited == Some(id)));
            reporters.spawn(reporter().run(places.clone(), inherited == Some(id)));
            // It outlives the session, whose end may be the first sign that the quorum is back.
            while monitor.try_join_next().is_some() {}
            monitor.spawn(self.own_node.clone().log_outages(self.config.ttl, keepalive.session_status()));
            let (config, client, supervisor) = (&self.config, &self.client, &self.supervisor);
            let (fence, is_first) = (self.profile.fence, std::mem::take(&mut is_first));
            let sets = shared_sets.subscribe();
            let context = AgentContext { config, client, supervisor, keepalive, fence, sets, is_first, exiting };
            let stop_tasks = exiting.child_token();
            let _tasks = capabilities::start_agents(&context, &self.tasks, &stop_tasks);
            let profile_sent = CancellationToken::new();
            let session_loop = SessionLoop {
                config,
                client,
                supervisor,
                kills: &self.kills,
                requests: &self.requests,
                events: &mut self.events,
                reports,
                wanted,
                synced,
                set_reports: &mut set_reports,
                shared_sets: &shared_sets,
                keepalive,
                profile_sent: profile_sent.clone(),
            };

            let (ended, is_ours) = tokio::select! {
                ended = session_loop.run(&adopted, stop) => (ended, true),
                () = session.until_foreign(config, client, &self.file, &self.host, profile_sent) => (Ended::SessionOver, false),
            };
            stop_tasks.cancel();
            self.requests.leave_loop();
            match ended {
                Ended::Stopped => return,
                Ended::HandOver(specs) => break (specs, Some((session.keepalive, session.open))),
                Ended::SessionOver => {
                    warn!(machine = %self.config.machine, "session ended; stopping all servers on this machine");
                    (adopted, saved) = (Vec::new(), self.saved_session(false).filter(|_| is_ours));
                }
            }
        };

        let hand_over = HandOver::new(&self.supervisor, &self.client, specs).run(session);
        if let Some(outcome) = stop.run_until_cancelled(hand_over).await {
            self.requests.finish_hand_over(outcome);
        }
        stop.cancelled().await;
    }

    /// Returns the session record of this boot, unless it belongs to another machine. With `has_servers` the host ID is
    /// not compared, because only the host that wrote the record can have adopted its servers.
    fn saved_session(&self, has_servers: bool) -> Option<SavedSession> {
        let saved = self.file.load(&self.boot_id).filter(|saved| saved.is_of(&self.config.run_dir, &self.run_mark))?;
        if let Some(former) = saved.machine.as_ref().filter(|name| **name != self.config.machine) {
            warn!(%former, machine = %self.config.machine, "the machine has a new name; its servers fail over");
            return None;
        }
        (has_servers || saved.host.as_ref().is_none_or(|host| *host == self.host)).then_some(saved)
    }

    /// Returns the session of this machine: the saved one, or a new one.
    async fn session(
        &self,
        previous: Option<SavedSession>,
        adopted: &mut Vec<Adopted>,
        reports: &mpsc::Sender<Command>,
    ) -> Session {
        if let Some(saved) = &previous
            && let Some(incarnation) = saved.incarnation()
            && saved.ttl_ms > 0
            && let resuming =
                resume(&self.client, saved.session(), saved.safe_ttl(self.config.ttl), KeeperOptions::default())
            && let Some(keepalive) = self.own_node.log_outage(self.config.ttl, resuming).await
        {
            info!(
                machine = %self.config.machine, session = %keepalive.session(), servers = adopted.len(),
                "session resumed"
            );
            let open = OpenMachine { ttl_ms: saved.opened_ttl_ms(), ..self.opening(incarnation, false) };
            return Session { keepalive, open, resumed: previous };
        }

        // Without a saved session of this boot, there may be servers whose records are lost.
        adopted.clear();
        let (certificates, is_complete) = sweep(&self.supervisor).await;
        let has_rebooted = self.file.read().is_some_and(|saved| saved.boot_id != self.boot_id);
        let has_all_records =
            has_rebooted || previous.as_ref().is_some_and(|previous| previous.had_session() && !previous.lost_records);
        let swept = is_complete && has_all_records && self.supervisor.leftovers().borrow().is_empty();

        // The new session comes after the sweep, because `swept` tells the cluster that no earlier server is alive.
        let open = self.opening(self.incarnation(previous.as_ref()).await, swept);
        let identification = identity::identification(&open.machine, &open.incarnation, &self.host);
        let refused = |is_refused| self.config.readiness.set_refused(is_refused);
        let (session, sent) = session::open(&self.client, open.clone(), Some(&identification), refused).await;
        let keepalive = Keeper::start(self.client.clone(), session, self.config.ttl, sent);
        let saved = SavedSession { session: session.0, ttl_ms: open.ttl_ms, ..self.record(&open.incarnation) };
        if let Err(error) = self.file.save(saved).await {
            warn!(%error, "failed to persist the session; restarting the agent will end it");
        }

        for (server, certificate) in certificates {
            let token = certificate.token;
            let report = ServerReport::Dead { certificate, failure: None };
            reports.send(Command::ReportServer { server, token, report }).await.ok();
        }
        info!(machine = %self.config.machine, %session, swept, "session opened");
        Session { keepalive, open: OpenMachine { swept: false, ..open }, resumed: None }
    }

    fn opening(&self, incarnation: Incarnation, swept: bool) -> OpenMachine {
        OpenMachine {
            machine: self.config.machine.clone(),
            incarnation,
            profile: self.profile.clone(),
            swept,
            ttl_ms: self.config.ttl.as_millis() as u64,
        }
    }

    /// Returns this run's incarnation. It is persisted first, so that the next run succeeds this one even if this one
    /// dies before it learns its session.
    async fn incarnation(&self, previous: Option<&SavedSession>) -> Incarnation {
        let mut incarnation =
            Incarnation { boot_id: self.boot_id.clone(), instance: SavedSession::next_instance(previous) };
        // Without a TTL, no agent resumes the previous session.
        let saved =
            SavedSession { session: previous.map_or(0, |previous| previous.session), ..self.record(&incarnation) };
        if let Err(error) = self.file.save(saved).await {
            warn!(%error, "failed to persist the agent's incarnation; waiting for the previous session to end");
            // The next run would derive the same instance from the old record, so this run takes a random one.
            incarnation.instance = SavedSession::next_instance(None);
        }
        incarnation
    }

    /// Returns the record of a run that has no session yet.
    fn record(&self, incarnation: &Incarnation) -> SavedSession {
        let before = self.file.load(&self.boot_id);
        SavedSession {
            lost_records: before
                .is_some_and(|saved| saved.lost_records || !saved.is_of(&self.config.run_dir, &self.run_mark)),
            boot_id: incarnation.boot_id.clone(),
            instance: format!("{:032x}", incarnation.instance),
            machine: Some(self.config.machine.clone()),
            host: Some(self.host.clone()),
            run_dir: self.config.run_dir.clone(),
            run_mark: Some(self.run_mark.clone()),
            ..SavedSession::default()
        }
    }
}

/// A session of this machine.
struct Session {
    keepalive: Keeper,
    /// The command that updates the machine's profile.
    open: OpenMachine,
    /// The record from which the session was resumed.
    resumed: Option<SavedSession>,
}

impl Session {
    /// Sends the cluster the machine's host ID, and the new profile and TTL of a resumed session. Returns only if the
    /// session turns out to be another machine's, which is possible if the record has no machine name.
    async fn until_foreign(
        &self,
        config: &AgentConfig,
        client: &Client,
        file: &SessionFile,
        host: &str,
        profile_sent: CancellationToken,
    ) {
        let (keepalive, machine) = (&self.keepalive, &config.machine);
        if self.resumed.is_some() {
            let open = Command::OpenMachine(self.open.clone());
            match update_profile(client.another(), open, keepalive.session_status(), keepalive.ttl()).await {
                Some(session) if session != keepalive.session() => return,
                Some(session) => {
                    let names = (Some(machine.clone()), Some(host.to_owned()));
                    file.update(session, |saved| (saved.machine, saved.host) = names).await.ok();
                }
                None => {}
            }
        }
        profile_sent.cancel();

        let change_ttl = async {
            if let Some(saved) = &self.resumed {
                TtlChange { client, machine, keepalive, file, target: config.ttl }.run(saved).await;
            }
        };
        let (sharing, command) = (client.sharing(), identity::identification(machine, &self.open.incarnation, host));
        tokio::join!(change_ttl, identity::register(&sharing, &command));
        std::future::pending::<()>().await;
    }
}
