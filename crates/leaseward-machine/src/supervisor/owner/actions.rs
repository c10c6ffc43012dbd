//! Actions on a running server: run a command in its context, reload it, restart it in place, and suspend it.
//!
//! Invariants:
//! - An action applies only to the token that it names, and never changes a deadline.
//! - Only a paused server is suspended. It continues when the pause ends or it is asked to stop.
//! - A server counts as suspended from before init is asked to stop its processes, until init has confirmed that they
//!   run. After a call that failed, the supervisor resumes the server until that succeeds.

use std::sync::Arc;
use std::time::Duration;

use leaseward_state::name::ServerName;
use leaseward_state::server::{Reload, ServerSpec};
use leaseward_state::text::program_name;
use leaseward_state::token::FencingToken;
use serde::de::DeserializeOwned;
use tokio::sync::{Mutex, oneshot, watch};
use tokio::time::{Instant, sleep, timeout};
use tracing::{info, warn};

use super::{Command, Owner};
use crate::files::{
    Files, {self},
};
use crate::limits::{CONTEXT_CALL_MARGIN, PID_FILE_POLL};
use crate::os::stall;
use crate::shim::context::{Call, Context, Exec, ExecFailure, ExecOutput};
use crate::shim::ocf;
use crate::supervisor::Supervisor;
use crate::supervisor::entry::{Entry, Notice, State};
use crate::unit::systemd;
use crate::{Error, Result};

/// The pause before a failed resume is repeated.
const RESUME_RETRY: Duration = Duration::from_secs(1);

/// A request about a running server. Its channel is dropped if the server does not run under the token.
pub(in crate::supervisor) enum Action {
    Inspect(oneshot::Sender<RunningServer>),
    Restart(oneshot::Sender<Result<(), String>>),
    SetSuspended(bool, oneshot::Sender<Result<(), String>>),
}

pub(in crate::supervisor) struct RunningServer {
    context: Context,
    attempt: u32,
    spec: ServerSpec,
    unit: Option<String>,
    is_paused: bool,
    is_suspended: bool,
    reloading: Arc<Mutex<()>>,
}

fn failed(action: &'static str, server: &ServerName) -> impl FnOnce(String) -> Error {
    move |why| Error::Action { server: server.to_string(), action, why }
}

async fn call<T: DeserializeOwned>(context: &Context, call: Call, limit: Duration) -> Result<T, String> {
    let response = timeout(limit.saturating_add(CONTEXT_CALL_MARGIN), context.call(call)).await;
    response.map_err(|_| "timed out; the server may still be starting")?.map_err(|error| error.to_string())
}

fn init_is_silent() -> String {
    let seconds = CONTEXT_CALL_MARGIN.as_secs();
    format!("its leaseward-init process did not respond within {seconds} s; the server is resumed as soon as it does")
}

/// Why init has not stopped or continued a server's processes.
struct SuspensionFailure {
    why: String,
    /// Whether the processes are known to be as they were.
    had_no_effect: bool,
}

/// Asks init to stop or continue the processes. A marker first tells init and the next agent that they may be stopped.
async fn call_init(files: &Files, token: FencingToken, suspended: bool) -> Result<(), SuspensionFailure> {
    let refused = |why| SuspensionFailure { why, had_no_effect: true };
    let unknown = |why| SuspensionFailure { why, had_no_effect: false };
    let (marker, context) = (files.suspended(), Context { socket: files.context(), token });
    if suspended {
        files::write(&marker, &token).map_err(|e| refused(format!("write {}: {e}", marker.display())))?;
    }
    let exchange = async {
        let stream = context.connect().await.map_err(|error| refused(error.to_string()))?;
        let response = context.exchange(stream, Call::SetSuspended(suspended), std::future::pending()).await;
        response.map_err(|error| unknown(error.to_string()))?.map_err(refused)
    };
    timeout(CONTEXT_CALL_MARGIN, exchange).await.map_err(|_| unknown(init_is_silent()))?
}

