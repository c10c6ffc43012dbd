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

mod entry;
pub(crate) mod health;
pub(crate) mod log_rotation;
mod owner;
pub(crate) mod prepare;
pub(crate) mod probe;
pub(crate) mod restart;
mod standby;
pub(crate) mod state_file;

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use leaseward_state::internal::Extension;
use leaseward_state::name::{MachineName, ServerName};
use leaseward_state::server::{Certificate, Connection, Exit, HookStep, ServerSpec};
use leaseward_state::token::FencingToken;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::timeout;

use crate::address::Addresses;
use crate::error::{Error, io_error};
use crate::hook::outcome::HookOutcome;
use crate::limits::{COMMANDS_WAITING_MAX, EVENTS_WAITING_MAX, LOG_TAIL_BYTES_MAX, STUCK_LOOK, STUCK_PATIENCE};
use crate::os::clock::BootInstant;
use crate::os::watchdog::Watchdog;
pub use crate::shim::context::{Exec, ExecOutput};
use crate::{Result, files};
use owner::{Command, ExtendTarget, Owner};

/// Where and how this machine runs servers.
#[derive(Debug, Clone)]
pub struct NodeConfig {
    /// Sockets and records of the shims. Made with mode 0700 if missing; emptied by a boot (`/run/leaseward`). Its
    /// path must be at most 78 bytes.
    pub run_dir: PathBuf,
    /// What servers and shims print. Made if missing.
    pub log_dir: PathBuf,
    /// The program whose `shim_arguments` lead to [`crate::shim::main`].
    pub shim_exe: PathBuf,
    /// Such as `["shim"]`.
    pub shim_arguments: Vec<OsString>,
    /// This machine, as servers are told in `LEASEWARD_MACHINE`.
    pub machine: MachineName,
    /// Whether shims ask for real-time scheduling and locked memory. Without it a starved machine ends servers late.
    pub real_time: bool,
    /// Interfaces of floating addresses by subnet (`10.0.0.0/24`); others are found by the interfaces' own subnets.
    pub interfaces: BTreeMap<String, String>,
}

/// An order to start a server.
#[derive(Debug, Clone)]
pub struct StartOrder {
    /// The server.
    pub server: ServerName,
    /// What the operator asked for.
    pub spec: ServerSpec,
    /// The token of the machine's right to run it.
    pub token: FencingToken,
    /// Until when it may run, from a confirmed renewal.
    pub deadline: BootInstant,
    /// Clients of the copy before: they are woken when its addresses are announced here.
    pub clients: Vec<Connection>,
}

/// How to stop a server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StopMode {
    /// The specification's stop command or signal; after the grace it is killed.
    Graceful {
        /// How long it may take.
        grace: Duration,
    },
    /// As [`StopMode::Graceful`], without the hook `pre_stop`: there is no time for it.
    InTime {
        /// How long it may take.
        grace: Duration,
    },
    /// It is killed at once.
    Force,
}

/// A server that executes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Started {
    /// Its main process.
    pub pid: u32,
    /// The start attempt under this token, counted from 0.
    pub attempt: u32,
    /// Whether it executed already: the order was a repeated one.
    pub already: bool,
}

/// A server that an earlier agent started and that lives on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Adopted {
    /// The server.
    pub server: ServerName,
    /// The token it runs under.
    pub token: FencingToken,
    /// Its main process.
    pub pid: u32,
    /// When the kernel ends it, as its shim has just said.
    pub deadline: BootInstant,
    /// The start attempt under this token, counted from 0.
    pub attempt: u32,
    /// What it was started from.
    pub spec: ServerSpec,
}

/// Something happened to a server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeEvent {
    /// The server.
    pub server: ServerName,
    /// The token it ran under.
    pub token: FencingToken,
    /// Which start under that token, from 0.
    pub attempt: u32,
    /// What happened.
    pub what: NodeEventKind,
}

