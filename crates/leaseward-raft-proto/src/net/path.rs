//! What a connection knows of its network path: the round trip, and what it carries.
//!
//! The fixed timeouts are for the peer's work. A connection adds its [`Path::allowance`] for the network, which is next
//! to nothing on a LAN.
//!
//! Invariant: the round trip rises only after several slow responses in a row, and falls with the first fast one. So a
//! peer that stalls once does not delay the detection of its failure.

use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::{Instant, timeout_at};

use crate::limits::{ROUND_TRIP_MAX, ROUND_TRIPS_ALLOWED};
use crate::net::wire::RpcRequest;

/// The path of one connection. Clones share it.
#[derive(Debug, Clone, Default)]
pub struct Path(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    samples: Mutex<Samples>,
    is_reached: AtomicBool,
    carries_bulk: AtomicBool,
    carries_renewals: AtomicBool,
    sent: AtomicU64,
}

#[derive(Debug, Default)]
struct Samples {
    /// Oldest first.
    latest: [Duration; 3],
    /// When the ping was sent that has no response yet.
    ping_sent: Option<Instant>,
    ping_returned: Option<Instant>,
}

impl Path {
    /// Returns a path that is assumed to have this round trip, until the handshake has measured it.
    #[must_use]
    pub fn assuming(round_trip: Duration) -> Self {
        let path = Self::default();
        path.reset(round_trip);
        path
    }

    /// Returns a path on which every large write yields to other traffic.
    #[must_use]
    pub fn for_bulk() -> Self {
        Self(Arc::new(Shared { carries_bulk: true.into(), ..Shared::default() }))
    }

    /// Returns the round trip, including any lasting queue.
    #[must_use]
    pub fn round_trip(&self) -> Duration {
        self.samples().latest.into_iter().fold(ROUND_TRIP_MAX, Duration::min)
    }

    /// Returns the time that a timeout adds for the network.
    #[must_use]
    pub fn allowance(&self) -> Duration {
        allowance(self.round_trip())
    }

    /// Returns the bytes that the socket has accepted.
    #[must_use]
    pub fn bytes_sent(&self) -> u64 {
        self.0.sent.load(Relaxed)
    }

    pub(super) fn record_sent(&self, bytes: usize) {
        self.0.sent.fetch_add(bytes as u64, Relaxed);
    }

    /// Records how long the host took to accept the connection. A proxy accepts at once, so this lowers nothing.
    pub(super) fn record_reached(&self, after: Duration) {
        self.reset(after.max(self.round_trip()));
        self.0.is_reached.store(true, Relaxed);
    }

    pub(super) fn is_reached(&self) -> bool {
        self.0.is_reached.load(Relaxed)
    }

    pub(super) fn reset(&self, round_trip: Duration) {
        self.samples().latest.fill(round_trip);
    }

    /// Records the duration of a request. It includes the peer's work, so it is only an upper bound.
    pub(super) fn record_response(&self, after: Duration) {
        let newest = &mut self.samples().latest[2];
        *newest = after.min(*newest);
    }

    /// Returns whether to measure the next ping. One at a time, so that a stall gives one sample.
    pub(super) fn starts_ping(&self) -> bool {
        let mut samples = self.samples();
        let starts = samples.ping_sent.is_none();
        samples.ping_sent.get_or_insert_with(Instant::now);
        starts
    }

    pub(super) fn finish_ping(&self) {
        let mut samples = self.samples();
        if let Some(sent) = samples.ping_sent.take() {
            samples.latest = [samples.latest[1], samples.latest[2], sent.elapsed()];
            samples.ping_returned = Some(Instant::now());
        }
    }

    /// Returns whether the peer responds to the periodic pings.
    #[cfg(feature = "server")]
    pub(super) fn is_responsive(&self) -> bool {
        let returned = self.samples().ping_returned;
        returned.is_some_and(|at| at.elapsed() < 3 * crate::limits::PEER_PING_INTERVAL + self.allowance())
    }

    /// Records a request that the connection carries, in either direction.
    pub(super) fn record_request(&self, request: &RpcRequest) {
        if matches!(request, RpcRequest::Renew(_)) {
            self.0.carries_renewals.store(true, Relaxed);
        } else if request.is_for_content() || request.is_upload() {
            self.0.carries_bulk.store(true, Relaxed);
        }
    }

    /// A renewal waits behind everything that was written before it, so its own connection must not slow down.
    pub(super) fn yields(&self) -> bool {
        self.0.carries_bulk.load(Relaxed) && !self.0.carries_renewals.load(Relaxed)
    }

    fn samples(&self) -> MutexGuard<'_, Samples> {
        self.0.samples.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the time that a timeout adds for a network with this round trip.
#[must_use]
pub fn allowance(round_trip: Duration) -> Duration {
    round_trip * ROUND_TRIPS_ALLOWED
}

/// Runs `work` until `deadline` has passed by `allowance`, which may grow meanwhile. Returns `None` at that time.
pub async fn until_allowed<F: Future>(
    deadline: Instant,
    allowance: impl Fn() -> Duration,
    work: F,
) -> Option<F::Output> {
    let (mut work, mut until) = (pin!(work), deadline);
    loop {
        if let Ok(done) = timeout_at(until, &mut work).await {
            return Some(done);
        }
        until = deadline + allowance();
        if until <= Instant::now() {
            return None;
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn round_trip_ignores_a_stall_and_follows_a_lasting_queue() {
        let (path, mut seen) = (Path::assuming(Duration::from_millis(1)), Vec::new());
        for millis in [900, 1, 800, 900, 1_000, 60_000, 60_000, 60_000, 5] {
            assert!(path.starts_ping() && !path.starts_ping());
            sleep(Duration::from_millis(millis)).await;
            path.finish_ping();
            seen.push(path.round_trip().as_millis());
        }
        assert_eq!(seen, [1, 1, 1, 1, 800, 900, 1_000, 2_000, 5]);
    }

    #[test]
    fn connection_with_renewals_never_yields() {
        let (path, content) = (Path::default(), RpcRequest::GetFrames(Vec::new()));
        let yields_after = |request| {
            path.record_request(request);
            path.yields()
        };
        let requests = [&RpcRequest::Status, &content, &RpcRequest::Renew(Vec::new()), &content];
        assert_eq!(requests.map(yields_after), [false, true, false, false]);
    }
}
