//! Mounts an overlay that discards a check hook's writes.
//!
//! Invariants:
//! - The caller is in the hook's private mount namespace, so other processes do not see the overlay.
//! - Writes go to a tmpfs of limited size.
//! - The directory contains no mounts, which the overlay would hide.

use std::fs::{File, Permissions, create_dir};
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown};
use std::path::Path;

use nix::mount::{MsFlags, mount};

use crate::fs::access::LocalAccess;

/// The tmpfs options, which limit how much the hook may write.
const SIZE: &str = "size=256m,mode=0700";

/// The mount point of the tmpfs, in the set's state directory.
const SCRATCH: &str = "check";

/// Mounts an overlay on `mount_point`, so that writes go to a tmpfs.
///
/// # Errors
/// The kernel's error. `mount_point` is then unchanged.
pub(super) fn mount_over(state_dir: &Path, mount_point: &Path) -> io::Result<()> {
    let scratch = state_dir.join(SCRATCH);
    if !scratch.is_dir() {
        create_dir(&scratch)?;
    }
    mount(Some("leaseward"), &scratch, Some("tmpfs"), MsFlags::empty(), Some(SIZE))?;
    let (upper, work) = (scratch.join("upper"), scratch.join("work"));
    create_dir(&upper)?;
    create_dir(&work)?;
    let lower = File::open(mount_point)?;
    let upper = File::open(upper)?;
    let work = File::open(work)?;

    // The overlay's root takes its owner and mode from the upper directory.
    let metadata = lower.metadata()?;
    chown(path(&upper), Some(metadata.uid()), Some(metadata.gid()))?;
    // The hook's user may depend on an ACL. A tmpfs without ACLs must not cost the overlay.
    let _ =
        LocalAccess::read(&lower, mount_point).and_then(|access| access.apply_to(&upper, metadata.mode(), mount_point));
    upper.set_permissions(Permissions::from_mode(metadata.mode() & 0o7777))?;

    // Refer to the directories by descriptor, because a path may contain the option separators.
    let options = format!("lowerdir={},upperdir={},workdir={}", path(&lower), path(&upper), path(&work));
    mount(Some("overlay"), mount_point, Some("overlay"), MsFlags::empty(), Some(options.as_str()))?;
    Ok(())
}

fn path(file: &File) -> String {
    format!("/proc/self/fd/{}", file.as_raw_fd())
}
