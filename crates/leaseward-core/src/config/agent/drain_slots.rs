//! Drain slots, which limit how many machines leave their load balancers at once for a config change: a rollout, a
//! retry after a rejection, a pin, a restore or changed template inputs.
//!
//! Invariants:
//! - A serving machine drains for a config set only while it holds a lease `config-drain/N`. There are as many of these
//!   as the set allows machines to be out of service.
//! - One slot covers all of a machine's sets, and is held until its load balancers have seen it return.
//! - A dead machine loses its slot with its session. A disconnected one returns to service.
//!
//! The rollout planner decides the order of machines, and whether a version proceeds.

use std::sync::{Arc, Weak};
use std::time::Duration;

use leaseward_os::{TaskSet, spawn};
use leaseward_state::{LeaseName, MachineName, SetName};
use leaseward_sync::digest_of;
use leaseward_sync::member::{DrainFuture, DrainSlot, DrainSlotFuture, Gate};
use tokio::sync::{Mutex, oneshot};
use tokio::time::{sleep, timeout};
use tokio_util::sync::{CancellationToken, DropGuard};
use tracing::{debug, warn};

use crate::client::Client;
use crate::client::acquire::LeaseRequest;
use crate::client::lease::Lease;
use crate::error::{Error, Result};
use crate::limits::{DRAIN_SLOT_LOCK_DELAY, DRAIN_SLOT_RETRY, DRAIN_SLOTS_TRIED_MAX, LOAD_BALANCER_TIMEOUT};
use crate::machine::readiness::Readiness;

/// Acquires drain slots and updates this machine's readiness.
pub(crate) struct DrainSlots {
    requester: SlotRequester,
    readiness: Arc<Readiness>,
    /// The slot that this machine's sets share.
    held: Mutex<Weak<HeldSlot>>,
}

/// A drain slot that this machine holds.
struct HeldSlot {
    lost: CancellationToken,
    _release_guard: DropGuard,
}

impl DrainSlot for HeldSlot {
    fn lost(&self) -> DrainFuture<'_> {
        Box::pin(self.lost.cancelled())
    }
}

#[derive(Clone)]
struct SlotRequester {
    client: Client,
    machine: MachineName,
}

impl DrainSlots {
    pub(crate) fn new(client: Client, machine: MachineName, readiness: Arc<Readiness>) -> Self {
        Self { requester: SlotRequester { client, machine }, readiness, held: Mutex::default() }
    }

    /// Waits for a slot: to drain for a set, or else to reload.
    pub(super) async fn take(&self, set: Option<&SetName>, slot_count: u32) -> Option<Arc<dyn DrainSlot>> {
        let mut held = self.held.lock().await;
        if let Some(slot) = held.upgrade().filter(|slot| !slot.lost.is_cancelled()) {
            return Some(slot);
        }

        // A machine that is out of service needs no slot, unless another set has lost its slot and is about to return
        // it to service.
        if set.is_some_and(|set| !self.readiness.serves(set)) && held.strong_count() == 0 {
            return None;
        }

        let released = CancellationToken::new();
        let (granted, grant) = oneshot::channel();
        let release_guard = released.clone().drop_guard();
        let (requester, readiness) = (self.requester.clone(), Arc::clone(&self.readiness));
        // A separate task, so that it leaves the queue or releases the lease after the caller is cancelled.
        spawn(async move {
            let Some(lease) = requester.wait(slot_count, &released).await else { return };
            granted.send(lease.cancelled()).ok();
            released.cancelled().await;
            timeout(LOAD_BALANCER_TIMEOUT, readiness.wait_until_back()).await.ok();
            drop(lease);
        });

        let slot = Arc::new(HeldSlot { lost: grant.await.ok()?, _release_guard: release_guard });
        *held = Arc::downgrade(&slot);
        Some(slot)
    }
}

impl SlotRequester {
    /// Waits for one of `slot_count` leases, even through outages. Returns `None` once `released` is cancelled.
    async fn wait(&self, slot_count: u32, released: &CancellationToken) -> Option<Lease> {
        let mut is_logged = false;
        while !released.is_cancelled() {
            match self.acquire(slot_count, released).await {
                Ok(lease) => return Some(lease),
                Err(error) if is_logged || released.is_cancelled() => debug!(%error, "cannot acquire a drain slot"),
                Err(error) => warn!(%error, "cannot acquire a drain slot; delaying the config update"),
            }
            is_logged = true;
            sleep(DRAIN_SLOT_RETRY).await;
        }
        None
    }

    async fn acquire(&self, slot_count: u32, released: &CancellationToken) -> Result<Lease> {
        // Machines start at different slots to reduce contention.
        let [a, b, c, d, ..] = digest_of(self.machine.as_str().as_bytes()).0;
        let hash = u64::from(u32::from_le_bytes([a, b, c, d]));
        let waits = released.child_token();
        let request = |next: u32| -> Result<LeaseRequest> {
            let name = LeaseName::new(format!("config-drain/{}", (hash + u64::from(next)) % u64::from(slot_count)))?;
            let lease = LeaseRequest::new(self.client.clone(), name, self.machine.as_str().to_owned());
            Ok(lease
                .stall_limit(std::time::Duration::ZERO)
                .lock_delay(DRAIN_SLOT_LOCK_DELAY)
                .until_cancelled(waits.clone()))
        };

        for next in (0..slot_count.min(DRAIN_SLOTS_TRIED_MAX)).filter(|_| slot_count > 1) {
            if let Some(lease) = request(next)?.try_acquire().await? {
                return Ok(lease);
            }
        }

        // Queues for every slot, because the holder of any one may hang.
        let mut queued = TaskSet::new();
        for next in 0..slot_count.min(DRAIN_SLOTS_TRIED_MAX) {
            queued.spawn(request(next)?.acquire());
        }
        let first = queued.join_next().await;

        // The other requests leave their queues, or release a lease that they got meanwhile.
        waits.cancel();
        queued.detach_all();
        first.and_then(Result::ok).unwrap_or(Err(Error::NotGranted))
    }
}

impl Gate for DrainSlots {
    fn lacks(&self, set: &SetName) -> bool {
        self.readiness.lacks(set)
    }

    fn has_version(&self, set: &SetName, has_version: bool) {
        self.readiness.has_version(set, has_version);
    }

    fn is_gone(&self, set: &SetName, is_gone: bool) {
        self.readiness.set_gone(set, is_gone);
    }

    fn acquire_slot<'a>(&'a self, set: &'a SetName, slot_count: u32) -> DrainSlotFuture<'a> {
        Box::pin(self.take(Some(set), slot_count.max(1)))
    }

    fn leave<'a>(&'a self, set: &'a SetName, timeout: Duration) -> DrainFuture<'a> {
        Box::pin(self.readiness.leave(set, timeout))
    }

    fn come_back(&self, set: &SetName) {
        self.readiness.come_back(set);
    }
}
