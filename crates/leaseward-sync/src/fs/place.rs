//! Checks whether a set's target path still resolves to its files.
//!
//! Invariant: hidden files are never treated as deleted, because a mount over them may be temporary.

use std::path::{Path, PathBuf};

use leaseward_os::internal::spawn_blocking;

/// Where an open set's path resolves. A parent directory may have been replaced, mounted over or unmounted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TargetLocation {
    /// The path resolves to the open directory.
    Here,
    /// The path resolves elsewhere and no live files are left behind, so the set can be reopened.
    Reopenable,
    /// The path resolves elsewhere, but the live and ignored files may still be at the old location. This may be
    /// temporary.
    Displaced,
}

/// Returns the device and inode of a path, following symbolic links.
pub(crate) fn identity(path: &Path) -> Option<(u64, u64)> {
    rustix::fs::stat(path).ok().map(|found| (found.st_dev, found.st_ino))
}

/// Resolves symbolic links in the existing ancestors of `target`.
pub(crate) async fn resolved(target: PathBuf) -> PathBuf {
    let given = target.clone();
    let found = spawn_blocking(move || {
        let by = |above: &Path| Some(above.canonicalize().ok()?.join(target.strip_prefix(above).ok()?));
        target.ancestors().skip(1).find_map(by)
    });
    found.await.ok().flatten().unwrap_or(given)
}
