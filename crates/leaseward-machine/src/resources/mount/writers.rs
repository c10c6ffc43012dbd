//! Finds a process that repairs a disk, or writes to it without a mount.
//!
//! Invariant: only `/proc` is read. An exclusive open would find more, but could make a starting `fsck` fail.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use rustix::fs::{AtFlags, CWD, FileType, StatxFlags, makedev, statx};

use super::disk::Disk;
use super::{device, holders};
use crate::os::process::processes;

/// Parts of the names of programs that check, repair, resize or create file systems.
const REPAIR_PROGRAMS: [&str; 7] = ["fsck", "xfs_repair", "xfs_db", "btrfs", "resize2fs", "mkfs", "mke2fs"];

/// Describes a process that has one of `disks`, or the image `name`, open for a repair or for writing. Blocks.
///
/// A search of all open files is slow, so without `is_thorough` only the known programs are searched.
pub(super) fn find_writer(name: &str, disks: &[Disk], is_thorough: bool) -> Option<String> {
    let image = fs::metadata(device(name)).ok().filter(fs::Metadata::is_file).map(|file| (file.dev(), file.ino()));
    if disks.is_empty() && image.is_none() {
        return None;
    }

    // Cached attributes suffice, and a dead file server cannot block their lookup.
    let is_disk = |link: &Path| {
        statx(CWD, link, AtFlags::STATX_DONT_SYNC, StatxFlags::TYPE | StatxFlags::INO).is_ok_and(|file| {
            if FileType::from_raw_mode(file.stx_mode.into()) != FileType::BlockDevice {
                return image == Some((makedev(file.stx_dev_major, file.stx_dev_minor), file.stx_ino));
            }
            let number = format!("{}:{}", file.stx_rdev_major, file.stx_rdev_minor);
            disks.iter().any(|disk| disk.number == number)
        })
    };
    // The permissions of the link show how the file was opened.
    let is_writable = |link: &Path| fs::symlink_metadata(link).is_ok_and(|link| link.mode() & 0o200 != 0);

    processes().ok()?.into_iter().find_map(|pid| {
        let program = holders::name(pid);
        let is_repair = REPAIR_PROGRAMS.iter().any(|known| program.contains(known));
        let open = (is_repair || is_thorough).then(|| fs::read_dir(format!("/proc/{pid}/fd")).ok())??;
        let is_found =
            open.flatten().map(|fd| fd.path()).any(|link| is_disk(&link) && (is_repair || is_writable(&link)));
        is_found.then(|| format!("process {pid} ({program})"))
    })
}
