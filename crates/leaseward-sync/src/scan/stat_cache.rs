//! The publisher's stat cache, which avoids rereading unchanged files.
//!
//! Invariants:
//! - A file is skipped only if its inode metadata matches and was older than any file system clock tick when recorded.
//!   An edit advances ctime, which cannot be set back.
//! - If the cache is missing or corrupt, every file is read.

use std::collections::HashMap;
use std::path::Path;
use std::sync::Arc;

use leaseward_os::{Durability, Replacement};
use leaseward_state::config::ManifestNode;
use rustix::fs::Stat;

use crate::EncodedManifest;
use crate::error::{Result, at};
use crate::format::record::{Record, Stamp};
use crate::limits::STAT_CACHES_MAX;

/// The cached scan of one directory.
#[derive(Debug, Default)]
pub(crate) struct StatCache(Option<Record>);

impl StatCache {
    /// Loads the cache at `path`. It is empty if the file is missing or corrupt.
    pub(crate) fn load(path: &Path) -> Self {
        let record = std::fs::read(path).ok().and_then(|bytes| Record::decode(&bytes));
        Self(record)
    }

    /// Returns a cursor for lookups in ascending path order. On `device`, a file is also found by its inode number
    /// alone.
    pub(crate) fn walk(&self, device: Option<u64>) -> Cursor<'_> {
        Cursor { record: self.0.as_ref(), at: 0, device, inodes: None }
    }
}

/// A cursor over the stat cache.
pub(crate) struct Cursor<'a> {
    record: Option<&'a Record>,
    at: usize,
    device: Option<u64>,
    /// The record's entries by inode number. Built at the first lookup of an unknown path.
    inodes: Option<HashMap<u64, usize>>,
}

impl Cursor<'_> {
    /// Returns a file's cached entry, if the file is unchanged. Paths must be looked up in ascending order.
    pub(crate) fn get(&mut self, path: &str, stat: &Stat) -> Option<ManifestNode> {
        let record = self.record?;
        let entries = &record.manifest.entries;
        while entries.get(self.at).is_some_and(|entry| entry.path.as_str() < path) {
            self.at += 1;
        }
        let at = match entries.get(self.at) {
            Some(entry) if entry.path == path => self.at,
            // Renaming a directory leaves its files unchanged, so look for the inode.
            _ if self.device != Some(stat.st_dev) => return None,
            _ => {
                let inodes = || record.stamps.iter().enumerate().map(|(at, stamp)| (stamp.inode, at)).collect();
                *self.inodes.get_or_insert_with(inodes).get(&stat.st_ino)?
            }
        };

        let node = &entries.get(at)?.node;
        let stamp = record.stamps.get(at)?;
        let ManifestNode::File { mode, .. } = node else { return None };
        let same = *stamp != Stamp::default() && *stamp == Stamp::from_stat(stat) && *mode == stat.st_mode & 0o7777;
        same.then(|| node.clone())
    }
}

/// Estimates the size of the stat cache for a manifest.
pub(crate) fn bytes(manifest: &EncodedManifest) -> u64 {
    (manifest.text().len() + manifest.entries.len() * size_of::<Stamp>()) as u64
}

/// Writes the stat cache: the manifest, and each entry's stamp from before it was read.
pub(crate) fn save(path: &Path, manifest: &Arc<EncodedManifest>, stamps: &[Stamp]) -> Result<()> {
    let record = Record { stamps: stamps.to_vec(), manifest: Arc::clone(manifest) };
    if let Some(parent) = path.parent() {
        std::fs::create_dir_all(parent).map_err(at("create directory", parent))?;
    }
    // Several publishers may run at once.
    let temporary = path.with_added_extension(std::process::id().to_string());
    Replacement::new(path, Durability::Volatile)
        .temporary_path(temporary)
        .write(&record.encode())
        .map_err(at("write", path))?;
    path.parent().map_or(Ok(()), evict_oldest)
}

/// Deletes all but the [`STAT_CACHES_MAX`] newest caches.
fn evict_oldest(dir: &Path) -> Result<()> {
    let mut files: Vec<_> = std::fs::read_dir(dir)
        .map_err(at("list", dir))?
        .flatten()
        .filter_map(|file| Some((file.metadata().ok()?.modified().ok()?, file.path())))
        .collect();
    files.sort_unstable();
    let excess = files.len().saturating_sub(STAT_CACHES_MAX);
    for (_, path) in &files[..excess] {
        // Another publisher may have been faster.
        let _ = std::fs::remove_file(path);
    }
    Ok(())
}
