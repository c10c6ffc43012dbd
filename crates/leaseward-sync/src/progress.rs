//! Byte counters for progress reports. No decision depends on them.

use std::sync::atomic::{AtomicU64, Ordering};

/// Bytes of a fetch, or of the files that are written for a version.
#[derive(Debug, Default)]
pub(crate) struct Progress {
    pub(crate) done: AtomicU64,
    pub(crate) total: AtomicU64,
}

impl Progress {
    /// Notes that so many bytes more are to be done.
    pub(crate) fn expect(&self, bytes: u64) {
        self.total.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Notes that so many bytes more are done.
    pub(crate) fn advance(&self, bytes: u64) {
        self.done.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Returns the bytes that are done, and of how many.
    pub(crate) fn read(&self) -> (u64, u64) {
        let done = self.done.load(Ordering::Relaxed);
        // A file that cannot be linked is written against the plan.
        (done, self.total.load(Ordering::Relaxed).max(done))
    }
}
