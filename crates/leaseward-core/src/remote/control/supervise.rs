//! Drives the lifecycle of one server under one fencing token, through its control script.
//!
//! Invariants:
//! - The server starts only after the script reports it stopped, an acknowledged renewal lists its token, and the start
//!   is recorded on disk.
//! - It is reported gone only after the script reports it stopped. An unknown status is checked again.

use std::collections::BTreeMap;
use std::time::Duration;

use leaseward_machine::BootInstant;
use leaseward_state::command::ServerReport;
use leaseward_state::server::{RestartPolicy, ServerSpec, ServerStatus};
use leaseward_state::{Code, Command, Failure, FencingToken, MachineName, ServerName};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use crate::client::keepalive::SessionStatus;
use crate::remote::control::invoke::{ScriptClient, ScriptError};
use crate::remote::control::request::{State, Verb};
use crate::remote::control::started_servers::StartedServers;

/// A renewal must list an order's token within this time. Otherwise the order is stale.
const GRANT_TIMEOUT: Duration = Duration::from_secs(2);

/// The timeout of a request that should return at once.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// The state that the server should reach.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum DesiredState {
    /// Run the server with this spec.
    Run(Box<ServerSpec>),
    /// Ask the server to stop, and kill it after this grace period.
    Stop(Duration),
    /// Kill the server.
    Kill,
}

/// Controls one server under one token.
pub(crate) struct ServerController {
    pub(crate) script_client: ScriptClient,
    pub(crate) started_servers: StartedServers,
    pub(crate) machine: MachineName,
    pub(crate) server: ServerName,
    pub(crate) token: FencingToken,
    pub(crate) desired: watch::Receiver<DesiredState>,
    pub(crate) session_status: watch::Receiver<SessionStatus>,
    pub(crate) reports: mpsc::Sender<Command>,
    pub(crate) poll: Duration,
}

/// The restart history and the last status reported, which prevents duplicate reports.
#[derive(Default)]
struct RunHistory {
    status: Option<(ServerStatus, u32)>,
    restarts: Vec<BootInstant>,
    count: u32,
    up_since: Option<Instant>,
    /// The spec with which this controller started the server, if it did.
    spec: Option<ServerSpec>,
    /// Why the last start failed, if it did.
    why: Option<Failure>,
}

impl ServerController {
    /// Runs until no process of the server is left on the machine. Returns whether the exit was reported; if not, the
    /// manager must start another controller.
    ///
    /// Not cancel safe: the future must not be dropped while this process continues.
    pub(crate) async fn run(mut self) -> bool {
        let mut history = RunHistory::default();
        if self.started_servers.token(&self.server) != Some(self.token)
            && let Some(reported) = self.begin(&mut history).await
        {
            return reported;
        }
        loop {
            let desired = self.desired.borrow_and_update().clone();
            let done = match desired {
                DesiredState::Run(spec) => self.keep(&spec, &mut history).await,
                DesiredState::Stop(grace) => {
                    self.report_status(ServerStatus::Stopping, &mut history).await;
                    self.finish(Verb::Stop, grace).await
                }
                DesiredState::Kill => self.finish(Verb::Kill, Duration::ZERO).await,
            };
            if let Some(reported) = done {
                return reported;
            }
            self.pause(self.poll).await;
        }
    }

    /// Stops the server and reports its exit. Returns `None` if the server may still be running.
    async fn finish(&mut self, verb: Verb, grace: Duration) -> Option<bool> {
        if !self.end(verb, grace).await {
            return None;
        }
        Some(self.report_end(ServerReport::Absent).await)
    }

    /// Sleeps, and wakes early if the desired state changes. Cancel safe.
    async fn pause(&mut self, duration: Duration) {
        tokio::select! {
            () = sleep(duration) => {}
            changed = self.desired.changed() => if changed.is_err() { sleep(duration).await },
        }
    }

    fn wants_to_run(&self) -> Option<Box<ServerSpec>> {
        match &*self.desired.borrow() {
            DesiredState::Run(spec) => Some(spec.clone()),
            _ => None,
        }
    }

