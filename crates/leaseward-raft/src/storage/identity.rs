//! Ownership of a data directory: one cluster, one node, one process.
//!
//! Invariants:
//! - One process uses a directory at a time, and no release writes to a directory of a newer format.
//! - A copy is detected, because the inode of the anchor file is recorded. The peers decide whether it may be used.
//! - An identity is used only once its file name is durable, whichever process wrote it.
//! - An interrupted bootstrap resumes at the next start, and a cluster is never bootstrapped twice.

use std::fs::{
    File, {self},
};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use leaseward_os::{Durability, Replacement};
use leaseward_state::Code;
use rustix::fs::{FlockOperation, flock};
use serde::{Deserialize, Serialize};

use crate::codec::{
    CodecError, Kind, {self},
};
use crate::runtime::disk::sync_names;
use crate::runtime::private;
use crate::types::NodeId;

/// The newest format of data directories that this build reads.
const FORMAT: u32 = 2;

/// Where a cluster keeps its log.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Backend {
    /// On the voters.
    #[default]
    Raft,
    /// In a PostgreSQL database.
    Postgres,
}

impl Backend {
    /// Reads the backend of a data directory that has an identity.
    ///
    /// # Errors
    /// [`IdentityError::Io`].
    pub fn of(dir: &Path) -> Result<Self, IdentityError> {
        let path = dir.join("VERSION");
        let format = fs::read_to_string(&path).map_err(|error| IdentityError::Io { path, error })?;
        Ok(if format.trim() == Self::Postgres.format().trim() { Self::Postgres } else { Self::Raft })
    }

    /// Returns the content of the `VERSION` file. A release without database leasing refuses format 2.
    fn format(self) -> &'static str {
        match self {
            Self::Raft => "1\n",
            Self::Postgres => "2\n",
        }
    }
}

impl std::fmt::Display for Backend {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str(match self {
            Self::Raft => "raft",
            Self::Postgres => "postgres",
        })
    }
}

/// The file that holds the directory's identity.
const FILE: &str = "identity";

/// The file that marks an unfinished bootstrap.
const BOOTSTRAP_MARKER: &str = "beginning";

const IDENTITY: Kind = Kind { name: "identity", code: 0x10, version: 1, max: 4 << 10 };

/// The cluster and the node that a data directory belongs to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// The ID of the cluster that the directory belongs to.
    pub cluster: u128,
    /// The node ID. Each directory gets a new one.
    pub node: NodeId,
    /// How often the cluster was restored from a backup.
    pub generation: u16,
    /// The device and inode of the anchor file when the directory was created.
    pub anchor: (u64, u64),
}

impl Identity {
    /// Reads the identity of a data directory, which another process may be using.
    ///
    /// # Errors
    /// [`IdentityError`] if it exists but cannot be read.
    pub fn read(dir: &Path) -> Result<Option<Self>, IdentityError> {
        let path = dir.join(FILE);
        match fs::read(&path) {
            Ok(bytes) => codec::open(IDENTITY, &bytes)
                .and_then(|bytes| codec::decode(IDENTITY.name, bytes))
                .map(Some)
                .map_err(|error| IdentityError::Damaged { path: dir.to_owned(), error }),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(IdentityError::Io { path, error }),
        }
    }
}

/// Why a directory cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// An I/O operation failed.
    #[error("{path}: {error}")]
    Io {
        /// The path on which the operation failed.
        path: PathBuf,
        /// The I/O error.
        error: io::Error,
    },
    /// It was written by a newer version.
    #[error("{path} has format {found}; this version of leaseward reads formats up to {FORMAT}")]
    Newer {
        /// The data directory.
        path: PathBuf,
        /// The format that the directory declares.
        found: String,
    },
    /// Another process uses it.
    #[error("{0} is in use by another process")]
    Locked(PathBuf),
    /// The directory's identity cannot be read.
    #[error("{path} holds no readable identity: {error}")]
    Damaged {
        /// The data directory.
        path: PathBuf,
        /// The decoding error.
        error: CodecError,
    },
}

impl IdentityError {
    /// Returns the stable code.
    #[must_use]
    pub fn code(&self) -> &'static str {
        match self {
            Self::Io { error, .. } if error.kind() == io::ErrorKind::StorageFull => Code::DiskFull.as_str(),
            Self::Io { .. } => Code::Io.as_str(),
            Self::Newer { .. } => Code::NewerFormat.as_str(),
            Self::Locked(_) => Code::DataDirLocked.as_str(),
            Self::Damaged { .. } => Code::CorruptData.as_str(),
        }
    }
}

/// A data directory that this process alone uses.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    identity: Option<Identity>,
    _lock: File,
    sync_names: SyncNames,
}

/// Makes a directory's entries durable. Tests substitute a function that fails.
type SyncNames = fn(&Path) -> io::Result<()>;

impl DataDir {
    /// Opens and locks a directory, and creates it if it is missing.
    ///
    /// # Errors
    /// [`IdentityError`]; nothing was changed then.
    pub fn open(path: &Path) -> Result<Self, IdentityError> {
        Self::open_with(path, sync_names)
    }