/// The kind of a [`NodeEvent`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum NodeEventKind {
    /// It executes.
    Started {
        /// Its main process.
        pid: u32,
    },
    /// It passed its check: the first time, or again after bad ones.
    Ready {
        /// Its main process.
        pid: u32,
    },
    /// A check failed after good ones; or it is hung and will be stopped.
    Unhealthy {
        /// What was seen.
        why: String,
    },
    /// A start step failed while no caller was waiting: in a restart in place, or in `post_start`.
    HookFailed {
        /// The step.
        step: HookStep,
        /// What it means for this machine and for others.
        outcome: HookOutcome,
        /// What failed.
        why: String,
    },
    /// The run failed for a reason that neither its exit status nor another event shows. [`Self::Exited`] follows.
    Failed {
        /// The reason.
        why: String,
    },
    /// A stop step failed. Except for `pre_stop`, the step is retried until it succeeds, and the exit is not reported
    /// meanwhile. Emitted again when the cause changes.
    Stuck {
        /// The step.
        step: HookStep,
        /// What is in the way.
        why: String,
    },
    /// Every process has exited. Unless the server restarts in place, its resources are released too.
    Exited {
        /// How its main process ended.
        exit: Exit,
        /// The proof.
        certificate: Certificate,
        /// When it is started again here; `None` if it is not, or if it was stopped.
        restarts_in: Option<Duration>,
    },
    /// A previous agent died during setup. The server never ran, and the setup has been rolled back.
    NeverBegan {
        /// The proof that nothing of it is here.
        certificate: Certificate,
    },
    /// The server failed and is not restarted on this machine.
    GaveUp {
        /// What happened last.
        why: String,
        /// The proof that it is gone.
        certificate: Certificate,
    },
    /// Its deadline passed, and the kernel ended it; or it passed while it waited for its restart.
    DeadlinePassed {
        /// The proof that it is gone.
        certificate: Certificate,
    },
}

#[doc(hidden)]
pub use NodeEventKind as Happened;

/// Where a server is in its life on this machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    /// Its shim is being started.
    Launching,
    /// It executes and has not passed its first check.
    Starting,
    /// It passed its check.
    Ready,
    /// The server is being stopped, or its resources are being released.
    Stopping,
    /// It is gone and waits for its restart in place.
    Waiting,
    /// It is gone.
    Over,
}

/// A server as its supervisor sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServerReport {
    /// The server.
    pub server: ServerName,
    /// The token it runs or ran under.
    pub token: FencingToken,
    /// Where it is in its life.
    pub phase: Phase,
    /// Its main process, while it executes.
    pub pid: Option<u32>,
    /// The start attempt under this token, counted from 0.
    pub attempt: u32,
    /// The greatest deadline that was asked for.
    pub deadline: BootInstant,
    /// What the last check saw; `None` before it.
    pub last_check: Option<Result<(), String>>,
    /// The proof of its last end, if it does not execute and nothing that surrounded it may still stand.
    pub certificate: Option<Certificate>,
}

/// A handle of the machine's supervisor. Cheap to clone; the supervisor ends with its last handle, the servers do
/// not.
#[derive(Debug, Clone)]
pub struct Supervisor {
    commands: mpsc::Sender<Command>,
    pub(crate) config: Arc<NodeConfig>,
    addresses: Addresses,
    leftovers: watch::Receiver<BTreeMap<PathBuf, String>>,
    pub(crate) tolerated: watch::Receiver<BTreeSet<ServerName>>,
}

impl Supervisor {
    /// Takes over this machine's run directory: adopts the servers that live, and proves the end of those that do
    /// not. Ends of this boot that an earlier agent may not have reported come as [`NodeEventKind::Exited`], in no
    /// particular order; they may be repeated by the next agent.
    ///
    /// Nothing is started. The caller decides which of the adopted ones it extends and which it stops. The receiver
    /// holds a bounded number of events; a caller that lets it fill up loses the newest, and must look at
    /// [`Self::status`].
    ///
    /// # Errors
    /// [`Error::Busy`] if another agent has the directory; [`Error::BadOrder`] if its path is too long;
    /// [`Error::Io`].
    pub async fn open(config: NodeConfig) -> Result<(Self, Vec<Adopted>, mpsc::Receiver<NodeEvent>)> {
        let (events, happened) = mpsc::channel(EVENTS_WAITING_MAX);
        let (commands, ordered) = mpsc::channel(COMMANDS_WAITING_MAX);
        let kept = Arc::new(config.clone());
        let (owner, adopted) = {
            // In a task, where a wait for the disk can leave its thread to the other tasks.
            let mut opening = tokio::task::JoinSet::new();
            opening.spawn(Owner::open(config, events));
            opening.join_all().await.pop().ok_or(Error::Closed)??
        };
        let (addresses, leftovers) = (owner.addresses.clone(), owner.leftovers.subscribe());
        let tolerated = owner.tolerated.subscribe();
        let room = tokio::spawn(log_rotation::keep(kept.log_dir.clone()));
        tokio::spawn(async move {
            owner.run(ordered).await;
            room.abort();
        });
        Ok((Self { commands, config: kept, addresses, leftovers, tolerated }, adopted, happened))
    }

