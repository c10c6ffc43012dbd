//! Watches the free space and the responsiveness of a node's disk.
//!
//! Invariant: no worker of the node's runtime waits for the disk.

use std::fs::File;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use leaseward_os::internal::{Blocking, spawn_blocking};
use leaseward_state::Code;
use rustix::fs::StatVfs;
use tokio::time::Instant;
use tracing::{error, info};

use crate::limits::{DISK_PROBE_INTERVAL, FREE_INODES_MIN};
use crate::runtime::background;

pub(crate) struct DiskWatch {
    dir: PathBuf,
    free_bytes_min: u64,
    /// As of the last check. Unlimited before the first.
    free_bytes: AtomicU64,
    /// The latest sync of the directory, and when it began.
    probe: Mutex<Option<(Instant, Blocking<()>)>>,
}

impl DiskWatch {
    pub(super) fn new(dir: PathBuf, free_bytes_min: u64) -> Self {
        Self { dir, free_bytes_min, free_bytes: AtomicU64::new(u64::MAX), probe: Mutex::default() }
    }

    pub(super) fn is_full(&self) -> bool {
        !self.has_space_for(0)
    }

    /// Returns whether a snapshot of this size leaves the free space that the log needs.
    pub(crate) fn has_space_for(&self, bytes: u64) -> bool {
        self.free_bytes.load(Ordering::Relaxed) >= bytes + self.free_bytes_min
    }

    /// Returns for how long the probe has been waiting for the disk.
    pub(super) fn probe_wait_time(&self) -> Duration {
        self.probe().as_ref().filter(|(_, sync)| !sync.is_finished()).map_or(Duration::ZERO, |(at, _)| at.elapsed())
    }

    /// Measures the free space, and starts a probe if one is due.
    pub(crate) async fn check(&self) {
        self.start_probe();

        let dir = self.dir.clone();
        let Ok(Ok(stat)) = background::blocking(move || rustix::fs::statvfs(&dir)).await else { return };
        let was_full = self.is_full();
        self.free_bytes.store(usable_bytes(&stat), Ordering::Relaxed);
        match (was_full, self.is_full()) {
            (false, true) => {
                error!(dir = %self.dir.display(), "{}: the disk is nearly full; refusing proposals", Code::DiskFull);
            }
            (true, false) => info!("the disk has enough free space again"),
            _ => {}
        }
    }

    fn start_probe(&self) {
        // A simulated host has no threads, and only its log is on a simulated disk.
        #[cfg(feature = "simulation")]
        if crate::runtime::simulation::host().is_some() {
            return;
        }
        let mut probe = self.probe();
        if probe.as_ref().is_none_or(|(at, sync)| sync.is_finished() && at.elapsed() >= DISK_PROBE_INTERVAL) {
            let dir = self.dir.clone();
            // Only the time counts. The log reports I/O errors.
            let sync = spawn_blocking(move || drop(File::open(dir).and_then(|dir| dir.sync_all())));
            *probe = Some((Instant::now(), sync));
        }
    }

    fn probe(&self) -> MutexGuard<'_, Option<(Instant, Blocking<()>)>> {
        self.probe.lock().expect("lock is not poisoned")
    }
}

/// Returns the free bytes of a file system, or zero if it is nearly out of inodes. Some have no inode limit.
fn usable_bytes(stat: &StatVfs) -> u64 {
    if stat.f_files > 0 && stat.f_favail < FREE_INODES_MIN { 0 } else { stat.f_bavail * stat.f_frsize }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_without_inodes_is_full() {
        let usable = |f_files, f_favail| {
            usable_bytes(&StatVfs {
                f_files,
                f_favail,
                f_bavail: 10,
                f_frsize: 10,
                ..rustix::fs::statvfs("/").unwrap()
            })
        };
        assert_eq!([usable(1_000, 500), usable(1_000, 1), usable(0, 0)], [100, 0, 100]);
    }
}
