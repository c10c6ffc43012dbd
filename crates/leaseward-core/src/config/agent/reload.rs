//! Carries out a config set's `reload.server` on this machine.
//!
//! Invariants:
//! - A process that may have read the old files is reloaded, and only once it is ready.
//! - A process that starts after the switch reads the new files, and is left alone.

use leaseward_machine::supervisor::Phase;
use leaseward_machine::{Error, Exec, ExecOutput, Supervisor};
use leaseward_state::server::{Exit, Reload};
use leaseward_state::{Failure, FencingToken, MachineName, ServerName};
use leaseward_sync::limits::OUTPUT_BYTES_MAX;
use leaseward_sync::member::servers::{ReloadFuture, ServerReload, Servers};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::client::Client;
use crate::limits::{RELOAD_POLL_INTERVAL, RELOAD_START_WAIT_MAX};
use crate::service::step_down::step_down;

/// Reloads the servers of this machine's supervisor.
pub(super) struct Reloader {
    pub(super) client: Client,
    pub(super) machine: MachineName,
    pub(super) supervisor: Supervisor,
    /// Cancelled when the agent stops.
    pub(super) stop: CancellationToken,
}

impl std::fmt::Debug for Reloader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Reloader").finish_non_exhaustive()
    }
}

impl Servers for Reloader {
    fn reload(&self, reload: ServerReload) -> ReloadFuture<'_> {
        Box::pin(async move {
            let ServerReload { server, hook, environment, timeout, .. } = reload;
            let Some(token) = self.bounded(self.outdated(&server)).await?.map_err(|error| error.to_string())? else {
                return Ok(());
            };
            if self.supervisor.is_suspended(&server, token).await {
                return Err("the server is suspended; resume it, then run `leaseward config sync`".into());
            }

            let outcome = if hook.restart {
                self.bounded(step_down(&self.client, &self.machine, Some(&server))).await?;
                self.bounded(self.supervisor.restart_in_place(&server, token)).await?
            } else if hook.command.is_empty() {
                self.supervisor.reload(&server, token, hook.signal.map(Reload::Signal), timeout).await
            } else {
                let mut exec = Exec::new(hook.command, timeout).env(environment);
                if let Some(user) = hook.user {
                    exec = exec.user(user);
                }
                match self.supervisor.exec(&server, token, exec).await {
                    Ok(output) => return verdict(&output),
                    Err(error) => Err(error),
                }
            };

            match outcome {
                Ok(()) | Err(Error::NotHere { .. }) => Ok(()),
                Err(error) => Err(error.to_string().into()),
            }
        })
    }
}

impl Reloader {
    /// Returns the token of the process that predates this call, once it is ready. `None` if there is none, or it ends.
    async fn outdated(&self, server: &ServerName) -> Result<Option<FencingToken>, Error> {
        let mut first = None;
        loop {
            let reports = self.supervisor.status().await?;
            let Some(now) = reports.iter().find(|report| report.server == *server) else { return Ok(None) };
            match now.phase {
                _ if *first.get_or_insert((now.token, now.attempt)) != (now.token, now.attempt) => return Ok(None),
                Phase::Stopping | Phase::Waiting | Phase::Over => return Ok(None),
                Phase::Launching | Phase::Starting => sleep(RELOAD_POLL_INTERVAL).await,
                Phase::Ready => return Ok(Some(now.token)),
            }
        }
    }

    async fn bounded<T>(&self, start: impl Future<Output = T>) -> Result<T, &'static str> {
        let outcome = self.stop.run_until_cancelled(timeout(RELOAD_START_WAIT_MAX, start)).await;
        outcome.ok_or("the agent is stopping")?.map_err(|_| "timed out waiting for the server to start")
    }
}

fn verdict(output: &ExecOutput) -> Result<(), Failure> {
    let reason = match output.exit {
        Some(Exit::Code(0)) => return Ok(()),
        Some(exit) => exit.to_string(),
        None => "timed out and was killed".to_owned(),
    };
    let both = [&output.stdout[..], &output.stderr].join(&b'\n');
    let text = String::from_utf8_lossy(&both[both.len().saturating_sub(OUTPUT_BYTES_MAX)..]);
    let lines: Vec<_> = text.lines().map(str::trim).filter(|line| !line.is_empty()).collect();
    Err(Failure::from(reason).with_output(&lines.join(" | ")))
}
