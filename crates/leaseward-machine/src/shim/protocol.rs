//! The protocol between agent and shim: one JSON value per line.
//!
//! The first line on a shim's standard input is its [`Order`]. After that, the connection behaves like any other.
//!
//! Invariants:
//! - The requests of one connection are answered in order. [`Reply::Over`] is unsolicited and may arrive at any time.
//! - The encoding stays compatible, because an upgraded agent adopts shims of the previous release.

use std::path::PathBuf;
use std::time::Duration;

use leaseward_state::server::{Exit, ServerSpec};
use leaseward_state::token::FencingToken;
use serde::{Deserialize, Serialize};

use crate::os::clock::BootInstant;
use crate::os::process::ProcessId;
use crate::unit::run::UnitRun;

/// The shim's request to init to start the server.
pub(super) const GO: u8 = b'G';
/// The shim's request to init to stop the server. The end of the grace period follows, as 8 bytes in native order.
pub(super) const STOP: u8 = b'S';

/// The start request, sent to a shim once.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Order {
    pub(crate) server: String,
    pub(crate) machine: String,
    pub(crate) lease: String,
    pub(crate) token: FencingToken,
    /// The boot whose clock `deadline` refers to.
    pub(crate) boot_id: String,
    pub(crate) deadline: BootInstant,
    /// The start attempt under this token, counted from 0.
    pub(crate) attempt: u32,
    /// Whether to ask for real-time scheduling and locked memory.
    pub(crate) real_time: bool,
    pub(crate) work: Work,
    /// For [`Work::Command`]: the grace period of the processes that outlive the command, in milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) command_grace_ms: Option<u64>,
    /// For [`Work::Captured`]. An agent of release 0.1.2 omits it, and starts this release's shims until its restart.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) job: Option<JobOrder>,
}

impl Order {
    /// Returns the grace period that the user has set.
    pub(crate) fn stop_grace(&self) -> Duration {
        Duration::from_millis(match &self.work {
            Work::Server { spec, .. } | Work::Captured { spec, .. } => spec.stop_grace_ms,
            Work::Command => self.command_grace_ms.unwrap_or(0),
        })
    }

    /// Returns the systemd unit that the server is, if it is one.
    pub(crate) fn unit(&self) -> Option<&str> {
        let Work::Server { unit, .. } = &self.work else { return None };
        unit.as_deref()
    }

    /// Returns how the shim runs that unit.
    pub(crate) fn unit_run(&self) -> Option<&UnitRun> {
        let Work::Server { unit_run, .. } = &self.work else { return None };
        unit_run.as_deref()
    }

    /// Returns whether both are for the same start under the same token.
    pub(crate) fn is_same_run(&self, other: &Self) -> bool {
        (&self.server, self.token, self.attempt) == (&other.server, other.token, other.attempt)
    }
}

/// What runs under a shim.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum Work {
    /// A server, which outlives the agent.
    Server {
        run_dir: PathBuf,
        log: PathBuf,
        spec: Box<ServerSpec>,
        /// The cgroup that enforces the server's limits.
        #[serde(default)]
        cgroup: Option<PathBuf>,
        /// The server's limit on open files, if it differs from the shim's.
        #[serde(default)]
        files_open: Option<u64>,
        /// How long before its deadline the shim asks the server to stop, in milliseconds; 0 for never.
        #[serde(default)]
        stop_lead_ms: u64,
        /// The systemd unit to run. The spec then has no command.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        unit: Option<String>,
        /// Like `cgroup`, a result of the setup.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        unit_run: Option<Box<UnitRun>>,
    },
    /// The command on the shim's own command line, with the caller's terminal and environment. It is stopped when the
    /// caller disconnects.
    Command,
    /// A command with the clean environment of a server. Without [`Order::job`], its output goes to the shim's standard
    /// error, and it is stopped when the caller disconnects.
    Captured { spec: Box<ServerSpec>, files_open: Option<u64> },
}

/// What lets a timer's job outlive its agent.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct JobOrder {
    /// The directory of its records.
    pub(crate) dir: PathBuf,
    /// When the agent started it.
    pub(crate) started: BootInstant,
    /// As in [`Work::Server`].
    pub(crate) stop_lead_ms: u64,
    /// The log of all attempts of its timer.
    #[serde(default)]
    pub(crate) log: PathBuf,
    /// The line that precedes its output there.
    #[serde(default)]
    pub(crate) heading: String,
}

/// A request to a shim.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Request {
    /// Move the deadline forward.
    Extend { token: FencingToken, deadline: BootInstant, boot_id: String },
    /// Ask the server to stop, and kill it after the grace period.
    Stop { token: FencingToken, grace_ms: u64 },
    /// Kill the server now.
    Kill { token: FencingToken },
    /// Report the current [`Status`].
    Status,
}

/// A message from a shim.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Reply {
    /// Response to the [`Order`]: the server is running.
    Started(Status),
    /// Response to the [`Order`]: the server did not start and never will.
    Failed(StartFailure),
    /// The deadline that is now armed. It is at least the requested one.
    Extended { deadline: BootInstant },
    /// The request is being carried out.
    Done,
    /// The current status.
    Status(Status),
    /// The request is not for this shim.
    Refused { why: String },
    /// Unsolicited: every process of the server has exited.
    Over { exit: Exit },
}

/// Why a program did not start.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct StartFailure {
    pub(crate) why: String,
    /// The error of `exec`, if that step failed. Shims of earlier releases omit it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) exec_errno: Option<i32>,
}

impl From<String> for StartFailure {
    fn from(why: String) -> Self {
        Self { why, exec_errno: None }
    }
}

impl From<StartFailure> for String {
    fn from(failure: StartFailure) -> Self {
        failure.why
    }
}

/// The state of a shim and its server.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Status {
    pub(crate) server: String,
    pub(crate) token: FencingToken,
    pub(crate) boot_id: String,
    pub(crate) attempt: u32,
    pub(crate) deadline: BootInstant,
    pub(crate) shim: ProcessId,
    pub(crate) init: ProcessId,
    /// The server's main process, in the shim's PID namespace; 0 before it executes.
    pub(crate) server_pid: u32,
    /// Whether the kernel granted the real-time class.
    pub(crate) real_time: bool,
    /// Whether the main process has exited. Shims of earlier releases omit it.
    #[serde(default)]
    pub(crate) has_exited: bool,
}

/// The handshake byte, which identifies the descriptor passed with it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum PassedFd {
    /// The standard input of a command.
    Stdin = b'i',
    /// The log for the errors of a server's shim.
    Log = b'e',
}

/// Ends the shim's own options. A command follows, or a placeholder for the server's name in `ps`.
pub(crate) const COMMAND_FOLLOWS: &str = "--";

/// The shim's option that passes its inherited descriptors on to a command.
pub(crate) const KEEP_DESCRIPTORS: &str = "--keep-descriptors";

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn errno_is_an_optional_key_of_the_released_failure() {
        let (released, current) = (r#"{"failed":{"why":"w"}}"#, r#"{"failed":{"why":"w","exec_errno":2}}"#);
        for (line, errno) in [(released, None), (current, Some(2))] {
            let reply: Reply = serde_json::from_str(line).unwrap();
            assert_matches!(&reply, Reply::Failed(failure) if failure.exec_errno == errno, "{line}");
            assert_eq!(serde_json::to_string(&reply).unwrap(), line);
        }
    }
}
