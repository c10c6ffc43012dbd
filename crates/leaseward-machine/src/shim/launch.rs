//! Starts shims, reconnects to running ones, and confirms that their servers have exited.
//!
//! Invariant: [`server`] and [`command`] fail only after confirming that no process of the run is alive. Cancelling
//! them leaves a shim with an armed deadline, which can be found later.

pub(crate) mod shim_pool;

use std::ffi::OsString;
use std::io::IoSlice;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use leaseward_os::{SocketPath, spawn};
use leaseward_state::limits::NAME_BYTES_MAX;
use leaseward_state::server::Exit;
use nix::sys::socket::{ControlMessage, MsgFlags, sendmsg};
use tokio::net::UnixStream;
use tokio::process::{Child, Command};
use tokio::sync::oneshot;
use tokio::time::timeout;

use self::shim_pool::ShimPool;
use crate::files::{
    Files, LiveRecord, {self},
};
use crate::limits::{ADOPT_WAIT, LAUNCH_WAIT, SHIM_LINGER};
use crate::os::process::{Pidfd, ProcessId};
use crate::shim::link::{Lines, Link};
use crate::shim::protocol::{
    COMMAND_FOLLOWS, KEEP_DESCRIPTORS, Order, PassedFd, Reply, Request, StartFailure, Status, Work,
};
use crate::shim::{lease_variables, unfenced};

/// How a shim is started.
#[derive(Debug, Clone)]
pub(crate) struct Program {
    pub(crate) exe: PathBuf,
    pub(crate) arguments: Vec<OsString>,
    /// Whether the shim creates no PID namespace (fence level F0).
    pub(crate) unfenced: bool,
}

/// A shim whose server has started. The server may have exited since.
#[derive(Debug)]
pub(crate) struct Running {
    pub(crate) status: Status,
    pub(crate) link: Link,
    pub(crate) exit_rx: oneshot::Receiver<Exit>,
    /// `None` if the process has already exited.
    pub(crate) init: Option<Arc<Pidfd>>,
    pub(crate) shim: Option<Arc<Pidfd>>,
}

impl Running {
    fn new(status: Status, lines: Lines, unfenced: bool) -> Result<Self, String> {
        let open = |process: ProcessId, opened: std::io::Result<Option<Pidfd>>| match opened {
            Ok(pidfd) => Ok(pidfd.map(Arc::new)),
            Err(error) => Err(format!("open process {}: {error}", process.pid)),
        };
        let init = open(status.init, unfenced::open_init(status.init, unfenced))?;
        let shim = open(status.shim, status.shim.open())?;
        let (link, exit_rx) = Link::spawn(&status.server, lines);
        Ok(Self { status, link, exit_rx, init, shim })
    }
}

/// The command line, environment and standard input of a guarded command.
#[derive(Debug)]
pub(crate) struct CommandInputs {
    pub(crate) command: Vec<OsString>,
    pub(crate) environment: Vec<(OsString, OsString)>,
    pub(crate) stdin: OwnedFd,
}

/// A shim that is waiting for its start request. It has opened nothing, and exits if the agent does.
#[derive(Debug)]
pub(crate) struct IdleShim {
    child: Child,
    socket: std::os::unix::net::UnixStream,
    unfenced: bool,
}

impl IdleShim {
    /// Starts a shim that can run any server.
    pub(crate) fn for_server(program: &Program) -> Result<Self, String> {
        let label = format!("{:<width$}", "(waits for an order)", width = NAME_BYTES_MAX);
        Self::start(program, |command| {
            command
                .args([COMMAND_FOLLOWS, &label])
                .env_clear()
                .current_dir("/")
                .stdout(Stdio::null())
                .stderr(Stdio::null());
        })
    }

    fn for_command(program: &Program, order: &Order, inputs: &CommandInputs) -> Result<Self, String> {
        let variables = inputs.environment.iter().map(|(key, value)| (key, value));
        Self::start(program, |command| {
            command
                .args([KEEP_DESCRIPTORS, COMMAND_FOLLOWS])
                .args(&inputs.command)
                .envs(variables)
                .envs(lease_variables(order));
        })
    }

    fn start(program: &Program, fill: impl FnOnce(&mut Command)) -> Result<Self, String> {
        let (ours, theirs) = std::os::unix::net::UnixStream::pair().map_err(|e| format!("create a socket: {e}"))?;
        let mut command = Command::new(&program.exe);
        command.args(&program.arguments).args(program.unfenced.then_some(unfenced::OPTION));
        command.stdin(Stdio::from(OwnedFd::from(theirs)));
        fill(&mut command);
        // The command holds our copy of the shim's end, which would keep the connection open after the shim's death.
        let child = command.spawn().map_err(|e| format!("run {}: {e}", program.exe.display()))?;
        Ok(Self { child, socket: ours, unfenced: program.unfenced })
    }

