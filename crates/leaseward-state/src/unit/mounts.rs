//! What agents report of the disks of servers, and how it is stored. `query/mounts.rs` decides what is a stray.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::doc::document;
use crate::feature::{PROOFS, SHARED_HOSTS};
use crate::name::MachineName;
use crate::server::Mount;
use crate::token::{ClusterMillis, Revision};

/// File systems that have no disk, or that several machines may mount at once.
const MULTI_MOUNT_TYPES: &str = "9p afs beegfs ceph cifs fuse gfs2 glusterfs gpfs lustre nfs nfs4 ocfs2 overlay ramfs \
                                 smb3 tmpfs virtiofs";

/// Returns whether a second mount of a file system of this type is harmless.
#[must_use]
pub fn is_multi_mount_type(fs_type: &str) -> bool {
    fs_type.starts_with("fuse.") || MULTI_MOUNT_TYPES.split_whitespace().any(|known| known == fs_type)
}

/// Returns whether a mount writes to a disk or an image that only one machine may mount.
#[must_use]
pub fn is_exclusive_disk(mount: &Mount) -> bool {
    let Mount { device, fs_type, options, .. } = mount;
    let is_tag = ["UUID=", "LABEL=", "PARTUUID=", "PARTLABEL="].iter().any(|tag| device.starts_with(tag));
    // Two slashes usually begin the name of an SMB share.
    let is_local = device.trim_start_matches('/').starts_with("dev/")
        || ["ext", "xfs", "btrfs"].iter().any(|local| fs_type.starts_with(local));
    let is_path = device.starts_with('/') && (is_local || !device.starts_with("//"));
    let mut options = options.iter().flat_map(|list| list.split(','));
    (is_tag || is_path)
        && !is_multi_mount_type(fs_type)
        && !options.any(|option| matches!(option, "bind" | "rbind" | "ro"))
}

/// What tells a disk from another one of the same name. Each part is empty if the agent cannot read it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskIdentity {
    /// The UUID of its file system. A cloned disk has the same one.
    pub uuid: String,
    /// The serial numbers of the hardware below it.
    pub hardware: BTreeSet<String>,
    /// The kernel and the namespaces of the agent. Agents that share them see each other's mounts.
    pub host: String,
}

impl DiskIdentity {
    /// Returns whether mounts of the two would be mounts of one disk on two hosts; `None` if that is unknown.
    pub(super) fn conflicts_with(&self, other: &Self) -> Option<bool> {
        if !self.host.is_empty() && self.host == other.host { Some(false) } else { self.is_same_disk(other) }
    }

    /// Returns whether the two are one disk; `None` if that is unknown.
    pub(super) fn is_same_disk(&self, other: &Self) -> Option<bool> {
        let has_hardware = !self.hardware.is_empty() && !other.hardware.is_empty();
        if has_hardware && self.hardware.is_disjoint(&other.hardware) {
            return Some(false);
        }
        (!self.uuid.is_empty() && !other.uuid.is_empty()).then(|| self.uuid == other.uuid)
    }
}

/// A mount of a server's device on a machine that does not hold the lease.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FoundMount {
    /// Where it is, as the end of a sentence, such as `at /mnt`.
    pub place: String,
    /// The shell command that removes it.
    pub command: String,
    /// Whether it is mounted just as the server would mount it, so that the server can adopt it.
    pub is_adoptable: bool,
}

document! {
    /// What an agent has found out about a device.
    pub struct MountStatus {
        /// Its mount, unless the machine holds the lease.
        pub mount: Option<FoundMount> = since SHARED_HOSTS,
        /// Whether `/etc/fstab` mounts it at boot.
        pub is_boot_mount: bool = since SHARED_HOSTS,
        /// The disk behind it, while the cluster asks for that.
        pub identity: Option<DiskIdentity> = since SHARED_HOSTS,
        /// The process that repairs it, or has it open for writing, such as `process 7 (e2fsck)`.
        pub writer: Option<String> = since PROOFS,
        /// The check in the orders for which this was found. An agent that is too old for checks sends none.
        pub checked: Option<Revision> = since PROOFS,
        /// Whether its name leads to nothing on this machine.
        pub is_absent: bool = since PROOFS,
    }
}

