//! Restore markers: empty files next to a backup that tell later restores which generations of the cluster are taken.
//!
//! Invariant: a marker is durable before its generation can start, and is never removed here.
//!
//! Markers do not cover concurrent restores or restores from other directories. The operator specifies the generation
//! then.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use leaseward_raft::storage::cluster_id::ClusterId;
use leaseward_state::Generation;

/// The restore markers of all generations of one cluster, in the directory of one backup.
#[derive(Debug)]
pub(super) struct Marks {
    dir: PathBuf,
    /// The prefix of their file names.
    stem: String,
}

impl Marks {
    /// Returns the markers next to a backup of this cluster. A symbolic link to the backup is resolved first.
    pub(super) fn beside(backup: &Path, life: ClusterId) -> Self {
        let backup = backup.canonicalize().unwrap_or_else(|_| backup.to_owned());
        Self { dir: backup.with_file_name(""), stem: format!("leaseward-{:016x}.restored-", life.lineage()) }
    }

    /// Returns the path of a generation's marker.
    pub(super) fn of(&self, generation: Generation) -> PathBuf {
        self.dir.join(format!("{}{}", self.stem, generation.0))
    }

    /// Returns the highest generation that has a marker.
    pub(super) fn last(&self) -> io::Result<Option<Generation>> {
        let mut last = None;
        for entry in fs::read_dir(&self.dir)? {
            let name = entry?.file_name();
            last = last.max(name.to_str().and_then(|name| name.strip_prefix(&self.stem)?.parse().ok()));
        }
        Ok(last.map(Generation))
    }

    /// Durably creates a generation's marker, and returns its path.
    pub(super) fn leave(&self, generation: Generation) -> io::Result<PathBuf> {
        let path = self.of(generation);
        // Other users may write to this directory, so no symbolic link is followed.
        File::create_new(&path)?.sync_all()?;
        File::open(&self.dir)?.sync_all()?;
        Ok(path)
    }
}
