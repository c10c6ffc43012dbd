//! Runs a program's timer handlers. All handlers of a cluster handle with the same TTL share one session.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, SystemTime};

use leaseward_raft_proto::runtime::BoxedFuture;
use leaseward_state::timer::{AttemptResult, Occurrence, Outcome, TimerCommand};
use leaseward_state::{Command, FencingToken, Refusal, SessionId, TimerName};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::{AbortOnDropHandle, TaskTracker};

use super::attempt::{Assignment, STOP_WITHIN};
use super::calendar::run_id;
use super::worker::{self, Executor};
use crate::BoxError;
use crate::client::Client;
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

#[derive(Clone)]
struct Registration {
    handler: Handler,
    stop: CancellationToken,
    attempts: TaskTracker,
}

/// A running worker. It stops when its last [`TimerHandle`] is dropped.
struct Running {
    registered: watch::Sender<BTreeMap<TimerName, Registration>>,
    task: JoinHandle<()>,
    stop: DropGuard,
}

/// The workers of a cluster handle, by TTL.
#[derive(Clone, Default)]
pub(crate) struct Workers(Arc<Mutex<BTreeMap<Duration, Weak<Running>>>>);

impl Workers {
    fn get(&self, client: &Client, name: String, ttl: Duration) -> Arc<Running> {
        let mut workers = self.0.lock().expect("lock is not poisoned");
        if let Some(running) = workers.get(&ttl).and_then(Weak::upgrade) {
            return running;
        }
        let (registered, receiver) = watch::channel(BTreeMap::new());
        let executor = Handlers { name, ttl, registered: receiver, offered: watch::Sender::default() };
        let (stop, guard, client) = (client.closing(), client.work_guard(), client.another());
        let stopped = stop.clone();
        let task = tokio::spawn(async move {
            worker::run(&client, &executor, ttl, &stopped).await;
            drop(guard);
        });
        let running = Arc::new(Running { registered, task, stop: stop.drop_guard() });
        workers.insert(ttl, Arc::downgrade(&running));
        running
    }

    pub(super) fn register(
        &self,
        (client, name, ttl): (&Client, String, Duration),
        timer: TimerName,
        handler: Handler,
    ) -> Result<TimerHandle> {
        let worker = self.get(client, name, ttl);
        let own = Registration { handler, stop: client.closing(), attempts: TaskTracker::new() };
        let is_new = worker
            .registered
            .send_if_modified(|all| !all.contains_key(&timer) && all.insert(timer.clone(), own.clone()).is_none());
        if !is_new {
            let why = "this cluster handle already has a handler for it: stop that one first".into();
            return Err(Refusal::InUse { kind: "timer".into(), name: timer.to_string(), why }.into());
        }
        Ok(TimerHandle { timer, own, worker })
    }
}

/// A registered timer handler. Dropping it does what [`TimerHandle::stop`] does, in the background.
#[must_use = "the handler is unregistered when its handle is dropped"]
pub struct TimerHandle {
    timer: TimerName,
    own: Registration,
    worker: Arc<Running>,
}

impl std::fmt::Debug for TimerHandle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("TimerHandle").field(&self.timer).finish()
    }
}

impl TimerHandle {
    /// Unregisters the handler; the timer stays defined. An attempt in progress gets 2 s to finish, and is otherwise
    /// dropped and retried by another worker. Cancel safe.
    pub async fn stop(self) {
        let (attempts, worker) = (self.own.attempts.clone(), Arc::clone(&self.worker));
        drop(self);
        if let Some(Running { task, stop, .. }) = Arc::into_inner(worker) {
            drop(stop);
            task.await.ok();
        }
        attempts.close();
        attempts.wait().await;
    }
}

impl Drop for TimerHandle {
    fn drop(&mut self) {
        self.own.stop.cancel();
        self.worker.registered.send_modify(|all| drop(all.remove(&self.timer)));
    }
}

struct Handlers {
    name: String,
    ttl: Duration,
    registered: watch::Receiver<BTreeMap<TimerName, Registration>>,
    /// Changes when an offer has been committed.
    offered: watch::Sender<()>,
}

impl Executor for Handlers {
    fn opening(&self) -> Command {
        Command::OpenSession { name: self.name.clone(), ttl_ms: super::millis(self.ttl) }
    }

    async fn offer(&self, client: &Client, session: SessionId) -> Infallible {
        let mut registered = self.registered.clone();
        for sequence in 0.. {
            let timers = registered.borrow_and_update().keys().cloned().collect();
            worker::deliver(client, TimerCommand::Offer { session, sequence, timers }.into()).await;
            self.offered.send_replace(());
            if registered.changed().await.is_err() {
                break;
            }
        }
        std::future::pending().await
    }

    fn execute(&self, assignment: Assignment) -> BoxedFuture<'static, AttemptResult> {
        let registered = self.registered.borrow();
        let Some(own) = registered.get(&assignment.timer) else {
            // Until the next offer, the leader would assign the retry to this worker again.
            let mut offered = self.offered.subscribe();
            return Box::pin(async move {
                timeout(assignment.stop_budget, offered.changed()).await.ok();
                Outcome::Interrupted.into()
            });
        };
        let assignment = Assignment { stopping: own.stop.clone(), ..assignment };
        Box::pin(own.attempts.track_future(call(Arc::clone(&own.handler), assignment)))
    }
}

async fn call(handler: Handler, assignment: Assignment) -> AttemptResult {
    let (attempt, ended) = (&assignment.run.attempt, CancellationToken::new());
    let run = TimerRun {
        id: run_id(&assignment.timer, attempt.occurrence),
        attempt: attempt.number,
        token: attempt.token,
        due: match attempt.occurrence {
            Occurrence::Scheduled(due) => SystemTime::UNIX_EPOCH.checked_add(Duration::from_millis(due.0)),
            Occurrence::Manual(_) => None,
        },
        assignment: assignment.clone(),
        ended: ended.clone(),
    };
    let (ended, guarded) = (ended.drop_guard(), assignment.clone());
    // The lease is checked before each poll, so a handler does not resume after its process was paused.
    let mut task = AbortOnDropHandle::new(tokio::spawn(async move {
        tokio::select! {
            biased;
            () = guarded.lost() => None,
            result = async { handler(run).await } => Some(result),
        }
    }));
    let must_stop = async {
        let why = assignment.must_stop(Instant::now()).await;
        if why == Outcome::Interrupted {
            tokio::select! {
                _ = timeout(STOP_WITHIN, assignment.lost()) => {}
                () = assignment.stopped() => {}
            }
        }
        why
    };
    let (result, stopped) = tokio::select! {
        result = &mut task => (result, None),
        why = must_stop => {
            drop(ended);
            task.abort();
            (task.await, Some(why))
        }
    };
    let (outcome, output) = match result {
        Ok(Some(Ok(()))) => return Outcome::Succeeded.into(),
        Ok(Some(Err(error))) => {
            let is_lost = error.downcast_ref::<LeaseLost>().is_some_and(|lost| lost.token == attempt.token);
            (if is_lost { Outcome::Interrupted } else { Outcome::Failed }, error.to_string())
        }
        Err(error) if error.is_panic() => (Outcome::Failed, error.to_string()),
        Ok(None) | Err(_) => (Outcome::Interrupted, String::new()),
    };
    AttemptResult { output, ..stopped.unwrap_or(outcome).into() }
}
