//! Starts shims, reconnects to running ones, and confirms that their servers have exited.
//!
//! Invariant: [`server`] and [`command`] fail only after confirming that no process of the run is alive. Cancelling
//! them leaves a shim with an armed deadline, which can be found later.

pub(crate) mod spares;

use std::ffi::OsString;
use std::io::IoSlice;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use leaseward_state::limits::NAME_BYTES_MAX;
use leaseward_state::server::Exit;
use nix::sys::socket::{ControlMessage, MsgFlags, sendmsg};
use tokio::net::UnixStream;
use tokio::process::{Child, Command};
use tokio::sync::oneshot;
use tokio::time::timeout;

use self::spares::Spares;
use crate::files::{self, Files, LiveRecord};
use crate::limits::{ADOPT_WAIT, LAUNCH_WAIT, SHIM_LINGER};
use crate::os::process::{Pidfd, ProcessId};
use crate::shim::link::{Lines, Link};
use crate::shim::protocol::{
    COMMAND_FOLLOWS, KEEP_DESCRIPTORS, Order, PassedFd, Reply, Request, StartFailure, Status, Work,
};
use crate::shim::{marks, unfenced};

/// How a shim is started.
#[derive(Debug, Clone)]
pub(crate) struct Program {
    pub(crate) exe: PathBuf,
    pub(crate) arguments: Vec<OsString>,
    /// Whether the shim creates no PID namespace (fence level F0).
    pub(crate) unfenced: bool,
}

/// A shim whose server executes, or did a moment ago.
#[derive(Debug)]
pub(crate) struct Running {
    pub(crate) status: Status,
    pub(crate) link: Link,
    pub(crate) over: oneshot::Receiver<Exit>,
    /// None if it is gone already.
    pub(crate) init: Option<Arc<Pidfd>>,
    pub(crate) shim: Option<Arc<Pidfd>>,
}

