//! Finds the faults of the disks that hold the agent's directories. It writes nothing, and a slow disk is no fault.

use std::collections::BTreeSet;
use std::path::PathBuf;

use leaseward_state::machine::{DiskFault, DiskFaults};
use rustix::fs::{StatVfs, StatVfsMountFlags, stat, statvfs};

use crate::limits::{DISK_FREE_BYTES_MIN, DISK_FREE_INODES_MIN};

/// Returns each disk's fault, under the first of its directories. `before` is the previous result. Blocks.
#[must_use]
pub fn disk_faults(directories: &[PathBuf], before: &DiskFaults) -> DiskFaults {
    let (mut faults, mut devices) = (DiskFaults::new(), BTreeSet::new());
    for directory in directories {
        let name = directory.display().to_string();
        let fault = match (stat(directory), statvfs(directory)) {
            (Ok(file), Ok(disk)) => fault_of(&disk, before.contains_key(&name)).filter(|_| devices.insert(file.st_dev)),
            _ => Some(DiskFault::Inaccessible),
        };
        faults.extend(fault.map(|fault| (name, fault)));
    }
    faults
}

fn fault_of(disk: &StatVfs, had_fault: bool) -> Option<DiskFault> {
    if disk.f_flag.contains(StatVfsMountFlags::RDONLY) {
        return Some(DiskFault::ReadOnly);
    }
    // A disk at the limit must not cause a report at every check. A total of zero means that there is no limit.
    let margin = if had_fault { 2 } else { 1 };
    let lacks_blocks = disk.f_blocks > 0 && disk.f_bavail.saturating_mul(disk.f_frsize) < DISK_FREE_BYTES_MIN * margin;
    let lacks_inodes = disk.f_files > 0 && disk.f_favail < DISK_FREE_INODES_MIN * margin;
    (lacks_blocks || lacks_inodes).then_some(DiskFault::Full)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_is_full_without_blocks_or_inodes_and_recovers_with_a_margin() {
        let mut disk = statvfs("/").unwrap();
        (disk.f_flag, disk.f_frsize) = (StatVfsMountFlags::empty(), DISK_FREE_BYTES_MIN);
        for (total, blocks, inodes, expected) in
            [(999, 0, 999, [true; 2]), (999, 9, 0, [true; 2]), (999, 1, 999, [false, true]), (0, 0, 0, [false; 2])]
        {
            (disk.f_blocks, disk.f_files, disk.f_bavail, disk.f_favail) = (total, total, blocks, inodes);
            assert_eq!([false, true].map(|had_fault| fault_of(&disk, had_fault) == Some(DiskFault::Full)), expected);
        }
        disk.f_flag = StatVfsMountFlags::RDONLY;
        assert_eq!(fault_of(&disk, false), Some(DiskFault::ReadOnly));
    }
}
