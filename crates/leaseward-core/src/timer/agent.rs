//! The timer worker of an agent. Each command runs under a shim with the deadline of the worker's session.
//!
//! An agent opens that session only once a timer's command may run on its machine. When the agent exits, its commands
//! go on. The next agent resumes the session until they have ended, and opens another one for new runs.

mod command;
mod sessions;

use std::convert::Infallible;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use leaseward_os::TaskSet;
use leaseward_raft::net::wire::timer::{TimerQuery, TimerResponse};
use leaseward_raft::net::wire::{RpcRequest, RpcResponse};
use leaseward_raft::runtime::BoxedFuture;
use leaseward_state::server::FenceLevel;
use leaseward_state::timer::{AttemptReport, TimerCommand};
use leaseward_state::{Command, MachineName, SessionId};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use self::sessions::Sessions;
use crate::client::Client;
use crate::client::keepalive::KeeperOptions;
use crate::machine::resume::resume;
use crate::machine::sets::SharedSets;
use crate::machine::{AgentConfig, AgentContext};
use crate::timer::attempt::{Assignment, AttemptEnd};
use crate::timer::worker::{
    Executor, POLL_TIMEOUT, {self},
};

/// The pause after a failed poll.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// How long the worker waits for the machine's session to get a longer TTL from the settings.
const TTL_CHANGE_TIMEOUT: Duration = Duration::from_secs(3);

/// Runs until `stop` is cancelled, and the commands have ended or are left to the next agent.
pub(crate) fn run(session: &AgentContext<'_>, stop: CancellationToken) -> impl Future<Output = ()> + use<> {
    let (client, is_first, mut ttls) = (session.client.clone(), session.is_first, session.keepalive.ttls());
    let sessions = Sessions::new(&session.config.run_dir, session.keepalive.session(), session.keepalive.ttl());
    let (config, fence, exiting) = (session.config.clone().into(), session.fence, session.exiting.clone());
    let mut commands = Commands { config, fence, sessions, sets: session.sets.clone(), exiting };
    async move {
        let mut resumed = TaskSet::new();
        let inherited = if is_first { stop.run_until_cancelled(commands.sessions.inherit()).await } else { None };
        for (session, ttl) in inherited.into_iter().flatten() {
            resumed.spawn(commands.clone().finish(client.another_at_same_node(), session, ttl, stop.clone()));
        }

        stop.run_until_cancelled(until_needed(client.sharing(), &commands.config.machine)).await;
        // The worker's session gets the TTL that the machine's session has at that moment, and keeps it.
        let has_ttl = timeout(TTL_CHANGE_TIMEOUT, ttls.wait_for(|ttl| *ttl >= commands.config.ttl));
        stop.run_until_cancelled(async { has_ttl.await.is_ok() }).await;
        commands.sessions.ttl = *ttls.borrow();

        // A separate connection, because orders and results can be large.
        worker::run(&client.another_at_same_node(), &commands, commands.sessions.ttl, &stop).await;
        resumed.join_all().await;
    }
}

/// Waits until a timer can run on this machine.
pub(crate) async fn until_needed(client: Client, machine: &MachineName) {
    let request = RpcRequest::Timers(TimerQuery::Needed(machine.clone()));
    loop {
        let poll = async { client.long_poll(&client.connection().await.ok()?, &request, POLL_TIMEOUT).await.ok() };
        match poll.await {
            Some((RpcResponse::Timers(TimerResponse::Needed(true)), _)) => return,
            Some((RpcResponse::Timers(_), _)) => {}
            _ => sleep(RETRY_AFTER).await,
        }
    }
}

/// The timer worker for one session of the machine.
#[derive(Clone)]
struct Commands {
    config: Arc<AgentConfig>,
    fence: FenceLevel,
    sessions: Sessions,
    sets: watch::Receiver<SharedSets>,
    exiting: CancellationToken,
}

impl Commands {
    /// Resumes the session of an earlier agent, and reports its attempts as they end.
    async fn finish(self, client: Client, session: SessionId, ttl: Duration, stop: CancellationToken) {
        match stop.run_until_cancelled(resume(&client, session, ttl, KeeperOptions::default())).await {
            Some(Some(keepalive)) => worker::serve(&client, &self, keepalive, true, &stop).await,
            Some(None) => self.closed(session),
            None => {}
        }
    }
}

impl Executor for Commands {
    fn opening(&self) -> Command {
        TimerCommand::OpenWorker { machine: self.config.machine.clone(), parent: self.sessions.parent }.into()
    }

    /// Records even an idle session, so that the next agent can return the attempts that it got after a crash.
    async fn offer(&self, _: &Client, session: SessionId) -> Infallible {
        self.sessions.record(session).await.ok();
        pending().await
    }

    fn execute(&self, assignment: Assignment) -> BoxedFuture<'static, AttemptEnd> {
        Box::pin(command::run(self.clone(), assignment))
    }

    async fn exiting(&self) {
        self.exiting.cancelled().await;
    }

    fn reported(&self, session: SessionId, reports: &[AttemptReport]) {
        for report in reports {
            self.sessions.job(session, &report.timer, report.token).remove();
        }
    }

    fn closed(&self, session: SessionId) {
        self.sessions.remove(session);
    }
}
