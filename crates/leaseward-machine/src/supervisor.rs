//! The supervisor: starts servers under shims, monitors them, restarts them in place and certifies their exit.
//!
//! Invariants:
//! - One task owns all state; handles only send it commands.
//! - A server starts only if its token is at least the highest seen on this machine, its deadline has not passed, and
//!   no other instance of it is alive here.
//! - A restart in place keeps the token.
//! - A server's final exit is reported only after its resources are released.
//!
//! The caller renews leases and extends deadlines. The `fence` hook runs on the leader's node, not here.

mod dead_end;
mod entry;
pub(crate) mod health;
pub(crate) mod log_rotation;
pub(crate) mod owner;
pub(crate) mod prepare;
pub(crate) mod probe;
pub(crate) mod restart;
mod standby;
pub(crate) mod state_file;
mod survivors;
mod upkeep;

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use leaseward_os::{TaskSet, spawn};
use leaseward_state::Failure;
use leaseward_state::name::{MachineName, ServerName};
use leaseward_state::server::{
    Certificate, Connection, Exit, FloatingAddress, HookStep, IdleCause, ServerSpec, StuckStep,
};
use leaseward_state::token::FencingToken;
use leaseward_state::unit::UnitOrders;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::timeout;

use self::owner::held_mounts::HeldMounts;
use crate::Result;
use crate::address::Addresses;
use crate::error::{Error, io_error};
use crate::files::{self, CauseRecord, Files};
use crate::hook::outcome::HookOutcome;
use crate::limits::{
    COMMANDS_WAITING_MAX, EVENTS_WAITING_MAX, LOG_TAIL_BYTES_MAX, STUCK_CHECK_INTERVAL, STUCK_TIMEOUT,
};
use crate::os::clock::BootInstant;
pub use crate::shim::context::{Exec, ExecOutput};
use crate::unit::guard::UnitGuards;
use owner::{Command, ExtendTarget, Owner};

/// Where and how this machine runs servers.
#[derive(Debug, Clone)]
pub struct SupervisorConfig {
    /// The directory for the shims' sockets and records, preferably one that a reboot empties (`/run/leaseward`). It is
    /// created with mode 0700 if it is missing.
    pub run_dir: PathBuf,
    /// The directory for the logs of servers and shims. Created if it is missing.
    pub log_dir: PathBuf,
    /// The executable that runs [`crate::shim::main`] when it is given `shim_arguments`.
    pub shim_exe: PathBuf,
    /// The arguments that select the shim, such as `["shim"]`.
    pub shim_arguments: Vec<OsString>,
    /// This machine's name, which servers get as `LEASEWARD_MACHINE`.
    pub machine: MachineName,
    /// Whether shims request real-time scheduling and locked memory. Without it, an overloaded machine may kill servers
    /// late.
    pub real_time: bool,
    /// Maps subnets (`10.0.0.0/24`) to the interfaces for floating addresses. Other addresses are matched against the
    /// interfaces' own subnets.
    pub interfaces: BTreeMap<String, String>,
}

/// An order to start a server.
#[derive(Debug, Clone)]
pub struct StartOrder {
    /// The server's name.
    pub server: ServerName,
    /// The server's spec.
    pub spec: ServerSpec,
    /// The fencing token of the server's lease.
    pub token: FencingToken,
    /// When the server must be dead, derived from a confirmed renewal.
    pub deadline: BootInstant,
    /// The connections of the previous instance. They get tickle ACKs when the addresses are announced here.
    pub clients: Vec<Connection>,
    /// Whether the server returns after a failed move. It then starts even if `address_add` fails for a passing reason.
    pub is_rolled_back: bool,
}

/// How to stop a server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StopMode {
    /// Use the spec's stop command or signal, and kill the server after the grace period.
    Graceful {
        /// How long the server may take to exit before it is killed.
        grace: Duration,
    },
    /// As [`StopMode::Graceful`], but skip the `pre_stop` hook, for which there is no time.
    InTime {
        /// How long the server may take to exit before it is killed.
        grace: Duration,
    },
    /// Kill the server at once.
    Force,
}

/// A server that has started.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Started {
    /// The ID of the server's main process.
    pub pid: u32,
    /// The start attempt under this token, counted from 0.
    pub attempt: u32,
    /// Whether the server was already running, because the order was a repeat.
    pub already: bool,
}