    /// Returns whether the shim is still alive.
    pub(crate) fn is_alive(&mut self) -> bool {
        matches!(self.child.try_wait(), Ok(None))
    }

    /// Sends the shim its order, and waits until the program has started. `fd` is passed as the descriptor that
    /// `fd_kind` names.
    async fn send_order(self, order: &Order, fd_kind: PassedFd, fd: &OwnedFd) -> Result<Running, LaunchFailure> {
        let Self { child, socket, unfenced } = self;
        let rights = [fd.as_raw_fd()];
        let tag = [fd_kind as u8];
        let control = [ControlMessage::ScmRights(&rights)];
        let handshake =
            sendmsg::<()>(socket.as_raw_fd(), &[IoSlice::new(&tag)], &control, MsgFlags::MSG_NOSIGNAL, None);

        let started = match handshake {
            Ok(_) => {
                let timed_out = || Err(LaunchFailure::Failed("timed out waiting for the shim".to_owned().into()));
                timeout(LAUNCH_WAIT, await_start(socket, order, unfenced)).await.unwrap_or_else(|_| timed_out())
            }
            Err(error) => Err(LaunchFailure::Gone(format!("send the handshake to the shim: {error}"))),
        };

        match started {
            Ok(running) => {
                reap(child);
                Ok(running)
            }
            Err(reason) => {
                prove_unlaunched(child, order).await;
                Err(reason)
            }
        }
    }
}

/// The reason why a shim did not start its server. No process of the run is alive.
#[derive(Debug)]
pub(crate) enum LaunchFailure {
    /// The shim exited without a response. Another shim may succeed.
    Gone(String),
    /// The shim reported a failure, or timed out.
    Failed(StartFailure),
}

impl From<LaunchFailure> for StartFailure {
    fn from(failure: LaunchFailure) -> Self {
        match failure {
            LaunchFailure::Gone(reason) => reason.into(),
            LaunchFailure::Failed(failure) => failure,
        }
    }
}

impl From<LaunchFailure> for String {
    fn from(failure: LaunchFailure) -> Self {
        StartFailure::from(failure).why
    }
}

/// Starts a server under a shim, and waits until it runs. The shim's own errors are appended to `log`.
///
/// # Errors
/// Why the server did not start. None of its processes is alive then.
pub(crate) async fn server(shim_pool: &ShimPool, order: &Order, log: std::fs::File) -> Result<Running, String> {
    let log = log.into();
    match shim_pool.take()?.send_order(order, PassedFd::Log, &log).await {
        // A spare shim may have died after it was last checked, so retry once with a new one.
        Err(LaunchFailure::Gone(_)) => Ok(shim_pool.fresh()?.send_order(order, PassedFd::Log, &log).await?),
        done => Ok(done?),
    }
}

/// Starts the caller's command under a shim, and waits until it runs.
///
/// # Errors
/// Why the command did not start. None of its processes is alive then.
pub(crate) async fn command(program: &Program, order: &Order, inputs: &CommandInputs) -> Result<Running, StartFailure> {
    Ok(IdleShim::for_command(program, order, inputs)?.send_order(order, PassedFd::Stdin, &inputs.stdin).await?)
}

/// Starts a shim for a command whose output is captured, and waits until the command executes.
pub(crate) async fn captured(program: &Program, order: &Order, output: OwnedFd) -> Result<Running, StartFailure> {
    Ok(IdleShim::for_server(program)?.send_order(order, PassedFd::Log, &output).await?)
}

async fn await_start(
    ours: std::os::unix::net::UnixStream,
    order: &Order,
    unfenced: bool,
) -> Result<Running, LaunchFailure> {
    let failed = |operation: &str, error: std::io::Error| LaunchFailure::Failed(format!("{operation}: {error}").into());
    let stream = ours.set_nonblocking(true).and_then(|()| UnixStream::from_std(ours));
    let mut lines = Lines::new(stream.map_err(|error| failed("set up the shim socket", error))?);
    lines
        .write(order)
        .await
        .map_err(|error| LaunchFailure::Gone(format!("send the start request to the shim: {error}")))?;
    match lines.read().await {
        Ok(Reply::Started(status)) => {
            // The shim also creates no namespace for an OCF agent that needs the host.
            let unfenced = unfenced
                || matches!(&order.work, Work::Server { run_dir, .. }
                    if Files::new(run_dir, &order.server).unfenced().exists());
            Running::new(status, lines, unfenced).map_err(|reason| LaunchFailure::Failed(reason.into()))
        }
        Ok(Reply::Failed(reason)) => Err(LaunchFailure::Failed(reason)),
        Ok(other) => Err(LaunchFailure::Failed(format!("unexpected response from the shim: {other:?}").into())),
        Err(error) => Err(LaunchFailure::Gone(format!("the shim exited before starting the server: {error}"))),
    }
}

