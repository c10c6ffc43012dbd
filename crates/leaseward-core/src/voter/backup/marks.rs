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

/// The marks of one cluster, in all its lives, in the directory of one backup.
#[derive(Debug)]
pub(super) struct Marks {
    dir: PathBuf,
    /// What their names begin with.
    stem: String,
}

impl Marks {
    /// Returns those beside a backup of this life; beside what it leads to, if it is a link.
    pub(super) fn beside(backup: &Path, life: ClusterId) -> Self {
        let backup = backup.canonicalize().unwrap_or_else(|_| backup.to_owned());
        Self { dir: backup.with_file_name(""), stem: format!("leaseward-{:016x}.restored-", life.lineage()) }
    }

    /// Returns where the mark of a generation stands.
    pub(super) fn of(&self, generation: Generation) -> PathBuf {
        self.dir.join(format!("{}{}", self.stem, generation.0))
    }

    /// Returns the greatest generation that has one.
    pub(super) fn last(&self) -> io::Result<Option<Generation>> {
        let mut last = None;
        for entry in fs::read_dir(&self.dir)? {
            let name = entry?.file_name();
            last = last.max(name.to_str().and_then(|name| name.strip_prefix(&self.stem)?.parse().ok()));
        }
        Ok(last.map(Generation))
    }

    /// Leaves one, durably, and returns where.
    pub(super) fn leave(&self, generation: Generation) -> io::Result<PathBuf> {
        let path = self.of(generation);
        // Others may write there: no link is followed.
        File::create_new(&path)?.sync_all()?;
        File::open(&self.dir)?.sync_all()?;
        Ok(path)
    }
}
