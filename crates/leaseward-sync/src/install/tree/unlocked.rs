//! Temporarily makes a directory writable for its owner, to add or remove an entry.
//!
//! Root does not need this. An unprivileged agent could otherwise not preserve ignored files in a read-only directory,
//! and no new version would become live.
//!
//! Invariant: the mode is restored as soon as the operation ends.

use std::io::ErrorKind;

use crate::error::{Error, Result};
use crate::fs::dir::{Dir, OWNER_RWX};

/// Runs `work`. If permission is denied, makes the parent directory of `path` writable and runs `work` again, so `work`
/// must be safe to retry.
pub(super) fn with_writable_parent<T>(tree: &Dir, path: &str, mut work: impl FnMut() -> Result<T>) -> Result<T> {
    let denied = match work() {
        Err(Error::Io { doing, path, source }) if source.kind() == ErrorKind::PermissionDenied => {
            Error::Io { doing, path, source }
        }
        result => return result,
    };

    // If the mode is not the cause or cannot be changed, return the original error.
    let parent = path.rsplit_once('/').map_or(".", |(parent, _)| parent);
    let parent_dir = tree.child(parent).and_then(|dir| Ok((dir.own_stat()?.st_mode & 0o7777, dir)));
    let Ok((mode, dir)) = parent_dir else { return Err(denied) };
    if mode & OWNER_RWX == OWNER_RWX || dir.set_mode(mode | OWNER_RWX).is_err() {
        return Err(denied);
    }

    let result = work();
    if let Err(error) = dir.set_mode(mode) {
        tracing::warn!(path = %dir.path().display(), %error, "cannot restore the directory's mode");
    }
    result
}
