//! The proof that a file system is no longer mounted on this machine.
//!
//! Invariants: a disk is identified by its device, at any path and in any mount namespace. A check that fails proves
//! nothing. A file system without a disk, such as an NFS export, may have unrelated mounts, so only its own paths
//! count.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{fs, io};

use leaseward_state::server::Mount;

use super::disk::Disk;
use super::{Identity, Mounted, holders, is_bind, is_from, parse};
use crate::limits::DISK_RELEASED_WITHIN;
use crate::os::clock::BootInstant;
use crate::os::process::{is_gone, is_hidden, processes};

/// How far a mount had come.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Progress {
    NotStarted,
    /// The outcome of the mount command is unknown.
    Started,
    /// The command succeeded, but the mount was not found at its path.
    Misplaced,
    Seen(Identity),
}

/// Proves that `mount`, which was unmounted from `points`, is mounted nowhere else. Blocks.
///
/// # Errors
/// What still uses it, or why that is unknown.
pub(crate) fn prove_released(mount: &Mount, progress: &Progress, points: &[PathBuf]) -> Result<(), String> {
    // What a bind mount shows is mounted in its own right.
    if is_bind(mount) {
        return Ok(());
    }
    let unknown = |error: io::Error| format!("cannot check whether {} is still in use: {error}", mount.device);
    let is_ours = |found: &Mounted| match progress {
        Progress::Misplaced => is_from(found, mount),
        _ if !points.contains(&found.point) => false,
        Progress::Seen(seen) if found.has_number_of(seen) => true,
        _ => is_from(found, mount),
    };
    let disks = disks(mount, progress).map_err(unknown)?;
    let found = find_mount(|found| is_ours(found) || disks.iter().any(|disk| disk.is_behind(found)));
    if let Some((pid, found)) = found.map_err(unknown)? {
        let (name, at) = (holders::name(pid), found.point.display());
        return Err(format!(
            "still mounted in the mount namespace of process {pid} ({name}), at {at}: unmount it there"
        ));
    }
    let deadline = BootInstant::now() + DISK_RELEASED_WITHIN;
    for disk in &disks {
        while disk.is_claimed().map_err(unknown)? {
            if BootInstant::now() >= deadline {
                let causes = "by a lazy unmount, a mount namespace without processes, or an exclusive open";
                return Err(format!("{} is still in use: {causes}", disk.node.display()));
            }
            std::thread::sleep(DISK_RELEASED_WITHIN / 25);
        }
    }
    Ok(())
}

fn disks(mount: &Mount, progress: &Progress) -> io::Result<Vec<Disk>> {
    match progress {
        Progress::NotStarted => Ok(Vec::new()),
        Progress::Seen(seen) if seen.mount.as_ref().is_none_or(|mount| mount.root == Path::new("/")) => {
            Ok(Disk::of_seen(seen).into_iter().collect())
        }
        // A hook may have bound a directory of a local disk, which stays. So the specification decides.
        Progress::Seen(_) | Progress::Started | Progress::Misplaced => Disk::of_spec(mount),
    }
}

/// Returns a matching mount of any mount namespace, with a process that is in it.
fn find_mount(matches: impl Fn(&Mounted) -> bool) -> io::Result<Option<(u32, Mounted)>> {
    let mut searched = BTreeSet::new();
    for pid in processes()? {
        // A table shows only what lies below the root directory of its process.
        let link = |name: &str| fs::read_link(format!("/proc/{pid}/{name}")).ok();
        let view = link("ns/mnt").zip(link("root"));
        if view.as_ref().is_some_and(|view| searched.contains(view)) {
            continue;
        }
        let table = match fs::read(format!("/proc/{pid}/mountinfo")) {
            // A process that is exiting has no namespace, and gives EINVAL.
            Err(error) if is_gone(&error) || is_hidden(&error) || error.raw_os_error() == Some(libc::EINVAL) => {
                continue;
            }
            read => parse(&read?)?,
        };
        if let Some(found) = table.into_iter().find(&matches) {
            return Ok(Some((pid, found)));
        }
        searched.extend(view);
    }
    Ok(None)
}
