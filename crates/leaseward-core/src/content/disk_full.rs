//! Delays refetching versions that did not fit on this voter's disk, since the data would be discarded.
//!
//! Invariant: this only saves bandwidth. A version is retried as soon as free space grows, and after [`FULL_FOR`] in
//! any case.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use leaseward_state::config::Digest;
use tokio::time::Instant;

use crate::limits::{FREE_SPACE_GROWTH_BYTES, FULL_FOR};

/// By manifest: when the version did not fit, and the free bytes at that time.
#[derive(Default)]
pub(super) struct DiskFullBackoff(Mutex<BTreeMap<Digest, (Instant, u64)>>);

impl DiskFullBackoff {
    /// Records that a version did not fit with `free_bytes` bytes free.
    pub(super) fn record_failure(&self, manifest: Digest, free_bytes: u64) {
        self.recent_failures().insert(manifest, (Instant::now(), free_bytes));
    }

    /// Returns the free bytes at which a retry is worthwhile, if an attempt has recently failed.
    pub(super) fn retry_threshold(&self, manifest: Digest) -> Option<u64> {
        self.recent_failures().get(&manifest).map(|(_, free_bytes)| free_bytes + FREE_SPACE_GROWTH_BYTES)
    }

    fn recent_failures(&self) -> MutexGuard<'_, BTreeMap<Digest, (Instant, u64)>> {
        let mut failures = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        failures.retain(|_, (at, _)| at.elapsed() < FULL_FOR);
        failures
    }
}
