//! Shim startup, in this order: arm the timer, create the namespace, fork init, record the run, release init.
//!
//! Invariants:
//! - The timer is armed before the first fork.
//! - The run is recorded before the server's first instruction, and the requester is still connected at that point.
//! - The server's lock is taken before its socket is touched.
//! - A failed startup leaves no init process behind.

use std::ffi::CString;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixListener;
use std::path::PathBuf;
use std::rc::Rc;

use leaseward_os::SocketPath;
use nix::sys::signal::{SigSet, Signal, kill};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::sys::socket::{AddressFamily, MsgFlags, SockFlag, SockType, send, setsockopt, socketpair, sockopt};
use nix::sys::wait::waitpid;
use nix::unistd::Pid;

use super::entry::Options;
use super::exec::{Job, silence_stdin, silence_stdout};
use super::isolate::{
    Isolation, Maps, {self},
};
use super::log_writer::LogWriter;
use super::ocf::site::{Mark, Site};
use super::reaper::Workload;
use super::serve::Shim;
use super::timer::KillTimer;
use super::unit::fence::UnitFence;
use super::{Channel, init, systemctl, unfenced};
use crate::files::{
    Files, LiveRecord, {self},
};
use crate::limits::DEADLINE_AHEAD_MAX;
use crate::os::clock::{BootInstant, boot_id};
use crate::os::kernel;
use crate::os::process::ProcessId;
use crate::shim::protocol::{GO, Order, Status, Work};

impl Shim {
    /// Arms the timer, creates the namespace and its init, records the run, and releases init.
    pub(super) fn start(
        order: Order,
        channel: &mut Channel,
        command_line: Vec<CString>,
        options: Options,
    ) -> Result<Self, String> {
        let (is_unit, site) = (order.unit_run().is_some(), Site::of(&order));
        let options = Options { unfenced: (options.unfenced || site != Site::Fence) && !is_unit, ..options };
        let adopts_orphans = site != Site::Storage;

        // Arm the timer first. From here on the kernel kills the shim at the deadline, even if a later step hangs.
        let boot = boot_id().map_err(|e| format!("read the boot id: {e}"))?;
        check(&order, &boot, BootInstant::now())?;
        let timer = KillTimer::arm(order.deadline, options.kernel_timer)
            .map_err(|e| format!("cannot arm the kill timer: {e}"))?;

        // Fork the log writer before the namespace is created, so that it stays outside and survives the server.
        let mut job = Job::from_order(&order, command_line)?;
        let variables = Some(job.env_file_fingerprint);
        let (files, is_server) = (Files::of_order(&order), matches!(order.work, Work::Server { .. }));
        let stop_grace = if files.is_some() { order.stop_grace() } else { DEADLINE_AHEAD_MAX };
        if !matches!(order.work, Work::Command) {
            let _ = rustix::process::setsid();
        }
        let started = match (&order.work, &files) {
            (Work::Server { log, .. }, _) => Some(LogWriter::start(log)),
            (_, files) => {
                order.job.as_ref().zip(files.as_ref()).map(|(job, files)| LogWriter::for_job(job, &files.output()))
            }
        };
        let mut log_writer = None;
        if let Some((writer, output)) = started.transpose().map_err(|e| format!("start the log writer: {e}"))? {
            let output = Rc::new(output);
            (log_writer, job.output) = (Some(writer), Some([Rc::clone(&output), output]));
        }

        if site != Site::Fence {
            job = job.with_command(&[], [Mark::Run.variable(&order)])?;
        }
        if let (false, false, Some((name, value))) = (is_server, options.unfenced, systemctl::variable()) {
            job.set_default(name, value);
        }

        // The lock excludes another shim of this server. It must be held before the sockets and records are touched.
        let lock = files.as_ref().map(lock).transpose()?;
        let _ = std::fs::write("/proc/self/oom_score_adj", "-1000");

        // Create the namespace. The shim stays outside, and its next child becomes the namespace's init.
        let privileged = if is_unit {
            false
        } else if options.unfenced {
            nix::sys::prctl::set_child_subreaper(adopts_orphans).map_err(|e| format!("become a subreaper: {e}"))?;
            false
        } else {
            let isolation = isolate::enter(&Maps::current()).map_err(|e| format!("make a PID namespace: {e}"))?;
            isolation == Isolation::Privileged
        };
        let real_time = order.real_time && kernel::schedule_real_time().is_ok();
        // Without privileges, locking future pages would make allocations fail at `RLIMIT_MEMLOCK`.
        let locked = order.real_time && super::lock_memory(privileged);

        let mut listener = files.as_ref().map(|files| listen(files.socket())).transpose()?;
        let calls = files.as_ref().filter(|_| is_server).map(|files| listen(files.context())).transpose()?;
        for stale in files.iter().flat_map(|files| [files.cause(), files.suspended()]) {
            let _ = std::fs::remove_file(stale);
        }
        let signals =
            SignalFd::with_flags(&SigSet::from(Signal::SIGTERM), SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK)
                .map_err(|e| format!("watch signals: {e}"))?;

        // Fork init. It starts nothing until it receives `GO`, and `PendingInit` kills it if a later step fails.
        let (ours, theirs) = socketpair(AddressFamily::Unix, SockType::SeqPacket, None, SockFlag::SOCK_CLOEXEC)
            .map_err(|e| format!("cannot set up the socket to init: {e}"))?;
        setsockopt(&ours, sockopt::PassCred, &true).map_err(|e| format!("cannot set up the socket to init: {e}"))?;
        let mut ours = Some(ours);
        let mut signals = Some(signals);
        let pid = kernel::fork(|| {
            // Init closes its copies. While they are open, neither init nor the clients would notice the shim's death.
            drop((ours.take(), listener.take(), signals.take()));
            (channel.stream, channel.stdin) = (None, None);
            if let (false, Some([_, errors])) = (is_server, &job.output) {
                // A job's shim has no log of its own for init's warnings.
                let _ = nix::unistd::dup2_stderr(errors);
            }
            let log_start = log_writer.as_ref().map_or(0, |writer| writer.log_start);
            let server = Workload { order: &order, job: &job, files: files.as_ref(), calls, log_start };
            match options.unfenced {
                _ if is_unit => init::run_unit(&theirs, &server),
                true => init::run_unfenced(&theirs, &server, adopts_orphans),
                false => init::run(&theirs, &server, locked && privileged),
            }
        })
        .map_err(|e| format!("fork: {e}"))?;
        let pending_init = PendingInit { pid: Some(Pid::from_raw(pid)), files: files.clone() };
        drop(theirs);
        let (Some(init_link), Some(signals)) = (ours, signals) else {
            return Err("fork returned twice".to_owned());
        };
        let _ = (silence_stdin(), silence_stdout());
        channel.stdin = None;

        // Record the run before releasing init, so that any later agent can find the server and prove its death.
        let identify = |pid: u32| ProcessId::from_pid(pid).map_err(|e| format!("read /proc/{pid}/stat: {e}"));
        let init = identify(u32::try_from(pid).unwrap_or(0))?;
        let init_fd = unfenced::open_init(init, options.unfenced)
            .map_err(|e| format!("open init: {e}"))?
            .ok_or("init exited before the server started")?;

        let status = Status {
            server: order.server.clone(),
            token: order.token,
            boot_id: boot,
            attempt: order.attempt,
            deadline: order.deadline,
            shim: identify(std::process::id())?,
            init,
            server_pid: 0,
            has_exited: false,
            real_time,
        };
        if let Some(files) = &files {
            // An existing marker is stale, because the supervisor starts a run only after the last one is proven dead.
            let marker = unfenced::Marker { init, has_cleanup: site != Site::Fence };
            let marked =
                if options.unfenced { files::write(&files.unfenced(), &marker) } else { unfenced::clear(files) };
            marked.map_err(|e| format!("update {}: {e}", files.unfenced().display()))?;
            let live = LiveRecord { order: order.clone(), shim: status.shim, init, variables };
            files::write(&files.live(), &live).map_err(|e| format!("write {}: {e}", files.live().display()))?;
        }

        // If the agent has died, its successor may have scanned the run directory before the record existed, and
        // reported that nothing runs here. A successor that starts after this check finds the socket and the record.
        if channel.is_disconnected() {
            return Err("the agent disconnected before the server started".to_owned());
        }

        // The fence is armed after the fork, so that init has no copy of it. It comes last, so that a refused start
        // kills no running unit.
        let unit_fence = order.unit_run().map(|run| UnitFence::arm(run, real_time)).transpose()?;
        send(init_link.as_raw_fd(), &[GO], MsgFlags::MSG_NOSIGNAL)
            .map_err(|e| format!("cannot tell init to start the server: {e}"))?;
        pending_init.mark_released();

        Ok(Self {
            order,
            status,
            files,
            stop_grace,
            timer,
            signals,
            listener,
            init_link,
            init_link_is_open: true,
            init_fd,
            unfenced: options.unfenced,
            started: false,
            failed: None,
            exit: None,
            leftovers: None,
            kill_at: None,
            was_stopped: false,
            exceeded_grace: None,
            stop_at: None,
            lock,
            log_writer,
            unit_fence,
        })
    }
}