impl Running {
    fn take(status: Status, lines: Lines, unfenced: bool) -> Result<Self, String> {
        let open = |process: ProcessId, opened: std::io::Result<Option<Pidfd>>| match opened {
            Ok(found) => Ok(found.map(Arc::new)),
            Err(error) => Err(format!("open process {}: {error}", process.pid)),
        };
        let init = open(status.init, unfenced::open_init(status.init, unfenced))?;
        let shim = open(status.shim, status.shim.open())?;
        let (link, over) = Link::over(&status.server, lines);
        Ok(Self { status, link, over, init, shim })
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
    /// Starts one for a server, whichever it will be.
    pub(crate) fn for_a_server(program: &Program) -> Result<Self, String> {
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

    fn for_a_command(program: &Program, order: &Order, lent: &CommandInputs) -> Result<Self, String> {
        let variables = lent.environment.iter().map(|(key, value)| (key, value));
        Self::start(program, |command| {
            command.args([KEEP_DESCRIPTORS, COMMAND_FOLLOWS]).args(&lent.command).envs(variables).envs(marks(order));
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

    /// Returns whether it is still there.
    pub(crate) fn lives(&mut self) -> bool {
        matches!(self.child.try_wait(), Ok(None))
    }

    /// Gives it its order and waits until what it guards executes. What it is lent becomes the descriptor of that name.
    async fn obey(self, order: &Order, lends: PassedFd, lent: &OwnedFd) -> Result<Running, LaunchFailure> {
        let Self { child, socket, unfenced } = self;
        let rights = [lent.as_raw_fd()];
        let word = [lends as u8];
        let lend = [ControlMessage::ScmRights(&rights)];
        let greeted = sendmsg::<()>(socket.as_raw_fd(), &[IoSlice::new(&word)], &lend, MsgFlags::MSG_NOSIGNAL, None);
        let begun = match greeted {
            Ok(_) => {
                let late = || Err(LaunchFailure::Failed("timed out waiting for the shim".to_owned().into()));
                timeout(LAUNCH_WAIT, begin(socket, order, unfenced)).await.unwrap_or_else(|_| late())
            }
            Err(error) => Err(LaunchFailure::Gone(format!("send the handshake to the shim: {error}"))),
        };
        match begun {
            Ok(running) => {
                reap(child);
                Ok(running)
            }
            Err(why) => {
                prove_unlaunched(child, order).await;
                Err(why)
            }
        }
    }
}

/// The reason why a shim did not start its server. No process of the run is alive.
#[derive(Debug)]
pub(crate) enum LaunchFailure {
    /// The shim ended without a word: another one may do better.
    Gone(String),
    /// It said why, or it hung.
    Failed(StartFailure),
}

impl From<LaunchFailure> for StartFailure {
    fn from(failure: LaunchFailure) -> Self {
        match failure {
            LaunchFailure::Gone(why) => why.into(),
            LaunchFailure::Failed(failure) => failure,
        }
    }
}

impl From<LaunchFailure> for String {
    fn from(failure: LaunchFailure) -> Self {
        StartFailure::from(failure).why
    }
}

/// Has a shim start its server, and waits until that executes. The shim's own words go to the end of `log`.
///
/// # Errors
/// Why it does not. No process of it lives then.
pub(crate) async fn server(spares: &Spares, order: &Order, log: std::fs::File) -> Result<Running, String> {
    let log = log.into();
    match spares.take()?.obey(order, PassedFd::Log, &log).await {
        // It may have ended while it waited, or the moment after we looked.
        Err(LaunchFailure::Gone(_)) => Ok(spares.fresh()?.obey(order, PassedFd::Log, &log).await?),
        done => Ok(done?),
    }
}

/// Starts a shim for a command of the caller's, and waits until that executes.
///
/// # Errors
/// Why it does not. No process of it lives then.
pub(crate) async fn command(program: &Program, order: &Order, lent: &CommandInputs) -> Result<Running, StartFailure> {
    Ok(IdleShim::for_a_command(program, order, lent)?.obey(order, PassedFd::Stdin, &lent.stdin).await?)
}

/// Starts a shim for a command whose output is captured, and waits until the command executes.
pub(crate) async fn captured(program: &Program, order: &Order, output: OwnedFd) -> Result<Running, StartFailure> {
    Ok(IdleShim::for_a_server(program)?.obey(order, PassedFd::Log, &output).await?)
}

async fn begin(ours: std::os::unix::net::UnixStream, order: &Order, unfenced: bool) -> Result<Running, LaunchFailure> {
    let failed = |what: &str, error: std::io::Error| LaunchFailure::Failed(format!("{what}: {error}").into());
    let stream = ours.set_nonblocking(true).and_then(|()| UnixStream::from_std(ours));
    let mut lines = Lines::new(stream.map_err(|error| failed("set up the shim socket", error))?);
    lines
        .write(order)
        .await
        .map_err(|error| LaunchFailure::Gone(format!("send the start request to the shim: {error}")))?;
    match lines.read().await {
        Ok(Reply::Started(status)) => {
            Running::take(status, lines, unfenced).map_err(|why| LaunchFailure::Failed(why.into()))
        }
        Ok(Reply::Failed(why)) => Err(LaunchFailure::Failed(why)),
        Ok(other) => Err(LaunchFailure::Failed(format!("unexpected response from the shim: {other:?}").into())),
        Err(error) => Err(LaunchFailure::Gone(format!("the shim exited before starting the server: {error}"))),
    }
}

/// Lets a child be reaped whenever it ends.
fn reap(mut child: Child) {
    tokio::spawn(async move {
        let _ = child.wait().await;
    });
}

/// Ends a shim that did not start its server, and whatever it did start.
async fn prove_unlaunched(mut child: Child, order: &Order) {
    let pid = child.id();
    // A shim that said why it failed is writing its record. One that hangs does not get further than this.
    if timeout(SHIM_LINGER, child.wait()).await.is_err() {
        let _ = child.kill().await;
    }
    let Work::Server { run_dir, .. } = &order.work else {
        return;
    };
    let files = Files::of(run_dir, &order.server);
    while let Err(error) = end_init(&files, pid, order).await {
        tracing::error!(server = order.server, %error, "cannot check that a failed start left no process; retrying");
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

async fn end_init(files: &Files, shim: Option<u32>, order: &Order) -> std::io::Result<()> {
    let live = match files::read::<LiveRecord>(&files.live()) {
        Ok(live) => live,
        // Without a record of this very shim, init was never let go.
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
        files.forget_live();
    }
    Ok(())
}

/// Connects to a server's shim, if one lives and answers.
///
/// # Errors
/// Why there is none, or why it is of no use.
pub(crate) async fn find(files: &Files, boot_id: &str) -> Result<Running, String> {
    let look = async {
        let stream = UnixStream::connect(files.socket()).await.map_err(|e| format!("connect: {e}"))?;
        let mut lines = Lines::new(stream);
        lines.write(&Request::Status).await.map_err(|e| format!("request the shim's status: {e}"))?;
        match lines.read().await {
            Ok(Reply::Status(status)) if status.boot_id == boot_id => {
                Running::take(status, lines, unfenced::may_run(files))
            }
            Ok(other) => Err(format!("unexpected response from the shim: {other:?}")),
            Err(error) => Err(format!("read the shim's status: {error}")),
        }
    };
    timeout(ADOPT_WAIT, look).await.unwrap_or_else(|_| Err("timed out waiting for the shim's status".to_owned()))
}

/// Waits until init is over, then for the shim's last word, or its end: afterwards it touches nothing of the server's.
/// Returns how the server ended, as far as anybody saw it.
///
/// The first element is when the proof was read.
pub(crate) async fn see_off(
    files: Option<&Files>,
    status: &Status,
    init: Option<&Pidfd>,
    shim: Option<&Pidfd>,
    over: oneshot::Receiver<Exit>,
) -> (crate::BootInstant, Exit) {
    if let Some(init) = init {
        proven_end(init).await;
    }
    if let Some(files) = files {
        unfenced::proven_dead(files).await;
    }
    let proven = crate::BootInstant::now();
    let told = timeout(SHIM_LINGER, over).await.ok().and_then(Result::ok);
    if told.is_none()
        && let Some(shim) = shim
        && timeout(SHIM_LINGER, shim.ended()).await.is_err()
    {
        shim.kill();
        // It holds the server's lock. SIGKILL ends a shim even where it is stopped.
        let _ = timeout(ADOPT_WAIT, shim.ended()).await;
    }
    let recorded = || files.and_then(|files| files.exit_of(status.init, &status.boot_id)).map(|record| record.exit);
    let exit = told.or_else(recorded).unwrap_or(Exit::Unseen);
    if let Some(files) = files {
        files.forget_live();
    }
    (proven, exit)
}

/// Waits until a process is over.
pub(crate) async fn proven_end(process: &Pidfd) {
    while let Err(error) = process.ended().await {
        // Without the runtime's help we look ourselves; there is no other proof.
        tracing::error!(%error, "cannot watch a process descriptor");
        if process.is_over() {
            break;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}
