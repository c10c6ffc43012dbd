//! The supervisor's event loop, which owns the state of every server on this machine.
//!
//! Invariant: the loop extends the deadlines, so it never waits for a shim or a server, and writes no file. It reads
//! only its own small records. Slow work runs in a task that sends a [`Notice`] tagged with a run number. Notices from
//! older runs are ignored.

mod actions;
mod addresses;
mod adopt;
pub(crate) mod condition;
mod dead_ends;
mod downtime;
mod former;
pub(crate) mod held_mounts;
mod leftovers;
mod lifecycle;
mod setup;
mod tokens;
mod watchdog;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use leaseward_os::{TaskSet, spawn_blocking};
use leaseward_state::Failure;
use leaseward_state::name::ServerName;
use leaseward_state::server::{Certificate, Exit, ServerSpec};
use leaseward_state::token::FencingToken;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::AbortHandle;
use tokio::time::{Interval, MissedTickBehavior, interval};
use tracing::{error, warn};

use self::actions::Action;
use self::held_mounts::HeldMounts;
use self::leftovers::Leftovers;
use self::setup::launch_in;
use self::tokens::{PendingWrite, Tokens};
use super::entry::{Entry, ExitReport, MountsFate, Notice, State, order};
use super::health::unit::Inherited;
use super::{ServerReport, StartOrder, Started, StopMode, SupervisorConfig, SupervisorEvent, SupervisorEventKind};
use crate::Result;
use crate::address::Addresses;
use crate::error::Error;
use crate::feeder::FeederLink;
use crate::files::{Files, TokenRecord};
use crate::hook::outcome::HookOutcome;
use crate::limits::{FORMER_SERVER_RETENTION_MIN, NOTICES_WAITING_MAX, STOP_MARGIN, SURVIVOR_SEARCH_INTERVAL};
use crate::os::clock::BootInstant;
use crate::resources::{ServerResources, StepFailure};
use crate::shim::launch::Program;
use crate::shim::launch::shim_pool::ShimPool;
use crate::shim::protocol::Request;
use crate::supervisor::state_file::{NodeManagerState, StateFile};
use crate::unit::downtime::Downtime;
use crate::unit::run::stop_for_legacy_init;

type Extended = Vec<(ServerName, Result<()>)>;

/// A request from a handle to the event loop.
pub(super) enum Command {
    /// Checks an order, and records its token. [`Command::Start`] may follow once that is written.
    Admit(Box<StartOrder>, oneshot::Sender<Result<(Box<StartOrder>, PendingWrite)>>),
    Start(Box<StartOrder>, oneshot::Sender<Result<Started>>),
    Extend {
        target: ExtendTarget,
        deadline: BootInstant,
        reply: oneshot::Sender<oneshot::Receiver<Extended>>,
    },
    Stop {
        server: ServerName,
        token: FencingToken,
        mode: StopMode,
        reply: oneshot::Sender<Result<oneshot::Receiver<Certificate>>>,
    },
    Retire {
        server: ServerName,
        token: FencingToken,
        /// Whether to skip the retirement while a run under this token is in progress.
        only_if_ended: bool,
        reply: oneshot::Sender<Result<Option<PendingWrite>>>,
    },
    Revise {
        server: ServerName,
        token: FencingToken,
        spec: Box<ServerSpec>,
        address_version: Option<u64>,
    },
    Correct(ServerName, FencingToken, Box<ServerSpec>),
    /// The second token gets the mounts of the first; `None` if none may.
    PassMounts(ServerName, FencingToken, Option<FencingToken>),
    AllStuck(oneshot::Sender<Vec<(ServerName, FencingToken)>>),
    Status(oneshot::Sender<Vec<ServerReport>>),
    Conditions(Option<ServerName>, oneshot::Sender<Vec<condition::Condition>>),
    CheckNow(ServerName),
    Stuck(ServerName, oneshot::Sender<Option<Failure>>),
    Guard(Option<(PathBuf, Duration)>, oneshot::Sender<Result<Option<Duration>, String>>),
    StopLead(Duration),
    Act(ServerName, FencingToken, Action),
    Hold {
        servers: BTreeSet<ServerName>,
        reply: oneshot::Sender<()>,
    },
}

