//! The processes that copy a program's output to its log: a writer, and a keeper that replaces the writer if it dies.
//!
//! The shim cannot replace the writer itself, because its later children would be inside the server's PID namespace.
//!
//! Invariants:
//! - They need neither the agent nor the shim, and hold none of their sockets or locks.
//! - They are outside the server's namespaces, so the last output of a killed server is still written.
//! - Both hold the pipe's reading end, so the death of either sends the server no SIGPIPE.

use std::fs::File;
use std::io::{
    Write, {self},
};
use std::os::fd::AsFd;
use std::path::Path;
use std::sync::Once;

use leaseward_os::Tail;
use leaseward_state::limits::TIMER_OUTPUT_BYTES_MAX;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::{Pid, dup2_stdin};

use super::exec::silence_stdout;
use super::protocol::JobOrder;
use crate::files;
use crate::limits::{LOG_BYTES_MAX, LOG_FLUSH_POLL, LOG_WRITER_PAUSE, SHIM_LINGER};
use crate::os::clock::BootInstant;
use crate::os::{kernel, log_pipe};

pub(super) struct LogWriter {
    pid: Pid,
    /// The shim's own end of the pipe, for the last line.
    output: File,
    /// The length of the log before this run.
    pub(super) log_start: u64,
}

impl LogWriter {
    /// Forks the keeper. Returns it with the server's output.
    pub(super) fn start(log: &Path) -> io::Result<(Self, File)> {
        Self::fork(files::log_start(log, LOG_BYTES_MAX), &|| log_pipe::serve(Some(log)))
    }

    /// As [`Self::start`], for a job. The end of its output is also written to `tail`, when the output is complete.
    pub(super) fn for_job(job: &JobOrder, tail: &Path) -> io::Result<(Self, File)> {
        Self::fork(0, &|| write_job(job, tail))
    }

    fn fork(log_start: u64, write: &dyn Fn() -> io::Result<()>) -> io::Result<(Self, File)> {
        let (reader, output) = log_pipe::open()?;
        let pid = kernel::fork(|| {
            if dup2_stdin(&reader).is_err() || silence_stdout().is_err() {
                return 1;
            }
            kernel::close_inherited();
            keep_writing(write);
            0
        })?;
        Ok((Self { pid: Pid::from_raw(pid), output: output.try_clone()?, log_start }, output))
    }

    /// Adds a last line, unless that would block. Then waits briefly for the writer's exit, which follows the server's.
    pub(super) fn finish(self, last_line: Option<&str>) {
        let has_room = poll(&mut [PollFd::new(self.output.as_fd(), PollFlags::POLLOUT)], PollTimeout::ZERO) == Ok(1);
        if let Some(line) = last_line.filter(|_| has_room) {
            let _ = (&self.output).write_all(line.as_bytes());
        }
        drop(self.output);

        let until = BootInstant::now() + SHIM_LINGER / 2;
        while waitpid(self.pid, Some(WaitPidFlag::WNOHANG)) == Ok(WaitStatus::StillAlive) && BootInstant::now() < until
        {
            std::thread::sleep(LOG_FLUSH_POLL);
        }
    }
}

/// Copies standard input to a job's log, and writes its last bytes to a file.
fn write_job(job: &JobOrder, tail_path: &Path) -> io::Result<()> {
    let heading = Once::new();
    let open = || {
        let mut log = files::open_log(&job.log, LOG_BYTES_MAX)?;
        // The last attempt's output may not end with a line break.
        let gap = if log.metadata()?.len() > 0 { "\n" } else { "" };
        heading.call_once(|| drop(log.write_all(format!("{gap}leaseward: {}\n", job.heading).as_bytes())));
        Ok(log)
    };

    // More than the history keeps, so that the agent can tell that the output was cut.
    let mut tail = Tail::new(2 * TIMER_OUTPUT_BYTES_MAX);
    log_pipe::copy(log_pipe::become_writer()?, open, |chunk| match chunk {
        [] => drop(files::write(tail_path, &String::from_utf8_lossy(tail.bytes()))),
        _ => tail.push(chunk),
    })
}

/// Runs writers, one after another, until one has read the pipe to its end.
fn keep_writing(write: &dyn Fn() -> io::Result<()>) {
    let _ = rustix::thread::set_name(c"leaseward-keep");
    let _ = std::fs::write("/proc/self/oom_score_adj", "-1000");
    let write = || i32::from(write().is_err());
    loop {
        let is_done = match kernel::fork(write) {
            Ok(writer) => matches!(waitpid(Pid::from_raw(writer), None), Ok(WaitStatus::Exited(_, 0))),
            Err(_) => write() == 0,
        };
        if is_done {
            return;
        }
        std::thread::sleep(LOG_WRITER_PAUSE);
    }
}
