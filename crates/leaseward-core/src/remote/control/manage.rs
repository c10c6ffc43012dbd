//! Holds the session of a script-controlled machine, and reconciles its servers with their orders.
//!
//! Invariants:
//! - The session is renewed only while SSH responds.
//! - One process manages a machine at a time, under the lease `remote/<machine>`.
//! - When the session expires, all servers are asked to stop, if SSH still works.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use leaseward_os::{TaskSet, spawn};
use leaseward_raft::net::wire::MachineView;
use leaseward_raft::runtime::BoxedFuture;
use leaseward_state::command::OpenMachine;
use leaseward_state::machine::MachineProfile;
use leaseward_state::order::Action;
use leaseward_state::server::FenceLevel;
use leaseward_state::session::{BootId, Incarnation};
use leaseward_state::{Code, Command, FencingToken, Reply, Revision, ServerName};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, warn};

use crate::agent::resume::{SavedSession, SessionFile};
use crate::agent::ttl::TtlChange;
use crate::client::Client;
use crate::client::clock::Moment;
use crate::client::keepalive::{Keeper, KeeperOptions, SessionStatus};
use crate::cluster::Cluster;
use crate::error::{Error, Result};
use crate::last_warning::LastWarning;
use crate::limits::REPORTS_WAITING_MAX;
use crate::machine::resume::resume;
use crate::remote::MANAGER_LABEL;
use crate::remote::control::ControlConfig;
use crate::remote::control::invoke::ScriptClient;
use crate::remote::control::started_servers::StartedServers;
use crate::remote::control::supervise::{DesiredState, ServerController};

/// The pause before a retry, and the longest time between two reconciliations.
const RETRY_AFTER: Duration = Duration::from_millis(250);

/// Manages the machine until `stop` is cancelled, and leaves its servers running. Waits while another process manages
/// the machine.
///
/// # Errors
/// [`Error::Start`] with `LW0600` if [`ControlConfig::data`] is unusable or locked by another process.
///
/// # Cancel safety
/// Not cancel safe: dropping the future leaves background tasks running.
pub fn run(config: ControlConfig, client: Client, stop: CancellationToken) -> BoxedFuture<'static, Result<()>> {
    Box::pin(async move {
        let started_servers = StartedServers::open(&config.data).map_err(|error| Error::Start {
            code: Code::Io.into(),
            why: format!("{}: {error}", config.data.display()),
        })?;
        let (reports, queue) = mpsc::channel(REPORTS_WAITING_MAX);
        let reporter = spawn(crate::agent::reports::send_reports(client.clone(), queue));
        let script_client = ScriptClient::new(config.ssh.clone(), config.control.clone());
        let file = SessionFile::in_dir(&config.data);
        let mut manager = Manager {
            script_client,
            started_servers,
            file,
            reports,
            controllers: BTreeMap::new(),
            ended: BTreeMap::new(),
            client,
            config,
        };
        manager.serve_under_lease(&stop).await;
        reporter.abort();
        Ok(())
    })
}

struct Manager {
    config: ControlConfig,
    client: Client,
    script_client: ScriptClient,
    started_servers: StartedServers,
    file: SessionFile,
    reports: mpsc::Sender<Command>,
    controllers: BTreeMap<ServerName, ControllerHandle>,
    /// The last token of each server whose exit was reported. Orders for it are ignored, because a view may be older
    /// than the report.
    ended: BTreeMap<ServerName, FencingToken>,
}

/// The handle of a server's controller task.
struct ControllerHandle {
    token: FencingToken,
    desired: watch::Sender<DesiredState>,
    /// The task returns whether it reported the server's exit.
    task: JoinHandle<bool>,
}

