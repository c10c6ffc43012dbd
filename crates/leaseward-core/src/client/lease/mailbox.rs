//! What leases share with the task that renews them.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use tokio::runtime::Handle;
use tokio::sync::Notify;

use crate::client::clock::Moment;

pub(super) struct Mailbox<L> {
    pub(super) runtime: Handle,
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
    pub(super) fn new(runtime: Handle) -> Self {
        let (ids, inbox, wake) = Default::default();
        Self { runtime, ids, inbox, wake, clock_checked: Mutex::new(Moment::now()) }
    }

    pub(super) fn inbox(&self) -> MutexGuard<'_, Inbox<L>> {
        self.inbox.lock().expect("the lock is not poisoned")
    }

    pub(super) fn next_id(&self) -> u64 {
        self.ids.fetch_add(1, Ordering::Relaxed)
    }

    pub(super) fn runs_on(&self, runtime: &Handle) -> bool {
        self.runtime.id() == runtime.id()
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
