//! The shutdown state that a client shares with its clones and with the clients made from it.
//!
//! Invariants:
//! - A shutdown marks a lease as lost before it releases the lease.
//! - A lease whose work is known to be running is not released. It expires instead.
//! - A closed client has no connection and opens none.

use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::Duration;

use leaseward_os::{TaskSet, spawn};
use leaseward_raft_proto::net::connection::ConnectionGroup;
use leaseward_raft_proto::runtime::is_simulated;
use leaseward_state::{Command, SessionId};
use tokio::runtime::Handle;
use tokio::task::yield_now;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;
use tracing::warn;

use crate::client::Client;
use crate::client::renewal_thread::RenewalThread;

/// How long a shutdown waits for singletons and timer runs, and then again for the work under other leases.
const WORK_STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// The longest default stop budget during a shutdown. A budget that the program set is never shortened.
const DEFAULT_BUDGET_MAX: Duration = Duration::from_secs(1);

/// How long a shutdown tries to release leases. That covers an election.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Default)]
pub(crate) struct Lifecycle {
    pub(super) closing: CancellationToken,
    pub(super) closed: CancellationToken,
    pub(super) work: TaskTracker,
    pub(super) connections: ConnectionGroup,
    leases: Mutex<Leases>,
    renewal_thread: Mutex<Option<Arc<RenewalThread>>>,
}

#[derive(Default)]
struct Leases {
    is_shutting_down: bool,
    are_lost: bool,
    held: Vec<Weak<Held>>,
}

/// Delays a shutdown, for a bounded time, until it is dropped.
#[must_use = "a shutdown waits only while the guard exists"]
#[derive(Debug)]
pub(crate) struct WorkGuard {
    pub(super) _token: TaskTrackerToken,
}

/// What a shutdown knows of a lease.
struct Held {
    session: SessionId,
    stop_budget: Duration,
    mark_lost: Box<dyn Fn() + Send + Sync>,
    work: TaskTracker,
    dropped: CancellationToken,
}

/// Makes a lease part of a shutdown, until it is dropped.
pub(crate) struct LeaseRegistration(Arc<Held>);

impl LeaseRegistration {
    /// Returns a guard for work under the lease. A shutdown does not release the lease while the guard exists.
    pub(crate) fn work_guard(&self) -> WorkGuard {
        WorkGuard { _token: self.0.work.token() }
    }
}

impl Drop for LeaseRegistration {
    fn drop(&mut self) {
        self.0.dropped.cancel();
    }
}

impl Lifecycle {
    fn leases(&self) -> MutexGuard<'_, Leases> {
        self.leases.lock().expect("the lock is not poisoned")
    }

    /// Marks all leases as lost, also those that are granted later.
    fn lose_leases(&self) -> Vec<Arc<Held>> {
        let mut leases = self.leases();
        leases.are_lost = true;
        let held: Vec<_> = leases.held.drain(..).filter_map(|held| held.upgrade()).collect();
        drop(leases);
        held.iter().for_each(|held| (held.mark_lost)());
        held
    }
}

/// Closes a client when dropped, so that a shutdown also completes if its runtime ends.
struct CloseOnDrop(Client);

impl Drop for CloseOnDrop {
    fn drop(&mut self) {
        self.0.close();
    }
}

impl Client {
    /// Registers a lease. `stop_budget` is the budget that the program set, if any.
    pub(crate) fn register_lease(
        &self,
        session: SessionId,
        ttl: Duration,
        stop_budget: Option<Duration>,
        mark_lost: impl Fn() + Send + Sync + 'static,
    ) -> LeaseRegistration {
        let held = Arc::new(Held {
            session,
            stop_budget: stop_budget.unwrap_or(DEFAULT_BUDGET_MAX.min(ttl / 4)),
            mark_lost: Box::new(mark_lost),
            work: TaskTracker::new(),
            dropped: CancellationToken::new(),
        });

        let mut leases = self.shared.lifecycle.leases();
        if leases.are_lost {
            (held.mark_lost)();
        }

        if leases.held.len() == leases.held.capacity() {
            leases.held.retain(|held| held.strong_count() > 0);
            // Otherwise a nearly full list would be scanned for every new lease.
            let live = leases.held.len();
            leases.held.reserve(live);
        }
        leases.held.push(Arc::downgrade(&held));
        LeaseRegistration(held)
    }

    /// Returns the runtime of the renewal thread, or the caller's if there can be no such thread.
    pub(crate) fn renewal_runtime(&self) -> Handle {
        let lifecycle = &self.shared.lifecycle;
        let mut thread = lifecycle.renewal_thread.lock().expect("the lock is not poisoned");
        if thread.is_none() && !lifecycle.closed.is_cancelled() && !is_simulated() {
            match RenewalThread::shared() {
                Ok(running) => *thread = Some(running),
                Err(error) => warn!(%error, "cannot start the renewal thread; blocking code can now delay renewals"),
            }
        }
        thread.as_ref().map_or_else(Handle::current, |thread| thread.runtime.clone())
    }

    /// Returns a token that is cancelled once requests fail.
    pub(crate) fn closed(&self) -> CancellationToken {
        self.shared.lifecycle.closed.child_token()
    }

    /// Closes the client at once, as a crash would: its leases are lost, but not released.
    pub(crate) fn close(&self) {
        let lifecycle = &self.shared.lifecycle;
        lifecycle.connections.close();
        lifecycle.lose_leases();
        lifecycle.closed.cancel();
        lifecycle.closing.cancel();
    }

    /// Stops the client's work, releases its leases and closes it. That continues if the future is dropped.
    pub(crate) async fn shut_down(&self) {
        let lifecycle = &self.shared.lifecycle;
        if !std::mem::replace(&mut lifecycle.leases().is_shutting_down, true) {
            lifecycle.closing.cancel();
            let client = CloseOnDrop(self.clone());
            spawn(async move {
                client.0.drain().await;
                drop(client);
            });
        }
        lifecycle.closed.cancelled().await;
        let thread = lifecycle.renewal_thread.lock().expect("the lock is not poisoned").take();
        if let Some(thread) = thread {
            thread.release().await;
        }
        // The sockets close when the runtime drops their aborted tasks.
        yield_now().await;
    }

    async fn drain(&self) {
        let lifecycle = &self.shared.lifecycle;
        lifecycle.work.close();
        let is_idle = timeout(WORK_STOP_TIMEOUT, lifecycle.work.wait()).await.is_ok();
        let mut releases = TaskSet::new();
        for held in lifecycle.lose_leases() {
            releases.spawn(self.clone().release_when_stopped(held, is_idle));
        }
        let unreleased = releases.join_all().await.into_iter().filter(|released| !released).count();
        if unreleased > 0 {
            warn!(unreleased, "leases are left to expire: their work has not stopped, or the cluster is unavailable");
        }
    }

    /// Returns whether the lease was released. Unless the client `is_idle`, a guard may stand for work under it.
    async fn release_when_stopped(self, held: Arc<Held>, is_idle: bool) -> bool {
        held.work.close();
        let stopped = async {
            sleep(held.stop_budget).await;
            held.work.wait().await;
            if !is_idle {
                self.shared.lifecycle.work.wait().await;
            }
        };
        if timeout(WORK_STOP_TIMEOUT, held.dropped.run_until_cancelled(stopped)).await.is_err() {
            return false;
        }
        let ended = self.write_within(Command::EndSession { session: held.session }, RELEASE_TIMEOUT).await;
        // A refusal means that the session has already ended.
        matches!(ended, Ok(_) | Err(crate::Error::Refused(_)))
    }
}