impl Manager {
    async fn serve_under_lease(&mut self, stop: &CancellationToken) {
        // The manager lease expires before the session, so that a successor can still resume the session after a crash.
        let ttl = self.config.ttl / 2;
        let mut last_warning = LastWarning::default();
        while !stop.is_cancelled() {
            let name = format!("remote/{}", self.config.machine);
            let acquired = async {
                Cluster::with_client(self.client.another())
                    .lease(name)?
                    .ttl(ttl)
                    .stall_limit(Duration::ZERO)
                    .acquire()
                    .await
            };
            let lease = tokio::select! {
                lease = acquired => lease,
                () = stop.cancelled() => return,
            };

            match lease {
                Ok(lease) => {
                    last_warning = LastWarning::default();
                    tokio::select! {
                        lost = lease.lost() => {
                            warn!(
                                machine = %self.config.machine, %lost,
                                "lost the manager lease; killing the machine's servers"
                            );
                            self.set_all_desired(&DesiredState::Kill);
                        }
                        () = self.serve() => {}
                        () = stop.cancelled() => {}
                    }
                    if let Err(error) = lease.release().await {
                        debug!(%error, "failed to release the manager lease; it will expire");
                    }
                }
                Err(error) if last_warning.update(&error) => {
                    warn!(machine = %self.config.machine, %error, "failed to acquire the manager lease; retrying");
                }
                Err(error) => debug!(%error, "still cannot acquire the manager lease; retrying"),
            }

            tokio::select! {
                () = sleep(RETRY_AFTER) => {}
                () = stop.cancelled() => {}
            }
        }
    }

    fn set_all_desired(&self, desired: &DesiredState) {
        for controller in self.controllers.values() {
            controller.desired.send_if_modified(|current| {
                let changes = *current != *desired && *current != DesiredState::Kill;
                if changes {
                    current.clone_from(desired);
                }
                changes
            });
        }
    }

    /// Serves one session after another, until it is cancelled.
    async fn serve(&mut self) {
        loop {
            let boot_id = match self.script_client.boot_id(self.probe_timeout()).await {
                Ok(boot_id) => boot_id,
                Err(why) => {
                    warn!(machine = %self.config.machine, %why, "cannot reach the machine over ssh");
                    sleep(self.config.poll).await;
                    continue;
                }
            };

            let (keepalive, resumed) = self.session(boot_id).await;
            let (client, machine, file) = (self.client.clone(), self.config.machine.clone(), self.file.clone());
            let change = TtlChange {
                client: &client,
                machine: &machine,
                keepalive: &keepalive,
                file: &file,
                target: self.config.ttl,
            };
            let change_ttl = async {
                if let Some(saved) = &resumed {
                    change.run(saved).await;
                }
                std::future::pending::<()>().await;
            };
            tokio::select! {
                () = self.follow(&keepalive) => {}
                () = change_ttl => {}
            }
        }
    }

    /// Returns the timeout of one liveness probe of the machine.
    fn probe_timeout(&self) -> Duration {
        self.config.ttl.max(Duration::from_secs(1))
    }

