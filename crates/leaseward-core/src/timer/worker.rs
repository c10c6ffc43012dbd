//! The loop that agents and programs share: it receives attempts, runs them and reports their results.
//!
//! Invariants:
//! - Each attempt starts at most once, because orders are requested by ascending revision.
//! - An attempt is reported only after it has stopped, unless a program's handler blocks beyond its timeout.
//! - Only an attempt that provably did not start is reported without a duration.
//! - A resumed session starts no attempt. It only sees to those of the earlier agent, and then ends.

use std::convert::Infallible;
use std::future::pending;
use std::time::Duration;

use leaseward_os::{Backoff, TaskSet};
use leaseward_raft_proto::net::wire::RpcRequest;
use leaseward_raft_proto::runtime::BoxedFuture;
use leaseward_state::timer::{AttemptReport, AttemptResult, Run, TimerCommand, TimerExtension, TimerPoll};
use leaseward_state::{Command, Reply, Revision, SessionId, TimerName};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};

use super::attempt::{Assignment, AttemptEnd, STOP_TIMEOUT, tail};
use super::stops::StopRequests;
use crate::client::Client;
use crate::client::clock::Moment;
use crate::client::keepalive::Keeper;
use crate::client::negotiate::polled;
use crate::error::Error;

/// A node answers a long poll within 10 s.
pub(crate) const POLL_TIMEOUT: Duration = Duration::from_secs(12);

/// The first and the longest pause before a failed request is repeated.
const RETRY_AFTER: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(1));

/// A node that withholds orders for this long is stalled or behind.
const ORDERS_TIMEOUT: Duration = Duration::from_millis(500);

/// How long a stopping worker waits for the cluster.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(1);

/// Results in one log entry.
const REPORTS_MAX: usize = 50;

/// The revision for the next poll, and the attempts to start.
type NewRuns = (Revision, Vec<(TimerName, Run, TimerExtension)>);

/// What differs between the worker of an agent and that of a program.
pub(crate) trait Executor: Sync {
    /// Returns the command that opens the worker's session.
    fn opening(&self) -> Command;

    /// Runs beside a session. A program keeps the cluster informed of the timers that it accepts.
    fn offer(&self, _client: &Client, _session: SessionId) -> impl Future<Output = Infallible> + Send {
        pending()
    }

    /// Runs an attempt, and returns once the worker is done with it.
    fn execute(&self, assignment: Assignment) -> BoxedFuture<'static, AttemptEnd>;

    /// Waits until the attempts in progress are to be left to the next agent.
    fn exiting(&self) -> impl Future<Output = ()> + Send {
        pending()
    }

    /// Is told that the cluster has recorded the end of these attempts.
    fn reported(&self, _session: SessionId, _reports: &[AttemptReport]) {}

    /// Is told that a session has ended.
    fn closed(&self, _session: SessionId) {}
}

/// Serves one session after another, until `stop` is cancelled.
pub(crate) async fn run(client: &Client, executor: &impl Executor, ttl: Duration, stop: &CancellationToken) {
    while !client.closed().is_cancelled()
        && let Some(keepalive) = stop.run_until_cancelled(open(client, executor.opening(), ttl)).await
    {
        serve(client, executor, keepalive, false, stop).await;
    }
}

/// Serves one session, until it ends or `stop` is cancelled. `is_resumed` says that an earlier agent opened it.
pub(crate) async fn serve(
    client: &Client,
    executor: &impl Executor,
    keepalive: Keeper,
    is_resumed: bool,
    stop: &CancellationToken,
) {
    let worker = Worker { client, keepalive, is_resumed, stopping: stop.child_token(), stops: StopRequests::default() };
    tokio::select! {
        () = client.closed().cancelled_owned() => {}
        () = worker.serve(executor) => {}
        never = worker.stops.follow(client, worker.keepalive.session()) => match never {},
        never = executor.offer(client, worker.keepalive.session()) => match never {},
    }
}

