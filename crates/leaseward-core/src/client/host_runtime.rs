//! Watches a program's runtime from the renewal thread. A runtime is *stalled* while it runs no task.
//!
//! Invariant: the program's runtime only runs empty tasks for this, and needs no timer. So it may pause or advance its
//! clock, and one free worker is enough.

use std::convert::Infallible;
use std::time::Duration;

use leaseward_os::spawn_on;
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::{CancellationToken, DropGuard};
use tracing::{info, warn};

const PROBE_INTERVAL: Duration = Duration::from_millis(250);

/// A stall is logged after this time, or after half of its limit if that is less.
const WARN_AFTER: Duration = Duration::from_secs(5);

pub(crate) struct HostRuntime {
    pub(crate) handle: Handle,
    /// Cancelled when the runtime shuts down.
    pub(crate) gone: CancellationToken,
    _ends_watch: DropGuard,
}

impl HostRuntime {
    /// Returns the caller's runtime.
    pub(crate) fn current() -> Self {
        let (handle, gone) = (Handle::current(), CancellationToken::new());
        // A runtime drops its tasks when it shuts down.
        let (unused, guard) = (gone.clone().cancelled_owned(), gone.clone().drop_guard());
        spawn_on(&handle, async move {
            unused.await;
            drop(guard);
        });
        Self { handle, _ends_watch: gone.clone().drop_guard(), gone }
    }

    /// Calls `set_hung` with true when a stall reaches `limit`, and with false when that stall ends. `effect` tells the
    /// log what happens at the limit.
    pub(crate) async fn watch_stalls(&self, limit: Duration, effect: &str, set_hung: impl Fn(bool)) -> Infallible {
        let warn_after = WARN_AFTER.min(limit / 2);
        loop {
            sleep(PROBE_INTERVAL).await;
            let (began, mut probe) = (Instant::now(), spawn_on(&self.handle, async {}));
            if timeout(warn_after, &mut probe).await.is_ok() {
                continue;
            }

            warn!(
                ?limit,
                "the program's runtime is blocked; at the limit, {effect}. Use `spawn_blocking` for such work"
            );
            if timeout(limit - warn_after, &mut probe).await.is_err() {
                set_hung(true);
                warn!(?limit, "the program's runtime is still blocked, so {effect}");
                probe.await.ok();
                set_hung(false);
            }
            info!(after = ?began.elapsed(), "the program's runtime runs again");
        }
    }
}