    /// Watches the resources that may have outlived their lease: a warning for each, by the path of its record.
    #[doc(hidden)]
    #[must_use]
    pub fn leftovers(&self) -> watch::Receiver<BTreeMap<PathBuf, String>> {
        self.leftovers.clone()
    }

    /// Returns this machine's floating addresses.
    #[must_use]
    pub fn addresses(&self) -> &Addresses {
        &self.addresses
    }

    /// Replaces the added settings of the servers that this machine runs or prepares for.
    #[doc(hidden)]
    pub fn set_extensions(&self, extensions: &[(String, Extension)]) {
        let unprobed = extensions.iter().filter_map(|(_, extension)| match extension {
            Extension::Server(added) => Some(&added.unprobed),
            _ => None,
        });
        self.addresses.set_unprobed(unprobed.flatten().copied().collect());
    }

    /// Returns a server whose time is over, if the server itself, or what stood around it, is still there. While there is one, nobody may
    /// open the machine's watchdog: that pets it.
    ///
    /// # Errors
    /// [`Error::Closed`].
    pub async fn overdue(&self) -> Result<Option<ServerName>> {
        self.ask(Command::Overdue).await
    }

    /// Gives it a watchdog, to be petted while every server whose time is over is dead and given up.
    ///
    /// # Errors
    /// [`Error::Closed`].
    pub async fn guard(&self, watchdog: Watchdog) -> Result<()> {
        self.commands.send(Command::Guard(watchdog)).await.map_err(|_| Error::Closed)
    }

    /// Has the shims of later starts ask their server to stop `lead` before its deadline, even if the agent is dead.
    ///
    /// # Errors
    /// [`Error::Closed`].
    pub async fn stop_before_deadlines(&self, lead: Duration) -> Result<()> {
        self.commands.send(Command::StopLead(lead)).await.map_err(|_| Error::Closed)
    }

    /// Starts a server and returns once it executes, its deadline armed before. Repeating an order is no error and
    /// starts nothing; a server that is over starts again under the same token, as its next attempt. Dropped half
    /// way, the order is still carried out.
    ///
    /// # Errors
    /// [`Error::StaleToken`], [`Error::Retired`], [`Error::OtherTokenLives`], [`Error::Stopping`], [`Error::DeadlinePassed`],
    /// [`Error::BadOrder`]; [`Error::Launch`] when it could not be executed and [`Error::Hook`] when a step before that
    /// failed, and then no process of it lives and nothing around it stands.
    pub async fn start(&self, order: StartOrder) -> Result<Started> {
        self.start_as(order, None).await
    }

    pub(crate) async fn start_as(&self, order: StartOrder, unit: Option<String>) -> Result<Started> {
        let (order, writing) = self.ask(|answer| Command::Admit(Box::new(order), answer)).await??;
        writing.done().await?;
        // The order is checked again, because its token may have been retired meanwhile.
        self.ask(|answer| Command::Start(order, unit, answer)).await?
    }

    /// Moves a server's deadline forward and returns once its shim has acknowledged it. An earlier deadline changes
    /// nothing. While the server waits for its restart, or starts, the deadline is only noted. Cancel safe.
    ///
    /// # Errors
    /// [`Error::NotHere`]; [`Error::Refused`]; [`Error::Unacked`] after at most [`crate::limits::ACK_WAIT`]: count
    /// the deadline as possibly moved where you wait for the server's end, and as not moved where you count on its
    /// life.
    pub async fn extend(&self, server: &ServerName, token: FencingToken, deadline: BootInstant) -> Result<()> {
        let server = server.clone();
        let asked =
            self.ask(|answer| Command::Extend { which: ExtendTarget::One(server, token), deadline, answer }).await?;
        match asked.await.map_err(|_| Error::Closed)?.pop() {
            Some((_, result)) => result,
            None => Err(Error::Closed),
        }
    }

