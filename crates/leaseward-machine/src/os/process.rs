//! Identifies processes by PID and start time, so that a reused PID is never mistaken for the old process.
//!
//! Invariant: [`ProcessId::open`] returns `None` only if that process has exited and been reaped. The init of a PID
//! namespace is reaped last, so every process of its namespace has then exited too.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use leaseward_os::proc::ProcessStat;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use serde::{Deserialize, Serialize};

use crate::os::kernel;

/// Identifies one process within this boot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ProcessId {
    /// The process ID in this process's PID namespace.
    pub(crate) pid: u32,
    /// When it started, in clock ticks since boot.
    pub(crate) started: u64,
}

impl ProcessId {
    /// Returns the identity of the process that has this ID now.
    pub(crate) fn from_pid(pid: u32) -> io::Result<Self> {
        Ok(Self { pid, started: ProcessStat::read(pid)?.started })
    }

    /// Opens the process, or returns `None` if it has been reaped. A zombie can be opened, and its [`Pidfd`] reports
    /// the exit.
    pub(crate) fn open(self) -> io::Result<Option<Pidfd>> {
        let number = i32::try_from(self.pid).ok().and_then(Pid::from_raw).ok_or(io::ErrorKind::InvalidInput)?;
        let fd = match pidfd_open(number, PidfdFlags::NONBLOCK) {
            Ok(fd) => fd,
            Err(rustix::io::Errno::SRCH) => return Ok(None),
            // The ID now belongs to a thread, which cannot be opened. That is common after a container restart.
            Err(_) if Self::from_pid(self.pid).is_ok_and(|current| current != self) => return Ok(None),
            Err(error) => return Err(io::Error::new(error.kind(), format!("pidfd_open: {error}"))),
        };
        // The start time is read after the open, so a match proves that the opened process is the right one.
        match Self::from_pid(self.pid) {
            Ok(current) if current == self => Ok(Some(Pidfd { fd, subreaper: false })),
            Ok(_) => Ok(None),
            Err(error) if is_gone(&error) => Ok(None),
            Err(error) => Err(error),
        }
    }
}

/// Returns the IDs of all processes.
pub(crate) fn processes() -> io::Result<Vec<u32>> {
    let mut pids = Vec::new();
    for entry in std::fs::read_dir("/proc")? {
        pids.extend(entry?.file_name().to_str().and_then(|name| name.parse::<u32>().ok()));
    }
    if pids.is_empty() { Err(io::Error::other("/proc is not mounted")) } else { Ok(pids) }
}

/// Returns whether a read in `/proc/<pid>` failed because the process no longer exists. Other errors prove nothing.
pub(crate) fn is_gone(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::ENOENT | libc::ESRCH))
}

/// Returns whether a read in `/proc/<pid>` failed because `hidepid` hides another user's process.
pub(crate) fn is_hidden(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::PermissionDenied && !rustix::process::geteuid().is_root()
}

/// A process that cannot be mistaken for another.
#[derive(Debug)]
pub(crate) struct Pidfd {
    fd: OwnedFd,
    subreaper: bool,
}

impl Pidfd {
    /// Marks the process as an init without a PID namespace. It kills its descendants and exits on SIGUSR1, whereas
    /// SIGKILL would leave them running.
    pub(crate) fn into_subreaper(self) -> Self {
        Self { subreaper: true, ..self }
    }

    /// Kills the process. Does nothing if it has already exited.
    pub(crate) fn kill(&self) {
        let signals: &[Signal] = if self.subreaper { &[Signal::USR1, Signal::CONT] } else { &[Signal::KILL] };
        for signal in signals {
            let _ = pidfd_send_signal(&self.fd, *signal);
        }
    }

    /// Returns whether the process has exited, without waiting.
    pub(crate) fn has_exited(&self) -> bool {
        let mut poll_fds = [PollFd::new(self.fd.as_fd(), PollFlags::POLLIN)];
        poll(&mut poll_fds, PollTimeout::ZERO).is_ok_and(|ready| ready > 0)
    }

    /// Waits until the process has exited. Cancel safe.
    pub(crate) async fn ended(&self) -> io::Result<()> {
        // The descriptor is duplicated, so that several tasks can wait at once.
        let watched = kernel::watch(self.fd.try_clone()?)?;
        let _ready = watched.readable().await?;
        Ok(())
    }
}

impl AsFd for Pidfd {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn process_whose_id_was_reused_by_a_thread_is_gone() {
        let open = || ProcessId { pid: rustix::thread::gettid().as_raw_pid().cast_unsigned(), started: 0 }.open();
        assert!(std::thread::spawn(open).join().unwrap().unwrap().is_none());
    }

    #[test]
    fn reused_pid_is_not_opened() {
        let own = ProcessId::from_pid(std::process::id()).unwrap();
        assert!(own.open().unwrap().is_some_and(|fd| !fd.has_exited()));
        assert!(ProcessId { started: own.started + 1, ..own }.open().unwrap().is_none());
    }
}
