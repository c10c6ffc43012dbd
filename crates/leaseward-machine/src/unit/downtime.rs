//! Lets a package or an operator stop a unit and start it again, while its run keeps the lease and its resources.
//!
//! Init waits for the unit, and the supervisor reports that. They share two files in the lease unit's directory, so
//! either can be upgraded or restarted without the other. The directory is on a tmpfs, and goes with the run.

use std::fs::{self, File};

use rustix::process::{Flock, FlockType, fcntl_getlk};
use serde::{Deserialize, Serialize};

use super::names::{Lease, read_record, write_record};

/// The files that package managers lock. apt holds the first one also between its runs of dpkg.
const PACKAGE_LOCKS: [&str; 4] =
    ["/var/lib/dpkg/lock-frontend", "/var/lib/dpkg/lock", "/var/lib/rpm/.rpm.lock", "/usr/lib/sysimage/rpm/.rpm.lock"];

/// Why init leaves a unit stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Wait {
    /// The server is paused.
    Pause,
    /// A package manager runs, and may be replacing the unit's files.
    Package,
}

/// What init has seen of a unit during one run.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Downtime {
    /// How often it has waited for the unit. Each time ends a start attempt.
    pub(crate) stops: u32,
    /// Why it waits now, if it does.
    pub(crate) wait: Option<Wait>,
}

impl Downtime {
    /// Returns `None` before the run has begun, and for the init of a release that does not wait.
    pub(crate) fn read(lease: &Lease) -> Option<Self> {
        read_record(&lease.directory().join("downtime"))
    }

    pub(crate) fn write(self, lease: &Lease) -> Result<(), String> {
        write_record(&lease.directory().join("downtime"), &self)
    }
}

pub(crate) fn is_paused(lease: &Lease) -> bool {
    lease.directory().join("paused").exists()
}

/// Tells init whether the server is paused. It fails silently before the run has begun, so repeat it.
pub(crate) fn set_paused(lease: &Lease, paused: bool) {
    let path = lease.directory().join("paused");
    if is_paused(lease) != paused {
        let _ = if paused { fs::write(path, "") } else { fs::remove_file(path) };
    }
}

/// Returns whether dpkg or rpm is at work. It takes no lock, but blocks if the disk does.
pub(crate) fn is_package_manager_running() -> bool {
    let is_locked = |file: File| fcntl_getlk(file, &Flock::from(FlockType::ReadLock)).is_ok_and(|lock| lock.is_some());
    PACKAGE_LOCKS.into_iter().any(|path| File::open(path).is_ok_and(is_locked))
}
