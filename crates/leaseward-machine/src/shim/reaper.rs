//! Init's event loop: reaps children, receives the shim's stop requests, and forks a runner for each context call.
//!
//! Invariants:
//! - No context call is accepted before the server has finished starting. Until then, callers wait.
//! - While the server runs, init touches files outside `/proc` only through [`in_child`].

pub(super) mod pid_file;
mod readers;
mod runner;
mod stop;

use std::collections::BTreeSet;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::net::UnixListener;
use std::time::Duration;

use leaseward_state::server::{Exit, ServerSpec};
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::sys::socket::{MsgFlags, recv};
use nix::unistd::Pid;
use rustix::process::{WaitId, WaitIdOptions, WaitOptions, WaitStatus, waitid};
use serde::Serialize;
use serde::de::DeserializeOwned;

pub(super) use self::stop::Notice;
use self::stop::Stop;
use super::exec::Job;
use super::protocol::{Order, STOP, Work};
use super::systemctl::Relay;
use crate::files::{self, CauseRecord, Files};
use crate::limits::CONTEXT_CALLS_MAX;
use crate::os::clock::BootInstant;
use crate::os::process::Pidfd;
use crate::os::{family, kernel, log_pipe};

/// The pause after a failed `accept`. The listener stays readable, and init has real-time priority.
const ACCEPT_PAUSE: Duration = Duration::from_millis(10);

/// What init runs. A guarded command has no files, and only a server has a listener.
pub(super) struct Workload<'a> {
    pub(super) order: &'a Order,
    pub(super) job: &'a Job,
    pub(super) files: Option<&'a Files>,
    pub(super) calls: Option<UnixListener>,
    /// The length of the server's log before this run.
    pub(super) log_start: u64,
}

impl Workload<'_> {
    pub(super) fn spec(&self) -> Option<&ServerSpec> {
        let Work::Server { spec, .. } = &self.order.work else { return None };
        Some(spec)
    }
}

/// What init must react to.
pub(super) enum Event {
    /// A child other than a runner has exited.
    Exited(Pid, Exit),
    /// The shim asks the server to stop. Only a caller's own command gets this more than once.
    Stop,
    /// Nothing else happened.
    Idle,
}

/// Init must exit now: the shim is dead, or an unfenced server is being killed.
pub(super) struct Killed;

/// The state of init.
pub(super) struct Reaper<'a> {
    pub(super) server: &'a Workload<'a>,
    /// Whether the server has finished starting.
    pub(super) is_started: bool,
    /// Whether a stop was requested.
    pub(super) is_stopping: bool,
    /// The main process. Without one, every child of init counts as one.
    pub(super) main: Option<Pid>,
    /// A process that is not a child of init. Once it has exited, [`Self::next`] returns at once.
    pub(super) watched: Option<Pidfd>,
    /// When the grace period ends, once there is one.
    pub(super) kill_at: BootInstant,
    /// The way to systemd for a command that is not a server.
    pub(super) relay: Option<Relay>,
    stop: Option<Stop>,
    link: &'a OwnedFd,
    signals: SignalFd,
    runners: BTreeSet<Pid>,
    /// Init's ID in `/proc`.
    id: u32,
}

impl<'a> Reaper<'a> {
    pub(super) fn new(link: &'a OwnedFd, server: &'a Workload<'a>, signals: &SigSet) -> nix::Result<Self> {
        Ok(Self {
            server,
            is_started: false,
            is_stopping: false,
            main: None,
            watched: None,
            kill_at: BootInstant(u64::MAX),
            relay: None,
            stop: None,
            link,
            signals: SignalFd::with_flags(signals, SfdFlags::SFD_CLOEXEC)?,
            runners: BTreeSet::new(),
            id: family::own_id().ok_or(Errno::ENOENT)?,
        })
    }

