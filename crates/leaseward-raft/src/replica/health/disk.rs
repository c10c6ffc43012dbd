//! Watches the free space and the responsiveness of a node's disk.
//!
//! Invariant: no worker of the node's runtime waits for the disk.

use std::fs::File;
use std::path::PathBuf;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use leaseward_os::spawn_blocking;
use leaseward_state::Code;
use rustix::fs::StatVfs;
use tokio::time::Instant;
use tracing::{error, info};

use crate::limits::{DISK_PROBE_INTERVAL, FREE_INODES_MIN};
use crate::replica::health::space::Space;
use crate::runtime::background;
use crate::storage::cache::Cache;
use crate::storage::snapshot::TEMPORARY;

pub(crate) struct DiskWatch {
    dir: PathBuf,
    /// As of the last check. Unlimited before the first.
    space: Mutex<Space>,
    cache: Option<Cache>,
    probe: Mutex<Option<Probe>>,
}

/// A sync of the directory. It shows that the disk has stalled while the log is idle.
struct Probe {
    began: Instant,
    is_finished: Box<dyn Fn() -> bool + Send>,
}

impl Probe {
    fn start(dir: PathBuf) -> Self {
        let began = Instant::now();
        // A simulated host has no threads, and only its log is on a simulated disk.
        #[cfg(feature = "simulation")]
        if let Some(host) = crate::runtime::simulation::host() {
            let write = tokio::spawn(host.log_written());
            return Self { began, is_finished: Box::new(move || write.is_finished()) };
        }
        // Only the time counts. The log reports I/O errors.
        let sync = spawn_blocking(move || drop(File::open(dir).and_then(|dir| dir.sync_all())));
        Self { began, is_finished: Box::new(move || sync.is_finished()) }
    }
}

impl DiskWatch {
    pub(super) fn new(dir: PathBuf, reserve: u64, cache: Option<Cache>) -> Self {
        let space = Mutex::new(Space { free: u64::MAX, reserve, ..Space::default() });
        Self { dir, space, cache, probe: Mutex::default() }
    }

    pub(crate) fn space(&self) -> Space {
        *self.space.lock().expect("lock is not poisoned")
    }

    /// Records the sizes that only the housekeeping knows, and returns the result.
    pub(crate) fn update(&self, change: impl FnOnce(&mut Space)) -> Space {
        let mut space = self.space.lock().expect("lock is not poisoned");
        change(&mut space);
        *space
    }

    /// Returns the files that a Raft node can delete to free space.
    pub(crate) fn cache(&self) -> Option<Cache> {
        self.cache.clone()
    }

    pub(super) fn is_full(&self) -> bool {
        !self.has_space_for(0)
    }

    /// Returns whether a snapshot of this size leaves the free space that the log needs.
    pub(crate) fn has_space_for(&self, bytes: u64) -> bool {
        self.space().has_room_for(bytes)
    }

    /// Returns for how long the probe has been waiting for the disk.
    pub(super) fn probe_wait_time(&self) -> Duration {
        self.probe()
            .as_ref()
            .filter(|probe| !(probe.is_finished)())
            .map_or(Duration::ZERO, |probe| probe.began.elapsed())
    }

    /// Measures the free space, and starts a probe if one is due.
    pub(crate) async fn check(&self) {
        self.start_probe();

        let dir = self.dir.clone();
        let measure = move || {
            let partial = std::fs::metadata(dir.join("snapshots").join(TEMPORARY)).map_or(0, |file| file.len());
            rustix::fs::statvfs(&dir).map(|stat| usable_bytes(&stat) + partial)
        };
        let Ok(Ok(free)) = background::blocking(measure).await else { return };
        let was_full = self.is_full();
        self.update(|space| space.free = free);
        match (was_full, self.is_full()) {
            (false, true) => {
                error!(dir = %self.dir.display(), "{}: the disk is nearly full; refusing proposals", Code::DiskFull);
            }
            (true, false) => info!("the disk has enough free space again"),
            _ => {}
        }
    }

    fn start_probe(&self) {
        let mut probe = self.probe();
        if probe.as_ref().is_none_or(|last| (last.is_finished)() && last.began.elapsed() >= DISK_PROBE_INTERVAL) {
            *probe = Some(Probe::start(self.dir.clone()));
        }
    }

    fn probe(&self) -> MutexGuard<'_, Option<Probe>> {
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
