//! The timeout guard: a process that kills a hook at its deadline, even if the agent is dead or stopped.
//!
//! Invariants:
//! - The guard is sent the deadline before the hook starts, and every later change.
//! - The guard kills only that run of the hook, and nothing once the hook has exited on its own.
//! - The guard's clock advances during suspend.

use std::io::{self, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::process::Stdio;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use rustix::time::{Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec};
use serde::{Deserialize, Serialize};
use tokio::process::{Child, Command};

use super::Tree;
use crate::limits::LINE_BYTES_MAX;
use crate::os::clock::BootInstant;
use crate::shim::launch::Program;

/// The shim's first argument for the role of a timeout guard.
pub(crate) const HOOK_GUARD_ROLE: &str = "--hook";

/// The process tree and deadline sent to a guard, as one JSON line.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct GuardUpdate {
    tree: Tree,
    ends: BootInstant,
}

impl GuardUpdate {
    /// Removes the complete lines from `pending`, and parses the last of them.
    pub(crate) fn take_last(pending: &mut Vec<u8>) -> serde_json::Result<Option<Self>> {
        let Some(end) = pending.iter().rposition(|byte| *byte == b'\n') else { return Ok(None) };
        let lines: Vec<u8> = pending.drain(..=end).collect();
        let last = lines.trim_ascii_end().rsplit(|byte| *byte == b'\n').next().unwrap_or_default();
        serde_json::from_slice(last).map(Some)
    }
}

/// The agent's handle of a guard. The guard keeps running if this is dropped.
#[derive(Debug)]
pub(super) struct Guard {
    program: Program,
    log: OwnedFd,
    process: Child,
    socket: UnixStream,
    update: GuardUpdate,
}

impl Guard {
    /// Starts a guard for a hook that has not started yet. The guard's errors go to `log`.
    pub(super) fn spawn_for(program: &Program, tree: &Tree, ends: BootInstant, log: OwnedFd) -> io::Result<Self> {
        Self::start(program.clone(), GuardUpdate { tree: tree.clone(), ends }, log)
    }

    fn start(program: Program, update: GuardUpdate, log: OwnedFd) -> io::Result<Self> {
        let (ours, theirs) = UnixStream::pair()?;
        ours.set_nonblocking(true)?;
        // Send the deadline before the guard starts, so that the guard has it even if the agent is killed in between.
        send_update(&ours, &update)?;
        let mut command = Command::new(&program.exe);
        command.args(&program.arguments).arg(HOOK_GUARD_ROLE).env_clear().current_dir("/");
        command.stdin(Stdio::from(OwnedFd::from(theirs))).stdout(Stdio::null()).stderr(Stdio::from(log.try_clone()?));
        Ok(Self { process: command.spawn()?, socket: ours, update, program, log })
    }

    /// Sends the guard the hook's leader process.
    pub(super) fn set_tree(&mut self, tree: &Tree) {
        self.update.tree = tree.clone();
        self.resend_update();
    }

    /// Sends the guard a new deadline.
    pub(super) fn set_deadline(&mut self, ends: BootInstant) {
        if self.update.ends != ends {
            self.update.ends = ends;
            self.resend_update();
        }
    }

    /// Waits until the guard process has exited. Cancel safe.
    pub(super) async fn exited(&mut self) {
        let _ = self.process.wait().await;
    }

    /// Starts a replacement guard for the same hook.
    pub(super) fn replace(self) -> io::Result<Self> {
        Self::start(self.program, self.update, self.log)
    }

    /// Kills the guard, after its hook has ended.
    pub(super) fn kill(mut self) {
        // Reaped by the runtime.
        let _ = self.process.start_kill();
    }

    fn resend_update(&mut self) {
        // A failure means that the guard has died. It is replaced, and the new one gets the update.
        if let Err(error) = send_update(&self.socket, &self.update) {
            tracing::debug!(%error, "failed to update the hook's timeout guard");
        }
    }
}

fn send_update(mut socket: &UnixStream, update: &GuardUpdate) -> io::Result<()> {
    let mut line = serde_json::to_vec(update)?;
    line.push(b'\n');
    socket.write_all(&line)
}