    /// Returns the machine's session, with its record if it was resumed.
    async fn session(&self, boot_id: String) -> (Keeper, Option<SavedSession>) {
        // A machine without a boot ID gets a constant one, so that the cluster never concludes that it has rebooted.
        let boot_id =
            if boot_id == "-" { BootId::Unknown { machine: self.config.machine.to_string() } } else { boot_id.into() };
        let ttl_ms = u64::try_from(self.config.ttl.as_millis()).unwrap_or(u64::MAX);
        let options = KeeperOptions::control_script();
        let previous = self.file.load(&boot_id);
        if let Some(saved) = &previous {
            let resume = resume(&self.client, saved.session(), saved.safe_ttl(self.config.ttl), options);
            // The wait is bounded, because the servers must be stopped if the cluster does not respond in time.
            if let Ok(Some(keepalive)) = timeout(crate::limits::resume_timeout(self.config.ttl), resume).await {
                info!(machine = %self.config.machine, session = %keepalive.session(), "session resumed");
                return (keepalive, previous);
            }
        }

        // The previous session's leases no longer count. The new session's orders will ask for the exit reports.
        self.set_all_desired(&DesiredState::Kill);
        let incarnation = Incarnation { boot_id, instance: SavedSession::next_instance(previous.as_ref()) };
        let mut labels = self.config.labels.clone();
        labels.insert(MANAGER_LABEL.0.into(), MANAGER_LABEL.1.into());
        let profile = MachineProfile {
            labels,
            fence: FenceLevel::F0,
            address: self.config.ssh.destination.clone(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            capacity: self.config.capacity,
            start_slots: self.config.start_slots,
            watchdog_ms: None,
        };

        // Rule R1: validity counts from the first attempt, which may have opened the session.
        let sent = Moment::now();
        let mut last_warning = LastWarning::default();
        loop {
            let (machine, incarnation, profile) = (self.config.machine.clone(), incarnation.clone(), profile.clone());
            // The machine is not swept: each remaining server is found through its own kill order.
            let open = OpenMachine { machine, incarnation: incarnation.clone(), profile, swept: false, ttl_ms };
            match self.client.write(Command::OpenMachine(open)).await {
                Ok(Reply::Session(session)) => {
                    let instance = format!("{:032x}", incarnation.instance);
                    let (boot_id, run_dir) = (incarnation.boot_id, self.config.data.clone());
                    let saved =
                        SavedSession { session: session.0, boot_id, instance, ttl_ms, run_dir, ..Default::default() };
                    if let Err(error) = self.file.save(saved).await {
                        warn!(%error, "failed to persist the session; restarting this process will end it");
                    }
                    warn!(
                        machine = %self.config.machine, %session,
                        "session opened at fence level F0: server deadlines are not enforced; if the machine is lost, \
                         failover waits for each server's `grace` or an operator's confirmation (LW0377)"
                    );
                    return (Keeper::start_with(options, self.client.clone(), session, self.config.ttl, sent), None);
                }
                Ok(other) => warn!(?other, "unexpected response while opening a session"),
                Err(error) if last_warning.update(&error) => warn!(%error, "cannot open a session; retrying"),
                Err(error) => debug!(%error, "still cannot open a session; retrying"),
            }
            sleep(RETRY_AFTER).await;
        }
    }

    /// Carries out the orders, until the session ends or SSH has not responded for a TTL.
    async fn follow(&mut self, keepalive: &Keeper) {
        let mut helpers = TaskSet::new();
        let (publish, mut views) = watch::channel(MachineView::default());
        helpers.spawn(follow_views(self.client.another(), self.config.machine.clone(), publish));
        helpers.spawn(probe(
            self.script_client.clone(),
            self.config.poll.min(self.config.ttl / 3),
            self.probe_timeout(),
        ));
        let mut session_status = keepalive.session_status();
        let began = Instant::now();
        let mut is_stopping = false;
        loop {
            // Check the session and SSH before acting on any order. Returning stops the renewals.
            let budget = crate::server::outage::stop_budget(session_status.borrow().validity.ttl(), true);
            let left = session_status.borrow_and_update().remaining();
            let last_contact = self.script_client.last_response().map_or(began, |responded| responded.max(began));
            if session_status.borrow().over || left.is_zero() {
                warn!(machine = %self.config.machine, "session ended");
                return;
            }
            if last_contact.elapsed() > self.config.ttl {
                warn!(machine = %self.config.machine, "ssh timed out; letting the session expire");
                return;
            }

            if left > budget {
                is_stopping = false;
                let view = views.borrow_and_update().clone();
                self.reconcile(&view, keepalive).await;
            } else if !is_stopping {
                is_stopping = true;
                warn!(machine = %self.config.machine, "cannot renew the session; stopping all servers");
                self.set_all_desired(&DesiredState::Stop(left.mul_f64(0.8)));
            }

            tokio::select! {
                changed = session_status.changed() => if changed.is_err() { return },
                changed = views.changed() => if changed.is_err() { return },
                () = sleep_until(Instant::now() + RETRY_AFTER) => {}
            }
        }
    }

    /// Starts or updates a controller for each order, and kills the servers that have none.
    async fn reconcile(&mut self, view: &MachineView, keepalive: &Keeper) {
        if view.revision == Revision(0) {
            return;
        }

        // Collect the finished controllers first, so that a stale order cannot restart a server whose exit was
        // reported.
        let done: Vec<_> = self.controllers.extract_if(.., |_, controller| controller.task.is_finished()).collect();
        for (server, controller) in done {
            if controller.task.await.unwrap_or(false) {
                self.ended.insert(server, controller.token);
            }
        }

        for order in &view.orders {
            if self.ended.get(&order.server).is_some_and(|token| *token >= order.token) {
                continue;
            }
            let desired = match &order.action {
                Action::Run { spec, .. } => DesiredState::Run(spec.clone()),
                Action::Stop { grace_ms } => DesiredState::Stop(Duration::from_millis(*grace_ms)),
                Action::Kill => DesiredState::Kill,
                // A control script does not support preparation.
                Action::Prepare { .. } => continue,
            };
            match self.controllers.get(&order.server) {
                Some(controller) if controller.token == order.token => {
                    // A kill is final: the server does not run again under the same token.
                    controller.desired.send_if_modified(|current| {
                        let changes = *current != desired && *current != DesiredState::Kill;
                        if changes {
                            *current = desired;
                        }
                        changes
                    });
                }
                Some(older) => drop(older.desired.send_replace(DesiredState::Kill)),
                None => self.start_controller(order.server.clone(), order.token, desired, keepalive.session_status()),
            }
        }

        self.end_surplus(view, keepalive);
    }

    /// Kills the recorded servers that have no order, because they were moved or deleted in the meantime.
    fn end_surplus(&mut self, view: &MachineView, keepalive: &Keeper) {
        let ordered: BTreeSet<_> = view.orders.iter().map(|order| &order.server).collect();
        for (server, token) in self.started_servers.tokens() {
            if ordered.contains(&server) || token.revision() > view.revision {
                continue;
            }
            match self.controllers.get(&server) {
                Some(controller) if *controller.desired.borrow() == DesiredState::Kill => {}
                Some(controller) => drop(controller.desired.send_replace(DesiredState::Kill)),
                None => self.start_controller(server, token, DesiredState::Kill, keepalive.session_status()),
            }
        }
    }

    fn start_controller(
        &mut self,
        server: ServerName,
        token: FencingToken,
        desired: DesiredState,
        session_status: watch::Receiver<SessionStatus>,
    ) {
        debug!(%server, %token, "managing server");
        let (desired, desired_receiver) = watch::channel(desired);
        let controller = ServerController {
            script_client: self.script_client.clone(),
            started_servers: self.started_servers.clone(),
            machine: self.config.machine.clone(),
            server: server.clone(),
            token,
            desired: desired_receiver,
            session_status,
            reports: self.reports.clone(),
            poll: self.config.poll,
        };
        let task = spawn(controller.run());
        self.controllers.insert(server, ControllerHandle { token, desired, task });
    }
}

/// Probes the machine over SSH, until it is cancelled. [`ScriptClient::last_response`] shows the last success.
async fn probe(script_client: ScriptClient, poll: Duration, probe_timeout: Duration) {
    loop {
        if let Err(why) = script_client.boot_id(probe_timeout).await {
            warn!(%why, "cannot reach the machine over ssh");
        }
        sleep(poll).await;
    }
}

/// Long-polls the machine's view, and publishes each newer one.
async fn follow_views(client: Client, machine: leaseward_state::MachineName, publish: watch::Sender<MachineView>) {
    loop {
        let current = publish.borrow().revision;
        match client.view(&machine, current).await {
            // A lagging voter must not replace the view with an older one.
            Ok(view) if view.revision > current => drop(publish.send_replace(view)),
            Ok(_) => {}
            Err(error) => {
                debug!(%error, "failed to poll for orders");
                sleep(RETRY_AFTER).await;
            }
        }
    }
}
