//! Which versions a voter's disk had no room for: what it fetches of them is thrown away.
//!
//! Must stay true: this saves bytes and proves nothing; a version is tried again as soon as there is more room, and after [`FULL_FOR`]
//! whatever the disk says.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use leaseward_state::config::Digest;
use tokio::time::Instant;

use crate::limits::{FULL_FOR, ROOM_MORE_BYTES};

/// When each did not fit, by its manifest, and how many bytes were spare then.
#[derive(Default)]
pub(super) struct Room(Mutex<BTreeMap<Digest, (Instant, u64)>>);

impl Room {
    /// Notes that a version does not fit where so many bytes are spare.
    pub(super) fn lacks(&self, manifest: Digest, spare: u64) {
        self.lately().insert(manifest, (Instant::now(), spare));
    }

    /// Returns how many bytes must be spare for another try to be worth it, if there was one in vain lately.
    pub(super) fn waited_for(&self, manifest: Digest) -> Option<u64> {
        self.lately().get(&manifest).map(|(_, spare)| spare + ROOM_MORE_BYTES)
    }

    fn lately(&self) -> MutexGuard<'_, BTreeMap<Digest, (Instant, u64)>> {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|_, (at, _)| at.elapsed() < FULL_FOR);
        all
    }
}
