//! The local end of an SSH tunnel: runs `ssh` and connects the remote agent to the voters.
//!
//! Invariants:
//! - It connects only to this cluster's voters. It makes no decisions and renews no sessions.
//! - A stream that times out or is malformed is reconnected. A remote agent that returns within its TTL keeps its
//!   servers.

use std::io;
use std::process::ExitStatus;
use std::time::Duration;

use leaseward_os::{Backoff, spawn};
use leaseward_raft::net::connector::Connector;
use leaseward_raft::net::transport::Duplex;
use leaseward_state::Failure;
use leaseward_state::{Code, MachineName};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt, DuplexStream};
use tokio::process::Child;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, warn};

use crate::client::Client;
use crate::limits::{LOGIN_OUTPUT_BYTES_MAX, SENTINEL_WITHIN, SSH_RECONNECT_DELAY, TUNNEL_IDLE_TIMEOUT};
use crate::remote::frame::Decoder;
use crate::remote::mux::{Accepted, CloseReason, Dial, Stream, multiplex};
use crate::remote::sentinel::{STREAM, Scanner};
use crate::remote::ssh::Ssh;

/// The local end's handshake message.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LocalHello {
    /// The name of the remote machine.
    pub(crate) machine: String,
    pub(crate) version: String,
}

/// The remote end's handshake message.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RemoteHello {
    pub(crate) version: String,
}

/// An SSH tunnel to a machine that has Leaseward installed.
#[derive(Debug, Clone)]
pub struct SshTunnel {
    /// The machine's name in the cluster.
    pub machine: MachineName,
    /// How to connect to the machine.
    pub ssh: Ssh,
    /// The command that starts the remote agent. A forced command in `authorized_keys` overrides it.
    pub command: String,
}

/// Dials voters by index. The index wraps around, so the remote end can reach only voters.
#[derive(Clone)]
struct Voters {
    client: Client,
    connector: Connector,
}

impl Dial for Voters {
    type Connection = Box<dyn Duplex>;

    async fn dial(&self, voter: u8) -> io::Result<Box<dyn Duplex>> {
        let addresses = self.client.addresses();
        let none = || io::Error::new(io::ErrorKind::NotFound, "no voter is known");
        let at = usize::from(voter).checked_rem(addresses.len()).ok_or_else(none)?;
        self.connector.connect(&addresses[at]).await
    }
}

impl SshTunnel {
    /// Keeps the tunnel open until `stop` is cancelled. Logs failures and reconnects with backoff. `client` only
    /// supplies the voters' addresses, and `connector` has the remote machine's credentials. TLS ends here, and ssh
    /// protects the rest of the way.
    pub async fn run(self, client: Client, connector: Connector, stop: CancellationToken) {
        let mut backoff = Backoff::new(SSH_RECONNECT_DELAY.0, SSH_RECONNECT_DELAY.1);
        let mut last = String::new();
        loop {
            let began = Instant::now();
            let reason = tokio::select! {
                reason = self.once(&client, &connector) => reason,
                () = stop.cancelled() => return,
            };

            if began.elapsed() > SSH_RECONNECT_DELAY.1 * 2 {
                backoff.reset();
            }
            // While another process manages the machine, every attempt fails alike, so a repeat is no warning.
            if reason == last {
                debug!(machine = %self.machine, "{reason}");
            } else {
                warn!(machine = %self.machine, destination = self.ssh.destination, "{reason}");
            }
            last = reason;

            tokio::select! {
                () = sleep(rest_of(backoff.fail(), began.elapsed())) => {}
                () = stop.cancelled() => return,
            }
        }
    }

    /// Runs ssh once. Returns why the tunnel closed, with an error code.
    async fn once(&self, client: &Client, connector: &Connector) -> String {
        let mut child = match self.ssh.command(&self.command).spawn() {
            Ok(child) => child,
            Err(error) => return format!("{}: cannot start ssh: {error}", Code::SshSpawn),
        };
        let (Some(write), Some(mut read), Some(errors)) =
            (child.stdin.take(), child.stdout.take(), child.stderr.take())
        else {
            return Failure::coded(Code::SshSpawn, "cannot open pipes to ssh").to_string();
        };
        let stderr_task = spawn(follow_errors(errors, self.machine.clone()));

        let decoder = match timeout(SENTINEL_WITHIN, skip_noise(&mut read)).await {
            Ok(Ok(decoder)) => decoder,
            Ok(Err(reason)) => return failed(Code::SshHandshake, &reason, child, stderr_task).await,
            Err(_) => {
                let reason =
                    format!("timed out after {} s waiting for the remote agent to start", SENTINEL_WITHIN.as_secs());
                return failed(Code::SshHandshake, &reason, child, stderr_task).await;
            }
        };

        let mut stream = Stream { read, write, decoder };
        let hello = LocalHello { machine: self.machine.to_string(), version: env!("CARGO_PKG_VERSION").to_owned() };
        let hello = serde_json::to_vec(&hello).unwrap_or_default();
        let close_reason = match stream.greet(hello, SENTINEL_WITHIN).await {
            Ok(remote_end) => {
                let remote_end: Option<RemoteHello> = serde_json::from_slice(&remote_end).ok();
                let version = remote_end.map_or_else(String::new, |remote_end| remote_end.version);
                info!(machine = %self.machine, destination = self.ssh.destination, version, "connected by ssh");
                let voters = Voters { client: client.clone(), connector: connector.clone() };
                let (_keep, no_connections) = mpsc::channel::<Accepted<DuplexStream>>(1);
                multiplex(stream, no_connections, Some(voters), TUNNEL_IDLE_TIMEOUT).await
            }
            Err(close_reason) => close_reason,
        };

        match close_reason {
            CloseReason::Ended => {
                failed(close_reason.code(), "the remote agent closed the tunnel", child, stderr_task).await
            }
            close_reason => Failure::coded(close_reason.code(), close_reason).to_string(),
        }
    }
}