/// The servers whose deadline is extended.
pub(super) enum ExtendTarget {
    One(ServerName, FencingToken),
    /// Every listed server that runs under the listed token.
    All(BTreeMap<ServerName, FencingToken>),
}

impl ExtendTarget {
    fn matches(&self, server: &ServerName, token: FencingToken) -> bool {
        match self {
            Self::One(name, only) => (name, *only) == (server, token),
            Self::All(held) => held.get(server) == Some(&token),
        }
    }
}

fn ticks(period: Duration) -> Interval {
    let mut ticks = interval(period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks
}

/// Owns every server of this machine.
pub(super) struct Owner {
    pub(super) config: SupervisorConfig,
    pub(super) boot_id: String,
    pub(super) entries: BTreeMap<ServerName, Entry>,
    tokens: Tokens,
    /// Paused servers, which are neither restarted when they exit nor stopped when they hang. `None` until the agent
    /// has its orders.
    held: watch::Sender<Option<BTreeSet<ServerName>>>,
    pub(super) inherited: watch::Sender<Inherited>,
    pub(super) addresses: Addresses,
    pub(super) shim_pool: Arc<ShimPool>,
    feeder: Option<FeederLink>,
    pub(super) runs: u64,
    /// How long before its deadline a shim asks its server to stop.
    stop_lead: Duration,
    events: mpsc::Sender<SupervisorEvent>,
    pub(super) notices: mpsc::Sender<(ServerName, u64, Notice)>,
    notice_rx: mpsc::Receiver<(ServerName, u64, Notice)>,
    pub(super) tasks: TaskSet<()>,
    pub(super) state_files: BTreeMap<ServerName, StateFile>,
    pub(super) leftovers: Leftovers,
    /// The servers whose latest [`SupervisorEventKind::Unhealthy`] was for a miss that their spec allows.
    pub(super) tolerated: watch::Sender<BTreeSet<ServerName>>,
    /// The last failure of each server, and its time.
    failures: BTreeMap<ServerName, (tokio::time::Instant, Failure)>,
    pub(super) held_mounts: watch::Sender<BTreeMap<ServerName, HeldMounts>>,
    /// The lock on the run directory.
    _lock: File,
}

impl Owner {
    pub(super) fn new(
        config: SupervisorConfig,
        boot_id: String,
        events: mpsc::Sender<SupervisorEvent>,
        lock: File,
        unfenced: bool,
    ) -> Self {
        let (notices, notice_rx) = mpsc::channel(NOTICES_WAITING_MAX);
        let addresses = Addresses::new(config.run_dir.join(crate::files::ADDRESSES_DIR), config.interfaces.clone());
        let program = Program { exe: config.shim_exe.clone(), arguments: config.shim_arguments.clone(), unfenced };
        Self {
            shim_pool: Arc::new(ShimPool::new(program)),
            tokens: Tokens::new(config.run_dir.clone()),
            held: watch::Sender::default(),
            inherited: watch::Sender::default(),
            feeder: None,
            addresses,
            config,
            boot_id,
            entries: BTreeMap::new(),
            runs: 0,
            stop_lead: Duration::ZERO,
            events,
            notices,
            notice_rx,
            tasks: TaskSet::new(),
            state_files: BTreeMap::new(),
            leftovers: Leftovers::default(),
            tolerated: watch::Sender::default(),
            failures: BTreeMap::new(),
            held_mounts: watch::Sender::default(),
            _lock: lock,
        }
    }

    /// Runs until the last handle is dropped. The servers keep running.
    pub(super) async fn run(mut self, mut command_rx: mpsc::Receiver<Command>) {
        let (mut searches, mut searching) = (ticks(SURVIVOR_SEARCH_INTERVAL), TaskSet::new());
        let (mut scans, mut scanning) = (ticks(FORMER_SERVER_RETENTION_MIN), TaskSet::new());
        let shim_pool = Arc::clone(&self.shim_pool);
        self.tasks.spawn(async move { shim_pool.refill_soon().await });
        loop {
            self.write_state_files();
            self.publish_held_mounts();
            self.publish_holdings();
            self.report_dead_ends();
            tokio::select! {
                command = command_rx.recv() => match command {
                    Some(command) => self.handle_command(command),
                    None => break,
                },
                _ = searches.tick(), if searching.is_empty() && self.active_entries().next().is_some() => {
                    searching.spawn_blocking(self.search_survivors());
                }
                Some(search) = searching.join_next() => self.record_survivors(search.unwrap_or_default()),
                _ = scans.tick(), if scanning.is_empty() => {
                    scanning.spawn_blocking(self.scan_former());
                }
                Some(former) = scanning.join_next() => self.remove_former(former.unwrap_or_default()),
                Some((server, run, notice)) = self.notice_rx.recv() => self.handle_notice(&server, run, notice),
                Some(ended) = self.tasks.join_next() => if let Err(error) = ended
                    && !error.is_cancelled()
                {
                    error!(%error, "supervisor task failed");
                },
            }
        }

        if let Some(feeder) = self.feeder.take() {
            feeder.close().await;
        }
    }

    /// Returns the servers of which a process or a resource may exist.
    fn active_entries(&self) -> impl Iterator<Item = (&ServerName, &Entry)> {
        self.entries.iter().filter(|(_, entry)| !matches!(entry.state, State::Over(_)))
    }

    fn handle_command(&mut self, command: Command) {
        match command {
            Command::Admit(order, reply) => {
                let record = TokenRecord { token: order.token, retired: false };
                let writing = self.may_start(&order).and_then(|()| self.tokens.raise(&order.server, record));
                let _ = reply.send(writing.map(|writing| (order, writing)));
            }
            Command::Start(order, reply) => self.start(*order, reply),
            Command::Extend { target, deadline, reply } => {
                let _ = reply.send(self.extend(&target, deadline));
            }

            Command::Retire { server, token, only_if_ended, reply } => {
                let is_active = |entry: &Entry| entry.token == token && !matches!(entry.state, State::Over(_));
                let should_skip = only_if_ended && self.entries.get(&server).is_some_and(is_active);
                let retire = || self.tokens.raise(&server, TokenRecord { token, retired: true });
                let _ = reply.send((!should_skip).then(retire).transpose());
            }
            Command::Stop { server, token, mode, reply } => {
                let _ = reply.send(self.stop(&server, token, mode));
            }

            Command::Hold { servers, reply } => {
                self.held.send_replace(Some(servers));
                self.entries.values_mut().for_each(|entry| entry.pause_unknown_until = BootInstant(0));
                self.resume_unpaused();
                let _ = reply.send(());
            }
            Command::Revise { server, token, spec, address_version } => {
                self.revise(&server, token, *spec, address_version);
            }
            Command::Correct(server, token, spec) => self.correct(&server, token, &spec),
            Command::PassMounts(server, token, successor) => self.pass_mounts(&server, token, successor),

            Command::AllStuck(reply) => {
                let stuck = self.entries.iter().filter(|(_, entry)| entry.stuck().is_some());
                let _ = reply.send(stuck.map(|(server, entry)| (server.clone(), entry.token)).collect());
            }

            Command::StopLead(lead) => self.stop_lead = lead,
            Command::Act(server, token, action) => self.act(&server, token, action),
            Command::Conditions(only, reply) => drop(reply.send(self.conditions(only.as_ref()))),
            Command::CheckNow(server) => self.check_now(&server),
            Command::Guard(watchdog, reply) => self.guard(watchdog, reply),

            Command::Stuck(server, reply) => {
                let _ = reply.send(self.entries.get(&server).and_then(Entry::stuck));
            }
            Command::Status(reply) => {
                let _ = reply.send(self.entries.iter().map(|(server, entry)| entry.report(server)).collect());
            }
        }
    }

    fn start(&mut self, order: StartOrder, reply: oneshot::Sender<Result<Started>>) {
        // The order was checked at its admission, but the token or the deadline may have become stale since.
        if let Err(error) = self.may_start(&order) {
            let _ = reply.send(Err(error));
            return;
        }

        let StartOrder { server, spec, token, deadline, clients, is_rolled_back } = order;
        if !clients.is_empty() {
            self.addresses.set_connections(&server, clients);
        }

        let attempt = match self.entries.get_mut(&server) {
            Some(entry) if entry.token == token => match &entry.state {
                State::Running { pid, .. } => {
                    let _ = reply.send(Ok(Started { pid: *pid, attempt: entry.attempt, already: true }));
                    return;
                }
                State::Launching | State::Waiting => {
                    entry.start_waiters.push(reply);
                    return;
                }
                // The new run has another number, so the teardown's next attempt does not begin.
                State::Ending { is_pausing: true, .. } if entry.mounts_fate == MountsFate::Passed => 0,
                State::Dying | State::Ending { .. } => {
                    let _ = reply.send(Err(Error::Stopping { server: server.to_string() }));
                    return;
                }
                State::Over(_) if entry.mounts_fate == MountsFate::Passed => 0,
                State::Over(_) => entry.attempt + 1,
            },
            _ => 0,
        };

        debug_assert!(
            self.entries
                .get(&server)
                .is_none_or(|old| matches!(old.state, State::Over(_)) || old.mounts_fate == MountsFate::Passed),
            "only an entry whose teardown is complete, or whose mounts were passed on, is replaced"
        );
        self.forget_stuck_teardown(&server);
        let mut entry = Entry { unit: spec.unit.clone(), is_rolled_back, ..Entry::new(token, spec, deadline, attempt) };
        entry.start_waiters.push(reply);
        self.entries.insert(server.clone(), entry);
        self.launch(&server);
    }

    /// Rejects an order that must not be carried out.
    fn may_start(&mut self, order: &StartOrder) -> Result<()> {
        let StartOrder { server, spec, token, deadline, .. } = order;
        let name = || server.to_string();
        spec.check_runnable().map_err(|why| Error::BadOrder { server: name(), why })?;

        // The token and the deadline show whether the lease behind the order can still be valid.
        let seen = self.tokens.highest(server)?;
        if let Some(TokenRecord { token: seen, .. }) = seen.filter(|seen| *token < seen.token) {
            return Err(Error::StaleToken { server: name(), token: *token, seen });
        }
        if *deadline <= BootInstant::now() {
            return Err(Error::DeadlinePassed { server: name(), deadline: *deadline });
        }

        // At most one instance of a server exists on this machine, and that includes one whose resources remain.
        if let Some(entry) = self.entries.get(server).filter(|entry| !matches!(entry.state, State::Over(_))) {
            if entry.token != *token {
                let (server, token) = (name(), entry.token);
                return Err(match entry.stuck() {
                    Some(why) => Error::Remains { server, token, why },
                    None => Error::OtherTokenLives { server, token },
                });
            }
            if entry.stop.is_some() {
                return Err(Error::Stopping { server: name() });
            }
        } else if seen.is_some_and(|seen| seen.token == *token && seen.retired) {
            return Err(Error::Retired { server: name(), token: *token });
        }

        if let Some(why) = self.leftovers.borrow().get(&Files::new(&self.config.run_dir, server.as_str()).live()) {
            return Err(Error::Launch { server: name(), why: why.clone() });
        }
        Ok(())
    }

    /// Starts the shim of an entry that has none.
    pub(super) fn launch(&mut self, server: &ServerName) {
        self.runs += 1;
        let Some(entry) = self.entries.get_mut(server) else {
            return;
        };
        debug_assert!(entry.stop.is_none(), "a stop takes precedence over a restart");
        entry.run = self.runs;
        entry.state = State::Launching;
        (entry.stop_lead, entry.downtime) = (self.stop_lead, Downtime::default());
        (entry.last_check, entry.failure_reason, entry.outcome) = (None, None, None);
        (entry.hang_reported, entry.pre_stop_started, entry.post_start_started, entry.has_been_ready) =
            (false, false, false, false);

        entry.until = watch::channel(entry.deadline).0;
        let until = entry.until.subscribe();
        let shim_pool = Arc::clone(&self.shim_pool);
        let order = order(&self.config, &self.boot_id, server, entry);
        let log = self.config.log_dir.join(format!("{server}.shim"));
        let (run, hook_lock) = (entry.run, entry.hook_lock.clone());
        let inherited =
            entry.unit.as_ref().and_then(|unit| self.inherited.borrow().get(unit).copied()).unwrap_or_default();
        let mut resources =
            ServerResources::new(order.clone(), hook_lock, self.addresses.clone(), self.shim_pool.program.clone());
        resources.iter_mut().for_each(|resources| resources.is_rolled_back = entry.is_rolled_back);
        self.publish_holdings();
        let armed = self.feeder.as_ref().map(FeederLink::armed);
        self.send_later(server, run, async move {
            if let Some(armed) = armed
                && let Err(why) = armed.await
            {
                return Notice::Launched(Err(StepFailure {
                    outcome: HookOutcome::WrongHere,
                    ..StepFailure::launch(why)
                }));
            }
            Notice::Launched(launch_in(&shim_pool, order, &log, resources, &until, inherited).await)
        });
    }

    /// Runs a task whose outcome concerns one run.
    pub(super) fn send_later(
        &mut self,
        server: &ServerName,
        run: u64,
        work: impl Future<Output = Notice> + Send + 'static,
    ) {
        let (notices, server) = (self.notices.clone(), server.clone());
        self.tasks.spawn(async move {
            let notice = work.await;
            let _ = notices.send((server, run, notice)).await;
        });
    }

    /// Runs a task until the server's current run is stopped or ends.
    fn while_running(&mut self, server: &ServerName, work: impl Future<Output = ()> + Send + 'static) {
        let Some(mut until) = self.entries.get(server).map(|entry| entry.until.subscribe()) else { return };
        self.tasks.spawn(async move {
            tokio::select! {
                () = work => {}
                _ = until.wait_for(|at| *at == BootInstant(0)) => {}
            }
        });
    }

    fn is_paused(&self, server: &ServerName) -> bool {
        self.held.borrow().as_ref().is_some_and(|held| held.contains(server))
    }

    fn extend(&mut self, target: &ExtendTarget, deadline: BootInstant) -> oneshot::Receiver<Extended> {
        let (reply, reply_rx) = oneshot::channel();
        let mut results = Extended::new();
        let mut requests = TaskSet::new();
        let is_active = |entry: &Entry| !matches!(entry.state, State::Over(_));
        let matching =
            self.entries.iter_mut().filter(|(server, entry)| is_active(entry) && target.matches(server, entry.token));
        let mut extended_servers = BTreeSet::new();
        for (server, entry) in matching {
            // The deadline is recorded before it is sent, because an unacknowledged extension may be in force.
            entry.deadline = entry.deadline.max(deadline);
            entry.upkeep.extend(entry.deadline);
            entry.until.send_if_modified(|at| {
                let advances = *at > BootInstant(0) && *at < deadline;
                *at = if advances { deadline } else { *at };
                advances
            });

            let (token, boot_id, server) = (entry.token, self.boot_id.clone(), server.clone());
            extended_servers.insert(server.clone());
            match &entry.state {
                State::Running { link, .. } => {
                    let link = link.clone();
                    requests.spawn(async move {
                        let extended = link.request(Request::Extend { token, deadline, boot_id }).await;
                        (server, extended.map(drop))
                    });
                }
                _ => results.push((server, Ok(()))),
            }
        }

        if let (true, ExtendTarget::One(server, _)) = (extended_servers.is_empty(), target) {
            results.push((server.clone(), Err(Error::NotHere { server: server.to_string() })));
        }

        let addresses = self.addresses.clone();
        self.tasks.spawn(async move {
            if let Err(error) = addresses.extend_all(&extended_servers, deadline).await {
                warn!(%error, "failed to extend the lifetime of an address");
            }
        });

        self.tasks.spawn(async move {
            while let Some(joined) = requests.join_next().await {
                results.extend(joined);
            }
            results.sort_by(|(a, _), (b, _)| a.cmp(b));
            let _ = reply.send(results);
        });
        reply_rx
    }

    fn stop(
        &mut self,
        server: &ServerName,
        token: FencingToken,
        mode: StopMode,
    ) -> Result<oneshot::Receiver<Certificate>> {
        let not_here = || Error::NotHere { server: server.to_string() };
        let entry = self.entries.get_mut(server).filter(|entry| entry.token == token).ok_or_else(not_here)?;
        let (reply, reply_rx) = oneshot::channel();
        entry.stop = Some(mode);
        entry.stopped.push(reply);
        match (&entry.state, entry.certificate.clone()) {
            (State::Over(_), Some(certificate)) => entry.notify_stopped(&certificate),
            (State::Waiting, _) => {
                let name = server.to_string();
                let refuse = Box::new(move || Error::Stopping { server: name.clone() });
                self.tear_down(
                    server,
                    ExitReport { events: Vec::new(), refuse, manager_state: Some(NodeManagerState::Shutdown) },
                );
            }
            (State::Running { .. }, _) => self.end(server, mode),
            // Cancel the launch. If the server starts nevertheless, `launched` stops it.
            (State::Launching, _) => entry.cancel_work(),
            _ => {}
        }
        Ok(reply_rx)
    }

    /// Asks a running server to stop, and kills it if it does not.
    pub(super) fn end(&mut self, server: &ServerName, mode: StopMode) {
        self.leave_addresses(server);
        let Some(entry) = self.entries.get_mut(server) else {
            return;
        };
        let State::Running { link, init, checks, .. } = &mut entry.state else {
            return;
        };
        // A server that is stopping need not pass its check, and an OCF agent runs one action at a time.
        checks.take().inspect(AbortHandle::abort);
        let (link, init, token, unit) = (link.clone(), init.clone(), entry.token, entry.unit.clone());

        let is_ocf = matches!(entry.spec.kind, leaseward_state::server::ServerKind::Ocf(_));
        let volume = is_ocf.then(|| crate::files::Files::new(&self.config.run_dir, server.as_str()));

        // `pre_stop` may need the server to respond.
        let resume =
            (entry.suspended && matches!(mode, StopMode::Graceful { .. })).then(|| self.set_suspended(server, false));
        let pre_stop = matches!(mode, StopMode::Graceful { .. }).then(|| self.pre_stop(server));
        let grace = match mode {
            StopMode::Graceful { grace } | StopMode::InTime { grace } => Some(grace),
            StopMode::Force => None,
        };

        self.tasks.spawn(async move {
            let kill = || init.iter().for_each(|init| init.kill());
            if let Some(grace) = grace {
                if let Some(resume) = resume {
                    let _ = resume.await;
                }
                if let Some(pre_stop) = pre_stop {
                    pre_stop.await;
                }
                // After a kill, the teardown runs the resource's `stop` once no other server has a mount on it.
                if let Some(files) = volume
                    && crate::resources::mount::neighbours::await_free_volume(&files, grace).await.is_err()
                {
                    return kill();
                }
                let grace_ms = u64::try_from(grace.as_millis()).unwrap_or(u64::MAX);
                // An unresponsive shim cannot pass the request on, so the server is then killed at once.
                if link.request(Request::Stop { token, grace_ms }).await.is_ok() {
                    if let Some(unit) = unit {
                        spawn_blocking(move || stop_for_legacy_init(&unit));
                    }
                    // A grace period can be very long, and must not outlast its server.
                    let ended = async { init.as_ref()?.ended().await.ok() };
                    let until = tokio::time::Instant::now() + grace + STOP_MARGIN;
                    if let Ok(None) = tokio::time::timeout_at(until, ended).await {
                        tokio::time::sleep_until(until).await;
                    }
                }
            }
            kill();
        });
    }

    pub(super) fn certificate(&self, server: &ServerName, at: BootInstant, exit: Exit) -> Certificate {
        let token = self.entries.get(server).map_or(FencingToken(0), |entry| entry.token);
        Certificate { token, boot_id: self.boot_id.clone(), proven_at_boottime_ns: at.0, exit }
    }

    pub(super) fn emit(&self, server: &ServerName, what: SupervisorEventKind) {
        let Some(entry) = self.entries.get(server) else {
            return;
        };
        entry.dead_end.supersede();
        self.send_event(SupervisorEvent { server: server.clone(), token: entry.token, attempt: entry.attempt, what });
    }

    fn send_event(&self, event: SupervisorEvent) {
        if let Err(mpsc::error::TrySendError::Full(event)) = self.events.try_send(event) {
            error!(server = %event.server, "supervisor event queue is full; dropped an event");
        }
    }
}