    /// Starts the server for the first time. `Some` ends [`ServerController::run`] with that result.
    async fn begin(&mut self, history: &mut RunHistory) -> Option<bool> {
        loop {
            let Some(spec) = self.wants_to_run() else {
                // No start is recorded under this token, but only the script can confirm that the server is stopped.
                return None;
            };
            match self.status().await {
                Ok(State::Stopped) => return self.launch(&spec, history).await,
                Ok(state) => {
                    warn!(server = %self.server, ?state, "an earlier instance is still running; killing it first");
                    self.end(Verb::Kill, Duration::ZERO).await;
                }
                Err(ScriptError::Script(why)) => {
                    // Nothing was started under this token, so nothing runs under it. An instance under an older token
                    // stays recorded, and is killed later because it has no order.
                    self.report(ServerReport::NotStarted { why }).await;
                    return Some(true);
                }
                Err(ScriptError::Unreachable(_)) => {}
            }
            self.pause(self.poll).await;
        }
    }

    /// Requests a start, once a renewal has listed the token. `Some` means that no start was requested, and ends
    /// [`ServerController::run`] with that result.
    async fn launch(&mut self, spec: &ServerSpec, history: &mut RunHistory) -> Option<bool> {
        let lease = self.server.lease();
        let is_decided = |session_status: &SessionStatus| {
            session_status.over || session_status.held.get(&lease) == Some(&self.token) && !session_status.is_in_doubt()
        };
        let mut session_status = self.session_status.clone();
        crate::client::keepalive::renewed_since(&mut session_status, self.token).await;
        let granted = match tokio::time::timeout(GRANT_TIMEOUT, session_status.wait_for(is_decided)).await {
            Ok(Ok(session_status)) => !session_status.remaining().is_zero(),
            Ok(Err(_)) | Err(_) => false,
        };
        if !granted {
            return Some(false);
        }

        // Record the server before the request. If this process dies, its successor must know what may be running.
        let recorded = self.started_servers.add(&self.server, self.token);
        if let Err(error) =
            recorded.and_then(|()| self.started_servers.record_environment(&self.server, spec.environment.clone()))
        {
            return Some(self.report_end(ServerReport::NotStarted { why: Failure::coded(Code::Io, error) }).await);
        }

        let argv: Vec<&str> =
            std::iter::once(self.server.as_str()).chain(spec.command.iter().map(String::as_str)).collect();
        let timeout = Duration::from_millis(spec.start_timeout_ms);
        let environment = self.environment(&spec.environment);
        history.up_since = Some(Instant::now());
        history.spec = Some(spec.clone());
        history.why = None;
        info!(server = %self.server, token = %self.token, "starting server through the control script");
        let response = self.script_client.control(Verb::Start, &environment, &argv, timeout).await;
        match response {
            Ok(response) if response.exit == 0 => self.report_status(ServerStatus::Starting { pid: 0 }, history).await,
            Ok(response) => {
                let why = Failure::from(format!("control script `start` exited with {}", response.exit))
                    .with_output(&last_line(&response.text));
                warn!(server = %self.server, why = why.public(), "failed to start server");
                history.why = Some(why);
            }
            Err(why) => warn!(server = %self.server, %why, "start request failed; the server may have started"),
        }
        None
    }

