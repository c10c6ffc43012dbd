//! Recovery from a lost majority: a backup of one stopped node, restored as the next generation.
//!
//! Invariants: the rules of a restore apply unchanged. The survivor's directory keeps its data, and stays locked until
//! the new one is ready.

use std::fs::File;
use std::io::{self, BufWriter};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use leaseward_raft::Backend;
use leaseward_raft::replica::restore::claimable;
use leaseward_raft::replica::survivor::Survivor;
use leaseward_state::config::{Digest, Version};
use leaseward_state::{Code, Generation, SetName, State, UnixMillis};
use leaseward_sync::BlobStore;

use super::restore::{refused, spawn};
use super::write::{Completion, ReadError, Sink, Source, write};
use super::{BackupError, Restored, inspect, restore};
use crate::content::apply_delta;

/// The backup that a recovery leaves in the survivor's directory, next to the mark of its generation.
const BACKUP: &str = "recovery.lwb";

/// A recovered cluster, and what it may have lost.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Recovered {
    /// The new generation.
    pub restored: Restored,
    /// The time of the survivor's last write. Later writes are lost.
    pub last_write: UnixMillis,
    /// The config versions whose content the survivor lacks.
    pub omitted: Vec<(SetName, u64)>,
    /// The other nodes of the old generation. They must not start with their old data.
    pub others: Vec<String>,
    /// Why the survivor had stopped serving, if its state differed from the others'.
    pub divergence: Option<String>,
}

/// Recovers from a lost majority. Reads the data directory `from` of a stopped node, and creates `to` for the first
/// voter of a new generation. Leaves a backup, `recovery.lwb`, in `from`.
///
/// See [`restore()`] for `at_least` and `generation`.
///
/// # Errors
/// [`BackupError`], with `LW0606` if the node is still running.
///
/// # Cancel safety
/// Not cancel safe: empty `to` before retrying.
pub async fn recover(
    from: PathBuf,
    to: PathBuf,
    at_least: Duration,
    generation: Option<Generation>,
) -> Result<Recovered, BackupError> {
    // Its other nodes need no majority, so they would continue beside the new cluster.
    if matches!(Backend::of(&from), Ok(Backend::Postgres)) {
        let why = format!(
            "{} belongs to a PostgreSQL cluster, which needs no majority: start the node, or run `leaseward leasing \
             recover` if the database lost commits",
            from.display()
        );
        return Err(BackupError::Directory { code: Code::BackendMismatch.into(), why });
    }
    let survivor = Survivor::open(&from).await.map_err(refused)?;
    claimable(&to).map_err(refused)?;
    let file = from.join(BACKUP);
    let (old_tls, new_tls) = (from.join("tls"), to.join("tls"));
    let (survivor, omitted) = spawn(move || {
        back_up(survivor.cluster, &survivor.state, &from, &from.join(BACKUP)).map_err(|error| {
            BackupError::Io(io::Error::new(error.kind(), format!("cannot back up {}: {error}", from.display())))
        })?;
        Ok((survivor, inspect(&from.join(BACKUP))?.1))
    })
    .await?;
    let restored = restore(file, to, at_least, generation).await?;
    spawn(move || copy_credentials(&old_tls, &new_tls).map_err(BackupError::Io)).await?;
    Ok(Recovered {
        restored,
        last_write: survivor.state.now(),
        omitted,
        others: survivor.others,
        divergence: survivor.divergence,
    })
}

/// The survivor keeps its certificate and the CA key, so members need not enrol again.
fn copy_credentials(from: &Path, to: &Path) -> io::Result<()> {
    if !from.is_dir() {
        return Ok(());
    }
    std::fs::create_dir_all(to)?;
    for entry in std::fs::read_dir(from)? {
        let name = entry?.file_name();
        if from.join(&name).is_file() {
            std::fs::copy(from.join(&name), to.join(&name))?;
            File::open(to.join(name))?.sync_all()?;
        }
    }
    File::open(to)?.sync_all()
}

/// Writes a backup of `state` to `file`, with the content in the data directory `dir`. Blocks the calling thread.
///
/// # Errors
/// If the content cannot be read, or the file cannot be written.
pub fn back_up(cluster: u128, state: &State, dir: &Path, file: &Path) -> io::Result<()> {
    let store = BlobStore::open(&dir.join("blobs")).map_err(io::Error::other)?;
    let file = File::options().write(true).create(true).truncate(true).mode(0o600).open(file)?;
    write(BufWriter::new(file), cluster, state, &store)?.into_inner()?.sync_all()
}

impl Source for BlobStore {
    fn complete(&self, version: &Version) -> Completion {
        let built = version.delta.as_ref().map(|delta| apply_delta(self, delta.bytes.as_slice(), version.manifest));
        match built {
            Some(Err(error)) => Completion::after(error.code()),
            _ => Completion::Unverified,
        }
    }

    fn read(&self, digests: Vec<Digest>, sink: Sink<'_>) -> Result<(), ReadError> {
        for digest in digests {
            match self.get_frame(digest) {
                Ok(stored) => sink(digest, &stored)?,
                // The store forgets a blob that it finds damaged.
                Err(error) if !self.lacking(&[digest]).is_empty() => return Err(ReadError::Lost(error.to_string())),
                Err(error) => return Err(io::Error::other(error).into()),
            }
        }
        Ok(())
    }
}