fn needs_resume(entry: &Entry) -> bool {
    entry.suspension.as_ref().is_some_and(|last| *last.borrow())
}

/// Returns whether `entry.suspended` is confirmed, and no call is about to change it.
fn is_settled(entry: &Entry) -> bool {
    entry.suspension.as_ref().is_none_or(|last| last.has_changed().is_err()) && !needs_resume(entry)
}

impl Supervisor {
    /// Runs a command in a server's namespaces and cgroup, with its user, variables and directory. Cancelling kills it.
    ///
    /// # Errors
    /// [`Error::NotHere`]; [`Error::Action`] if the command could not be run. Its own failure is not an error.
    pub async fn exec(&self, server: &ServerName, token: FencingToken, command: Exec) -> Result<ExecOutput> {
        let (running, limit) = (self.act(server, token, Action::Inspect).await?, command.timeout);
        call(&running.context, Call::Exec(command), limit).await.map_err(failed("run a command in", server))
    }

    /// As [`Self::exec`], but only in one start attempt, so that the end of that attempt also ends what the command
    /// started. Returns the standard output. After `cancel`, it kills the command and waits until that has exited.
    ///
    /// # Errors
    /// [`ExecFailure`], unless the command exits with 0.
    pub async fn output_in_attempt(
        &self,
        server: &ServerName,
        token: FencingToken,
        attempt: u32,
        command: Exec,
        cancel: impl Future<Output = ()>,
    ) -> Result<Vec<u8>, ExecFailure> {
        let inspect = || async {
            let running =
                self.act(server, token, Action::Inspect).await.ok().filter(|running| running.attempt == attempt);
            running.ok_or_else(|| ExecFailure::NotStarted("the server has exited".to_owned()))
        };
        let context = inspect().await?.context;
        let stream = context.connect().await.map_err(|error| ExecFailure::NotStarted(error.to_string()))?;
        // The server may have restarted before the connection was made.
        inspect().await?;

        let program = program_name(&command.argv);
        let limit = command.timeout.saturating_add(CONTEXT_CALL_MARGIN);
        let response = timeout(limit, context.exchange::<ExecOutput>(stream, Call::Exec(command), cancel)).await;
        let response = response.map_err(|_| ExecFailure::Failed(format!("{program}: timed out").into()))?;
        let output = response.map_err(|error| ExecFailure::Failed(error.to_string().into()))?;
        let output = output.map_err(ExecFailure::NotStarted)?;
        output.require_success(&program).map_err(ExecFailure::Failed)?;
        Ok(output.stdout)
    }

    /// Reloads a server as `method` says, or else as its spec says, or else as its unit or OCF agent does.
    ///
    /// # Errors
    /// [`Error::NotHere`]; [`Error::Action`] if there is no way to reload it, or the reload failed.
    pub async fn reload(
        &self,
        server: &ServerName,
        token: FencingToken,
        method: Option<Reload>,
        timeout: Duration,
    ) -> Result<()> {
        let RunningServer { context, spec, unit, reloading, .. } = self.act(server, token, Action::Inspect).await?;
        let _reloading = reloading.lock().await;
        let reload = async {
            let command = match method.or_else(|| spec.reload.clone()) {
                Some(Reload::Signal(signal)) => return call(&context, Call::Signal(signal), timeout).await,
                Some(Reload::Command(argv)) => Exec::new(argv, timeout),
                None => unit
                    .map(|unit| {
                        Exec::new(vec![systemd::tool("systemctl"), "reload".into(), "--".into(), unit], timeout)
                    })
                    .or_else(|| ocf::action(server.as_str(), &spec, "reload", timeout))
                    .ok_or("set `reload` or `reload_signal` in the server's spec")?,
            };
            let program = program_name(&command.argv);
            call::<ExecOutput>(&context, Call::Exec(command), timeout)
                .await?
                .require_success(&program)
                .map_err(|failure| failure.to_string())
        };
        reload.await.map_err(failed("reload", server))
    }

