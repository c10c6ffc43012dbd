//! Typed errors for config sets and blobs. `Display` gives one line for an operator, including the path if there is
//! one.
//!
//! Invariant: with the tree layout, a failed apply leaves the old version live and complete.

use std::fmt;
use std::io::ErrorKind;
use std::path::PathBuf;

use leaseward_state::config::{BadPath, Digest};
use leaseward_state::{Code, Failure};

/// The result type of this crate.
pub type Result<T, E = Error> = std::result::Result<T, E>;

fn describe_free_space(free: u64, floor: u64) -> String {
    match (free, floor) {
        (0, 0) => "the file system is full or the disk quota is exceeded".to_owned(),
        _ => format!("{free} bytes free, {floor} must stay free"),
    }
}

/// A failed operation on a config set or a blob.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The disk is full, or the write would use reserved space. No partial data remains.
    #[error("no space left for {}: {}", path.display(), describe_free_space(*free, *floor))]
    DiskFull {
        /// The path being written.
        path: PathBuf,
        /// Free bytes at the time; 0 if the kernel reported the error.
        free: u64,
        /// Bytes that must stay free.
        floor: u64,
    },
    /// The store or the source does not hold this blob.
    #[error("blob {:.12} is missing", digest.to_string())]
    BlobMissing {
        /// The blob's digest.
        digest: Digest,
    },
    /// The bytes do not match their digest and were discarded.
    #[error("blob {:.12} from {} is corrupt: {why}", digest.to_string(), path.display())]
    BlobCorrupt {
        /// The damaged file, or where the bytes came from.
        path: PathBuf,
        /// The expected digest.
        digest: Digest,
        /// The check that failed.
        why: &'static str,
    },
    /// The new version does not fit next to the old one. Nothing was written.
    #[error("not enough space in {} to stage the version: {need} needed, {free} available", path.display())]
    NotEnoughSpace {
        /// A directory of the file system that is too small.
        path: PathBuf,
        /// Space that the new version needs.
        need: Space,
        /// Space available, excluding the reserve.
        free: Space,
    },
    /// A path, mode or kind of file that may not be in a config set, or a path that leads out of it.
    #[error("{} cannot be in a config set: {why}", path.display())]
    IllegalTree {
        /// The offending path.
        path: PathBuf,
        /// The rule it breaks.
        why: String,
    },
    /// A template, key or pattern cannot be used.
    #[error("{what}: {why}")]
    Unusable {
        /// The path in the set, or a description of the input.
        what: String,
        /// The cause.
        why: String,
    },
    /// The target directory holds files that Leaseward did not put there.
    #[error(
        "{} was not created by Leaseward, or the agent's data was lost: run `leaseward config takeover` on that \
         machine, or move it away",
        path.display()
    )]
    TargetNotOurs {
        /// The target.
        path: PathBuf,
    },
    /// Another set has this directory, or one above or below it.
    #[error(
        "{} overlaps the directory of set {by}: choose another target, or remove that set and move its files away",
        path.display()
    )]
    TargetTaken {
        /// The target.
        path: PathBuf,
        /// The other set.
        by: String,
    },
    /// The policy's directory is, contains or lies in one that Leaseward itself uses.
    #[error(
        "{} overlaps {}, which holds this machine's own Leaseward data: set another `directory` in the policy",
        path.display(),
        reserved.display()
    )]
    TargetReserved {
        /// The policy's directory.
        path: PathBuf,
        /// Leaseward's directory.
        reserved: PathBuf,
    },
    /// A parent of the target was replaced, mounted over or unmounted. The set's files are still at the old location.
    #[error(
        "{} no longer leads to the set's files because a parent directory was replaced, mounted over or unmounted: \
         undo that, or run `leaseward config sync` to use the new location",
        path.display()
    )]
    TargetMoved {
        /// The target.
        path: PathBuf,
    },
    /// An ignored path cannot be preserved in the new tree. The switch did not happen.
    #[error(
        "the agent's user lacks permission to preserve ignored path {} in the new version: make that user its owner, \
         move it out of the set, or use layout=files",
        path.display()
    )]
    NotCarried {
        /// The file, or an unreadable directory.
        path: PathBuf,
    },
    /// A file would be lost because the policy that ignored it was lost. The switch did not happen.
    #[error(
        "{} would be lost because `ignore` no longer has {patterns}, possibly after a restore or `config rm`: set \
         `ignore` again, or move the file away",
        path.display()
    )]
    Unignored {
        /// The first such file.
        path: PathBuf,
        /// The lost `ignore` patterns.
        patterns: String,
    },
    /// Something is mounted inside the set's directory. Nothing was moved, replaced or removed there.
    #[error(
        "{} is a mount point or below one, and cannot be switched or removed: set layout=files if it is the set's \
         directory or holds none of its files; otherwise unmount it, or choose another target",
        path.display()
    )]
    OtherFileSystem {
        /// The mount point, or a path below it.
        path: PathBuf,
    },
    /// These bytes are not a manifest.
    #[error("invalid manifest: line {line}: {why}")]
    BadManifest {
        /// The line number, from 1; 0 for the manifest as a whole.
        line: usize,
        /// The cause.
        why: String,
    },
    /// A delta or patch is malformed or does not produce the expected content.
    #[error("invalid delta: {why}")]
    BadDelta {
        /// The cause.
        why: String,
    },
    /// The check hook rejected the version on this machine. The old version is still live.
    #[error("check failed: {why}")]
    CheckFailed {
        /// The failure, with the end of the hook's output.
        why: Failure,
    },
    /// The reload hook failed. The member rolls back to the previous version, if there is one.
    #[error("reload failed: {why}")]
    ReloadFailed {
        /// The failure, with the end of the hook's output.
        why: Failure,
        /// Whether the version stays live because the reload followed its repair, or no earlier one exists.
        stays: bool,
    },
    /// The version has extended attributes, but the file system does not support them.
    #[error("cannot set extended attributes on {}: the file system does not support them", path.display())]
    NoXattrs {
        /// The file that should have had them.
        path: PathBuf,
    },
    /// The `owner` setting is invalid, or names a user or group that this machine does not know yet.
    #[error("cannot use owner `{owner}`: {why}")]
    NoOwner {
        /// The owner as written in the policy.
        owner: String,
        /// The cause.
        why: String,
    },
    /// A file changed while it was read or linked. Trying again may succeed.
    #[error("{} changed while it was being read: retry when no process is writing to it", path.display())]
    Changed {
        /// The file.
        path: PathBuf,
    },
    /// A limit was exceeded.
    #[error("too many {what}: {size}, the limit is {limit}")]
    TooLarge {
        /// The measured quantity, with its unit.
        what: &'static str,
        /// The actual value.
        size: u64,
        /// The limit.
        limit: u64,
    },
    /// Another process has this set open.
    #[error("another process holds the lock {}", path.display())]
    Busy {
        /// The lock file.
        path: PathBuf,
    },
    /// A system call failed.
    #[error("cannot {doing} {}: {source}", path.display())]
    Io {
        /// The operation, as a verb that follows "cannot".
        doing: &'static str,
        /// The file.
        path: PathBuf,
        /// The underlying error.
        source: std::io::Error,
    },
    /// A test killed the work at this point.
    #[cfg(test)]
    #[error("killed by a test")]
    Killed,
}