    /// Checks a server that should be running, once. `Some` ends [`ServerController::run`] with that result.
    async fn keep(&mut self, spec: &ServerSpec, history: &mut RunHistory) -> Option<bool> {
        // Release 6acb461 recorded no environments.
        if self.started_servers.environment(&self.server).is_none()
            && let Err(error) = self.started_servers.record_environment(&self.server, spec.environment.clone())
        {
            warn!(server = %self.server, %error, "failed to record the server's environment");
        }

        let start_timeout = Duration::from_millis(spec.start_timeout_ms);
        if history.spec.as_ref().is_some_and(|started| !started.runs_alike(spec)) {
            info!(server = %self.server, "server spec changed; restarting in place");
            let stopped = self.end(Verb::Stop, Duration::from_millis(spec.stop_grace_ms)).await;
            return if stopped { self.launch(spec, history).await } else { None };
        }

        match self.status().await {
            Ok(State::Running) => {
                history.up_since = None;
                self.report_status(ServerStatus::Running { pid: 0 }, history).await;
            }
            Ok(State::Starting) if history.up_since.is_none_or(|since| since.elapsed() < start_timeout) => {
                self.report_status(ServerStatus::Starting { pid: 0 }, history).await;
            }
            Ok(State::Stopped) => return self.ended(spec, history).await,
            Ok(state) => {
                let why = format!("the control script reports {state:?}");
                warn!(server = %self.server, why, "killing unhealthy server");
                self.report_status(ServerStatus::Unhealthy { pid: 0, why: why.into() }, history).await;
                self.end(Verb::Kill, Duration::ZERO).await;
            }
            Err(ScriptError::Script(why)) => {
                warn!(server = %self.server, why = why.public(), "control script failed to report server status");
                self.report_status(ServerStatus::Unhealthy { pid: 0, why }, history).await;
            }
            // The manager probes the machine itself, and lets the session expire if it stays unreachable.
            Err(ScriptError::Unreachable(_)) => {}
        }
        None
    }

    /// Handles an unexpected exit. Restarts the server in place within its restart limit, and then leaves the decision
    /// to the leader.
    async fn ended(&mut self, spec: &ServerSpec, history: &mut RunHistory) -> Option<bool> {
        let why = history.why.take().unwrap_or_else(|| "the control script reports that the server stopped".into());
        let Some(wait) = next_restart(&spec.restart, &mut history.restarts, BootInstant::now()) else {
            warn!(server = %self.server, "restart limit reached; giving up on this machine");
            return Some(self.report_end(ServerReport::NotStarted { why }).await);
        };
        history.count += 1;
        history.status = None;
        warn!(server = %self.server, ?wait, "server exited; restarting in place");
        self.report(ServerReport::Crashed { restarts: history.count, why }).await;
        self.pause(wait).await;
        match self.wants_to_run() {
            // Without a valid lease this controller ends, and the next one finds the server stopped.
            Some(spec) => self.launch(&spec, history).await,
            None => None,
        }
    }

    /// Stops or kills the server, and waits. Returns whether the script then reports it as stopped.
    async fn end(&mut self, verb: Verb, grace: Duration) -> bool {
        let argv = [self.server.as_str()];
        let environment = self.instance_environment();
        let deadline = Instant::now() + grace;
        if verb == Verb::Stop {
            if let Err(why) = self.script_client.control(verb, &environment, &argv, grace + REQUEST_TIMEOUT).await {
                warn!(server = %self.server, %why, "stop request failed; the server may still be running");
            }
            while Instant::now() < deadline && *self.desired.borrow() != DesiredState::Kill {
                if self.status().await == Ok(State::Stopped) {
                    return true;
                }
                sleep(self.poll.min(deadline.saturating_duration_since(Instant::now()))).await;
            }
        }

        // The kill also follows a stop that timed out. Only the status afterwards counts as proof.
        if let Err(why) = self.script_client.control(Verb::Kill, &environment, &argv, REQUEST_TIMEOUT).await {
            warn!(server = %self.server, %why, "kill request failed; the server may still be running");
        }
        self.status().await == Ok(State::Stopped)
    }

    /// Returns the environment with which the instance that may be running was started, for a call about it.
    fn instance_environment(&self) -> BTreeMap<String, String> {
        let started_with = self.started_servers.environment(&self.server);
        self.environment(&started_with.or_else(|| Some(self.wants_to_run()?.environment)).unwrap_or_default())
    }

    async fn status(&self) -> Result<State, ScriptError> {
        self.script_client.status(&self.instance_environment(), self.server.as_str(), REQUEST_TIMEOUT).await
    }

    fn environment(&self, extra: &BTreeMap<String, String>) -> BTreeMap<String, String> {
        let mut environment = extra.clone();
        environment.insert("LEASEWARD_SERVER".into(), self.server.to_string());
        environment.insert("LEASEWARD_MACHINE".into(), self.machine.to_string());
        environment.insert("LEASEWARD_TOKEN".into(), self.token.to_string());
        environment.insert("LEASEWARD_LEASE".into(), self.server.lease().to_string());
        environment
    }

