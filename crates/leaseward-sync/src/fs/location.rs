//! Checks whether a set's target path still resolves to its files.
//!
//! Invariant: hidden files are never treated as deleted, because a mount over them may be temporary.

use std::path::{Path, PathBuf};

use leaseward_os::spawn_blocking;

/// Where an open set's path resolves. A parent directory may have been replaced, mounted over or unmounted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TargetLocation {
    /// The path resolves to the open directory.
    Unchanged,
    /// The path resolves elsewhere and no live files are left behind, so the set can be reopened.
    Reopenable,
    /// The path resolves elsewhere, but the live and ignored files may still be at the old location. This may be
    /// temporary.
    Displaced,
}

/// Returns the device and inode of a path, following symbolic links.
pub(crate) fn identity(path: &Path) -> Option<(u64, u64)> {
    rustix::fs::stat(path).ok().map(|stat| (stat.st_dev, stat.st_ino))
}

/// Resolves symbolic links in the existing ancestors of `target`.
pub(crate) async fn resolved(target: PathBuf) -> PathBuf {
    let original = target.clone();
    let resolution = spawn_blocking(move || {
        let resolve_from =
            |ancestor: &Path| Some(ancestor.canonicalize().ok()?.join(target.strip_prefix(ancestor).ok()?));
        target.ancestors().skip(1).find_map(resolve_from)
    });
    resolution.await.ok().flatten().unwrap_or(original)
}
