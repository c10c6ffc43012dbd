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

/// Mounts an overlay on `place`, so that writes go to a tmpfs.
///
/// # Errors
/// The kernel's error. `place` is then unchanged.
pub(super) fn over(state_dir: &Path, place: &Path) -> io::Result<()> {
    let scratch = state_dir.join(SCRATCH);
    if !scratch.is_dir() {
        create_dir(&scratch)?;
    }
    mount(Some("leaseward"), &scratch, Some("tmpfs"), MsFlags::empty(), Some(SIZE))?;
    let (upper, work) = (scratch.join("upper"), scratch.join("work"));
    create_dir(&upper)?;
    create_dir(&work)?;
    let (lower, upper, work) = (File::open(place)?, File::open(upper)?, File::open(work)?);

    // The overlay's root takes its owner and mode from the upper directory.
    let there = lower.metadata()?;
    chown(path(&upper), Some(there.uid()), Some(there.gid()))?;
    // The hook's user may depend on an ACL. A tmpfs without ACLs must not cost the overlay.
    let _ = LocalAccess::of(&lower, place).and_then(|access| access.give(&upper, there.mode(), place));
    upper.set_permissions(Permissions::from_mode(there.mode() & 0o7777))?;

    // Refer to the directories by descriptor, because a path may contain the option separators.
    let options = format!("lowerdir={},upperdir={},workdir={}", path(&lower), path(&upper), path(&work));
    mount(Some("overlay"), place, Some("overlay"), MsFlags::empty(), Some(options.as_str()))?;
    Ok(())
}

fn path(file: &File) -> String {
    format!("/proc/self/fd/{}", file.as_raw_fd())
}
