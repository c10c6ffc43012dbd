//! The init of the server's PID namespace: starts the server, reaps orphans, and exits with the server.
//!
//! Invariants:
//! - Init dies with the shim. When init exits for any reason, the kernel kills every process in the namespace.
//! - The server starts only when the shim allows it, after the timer is armed and the run is recorded.
//!
//! Init has no kill timer of its own, because the kernel would ignore the signal. Without a namespace, init outlives
//! the shim and kills the server itself; see [`super::unfenced`].

use std::os::fd::{AsFd, AsRawFd, OwnedFd};

use leaseward_state::server::{Exit, ServerKind};
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::prctl;
use nix::sys::signal::{SigSet, Signal};
use nix::sys::socket::{MsgFlags, recv, send};
use nix::unistd::Pid;
use serde::{Deserialize, Serialize};

use super::exec::{silence_stdin, silence_stdout};
use super::protocol::{GO, StartFailure};
use super::reaper::{Reaper, Workload};
use super::systemctl::Relay;
use super::{daemon, isolate, leftovers, ocf, unfenced, unit};
use crate::os::family;

/// A message from init to its shim. Each is one packet.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Report {
    /// Sent by the server's own process, so that the kernel attaches its PID to the packet.
    Here,
    /// The server's program was executed.
    Started,
    /// The server's program could not be executed.
    Failed(StartFailure),
    /// The server's main process has exited.
    Exited(Exit),
    /// Describes the processes that the main process left behind, which init now stops.
    Leftovers(String),
}

/// Runs init; returns its exit code.
pub(super) fn run(link: &OwnedFd, server: &Workload<'_>, lock_memory: bool) -> i32 {
    let _ = rustix::thread::set_name(c"leaseward-init");
    // A change of credentials would clear the parent-death signal, so it is set after the last one. The shim may have
    // died before this call; the wait for its permission detects that.
    if prctl::set_pdeathsig(Some(Signal::SIGKILL)).is_err() || !wait_for_go(link) {
        return 1;
    }

    // From here on init dies with the shim, so the server cannot outlive the shim's timer.
    if lock_memory {
        super::lock_memory(true);
    }
    let host_id = family::own_id();
    let mounted = isolate::mount_proc();
    if let Err(error) = mounted {
        eprintln!("cannot mount a private /proc; the server sees the host's: {error}");
    }
    let relay = host_id.filter(|_| mounted.is_ok() && server.spec().is_none()).and_then(Relay::install);
    if let (None, Some(id)) = (server.spec(), host_id) {
        isolate::set_next_pid(id);
    }
    supervise(link, server, &SigSet::from(Signal::SIGCHLD), relay)
}

/// Runs init without a PID namespace; returns its exit code once it has no descendants. Unless init `adopts_orphans`,
/// daemons are not among them.
pub(super) fn run_unfenced(link: &OwnedFd, server: &Workload<'_>, adopts_orphans: bool) -> i32 {
    let _ = rustix::thread::set_name(c"leaseward-init");
    // The closed link reports the shim's death. SIGCONT lets a stopped init see it.
    let prepared =
        prctl::set_child_subreaper(adopts_orphans).and_then(|()| prctl::set_pdeathsig(Some(Signal::SIGCONT)));
    let code = match prepared.is_ok() && wait_for_go(link) {
        true => supervise(link, server, &(Signal::SIGCHLD | Signal::SIGUSR1), None),
        false => 1,
    };
    unfenced::kill_descendants(server.files);
    code
}

/// Runs the init of a systemd unit, whose descendants are fenced by a cgroup; returns its exit code.
pub(super) fn run_unit(link: &OwnedFd, server: &Workload<'_>) -> i32 {
    let _ = rustix::thread::set_name(c"leaseward-init");
    let prepared = prctl::set_child_subreaper(true).and_then(|()| prctl::set_pdeathsig(Some(Signal::SIGKILL)));
    // On a machine of fence level F0, the agent kills init with SIGUSR1.
    if prepared.is_ok() && wait_for_go(link) {
        supervise(link, server, &(Signal::SIGCHLD | Signal::SIGUSR1), None)
    } else {
        1
    }
}

/// Starts the server. Returns when it exits, the shim dies, or SIGUSR1 is among `signals` and arrives.
fn supervise(link: &OwnedFd, server: &Workload<'_>, signals: &SigSet, relay: Option<Relay>) -> i32 {
    let Ok(mut reaper) = Reaper::new(link, server, signals) else { return 1 };
    reaper.relay = relay;
    let announce = || report(link, &Report::Here);
    let kind = server.spec().map(|spec| spec.kind.clone()).unwrap_or_default();
    let first = match kind.has_command() {
        true => server.job.start(announce),
        false => {
            announce();
            Ok(Pid::this())
        }
    };
    let first = match first {
        Ok(pid) => pid,
        Err(reason) => {
            report(link, &Report::Failed(reason));
            return 127;
        }
    };

    report(link, &Report::Started);
    let _ = (silence_stdin(), silence_stdout());

    // Follow the main process until it exits.
    let ended = match kind {
        ServerKind::Simple => daemon::foreground(&mut reaper, first),
        ServerKind::Forking { pid_file } => daemon::forking(&mut reaper, first, pid_file),
        ServerKind::Ocf(_) => ocf::supervise(&mut reaper),
        ServerKind::ResourcesOnly => match server.order.unit_run() {
            Some(run) => unit::supervise(&mut reaper, run),
            None => reaper.serve_until_stopped().map(|()| Exit::Code(0)),
        },
    };

    let (has_exited, exit) = (ended.is_ok(), ended.unwrap_or(Exit::Signal(libc::SIGKILL)));
    report(link, &Report::Exited(exit));

    // Returning ends init, and with it every remaining process. Those of a unit are systemd's to stop.
    if has_exited && server.order.unit().is_none() {
        let _ = leftovers::end(&mut reaper, |leftovers| report(link, &Report::Leftovers(leftovers)));
    }
    match exit {
        Exit::Code(code) => code,
        Exit::Signal(signal) => 128 + signal,
        Exit::Unseen => 1,
    }
}

/// Waits for the shim's permission to start the server. Returns false if the shim has died.
fn wait_for_go(link: &OwnedFd) -> bool {
    let mut byte = [0];
    loop {
        match recv(link.as_raw_fd(), &mut byte, MsgFlags::empty()) {
            Ok(1) if byte[0] == GO => break,
            Err(Errno::EINTR) => {}
            _ => return false,
        }
    }
    // The shim may have died after it sent the byte, and before the parent-death signal was set.
    let mut poll_fds = [PollFd::new(link.as_fd(), PollFlags::empty())];
    poll(&mut poll_fds, PollTimeout::ZERO) == Ok(0)
}

fn report(link: &OwnedFd, report: &Report) {
    let text = serde_json::to_vec(report).unwrap_or_default();
    let _ = send(link.as_raw_fd(), &text, MsgFlags::MSG_NOSIGNAL);
}
