//! Runs a program's timer handlers. All handlers of a cluster handle with the same TTL share one session.
//!
//! The worker runs on the renewal thread, and only the handlers run on the program's runtime.
//!
//! Invariant: the session outlives blocking code, so the worker offers only the timers that the program can run now.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use leaseward_os::spawn;
use leaseward_raft_proto::runtime::BoxedFuture;
use leaseward_state::timer::TimerCommand;
use leaseward_state::{Command, Refusal, SessionId, TimerName};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;

use super::attempt::{Assignment, AttemptEnd};
use super::call::{Handler, call};
use super::worker::{
    Executor, {self},
};
use crate::client::Client;
use crate::client::host_runtime::HostRuntime;
use crate::error::Result;

#[derive(Clone)]
struct Registration {
    handler: Handler,
    stop: CancellationToken,
    attempts: TaskTracker,
}

/// A running worker. It stops when its last [`TimerHandle`] is dropped.
struct RunningWorker {
    registered: watch::Sender<BTreeMap<TimerName, Registration>>,
    task: JoinHandle<()>,
    stop: DropGuard,
}

/// The workers of a cluster handle, by TTL.
#[derive(Clone, Default)]
pub(crate) struct Workers(Arc<Mutex<BTreeMap<Duration, Weak<RunningWorker>>>>);

impl Workers {
    fn get(&self, client: &Client, name: String, ttl: Duration) -> Arc<RunningWorker> {
        let mut workers = self.0.lock().expect("lock is not poisoned");
        if let Some(running) = workers.get(&ttl).and_then(Weak::upgrade) {
            return running;
        }
        let (registered, receiver) = watch::channel(BTreeMap::new());
        let (host, (blocked, offered)) = (HostRuntime::current(), Default::default());
        let executor = Handlers { name, ttl, host, registered: receiver, blocked, offered };
        let (stop, guard, client) = (client.closing(), client.work_guard(), client.another());
        let stopped = stop.clone();
        let task = client.renewal_runtime().spawn(async move {
            executor.run(&client, &stopped).await;
            drop(guard);
        });
        let running = Arc::new(RunningWorker { registered, task, stop: stop.drop_guard() });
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
        let registration = Registration { handler, stop: client.closing(), attempts: TaskTracker::new() };
        let is_new = worker.registered.send_if_modified(|all| {
            !all.contains_key(&timer) && all.insert(timer.clone(), registration.clone()).is_none()
        });
        if !is_new {
            let why = "this cluster handle already has a handler for it: stop that one first".into();
            return Err(Refusal::InUse { kind: "timer".into(), name: timer.to_string(), why }.into());
        }
        Ok(TimerHandle { timer, registration, worker })
    }
}

/// A registered timer handler. Dropping it does what [`TimerHandle::stop`] does, in the background.
#[must_use = "the handler is unregistered when its handle is dropped"]
pub struct TimerHandle {
    timer: TimerName,
    registration: Registration,
    worker: Arc<RunningWorker>,
}

impl std::fmt::Debug for TimerHandle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("TimerHandle").field(&self.timer).finish()
    }
}

impl TimerHandle {
    /// Unregisters the handler; the timer stays defined. An attempt in progress gets 2 s to finish, and is otherwise
    /// dropped. Another worker then repeats the run if the timer's `retries` allow it. Cancel safe.
    pub async fn stop(self) {
        let (attempts, worker) = (self.registration.attempts.clone(), Arc::clone(&self.worker));
        drop(self);
        if let Some(RunningWorker { task, stop, .. }) = Arc::into_inner(worker) {
            drop(stop);
            task.await.ok();
        }
        attempts.close();
        attempts.wait().await;
    }
}

impl Drop for TimerHandle {
    fn drop(&mut self) {
        self.registration.stop.cancel();
        self.worker.registered.send_modify(|timers| drop(timers.remove(&self.timer)));
    }
}

struct Handlers {
    name: String,
    ttl: Duration,
    host: HostRuntime,
    registered: watch::Receiver<BTreeMap<TimerName, Registration>>,
    blocked: watch::Sender<RunBlocker>,
    /// The timers of the last committed offer.
    offered: watch::Sender<BTreeSet<TimerName>>,
}

/// What keeps a program from taking runs.
#[derive(Default)]
struct RunBlocker {
    is_runtime_hung: bool,
    /// The timers whose handlers have outlived their attempts.
    timers: BTreeSet<TimerName>,
}

impl Handlers {
    async fn run(&self, client: &Client, stop: &CancellationToken) {
        let set_hung = |now| self.blocked.send_modify(|blocked| blocked.is_runtime_hung = now);
        tokio::select! {
            biased;
            () = self.host.gone.cancelled() => {}
            never = self.host.watch_stalls(self.ttl, "it takes no further timer runs", set_hung) => match never {},
            () = worker::run(client, self, self.ttl, stop) => {}
        }
    }

    fn available(&self) -> BTreeSet<TimerName> {
        let (registered, blocked) = (self.registered.borrow(), self.blocked.borrow());
        registered.keys().filter(|timer| !blocked.is_runtime_hung && !blocked.timers.contains(timer)).cloned().collect()
    }
}

impl Executor for Handlers {
    fn opening(&self) -> Command {
        Command::OpenSession { name: self.name.clone(), ttl_ms: super::millis(self.ttl) }
    }

    async fn offer(&self, client: &Client, session: SessionId) -> Infallible {
        let (mut registered, mut blocked) = (self.registered.clone(), self.blocked.subscribe());
        for sequence in 0.. {
            registered.mark_unchanged();
            let available = self.available();
            let timers = available.iter().cloned().collect();
            worker::deliver(client, TimerCommand::Offer { session, sequence, timers }.into()).await;
            self.offered.send_replace(available);
            tokio::select! {
                biased;
                Ok(()) = registered.changed() => {}
                _ = blocked.changed() => {}
            }
        }
        std::future::pending().await
    }

    fn execute(&self, assignment: Assignment) -> BoxedFuture<'static, AttemptEnd> {
        // Until an offer lacks the timer, the leader would assign the retry to this worker again.
        let (mut offered, timer, time_limit) =
            (self.offered.subscribe(), assignment.timer.clone(), assignment.stop_budget);
        let withdrawn =
            async move { drop(timeout(time_limit, offered.wait_for(|timers| !timers.contains(&timer))).await) };

        let registration = self.registered.borrow().get(&assignment.timer).cloned();
        let Some(registration) = registration.filter(|_| !self.blocked.borrow().timers.contains(&assignment.timer))
        else {
            return Box::pin(async move {
                withdrawn.await;
                AttemptEnd::NotStarted(String::new())
            });
        };

        let (host, blocked, ttl) = (self.host.handle.clone(), self.blocked.clone(), self.ttl);
        let assignment = Assignment { stopping: registration.stop.clone(), ..assignment };
        Box::pin(registration.attempts.clone().track_future(async move {
            let (result, unfinished) = call(&host, registration.handler, &assignment, ttl).await;
            if let Some(task) = unfinished {
                let timer = assignment.timer;
                blocked.send_modify(|blocked| _ = blocked.timers.insert(timer.clone()));
                spawn(async move {
                    task.await.ok();
                    blocked.send_modify(|blocked| _ = blocked.timers.remove(&timer));
                });
                withdrawn.await;
            }
            result
        }))
    }
}
