//! Byte counters for progress reports. No decision depends on them.

use std::sync::atomic::{AtomicU64, Ordering};

/// Bytes of a fetch, or of the files that are written for a version.
#[derive(Debug, Default)]
pub(crate) struct Progress {
    pub(crate) done: AtomicU64,
    pub(crate) total: AtomicU64,
}

impl Progress {
    /// Adds `bytes` to the total.
    pub(crate) fn expect(&self, bytes: u64) {
        self.total.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Counts `bytes` as done.
    pub(crate) fn advance(&self, bytes: u64) {
        self.done.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Returns the bytes done and the total.
    pub(crate) fn read(&self) -> (u64, u64) {
        let done = self.done.load(Ordering::Relaxed);
        // The total can be too low, because a file that cannot be linked is written although the plan did not count it.
        (done, self.total.load(Ordering::Relaxed).max(done))
    }
}