/// A running server that an earlier agent started.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Adopted {
    /// The server's name.
    pub server: ServerName,
    /// The token it runs under.
    pub token: FencingToken,
    /// The ID of the server's main process.
    pub pid: u32,
    /// When the kernel kills the server, as its shim has just reported.
    pub deadline: BootInstant,
    /// The start attempt under this token, counted from 0.
    pub attempt: u32,
    /// The spec with which the server was started.
    pub spec: ServerSpec,
}

/// An event in a server's lifecycle.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SupervisorEvent {
    /// The server's name.
    pub server: ServerName,
    /// The token it ran under.
    pub token: FencingToken,
    /// The start attempt under that token, counted from 0.
    pub attempt: u32,
    /// What happened.
    pub what: SupervisorEventKind,
}

/// The kind of a [`SupervisorEvent`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SupervisorEventKind {
    /// The server's program was executed.
    Started {
        /// The ID of the main process.
        pid: u32,
    },
    /// The server passed its health check, for the first time or after failures.
    Ready {
        /// The ID of the main process.
        pid: u32,
    },
    /// A health check failed after a success, or the server is hung and will be stopped.
    Unhealthy {
        /// Why the check failed.
        why: Failure,
    },
    /// An operator or a package manager has taken the server out of service. Its run goes on.
    Idle {
        /// Why it serves nothing.
        cause: IdleCause,
    },
    /// The server holds no address beyond those of a revised spec. Emitted again when it gets one that it lacked.
    AddressesChanged {
        /// The version that [`Supervisor::revise`] was given.
        version: u64,
        /// The addresses of that spec that the server lacks.
        unclaimed: Vec<FloatingAddress>,
    },
    /// A start step failed while no caller was waiting: in a restart in place, or in `post_start`.
    HookFailed {
        /// The step that failed.
        step: HookStep,
        /// Whether a retry can succeed, on this machine or on another.
        outcome: HookOutcome,
        /// What failed.
        why: Failure,
    },
    /// The run failed for a reason that neither its exit status nor another event shows. [`Self::Exited`] follows.
    Failed {
        /// Why the run failed.
        why: Failure,
    },
    /// A stop step failed. Except for `pre_stop`, the step is retried until it succeeds, and the exit is not reported
    /// meanwhile. Emitted again when the cause changes.
    Stuck {
        /// The step that failed.
        step: HookStep,
        /// Why the step fails.
        why: Failure,
    },
    /// The server cannot be ended, and only a reset of the machine is sure to help. Emitted when that begins, and again
    /// when the cause changes. Any later event of the instance means that it is over.
    NeedsReset {
        /// [`StuckStep::Kill`] or [`StuckStep::DeadStorage`].
        step: StuckStep,
        /// The process that cannot be killed, or the users of the file system that cannot be released.
        why: Failure,
    },
    /// Every process has exited. Unless the server restarts in place, its resources are released too.
    Exited {
        /// The exit status of the main process.
        exit: Exit,
        /// The proof of death.
        certificate: Certificate,
        /// The delay before the restart in place, or `None` if no restart follows.
        restarts_in: Option<Duration>,
    },
    /// A previous agent died during setup. The server never ran, and the setup has been rolled back.
    NeverBegan {
        /// The proof that no process or resource of the server remains.
        certificate: Certificate,
    },
    /// The server failed and is not restarted on this machine.
    GaveUp {
        /// The last failure.
        why: Failure,
        /// The proof of death.
        certificate: Certificate,
    },
    /// The deadline passed: the kernel killed the server, or the server was waiting for its restart.
    DeadlinePassed {
        /// The proof of death.
        certificate: Certificate,
    },
}

/// A server's lifecycle phase on this machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    /// The server's resources are being set up, or its shim is being started.
    Launching,
    /// The server runs, and has not passed its first health check.
    Starting,
    /// The server has passed its health check.
    Ready,
    /// The server is being stopped, or its resources are being released.
    Stopping,
    /// The server has exited, and waits for its restart in place.
    Waiting,
    /// The server has exited, and its resources are released.
    Over,
}

/// A server as its supervisor sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServerReport {
    /// The server's name.
    pub server: ServerName,
    /// The token it runs or ran under.
    pub token: FencingToken,
    /// The server's lifecycle phase.
    pub phase: Phase,
    /// The ID of the main process, while the server runs.
    pub pid: Option<u32>,
    /// The start attempt under this token, counted from 0.
    pub attempt: u32,
    /// The latest deadline that was requested.
    pub deadline: BootInstant,
    /// The result of the last health check, or `None` before the first.
    pub last_check: Option<Result<(), Failure>>,
    /// The proof of the last exit. Present only if the server does not run and none of its resources may remain.
    pub certificate: Option<Certificate>,
}

