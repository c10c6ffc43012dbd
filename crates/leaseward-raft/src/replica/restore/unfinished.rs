//! Keeps a data directory from being used while a restore or a recovery writes to it, or after one was interrupted.
//!
//! Invariants:
//! - A marker is durable before the first change, and is removed only after the last one is durable.
//! - While it exists, no node starts, so a half-restored directory never becomes an empty cluster.
//! - Only the command that left a marker continues after it, or a restore replaces everything.

use std::path::{Path, PathBuf};
use std::{fs, io};

use leaseward_state::{Code, Generation, State};

use super::{claimable, write_start};
use crate::hosting::Hosting;
use crate::net::ADDRESSES_FILE;
use crate::replica::aside::set_aside;
use crate::replica::error::StartError;
use crate::replica::health::marker::FORMER_PEERS;
use crate::replica::log::attach::CONVERTING;
use crate::replica::survivor::Survivor;
use crate::runtime::disk::sync_names;
use crate::storage::cluster_id::ClusterId;
use crate::storage::identity::{Backend, DataDir, Identity, write_durably};
use crate::storage::sled_store::SledStore;

/// The marker of a restore that is setting the old node's files aside. It then becomes [`RESTORING`].
const REPLACING: &str = "replacing";

/// The marker of a finished restore, beside a certificate from before it. `init` replaces that certificate.
pub const AWAITS_INIT: &str = "awaits-init";

/// What belongs to a node, apart from its state. The identity goes last, so that an interrupted move is noticed.
const NODE_PARTS: [&str; 9] =
    ["blobs", RESTORED_CA, "beginning", CONVERTING, RECOVERING, AWAITS_INIT, FORMER_PEERS, "anchor", "identity"];

/// The marker of a restore into a directory without an old node's files.
const RESTORING: &str = "restoring";

/// The marker of a recovery in a survivor's own directory.
const RECOVERING: &str = "recovering";

/// What a restore writes. Anything else in the directory is not its own, such as the files of a machine's agent.
const RESTORED_PARTS: [&str; 6] = ["identity", "anchor", "snapshots", "blobs", RESTORED_CA, FORMER_PEERS];

/// What a machine or a program can have in a data directory that has no node.
const KEPT_PARTS: [&str; 8] =
    ["agent", "backups", "tls", "embedded", "node-name", "node-port", ADDRESSES_FILE, "lost+found"];

/// The encrypted CA from a backup, which `init` unlocks.
pub const RESTORED_CA: &str = "ca.age";

fn failed(dir: &Path) -> impl Fn(io::Error) -> StartError {
    move |error| StartError::Io { what: format!("cannot update {}", dir.display()), error }
}

fn refused(why: String) -> StartError {
    StartError::Refused { code: Code::TargetExists.into(), why }
}

/// Refuses a directory in which a restore or a recovery has not finished.
///
/// # Errors
/// [`StartError`] with `LW0616`, and the command that finishes it.
pub fn check_finished(dir: &Path) -> Result<(), StartError> {
    let path = dir.display();
    if [RECOVERING, RESTORING, REPLACING].iter().any(|marker| dir.join(marker).exists())
        && Hosting::of(dir) == Hosting::Embedded
    {
        let call = if dir.join(RECOVERING).exists() { "recover" } else { "restore" };
        return Err(refused(format!("`Builder::{call}` has not finished in {path}: let it finish, or repeat it")));
    }
    if dir.join(RECOVERING).exists() {
        return Err(refused(format!(
            "the recovery in {path} has not finished: run `leaseward node recover {path}` again"
        )));
    }
    if dir.join(RESTORING).exists() || dir.join(REPLACING).exists() {
        let fix = "let it finish, or repeat `leaseward backup restore` or `leaseward node recover` with the same --to";
        return Err(refused(format!("the restore into {path} has not finished: {fix}")));
    }
    Ok(())
}

/// A locked data directory that is becoming that of a new generation's first voter. Every method blocks.
#[derive(Debug)]
pub struct Unfinished {
    data: DataDir,
    marker: &'static str,
}

impl Unfinished {
    /// Takes an empty directory, or one in which a restore was interrupted.
    ///
    /// # Errors
    /// [`StartError`] with `LW0616` for any other directory, and `LW0606` if another process uses it.
    pub fn restore_into(dir: &Path) -> Result<Self, StartError> {
        if !dir.join(RESTORING).exists() {
            check_finished(dir)?;
            check_not_restored(dir)?;
            claimable(dir)?;
            // Empty, so that no temporary file comes before it.
            fs::File::create(dir.join(RESTORING)).and_then(|_| sync_names(dir)).map_err(failed(dir))?;
        }
        let lock = DataDir::open(dir)?;
        for part in RESTORED_PARTS.map(|part| dir.join(part)).iter().filter(|part| part.exists()) {
            if part.is_dir() { fs::remove_dir_all(part) } else { fs::remove_file(part) }.map_err(failed(dir))?;
        }
        Ok(Self { data: lock, marker: RESTORING })
    }

    /// Takes the directory of a survivor, whose state must be in a durable backup by now.
    ///
    /// # Errors
    /// [`StartError::Io`].
    pub fn recover_in(survivor: Survivor) -> Result<Self, StartError> {
        let data = survivor.into_directory();
        SledStore::close_unused(&data.join("state"));
        write_durably(data.path(), RECOVERING, b"").map_err(failed(data.path()))?;
        Ok(Self { data, marker: RECOVERING })
    }