    /// Locks a directory whose node is about to be replaced. A damaged identity counts as none.
    pub(crate) fn open_damaged(path: &Path) -> Result<Self, IdentityError> {
        Ok(Self { identity: Identity::read(path).ok().flatten(), ..Self::lock(path, sync_names)? })
    }

    fn open_with(path: &Path, sync_names: SyncNames) -> Result<Self, IdentityError> {
        let mut opened = Self::lock(path, sync_names)?;
        opened.identity = Identity::read(path)?;
        if opened.identity.is_some() {
            // The process that wrote the identity may have died before syncing it, and future votes depend on it.
            opened.sync_all_names().map_err(|error| IdentityError::Io { path: path.to_owned(), error })?;
        }
        Ok(opened)
    }

    fn lock(path: &Path, sync_names: SyncNames) -> Result<Self, IdentityError> {
        let io_error = |path: &Path| {
            let path = path.to_owned();
            move |error| IdentityError::Io { path, error }
        };
        private::restrict_dir(path, 0o755).map_err(io_error(path))?;
        let lock_path = path.join("LOCK");
        let lock = private::open_lock(&lock_path).map_err(io_error(&lock_path))?;
        if flock(&lock, FlockOperation::NonBlockingLockExclusive).is_err() {
            return Err(IdentityError::Locked(path.to_owned()));
        }
        check_format(path)?;
        Ok(Self { path: path.to_owned(), identity: None, _lock: lock, sync_names })
    }

    /// Returns the directory's identity, if it has been claimed.
    #[must_use]
    pub fn identity(&self) -> Option<&Identity> {
        self.identity.as_ref()
    }

    /// Records the backend. Durable when it returns.
    pub(crate) fn set_backend(&self, backend: Backend) -> Result<(), IdentityError> {
        if Backend::of(&self.path)? == backend {
            return Ok(());
        }
        write_durably(&self.path, "VERSION", backend.format().as_bytes())
            .map_err(|error| IdentityError::Io { path: self.join("VERSION"), error })
    }

    /// Gives the directory its identity. Durable when it returns.
    ///
    /// # Errors
    /// [`IdentityError::Io`]; the directory is then unclaimed.
    pub fn claim(&mut self, cluster: u128, node: NodeId, generation: u16) -> Result<Identity, IdentityError> {
        let identity = self.write_claim(cluster, node, generation).map_err(|error| {
            // Remove the file, so that no later start relies on it: after a failed sync, the next one proves nothing.
            fs::remove_file(self.path.join(FILE)).ok();
            IdentityError::Io { path: self.path.join(FILE), error }
        })?;
        self.identity = Some(identity.clone());
        Ok(identity)
    }

    /// As [`DataDir::claim`], for the node that bootstraps a cluster. See [`DataDir::is_beginning`].
    ///
    /// # Errors
    /// As [`DataDir::claim`].
    pub fn begin(&mut self, cluster: u128, node: NodeId) -> Result<Identity, IdentityError> {
        let marked = File::create(self.path.join(BOOTSTRAP_MARKER)).and_then(|file| file.sync_all());
        marked.map_err(|error| IdentityError::Io { path: self.path.join(BOOTSTRAP_MARKER), error })?;
        // This makes the marker's directory entry durable too.
        self.claim(cluster, node, 0)
    }

    fn write_claim(&self, cluster: u128, node: NodeId, generation: u16) -> io::Result<Identity> {
        let reason = b"Remembers its own place, so that a copy of this directory is noticed.\n";
        write(&self.path, "anchor", reason)?;
        let identity = Identity { cluster, node, generation, anchor: self.anchor()? };
        (self.sync_names)(&self.path)?;
        write(&self.path, FILE, &codec::seal(IDENTITY, &codec::encode(&identity)))?;
        self.sync_all_names()?;
        Ok(identity)
    }

    /// Syncs the directory and its ancestors, because any of them may have been created along with it.
    fn sync_all_names(&self) -> io::Result<()> {
        (self.sync_names)(&self.path)?;
        let canonical = fs::canonicalize(&self.path)?;
        let device = fs::metadata(&self.path)?.dev();
        for above in canonical.ancestors().skip(1) {
            // Directories above a mount point belong to another file system.
            if fs::metadata(above).is_ok_and(|meta| meta.dev() != device) {
                break;
            }
            match (self.sync_names)(above) {
                // A user who cannot read this directory has created nothing in it.
                Err(error) if error.kind() == io::ErrorKind::PermissionDenied => break,
                done => done?,
            }
        }
        Ok(())
    }

    /// Returns whether the cluster's bootstrap is unfinished.
    #[must_use]
    pub fn is_beginning(&self) -> bool {
        self.identity.is_some() && self.path.join(BOOTSTRAP_MARKER).exists()
    }

    /// Records that the bootstrap is durable. A node that loses its log later must not bootstrap the cluster again.
    ///
    /// # Errors
    /// An I/O error; the next start repeats the call.
    pub fn has_begun(&self) -> io::Result<()> {
        match fs::remove_file(self.path.join(BOOTSTRAP_MARKER)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => (self.sync_names)(&self.path),
        }
    }