/// A handle of the machine's supervisor. Cheap to clone. Dropping the last handle ends the supervisor, but not its
/// servers.
#[derive(Debug, Clone)]
pub struct Supervisor {
    commands: mpsc::Sender<Command>,
    pub(crate) config: Arc<SupervisorConfig>,
    addresses: Addresses,
    leftovers: watch::Receiver<BTreeMap<PathBuf, String>>,
    tolerated: watch::Receiver<BTreeSet<ServerName>>,
    inherited: watch::Sender<health::unit::Inherited>,
    held_mounts: watch::Receiver<BTreeMap<ServerName, HeldMounts>>,
}

impl Supervisor {
    /// Takes over this machine's run directory: adopts the running servers, and proves that the others have exited.
    /// Exits of this boot that an earlier agent may not have reported arrive as [`SupervisorEventKind::Exited`], in no
    /// particular order. The next agent may repeat them.
    ///
    /// No server is started. The caller decides which adopted servers to extend and which to stop. The event queue is
    /// bounded: a caller that lets it fill up loses the newest events, and must read [`Self::status`].
    ///
    /// # Errors
    /// [`Error::Busy`] if another agent has the directory; [`Error::BadOrder`] if a path is not UTF-8;
    /// [`Error::Io`].
    pub async fn open(config: SupervisorConfig) -> Result<(Self, Vec<Adopted>, mpsc::Receiver<SupervisorEvent>)> {
        let (events, event_rx) = mpsc::channel(EVENTS_WAITING_MAX);
        let (commands, command_rx) = mpsc::channel(COMMANDS_WAITING_MAX);
        let shared_config = Arc::new(config.clone());
        let (owner, adopted) = {
            // This runs in its own task, so that a wait for the disk does not block the runtime's other tasks.
            let mut opening = TaskSet::new();
            opening.spawn(Owner::open(config, events));
            opening.join_all().await.pop().ok_or(Error::Closed)??
        };
        let (addresses, leftovers) = (owner.addresses.clone(), owner.leftovers.subscribe());
        let (tolerated, inherited) = (owner.tolerated.subscribe(), owner.inherited.clone());
        owner.publish_held_mounts();
        let held_mounts = owner.held_mounts.subscribe();
        let rotation = spawn(log_rotation::run(shared_config.log_dir.clone()));
        spawn(async move {
            owner.run(command_rx).await;
            rotation.abort();
        });
        let config = shared_config;
        Ok((Self { commands, config, addresses, leftovers, tolerated, inherited, held_mounts }, adopted, event_rx))
    }

    /// Watches the resources that may have outlived their lease, and the addresses that running servers may lack: a
    /// warning for each, by the path of its record.
    #[must_use]
    pub fn leftovers(&self) -> watch::Receiver<BTreeMap<PathBuf, String>> {
        self.leftovers.clone()
    }

    /// Returns this machine's floating addresses.
    #[must_use]
    pub fn addresses(&self) -> &Addresses {
        &self.addresses
    }

    /// Returns the guards of this machine's units.
    #[must_use]
    pub fn unit_guards(&self) -> UnitGuards {
        UnitGuards::new(&self.config.run_dir)
    }

    /// Records which timeouts the servers in these orders leave to their units.
    pub fn inherit_timeouts(&self, orders: &UnitOrders) {
        self.inherited.send_replace(orders.servers.iter().map(|(unit, it)| (unit.clone(), it.inherited)).collect());
    }

    /// Puts this machine's servers under a watchdog: a device or [`crate::os::watchdog::AUTO`], and its timeout. The
    /// watchdog resets the machine if a server is not released after its deadline, even if the caller has exited.
    ///
    /// Call it once, before the first start, and also with `None`: servers that were started under a watchdog stay
    /// guarded, and their deadlines must reach it.
    ///
    /// Returns the longest timeout that the watchdog will have, or `None` if it does not earn fence level F4.
    ///
    /// # Errors
    /// [`Error::Watchdog`], [`Error::Closed`].
    pub async fn guard(&self, watchdog: Option<(PathBuf, Duration)>) -> Result<Option<Duration>> {
        self.request(|reply| Command::Guard(watchdog, reply)).await?.map_err(|why| Error::Watchdog { why })
    }