/// The source of an [`Error::Io`] that refuses to replace a bind-mounted tree.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct BindConflict(pub(crate) String);

impl Error {
    /// Returns the stable error code.
    #[must_use]
    pub fn code(&self) -> &'static str {
        match self {
            Self::Io { source, .. }
                if source.get_ref().is_some_and(<dyn std::error::Error + Send + Sync>::is::<BindConflict>) =>
            {
                Code::ForeignTarget.as_str()
            }
            Self::Io { .. } => Code::Io.as_str(),
            Self::DiskFull { .. } => Code::DiskFull.as_str(),
            Self::BlobMissing { .. } => Code::ContentMissing.as_str(),
            Self::BlobCorrupt { .. } => Code::DigestMismatch.as_str(),
            Self::NotEnoughSpace { .. } => Code::NoSpaceForVersion.as_str(),
            Self::IllegalTree { .. } | Self::Unusable { .. } | Self::NoOwner { .. } => Code::UnusableEntry.as_str(),
            Self::TargetNotOurs { .. }
            | Self::TargetTaken { .. }
            | Self::TargetReserved { .. }
            | Self::TargetMoved { .. }
            | Self::NotCarried { .. }
            | Self::Unignored { .. }
            | Self::OtherFileSystem { .. } => Code::ForeignTarget.as_str(),
            Self::BadManifest { .. } => Code::BadManifest.as_str(),
            Self::Changed { .. } => Code::FileChanged.as_str(),
            Self::TooLarge { .. } => Code::SetTooLarge.as_str(),
            Self::Busy { .. } => Code::SetLocked.as_str(),
            Self::BadDelta { .. } => Code::BadDelta.as_str(),
            Self::CheckFailed { .. } => Code::CheckFailed.as_str(),
            Self::ReloadFailed { .. } => Code::ReloadFailed.as_str(),
            Self::NoXattrs { .. } => Code::NoXattrSupport.as_str(),
            #[cfg(test)]
            Self::Killed => "LW0000",
        }
    }

    /// Returns whether a retry with the same version may succeed. A permission or size error is not retryable.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Io { source, .. } => !matches!(source.kind(), ErrorKind::PermissionDenied | ErrorKind::FileTooLarge),
            _ => self.is_repairable(),
        }
    }

    /// Returns whether the same version may apply later, perhaps after an operator repairs the machine. A member keeps
    /// trying then, because nothing notifies it of the repair.
    pub(crate) fn is_repairable(&self) -> bool {
        match self {
            Self::IllegalTree { .. } | Self::Unusable { .. } | Self::BadManifest { .. } | Self::TooLarge { .. } => {
                false
            }
            Self::ReloadFailed { stays, .. } => *stays,
            Self::DiskFull { .. }
            | Self::BlobMissing { .. }
            | Self::BlobCorrupt { .. }
            | Self::BadDelta { .. }
            | Self::CheckFailed { .. }
            | Self::NotEnoughSpace { .. }
            | Self::TargetNotOurs { .. }
            | Self::TargetTaken { .. }
            | Self::TargetReserved { .. }
            | Self::TargetMoved { .. }
            | Self::NotCarried { .. }
            | Self::Unignored { .. }
            | Self::OtherFileSystem { .. }
            | Self::NoXattrs { .. }
            | Self::NoOwner { .. }
            | Self::Changed { .. }
            | Self::Busy { .. }
            | Self::Io { .. } => true,
            #[cfg(test)]
            Self::Killed => true,
        }
    }

    /// Returns an [`Error::IllegalTree`].
    pub(crate) fn illegal(path: impl Into<PathBuf>, reason: impl Into<String>) -> Self {
        Self::IllegalTree { path: path.into(), why: reason.into() }
    }

    /// Returns an [`Error::Unusable`].
    pub(crate) fn unusable(what: impl Into<String>, reason: impl Into<String>) -> Self {
        Self::Unusable { what: what.into(), why: reason.into() }
    }

    /// Converts an I/O error on `path`. A full disk and a refused symbolic link get their own variants.
    pub(crate) fn io(doing: &'static str, path: impl Into<PathBuf>, source: impl Into<std::io::Error>) -> Self {
        let (path, source) = (path.into(), source.into());
        match source.raw_os_error().map(rustix::io::Errno::from_raw_os_error) {
            Some(rustix::io::Errno::NOSPC | rustix::io::Errno::DQUOT) => Self::DiskFull { path, free: 0, floor: 0 },
            Some(rustix::io::Errno::LOOP) => Self::illegal(path, "the path passes through a symbolic link"),
            _ => Self::Io { doing, path, source },
        }
    }
}