/// Returns the delay before the next attempt. The backoff counts from the start of the last one: a standby's remote
/// agent spends that time waiting for the machine's lock, and servers expire if it is away when the lock becomes free.
fn rest_of(backoff: Duration, attempt: Duration) -> Duration {
    backoff.saturating_sub(attempt).max(SSH_RECONNECT_DELAY.0)
}

/// Reads up to the start marker. Returns a decoder with the bytes that followed it.
async fn skip_noise(read: &mut (impl AsyncRead + Unpin)) -> Result<Decoder, String> {
    let mut scanner = Scanner::new(STREAM);
    let mut buffer = vec![0; 4_096];
    loop {
        let count = read.read(&mut buffer).await.map_err(|error| error.to_string())?;
        let rest = match count {
            0 => {
                return Err(format!("ssh closed before the remote agent started; login output: {:?}", scanner.noise()));
            }
            count => scanner.feed(&buffer[..count]),
        };

        match rest {
            Ok(Some(rest)) => {
                let mut decoder = Decoder::default();
                decoder.feed(&rest);
                return Ok(decoder);
            }
            Ok(None) => {}
            Err(_) => {
                let noise = scanner.noise();
                return Err(format!(
                    "the login printed more than {LOGIN_OUTPUT_BYTES_MAX} bytes before the remote agent started: … {noise:?}"
                ));
            }
        }
    }
}

/// Kills ssh. Returns an error message with its exit status and the last line of its stderr.
async fn failed(code: Code, reason: &str, mut child: Child, stderr_task: tokio::task::JoinHandle<String>) -> String {
    let ended = timeout(Duration::from_millis(500), child.wait()).await;
    child.start_kill().ok();
    let exit = match ended {
        Ok(Ok(status)) => describe_exit(status),
        Ok(Err(_)) | Err(_) => String::new(),
    };
    let stderr_text =
        timeout(Duration::from_millis(500), stderr_task).await.ok().and_then(Result::ok).unwrap_or_default();
    let stderr_text = if stderr_text.is_empty() { stderr_text } else { format!("; ssh stderr: {stderr_text}") };
    Failure::coded(code, format_args!("{reason}{exit}{stderr_text}")).to_string()
}

/// Describes the exit of ssh. Code 255 is its own failure; any other code is the remote command's.
pub(crate) fn describe_exit(status: ExitStatus) -> String {
    match status.code() {
        Some(255) => "; ssh failed (255)".to_owned(),
        Some(code) => format!("; the remote command exited with {code}"),
        None => "; ssh was killed".to_owned(),
    }
}

/// Logs each line of ssh's standard error. Returns the last one.
async fn follow_errors(read: impl AsyncRead + Unpin, machine: MachineName) -> String {
    let mut lines = Lines::new(read);
    let mut last = String::new();
    while let Some(line) = lines.next().await {
        if !line.trim().is_empty() {
            info!(%machine, "remote: {line}");
            last = line;
        }
    }
    last
}

/// Reads lines of bounded length.
struct Lines<R> {
    read: R,
    waiting: Vec<u8>,
    ended: bool,
}

impl<R: AsyncRead + Unpin> Lines<R> {
    const LONGEST: usize = 4_096;

    fn new(read: R) -> Self {
        Self { read, waiting: Vec::new(), ended: false }
    }

    async fn next(&mut self) -> Option<String> {
        loop {
            let end = self.waiting.iter().position(|byte| *byte == b'\n').map(|at| at + 1);
            let end = end.or_else(|| (self.waiting.len() >= Self::LONGEST || self.ended).then_some(self.waiting.len()));
            match end {
                Some(0) if self.ended => return None,
                Some(end) => {
                    let line: Vec<u8> = self.waiting.drain(..end).collect();
                    return Some(String::from_utf8_lossy(&line).trim_end().to_owned());
                }
                None => {}
            }
            let mut buffer = [0; 1_024];
            match self.read.read(&mut buffer).await {
                Ok(count) if count > 0 => self.waiting.extend_from_slice(&buffer[..count]),
                _ => self.ended = true,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn standby_returns_at_once_and_a_quick_failure_backs_off() {
        let (shortest, longest) = SSH_RECONNECT_DELAY;
        assert_eq!(rest_of(longest, leaseward_machine::limits::DYING_AGENT_WAIT), shortest);
        assert_eq!(rest_of(longest, Duration::ZERO), longest);
    }
}