    /// Takes a directory in which a recovery was interrupted, if it is one.
    ///
    /// # Errors
    /// [`StartError`] with `LW0606` if another process uses it.
    pub fn resume_recovery(dir: &Path) -> Result<Option<Self>, StartError> {
        let data = dir.join(RECOVERING).exists().then(|| DataDir::open(dir)).transpose()?;
        Ok(data.map(|data| Self { data, marker: RECOVERING }))
    }

    /// Returns the directory.
    #[must_use]
    pub fn path(&self) -> &Path {
        self.data.path()
    }

    /// Keeps the backup's encrypted CA in the directory.
    ///
    /// # Errors
    /// [`StartError::Io`].
    pub fn keep_ca(&self, sealed: &[u8]) -> Result<(), StartError> {
        write_durably(self.path(), RESTORED_CA, sealed).map_err(failed(self.path()))
    }

    /// Leaves the directory of a restore empty again, if nothing has been restored into it.
    pub fn give_up(self) {
        let created = [RESTORING, "LOCK", "VERSION"];
        let mut entries = fs::read_dir(self.path()).into_iter().flatten().flatten().map(|entry| entry.file_name());
        if self.marker == RESTORING
            && entries.all(|name| name == "lost+found" || created.iter().any(|file| name == *file))
        {
            created.iter().rev().for_each(|name| drop(fs::remove_file(self.data.join(name))));
        }
    }

    /// Writes the first state of the generation `cluster`, and makes the directory usable. A recovery first moves the
    /// files of the generation `old` into a subdirectory.
    ///
    /// # Errors
    /// [`StartError`]; the command can then be repeated.
    pub fn finish(mut self, old: Generation, cluster: ClusterId, state: &State) -> Result<(), StartError> {
        let dir = self.path().to_owned();
        if self.marker == RECOVERING {
            set_aside(&dir, Some(old.0), &[]).and_then(|_| self.data.has_begun()).map_err(failed(&dir))?;
        }
        write_start(&mut self.data, cluster, state)?;
        fs::remove_file(dir.join(self.marker)).and_then(|()| sync_names(&dir)).map_err(failed(&dir))
    }
}

/// The locked data directory of a stopped node that is about to be replaced. Its files may be damaged or missing. The
/// node can start again as long as no method has moved them. Every method blocks.
#[derive(Debug)]
pub struct OldNode(DataDir);

impl OldNode {
    /// Returns whether a directory is a machine's, and not an unrelated one or that of an interrupted restore.
    #[must_use]
    pub fn is_in(dir: &Path) -> bool {
        let has_part = |part: &str| dir.join(part).exists();
        let is_kept = |name: &std::ffi::OsStr| KEPT_PARTS.iter().any(|part| name == *part);
        let names = || fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.file_name());
        let has_only_kept = names().all(|name| is_kept(&name)) && names().any(|name| name != "lost+found");
        !has_part(RESTORING)
            && (has_part("LOCK") && has_part("VERSION")
                || has_part("agent/cluster")
                || has_part("tls/trust")
                || has_only_kept)
    }

    /// Locks the directory.
    ///
    /// # Errors
    /// [`StartError`], with `LW0606` if the node is running.
    pub fn open(dir: &Path) -> Result<Self, StartError> {
        Ok(Self(DataDir::open_damaged(dir)?))
    }

    /// Moves the node's files into a subdirectory, and returns that if there were any.
    ///
    /// # Errors
    /// [`StartError::Io`]; the call can then be repeated.
    pub fn set_aside(&self) -> Result<Option<PathBuf>, StartError> {
        let dir = self.0.path();
        SledStore::close_unused(&dir.join("state"));
        set_aside(dir, self.0.identity().map(|identity| identity.generation), &NODE_PARTS).map_err(failed(dir))
    }

    /// As [`OldNode::set_aside`], for a restore. No node starts here from now on, until that restore has finished.
    ///
    /// # Errors
    /// [`StartError::Io`]; the restore can then be repeated.
    pub fn replace(self, needs_init: bool) -> Result<(Unfinished, Option<PathBuf>), StartError> {
        let dir = &self.0.path().to_owned();
        write_durably(dir, REPLACING, b"").map_err(failed(dir))?;
        let aside = self.set_aside()?;
        self.0.set_backend(Backend::Raft)?;
        if needs_init {
            write_durably(dir, AWAITS_INIT, b"").map_err(failed(dir))?;
        }
        fs::rename(dir.join(REPLACING), dir.join(RESTORING)).and_then(|()| sync_names(dir)).map_err(failed(dir))?;
        Ok((Unfinished { data: self.0, marker: RESTORING }, aside))
    }
}

/// If an operator repeats a finished restore, the error must say so, and not that the directory is in the way.
fn check_not_restored(dir: &Path) -> Result<(), StartError> {
    match Identity::read(dir) {
        Ok(Some(Identity { generation: generation @ 1.., .. })) if !dir.join("wal").exists() => Err(refused(format!(
            "{} is not empty: it holds the finished restore of generation {generation}, which has not been started yet",
            dir.display()
        ))),
        _ => Ok(()),
    }
}
