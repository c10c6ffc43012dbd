//! Identifies mounts, and finds the processes that keep one busy.
//!
//! Invariants:
//! - A mount is released only when no mount table lists it and its disk is no longer in use. Unmounts are never lazy.
//! - Before mounting, a file system is identified by its device, given as a path, symlink, label or loop backing file.
//!   Afterwards it is identified by the kernel's IDs: a name can resolve differently when a path to the disk is lost,
//!   and a mount moves when a parent directory is renamed.

mod disk;
mod expected;
mod holders;
mod identity;
mod namespaces;
mod release;
pub(crate) mod stray;
mod writers;

use std::ffi::OsString;
use std::fs;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use leaseward_state::server::Mount;
use nix::mount::MsFlags;
use serde::{Deserialize, Serialize};
use tracing::{info, warn};

pub(crate) use crate::os::mounts::{MountEntry, parse, resolve_point, table};
use crate::os::mounts::{MountId, device};
pub(crate) use crate::shim::neighbours;
pub(crate) use expected::ExpectedMount;
pub(crate) use holders::holders;
pub(crate) use release::{Progress, prove_released};

/// The kernel's identity of a file system, valid while it is mounted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Identity {
    number: String,
    source: String,
    /// `None` in the record of an earlier release.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    mount: Option<MountId>,
    /// Tells this use of a loop device from a later one with the same number.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    loop_sequence: Option<u64>,
}

impl MountEntry {
    pub(crate) fn identity(&self) -> Identity {
        Identity {
            number: self.number.clone(),
            source: self.source.clone(),
            mount: Some(self.mount.clone()),
            loop_sequence: disk::loop_sequence(&self.source),
        }
    }

    /// Returns whether this is the recorded mount, at whatever path it is now.
    pub(crate) fn is_same_mount(&self, recorded: &Identity) -> bool {
        self.has_number_of(recorded) && recorded.mount.as_ref() == Some(&self.mount)
    }

    /// Returns whether this may be the recorded file system. A match of the number or the source suffices, because
    /// btrfs changes its source when another path to its disk comes up.
    pub(crate) fn may_be(&self, recorded: &Identity) -> bool {
        self.has_number_of(recorded) || self.source == recorded.source
    }

    fn has_number_of(&self, recorded: &Identity) -> bool {
        self.number == recorded.number
    }
}

fn is_bind(mount: &Mount) -> bool {
    mount.options.iter().flat_map(|options| options.split(',')).any(|option| option == "bind" || option == "rbind")
}

/// Returns whether a mount table entry has the source that `mount` names.
pub(crate) fn is_from(mounted: &MountEntry, mount: &Mount) -> bool {
    if is_bind(mount) {
        let inode = |path: &Path| fs::metadata(path).ok().map(|meta| (meta.dev(), meta.ino()));
        return inode(Path::new(&mount.device)).is_some_and(|expected| inode(&mounted.point) == Some(expected));
    }
    if mounted.source == mount.device || mounted.source.trim_end_matches('/') == mount.device.trim_end_matches('/') {
        return true;
    }
    let Ok(expected) = device(&mount.device).canonicalize() else { return false };
    let source = Path::new(&mounted.source);
    source.canonicalize().is_ok_and(|source| source == expected)
        || backing_file(source).is_some_and(|file| file == expected)
}

/// Returns the file behind a loop device.
fn backing_file(source: &Path) -> Option<PathBuf> {
    let name = source.strip_prefix("/dev").ok()?.to_str().filter(|name| name.starts_with("loop"))?;
    let file = fs::read(format!("/sys/block/{name}/loop/backing_file")).ok()?;
    Some(OsString::from_vec(file.strip_suffix(b"\n")?.to_vec()).into())
}

/// Makes unmounts propagate into the mount namespaces of servers that start later. Those copy the mount table, and a
/// remaining copy would keep the device in use. systemd makes all mounts shared; otherwise this shares the mount that
/// contains `point`.
pub(crate) fn propagate_unmounts(table: &[MountEntry], point: &Path) {
    let enclosing = table.iter().filter(|mounted| point.starts_with(&mounted.point));
    let Some(enclosing) = enclosing.max_by_key(|mounted| mounted.point.as_os_str().len()) else { return };
    if enclosing.shared {
        return;
    }
    let none = None::<&str>;
    match nix::mount::mount(none, &enclosing.point, none, MsFlags::MS_SHARED, none) {
        Ok(()) => info!(at = %enclosing.point.display(), "made the mount shared, so unmounts propagate to servers"),
        Err(errno) => warn!(at = %enclosing.point.display(), why = errno.desc(), "cannot make the mount shared"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Vec<MountEntry> {
        super::parse(text.as_bytes()).unwrap()
    }

    #[test]
    fn mount_identity_survives_a_move_and_needs_more_than_the_id() {
        let parse_one = |line: &str| parse(line).remove(0);
        let recorded = parse_one("30 27 8:1 / /a/data rw - ext4 /dev/sdb1 rw").identity();
        assert!(parse_one("30 27 8:1 / /b/data ro - ext4 /dev/sdb1 rw").is_same_mount(&recorded));
        for other in [
            "31 27 8:1 / /b/data rw - ext4 /dev/sdb1 rw",
            "30 27 8:2 / /b/data rw - ext4 /dev/sdb1 rw",
            "30 27 8:1 /part /b/data rw - ext4 /dev/sdb1 rw",
        ] {
            assert!(!parse_one(other).is_same_mount(&recorded), "{other}");
        }
        // A record of an earlier release.
        let old: Identity = serde_json::from_str(r#"{"number":"8:1","source":"/dev/sdb1"}"#).unwrap();
        let mounted = parse_one("30 27 8:1 / /a/data rw - ext4 /dev/sdb1 rw");
        assert!(mounted.may_be(&old) && !mounted.is_same_mount(&old));
        let json = serde_json::to_string(&recorded).unwrap();
        assert_eq!(serde_json::from_str::<Identity>(&json).unwrap(), recorded);
    }

    #[test]
    fn device_matches_each_of_its_names() {
        let dir = tempfile::tempdir().unwrap();
        let (disk, link) = (dir.path().join("disk"), dir.path().join("link"));
        fs::write(&disk, "").unwrap();
        std::os::unix::fs::symlink(&disk, &link).unwrap();
        let mounted = |source: &str| parse(&format!("30 27 8:1 / /x rw - ext4 {source} rw")).remove(0);
        let mount = |device: &str| Mount {
            device: device.into(),
            at: "/x".into(),
            fs_type: "ext4".into(),
            options: Vec::new(),
        };
        assert!(is_from(&mounted(disk.to_str().unwrap()), &mount(link.to_str().unwrap())));
        assert!(is_from(&mounted("host:/export"), &mount("host:/export/")));
        assert!(!is_from(&mounted("host:/export"), &mount("host:/other")));
        assert!(!is_from(&mounted("/dev/sdb1"), &mount(disk.to_str().unwrap())));
        assert_eq!(device("LABEL=\"data\""), Path::new("/dev/disk/by-label/data"));
    }
}
