//! Whether the path of a set still leads to its files.
//!
//! Must stay true: files that are only hidden are never taken for gone; whoever mounted something over them may take it away again.

use std::path::{Path, PathBuf};

/// Where the path of an open set leads: a directory above it may have been replaced, mounted over or unmounted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Leads {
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
