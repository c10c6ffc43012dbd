//! Finds out whether a mounted file system is dead, by syncing its root directory. That allocates nothing, so a full or
//! read-only file system passes.
//!
//! Invariants:
//! - The probe is a child process. A thread that waits for a hung disk would keep the agent from exiting.
//! - A file system has at most one probe at a time, however long that hangs.

use std::collections::BTreeMap;
use std::ffi::{CStr, CString};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use nix::errno::Errno;
use nix::sys::wait::{WaitStatus, waitpid};
use nix::unistd::Pid;
use rustix::fs::{Mode, OFlags};

use crate::limits::STORAGE_PROBE_TIMEOUT;
use crate::os::clock::BootInstant;
use crate::os::kernel;
use crate::os::mounts::MountEntry;
use crate::os::progress::{ProgressWatch, disk_writes};

const POLL: Duration = Duration::from_millis(2);

/// The probes that have not finished, by the number of their file system.
static RUNNING: Mutex<BTreeMap<String, Arc<Probe>>> = Mutex::new(BTreeMap::new());

struct Probe {
    /// The number of the error, or 0.
    result: OnceLock<i32>,
    progress: Mutex<ProgressWatch>,
}

/// Returns why the file system that `path` leads to is dead, if it is. One that cannot be probed, or that is slow but
/// whose disk completes writes, is not. Blocks for at most [`STORAGE_PROBE_TIMEOUT`].
pub(crate) fn fault(path: &Path, mounted: &MountEntry) -> Option<String> {
    let probe = join_or_start(path, mounted)?;
    let until = BootInstant::now() + STORAGE_PROBE_TIMEOUT;
    loop {
        if let Some(errno) = probe.result.get() {
            return is_fatal(*errno, &mounted.fs_type).then(|| io::Error::from_raw_os_error(*errno).to_string());
        }
        let (writes, now) = (disk_writes(&mounted.source), BootInstant::now());
        if probe.progress.lock().expect("lock is not poisoned").is_stuck(writes, now, STORAGE_PROBE_TIMEOUT) {
            return Some("it does not respond".to_owned());
        }
        if until <= now {
            return None;
        }
        std::thread::sleep(POLL);
    }
}

fn is_fatal(errno: i32, fs_type: &str) -> bool {
    match errno {
        libc::EIO | libc::EUCLEAN | libc::ENOTCONN | libc::ESTALE | libc::ENODEV | libc::ENXIO => true,
        // These two sync a read-only mount without an error, unless a failure has made it so.
        libc::EROFS => fs_type.starts_with("ext") || fs_type == "btrfs",
        _ => false,
    }
}

fn join_or_start(path: &Path, mounted: &MountEntry) -> Option<Arc<Probe>> {
    let mut running = RUNNING.lock().expect("lock is not poisoned");
    if let Some(probe) = running.get(&mounted.number) {
        return Some(Arc::clone(probe));
    }

    let path = CString::new(path.as_os_str().as_bytes()).ok()?;
    let progress = Mutex::new(ProgressWatch::new(disk_writes(&mounted.source), BootInstant::now()));
    let probe = Arc::new(Probe { result: OnceLock::new(), progress });
    let (shared, number) = (Arc::clone(&probe), mounted.number.clone());
    let wait = move || {
        let errno = kernel::fork(|| sync(&path)).map_or(0, exit_code);
        RUNNING.lock().expect("lock is not poisoned").remove(&number);
        let _ = shared.result.set(errno);
    };
    std::thread::Builder::new().name("leaseward-probe".to_owned()).spawn(wait).ok()?;
    running.insert(mounted.number.clone(), Arc::clone(&probe));
    Some(probe)
}

/// Runs in the child, and only makes system calls.
fn sync(path: &CStr) -> i32 {
    kernel::close_inherited();
    let root = rustix::fs::open(path, OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOCTTY, Mode::empty());
    let synced = root.and_then(|root| rustix::fs::fstat(&root).and_then(|_| rustix::fs::fsync(&root)));
    synced.err().map_or(0, rustix::io::Errno::raw_os_error)
}

fn exit_code(child: i32) -> i32 {
    loop {
        match waitpid(Pid::from_raw(child), None) {
            Err(Errno::EINTR) => {}
            Ok(WaitStatus::Exited(_, code)) => return code,
            _ => return 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_read_only_and_forbidden_file_systems_are_alive() {
        for errno in [0, libc::ENOSPC, libc::EDQUOT, libc::EACCES, libc::EINVAL, libc::ENOENT] {
            assert!(!is_fatal(errno, "ext4"), "{errno}");
        }
        assert!(is_fatal(libc::EIO, "xfs") && is_fatal(libc::EROFS, "ext4") && !is_fatal(libc::EROFS, "iso9660"));
    }
}