    /// Has the shims of later starts ask their server to stop `lead` before its deadline, even if the agent is dead.
    ///
    /// # Errors
    /// [`Error::Closed`].
    pub async fn stop_before_deadlines(&self, lead: Duration) -> Result<()> {
        self.commands.send(Command::StopLead(lead)).await.map_err(|_| Error::Closed)
    }

    /// Starts a server, and returns once it runs. Its deadline is armed first. Repeating the order for a running server
    /// succeeds and starts nothing. A server that has exited starts again under the same token, as its next attempt. If
    /// the call is cancelled, the server may still start.
    ///
    /// # Errors
    /// [`Error::StaleToken`], [`Error::Retired`], [`Error::OtherTokenLives`], [`Error::Stopping`],
    /// [`Error::DeadlinePassed`], [`Error::BadOrder`]. [`Error::Launch`] if the program could not be executed, and
    /// [`Error::Hook`] if an earlier step failed; after these two, no process or resource of the server remains.
    pub async fn start(&self, order: StartOrder) -> Result<Started> {
        let (order, writing) = self.request(|reply| Command::Admit(Box::new(order), reply)).await??;
        writing.done().await?;
        // The order is checked again, because its token may have been retired meanwhile.
        self.request(|reply| Command::Start(order, reply)).await?
    }

    /// Moves a server's deadline forward, and returns once its shim has acknowledged it. An earlier deadline changes
    /// nothing. While the server is launching or waits for its restart, the deadline is only recorded. Cancel safe.
    ///
    /// # Errors
    /// [`Error::NotHere`]; [`Error::Refused`]; [`Error::Unacked`] after at most [`crate::limits::ACK_WAIT`]. The
    /// deadline is then uncertain: assume the new one when waiting for the server's death, and the old one when relying
    /// on the server to run.
    pub async fn extend(&self, server: &ServerName, token: FencingToken, deadline: BootInstant) -> Result<()> {
        let server = server.clone();
        let results_rx =
            self.request(|reply| Command::Extend { target: ExtendTarget::One(server, token), deadline, reply }).await?;
        match results_rx.await.map_err(|_| Error::Closed)?.pop() {
            Some((_, result)) => result,
            None => Err(Error::Closed),
        }
    }

    /// Concurrently extends every live server whose token is in `held`. Returns their results, sorted by name. A server
    /// under any other token keeps its deadline, and is killed then.
    ///
    /// # Errors
    /// [`Error::Closed`]. The results are as those of [`Self::extend`].
    pub async fn extend_all(
        &self,
        held: BTreeMap<ServerName, FencingToken>,
        deadline: BootInstant,
    ) -> Result<Vec<(ServerName, Result<()>)>> {
        let results_rx =
            self.request(|reply| Command::Extend { target: ExtendTarget::All(held), deadline, reply }).await?;
        results_rx.await.map_err(|_| Error::Closed)
    }

    /// Forbids further starts under this token or a lower one, also for later supervisors of this run directory. A
    /// running server is not affected.
    ///
    /// Call it before reporting that an instance does not run here. Otherwise a start that was ordered earlier could
    /// follow the report.
    ///
    /// # Errors
    /// [`Error::Closed`]; [`Error::Io`] if the token could not be persisted. It is still retired for this supervisor.
    pub async fn retire(&self, server: &ServerName, token: FencingToken) -> Result<()> {
        self.retire_token(server, token, false).await.map(drop)
    }

    /// As [`Supervisor::retire`], for a caller that has received a run's exit. Does nothing if another run under the
    /// same token is in progress. Returns whether the token was retired.
    ///
    /// # Errors
    /// As [`Supervisor::retire`].
    pub async fn retire_if_over(&self, server: &ServerName, token: FencingToken) -> Result<bool> {
        self.retire_token(server, token, true).await
    }

    /// The token is retired in memory at once. A stalled disk must not delay the stop or the report that follows.
    async fn retire_token(&self, server: &ServerName, token: FencingToken, only_if_ended: bool) -> Result<bool> {
        let retired =
            self.request(|reply| Command::Retire { server: server.clone(), token, only_if_ended, reply }).await??;
        let Some(writing) = retired else { return Ok(false) };
        let written = tokio::time::timeout(crate::limits::DISK_WRITE_TIMEOUT, writing.done()).await;
        written.map_err(|late| crate::error::io_error("write to", &self.config.run_dir)(late.into()))?.map(|()| true)
    }

