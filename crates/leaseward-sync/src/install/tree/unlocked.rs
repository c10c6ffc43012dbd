//! Temporarily makes a directory writable for its owner, to add or remove an entry.
//!
//! Root does not need this. An unprivileged agent could otherwise not preserve ignored files in a read-only directory,
//! and no new version would become live.
//!
//! Invariant: the mode is restored as soon as the operation ends.

use std::io::ErrorKind;

use crate::error::{Error, Result};
use crate::fs::dir::{CHANGEABLE, Dir};

/// Runs `work`. If permission is denied, makes the parent directory of `path` writable and runs `work` again, so `work`
/// must be safe to retry.
pub(super) fn unlocked<T>(tree: &Dir, path: &str, mut work: impl FnMut() -> Result<T>) -> Result<T> {
    let refused = match work() {
        Err(Error::Io { doing, path, source }) if source.kind() == ErrorKind::PermissionDenied => {
            Error::Io { doing, path, source }
        }
        done => return done,
    };
    let above = path.rsplit_once('/').map_or(".", |(above, _)| above);
    let locked = tree.child(above).and_then(|dir| Ok((dir.own_stat()?.st_mode & 0o7777, dir)));
    let Ok((mode, dir)) = locked else { return Err(refused) };
    if mode & CHANGEABLE == CHANGEABLE || dir.set_mode(mode | CHANGEABLE).is_err() {
        return Err(refused);
    }
    let done = work();
    if let Err(error) = dir.set_mode(mode) {
        tracing::warn!(path = %dir.path().display(), %error, "cannot restore the directory's mode");
    }
    done
}