    /// Restarts a server gracefully under the same token, and waits until it is ready. This does not count as a
    /// failure. If cancelled, the restart continues.
    ///
    /// # Errors
    /// [`Error::NotHere`], also if the server is stopped meanwhile; [`Error::Action`] if the new process fails.
    pub async fn restart_in_place(&self, server: &ServerName, token: FencingToken) -> Result<()> {
        self.act(server, token, Action::Restart).await?.map_err(failed("restart", server))
    }

    /// Stops every process of a server with SIGSTOP. Waits briefly for [`Self::hold`] to name the server.
    ///
    /// # Errors
    /// [`Error::NotHere`]; [`Error::Action`] if the server is not paused or not ready, or its init does not respond.
    pub async fn suspend(&self, server: &ServerName, token: FencingToken) -> Result<()> {
        let until = Instant::now() + CONTEXT_CALL_MARGIN;
        while !self.act(server, token, Action::Inspect).await?.is_paused && Instant::now() < until {
            sleep(PID_FILE_POLL).await;
        }
        self.act(server, token, |reply| Action::SetSuspended(true, reply)).await?.map_err(failed("suspend", server))
    }

    /// Returns whether a server runs under this token and is suspended.
    pub async fn is_suspended(&self, server: &ServerName, token: FencingToken) -> bool {
        self.act(server, token, Action::Inspect).await.is_ok_and(|running| running.is_suspended)
    }

    /// Continues a server if it is suspended.
    ///
    /// # Errors
    /// [`Error::NotHere`]; [`Error::Action`] if it is still suspended. The supervisor then keeps trying.
    pub async fn resume(&self, server: &ServerName, token: FencingToken) -> Result<()> {
        // The call may be queued behind others, whose timeouts must not add up for the caller.
        let resumed = timeout(CONTEXT_CALL_MARGIN, self.act(server, token, |reply| Action::SetSuspended(false, reply)));
        resumed.await.unwrap_or_else(|_| Ok(Err(init_is_silent())))?.map_err(failed("resume", server))
    }

    async fn act<T>(
        &self,
        server: &ServerName,
        token: FencingToken,
        action: impl FnOnce(oneshot::Sender<T>) -> Action,
    ) -> Result<T> {
        let (reply, reply_rx) = oneshot::channel();
        self.commands.send(Command::Act(server.clone(), token, action(reply))).await.map_err(|_| Error::Closed)?;
        reply_rx.await.map_err(|_| Error::NotHere { server: server.to_string() })
    }
}

impl Owner {
    pub(super) fn act(&mut self, server: &ServerName, token: FencingToken, action: Action) {
        let is_paused = self.is_paused(server);
        let Some(entry) = self.entries.get_mut(server).filter(|entry| entry.token == token) else { return };
        let State::Running { ready, .. } = entry.state else { return };
        match action {
            Action::Inspect(reply) => {
                let context = Context { socket: Files::new(&self.config.run_dir, server.as_str()).context(), token };
                let _ = reply.send(RunningServer {
                    context,
                    attempt: entry.attempt,
                    spec: entry.spec.clone(),
                    unit: entry.unit.clone(),
                    is_paused,
                    is_suspended: entry.suspended,
                    reloading: Arc::clone(&entry.reloading),
                });
            }

            Action::Restart(reply) => {
                let (was_stopping, mode) = (entry.is_stopping(), entry.graceful());
                entry.restarting.push(reply);

                // If a stop is already in progress, the caller only waits for its outcome.
                if !was_stopping {
                    info!(%server, %token, "restarting the server in place");
                    self.end(server, mode);
                }
            }

            Action::SetSuspended(suspend, reply) if suspend == entry.suspended && is_settled(entry) => {
                let _ = reply.send(Ok(()));
            }
            Action::SetSuspended(true, reply) if !is_paused || !ready || entry.is_stopping() => {
                let reason = if is_paused { "the server is starting or stopping" } else { "the server is not paused" };
                let _ = reply.send(Err(reason.to_owned()));
            }
            Action::SetSuspended(suspend, reply) => {
                let change = self.set_suspended(server, suspend);
                self.tasks.spawn(async move { drop(reply.send(change.await)) });
            }
        }
    }