    /// Stops a server, and returns the kernel's proof that all its processes have exited. Returns at once if the run
    /// has already ended. If the call is cancelled, the stop continues.
    ///
    /// The stop needs no cooperation from the server or the shim, but it has no time limit. A process in
    /// uninterruptible sleep can block it indefinitely ([`SupervisorEventKind::NeedsReset`]), and so can a mount that another
    /// process keeps busy ([`SupervisorEventKind::Stuck`]).
    ///
    /// # Errors
    /// [`Error::NotHere`] if the server is not known here under this token.
    pub async fn stop(&self, server: &ServerName, token: FencingToken, mode: StopMode) -> Result<Certificate> {
        let server = server.clone();
        let stopped = self.request(|reply| Command::Stop { server, token, mode, reply }).await??;
        stopped.await.map_err(|_| Error::Closed)
    }

    /// Kills a server, and returns as [`Supervisor::stop`] does, but does not wait indefinitely for a stuck teardown.
    /// If the call is cancelled, the stop continues.
    ///
    /// # Errors
    /// [`Error::Remains`] if the server is dead, but releasing its resources has kept failing; the supervisor continues
    /// to retry. [`Error::NotHere`].
    pub async fn end(&self, server: &ServerName, token: FencingToken) -> Result<Certificate> {
        let mut stop = pin!(self.stop(server, token, StopMode::Force));
        let mut stuck_since = None;
        loop {
            if let Ok(done) = timeout(STUCK_CHECK_INTERVAL, &mut stop).await {
                return done;
            }
            let Some(why) = self.request(|reply| Command::Stuck(server.clone(), reply)).await? else {
                stuck_since = None;
                continue;
            };
            if *stuck_since.get_or_insert_with(BootInstant::now) + STUCK_TIMEOUT < BootInstant::now() {
                return Err(Error::Remains { server: server.to_string(), token, why });
            }
        }
    }

    /// Applies a new spec that needs no restart, such as one with other hooks, health check or restart policy. Does
    /// nothing if the server has exited, runs under another token, or would need a restart
    /// ([`ServerSpec::runs_alike`]).
    ///
    /// With `address_version`, the spec may also [change the addresses](ServerSpec::changes_only_addresses), unless a
    /// later version was applied. [`SupervisorEventKind::AddressesChanged`] follows.
    ///
    /// # Errors
    /// [`Error::Closed`].
    pub async fn revise(
        &self,
        server: &ServerName,
        token: FencingToken,
        spec: ServerSpec,
        address_version: Option<u64>,
    ) -> Result<()> {
        let command = Command::Revise { server: server.clone(), token, spec: Box::new(spec), address_version };
        self.commands.send(command).await.map_err(|_| Error::Closed)
    }

    /// Returns the instances whose teardown has failed and is being retried.
    pub async fn stuck(&self) -> Vec<(ServerName, FencingToken)> {
        self.request(Command::AllStuck).await.unwrap_or_default()
    }

    /// Watches the instances of which only mounts remain, unless the cluster has refused to pass those on.
    #[must_use]
    pub fn held_mounts(&self) -> watch::Receiver<BTreeMap<ServerName, HeldMounts>> {
        self.held_mounts.clone()
    }

    /// Returns whether what remains of a server is no mount, but a volume under another server's mount. Blocks briefly.
    #[must_use]
    pub fn is_held_volume(&self, server: &ServerName) -> bool {
        let record = crate::resources::record(&Files::new(&self.config.run_dir, server.as_str()));
        record.is_ok_and(|record| record.is_some_and(|record| !record.has_only_mounts()))
    }

    /// Gives the mounts of an instance to the one under `successor`. With `None`, no later instance may use them.
    pub async fn pass_mounts(&self, server: ServerName, token: FencingToken, successor: Option<FencingToken>) {
        let _ = self.commands.send(Command::PassMounts(server, token, successor)).await;
    }

    /// Offers a server's current spec to a stuck teardown, which may take the failing hook from it.
    pub async fn correct(&self, server: ServerName, token: FencingToken, spec: ServerSpec) {
        let _ = self.commands.send(Command::Correct(server, token, Box::new(spec))).await;
    }

