//! Keeps a stalled disk from stalling the runtime that renews the servers' leases.

use std::io;
use std::path::Path;

use tokio::runtime::{Handle, RuntimeFlavor};

/// Runs `work`, which may wait for a disk, in the calling task. The other tasks of a multi-threaded runtime move to
/// another thread meanwhile. Unlike with `spawn_blocking`, a cancelled task leaves no write behind that could overtake
/// a later one.
#[expect(clippy::disallowed_methods, reason = "a stalled disk must not block the other tasks")]
pub(crate) fn may_block<T>(work: impl FnOnce() -> T) -> T {
    match Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(work),
        _ => work(),
    }
}

/// Removes a file. It checks for the file first, because even a failing removal waits for a frozen file system.
pub(crate) fn remove_file(path: impl AsRef<Path>) -> io::Result<()> {
    let path = path.as_ref();
    path.symlink_metadata()?;
    may_block(|| std::fs::remove_file(path))
}