/// An init that has not been released yet. Dropping this kills and reaps it: init shares the server's lock, and could
/// otherwise outlive the shim long enough to block the next start.
struct PendingInit {
    pid: Option<Pid>,
    files: Option<Files>,
}

impl PendingInit {
    fn mark_released(mut self) {
        self.pid = None;
    }
}

impl Drop for PendingInit {
    fn drop(&mut self) {
        // Init is an unreaped child, so its PID cannot have been reused.
        if let Some(init) = self.pid {
            let _ = kill(init, Signal::SIGKILL);
            let _ = waitpid(init, None);
            let _ = self.files.as_ref().map(unfenced::clear);
        }
    }
}

/// Rejects an order from another boot, or one whose deadline has passed or is too far ahead.
fn check(order: &Order, boot_id: &str, now: BootInstant) -> Result<(), String> {
    if order.boot_id != boot_id {
        return Err(format!("the start request belongs to another boot, {}", order.boot_id));
    }
    if order.deadline <= now {
        return Err(format!("the deadline {} has passed", order.deadline));
    }
    if order.deadline > now + DEADLINE_AHEAD_MAX {
        return Err(format!("the deadline {} is more than a day ahead", order.deadline));
    }
    Ok(())
}

/// Takes the server's lock for as long as the shim or its init lives.
fn lock(files: &Files) -> Result<OwnedFd, String> {
    let path = files.lock();
    files::lock(&path)
        .map_err(|e| format!("another shim of this server may be running: cannot lock {}: {e}", path.display()))
}

/// Listens on one of the server's sockets. The caller holds the lock, so an existing socket is a dead shim's.
fn listen(path: PathBuf) -> Result<UnixListener, String> {
    let step = |operation: &'static str| {
        let path = path.display().to_string();
        move |e: std::io::Error| format!("{operation} {path}: {e}")
    };
    let _ = std::fs::remove_file(&path);
    let listener =
        SocketPath::new(&path).and_then(|path| UnixListener::bind(path.address())).map_err(step("listen on"))?;
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600)).map_err(step("protect"))?;
    listener.set_nonblocking(true).map_err(step("listen on"))?;
    Ok(listener)
}
