//! Free space checks.
//!
//! Invariant: a file system that does not count inodes, such as btrfs, never fails the inode check.

use std::os::fd::AsFd;
use std::path::Path;

use crate::error::{self, Error, Result, Space};
use crate::fs::dir::Dir;
use crate::limits::{RESERVE_ONE_IN, SYNC_ALL_BYTES_MAX};

/// Returns the space available to an unprivileged writer on the file system of `fd`, less `reserve` bytes. The reserve
/// is capped at a twentieth of the file system.
pub(crate) fn free(fd: impl AsFd, path: &Path, reserve: u64) -> Result<Space> {
    let stat = rustix::fs::fstatvfs(fd).map_err(error::at("query the free space of", path))?;
    let reserve = at_most(reserve, &stat);
    let bytes = stat.f_bavail.saturating_mul(stat.f_frsize).saturating_sub(reserve);
    let inodes = if stat.f_files == 0 { u64::MAX } else { stat.f_favail };
    Ok(Space { bytes, inodes })
}

/// Returns `reserve` after the cap for the file system of `path`.
pub(crate) fn reserve_at(path: &Path, reserve: u64) -> Result<u64> {
    Ok(at_most(reserve, &rustix::fs::statvfs(path).map_err(error::at("query the free space of", path))?))
}

fn at_most(reserve: u64, stat: &rustix::fs::StatVfs) -> u64 {
    reserve.min(stat.f_blocks.saturating_mul(stat.f_frsize) / RESERVE_ONE_IN)
}

/// Fails unless `need` fits on the file system of `at` and leaves the reserve free.
pub(crate) fn fits(need: Space, at: &Dir, reserve: u64) -> Result<()> {
    let free = free(at, at.path(), reserve)?;
    if need.bytes > free.bytes || need.inodes > free.inodes {
        return Err(Error::NotEnoughSpace { path: at.path().to_owned(), need, free });
    }
    Ok(())
}

/// Returns whether other processes' unwritten data could make `syncfs` slow.
pub(crate) fn is_writeback_busy() -> bool {
    let meminfo = std::fs::read_to_string("/proc/meminfo").unwrap_or_default();
    unwritten(&meminfo).is_none_or(|bytes| bytes > SYNC_ALL_BYTES_MAX)
}

/// Returns the number of dirty and writeback bytes in the text of `/proc/meminfo`.
pub(crate) fn unwritten(meminfo: &str) -> Option<u64> {
    let kib = |name: &str| {
        let line = meminfo.lines().find_map(|line| line.strip_prefix(name))?;
        line.trim().strip_suffix(" kB")?.parse::<u64>().ok()
    };
    kib("Dirty:")?.checked_add(kib("Writeback:")?)?.checked_mul(1024)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unwritten_bytes_are_parsed_from_meminfo() {
        let text =
            "MemTotal:       24105 kB\nDirty:               144 kB\nWriteback:             2 kB\nWritebackTmp: 9 kB\n";
        assert_eq!(unwritten(text), Some(146 << 10));
        assert_eq!(unwritten("Dirty: 1 kB\n"), None);
        assert_eq!(unwritten(&format!("Dirty: {} kB\nWriteback: 1 kB\n", u64::MAX)), None);
        let meminfo = std::fs::read_to_string("/proc/meminfo").unwrap();
        assert!(unwritten(&meminfo).is_some(), "the running kernel reports these fields");
        // The result depends on other processes.
        let _ = is_writeback_busy();
    }
}
