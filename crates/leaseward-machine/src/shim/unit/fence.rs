//! Ties a unit's life to the shim's, in two independent ways. Either suffices.
//!
//! The shim is the only writer of a FIFO. When it dies, at its deadline or otherwise, the kernel signals both readers:
//!
//! - The *killer*, a real-time child of the shim, is continued if it was stopped. It kills the unit's cgroup itself, so
//!   it works while systemd is stuck.
//! - The *holder*, the main process of the lease unit, gets SIGKILL. From then on the guard refuses every start, and
//!   the lease unit's cleanup has systemd kill the unit. That works if the killer is dead.
//!
//! The *lease unit* is a transient systemd unit that lasts for one run. The *guard* is a drop-in that lets the server's
//! unit start only while the holder lives; see `crate::unit::guard`.
//!
//! Invariants:
//! - Both are armed before the unit starts.
//! - The killer holds the unit's lock until it has killed, so it cannot kill a later run.

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::{OpenOptionsExt, symlink};

use nix::sys::mman::{MlockAllFlags, mlockall};
use nix::sys::signal::Signal;
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::{Pid, dup2_stdin, dup2_stdout};
use rustix::fs::{CWD, Mode, mkfifoat};

use crate::files;
use crate::os::kernel;
use crate::unit::names::{Lease, RUN_DIR, create_run_dir};
use crate::unit::run::UnitRun;

/// The shim's first argument for the role of [`hold`].
pub(in crate::shim) const LEASE_HOLDER_ROLE: &str = "--hold-unit";

/// The shim's end of the fence. Dropping it kills the unit.
pub(in crate::shim) struct UnitFence {
    run: UnitRun,
    real_time: bool,
    lock: OwnedFd,
    /// Kept for the next killer. Opening it again could block.
    reader: File,
    _writer: File,
    killer: Pid,
}

impl UnitFence {
    /// Takes the unit's lock, and starts the killer.
    pub(in crate::shim) fn arm(run: &UnitRun, real_time: bool) -> Result<Self, String> {
        let (lease, unit) = (run.lease(), &run.unit);
        let failed = |error: io::Error| format!("cannot set up the fence of {unit} in {RUN_DIR}: {error}");
        create_run_dir().map_err(failed)?;
        let lock = files::lock(&lease.lock()).map_err(|error| match error.kind() {
            io::ErrorKind::WouldBlock => format!("{unit} is held by another server: {error}"),
            _ => failed(error),
        })?;

        let _ = fs::remove_file(lease.fifo());
        mkfifoat(CWD, lease.fifo(), Mode::RUSR | Mode::WUSR).map_err(|errno| failed(errno.into()))?;
        let reader = open_reader(&lease).map_err(failed)?;
        let writer = File::options().write(true).open(lease.fifo()).map_err(failed)?;

        let mut fence = Self { run: run.clone(), real_time, lock, reader, _writer: writer, killer: Pid::this() };
        fence.killer = fence.start_killer().map_err(failed)?;
        Ok(fence)
    }

    /// Replaces the killer if it has died.
    pub(in crate::shim) fn repair(&mut self) {
        if waitpid(self.killer, Some(WaitPidFlag::WNOHANG)) != Ok(WaitStatus::StillAlive) {
            // If the fork fails, the next extension retries. The holder still fences the unit meanwhile.
            self.killer = self.start_killer().unwrap_or(self.killer);
        }
    }

    fn start_killer(&self) -> io::Result<Pid> {
        let killer = kernel::fork(|| {
            // Keep the FIFO as stdin and the unit's lock as stdout, which `close_inherited` leaves open.
            if dup2_stdin(&self.reader).and(dup2_stdout(&self.lock)).is_err() {
                return 1;
            }
            kernel::close_inherited();
            let _ = rustix::thread::set_name(c"leaseward-fence");
            if kernel::signal_at_hangup(io::stdin().as_fd(), Signal::SIGCONT).is_err() {
                return 1;
            }

            if self.real_time {
                // Unlike the shim, it runs code at the deadline, which must not have to be read from a disk then.
                // Locking the pages takes a while, so that step runs at ordinary priority.
                let _ =
                    (kernel::schedule_ordinary(), mlockall(MlockAllFlags::MCL_CURRENT), kernel::schedule_real_time());
            }

            wait_for_hangup(io::stdin());
            self.run.kill();

            // Replacing stdout releases the unit's lock, for which the next run waits. The exit would release it too,
            // but only after freeing the locked memory, which takes a while.
            let _ = (crate::shim::exec::silence_stdout(), kernel::schedule_ordinary());
            0
        });
        killer.map(Pid::from_raw)
    }
}

fn open_reader(lease: &Lease) -> io::Result<File> {
    File::options().read(true).custom_flags(libc::O_NONBLOCK).open(lease.fifo())
}

/// Nothing is ever written, so the read returns when the writer is gone, or at once if there is none.
fn wait_for_hangup(mut fifo: impl Read) {
    while fifo.read(&mut [0]).is_err_and(|error| error.kind() == io::ErrorKind::Interrupted) {}
}

/// Runs as the main process of the lease unit whose name is `stem`, until the shim dies.
pub(in crate::shim) fn hold(stem: &str) -> Result<(), String> {
    let _ = rustix::thread::set_name(c"leaseward-lease");
    let lease = Lease { stem: stem.to_owned() };
    let failed = |error: io::Error| format!("cannot hold the unit's lease through {}: {error}", lease.fifo().display());
    let mut fifo = open_reader(&lease).map_err(failed)?;
    let has_writer =
        |fifo: &mut File| fifo.read(&mut [0]).is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock);

    // A shim that died before this call sent no signal, so a second reader checks that it is alive afterwards.
    kernel::signal_at_hangup(fifo.as_fd(), Signal::SIGKILL).map_err(failed)?;
    if has_writer(&mut open_reader(&lease).map_err(failed)?) {
        symlink(format!("/proc/{}/cwd", std::process::id()), lease.marker()).map_err(failed)?;
        wait_for_hangup(&mut fifo);
    }
    Ok(())
}
