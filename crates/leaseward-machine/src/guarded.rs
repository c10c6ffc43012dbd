//! Runs one command under a lease, for `leaseward run` and timers.
//!
//! Invariants:
//! - The command's process tree is dead shortly after its deadline, whatever happens to the caller.
//!   An unfenced command gives up this guarantee.
//! - The command is asked to stop as soon as the caller disconnects.
//! - The command inherits the caller's terminal, environment, working directory and inheritable descriptors.
//!
//! The last two do not hold for a timer's job, which outlives its agent: see `job.rs`.

use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use leaseward_os::spawn;
use leaseward_state::name::{LeaseName, MachineName};
use leaseward_state::server::{Certificate, Exit};
use leaseward_state::token::FencingToken;
use tokio::sync::watch;

use crate::Result;
use crate::error::{Error, io_error};
use crate::os::clock::{BootInstant, boot_id};
use crate::os::process::Pidfd;
use crate::shim::launch::{
    CommandInputs, Program, Running, {self},
};
use crate::shim::link::Link;
use crate::shim::protocol::{JobOrder, Order, Reply, Request, Status, Work};
use crate::spawn_error::SpawnError;

/// A command to run, with its deadline.
#[derive(Debug, Clone)]
pub struct GuardOrder {
    /// The executable that runs a shim when it is given `shim_arguments`.
    pub shim_exe: PathBuf,
    /// The arguments for `shim_exe`, such as `["shim"]`.
    pub shim_arguments: Vec<OsString>,
    /// The program and its arguments.
    pub command: Vec<OsString>,
    /// Added to the caller's environment, along with `LEASEWARD_TOKEN`, `LEASEWARD_LEASE` and `LEASEWARD_MACHINE`.
    pub environment: Vec<(OsString, OsString)>,
    /// The machine's name, which the command gets as `LEASEWARD_MACHINE`.
    pub machine: Option<MachineName>,
    /// The lease that it runs under.
    pub lease: LeaseName,
    /// The token of the grant.
    pub token: FencingToken,
    /// When the kernel kills it, unless [`Guarded::extend`] is acknowledged before.
    pub deadline: BootInstant,
    /// Whether to ask for real-time scheduling and locked memory.
    pub real_time: bool,
}

/// A running command. Dropping it asks the command to stop, unless that is a job; its deadline ends it for certain.
#[derive(Debug)]
pub struct Guarded {
    status: Status,
    link: Link,
    init: Option<Arc<Pidfd>>,
    unfenced: bool,
    ended: watch::Receiver<Option<Certificate>>,
}

impl Guarded {
    /// Starts a command with the caller's standard input, output and error, and returns once it runs. Its deadline is
    /// armed first. Processes that outlive the command get `stop_grace_ms` between SIGTERM and SIGKILL.
    ///
    /// `unfenced` selects fence level F0, for machines that forbid namespaces. An ordinary process then kills the
    /// command at its deadline, so the command can outlive its lease if that process is starved or killed.
    ///
    /// # Errors
    /// [`Error::DeadlinePassed`], or [`Error::Launch`] with the reason. Any process that was started is killed.
    pub async fn spawn(order: GuardOrder, unfenced: bool, stop_grace_ms: u64) -> Result<Self, SpawnError> {
        Self::start(order, unfenced, None, stop_grace_ms).await
    }

    /// As [`Self::spawn`]. With `job`, that work runs instead of the order's command.
    pub(crate) async fn start(
        order: GuardOrder,
        unfenced: bool,
        job: Option<(Work, JobOrder)>,
        stop_grace_ms: u64,
    ) -> Result<Self, SpawnError> {
        let server = order.lease.to_string();
        if order.command.is_empty() {
            return Err(Error::BadOrder { server, why: "the command is empty".to_owned() }.into());
        }
        if order.deadline <= BootInstant::now() {
            return Err(Error::DeadlinePassed { server, deadline: order.deadline }.into());
        }

        let boot_id = boot_id().map_err(io_error("read", "/proc/sys/kernel/random/boot_id"))?;
        let (command, environment) = (order.command, order.environment);
        let program = Program { exe: order.shim_exe, arguments: order.shim_arguments, unfenced };
        let order = Order {
            server: server.clone(),
            machine: order.machine.map_or_else(String::new, |machine| machine.to_string()),
            lease: server.clone(),
            token: order.token,
            boot_id,
            deadline: order.deadline,
            attempt: 0,
            real_time: order.real_time,
            work: Work::Command,
            command_grace_ms: Some(stop_grace_ms),
            job: None,
        };

        let running = if let Some((work, job)) = job {
            let no_log = File::options().write(true).open("/dev/null").map_err(io_error("open", "/dev/null"))?;
            launch::captured(&program, &Order { work, job: Some(job), ..order }, no_log.into()).await
        } else {
            let stdin = io::stdin().as_fd().try_clone_to_owned().map_err(io_error("duplicate", "/dev/stdin"))?;
            launch::command(&program, &order, &CommandInputs { command, environment, stdin }).await
        };
        let running = running.map_err(|failure| SpawnError {
            exec: failure.exec_errno.map(|errno| io::Error::from_raw_os_error(errno).kind()),
            error: Error::Launch { server, why: failure.why },
        })?;
        Ok(Self::watch(running, unfenced))
    }