    async fn report_status(&self, status: ServerStatus, history: &mut RunHistory) {
        let update = (status, history.count);
        if history.status.as_ref() != Some(&update) {
            let (status, restarts) = update.clone();
            self.report(ServerReport::Status { status, restarts }).await;
            history.status = Some(update);
        }
    }

    /// Deletes the record of a stopped server, and sends the report. Always returns true, the result for
    /// [`ServerController::run`].
    async fn report_end(&self, report: ServerReport) -> bool {
        self.started_servers.remove(&self.server);
        self.report(report).await;
        true
    }

    async fn report(&self, report: ServerReport) {
        let (server, token) = (self.server.clone(), self.token);
        self.reports.send(Command::ReportServer { server, token, report }).await.ok();
    }
}

fn last_line(text: &str) -> String {
    text.lines().rfind(|line| !line.trim().is_empty()).unwrap_or_default().chars().take(200).collect()
}

/// Returns the delay before the next restart in place, or `None` if the window's restart limit is reached.
fn next_restart(policy: &RestartPolicy, restarts: &mut Vec<BootInstant>, now: BootInstant) -> Option<Duration> {
    let window = Duration::from_millis(policy.per_ms);
    restarts.retain(|at| now.saturating_since(*at) < window);
    if restarts.len() >= policy.in_place as usize {
        return None;
    }
    let wait = policy.backoff_ms.get(restarts.len()).or(policy.backoff_ms.last()).copied().unwrap_or(0);
    restarts.push(now);
    Some(Duration::from_millis(wait))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;
    use std::path::Path;
    use std::sync::Arc;

    use leaseward_state::Revision;

    use super::*;
    use crate::client::clock::{Moment, Validity};
    use crate::remote::ssh::Ssh;

    fn executable(path: &Path, text: &str) -> String {
        std::fs::write(path, format!("#!/bin/sh\n{text}\n")).expect("written");
        std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o755)).expect("executable");
        path.to_str().expect("UTF-8").to_owned()
    }

    #[tokio::test]
    async fn failing_script_keeps_the_record_of_an_older_instance() {
        let dir = tempfile::tempdir().expect("a directory");
        let at = |name: &str| dir.path().join(name);
        let ssh =
            Ssh { program: executable(&at("ssh"), "exec sh -s").into(), destination: "m1".into(), options: Vec::new() };
        let script_client = ScriptClient::new(ssh, executable(&at("control"), "exit 3"));
        let server = ServerName::new("pay").expect("a name");
        let started_servers = StartedServers::open(&at("memory")).expect("opened");
        started_servers.add(&server, FencingToken(1)).expect("recorded");
        let session_status = SessionStatus {
            validity: Validity::from_send(Moment::now(), Duration::from_secs(60)),
            over: false,
            held: Arc::default(),
            held_revision: Revision(0),
            orders: Revision(0),
            renewals: 0,
        };
        let (_sender, desired) = watch::channel(DesiredState::Run(Box::new(ServerSpec::new(["x"]))));
        let (_standing, session_status) = watch::channel(session_status);
        let (reports, mut reported) = mpsc::channel(8);
        let controller = ServerController {
            script_client,
            started_servers: started_servers.clone(),
            machine: MachineName::new("m1").expect("a name"),
            server: server.clone(),
            token: FencingToken(2),
            desired,
            session_status,
            reports,
            poll: Duration::from_millis(1),
        };
        let done = tokio::time::timeout(Duration::from_secs(60), controller.run()).await.expect("it is given up");
        assert!(done, "nothing is reported");
        let received = reported.recv().await;
        let Some(Command::ReportServer { token, report: ServerReport::NotStarted { why }, .. }) = received else {
            panic!("{received:?}")
        };
        assert!(token == FencingToken(2) && why.to_string().contains("exited with 3"), "{why}");
        assert_eq!(started_servers.token(&server), Some(FencingToken(1)), "the record of the older instance was lost");
    }
}
