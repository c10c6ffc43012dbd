//! The child of the shim that copies a server's output to its log.
//!
//! Invariants:
//! - It needs neither the agent nor the shim, and holds none of their sockets or locks.
//! - It is outside the server's namespaces, so it still writes the last output of a killed server.

use std::fs::File;
use std::io;
use std::path::Path;

use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::{Pid, dup2_stdin, dup2_stdout};

use crate::files;
use crate::limits::{LOG_BYTES_MAX, LOG_FLUSH_POLL, SHIM_LINGER};
use crate::os::clock::BootInstant;
use crate::os::{kernel, log_pipe};

pub(super) struct LogWriter {
    pid: Pid,
    /// The length of the log before this run.
    pub(super) log_start: u64,
}

impl LogWriter {
    /// Forks the writer. Returns it with the server's output.
    pub(super) fn start(log: &Path) -> io::Result<(Self, File)> {
        let log = files::open_log(log, LOG_BYTES_MAX)?;
        let (log_start, (reader, output)) = (log.metadata()?.len(), log_pipe::open()?);
        let pid = kernel::fork(|| {
            if dup2_stdin(&reader).and_then(|()| dup2_stdout(&log)).is_err() {
                return 1;
            }
            kernel::close_inherited();
            i32::from(log_pipe::serve().is_err())
        })?;
        Ok((Self { pid: Pid::from_raw(pid), log_start }, output))
    }

    /// Waits briefly for the writer's exit, which follows the server's.
    pub(super) fn finish(&self) {
        let until = BootInstant::now() + SHIM_LINGER / 2;
        while waitpid(self.pid, Some(WaitPidFlag::WNOHANG)) == Ok(WaitStatus::StillAlive) && BootInstant::now() < until
        {
            std::thread::sleep(LOG_FLUSH_POLL);
        }
    }
}
