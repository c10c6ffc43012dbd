//! Calls a control script, with one `ssh` process per request.
//!
//! Invariants:
//! - A request that times out has an unknown outcome: the script may have run.
//! - Requests to one machine are limited in concurrency and duration.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use leaseward_raft::runtime::random;
use leaseward_state::{Code, Failure};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};

use crate::limits::CONTROL_CALLS_MAX;
use crate::remote::control::request::{ResponseParser, SHELL, ScriptRequest, ScriptResponse, State, Verb, state};
use crate::remote::local_end::describe_exit;
use crate::remote::sentinel::tail_line;
use crate::remote::ssh::Ssh;

/// Calls one machine's control script. Clones share state.
#[derive(Clone)]
pub(crate) struct ScriptClient {
    ssh: Ssh,
    control: String,
    permits: Arc<Semaphore>,
    /// The send time of the newest request that got a response.
    last_response: Arc<Mutex<Option<Instant>>>,
}

/// Why the outcome of a call is unknown. The message starts with an error code.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ScriptError {
    /// No response arrived.
    #[error("{0}")]
    Unreachable(String),
    /// The request cannot be encoded, or the script's output is not understood.
    #[error("{0}")]
    Script(Failure),
}

impl ScriptClient {
    pub(crate) fn new(ssh: Ssh, control: String) -> Self {
        Self { ssh, control, permits: Arc::new(Semaphore::new(CONTROL_CALLS_MAX)), last_response: Arc::default() }
    }

    /// Returns the send time of the newest request that got a response.
    pub(crate) fn last_response(&self) -> Option<Instant> {
        *self.last_response.lock().expect("the lock is not poisoned")
    }

    /// Returns the remote machine's boot ID.
    ///
    /// # Errors
    /// [`ScriptError::Unreachable`].
    pub(crate) async fn boot_id(&self, timeout: Duration) -> Result<String, ScriptError> {
        let environment = BTreeMap::new();
        // This call bypasses the concurrency limit: a slow start must not make the machine look dead.
        self.send(&ScriptRequest { argv: Vec::new(), environment: &environment }, timeout)
            .await
            .map(|response| response.boot_id)
    }

    /// Calls the control script for a server.
    ///
    /// # Errors
    /// [`ScriptError`]. The script may have run nevertheless.
    pub(crate) async fn control(
        &self,
        verb: Verb,
        environment: &BTreeMap<String, String>,
        argv: &[&str],
        timeout: Duration,
    ) -> Result<ScriptResponse, ScriptError> {
        let argv = [&[self.control.as_str(), verb.name()], argv].concat();
        let _permit = self.permits.acquire().await;
        self.send(&ScriptRequest { argv, environment }, timeout).await
    }

    /// Returns a server's state, as the script reports it.
    ///
    /// # Errors
    /// [`ScriptError`].
    pub(crate) async fn status(
        &self,
        environment: &BTreeMap<String, String>,
        server: &str,
        timeout: Duration,
    ) -> Result<State, ScriptError> {
        let response = self.control(Verb::Status, environment, &[server], timeout).await?;
        state(&response).map_err(ScriptError::Script)
    }

    async fn send(&self, request: &ScriptRequest<'_>, time_limit: Duration) -> Result<ScriptResponse, ScriptError> {
        let nonce = format!("{:032x}", random::unique());
        let script = request.script(&nonce).map_err(|error| ScriptError::Script(error.to_string().into()))?;
        let sent = Instant::now();
        match timeout(time_limit, self.exchange(&script, &nonce)).await {
            Ok(Ok(response)) => {
                let mut last_response = self.last_response.lock().expect("the lock is not poisoned");
                *last_response = Some(last_response.map_or(sent, |last| last.max(sent)));
                Ok(response)
            }
            Ok(Err(reason)) => Err(ScriptError::Unreachable(reason)),
            Err(_) => Err(ScriptError::Unreachable(format!(
                "{}: ssh request timed out after {} ms",
                Code::ControlScriptTimeout,
                time_limit.as_millis()
            ))),
        }
    }

    async fn exchange(&self, script: &str, nonce: &str) -> Result<ScriptResponse, String> {
        let broken = |error: std::io::Error| format!("{}: ssh: {error}", Code::SshSpawn);
        let mut child = self.ssh.command(SHELL).spawn().map_err(broken)?;
        let (Some(mut write), Some(mut read), Some(mut errors)) =
            (child.stdin.take(), child.stdout.take(), child.stderr.take())
        else {
            return Err(Failure::coded(Code::SshSpawn, "cannot open pipes to ssh").to_string());
        };

        let mut stderr_tail = Vec::new();
        let mut parser = ResponseParser::new(nonce);
        let response = async {
            // A failed login never reads the script. The exit code and stderr, which are collected below, give the
            // cause.
            write.write_all(script.as_bytes()).await.ok();
            write.flush().await.ok();
            let mut chunk = vec![0; 4_096];
            loop {
                match read.read(&mut chunk).await.map_err(broken)? {
                    0 => return Ok(None),
                    count => {
                        if let Some(response) = parser.feed(&chunk[..count])? {
                            return Ok(Some(response));
                        }
                    }
                }
            }
        };
        let read_stderr = async {
            let mut chunk = [0; 512];
            while let Ok(count) = errors.read(&mut chunk).await
                && count > 0
            {
                stderr_tail.extend_from_slice(&chunk[..count]);
                stderr_tail.drain(..stderr_tail.len().saturating_sub(4_096));
            }
            std::future::pending::<()>().await;
        };

        let response: Result<Option<ScriptResponse>, String> = tokio::select! {
            response = response => response,
            () = read_stderr => Ok(None),
        };
        if let Some(response) = response? {
            return Ok(response);
        }

        let exit = timeout(Duration::from_millis(200), child.wait()).await;
        let exit = exit.ok().and_then(Result::ok).map_or_else(String::new, describe_exit);
        let (noise, stderr_line) = (parser.noise(), tail_line(&stderr_tail));
        Err(format!(
            "{}: no response over ssh{exit}; ssh stderr: {stderr_line:?}; login output: {noise:?}",
            Code::ControlScriptTimeout
        ))
    }
}
