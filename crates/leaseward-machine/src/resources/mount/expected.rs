//! Decides whether a running server still has its mount.
//!
//! Invariant: only the mount table decides, so a slow or hung disk is never a fault.

use std::path::PathBuf;

use leaseward_state::text::without_credentials;
use serde::{Deserialize, Serialize};

use super::{Identity, MountEntry};

/// A mount as it was when its server started.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct ExpectedMount {
    point: PathBuf,
    identity: Identity,
    is_writable: bool,
}

impl ExpectedMount {
    pub(crate) fn from_mounted(mounted: &MountEntry) -> Self {
        Self { point: mounted.point.clone(), identity: mounted.identity(), is_writable: mounted.is_writable }
    }

    /// Returns a mount that may always have been read-only.
    pub(crate) fn present((point, identity): (PathBuf, Identity)) -> Self {
        Self { point, identity, is_writable: false }
    }

    /// Describes the fault if the mount is still there, but has become read-only.
    pub(crate) fn read_only_fault(&self, table: &[MountEntry]) -> Option<String> {
        let mounted = table.iter().rfind(|mounted| mounted.is_same_mount(&self.identity))?;
        (self.is_writable && !mounted.is_writable).then(|| self.fault(table))?
    }

    /// Describes how the mount has been lost, if it has.
    pub(crate) fn fault(&self, table: &[MountEntry]) -> Option<String> {
        let (at, recorded) = (self.point.display(), &self.identity);
        let Some(top) = table.iter().rfind(|mounted| mounted.point == self.point) else {
            return Some(format!("{at} is no longer mounted"));
        };
        // The kernel reuses the numbers of file systems without a disk, and a disk can change its name.
        let is_same = top.has_number_of(recorded)
            && (top.source == recorded.source || top.source.starts_with("/dev/"))
            && recorded.mount.as_ref().is_none_or(|mount| mount.id == top.mount.id || mount.root == top.mount.root);
        if !is_same {
            return Some(format!("the mount at {at} was replaced by {}", without_credentials(&top.source)));
        }
        (self.is_writable && !top.is_writable).then(|| format!("the mount at {at} has become read-only"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lost_replaced_or_newly_read_only_mount_is_a_fault() {
        let table = |text: &str| super::super::parse(text.as_bytes()).unwrap();
        let disk = "30 1 8:1 / /d rw - ext4 /dev/a rw,errors=remount-ro";
        let (read_only, memory) = ("30 1 8:1 / /d ro - ext4 /dev/a rw", "30 1 0:9 / /d rw - tmpfs a rw");
        let covered = format!("{disk}\n{memory}");
        for (before, now, fault) in [
            (disk, disk, ""),
            (read_only, read_only, ""),
            (disk, "31 1 8:1 / /d rw - ext4 /dev/b rw", ""),
            (disk, "30 1 8:1 / /moved rw - ext4 /dev/a rw", "no longer"),
            (disk, covered.as_str(), "replaced"),
            (disk, "31 1 8:1 /part /d rw - ext4 /dev/a rw", "replaced"),
            (memory, "30 1 0:9 / /d rw - tmpfs b rw", "replaced"),
            (disk, read_only, "read-only"),
            (disk, "30 1 8:1 / /d rw - ext4 /dev/a ro", "read-only"),
            (disk, "30 1 8:1 / /d rw - ext4 /dev/a rw,emergency_ro", "read-only"),
        ] {
            let actual = ExpectedMount::from_mounted(&table(before)[0]).fault(&table(now)).unwrap_or_default();
            assert!(actual.contains(fault) && actual.is_empty() == fault.is_empty(), "{now}: {actual}");
        }
    }
}
