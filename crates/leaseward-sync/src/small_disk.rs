//! A small tmpfs for tests that need a full disk. Without root, those tests are skipped with a message.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use tempfile::TempDir;

/// The allocation unit of tmpfs.
const PAGE_BYTES: u64 = 4096;

/// A tmpfs that is unmounted on drop.
pub(crate) struct SmallDisk {
    at: TempDir,
}

impl SmallDisk {
    pub(crate) fn new(options: &str) -> Option<Self> {
        let at = tempfile::tempdir().unwrap();
        let mounted = Command::new("mount").args(["-t", "tmpfs", "-o", options, "tmpfs"]).arg(at.path()).output();
        if mounted.is_ok_and(|output| output.status.success()) {
            return Some(Self { at });
        }
        leaseward_test_support::left_out!("only root can mount the small file system that this test fills");
        None
    }

    pub(crate) fn path(&self) -> &Path {
        self.at.path()
    }

    /// Fills the disk to the last byte.
    pub(crate) fn fill(&self) -> PathBuf {
        self.fill_except(0)
    }

    /// Fills the disk except for `pages` pages.
    pub(crate) fn fill_except(&self, pages: u64) -> PathBuf {
        let path = self.path().join("filler");
        let mut file = fs::File::create(&path).unwrap();
        let _ = std::io::copy(&mut std::io::repeat(1), &mut file);
        let length = file.metadata().unwrap().len();
        file.set_len(length.saturating_sub(pages * PAGE_BYTES)).unwrap();
        path
    }

    /// Frees the filler's space immediately. Removing the file is not enough, because a child that another test has
    /// just forked may hold it open.
    pub(crate) fn empty(filler: &Path) {
        fs::File::options().write(true).open(filler).unwrap().set_len(0).unwrap();
        fs::remove_file(filler).unwrap();
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(self.at.path()).status();
    }
}
