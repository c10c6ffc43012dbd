//! Checks whether a set's target path still resolves to its files.
//!
//! Invariant: hidden files are never treated as deleted, because a mount over them may be temporary.

use std::path::{Path, PathBuf};

/// Where an open set's path resolves. A parent directory may have been replaced, mounted over or unmounted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TargetLocation {
    /// To what is open.
    Here,
    /// Elsewhere, and nothing is left behind: the set can be opened anew.
    Anew,
    /// Elsewhere, while the live files may stand where they stood, with what programs wrote. That may be undone.
    Astray,
}

/// Returns the device and the inode that a path leads to, over links too.
pub(crate) fn identity(path: &Path) -> Option<(u64, u64)> {
    rustix::fs::stat(path).ok().map(|found| (found.st_dev, found.st_ino))
}

/// Returns a target with the links above it followed, as far as they are there.
pub(crate) async fn resolved(target: PathBuf) -> PathBuf {
    let given = target.clone();
    let found = tokio::task::spawn_blocking(move || {
        let by = |above: &Path| Some(above.canonicalize().ok()?.join(target.strip_prefix(above).ok()?));
        target.ancestors().skip(1).find_map(by)
    });
    found.await.ok().flatten().unwrap_or(given)
}
