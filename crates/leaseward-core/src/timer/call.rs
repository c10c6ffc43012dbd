//! Runs one attempt's handler on the program's runtime, and supervises it from the renewal thread.
//!
//! Invariants:
//! - A handler that blocks keeps its attempt until one TTL after the timeout.
//! - A handler never starts after its attempt has been given back.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use leaseward_raft_proto::runtime::BoxedFuture;
use leaseward_state::FencingToken;
use leaseward_state::timer::{AttemptResult, Occurrence, Outcome};
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tracing::error;

use super::attempt::{Assignment, AttemptEnd, STOP_TIMEOUT};
use super::calendar::run_id;
use crate::BoxError;
use crate::error::{LeaseLost, LostReason, Result};

pub(super) type Handler = Arc<dyn Fn(TimerRun) -> BoxedFuture<'static, Result<(), BoxError>> + Send + Sync>;

/// One attempt of a timer's run, as its handler sees it.
#[derive(Debug, Clone)]
pub struct TimerRun {
    /// The run's ID. A retry has the same one, so use it to make the work idempotent.
    pub id: String,
    /// The attempt's number, from 1.
    pub attempt: u32,
    /// The fencing token, which grows with every attempt of the timer.
    pub token: FencingToken,
    /// When the run was due, or `None` for a manual run.
    pub due: Option<SystemTime>,
    assignment: Assignment,
    ended: CancellationToken,
}

impl TimerRun {
    fn new(assignment: Assignment, ended: CancellationToken) -> Self {
        let attempt = &assignment.run.attempt;
        let due = match attempt.occurrence {
            Occurrence::Scheduled(due) => SystemTime::UNIX_EPOCH.checked_add(Duration::from_millis(due.0)),
            Occurrence::Manual(_) => None,
        };
        let id = run_id(&assignment.timer, attempt.occurrence);
        Self { id, attempt: attempt.number, token: attempt.token, due, assignment, ended }
    }

    /// Checks that the attempt may continue. Blocking code and spawned tasks must call it, since they are not dropped
    /// with the handler's future.
    ///
    /// # Errors
    /// [`LeaseLost`] once the attempt has ended, timed out, been stopped or lost its lease.
    pub fn check(&self) -> Result<(), LeaseLost> {
        let reason = match self.assignment.remaining() {
            None => LostReason::Revoked,
            Some(left) if left <= self.assignment.stop_budget => LostReason::Expired,
            Some(_) if self.ended.is_cancelled() => LostReason::Released,
            Some(_) => return Ok(()),
        };
        Err(LeaseLost { lease: self.assignment.timer.lease(), token: self.token, reason })
    }
}

/// The task of a handler.
pub(super) type HandlerTask = AbortOnDropHandle<AttemptResult>;

/// Runs an attempt on `host`. Returns its result, and the handler's task if that is blocked and could not be stopped.
pub(super) async fn call(
    host: &Handle,
    handler: Handler,
    assignment: &Assignment,
    ttl: Duration,
) -> (AttemptEnd, Option<HandlerTask>) {
    let (ended, (starts, mut started)) = (CancellationToken::new(), oneshot::channel());
    let run = TimerRun::new(assignment.clone(), ended.clone());
    let (ended, mut task) = (ended.drop_guard(), AbortOnDropHandle::new(host.spawn(handle(handler, run, starts))));

    // If the runtime is blocked already, another program can do the run sooner.
    if timeout(ttl, &mut started).await.is_err() {
        started.close();
        if started.try_recv().is_err() {
            return (AttemptEnd::NotStarted(String::new()), Some(task));
        }
    }

    let began = Instant::now();
    let (joined, stopped) = tokio::select! {
        joined = &mut task => (joined, None),
        reason = must_stop(assignment, began) => {
            // From here on `check` fails, which is how blocking code learns of the end.
            drop(ended);
            task.abort();
            let left = assignment.timeout().saturating_sub(began.elapsed()) + ttl;
            let Ok(joined) = timeout(left, &mut task).await else {
                let output = "the handler is still blocked after its timeout, and may overlap with the next attempt";
                error!(timer = %assignment.timer, "{output}; raise the timeout, or call `TimerRun::check`");
                return (AttemptEnd::Ended(AttemptResult { output: output.to_owned(), ..reason.into() }), Some(task));
            };
            (joined, Some(reason))
        }
    };

    let result = joined.unwrap_or_else(|error| match error.is_panic() {
        true => AttemptResult { output: error.to_string(), ..Outcome::Failed.into() },
        false => Outcome::Interrupted.into(),
    });
    let outcome = stopped.filter(|_| result.outcome != Outcome::Succeeded).unwrap_or(result.outcome);
    (AttemptEnd::Ended(AttemptResult { outcome, ..result }), None)
}

/// Waits until the handler must be dropped, and returns why. A worker that stops first gives it time to finish.
async fn must_stop(assignment: &Assignment, began: Instant) -> Outcome {
    let reason = assignment.must_stop(began.elapsed()).await;
    if reason == Outcome::Interrupted {
        tokio::select! {
            _ = timeout(STOP_TIMEOUT, assignment.lost()) => {}
            () = assignment.stopped() => {}
        }
    }
    reason
}

/// The part that runs on the program's runtime.
async fn handle(handler: Handler, run: TimerRun, starts: oneshot::Sender<()>) -> AttemptResult {
    if starts.send(()).is_err() {
        return Outcome::Interrupted.into();
    }
    let (assignment, token) = (run.assignment.clone(), run.token);
    let result = tokio::select! {
        biased;
        // The lease is checked before each poll, so a handler does not resume after its process was paused.
        () = assignment.lost() => return Outcome::Interrupted.into(),
        // The timeout also counts by the program's clock, which a test may advance.
        result = timeout(assignment.timeout(), async { handler(run).await }) => result,
    };
    match result {
        Ok(Ok(())) => Outcome::Succeeded.into(),
        Ok(Err(error)) => {
            let is_lost = error.downcast_ref::<LeaseLost>().is_some_and(|lost| lost.token == token);
            let outcome = if is_lost { Outcome::Interrupted } else { Outcome::Failed };
            AttemptResult { output: error.to_string(), ..outcome.into() }
        }
        Err(_) => Outcome::TimedOut.into(),
    }
}
