//! The loop that agents and programs share: it receives attempts, runs them and reports their results.
//!
//! Invariants:
//! - Each attempt starts at most once, because orders are requested by ascending revision.
//! - An attempt is reported only after it has stopped, unless a program's handler blocks beyond its timeout.

use std::convert::Infallible;
use std::future::pending;
use std::time::Duration;

use leaseward_os::internal::{Backoff, TaskSet};
use leaseward_raft_proto::net::wire::timer::{TimerQuery, TimerResponse};
use leaseward_raft_proto::net::wire::{RpcRequest, RpcResponse};
use leaseward_raft_proto::runtime::BoxedFuture;
use leaseward_state::internal::TimerPoll;
use leaseward_state::timer::{AttemptReport, AttemptResult, Outcome, Run, TimerCommand};
use leaseward_state::{Command, Reply, Revision, SessionId, TimerName};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};

use super::attempt::{Assignment, STOP_TIMEOUT, tail};
use super::stops::StopRequests;
use crate::client::Client;
use crate::client::clock::Moment;
use crate::client::keepalive::Keeper;
use crate::client::negotiate::unexpected;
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

/// What differs between the worker of an agent and that of a program.
pub(crate) trait Executor: Sync {
    /// Returns the command that opens the worker's session.
    fn opening(&self) -> Command;

    /// Keeps the cluster informed of the timers that the session accepts.
    fn offer(&self, _client: &Client, _session: SessionId) -> impl Future<Output = Infallible> + Send {
        pending()
    }

    /// Runs an attempt, and returns once it has stopped.
    fn execute(&self, assignment: Assignment) -> BoxedFuture<'static, AttemptResult>;
}

/// Serves one session after another, until `stop` is cancelled.
pub(crate) async fn run(client: &Client, executor: &impl Executor, ttl: Duration, stop: &CancellationToken) {
    while let Some(keeper) = stop.run_until_cancelled(open(client, executor.opening(), ttl)).await {
        let worker = Worker { client, keeper, stopping: stop.child_token(), stops: StopRequests::default() };
        tokio::select! {
            () = client.closed().cancelled_owned() => return,
            () = worker.serve(executor) => {}
            never = worker.stops.follow(client, worker.keeper.session()) => match never {},
            never = executor.offer(client, worker.keeper.session()) => match never {},
        }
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
    keeper: Keeper,
    stopping: CancellationToken,
    stops: StopRequests,
}

impl Worker<'_> {
    async fn serve(&self, executor: &impl Executor) {
        let (results, queue) = mpsc::unbounded_channel();
        let work = async {
            tokio::join!(self.work(executor, results), self.report(queue));
            deliver(self.client, Command::EndSession { session: self.keeper.session() }).await;
        };
        // What is not reported by then expires with the session.
        let leave_timeout = async {
            self.stopping.run_until_cancelled(self.keeper.session_status().wait_for(|status| status.over)).await;
            self.stopping.cancel();
            sleep(STOP_TIMEOUT + LEAVE_TIMEOUT + self.client.allowance()).await;
        };
        tokio::select! {
            () = work => {}
            () = leave_timeout => {}
        }
    }

    async fn work(&self, executor: &impl Executor, results: mpsc::UnboundedSender<AttemptReport>) {
        let (mut seen_revision, mut attempts) = (Revision(0), TaskSet::new());
        let mut start = |(revision, orders): (Revision, Vec<(TimerName, Run)>)| {
            while attempts.try_join_next().is_some() {}
            for (timer, run) in orders {
                let (status, stopping) = (self.keeper.session_status(), self.stopping.clone());
                let stop_budget = (self.keeper.ttl() / 4).min(Duration::from_secs(1));
                let assignment =
                    Assignment { timer, run, status, stop_budget, stopping, stops: self.stops.subscribe() };
                let (work, results) = (executor.execute(assignment.clone()), results.clone());
                attempts.spawn(async move { results.send(attempt(assignment, work).await).ok() });
            }
            revision
        };

        while let Some(orders) = self.stopping.run_until_cancelled(self.orders(seen_revision)).await {
            seen_revision = start(orders);
        }

        // Attempts that were assigned meanwhile are returned, or their retries would wait for a TTL.
        self.withdraw().await;
        self.keeper.renewed(LEAVE_TIMEOUT + self.client.allowance()).await;
        while self.keeper.session_status().borrow().held.values().any(|token| token.revision() > seen_revision) {
            seen_revision = start(self.orders(seen_revision).await);
        }
        while attempts.join_next().await.is_some() {}
    }

    async fn withdraw(&self) {
        let withdrawal = deliver(self.client, TimerCommand::Withdraw(self.keeper.session()).into());
        self.client.within(LEAVE_TIMEOUT, withdrawal).await;
    }

    async fn orders(&self, seen_revision: Revision) -> (Revision, Vec<(TimerName, Run)>) {
        let request = RpcRequest::Timers(TimerQuery::Orders(self.keeper.session(), seen_revision));
        let mut backoff = Backoff::new(RETRY_AFTER.0, RETRY_AFTER.1);
        loop {
            let turn = self.client.turn();
            // Renewals reveal new grants, so they expose a node that fails to deliver the orders.
            let overdue = async {
                self.keeper.session_status().wait_for(|status| status.held_revision > seen_revision).await.ok();
                sleep(ORDERS_TIMEOUT + self.client.allowance()).await;
            };
            let poll = async {
                match self.client.ask_once(&request, POLL_TIMEOUT).await? {
                    RpcResponse::Timers(TimerResponse::Orders(revision, runs)) => {
                        self.client
                            .with_extensions((revision, runs), TimerPoll(self.keeper.session(), seen_revision))
                            .await
                    }
                    other => Err(unexpected(&other)),
                }
            };

            tokio::select! {
                biased;
                response = poll => match response {
                    Ok((orders, _)) => return orders,
                    Err(error) => debug!(%error, "failed to poll for timer runs; retrying"),
                },
                () = overdue => debug!("node has not delivered new timer runs; trying another"),
            }

            self.client.rotate(turn).await;
            sleep(backoff.fail()).await;
        }
    }

    async fn report(&self, mut queue: mpsc::UnboundedReceiver<AttemptReport>) {
        let mut reports = Vec::new();
        while queue.recv_many(&mut reports, REPORTS_MAX).await > 0 {
            if self.stopping.is_cancelled() {
                // Otherwise the retries could be assigned to this worker again.
                self.withdraw().await;
            }
            deliver(self.client, TimerCommand::Finish(self.keeper.session(), std::mem::take(&mut reports)).into())
                .await;
        }
    }
}

async fn attempt(assignment: Assignment, work: BoxedFuture<'static, AttemptResult>) -> AttemptReport {
    let result = if assignment.may_start().await {
        let started = Instant::now();
        let result = work.await;
        let duration_ms = started.elapsed().as_millis().try_into().ok();
        AttemptResult { duration_ms, output: tail(&result.output), ..result }
    } else {
        Outcome::Interrupted.into()
    };
    AttemptReport { timer: assignment.timer, token: assignment.run.attempt.token, result }
}