    /// Waits for the next event. [`Event::Idle`] may come before the timeout.
    pub(super) fn next(&mut self, mut timeout: Option<Duration>) -> Result<Event, Killed> {
        while let Ok(Some((pid, status))) = rustix::process::wait(WaitOptions::NOHANG) {
            let pid = Pid::from_raw(pid.as_raw_nonzero().get());
            if let Some(exit) = exit_of(status)
                && !self.runners.remove(&pid)
            {
                return Ok(Event::Exited(pid, exit));
            }
        }

        if let Some(mut stop) = self.stop.take() {
            // `poll` rounds down to milliseconds.
            let next_scan = stop.advance(&self.processes().collect::<Vec<_>>()) + Duration::from_millis(1);
            (self.stop, timeout) = (Some(stop), Some(timeout.map_or(next_scan, |timeout| timeout.min(next_scan))));
        }

        // Only a server has context calls, and only a command has a relay.
        let calls = self.server.calls.as_ref().filter(|_| self.is_started);
        let listener = calls.or(self.relay.as_ref().map(|relay| &relay.listener));
        let sources = [self.link.as_fd(), self.signals.as_fd()].into_iter().chain(listener.map(AsFd::as_fd));
        let sources = sources.chain(self.watched.as_ref().map(AsFd::as_fd));
        let mut sources: Vec<_> = sources.map(|fd| PollFd::new(fd, PollFlags::POLLIN)).collect();
        let _ = poll(&mut sources, timeout.and_then(|time| time.try_into().ok()).unwrap_or(PollTimeout::NONE));
        let is_ready = |index: usize| sources.get(index).is_some_and(|source| source.any().unwrap_or(true));
        let [has_request, signalled, has_call] = [0, 1, 2].map(is_ready);
        if signalled && matches!(self.signals.read_signal(), Ok(Some(got)) if got.ssi_signo == Signal::SIGUSR1 as u32) {
            return Err(Killed);
        }
        if let Some(calls) = calls.filter(|_| has_call) {
            self.accept(calls);
        } else if let Some(relay) = self.relay.as_ref().filter(|_| has_call) {
            match relay.listener.accept() {
                Ok((client, _)) => {
                    self.runners.extend(kernel::fork(|| runner::relay(relay, &client)).map(Pid::from_raw));
                }
                Err(_) => std::thread::sleep(ACCEPT_PAUSE),
            }
        }

        let mut request = [0; 9];
        match has_request.then(|| recv(self.link.as_raw_fd(), &mut request, MsgFlags::MSG_DONTWAIT)) {
            Some(Ok(0) | Err(Errno::ECONNRESET)) => Err(Killed),
            Some(Ok(_)) if request[0] == STOP => {
                let [_, kill_at @ ..] = request;
                self.kill_at = self.kill_at.min(BootInstant(u64::from_ne_bytes(kill_at)));
                self.stop.iter_mut().for_each(|stop| stop.shorten(self.kill_at));
                // Many programs take a second signal as an order to skip their cleanup. Only a user may ask for that.
                let is_repeated = std::mem::replace(&mut self.is_stopping, true);
                if is_repeated && !matches!(self.server.order.work, Work::Command) {
                    return Ok(Event::Idle);
                }
                let files = self.server.spec().and(self.server.files);
                if files.is_some_and(|files| in_child(|| files.suspended().exists())) {
                    let _ = self.set_suspended(false);
                }
                Ok(Event::Stop)
            }
            _ => Ok(Event::Idle),
        }
    }

    /// Begins to stop the processes by the [stop rule](stop), which [`Self::next`] then follows.
    pub(super) fn begin_stop(
        &mut self,
        processes: &[family::Descendant],
        main: Vec<Pid>,
        signal: Signal,
        notice: Notice,
    ) {
        self.stop = Some(Stop::begin(processes, main, signal, notice, self.kill_at));
    }

    /// Returns whether [`Self::begin_stop`] has been called.
    pub(super) fn has_begun_stop(&self) -> bool {
        self.stop.is_some()
    }

    /// Returns whether the server has a process left.
    pub(super) fn has_processes(&self) -> bool {
        match self.has_runners() {
            // A scan misses a daemon that forks and exits during it, so an empty result is confirmed.
            true => (0..3).any(|_| !self.children().is_empty()),
            // Init adopts orphans, so it has a child for as long as the server has a process.
            false => waitid(WaitId::All, WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT).is_ok(),
        }
    }

