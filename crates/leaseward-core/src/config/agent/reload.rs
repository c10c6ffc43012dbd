//! Brings a config set's new files to the servers on this machine.
//!
//! Invariants:
//! - A process that may have read the old files is reloaded once it is ready, or else restarted.
//! - A process whose `env_file` has changed is restarted, because no reload can change its variables.
//! - A process that starts after the switch reads the new files, and is left alone.

use std::path::Path;
use std::time::Duration;

use leaseward_machine::supervisor::Phase;
use leaseward_machine::{Condition, Error, Exec, ExecOutput, Supervisor};
use leaseward_state::server::{Exit, Hook, Reload};
use leaseward_state::{Failure, MachineName, ServerName};
use leaseward_sync::limits::{OUTPUT_BYTES_MAX, START_PATIENCE};
use leaseward_sync::member::servers::{Health, Reloaded, ServerReload, Servers, ServersFuture, Switch};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::client::Client;
use crate::limits::{RELOAD_POLL_INTERVAL, RELOAD_START_WAIT_MAX};
use crate::service::step_down::step_down;

/// How long the supervisor may take to notice the exit of a server that a reload did not reach.
const EXIT_NOTICED_AFTER: Duration = Duration::from_millis(200);

/// The limit for following the links of a path. Another server's hung mount must not delay the set.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(5);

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

/// What a process that predates the switch needs.
#[derive(PartialEq, Eq)]
enum Need {
    Reload,
    /// A restart, because its variables have changed.
    Variables,
    /// A restart, because it does not become ready.
    NewStart,
}

impl Servers for Reloader {
    fn with_env_file_in<'a>(&'a self, directory: &'a Path) -> ServersFuture<'a, Vec<ServerName>> {
        Box::pin(async move {
            let mut users = Vec::new();
            for server in self.supervisor.with_env_files().await {
                let file = Path::new(server.env_file.as_deref().unwrap_or_default().trim_prefix('-'));
                if server.report.phase != Phase::Over && is_inside(file, directory).await {
                    // If the shim has not recorded the variables, the supervisor takes those from before the switch.
                    self.supervisor.has_new_variables(&server).await.ok();
                    users.push(server.report.server);
                }
            }
            users
        })
    }

    fn reload(&self, reload: ServerReload) -> ServersFuture<'_, Result<Reloaded, Failure>> {
        Box::pin(async move {
            let Some((server, need)) = self.bounded(self.outdated(&reload)).await?? else {
                return Ok(if reload.hook.is_some() { Reloaded::Done } else { Reloaded::Unconcerned });
            };
            let restarts = reload.hook.as_ref().is_some_and(|hook| hook.restart);
            if server.is_suspended {
                return Err("the server is suspended; resume it, then run `leaseward config sync`".into());
            }
            if server.is_paused && need == Need::Variables && !restarts {
                return Err(
                    "its env_file has changed, which needs a restart, but the server is paused or the cluster is \
                            in maintenance mode; end that, then run `leaseward config sync`"
                        .into(),
                );
            }

            match reload.hook.clone().filter(|_| need == Need::Reload && !restarts) {
                Some(hook) => self.run_hook(&server, hook, reload).await?,
                None => self.restart(&server, &reload, restarts).await?,
            }
            Ok(if need == Need::Variables { Reloaded::Variables } else { Reloaded::Done })
        })
    }

    fn health<'a>(&'a self, server: &'a ServerName) -> ServersFuture<'a, Health> {
        Box::pin(async move {
            let Some(Condition { report, is_in_doubt, last_failure, .. }) = self.supervisor.condition(server).await
            else {
                return Health::default();
            };
            let (is_active, is_ready) = (report.phase != Phase::Over, report.phase == Phase::Ready);
            Health { is_active, is_ready, is_in_doubt, last_failure }
        })
    }

    fn check_now<'a>(&'a self, server: &'a ServerName) -> ServersFuture<'a, ()> {
        Box::pin(self.supervisor.check_now(server))
    }
}