    /// Continues the suspended servers whose pause has ended.
    pub(super) fn resume_unpaused(&mut self) {
        let running = self.entries.iter().filter(|(_, entry)| matches!(entry.state, State::Running { .. }));
        let due = running.filter(|(server, entry)| entry.suspended && !self.is_paused(server));
        for server in due.map(|(server, _)| server.clone()).collect::<Vec<_>>() {
            self.spawn_resume(&server);
        }
    }

    /// Resumes a server whose last call has failed, even if it is still paused.
    pub(super) fn retry_resume(&mut self, server: &ServerName) {
        let is_due = |entry: &Entry| matches!(entry.state, State::Running { .. }) && needs_resume(entry);
        if self.entries.get(server).is_some_and(is_due) {
            self.spawn_resume(server);
        }
    }

    fn spawn_resume(&mut self, server: &ServerName) {
        let resume = self.set_suspended(server, false);
        self.tasks.spawn(async move { drop(resume.await) });
    }

    pub(super) fn record_suspended(&mut self, server: &ServerName, suspended: bool) {
        let Some(entry) = self.entries.get_mut(server).filter(|entry| entry.suspended != suspended) else { return };
        entry.suspended = suspended;
        self.start_checks(server);
        // The pause may have ended while the call waited for its turn.
        if suspended && !self.is_paused(server) {
            self.spawn_resume(server);
        }
    }

    /// Returns the work that suspends or continues a server. It waits for the work that was returned before.
    pub(super) fn set_suspended(
        &mut self,
        server: &ServerName,
        suspended: bool,
    ) -> impl Future<Output = Result<(), String>> + use<> {
        let files = Files::new(&self.config.run_dir, server.as_str());
        let (needs_retry, last) = watch::channel(false);
        let (notices, name) = (self.notices.clone(), server.clone());
        let work = self.entries.get_mut(server).map(|entry| {
            let (is_retry, was_running) = (!suspended && needs_resume(entry), !entry.suspended && is_settled(entry));
            (entry.token, entry.run, is_retry, was_running, entry.suspension.replace(last.clone()))
        });
        if let Some((_, run, is_retry, ..)) = work {
            if !is_retry {
                info!(%server, "{} the server", if suspended { "suspending" } else { "resuming" });
            }
            let (notices, name, mut last) = (notices.clone(), name.clone(), last);
            self.tasks.spawn(async move {
                if last.wait_for(|is_due| *is_due).await.is_ok() {
                    sleep(RESUME_RETRY).await;
                    let _ = notices.send((name, run, Notice::ResumeDue)).await;
                }
            });
        }

        async move {
            let Some((token, run, is_retry, was_running, previous)) = work else { return Ok(()) };
            if let Some(mut previous) = previous {
                while previous.changed().await.is_ok() {}
            }
            let record = |suspended| {
                let ((recorded, is_recorded), notices, name) = (oneshot::channel(), notices.clone(), name.clone());
                async move {
                    let _ = notices.send((name, run, Notice::Suspended(suspended, recorded))).await;
                    let _ = is_recorded.await;
                }
            };

            if suspended {
                record(true).await;
            }
            let result = call_init(&files, token, suspended).await;

            match &result {
                Ok(()) if suspended => {}
                Err(failure) if !(was_running && failure.had_no_effect) => {
                    if !is_retry {
                        warn!(server = %name, why = failure.why, "the server may be frozen; retrying to resume it");
                    }
                    needs_retry.send_replace(true);
                }
                // The processes run again, or were never stopped.
                _ => {
                    let _ = stall::remove_file(files.suspended());
                    record(false).await;
                }
            }
            result.map_err(|failure| failure.why)
        }
    }
}