    /// Returns whether the directory is the original: false after it was copied or restored.
    #[must_use]
    pub fn is_in_place(&self) -> bool {
        let current_anchor = self.anchor().ok();
        self.identity.as_ref().is_none_or(|identity| Some(identity.anchor) == current_anchor)
    }

    fn anchor(&self) -> io::Result<(u64, u64)> {
        let meta = fs::metadata(self.path.join("anchor"))?;
        Ok((meta.dev(), meta.ino()))
    }

    /// Returns the path of a file or subdirectory in it.
    #[must_use]
    pub fn join(&self, part: &str) -> PathBuf {
        self.path.join(part)
    }

    /// Returns the path.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }
}

fn check_format(path: &Path) -> Result<(), IdentityError> {
    let file = path.join("VERSION");
    let io_error = |error| IdentityError::Io { path: file.clone(), error };
    match fs::read_to_string(&file) {
        Ok(format) if format.trim().parse::<u32>().is_ok_and(|format| format <= FORMAT) => Ok(()),
        Ok(format) => Err(IdentityError::Newer { path: path.to_owned(), found: format.trim().to_owned() }),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            write_durably(path, "VERSION", Backend::Raft.format().as_bytes()).map_err(io_error)
        }
        Err(error) => Err(io_error(error)),
    }
}

/// Writes a file atomically. Durable when it returns.
pub(crate) fn write_durably(dir: &Path, name: &str, bytes: &[u8]) -> io::Result<()> {
    write(dir, name, bytes)?;
    sync_names(dir)
}

/// The same, but does not sync the directory.
fn write(dir: &Path, name: &str, bytes: &[u8]) -> io::Result<()> {
    Replacement::new(&dir.join(name), Durability::Atomic).write(bytes)
}

#[cfg(test)]
mod tests {
    use std::cell::{Cell, RefCell};

    use super::*;

    thread_local! {
        /// The number of syncs that succeed before one fails.
        static GOOD: Cell<usize> = const { Cell::new(usize::MAX) };
        static SYNCED: RefCell<Vec<PathBuf>> = const { RefCell::new(Vec::new()) };
    }

    /// A sync that fails once and then reports success, as the kernel's does.
    fn failing(dir: &Path) -> io::Result<()> {
        SYNCED.with_borrow_mut(|synced| synced.push(dir.to_owned()));
        let good = GOOD.get();
        GOOD.set(good.checked_sub(1).unwrap_or(usize::MAX));
        if good == 0 { Err(io::Error::from_raw_os_error(5)) } else { Ok(()) }
    }

    #[test]
    fn identity_is_discarded_if_its_directory_sync_fails() {
        let base = tempfile::tempdir().unwrap();
        for good in 0.. {
            let dir = base.path().join(format!("{good}/above/data"));
            let mut opened = DataDir::open_with(&dir, failing).unwrap();
            GOOD.set(good);
            SYNCED.take();
            let claimed = opened.claim(1, 2, 0);
            drop(opened);
            let stored_node = DataDir::open(&dir).unwrap().identity().map(|identity| identity.node);
            match claimed {
                Ok(_) => {
                    assert_eq!(stored_node, Some(2));
                    let synced = SYNCED.take();
                    let own = fs::canonicalize(&dir).unwrap();
                    assert!(
                        good >= 3 && own.ancestors().take(3).all(|dir| synced.contains(&dir.to_owned())),
                        "{synced:?}"
                    );
                    break;
                }
                Err(_) => assert_eq!(stored_node, None, "sync {good} failed, but the next process uses the identity"),
            }
        }
        GOOD.set(usize::MAX);
    }

    #[test]
    fn existing_identity_is_used_only_once_its_name_is_durable() {
        let dir = tempfile::tempdir().unwrap();
        DataDir::open(dir.path()).unwrap().claim(1, 2, 0).unwrap();
        GOOD.set(0);
        assert_eq!(DataDir::open_with(dir.path(), failing).unwrap_err().code(), "LW0600");
        GOOD.set(usize::MAX);
        assert!(DataDir::open_with(dir.path(), failing).unwrap().identity().is_some());
    }

    #[test]
    fn bootstrap_marker_stays_until_bootstrap_finishes() {
        let dir = tempfile::tempdir().unwrap();
        DataDir::open(dir.path()).unwrap().begin(1, 1).unwrap();
        let reopened = DataDir::open(dir.path()).unwrap();
        assert!(reopened.is_beginning());
        reopened.has_begun().unwrap();
        reopened.has_begun().unwrap();
        drop(reopened);
        assert!(!DataDir::open(dir.path()).unwrap().is_beginning());
        // A node that joins a cluster does not bootstrap one.
        let other = tempfile::tempdir().unwrap();
        let mut joins = DataDir::open(other.path()).unwrap();
        joins.claim(1, 2, 0).unwrap();
        assert!(!joins.is_beginning());
    }
}