    fn accept(&mut self, calls: &UnixListener) {
        match calls.accept() {
            Ok((stream, _)) if self.runners.len() < CONTEXT_CALLS_MAX => {
                let runner = kernel::fork(|| runner::serve(self, &stream));
                self.runners.extend(runner.map(Pid::from_raw));
            }
            Ok(_) => {}
            Err(_) => std::thread::sleep(ACCEPT_PAUSE),
        }
    }

    /// Serves context calls until the shim asks the server to stop.
    pub(super) fn serve_until_stopped(&mut self) -> Result<(), Killed> {
        self.is_started = true;
        while !self.is_stopping {
            self.next(None)?;
        }
        Ok(())
    }

    /// Returns whether a context call may be in progress.
    pub(super) fn has_runners(&self) -> bool {
        !self.runners.is_empty()
    }

    /// Returns the live children of init, without the runners. A daemon becomes one when its parent exits.
    pub(super) fn children(&self) -> Vec<Pid> {
        self.processes().filter(|process| process.is_child).map(|process| process.pid).collect()
    }

    /// Returns the processes that get the server's signals.
    pub(super) fn main_processes(&self) -> Vec<Pid> {
        match self.main {
            Some(main) => vec![main],
            // These children are systemd's tools.
            None if self.server.order.unit().is_some() => Vec::new(),
            None => self.children(),
        }
    }

    /// Stops or continues every process of the server.
    pub(super) fn set_suspended(&self, is_suspended: bool) -> Result<(), String> {
        match self.server.order.unit_run() {
            Some(run) => run.cgroup.set_frozen(is_suspended).map_err(|e| format!("freeze or thaw {}: {e}", run.unit)),
            None => {
                self.signal_all(if is_suspended { Signal::SIGSTOP } else { Signal::SIGCONT });
                Ok(())
            }
        }
    }

    /// Signals every process of the server, including those that are forked meanwhile.
    fn signal_all(&self, signal: Signal) {
        let mut signalled = BTreeSet::new();
        loop {
            let before = signalled.len();
            for process in self.processes().filter(|process| signalled.insert(process.pid)) {
                let _ = nix::sys::signal::kill(process.pid, signal);
            }
            // Stopped processes do not fork, so one round continues them all.
            if signalled.len() == before || signal == Signal::SIGCONT {
                return;
            }
        }
    }

    /// Returns the live processes of the server, parents first.
    pub(super) fn processes(&self) -> impl Iterator<Item = family::Descendant> {
        // A runner's copy of `runners` lacks itself and later ones, which it recognises by name.
        let is_ours = |process: &family::Descendant| {
            self.runners.contains(&process.pid) || process.is_child && runner::is_runner(process.listed)
        };
        family::descendants(self.id).into_iter().filter(move |process| !is_ours(process))
    }

    /// Records why the run is failing, with the last output of the run.
    pub(super) fn explain(&self, why: String, is_permanent: bool) {
        if let (Some(files), Work::Server { log, .. }, false) =
            (self.server.files, &self.server.order.work, self.is_stopping)
        {
            in_child(|| {
                if let Some([output, _]) = &self.server.job.output {
                    log_pipe::flush(output);
                }
                let why = files::with_log_tail(why, log, self.server.log_start);
                let _ = files::write(&files.cause(), &CauseRecord { why, is_permanent });
            });
        }
    }
}

/// Does file I/O in a child, and returns its result, or the default if the child fails. If init itself waited for a
/// stalled disk, it could not be killed, and the server would outlive its deadline.
pub(super) fn in_child<T: Default + Serialize + DeserializeOwned>(work: impl FnOnce() -> T) -> T {
    let Ok((result, sender)) = std::io::pipe() else { return T::default() };
    let child = kernel::fork(move || serde_json::to_writer(sender, &work()).map_or(1, |()| 0));
    let result = serde_json::from_reader(result);
    let _ = child.map(|pid| nix::sys::wait::waitpid(Pid::from_raw(pid), None));
    result.unwrap_or_default()
}

/// Returns how a process ended, or `None` if it only stopped. Uses numbers, because `Signal` lacks the real-time ones.
pub(super) fn exit_of(status: WaitStatus) -> Option<Exit> {
    status.exit_status().map(Exit::Code).or(status.terminating_signal().map(Exit::Signal))
}
