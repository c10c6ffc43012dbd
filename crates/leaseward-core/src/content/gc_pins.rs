//! Garbage collection pins for blobs that were reported present but may not be referenced yet.
//!
//! Invariants:
//! - A pin lasts for the retention period, an hour by default, on a monotonic clock. Pinning and removal take the same
//!   lock.
//! - Pins are lost on restart, so nothing is removed during the first retention period.

use std::collections::HashSet;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use leaseward_state::config::Digest;
use tokio::time::Instant;

/// Recently pinned blobs. Bounded by the requests of two retention periods.
#[derive(Default)]
pub(super) struct GcPins(Mutex<PinGenerations>);

#[derive(Default)]
struct PinGenerations {
    /// When `young` was started. `None` until the first call of [`GcPins::rotate`].
    since: Option<Instant>,
    young: HashSet<Digest>,
    old: HashSet<Digest>,
}

impl GcPins {
    /// Pins these blobs, whether or not they are present.
    pub(super) fn pin<'a>(&self, digests: impl IntoIterator<Item = &'a Digest>) {
        let mut generations = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        generations.young.extend(digests);
    }

    /// Expires old pins. A pin lasts for at least `age`, and for less than twice that.
    pub(super) fn rotate(&self, age: Duration, now: Instant) {
        let mut generations = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let since = *generations.since.get_or_insert(now);
        if now.duration_since(since) > age {
            generations.old = std::mem::take(&mut generations.young);
            generations.since = Some(now);
        }
    }

    /// Calls `remove` unless the blob is pinned. The lock keeps it from being pinned meanwhile.
    pub(super) fn unless_pinned<T>(&self, digest: Digest, remove: impl FnOnce() -> T) -> Option<T> {
        let generations = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let is_pinned = generations.young.contains(&digest) || generations.old.contains(&digest);
        (!is_pinned).then(remove)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn pin_lasts_one_period_and_less_than_two() {
        let (pins, hour) = (GcPins::default(), Duration::from_secs(3600));
        let digest = Digest([1; 32]);
        pins.rotate(hour, Instant::now());
        tokio::time::advance(hour * 9 / 10).await;
        pins.pin([&digest]);
        for _ in 0..10 {
            pins.rotate(hour, Instant::now());
            assert_eq!(pins.unless_pinned(digest, || ()), None);
            tokio::time::advance(hour / 10).await;
        }
        tokio::time::advance(hour).await;
        pins.rotate(hour, Instant::now());
        tokio::time::advance(hour).await;
        pins.rotate(hour, Instant::now());
        assert_eq!(pins.unless_pinned(digest, || ()), Some(()));
    }
}
