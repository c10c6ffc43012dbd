//! Recovery from a lost majority: a backup of one stopped node, restored as the next generation.
//!
//! Invariants: the rules of a restore apply unchanged. The survivor's data is kept, and its directory stays locked
//! until the new generation is ready.

use std::fs::File;
use std::io::{
    BufWriter, {self},
};
use std::mem::take;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use leaseward_raft::replica::restore::{Unfinished, check_finished};
use leaseward_raft::replica::survivor::Survivor;
use leaseward_raft::storage::cluster_id::ClusterId;
use leaseward_raft::{Backend, Hosting, peers_of};
use leaseward_state::config::{Digest, Version};
use leaseward_state::{Code, Generation, SetName, State, UnixMillis};
use leaseward_sync::BlobStore;

use super::check::inspect;
use super::restore::{Progress, Restore, Target, refused, spawn};
use super::write::{Completion, ReadError, Sink, Source, write};
use super::{BackupError, Restored};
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
/// See [`super::restore::restore`] for `min_wait` and `generation`.
///
/// # Errors
/// [`BackupError`], with `LW0606` if the node is still running, and `LW0409` if another node may have a leader.
///
/// # Cancel safety
/// As [`super::restore::restore`].
pub async fn recover(
    from: PathBuf,
    to: PathBuf,
    min_wait: Duration,
    generation: Option<Generation>,
) -> Result<Recovered, BackupError> {
    let survivor = open(&from, generation).await?;
    let old_tls = from.join("tls");
    let target = spawn(move || {
        let target = Unfinished::restore_into(&to).map_err(refused)?;
        copy_credentials(&old_tls, &to.join("tls"))?;
        Ok(target)
    });
    let target = target.await?;
    let (survivor, omitted) = save(survivor, from.clone()).await?;
    let restore = Restore { peers: peers_of(&survivor), ..Restore::new(from.join(BACKUP), from, min_wait, generation) };
    let restored = restore.run(Target::Unfinished(target)).await?;
    let Survivor { state, others, divergence, .. } = survivor;
    Ok(Recovered { restored, last_write: state.now(), omitted, others, divergence })
}

/// As [`recover`], but `dir` itself becomes the new directory, so it may be a mount point. The old log and state move
/// to a subdirectory. Everything else stays, such as the certificate and the machine's config sets.
///
/// # Errors
/// As [`recover`]. The call can be repeated, and then continues with the backup that it has made.
pub async fn recover_in_place(
    dir: PathBuf,
    min_wait: Duration,
    generation: Option<Generation>,
    on_progress: fn(Progress),
) -> Result<Recovered, BackupError> {
    let restore = Restore { on_progress, ..Restore::new(dir.join(BACKUP), dir.clone(), min_wait, generation) };
    if let Some(target) = Unfinished::resume_recovery(&dir).map_err(refused)? {
        let restored = restore.run(Target::Unfinished(target)).await?;
        let omitted = spawn(move || Ok(inspect(&dir.join(BACKUP))?.1)).await?;
        return Ok(Recovered {
            last_write: restored.contents.head.at,
            restored,
            omitted,
            others: Vec::new(),
            divergence: None,
        });
    }

    let survivor = open(&dir, generation).await?;
    let (mut survivor, omitted) = save(survivor, dir).await?;
    let (last_write, others, divergence) =
        (survivor.state.now(), take(&mut survivor.others), survivor.divergence.take());
    let restore = Restore { peers: peers_of(&survivor), ..restore };
    let restored = restore.run(Target::Recovered(Box::new(survivor))).await?;
    Ok(Recovered { restored, last_write, omitted, others, divergence })
}

/// Opens a stopped node, unless a recovery from it would create a second cluster.
async fn open(dir: &Path, generation: Option<Generation>) -> Result<Survivor, BackupError> {
    check_finished(dir).map_err(refused)?;
    // The other nodes of a PostgreSQL cluster need no majority, so they would continue beside the new cluster.
    if matches!(Backend::of(dir), Ok(Backend::Postgres)) {
        let why = format!(
            "{} belongs to a PostgreSQL cluster, which needs no majority: start the node, or run `leaseward leasing \
             recover` if the database lost commits",
            dir.display()
        );
        return Err(BackupError::Directory { code: Code::BackendMismatch.into(), why });
    }

    let survivor = Survivor::open(dir).await.map_err(refused)?;
    let later = survivor.superseded_by().map(|later| ClusterId::of(later).generation().0);
    match later.filter(|later| generation.is_none_or(|requested| requested.0 <= *later)) {
        None => Ok(survivor),
        Some(later) => {
            let why = format!(
                "the cluster of {} continues on other nodes as generation {later}: join this node to it, or, if all of that \
                 generation is lost, pass {} {}",
                dir.display(),
                Hosting::of(dir).pick("--generation", "generation"),
                later.saturating_add(1)
            );
            Err(BackupError::Directory { code: Code::WrongCluster.into(), why })
        }
    }
}

/// Backs a survivor up in its own directory. Returns it with the config versions that the backup lacks.
async fn save(survivor: Survivor, dir: PathBuf) -> Result<(Survivor, Vec<(SetName, u64)>), BackupError> {
    spawn(move || {
        back_up(survivor.cluster, &survivor.state, &dir, &dir.join(BACKUP)).map_err(|error| {
            BackupError::Io(io::Error::new(error.kind(), format!("cannot back up {}: {error}", dir.display())))
        })?;
        Ok((survivor, inspect(&dir.join(BACKUP))?.1))
    })
    .await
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
                // The store drops a blob that it finds corrupt.
                Err(error) if !self.lacking(&[digest]).is_empty() => return Err(ReadError::Lost(error.to_string())),
                Err(error) => return Err(io::Error::other(error).into()),
            }
        }
        Ok(())
    }
}