    /// Moves the deadline of every server that is not over and whose token is `held`, all at a time; returns each with its
    /// result, by name. What runs under a token that nobody holds any more ends at the deadline that it has.
    ///
    /// # Errors
    /// [`Error::Closed`]. The results are as those of [`Self::extend`].
    pub async fn extend_all(
        &self,
        held: BTreeMap<ServerName, FencingToken>,
        deadline: BootInstant,
    ) -> Result<Vec<(ServerName, Result<()>)>> {
        let asked = self.ask(|answer| Command::Extend { which: ExtendTarget::All(held), deadline, answer }).await?;
        asked.await.map_err(|_| Error::Closed)
    }

    /// Has nothing started under this token, or a smaller one, any more: by nobody who asks later, and by no later supervisor of
    /// this directory. Whoever tells others that nothing of a copy runs here calls this first, or a start that was ordered before
    /// could come after. What runs is left as it is.
    ///
    /// # Errors
    /// [`Error::Closed`]; [`Error::Io`] if it could not be noted for later supervisors: it holds for this one.
    pub async fn retire(&self, server: &ServerName, token: FencingToken) -> Result<()> {
        self.retire_token(server, token, false).await.map(drop)
    }

    /// As [`Supervisor::retire`], for whoever heard that a run of the server is over: does nothing if another run under the same
    /// token is under way. Returns whether there is none.
    ///
    /// # Errors
    /// As [`Supervisor::retire`].
    pub async fn retire_if_over(&self, server: &ServerName, token: FencingToken) -> Result<bool> {
        self.retire_token(server, token, true).await
    }

    /// The token is retired in memory at once. A stalled disk must not delay the stop or the report that follows.
    async fn retire_token(&self, server: &ServerName, token: FencingToken, if_over: bool) -> Result<bool> {
        let retired = self.ask(|answer| Command::Retire { server: server.clone(), token, if_over, answer }).await??;
        let Some(writing) = retired else { return Ok(false) };
        let written = tokio::time::timeout(crate::limits::DISK_WRITE_WITHIN, writing.done()).await;
        written.map_err(|late| crate::error::io_error("write to", &self.config.run_dir)(late.into()))?.map(|()| true)
    }

    /// Stops a server and returns the kernel's proof that every process of it is gone; at once if it is over
    /// already. Needs neither the server's nor the shim's help, but waits as long as the kernel needs: a process in
    /// uninterruptible sleep may take forever, and so may a mount that somebody else keeps busy
    /// ([`NodeEventKind::Stuck`]). Dropped half way, the stop goes on.
    ///
    /// # Errors
    /// [`Error::NotHere`] if it is not known here under this token.
    pub async fn stop(&self, server: &ServerName, token: FencingToken, mode: StopMode) -> Result<Certificate> {
        let server = server.clone();
        let stopped = self.ask(|answer| Command::Stop { server, token, mode, answer }).await??;
        stopped.await.map_err(|_| Error::Closed)
    }

    /// Kills a server, and returns as [`Supervisor::stop`] does; but does not wait for ever for what cannot be taken down. Dropped
    /// half way, the stop goes on.
    ///
    /// # Errors
    /// [`Error::Remains`] if it is dead, and what surrounded it could not be taken down for a while: that is tried again all the
    /// same. [`Error::NotHere`].
    pub async fn end(&self, server: &ServerName, token: FencingToken) -> Result<Certificate> {
        let mut stop = pin!(self.stop(server, token, StopMode::Force));
        let mut stuck_since = None;
        loop {
            if let Ok(done) = timeout(STUCK_LOOK, &mut stop).await {
                return done;
            }
            let Some(why) = self.ask(|answer| Command::Stuck(server.clone(), answer)).await? else {
                stuck_since = None;
                continue;
            };
            if *stuck_since.get_or_insert_with(BootInstant::now) + STUCK_PATIENCE < BootInstant::now() {
                return Err(Error::Remains { server: server.to_string(), token, why });
            }
        }
    }