/// The main function of a guard process, which must have one thread and no open files. Guards one hook.
pub(crate) fn serve() -> Result<(), String> {
    // Signals for the agent's process group must not reach the guard.
    let _ = rustix::process::setsid();
    let stdin = io::stdin().as_fd().try_clone_to_owned().map_err(|e| format!("use standard input: {e}"))?;
    let mut guard = GuardLoop::new(stdin.into()).map_err(|e| format!("create a timer: {e}"))?;
    let Some(update) = guard.wait_for_deadline().map_err(|e| format!("wait for the hook's deadline: {e}"))? else {
        return Ok(());
    };
    if !guard.is_connected {
        eprintln!("leaseward: hook timed out after the agent exited; killing the hook");
    }
    update.tree.kill_now()
}

/// The state of the guard process.
struct GuardLoop {
    agent: UnixStream,
    /// Whether the connection to the agent is still open.
    is_connected: bool,
    pending: Vec<u8>,
    timer: OwnedFd,
    update: Option<GuardUpdate>,
}

impl GuardLoop {
    fn new(agent: UnixStream) -> io::Result<Self> {
        agent.set_nonblocking(true)?;
        let timer = rustix::time::timerfd_create(TimerfdClockId::Boottime, TimerfdFlags::CLOEXEC)?;
        Ok(Self { agent, is_connected: true, pending: Vec::new(), timer, update: None })
    }

    /// Waits for the deadline, and returns the last update. Returns `None` if there is nothing to kill.
    fn wait_for_deadline(&mut self) -> io::Result<Option<GuardUpdate>> {
        loop {
            if self.is_connected {
                self.read_updates()?;
            }
            let has_expired = self.update.as_ref().is_some_and(|update| update.ends <= BootInstant::now());
            // A live agent dismisses the guard when the hook ends, so the guard checks only at the deadline or without
            // one.
            if (has_expired || !self.is_connected) && self.update.as_ref().is_none_or(|update| !update.tree.may_run()) {
                return Ok(None);
            }
            if has_expired {
                return Ok(self.update.take());
            }

            // Without an agent, the guard watches for the hook's exit itself.
            let hook =
                self.update.as_ref().and_then(|update| update.tree.leader?.open().ok()?).filter(|_| !self.is_connected);
            let agent = self.is_connected.then(|| self.agent.as_fd());
            let sources = [Some(self.timer.as_fd()), agent, hook.as_ref().map(AsFd::as_fd)];
            let mut poll_fds: Vec<_> =
                sources.into_iter().flatten().map(|fd| PollFd::new(fd, PollFlags::POLLIN)).collect();
            match poll(&mut poll_fds, PollTimeout::NONE) {
                Ok(_) | Err(nix::errno::Errno::EINTR) => {}
                Err(error) => return Err(error.into()),
            }
        }
    }

    fn read_updates(&mut self) -> io::Result<()> {
        let mut buffer = [0; LINE_BYTES_MAX];
        loop {
            match self.agent.read(&mut buffer) {
                Ok(0) => self.is_connected = false,
                Ok(n) => {
                    self.pending.extend_from_slice(&buffer[..n]);
                    continue;
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(_) => self.is_connected = false,
            }
            break;
        }

        let Some(update) = GuardUpdate::take_last(&mut self.pending)? else { return Ok(()) };
        self.arm(update.ends)?;
        self.update = Some(update);
        Ok(())
    }

    fn arm(&self, at: BootInstant) -> io::Result<()> {
        let (seconds, nanos) = (at.0 / 1_000_000_000, at.0 % 1_000_000_000);
        // Zero would disarm it.
        let it_value = Timespec { tv_sec: seconds.cast_signed(), tv_nsec: nanos.max(1).cast_signed() };
        let it_interval = Timespec { tv_sec: 0, tv_nsec: 0 };
        let timer = Itimerspec { it_interval, it_value };
        rustix::time::timerfd_settime(&self.timer, TimerfdTimerFlags::ABSTIME, &timer)?;
        Ok(())
    }
}
