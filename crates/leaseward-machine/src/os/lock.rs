//! Lock files, which the kernel releases when their holder dies.

use std::os::fd::OwnedFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::{fs, io};

use super::stall;

/// Takes a lock, and holds it until the descriptor is closed.
pub(crate) fn lock(path: &Path) -> io::Result<OwnedFd> {
    let file = open_lock(path)?;
    rustix::fs::flock(&file, rustix::fs::FlockOperation::NonBlockingLockExclusive)?;
    Ok(file.into())
}

/// Opens or creates a lock file. An existing one is opened for reading, which does not wait for a frozen file system.
pub(crate) fn open_lock(path: &Path) -> io::Result<fs::File> {
    let create = || fs::OpenOptions::new().create(true).append(true).mode(0o600).open(path);
    match fs::File::open(path) {
        // NFS locks only a file that is open for writing.
        Ok(file) if rustix::fs::fstatfs(&file).is_ok_and(|disk| disk.f_type != rustix::fs::NFS_SUPER_MAGIC) => Ok(file),
        _ => stall::may_block(create),
    }
}
