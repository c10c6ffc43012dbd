//! Calls into a running server's context: its namespaces, user, environment and directory.
//!
//! The agent connects to init's socket, and sends one JSON line. A runner, forked by init, responds with one line.
//!
//! Invariants:
//! - Whatever a call starts is a descendant of init, and so is fenced with the server.
//! - A call for another token does nothing.
//! - Closing the connection kills the call's command.
//! - The encoding stays compatible, because an upgraded agent adopts running servers.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::PathBuf;
use std::time::Duration;

use leaseward_os::SocketPath;
use leaseward_state::Failure;
use leaseward_state::server::{Exit, SignalName};
use leaseward_state::token::FencingToken;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;

use crate::files;

/// A command to run in a server's context. Its standard input is empty.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Exec {
    pub(crate) argv: Vec<String>,
    pub(crate) timeout: Duration,
    pub(crate) variables: BTreeMap<String, String>,
    pub(crate) user: Option<String>,
    /// A health check does not count against the server's limits, and its process group is killed when it exits.
    pub(crate) is_check: bool,
}

impl Exec {
    /// Returns a command whose process group is killed after `timeout`.
    #[must_use]
    pub fn new(argv: Vec<String>, timeout: Duration) -> Self {
        Self { argv, timeout, variables: BTreeMap::new(), user: None, is_check: false }
    }

    /// Adds variables to the server's.
    #[must_use]
    pub fn env(mut self, variables: BTreeMap<String, String>) -> Self {
        self.variables.extend(variables);
        self
    }

    /// Marks the command as a health check: the server's limits do not apply, and it leaves no processes behind.
    #[must_use]
    pub fn health_check(self) -> Self {
        Self { is_check: true, ..self }
    }

    /// Runs the command as another user than the server's.
    #[must_use]
    pub fn user(self, name: impl Into<String>) -> Self {
        Self { user: Some(name.into()), ..self }
    }
}

/// Why an [`Exec`] did not succeed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ExecFailure {
    /// The program was certainly not executed.
    #[error("{0}")]
    NotStarted(String),
    /// The program failed or timed out, or its result is unknown.
    #[error("{0}")]
    Failed(Failure),
}

/// The result of an [`Exec`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExecOutput {
    /// How the command ended; `None` if it timed out.
    pub exit: Option<Exit>,
    /// The last [`crate::limits::EXEC_OUTPUT_BYTES_MAX`] bytes of standard output.
    pub stdout: Vec<u8>,
    /// The same of standard error.
    pub stderr: Vec<u8>,
    /// Whether earlier output was dropped.
    pub truncated: bool,
}

impl ExecOutput {
    /// Returns a failure with the end of the output.
    pub(crate) fn explain(&self, reason: String) -> Failure {
        files::with_output(reason, &[&self.stdout[..], b"\n", &self.stderr].concat())
    }

    /// Fails unless `program` exited with 0.
    pub(crate) fn require_success(&self, program: &str) -> Result<(), Failure> {
        match self.exit {
            Some(Exit::Code(0)) => Ok(()),
            Some(exit) => Err(self.explain(format!("{program}: {exit}"))),
            None => Err(self.explain(format!("{program}: timed out"))),
        }
    }
}

/// A request to a runner.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Call {
    /// Returns the IDs of the main processes, as the server sees them.
    MainProcesses,
    /// Runs a command, and returns an [`ExecOutput`]. An error means that it was not executed.
    Exec(Exec),
    /// Signals the main processes.
    Signal(SignalName),
    /// Stops or continues every process.
    SetSuspended(bool),
}

/// Why a call failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CallError {
    #[error("the server has exited, or was started by an earlier release and must be restarted first")]
    NoListener,
    #[error("{0}")]
    Failed(String),
}

/// The context of one server under one token.
#[derive(Debug, Clone)]
pub(crate) struct Context {
    pub(crate) socket: PathBuf,
    pub(crate) token: FencingToken,
}

impl Context {
    /// Makes a call once the server has finished starting. The caller bounds the time. Cancel safe.
    pub(crate) async fn call<T: DeserializeOwned>(&self, call: Call) -> Result<T, CallError> {
        self.exchange(self.connect().await?, call, std::future::pending()).await?.map_err(CallError::Failed)
    }

    /// Connects to the current start attempt. The connection cannot reach a later one.
    pub(crate) async fn connect(&self) -> Result<UnixStream, CallError> {
        let path = SocketPath::new(&self.socket).map_err(|error| self.error(&error))?;
        UnixStream::connect(path.address()).await.map_err(|error| self.error(&error))
    }

    /// Sends a call, and returns the runner's response. After `cancel`, the runner kills the command and then responds.
    pub(crate) async fn exchange<T: DeserializeOwned>(
        &self,
        mut stream: UnixStream,
        call: Call,
        cancel: impl Future<Output = ()>,
    ) -> Result<Result<T, String>, CallError> {
        let exchange = async {
            let mut line = serde_json::to_vec(&(self.token, call))?;
            line.push(b'\n');
            stream.write_all(&line).await?;
            line.clear();
            let mut stream = BufReader::new(stream);
            tokio::select! {
                read = stream.read_until(b'\n', &mut line) => read?,
                () = cancel => {
                    stream.get_mut().shutdown().await?;
                    stream.read_until(b'\n', &mut line).await?
                }
            };
            Ok::<Result<T, String>, std::io::Error>(serde_json::from_slice(&line)?)
        };
        exchange.await.map_err(|error| self.error(&error))
    }

    fn error(&self, error: &std::io::Error) -> CallError {
        match error.kind() {
            ErrorKind::NotFound | ErrorKind::ConnectionRefused => CallError::NoListener,
            ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset | ErrorKind::BrokenPipe => {
                CallError::Failed("the server exited during the action, or runs too many commands".to_owned())
            }
            _ => CallError::Failed(format!("call {}: {error}", self.socket.display())),
        }
    }
}
