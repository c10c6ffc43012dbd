//! The directories of the state store: their size, the copy that replaces a wasteful one, and damaged ones.
//!
//! Invariant: apart from the store itself, at most one copy and [`DAMAGED_STORES_KEPT`] damaged stores take space.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use crate::limits::{DAMAGED_STORES_KEPT, FREE_BYTES_MIN, STORE_SLACK_BYTES, STORE_WASTE_FACTOR};

/// Decides when a store's files are worth rewriting.
#[derive(Default)]
pub(super) struct RewritePolicy {
    /// Twice the ratio of size to content after the last rewrite. A rewrite that gains little is then not repeated.
    factor: u64,
}

impl RewritePolicy {
    /// Returns the size of a store with this many bytes of content, if it is too large and a copy fits on the disk.
    pub(super) fn excessive_size(&self, dir: &Path, content: u64) -> Option<u64> {
        let allowed = content.saturating_mul(self.factor.max(STORE_WASTE_FACTOR)).saturating_add(STORE_SLACK_BYTES);
        let size = Some(size_of(dir)).filter(|size| *size > allowed)?;
        let disk = rustix::fs::statvfs(dir).ok()?;
        (disk.f_bavail * disk.f_frsize > 2 * (content + FREE_BYTES_MIN)).then_some(size)
    }

    /// Returns the store's size, and allows it to double before the next rewrite.
    pub(super) fn accept_size(&mut self, dir: &Path, content: u64) -> u64 {
        let size = size_of(dir);
        self.factor = 2 * size.saturating_sub(STORE_SLACK_BYTES).div_ceil(content.max(1));
        size
    }
}

fn size_of(dir: &Path) -> u64 {
    let entries = [dir.to_owned(), dir.join("blobs")].into_iter().flat_map(fs::read_dir).flatten().flatten();
    entries.flat_map(|entry| entry.metadata()).map(|file| file.blocks() * 512).sum()
}

/// Returns the directory itself, which may be behind a symbolic link.
fn resolved(dir: &Path) -> PathBuf {
    dir.canonicalize().unwrap_or_else(|_| dir.to_owned())
}

pub(super) fn copy_of(dir: &Path) -> PathBuf {
    resolved(dir).with_added_extension("next")
}

fn replaced(dir: &Path) -> PathBuf {
    resolved(dir).with_added_extension("replaced")
}

/// Puts the copy in the place of the store. Both must be closed.
pub(super) fn replace_with_copy(dir: &Path) -> io::Result<()> {
    let (store, copy, old) = (resolved(dir), copy_of(dir), replaced(dir));
    fs::rename(&store, old)?;
    fs::rename(copy, store)
}

/// Removes what a rewrite has left.
pub(super) fn remove_copies(dir: &Path) {
    for left in [copy_of(dir), replaced(dir)].iter().filter(|left| left.exists()) {
        fs::remove_dir_all(left).ok();
    }
}

/// Empties the directory of a closed store. After a crash, the store is either whole or empty.
pub(super) fn delete(dir: &Path) -> io::Result<()> {
    remove_copies(dir);
    let store = resolved(dir);
    fs::rename(&store, replaced(dir))?;
    fs::remove_dir_all(store.with_added_extension("replaced"))?;
    crate::runtime::private::restrict_dir(&store, 0o700)
}

/// Returns the damaged stores that were kept for inspection.
pub(super) fn damaged(dir: &Path) -> impl Iterator<Item = PathBuf> {
    (0..DAMAGED_STORES_KEPT).map(move |number| dir.with_extension(format!("bad-{number}"))).filter(|bad| bad.exists())
}

/// Keeps a damaged store for inspection, and leaves an empty directory. The first ones are kept, and the latest.
pub(super) fn set_aside(dir: &Path) -> io::Result<()> {
    let name = |number| dir.with_extension(format!("bad-{number}"));
    let last = name(DAMAGED_STORES_KEPT - 1);
    let aside = (0..DAMAGED_STORES_KEPT).map(name).find(|aside| !aside.exists()).unwrap_or(last);
    if aside.exists() {
        fs::remove_dir_all(&aside)?;
    }
    fs::rename(dir, aside)?;
    fs::create_dir_all(dir)
}

/// A crash inside sled's own recovery leaves a file that its next recovery trusts and fails on.
pub(super) fn remove_partial_snapshots(dir: &Path) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let name = entry.file_name();
        let name = name.to_string_lossy();
        if name.starts_with("snap.") && name.ends_with(".generating") {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}
