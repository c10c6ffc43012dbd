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

/// The options of every ssh invocation.
const OPTIONS: [&str; 10] = [
    "BatchMode=yes",
    "ConnectTimeout=5",
    "ServerAliveInterval=1",
    "ServerAliveCountMax=3",
    "ClearAllForwardings=yes",
    // A shared connection would ignore the keepalives above.
    "ControlPath=none",
    // ClearAllForwardings does not cover these two.
    "ForwardAgent=no",
    "ForwardX11=no",
    // ssh refuses a second remote command, and a local one writes into the stream.
    "RemoteCommand=none",
    "PermitLocalCommand=no",
];

impl Ssh {
    /// Returns settings that use the system's `ssh` with no extra options.
    #[must_use]
    pub fn new(destination: impl Into<String>) -> Self {
        Self { program: "ssh".into(), destination: destination.into(), options: Vec::new() }
    }

    /// Logs in and runs `true`, with empty input. Exit code 255 means that the login failed. Cancelling kills ssh.
    ///
    /// # Errors
    /// If ssh cannot be started.
    pub async fn try_login(&self) -> std::io::Result<std::process::Output> {
        self.command("true").stdin(Stdio::null()).output().await
    }

    /// Returns an ssh command with piped standard streams. Dropping its child kills ssh.
    pub(crate) fn command(&self, remote: &str) -> Command {
        let mut command = Command::new(&self.program);
        // ssh uses the first value of each option, so the operator's options come first.
        command.arg("-T").args(&self.options);
        for option in OPTIONS {
            command.args(["-o", option]);
        }
        command.args(["--", &self.destination, remote]);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
        command
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn ssh_config_cannot_share_the_connection_or_forward_the_agent() {
        let config = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&config, "ControlPath /shared\nForwardAgent yes\nRemoteCommand tmux\n").unwrap();
        // -G prints the effective settings instead of connecting.
        let ssh = Ssh { options: vec!["-G".into(), format!("-F{}", config.path().display())], ..Ssh::new("127.0.0.1") };
        let Ok(output) = ssh.try_login().await else { return leaseward_test_support::left_out!("needs ssh") };
        let settings = String::from_utf8_lossy(&output.stdout);
        assert!(settings.contains("forwardagent no"), "{output:?}");
        assert!(!settings.contains("/shared") && !settings.contains("tmux"), "{settings}");
    }
}
