//! Shared test support: lab processes, direct shim requests, timestamps and bounded waits.
#![allow(dead_code, reason = "each test file uses its part")]
#![allow(clippy::unwrap_used, reason = "a test that cannot go on fails")]

pub(crate) mod node;
pub(crate) mod resources;
pub(crate) mod watchdog;

use std::io::{BufRead, BufReader, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::Duration;

use leaseward_machine::BootInstant;
use leaseward_test_support::wait::Wait;
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use rustix::process::{Pid, PidfdFlags, Signal, kill_process, pidfd_open};

/// The timeout of any test step, on a slow machine.
pub(crate) const WAIT_MAX: Duration = Duration::from_millis(WAIT_MAX_MS);

/// [`WAIT_MAX`], for the timeouts of a spec that must not fire.
pub(crate) const WAIT_MAX_MS: u64 = 20_000;

/// The ID of the unprivileged user.
pub(crate) const NOBODY: u32 = 65_534;

pub(crate) fn is_root() -> bool {
    rustix::process::geteuid().is_root()
}

/// Polls `probe` every millisecond, until it returns a value.
pub(crate) fn wait_for<T>(description: &str, timeout: Duration, probe: impl FnMut() -> Option<T>) -> T {
    Wait::within(timeout).every(Duration::from_millis(1)).block_for(description, probe)
}

/// The directory of one test, and the user that its processes run as.
pub(crate) struct Fixture {
    dir: tempfile::TempDir,
    user: Option<u32>,
}

impl Fixture {
    pub(crate) fn new(user: Option<u32>) -> Self {
        let dir = tempfile::Builder::new().prefix("lw").tempdir().unwrap();
        std::fs::set_permissions(dir.path(), std::fs::Permissions::from_mode(0o755)).unwrap();
        std::fs::copy(env!("CARGO_BIN_EXE_leaseward-machine-lab"), dir.path().join("lab")).unwrap();
        if let Some(user) = user {
            std::os::unix::fs::chown(dir.path(), Some(user), Some(user)).unwrap();
        }
        Self { dir, user }
    }

    pub(crate) fn path(&self) -> &Path {
        self.dir.path()
    }

    pub(crate) fn lab(&self) -> PathBuf {
        self.path().join("lab")
    }

    /// Starts one of the lab's processes.
    pub(crate) fn spawn_lab(&self, arguments: &[&str]) -> LabProcess {
        let mut command = Command::new(self.lab());
        command.args(arguments).stdin(Stdio::null()).stdout(Stdio::piped());
        if let Some(user) = self.user {
            command.uid(user).gid(user);
        }
        let mut child = command.spawn().unwrap();
        let lines = BufReader::new(child.stdout.take().unwrap());
        LabProcess { child, lines }
    }

    /// Returns the timestamps of a victim's parts, once each has written one.
    pub(crate) fn stamps_of_all(&self, n: usize) -> Vec<u64> {
        wait_for("all processes of the test server", WAIT_MAX, || {
            let stamps = self.stamps(n);
            (stamps.len() == 5 && stamps.iter().all(|at| *at > 0)).then_some(stamps)
        })
    }

    pub(crate) fn stamps(&self, n: usize) -> Vec<u64> {
        let bytes = std::fs::read(self.path().join(format!("stamps-{n}"))).unwrap_or_default();
        bytes.as_chunks().0.iter().copied().map(u64::from_le_bytes).collect()
    }

    /// Returns how many parts still write timestamps, by comparing two readings.
    pub(crate) fn survivors(&self, n: usize) -> usize {
        let before = self.stamps(n);
        std::thread::sleep(Duration::from_millis(30));
        before.iter().zip(self.stamps(n)).filter(|(before, after)| *before != after).count()
    }

    /// Requests the status of a server's shim.
    pub(crate) fn shim_status(&self, server: &str) -> ShimStatus {
        let path = self.path().join(format!("run/{server}.sock"));
        let mut stream = UnixStream::connect(path).unwrap();
        stream.set_read_timeout(Some(WAIT_MAX)).unwrap();
        stream.write_all(b"\"status\"\n").unwrap();
        let mut line = String::new();
        BufReader::new(stream).read_line(&mut line).unwrap();
        let reply: serde_json::Value = serde_json::from_str(&line).unwrap();
        let number = |pointer: &str| reply.pointer(pointer).and_then(serde_json::Value::as_u64).unwrap();
        ShimStatus {
            deadline: BootInstant(number("/status/deadline")),
            shim: u32::try_from(number("/status/shim/pid")).unwrap(),
            init: u32::try_from(number("/status/init/pid")).unwrap(),
            server: u32::try_from(number("/status/server_pid")).unwrap(),
            real_time: reply.pointer("/status/real_time").unwrap().as_bool().unwrap(),
        }
    }
}

/// A message from a shim.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ShimStatus {
    pub(crate) deadline: BootInstant,
    pub(crate) shim: u32,
    pub(crate) init: u32,
    pub(crate) server: u32,
    pub(crate) real_time: bool,
}

/// A process of the lab; killed when dropped.
pub(crate) struct LabProcess {
    child: Child,
    lines: BufReader<ChildStdout>,
}

impl LabProcess {
    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Returns the next line it prints; empty at its end.
    pub(crate) fn line(&mut self) -> String {
        let mut line = String::new();
        self.lines.read_line(&mut line).unwrap();
        line.trim().to_owned()
    }

    pub(crate) fn wait_until_ready(&mut self) {
        loop {
            match self.line().as_str() {
                "ready" => return,
                "" => panic!("the lab's process ended early"),
                _ => {}
            }
        }
    }

    /// Kills it and waits until it is gone.
    pub(crate) fn kill(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Drop for LabProcess {
    fn drop(&mut self) {
        self.kill();
    }
}

pub(crate) fn signal(pid: u32, signal: Signal) {
    let _ = kill_process(Pid::from_raw(i32::try_from(pid).unwrap()).unwrap(), signal);
}

/// Opens a process that is known to be alive.
pub(crate) fn open(pid: u32) -> OwnedFd {
    pidfd_open(Pid::from_raw(i32::try_from(pid).unwrap()).unwrap(), PidfdFlags::empty()).unwrap()
}

/// Waits until the kernel reports that the process has exited, and returns the time.
pub(crate) fn wait_for_exit(process: &OwnedFd, timeout: Duration) -> Option<BootInstant> {
    let until = BootInstant::now() + timeout;
    loop {
        let remaining = until.saturating_since(BootInstant::now());
        let mut poll_fds = [PollFd::new(process.as_fd(), PollFlags::POLLIN)];
        match poll(&mut poll_fds, PollTimeout::try_from(remaining.as_millis()).unwrap()) {
            // The runtime's own signals.
            Err(Errno::EINTR) => {}
            ready => return (ready.unwrap() > 0).then(BootInstant::now),
        }
    }
}

/// Returns whether a process exists that is not a zombie.
pub(crate) fn is_alive(pid: u32) -> bool {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    stat.rsplit_once(") ").is_some_and(|(_, rest)| !rest.starts_with('Z') && !rest.starts_with('X'))
}
