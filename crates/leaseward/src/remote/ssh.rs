//! Invokes the system's SSH client.
//!
//! Invariant: `ssh` never prompts for a password or host key, detects a network that drops packets, and is killed when
//! its owner drops it. Keys, known hosts and all other settings come from its own configuration.

use std::ffi::OsString;
use std::process::Stdio;

use tokio::process::Command;

/// The SSH settings for one machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ssh {
    /// The SSH executable. Default: `ssh` on the `PATH`.
    pub program: OsString,
    /// A host, `user@host`, or an alias from the SSH configuration. It must always refer to the same machine.
    pub destination: String,
    /// Extra arguments, such as `-i` and a key file. They override Leaseward's options.
    pub options: Vec<String>,
}

/// What is always asked of ssh.
const OPTIONS: [&str; 5] =
    ["BatchMode=yes", "ConnectTimeout=5", "ServerAliveInterval=1", "ServerAliveCountMax=3", "ClearAllForwardings=yes"];

impl Ssh {
    /// Returns settings that use the system's `ssh` with no extra options.
    #[must_use]
    pub fn new(destination: impl Into<String>) -> Self {
        Self { program: "ssh".into(), destination: destination.into(), options: Vec::new() }
    }

    /// Returns ssh, not started, with pipes. Killed when it is dropped.
    pub(crate) fn command(&self, remote: &str) -> Command {
        let mut command = Command::new(&self.program);
        // ssh takes the first value that it meets, so the operator's come first.
        command.arg("-T").args(&self.options);
        for option in OPTIONS {
            command.args(["-o", option]);
        }
        command.args(["--", &self.destination, remote]);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
        command
    }
}