impl Error {
    /// Refuses a tree with all of these paths and reasons, if there are any.
    pub(crate) fn reject_paths(refused: Vec<(PathBuf, String)>) -> Result<()> {
        let mut refused = refused.into_iter();
        let Some((first, reason)) = refused.next() else { return Ok(()) };
        let others: Vec<_> = refused.map(|(path, reason)| format!("; {}: {reason}", path.display())).collect();
        Err(Self::illegal(first, reason + &others.concat()))
    }
}

impl From<BadPath> for Error {
    fn from(bad: BadPath) -> Self {
        Self::illegal(bad.path, bad.why)
    }
}

/// Returns a closure for `map_err` that adds the operation and the path.
pub(crate) fn at<E: Into<std::io::Error>>(doing: &'static str, path: impl Into<PathBuf>) -> impl FnOnce(E) -> Error {
    let path = path.into();
    move |source| Error::io(doing, path, source)
}

/// An amount of file system space.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Space {
    /// Bytes, whole blocks.
    pub bytes: u64,
    /// Inodes: one for each file, directory and link.
    pub inodes: u64,
}

impl fmt::Display for Space {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes and {} inodes", self.bytes, self.inodes)
    }
}

#[cfg(test)]
mod tests {
    use rustix::io::Errno;

    use super::*;

    #[test]
    fn permission_and_size_errors_are_repairable_but_not_retryable() {
        for errno in [Errno::ACCESS, Errno::PERM, Errno::FBIG] {
            let error = Error::io("write", "a", errno);
            assert!(error.is_repairable() && !error.is_retryable(), "{error}");
        }
        assert!(Error::io("write", "a", Errno::MFILE).is_retryable());
    }
}
