//! What leases share with the task that renews them.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::Notify;

use crate::client::clock::Moment;
use crate::client::host_runtime::HostRuntime;

pub(super) struct Mailbox<L> {
    /// The runtime that acquired the leases.
    pub(super) host: HostRuntime,
    pub(super) stall_limit: Duration,
    ids: AtomicU64,
    inbox: Mutex<Inbox<L>>,
    pub(super) wake: Notify,
    clock_checked: Mutex<Moment>,
}

pub(super) struct Inbox<L> {
    pub(super) has_task: bool,
    pub(super) changed: Vec<Arc<L>>,
}

impl<L> Default for Inbox<L> {
    fn default() -> Self {
        Self { has_task: false, changed: Vec::new() }
    }
}

impl<L> Mailbox<L> {
    pub(super) fn new(stall_limit: Duration) -> Self {
        let (ids, inbox, wake) = Default::default();
        Self { host: HostRuntime::current(), stall_limit, ids, inbox, wake, clock_checked: Mutex::new(Moment::now()) }
    }

    pub(super) fn inbox(&self) -> MutexGuard<'_, Inbox<L>> {
        self.inbox.lock().expect("the lock is not poisoned")
    }

    pub(super) fn next_id(&self) -> u64 {
        self.ids.fetch_add(1, Ordering::Relaxed)
    }

    pub(super) fn is_of_current_runtime(&self) -> bool {
        self.host.handle.id() == Handle::current().id()
    }

    /// Leases that may outlast no stall are renewed by the runtime that acquired them.
    pub(super) fn uses_renewal_thread(&self) -> bool {
        !self.stall_limit.is_zero()
    }

    /// Returns when the task last checked for a step of the wall clock.
    pub(super) fn clock_checked(&self) -> Moment {
        *self.clock_checked.lock().expect("the lock is not poisoned")
    }

    pub(super) fn set_clock_checked(&self, now: Moment) {
        *self.clock_checked.lock().expect("the lock is not poisoned") = now;
    }

    /// Reports that a lease was lost or has its first subscriber.
    pub(super) fn changed(&self, lease: &Arc<L>) {
        let mut inbox = self.inbox();
        if inbox.has_task {
            inbox.changed.push(Arc::clone(lease));
        }
    }
}