    /// Replaces the set of paused servers, which are neither restarted when they exit nor stopped when they hang. The
    /// name of an unknown server has no effect.
    ///
    /// # Errors
    /// [`Error::Closed`].
    pub async fn hold(&self, servers: BTreeSet<ServerName>) -> Result<()> {
        self.request(|reply| Command::Hold { servers, reply }).await
    }

    /// Returns whether a server's latest [`SupervisorEventKind::Unhealthy`] was for a miss that its spec allows.
    #[must_use]
    pub fn is_miss_tolerated(&self, server: &ServerName) -> bool {
        self.tolerated.borrow().contains(server)
    }

    /// Returns whether a server's last run, which had this exit, was ended by its lease's deadline.
    #[must_use]
    pub fn ran_out_of_lease(&self, server: &ServerName, exit: Exit) -> bool {
        let cause = Files::new(&self.config.run_dir, server.as_str()).cause();
        exit == Exit::Unseen || files::read(&cause).is_ok_and(|record: CauseRecord| record.is_unrenewed())
    }

    /// Returns every known server, sorted by name, including those that have exited.
    ///
    /// # Errors
    /// [`Error::Closed`].
    pub async fn status(&self) -> Result<Vec<ServerReport>> {
        self.request(Command::Status).await
    }

    /// Returns the last lines of a server's log, oldest first, from at most its last mebibyte.
    /// Reads a file without waiting for the supervisor.
    ///
    /// # Errors
    /// [`Error::NotHere`] if the server has no log on this machine; [`Error::Io`].
    pub fn logs(&self, server: &ServerName, last_lines: usize) -> Result<Vec<String>> {
        logs(&self.config.log_dir, server, last_lines)
    }

    async fn request<T>(&self, command: impl FnOnce(oneshot::Sender<T>) -> Command) -> Result<T> {
        let (reply, reply_rx) = oneshot::channel();
        self.commands.send(command(reply)).await.map_err(|_| Error::Closed)?;
        reply_rx.await.map_err(|_| Error::Closed)
    }
}

/// As [`Supervisor::logs`], for the logs in this directory. Needs no supervisor.
///
/// # Errors
/// As those of [`Supervisor::logs`].
pub fn logs(log_dir: &Path, server: &ServerName, last_lines: usize) -> Result<Vec<String>> {
    read_log(&files::log_path(log_dir, server), server.as_str(), last_lines)
}

/// As [`logs`], for the jobs of a timer.
///
/// # Errors
/// As those of [`Supervisor::logs`].
pub fn timer_logs(log_dir: &Path, timer: &leaseward_state::TimerName, last_lines: usize) -> Result<Vec<String>> {
    let lease = timer.lease();
    read_log(&files::job_log_path(log_dir, lease.as_str()), lease.as_str(), last_lines)
}

fn read_log(path: &Path, name: &str, last_lines: usize) -> Result<Vec<String>> {
    let mut lines = match tail(path, last_lines) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            return Err(Error::NotHere { server: name.to_owned() });
        }
        read => read.map_err(io_error("read", path))?,
    };
    if lines.len() < last_lines {
        // The log may just have been rotated. A rotated file that is missing or unreadable adds no lines.
        let mut earlier = tail(&files::rotated_log_path(path), last_lines - lines.len()).unwrap_or_default();
        earlier.append(&mut lines);
        lines = earlier;
    }
    Ok(lines)
}

/// Returns the last lines of a file, from at most [`LOG_TAIL_BYTES_MAX`] of it.
fn tail(path: &Path, last_lines: usize) -> std::io::Result<Vec<String>> {
    let mut log = File::open(path)?;
    let (from, tail) = loop {
        let length = log.metadata()?.len();
        let mut tail = Vec::new();
        let from = length.saturating_sub(LOG_TAIL_BYTES_MAX);
        log.seek(SeekFrom::Start(from))?;
        (&log).take(LOG_TAIL_BYTES_MAX).read_to_end(&mut tail)?;
        // A trim may have cut out the start of the file meanwhile, which moves its end.
        if log.metadata()?.len() >= length {
            break (from, tail);
        }
    };

    let text = String::from_utf8_lossy(&tail);
    // If the read began in the middle of the file, its first line is incomplete.
    let mut lines: Vec<String> = text.lines().skip(usize::from(from > 0)).map(str::to_owned).collect();
    let surplus = lines.len().saturating_sub(last_lines);
    lines.drain(..surplus);
    Ok(lines)
}