async fn open(client: &Client, command: Command, ttl: Duration) -> Keeper {
    loop {
        if let (sent, Some(Reply::Session(session))) = deliver(client, command.clone()).await {
            return Keeper::start(client.clone(), session, ttl, sent);
        }
        sleep(RETRY_AFTER.1).await;
    }
}

/// Repeats a command until it is applied. Returns when the last try was sent, and the reply unless the command's
/// session has ended.
pub(super) async fn deliver(client: &Client, command: Command) -> (Moment, Option<Reply>) {
    let (mut backoff, mut has_warned) = (Backoff::new(RETRY_AFTER.0, RETRY_AFTER.1), false);
    loop {
        let (sent, request) = (Moment::now(), command.name());
        match client.write(command.clone()).await {
            Ok(reply) => return (sent, Some(reply)),
            Err(Error::Refused(leaseward_state::Refusal::NoSession { .. })) => return (sent, None),
            Err(error) if error.is_retryable() || std::mem::replace(&mut has_warned, true) => {
                debug!(%error, request, "a timer worker's request failed; retrying");
            }
            Err(error) => warn!(%error, request, "the cluster refused a timer worker's request; retrying"),
        }
        sleep(backoff.fail()).await;
    }
}

/// One session of a worker.
struct Worker<'a> {
    client: &'a Client,
    keepalive: Keeper,
    is_resumed: bool,
    stopping: CancellationToken,
    stops: StopRequests,
}