    /// Takes charge of a shim that was started or found.
    pub(crate) fn watch(running: Running, unfenced: bool) -> Self {
        let Running { status, link, exit_rx, init, shim } = running;

        // A background task waits for the proof of death, so that `wait` can be cancelled and repeated.
        let (ended_tx, ended) = watch::channel(None);
        let (shim_status, watched) = (status.clone(), init.clone());
        spawn(async move {
            let (at, exit) =
                launch::wait_for_exit(None, &shim_status, watched.as_deref(), shim.as_deref(), exit_rx).await;
            let proven_at_boottime_ns = at.0;
            let _ = ended_tx.send(Some(Certificate {
                token: shim_status.token,
                boot_id: shim_status.boot_id,
                proven_at_boottime_ns,
                exit,
            }));
        });
        Self { status, link, init, unfenced, ended }
    }

    /// Returns the process id of the command.
    #[must_use]
    pub fn pid(&self) -> u32 {
        self.status.server_pid
    }

    /// Moves the deadline forward; an earlier one changes nothing. Bounded in time; cancel safe.
    ///
    /// # Errors
    /// [`Error::Refused`]; [`Error::Unacked`]. After the latter the deadline is uncertain: assume the new one when
    /// waiting for the command's death, and the old one when relying on the command to run.
    pub async fn extend(&self, deadline: BootInstant) -> Result<()> {
        let (token, boot_id) = (self.status.token, self.status.boot_id.clone());
        self.link.request(Request::Extend { token, deadline, boot_id }).await.map(drop)
    }

    /// Sends SIGTERM to the command, and to each of its processes whose parent cannot pass the signal on. Those that
    /// remain after the grace period are killed. Does not wait for their exit. Cancel safe.
    ///
    /// # Errors
    /// [`Error::Unacked`]: use [`Self::kill`].
    pub async fn stop(&self, grace: Duration) -> Result<()> {
        let grace_ms = u64::try_from(grace.as_millis()).unwrap_or(u64::MAX);
        self.link.request(Request::Stop { token: self.status.token, grace_ms }).await.map(drop)
    }

    /// Returns whether the command's main process is known to have exited. Its other processes may still run.
    pub async fn has_exited(&self) -> bool {
        matches!(self.link.request(Request::Status).await, Ok(Reply::Status(status)) if status.has_exited)
    }

    /// Kills the command with all its descendants, without the shim's help. Does not wait for it.
    pub fn kill(&self) {
        if let Some(init) = &self.init {
            init.kill();
        }
    }

    /// Waits for the kernel's proof that every process of the command is dead, and returns it with the exit status.
    /// Cancel safe, and may be called again.
    ///
    /// # Errors
    /// [`Error::Closed`] if the runtime is shutting down. [`Error::Unproven`] if the shim of an unfenced command was
    /// killed, which includes its deadline passing.
    pub async fn wait(&self) -> Result<Certificate> {
        let mut ended = self.ended.clone();
        let certificate = ended.wait_for(Option::is_some).await.map_err(|_| Error::Closed)?;
        let certificate = certificate.clone().ok_or(Error::Closed)?;
        // Without a namespace, only the shim's report of the exit proves that no process is left.
        if self.unfenced && certificate.exit == Exit::Unseen {
            return Err(Error::Unproven { server: self.status.server.clone() });
        }
        Ok(certificate)
    }
}
