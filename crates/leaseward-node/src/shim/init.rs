//! The init of the server's PID namespace: starts the server, reaps orphans, and exits with the server.
//!
//! Invariants:
//! - Init dies with the shim. When init exits for any reason, the kernel kills every process in the namespace.
//! - The server starts only when the shim allows it, after the timer is armed and the run is recorded.
//!
//! Init has no kill timer of its own, because the kernel would ignore the signal. Without a namespace, init outlives
//! the shim and kills the server itself; see [`super::unfenced`].

use std::os::fd::{AsFd, AsRawFd, OwnedFd};

use leaseward_state::server::Exit;
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::prctl;
use nix::sys::signal::{SigSet, Signal, kill};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::sys::socket::{MsgFlags, recv, send};
use nix::unistd::Pid;
use rustix::process::WaitOptions;
use serde::{Deserialize, Serialize};

use super::exec::{Job, silence_stdin, silence_stdout};
use super::{isolate, unfenced};
use crate::files::Files;

/// The shim's word to init.
pub(super) const GO: u8 = b'G';
/// The shim's word to init.
pub(super) const STOP: u8 = b'S';

/// What init says to its shim, one a packet.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Report {
    /// From the server's process itself: the kernel stamps its number on the packet.
    Here,
    /// It executes.
    Started,
    /// It does not.
    Failed(String),
    /// Its main process ended.
    Exited(Exit),
}

/// Runs init; returns its exit code.
pub(super) fn run(link: &OwnedFd, job: &Job, stop: Option<&Job>, lock_memory: bool) -> i32 {
    let _ = prctl::set_name(c"leaseward-init");
    // After every change of credentials, which would clear it; and checked below, since the shim may be gone already.
    if prctl::set_pdeathsig(Some(Signal::SIGKILL)).is_err() || !told_to_go(link) {
        return 1;
    }
    if lock_memory {
        super::lock_memory(true);
    }
    if let Err(error) = isolate::mount_proc() {
        eprintln!("cannot mount a private /proc; the server sees the host's: {error}");
    }
    supervise(link, job, stop, &SigSet::from(Signal::SIGCHLD))
}

/// Runs init without a PID namespace; returns its exit code once it has no descendants.
pub(super) fn run_unfenced(link: &OwnedFd, job: &Job, stop: Option<&Job>, files: Option<&Files>) -> i32 {
    let _ = prctl::set_name(c"leaseward-init");
    // The closed link reports the shim's death. SIGCONT lets a stopped init see it.
    let prepared = prctl::set_child_subreaper(true).and_then(|()| prctl::set_pdeathsig(Some(Signal::SIGCONT)));
    let code = match prepared.is_ok() && told_to_go(link) {
        true => supervise(link, job, stop, &(Signal::SIGCHLD | Signal::SIGUSR1)),
        false => 1,
    };
    unfenced::kill_descendants(files);
    code
}

/// Starts the server. Returns when its main process exits, the shim dies, or SIGUSR1 is among `signals` and arrives.
fn supervise(link: &OwnedFd, job: &Job, stop: Option<&Job>, signals: &SigSet) -> i32 {
    let Ok(signals) = SignalFd::with_flags(signals, SfdFlags::SFD_CLOEXEC) else {
        return 1;
    };
    let server = match job.start(|| report(link, &Report::Here)) {
        Ok(pid) => Pid::from_raw(pid),
        Err(why) => {
            report(link, &Report::Failed(why));
            return 127;
        }
    };
    report(link, &Report::Started);
    let _ = (silence_stdin(), silence_stdout());
    loop {
        if let Some(exit) = reap(server) {
            report(link, &Report::Exited(exit));
            return match exit {
                Exit::Code(code) => code,
                Exit::Signal(signal) => 128 + signal,
                Exit::Unseen => 1,
            };
        }
        let mut look = [PollFd::new(link.as_fd(), PollFlags::POLLIN), PollFd::new(signals.as_fd(), PollFlags::POLLIN)];
        let _ = poll(&mut look, PollTimeout::NONE);
        let [asked, signalled] = look.map(|each| each.any().unwrap_or(true));
        if signalled && matches!(signals.read_signal(), Ok(Some(signal)) if signal.ssi_signo == Signal::SIGUSR1 as u32)
        {
            report(link, &Report::Exited(Exit::Signal(libc::SIGKILL)));
            return 128 + libc::SIGKILL;
        }
        if asked {
            let mut word = [0];
            match recv(link.as_raw_fd(), &mut word, MsgFlags::MSG_DONTWAIT) {
                Ok(0) | Err(Errno::ECONNRESET) => return 1,
                Ok(_) if word[0] == STOP => ask_to_stop(server, stop),
                _ => {}
            }
        }
    }
}

/// Waits for the shim's word; false if there is no shim any more.
fn told_to_go(link: &OwnedFd) -> bool {
    let mut word = [0];
    loop {
        match recv(link.as_raw_fd(), &mut word, MsgFlags::empty()) {
            Ok(1) if word[0] == GO => break,
            Err(Errno::EINTR) => {}
            _ => return false,
        }
    }
    // The word may be older than the death of who said it.
    let mut look = [PollFd::new(link.as_fd(), PollFlags::empty())];
    poll(&mut look, PollTimeout::ZERO) == Ok(0)
}

fn report(link: &OwnedFd, report: &Report) {
    let text = serde_json::to_vec(report).unwrap_or_default();
    let _ = send(link.as_raw_fd(), &text, MsgFlags::MSG_NOSIGNAL);
}

/// Reaps whoever is over; returns how the server's main process ended, once it has.
fn reap(server: Pid) -> Option<Exit> {
    // Not with an enumeration of signals, which knows no real-time ones and would lose whom they end.
    while let Ok(Some((pid, status))) = rustix::process::wait(WaitOptions::NOHANG) {
        let exit = status.exit_status().map(Exit::Code).or(status.terminating_signal().map(Exit::Signal));
        if pid.as_raw_nonzero().get() == server.as_raw() && exit.is_some() {
            return exit;
        }
    }
    None
}

fn ask_to_stop(server: Pid, stop: Option<&Job>) {
    let Some(stop) = stop else {
        let _ = kill(server, Signal::SIGTERM);
        return;
    };
    if let Err(why) = stop.start(|| ()) {
        eprintln!("stop command: {why}; sending SIGTERM");
        let _ = kill(server, Signal::SIGTERM);
    }
}
