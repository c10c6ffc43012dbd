//! A host's small files, such as its identity and snapshots. They are real files whose directory entries are lost on
//! power failure unless the directory was synced.
//!
//! Files keep their inodes, because a node recognizes its data directory by one. File contents and directories are
//! preserved.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use rand::RngExt;
use rand::rngs::SmallRng;

/// The files below one directory.
#[derive(Debug)]
pub struct Files {
    root: PathBuf,
    /// Where each directory's durable names are kept, as links.
    durable: BTreeMap<PathBuf, PathBuf>,
    durable_dir: PathBuf,
}

fn names(dir: &Path) -> BTreeSet<PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let files = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_file()));
    files.map(|entry| PathBuf::from(entry.file_name())).collect()
}

/// Has `to` hold the files of `from`, and no others.
fn link_all(from: &Path, to: &Path) {
    for name in names(to) {
        fs::remove_file(to.join(name)).ok();
    }
    for name in names(from) {
        fs::hard_link(from.join(&name), to.join(&name)).ok();
    }
}

impl Files {
    /// Returns the files below `root`, of which nothing is durable yet.
    #[must_use]
    pub fn new(root: &Path) -> Self {
        let durable_dir = root.with_extension("durable");
        Self { root: root.to_owned(), durable: BTreeMap::new(), durable_dir }
    }

    /// The names in this directory are durable as they are now.
    pub fn synced(&mut self, dir: &Path) {
        if !dir.starts_with(&self.root) {
            return;
        }
        let next = self.durable.len();
        let durable_dir = self.durable.entry(dir.to_owned()).or_insert_with(|| self.durable_dir.join(next.to_string()));
        fs::create_dir_all(&durable_dir).ok();
        link_all(dir, durable_dir);
    }

    /// Marks all current files as durable, after the disk was replaced.
    pub fn reset(&mut self) {
        self.durable.clear();
        fs::remove_dir_all(&self.durable_dir).ok();
        for dir in self.directories() {
            self.synced(&dir);
        }
    }

    /// Simulates a power failure: each directory keeps what it held at its last sync, and possibly the later changes.
    pub fn lose_power(&mut self, random: &mut SmallRng) {
        for dir in self.directories() {
            if random.random_range(0..2) == 0 {
                // One that was never synced held nothing.
                link_all(self.durable.get(&dir).unwrap_or(&self.durable_dir), &dir);
            }
        }
    }

    /// Returns the directories, in the order of their names, so that one seed does the same each time.
    fn directories(&self) -> BTreeSet<PathBuf> {
        let subdirs = fs::read_dir(&self.root).into_iter().flatten().flatten();
        let subdirs =
            subdirs.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir())).map(|entry| entry.path());
        subdirs.chain([self.root.clone()]).collect()
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;

    use super::*;

    #[test]
    fn power_loss_drops_only_unsynced_entries() {
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path().join("n0");
        let mut outcomes = BTreeSet::new();
        for seed in 0..16 {
            fs::create_dir_all(&dir).unwrap();
            let mut files = Files::new(&dir);
            fs::write(dir.join("old"), "1").unwrap();
            files.synced(&dir);
            fs::write(dir.join("new.tmp"), "2").unwrap();
            fs::rename(dir.join("new.tmp"), dir.join("new")).unwrap();
            fs::remove_file(dir.join("old")).unwrap();
            files.lose_power(&mut SmallRng::seed_from_u64(seed));
            outcomes.insert(names(&dir));
            assert_eq!(fs::read_to_string(dir.join("old")).unwrap_or("1".into()), "1");
            files.reset();
            fs::remove_dir_all(&dir).unwrap();
        }
        let only = |name: &str| BTreeSet::from([PathBuf::from(name)]);
        assert_eq!(outcomes, BTreeSet::from([only("old"), only("new")]));
    }
}
