//! The shutdown state that a client shares with its clones and with the clients made from it.

use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;

#[derive(Default)]
pub(crate) struct Lifecycle {
    pub(super) closing: CancellationToken,
    pub(super) work: TaskTracker,
}

/// Delays a shutdown, for a bounded time, until it is dropped.
#[must_use = "a shutdown waits only while the guard exists"]
#[derive(Debug)]
pub(crate) struct WorkGuard {
    pub(super) _token: TaskTrackerToken,
}