/// Reaps a child in the background when it exits.
fn reap(mut child: Child) {
    spawn(async move {
        let _ = child.wait().await;
    });
}

/// Kills a shim that failed to start its server, and waits until no process of the run is alive.
async fn prove_unlaunched(mut child: Child, order: &Order) {
    let pid = child.id();
    // A shim that reported a failure needs a moment to write its record. One that hangs is killed.
    if timeout(SHIM_LINGER, child.wait()).await.is_err() {
        let _ = child.kill().await;
    }
    let Work::Server { run_dir, .. } = &order.work else {
        return;
    };
    let files = Files::new(run_dir, &order.server);
    while let Err(error) = end_init(&files, pid, order).await {
        tracing::error!(server = order.server, %error, "cannot check that a failed start left no process; retrying");
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

async fn end_init(files: &Files, shim: Option<u32>, order: &Order) -> std::io::Result<()> {
    let live = match files::read::<LiveRecord>(&files.live()) {
        Ok(live) => live,
        // The shim writes this record before it releases init, so without it no server was started.
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(()),
        Err(_) if unfenced::may_run(files) => return Err(std::io::Error::other(unfenced::advice(files))),
        Err(_) => return files.prove_unlocked(),
    };
    if Some(live.shim.pid) == shim && live.order.token == order.token {
        if let Some(init) = unfenced::open_init(live.init, unfenced::may_run(files))? {
            init.kill();
            proven_end(&init).await;
        }
        if unfenced::may_run(files) {
            return Err(std::io::Error::other(unfenced::advice(files)));
        }
        files.remove_live();
    }
    Ok(())
}

/// Connects to a server's running shim.
///
/// # Errors
/// The shim is missing, does not respond, or belongs to another boot.
pub(crate) async fn find(files: &Files, boot_id: &str) -> Result<Running, String> {
    let query = async {
        let path = SocketPath::new(&files.socket()).map_err(|e| format!("connect: {e}"))?;
        let stream = UnixStream::connect(path.address()).await.map_err(|e| format!("connect: {e}"))?;
        let mut lines = Lines::new(stream);
        lines.write(&Request::Status).await.map_err(|e| format!("request the shim's status: {e}"))?;
        match lines.read().await {
            Ok(Reply::Status(status)) if status.boot_id == boot_id => {
                Running::new(status, lines, unfenced::may_run(files))
            }
            Ok(other) => Err(format!("unexpected response from the shim: {other:?}")),
            Err(error) => Err(format!("read the shim's status: {error}")),
        }
    };
    timeout(ADOPT_WAIT, query).await.unwrap_or_else(|_| Err("timed out waiting for the shim's status".to_owned()))
}

/// Waits for the proof that a run has ended, and then for the shim's exit report or its death. Afterwards the shim no
/// longer touches the server's files.
///
/// Returns the time of the proof, and the server's exit status as far as it is known.
pub(crate) async fn wait_for_exit(
    files: Option<&Files>,
    status: &Status,
    init: Option<&Pidfd>,
    shim: Option<&Pidfd>,
    exit_rx: oneshot::Receiver<Exit>,
) -> (crate::BootInstant, Exit) {
    if let Some(init) = init {
        proven_end(init).await;
    }
    if let Some(files) = files {
        unfenced::proven_dead(files).await;
    }
    let proven = crate::BootInstant::now();

    // The proof is complete. The shim is awaited only for the exit status, and to free the server's lock.
    let reported = timeout(SHIM_LINGER, exit_rx).await.ok().and_then(Result::ok);
    if reported.is_none()
        && let Some(shim) = shim
        && timeout(SHIM_LINGER, shim.ended()).await.is_err()
    {
        shim.kill();
        // The shim holds the server's lock. SIGKILL ends it even if it is stopped.
        let _ = timeout(ADOPT_WAIT, shim.ended()).await;
    }

    let recorded = || files.and_then(|files| files.exit_of(status.init, &status.boot_id)).map(|record| record.exit);
    let exit = reported.or_else(recorded).unwrap_or(Exit::Unseen);
    if let Some(files) = files {
        files.remove_live();
    }
    (proven, exit)
}

/// Waits until a process has exited.
pub(crate) async fn proven_end(process: &Pidfd) {
    while let Err(error) = process.ended().await {
        // If the runtime cannot watch the pidfd, poll it directly. Nothing else proves the exit.
        tracing::error!(%error, "cannot watch a process descriptor");
        if process.has_exited() {
            break;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}