impl MountStatus {
    /// Returns whether the candidates must compare their disks because of this one.
    #[must_use]
    pub fn needs_comparison(&self) -> bool {
        self.mount.is_some() || self.writer.is_some() || self.is_boot_mount
    }
}

/// The statuses of one machine's devices, by their names in the specs.
pub type MountStatuses = BTreeMap<String, MountStatus>;

document! {
    /// The exclusive disks of a server that an operator has defined.
    pub(super) struct ServerDisks {
        pub(super) devices: BTreeSet<String> = since SHARED_HOSTS,
        /// When every connected candidate should have reported on them.
        pub(super) due: ClusterMillis = since SHARED_HOSTS,
    }
}

document! {
    /// An agent's latest report.
    pub(super) struct MachineMounts {
        pub(super) statuses: MountStatuses = since SHARED_HOSTS,
        /// When the first report of the machine's current session is due, until it arrives.
        pub(super) due: Option<ClusterMillis> = since SHARED_HOSTS,
    }
}

document! {
    /// The disks that a server's instance may have mounted. They differ from its spec's until it has stopped.
    pub(super) struct DiskClaim {
        /// Each device with the disk behind it, which is empty until the machine has read it.
        pub(super) disks: BTreeMap<String, DiskIdentity> = since PROOFS,
    }
}

document! {
    /// The leader's request for fresh reports on the disks of a server that is about to start.
    pub(super) struct DiskCheck {
        /// The entry that made the latest request. Reports name it.
        pub(super) revision: Revision = since PROOFS,
        /// When that was.
        pub(super) opened: ClusterMillis = since PROOFS,
        /// When the latest answer arrived.
        pub(super) answered: ClusterMillis = since PROOFS,
        /// The machines that the leader has chosen for this start so far. Only they open the disks, to identify them.
        pub(super) targets: BTreeSet<MachineName> = since PROOFS,
        /// The machines that have let an earlier request time out, and are not awaited again.
        pub(super) overdue: BTreeSet<MachineName> = since PROOFS,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_writable_local_file_system_on_a_disk_is_exclusive() {
        for (device, fs_type, options, expected) in [
            ("/dev/mapper/db", "ext4", "noatime", true),
            ("UUID=1", "", "", true),
            ("/srv/db.img", "xfs", "loop", true),
            ("/dev/sdb1", "fuseblk", "", true),
            ("/dev/sdb1", "gfs2", "", false),
            ("/dev/sdb1", "ext4", "noatime,ro", false),
            ("/srv/a", "", "bind", false),
            ("/srv/a", "fuse.sshfs", "", false),
            ("nas:/export", "", "", false),
            ("//nas/share", "", "", false),
            ("//dev/sdb1", "auto", "", true),
            ("data", "tmpfs", "", false),
        ] {
            let mount = Mount {
                device: device.into(),
                at: "/a".into(),
                fs_type: fs_type.into(),
                options: vec![options.into()],
            };
            assert_eq!(is_exclusive_disk(&mount), expected, "{mount:?}");
        }
    }

    #[test]
    fn hardware_ids_distinguish_cloned_from_shared_disks() {
        let disk = |host: &str, text: &str| {
            let (uuid, hardware) = text.split_once('/').unwrap();
            DiskIdentity {
                uuid: uuid.into(),
                hardware: hardware.chars().map(String::from).collect(),
                host: host.into(),
            }
        };
        for (first, second, expected) in [
            ("u/", "u/", Some(true)),
            ("u/a", "u/", Some(true)),
            ("u/ab", "u/bc", Some(true)),
            ("u/a", "u/b", Some(false)),
            ("u/a", "v/a", Some(false)),
            ("/a", "u/b", Some(false)),
            ("/", "u/a", None),
        ] {
            assert_eq!(disk("m1", first).conflicts_with(&disk("m2", second)), expected, "{first} and {second}");
        }
        assert_eq!(disk("m1", "u/a").conflicts_with(&disk("m1", "u/a")), Some(false));
    }
}