    /// Has a server kept by another specification from now on, of which the same process is the right one: its hooks, its check,
    /// how often it is restarted. Anything else is left as it is: a server that is over, under another token, or would have to be
    /// started again ([`ServerSpec::runs_alike`]).
    ///
    /// # Errors
    /// [`Error::Closed`].
    pub async fn revise(&self, server: &ServerName, token: FencingToken, spec: ServerSpec) -> Result<()> {
        let command = Command::Revise { server: server.clone(), token, spec: Box::new(spec) };
        self.commands.send(command).await.map_err(|_| Error::Closed)
    }

    /// Returns the instances whose teardown has failed and is being retried.
    #[doc(hidden)]
    pub async fn stuck(&self) -> Vec<(ServerName, FencingToken)> {
        self.ask(Command::AllStuck).await.unwrap_or_default()
    }

    /// Offers a server's current spec to a stuck teardown, which may take the failing hook from it.
    #[doc(hidden)]
    pub async fn correct(&self, server: ServerName, token: FencingToken, spec: ServerSpec) {
        let _ = self.commands.send(Command::Correct(server, token, Box::new(spec))).await;
    }

    /// Has these servers left as they are when they end or hang, and no others from now on. Unknown servers are nobody's.
    ///
    /// # Errors
    /// [`Error::Closed`].
    pub async fn hold(&self, servers: BTreeSet<ServerName>) -> Result<()> {
        self.ask(|answer| Command::Hold { servers, answer }).await
    }

    /// Returns every server known here, by name, also those that are over.
    ///
    /// # Errors
    /// [`Error::Closed`].
    pub async fn status(&self) -> Result<Vec<ServerReport>> {
        self.ask(Command::Status).await
    }

    /// Returns the last lines that a server printed, oldest first, from at most the last mebibyte of its log.
    /// Reads a file without waiting for the supervisor.
    ///
    /// # Errors
    /// [`Error::NotHere`] if it never printed here; [`Error::Io`].
    pub fn logs(&self, server: &ServerName, last_lines: usize) -> Result<Vec<String>> {
        logs(&self.config.log_dir, server, last_lines)
    }

    async fn ask<T>(&self, command: impl FnOnce(oneshot::Sender<T>) -> Command) -> Result<T> {
        let (answer, answered) = oneshot::channel();
        self.commands.send(command(answer)).await.map_err(|_| Error::Closed)?;
        answered.await.map_err(|_| Error::Closed)
    }
}

/// As [`Supervisor::logs`], of the servers that print to this directory, with or without a supervisor.
///
/// # Errors
/// As those of [`Supervisor::logs`].
pub fn logs(log_dir: &Path, server: &ServerName, last_lines: usize) -> Result<Vec<String>> {
    let path = files::log_path(log_dir, server);
    let mut lines = match tail(&path, last_lines) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            return Err(Error::NotHere { server: server.to_string() });
        }
        read => read.map_err(io_error("read", &path))?,
    };
    if lines.len() < last_lines {
        // It may have been set aside a moment ago. Unreadable or not there, it has nothing to add.
        let mut earlier = tail(&files::set_aside(&path), last_lines - lines.len()).unwrap_or_default();
        earlier.append(&mut lines);
        lines = earlier;
    }
    Ok(lines)
}

/// Returns the last lines of a file, from at most [`LOG_TAIL_BYTES_MAX`] of it.
fn tail(path: &Path, last_lines: usize) -> std::io::Result<Vec<String>> {
    let mut log = File::open(path)?;
    let (from, tail) = loop {
        let (length, mut tail) = (log.metadata()?.len(), Vec::new());
        let from = length.saturating_sub(LOG_TAIL_BYTES_MAX);
        log.seek(SeekFrom::Start(from))?;
        (&log).take(LOG_TAIL_BYTES_MAX).read_to_end(&mut tail)?;
        // A trim may have cut out the start of the file meanwhile, which moves its end.
        if log.metadata()?.len() >= length {
            break (from, tail);
        }
    };

    let text = String::from_utf8_lossy(&tail);
    // The first line of a cut log is a part of one.
    let mut lines: Vec<String> = text.lines().skip(usize::from(from > 0)).map(str::to_owned).collect();
    let surplus = lines.len().saturating_sub(last_lines);
    lines.drain(..surplus);
    Ok(lines)
}
