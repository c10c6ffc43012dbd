//! Finds the generations of a cluster that are taken, so that a new one never repeats their fencing tokens.
//!
//! The evidence is in backups, in data directories, and in markers: empty files that a restore leaves beside its
//! backup.
//!
//! Invariant: a marker is durable before its generation can start, and is never removed here.
//!
//! A concurrent restore, or one whose files are all elsewhere, is not found. The operator specifies the generation
//! then.

use std::fs::{self, File};
use std::io::{self, BufReader};
use std::path::{Path, PathBuf};

use leaseward_raft::storage::cluster_id::ClusterId;
use leaseward_raft::storage::identity::Identity;
use leaseward_state::Generation;

use super::format::{BackupError, Reader};
use crate::client::cluster_id::read_id;

/// The latest known generation of one cluster.
#[derive(Debug)]
pub(super) struct UsedGenerations {
    lineage: u64,
    latest: u16,
    /// What shows that generation.
    source: String,
}

impl UsedGenerations {
    /// Starts with the generation of the state that is to continue.
    pub(super) fn by(cluster: u128) -> Self {
        let id = ClusterId::of(cluster);
        Self { lineage: id.lineage(), latest: id.generation().0, source: "the state to continue from".to_owned() }
    }

    pub(super) fn add(&mut self, generation: Generation, source: impl ToString) {
        if generation.0 > self.latest {
            (self.latest, self.source) = (generation.0, source.to_string());
        }
    }

    fn add_id(&mut self, cluster: Option<u128>, source: &Path) {
        if let Some(id) = cluster.map(ClusterId::of).filter(|id| id.lineage() == self.lineage) {
            self.add(id.generation(), source.display());
        }
    }

    /// Reads the markers and the backups in a directory, whatever the backups are named.
    pub(super) fn search_backups(&mut self, dir: &Path) -> io::Result<()> {
        for entry in fs::read_dir(dir)? {
            let path = entry?.path();
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            if let Some(number) = name.strip_prefix(&self.stem()).and_then(|number| number.parse().ok()) {
                self.add(Generation(number), path.display());
            } else if path.is_file()
                && let Ok(file) = File::open(&path)
            {
                self.add_id(Reader::open(BufReader::new(file)).ok().map(|(_, head)| head.cluster), &path);
            }
        }
        Ok(())
    }

    /// Reads a data directory, of which any part may be missing or damaged, and the nodes that were set aside in it.
    pub(super) fn search_data(&mut self, data: &Path) {
        let entries = fs::read_dir(data).into_iter().flatten().flatten();
        let aside = entries.filter(|entry| entry.file_name().to_string_lossy().contains("generation-"));
        for dir in aside.map(|entry| entry.path()).chain([data.to_owned()]) {
            self.add_id(Identity::read(&dir).ok().flatten().map(|node| node.cluster), &dir.join("identity"));
            for file in ["superseded", "agent/cluster"].map(|name| dir.join(name)) {
                self.add_id(read_id(&file), &file);
            }
            self.search_backups(&dir).ok();
            self.search_backups(&dir.join("backups")).ok();
        }
    }

    /// Returns the generation that was `requested`, or else the next one.
    pub(super) fn next(&self, requested: Option<Generation>) -> Result<Generation, BackupError> {
        let Self { latest, source, .. } = self;
        match requested {
            Some(requested) if requested.0 <= *latest => Err(BackupError::Unfit(format!(
                "generation {} would repeat fencing tokens, because {source} has generation {latest}: specify a higher one",
                requested.0
            ))),
            _ => Ok(requested.unwrap_or(Generation(latest.saturating_add(1)))),
        }
    }

    fn stem(&self) -> String {
        format!("leaseward-{:016x}.restored-", self.lineage)
    }

    /// Durably creates a generation's marker in `dir`. Returns its path, or why it could not be written.
    pub(super) fn leave_marker(&self, dir: &Path, generation: Generation) -> Result<PathBuf, String> {
        let path = dir.join(format!("{}{}", self.stem(), generation.0));
        // Other users may write to this directory, so no symbolic link is followed.
        let write = || File::create_new(&path)?.sync_all().and_then(|()| File::open(dir)?.sync_all());
        write().map_err(|error| format!("{}: {error}", path.display()))?;
        Ok(path)
    }
}

#[cfg(test)]
mod tests {
    use leaseward_raft::storage::identity::DataDir;
    use leaseward_state::{Revision, UnixMillis};

    use super::*;
    use crate::voter::backup::format::{Head, Writer};

    fn id(lineage: u128, generation: u16) -> u128 {
        ClusterId::first(lineage << 64).restored(Generation(generation), 9).id()
    }

    #[test]
    fn every_file_of_the_cluster_raises_the_generation() {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path();
        let next = |requested: Option<u16>| {
            let mut taken = UsedGenerations::by(id(1, 0));
            taken.search_data(data);
            taken.next(requested.map(Generation)).ok().map(|generation| generation.0)
        };
        let write = |name: &str, bytes: &[u8]| {
            fs::create_dir_all(data.join(name).parent().unwrap())
                .and_then(|()| fs::write(data.join(name), bytes))
                .unwrap();
            next(None)
        };
        let backup = |cluster| {
            let (generation, revision) = (ClusterId::of(cluster).generation(), Revision(1));
            let head = Head { version: "1".into(), cluster, generation, revision, feature_level: 1, at: UnixMillis(1) };
            Writer::new(Vec::new(), &head).unwrap().finish().unwrap()
        };

        assert_eq!(write("backups/another-cluster.lwb", &backup(id(2, 50))), Some(1));
        assert_eq!(write("identity", b"damaged"), Some(1));
        assert_eq!(write("backups/monday", &backup(id(1, 1))), Some(2));
        assert_eq!(write("agent/cluster", format!("{:032x}\n", id(1, 2)).as_bytes()), Some(3));
        assert_eq!(write("superseded", format!("{:032x}\n", id(1, 3)).as_bytes()), Some(4));
        UsedGenerations::by(id(1, 0)).leave_marker(data, Generation(4)).unwrap();
        assert_eq!(next(None), Some(5));
        DataDir::open(&data.join("generation-5")).unwrap().claim(id(1, 5), 1, 5).unwrap();
        assert_eq!([next(None), next(Some(5)), next(Some(9))], [Some(6), None, Some(9)]);
    }
}