impl Reloader {
    /// Returns the process that predates this call, once it is clear what it needs. `None` if it needs nothing, or ends.
    async fn outdated(&self, reload: &ServerReload) -> Result<Option<(Condition, Need)>, Failure> {
        let Some(first) = self.supervisor.condition(&reload.server).await else { return Ok(None) };
        let restart_at = match reload.switch {
            Switch::SameVersion => None,
            Switch::NewVersion => Some(Instant::now() + START_PATIENCE),
            Switch::WayBack => Some(Instant::now()),
        };

        let mut is_compared = false;
        while let Some(now) = self.same_process(&first).await {
            // The shim reads the variables at the end of the launch.
            if now.report.phase != Phase::Launching && !std::mem::replace(&mut is_compared, true) {
                if reload.has_env_file
                    && self.supervisor.has_new_variables(&now).await.map_err(|error| error.to_string())?
                {
                    return Ok(Some((now, Need::Variables)));
                }
                if reload.hook.is_none() {
                    break;
                }
            }
            if now.report.phase == Phase::Ready {
                return Ok(Some((now, Need::Reload)));
            }
            if now.is_warming_up && !now.is_paused && restart_at.is_some_and(|at| at <= Instant::now()) {
                return Ok(Some((now, Need::NewStart)));
            }
            sleep(RELOAD_POLL_INTERVAL).await;
        }
        Ok(None)
    }

    /// Returns a server's current condition, unless its process has ended or is ending.
    async fn same_process(&self, before: &Condition) -> Option<Condition> {
        self.supervisor.condition(&before.report.server).await.filter(|now| {
            (now.report.token, now.report.attempt) == (before.report.token, before.report.attempt)
                && matches!(now.report.phase, Phase::Launching | Phase::Starting | Phase::Ready)
        })
    }

    async fn run_hook(&self, server: &Condition, hook: Hook, reload: ServerReload) -> Result<(), Failure> {
        let (name, token, limit) = (&reload.server, server.report.token, Duration::from_millis(hook.timeout_ms));
        let outcome = if hook.command.is_empty() {
            self.supervisor.reload(name, token, hook.signal.map(Reload::Signal), limit).await.map(Ok)
        } else {
            let mut exec = Exec::new(hook.command, limit).env(reload.environment);
            if let Some(user) = hook.user {
                exec = exec.user(user);
            }
            self.supervisor.exec(name, token, exec).await.map(|output| verdict(&output))
        };
        let failure = match outcome {
            Ok(Ok(())) | Err(Error::NotHere { .. }) => return Ok(()),
            Ok(Err(failure)) => failure,
            Err(error) => error.to_string().into(),
        };

        // A process that is dying of the bad version must not reject the good one. Its successor reads the good files.
        if reload.switch == Switch::WayBack {
            sleep(EXIT_NOTICED_AFTER).await;
            if self.same_process(server).await.is_none() {
                return Ok(());
            }
        }
        Err(failure)
    }

    /// Restarts a server, and waits until it is ready. Unless it `must_start`, a failed start is left to the version's
    /// trial, which knows whether the server was healthy before.
    async fn restart(&self, server: &Condition, reload: &ServerReload, must_start: bool) -> Result<(), Failure> {
        self.bounded(step_down(&self.client, &self.machine, Some(&reload.server))).await?;
        tokio::select! {
            outcome = self.bounded(self.supervisor.restart_in_place(&reload.server, server.report.token)) => match outcome? {
                Err(error) if must_start && !matches!(error, Error::NotHere { .. }) => Err(error.to_string().into()),
                _ => Ok(()),
            },
            () = reload.patience.clone().ended() => match reload.switch {
                Switch::WayBack => Ok(()),
                _ => Err("the server was still starting when another version arrived".into()),
            },
        }
    }

    async fn bounded<T>(&self, start: impl Future<Output = T>) -> Result<T, &'static str> {
        let outcome = self.stop.run_until_cancelled(timeout(RELOAD_START_WAIT_MAX, start)).await;
        outcome.ok_or("the agent is stopping")?.map_err(|_| "timed out waiting for the server to start")
    }
}

/// Returns whether a file is in a directory, by its name or through links.
async fn is_inside(file: &Path, directory: &Path) -> bool {
    if file.starts_with(directory) {
        return true;
    }
    let (file, directory) = (file.to_owned(), directory.to_owned());
    let resolve = move || Some(file.canonicalize().ok()?.starts_with(directory.canonicalize().ok()?));
    matches!(timeout(RESOLVE_TIMEOUT, leaseward_os::spawn_blocking(resolve)).await, Ok(Ok(Some(true))))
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
