//! Histograms of one node's syncs, commits and renewals.
//!
//! Invariant: an observation allocates nothing. Except for that of a sync, it takes no lock either.

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use prometheus::{Histogram, HistogramOpts};
use tokio::time::Instant;

use crate::limits::{RECENT_SYNCS, SLOW_REPORT_TTL, SLOW_SYNC, SLOW_SYNCS};

const LATENCY_BUCKETS: &[f64] =
    &[0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0];
const MARGIN_BUCKETS: &[f64] = &[0.05, 0.1, 0.25, 0.5, 1.0, 1.5, 2.0, 3.0, 5.0, 10.0, 30.0, 60.0];

fn histogram(name: &str, help: &str, buckets: &[f64]) -> Histogram {
    Histogram::with_opts(HistogramOpts::new(name, help).namespace("leaseward").buckets(buckets.to_vec()))
        .expect("the name and the buckets are valid")
}

/// Observes its lifetime, so that the slowest requests count even though a timeout cancels them. Unlike the library's
/// timer, it reads the clock that the simulation controls.
pub(crate) struct Timer<'a> {
    since: Instant,
    histograms: [Option<&'a Histogram>; 2],
}

impl<'a> Timer<'a> {
    pub(crate) fn start(histogram: &'a Histogram) -> Self {
        Self { since: Instant::now(), histograms: [Some(histogram), None] }
    }
}

impl Drop for Timer<'_> {
    fn drop(&mut self) {
        let seconds = self.since.elapsed().as_secs_f64();
        self.histograms.iter().flatten().for_each(|histogram| histogram.observe(seconds));
    }
}

#[derive(Clone)]
pub(crate) struct CommitTimes {
    pub(crate) commit: Histogram,
    pub(crate) acquire: Histogram,
}

impl CommitTimes {
    pub(crate) fn start(&self, since: Instant, is_acquire: bool) -> Timer<'_> {
        Timer { since, histograms: [Some(&self.commit), is_acquire.then_some(&self.acquire)] }
    }
}

impl Default for CommitTimes {
    fn default() -> Self {
        Self {
            commit: histogram(
                "raft_commit_latency_seconds",
                "Time on the leader from queueing a command to its result or timeout.",
                LATENCY_BUCKETS,
            ),
            acquire: histogram(
                "lease_acquire_seconds",
                "Commit latency of lease requests, without any wait for another holder.",
                LATENCY_BUCKETS,
            ),
        }
    }
}

#[derive(Clone)]
pub(crate) struct RenewalTimes {
    pub(crate) renew: Histogram,
    pub(crate) margin: Histogram,
}

impl Default for RenewalTimes {
    fn default() -> Self {
        Self {
            renew: histogram("lease_renew_seconds", "Time on the leader to handle a renewal request.", LATENCY_BUCKETS),
            margin: histogram(
                "lease_margin_seconds",
                "Time that a session had left when the leader renewed it.",
                MARGIN_BUCKETS,
            ),
        }
    }
}

pub(crate) struct SyncTimes {
    pub(crate) all: Histogram,
    /// A ring of durations in microseconds. Zero marks an unused slot.
    recent: [AtomicU64; RECENT_SYNCS],
    next: AtomicUsize,
    /// The number of slow syncs in a row, with the end and the duration of the last.
    slow: Mutex<Option<(u32, Instant, Duration)>>,
}

impl Default for SyncTimes {
    fn default() -> Self {
        let help = "Time to write and sync a batch of the log or, with PostgreSQL, the node's position file.";
        Self {
            all: histogram("storage_fsync_seconds", help, LATENCY_BUCKETS),
            recent: [const { AtomicU64::new(0) }; RECENT_SYNCS],
            next: AtomicUsize::new(0),
            slow: Mutex::default(),
        }
    }
}

impl SyncTimes {
    pub(crate) fn observe(&self, took: Duration) {
        self.all.observe(took.as_secs_f64());
        let slot = self.next.fetch_add(1, Ordering::Relaxed) % RECENT_SYNCS;
        self.recent[slot].store((took.as_micros() as u64).max(1), Ordering::Relaxed);
        let mut slow = self.slow.lock().expect("lock is not poisoned");
        let count = slow.map_or(1, |(count, ..)| count.saturating_add(1));
        *slow = (took >= SLOW_SYNC).then(|| (count, Instant::now(), took));
    }

    /// Returns the duration of the last sync, if the last few were all slow.
    pub(crate) fn slow(&self) -> Option<Duration> {
        let (count, at, took) = (*self.slow.lock().expect("lock is not poisoned"))?;
        (count >= SLOW_SYNCS && at.elapsed() < SLOW_REPORT_TTL).then_some(took)
    }

    pub(crate) fn recent_p99_us(&self) -> Option<u64> {
        let mut samples: Vec<_> =
            self.recent.iter().map(|us| us.load(Ordering::Relaxed)).filter(|us| *us > 0).collect();
        samples.sort_unstable();
        samples.get(samples.len() * 99 / 100).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn disk_is_slow_only_after_several_slow_syncs_and_not_for_ever() {
        let times = SyncTimes::default();
        let after = |syncs: &[u64]| {
            syncs.iter().for_each(|ms| times.observe(Duration::from_millis(*ms)));
            times.slow().map(|took| took.as_millis())
        };
        assert_eq!(
            [after(&[900, 900]), after(&[800]), after(&[2]), after(&[900; 3])],
            [None, Some(800), None, Some(900)]
        );
        tokio::time::sleep(SLOW_REPORT_TTL).await;
        assert_eq!(after(&[]), None);
    }

    #[test]
    fn percentile_covers_only_recent_syncs() {
        let times = SyncTimes::default();
        assert_eq!(times.recent_p99_us(), None);
        (1..=1_000).rev().for_each(|us| times.observe(Duration::from_micros(us)));
        assert_eq!((times.recent_p99_us(), times.all.get_sample_count()), (Some(254), 1_000));
    }
}
