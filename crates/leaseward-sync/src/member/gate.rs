//! The interface through which a member leaves its load balancer, and returns to it.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;

use leaseward_state::name::SetName;

/// Takes this machine out of its load balancer and puts it back.
pub trait Gate: Send + Sync + 'static {
    /// Records that a set has no version here. Returns true if the machine was serving before it got the set; it then
    /// stays in service, or returns, until asked to leave. Otherwise the machine is out of service.
    fn lacks(&self, set: &SetName) -> bool;

    /// Records whether programs have had a version of the set, for per-set readiness checks, whether or not the set
    /// drains.
    fn has_version(&self, set: &SetName, has_version: bool) {
        let _ = (set, has_version);
    }

    /// Records whether the set's directory is missing, for per-set readiness checks.
    fn is_gone(&self, set: &SetName, is_missing: bool) {
        let _ = (set, is_missing);
    }

    /// Waits for a drain slot. At most `limit` machines are out at once, or one if `limit` is 0. Cancel safe.
    fn acquire_slot<'a>(&'a self, set: &'a SetName, limit: u32) -> DrainSlotFuture<'a> {
        let _ = (set, limit);
        Box::pin(async { None })
    }

    /// Takes the machine out because of a set. Returns when its sessions have ended, or after `timeout`.
    fn leave<'a>(&'a self, set: &'a SetName, timeout: std::time::Duration) -> DrainFuture<'a>;

    /// Puts the machine back, as far as this set is concerned.
    fn come_back(&self, set: &SetName);
}

/// A drain slot: permission to be out of the load balancer. Dropping it frees the slot for the next machine.
pub trait DrainSlot: Send + Sync {
    /// Completes when the slot may have passed to another machine because this one was unreachable. Cancel safe.
    fn lost(&self) -> DrainFuture<'_>;
}

/// A wait for a drain slot. Yields `None` if no slot is needed.
pub type DrainSlotFuture<'a> = Pin<Box<dyn Future<Output = Option<Arc<dyn DrainSlot>>> + Send + 'a>>;

/// A wait for a drain to finish, or for a drain slot to be lost.
pub type DrainFuture<'a> = Pin<Box<dyn Future<Output = ()> + Send + 'a>>;

/// The gate for a machine without a load balancer.
#[derive(Debug, Clone, Copy, Default)]
pub struct NoGate;

impl Gate for NoGate {
    fn lacks(&self, _: &SetName) -> bool {
        false
    }

    fn leave<'a>(&'a self, _: &'a SetName, _: std::time::Duration) -> DrainFuture<'a> {
        Box::pin(async {})
    }

    fn come_back(&self, _: &SetName) {}
}