impl Worker<'_> {
    async fn serve(&self, executor: &impl Executor) {
        let (results, queue) = mpsc::unbounded_channel();
        let work = async {
            let (has_detached, ()) = tokio::join!(self.work(executor, results), self.report(executor, queue));
            if !has_detached {
                deliver(self.client, Command::EndSession { session: self.keepalive.session() }).await;
                executor.closed(self.keepalive.session());
            }
        };
        // What is not reported by then expires with the session.
        let leave_timeout = async {
            self.stopping.run_until_cancelled(self.keepalive.session_status().wait_for(|status| status.over)).await;
            self.stopping.cancel();
            sleep(STOP_TIMEOUT + LEAVE_TIMEOUT + self.client.allowance()).await;
        };
        tokio::select! {
            () = work => {}
            () = leave_timeout => if self.keepalive.session_status().borrow().over {
                executor.closed(self.keepalive.session());
            },
        }
    }

    /// Returns whether it has left an attempt to the next agent.
    async fn work(&self, executor: &impl Executor, results: mpsc::UnboundedSender<AttemptReport>) -> bool {
        let (mut seen_revision, mut attempts, detach) = (Revision(0), TaskSet::new(), CancellationToken::new());
        let mut start = |(revision, orders): NewRuns| {
            while attempts.try_join_next().is_some() {}
            for (timer, run, extension) in orders {
                let assignment = Assignment {
                    timer,
                    run,
                    extension,
                    session: self.keepalive.session(),
                    is_inherited: self.is_resumed,
                    status: self.keepalive.session_status(),
                    stop_budget: (self.keepalive.ttl() / 4).min(Duration::from_secs(1)),
                    stopping: self.stopping.clone(),
                    detach: detach.clone(),
                    stops: self.stops.subscribe(),
                };
                let (work, results) = (executor.execute(assignment.clone()), results.clone());
                attempts.spawn(async move { attempt(assignment, work).await.map(|report| drop(results.send(report))) });
            }
            revision
        };
        let is_behind =
            |seen| self.keepalive.session_status().borrow().held.values().any(|token| token.revision() > seen);

        if self.is_resumed {
            // The first renewal lists the attempts. Without that list, the session would end under a running job.
            self.keepalive.session_status().wait_for(|status| status.renewals > 0).await.ok();
        }
        while (!self.is_resumed || is_behind(seen_revision))
            && let Some(orders) = self.stopping.run_until_cancelled(self.orders(seen_revision)).await
        {
            seen_revision = start(orders);
        }

        // Attempts that were assigned meanwhile are returned, or they would count as lost.
        self.withdraw().await;
        self.keepalive.renewed(LEAVE_TIMEOUT + self.client.allowance()).await;
        while is_behind(seen_revision) {
            seen_revision = start(self.orders(seen_revision).await);
        }
        drop(results);

        // The last renewal gives the next agent a whole TTL to adopt the attempts.
        let last_renewal = async {
            executor.exiting().await;
            self.keepalive.renewed(LEAVE_TIMEOUT + self.client.allowance()).await;
            detach.cancel();
            pending().await
        };
        let ended = async {
            let mut has_detached = false;
            while let Some(reported) = attempts.join_next().await {
                has_detached |= matches!(reported, Ok(None));
            }
            has_detached
        };
        tokio::select! {
            biased;
            has_detached = ended => has_detached,
            never = last_renewal => never,
        }
    }

    async fn withdraw(&self) {
        let withdrawal = deliver(self.client, TimerCommand::Withdraw(self.keepalive.session()).into());
        self.client.within(LEAVE_TIMEOUT, withdrawal).await;
    }

    async fn orders(&self, seen_revision: Revision) -> NewRuns {
        let request = RpcRequest::Poll(TimerPoll(self.keepalive.session(), seen_revision).into());
        let mut backoff = Backoff::new(RETRY_AFTER.0, RETRY_AFTER.1);
        loop {
            let turn = self.client.turn();
            // Renewals reveal new grants, so they expose a node that fails to deliver the orders.
            let overdue = async {
                self.keepalive.session_status().wait_for(|status| status.held_revision > seen_revision).await.ok();
                sleep(ORDERS_TIMEOUT + self.client.allowance()).await;
            };
            let poll = async { polled::<TimerPoll>(self.client.ask_once(&request, POLL_TIMEOUT).await?) };

            tokio::select! {
                biased;
                response = poll => match response {
                    Ok(orders) => {
                        let mut extensions = orders.timer_extensions();
                        let (revision, runs) = orders.read();
                        let extended = |(at, (timer, run))| (timer, run, extensions.remove(&at).unwrap_or_default());
                        return (revision, runs.into_iter().enumerate().map(extended).collect());
                    }
                    Err(error) => debug!(%error, "failed to poll for timer runs; retrying"),
                },
                () = overdue => debug!("node has not delivered new timer runs; trying another"),
            }

            self.client.rotate(turn).await;
            sleep(backoff.fail()).await;
        }
    }

    async fn report(&self, executor: &impl Executor, mut queue: mpsc::UnboundedReceiver<AttemptReport>) {
        let mut reports = Vec::new();
        while queue.recv_many(&mut reports, REPORTS_MAX).await > 0 {
            if self.stopping.is_cancelled() {
                // Otherwise the retries could be assigned to this worker again.
                self.withdraw().await;
            }
            deliver(self.client, TimerCommand::Finish(self.keepalive.session(), reports.clone()).into()).await;
            executor.reported(self.keepalive.session(), &reports);
            reports.clear();
        }
    }
}

/// Returns the attempt's report, or `None` if it goes on without this worker.
async fn attempt(assignment: Assignment, work: BoxedFuture<'static, AttemptEnd>) -> Option<AttemptReport> {
    let may_run = assignment.is_inherited || assignment.may_start().await;
    let started = Instant::now();
    let ending = if may_run { work.await } else { AttemptEnd::NotStarted(String::new()) };
    let result = match ending {
        AttemptEnd::Ended(result) => {
            AttemptResult { duration_ms: result.duration_ms.or(Some(super::millis(started.elapsed()))), ..result }
        }
        AttemptEnd::NotStarted(output) => AttemptResult { output, ..AttemptResult::not_started() },
        AttemptEnd::Detached => return None,
    };
    let result = AttemptResult { output: tail(&result.output), ..result };
    Some(AttemptReport { timer: assignment.timer, token: assignment.run.attempt.token, result })
}
