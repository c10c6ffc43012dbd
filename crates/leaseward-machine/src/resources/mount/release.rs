//! The proof that a file system is no longer mounted on this machine.
//!
//! Invariants: a disk is identified by its device, at any path and in any mount namespace. A check that fails proves
//! nothing. A file system without a disk, such as an NFS export, may have unrelated mounts, so only its own paths
//! count.

use std::io;
use std::path::{Path, PathBuf};

use leaseward_state::server::Mount;
use leaseward_state::text::without_credentials;

use super::disk::Disk;
use super::{Identity, MountEntry, holders, is_bind, is_from, namespaces, table};
use crate::limits::DISK_RELEASE_TIMEOUT;
use crate::os::clock::BootInstant;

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

impl Identity {
    pub(crate) fn source(&self) -> &str {
        &self.source
    }

    /// Finds a mount that keeps this file system, which was mounted at `point`, and a path that leads to it. Blocks.
    pub(crate) fn locate(&self, point: &Path) -> Option<(PathBuf, MountEntry)> {
        let visible = |table: &[MountEntry]| {
            let is_top = |entry: &MountEntry| table.iter().rfind(|other| other.point == entry.point) == Some(entry);
            let is_ours = |entry: &MountEntry| entry.point == point || self.source.starts_with("/dev/");
            table.iter().rfind(|entry| entry.has_number_of(self) && is_ours(entry) && is_top(entry)).cloned()
        };
        if let Some(entry) = visible(&table().ok()?) {
            return Some((entry.point.clone(), entry));
        }
        namespaces::list().ok()?.into_iter().find_map(|namespace| {
            let entry = visible(&namespace.table)?;
            Some((Path::new(&format!("/proc/{}/root", namespace.pid)).join(entry.point.strip_prefix("/").ok()?), entry))
        })
    }
}

/// Proves that `mount`, which was unmounted from `points`, is mounted nowhere else. Blocks.
///
/// # Errors
/// What still uses it, or why that is unknown.
pub(crate) fn prove_released(mount: &Mount, progress: &Progress, points: &[PathBuf]) -> Result<(), String> {
    // The source of a bind mount is a separate mount, which may stay.
    if is_bind(mount) {
        return Ok(());
    }

    let unknown = |error: io::Error| {
        format!("cannot check whether {} is still in use: {error}", without_credentials(&mount.device))
    };
    let is_ours = |entry: &MountEntry| match progress {
        Progress::Misplaced => is_from(entry, mount),
        _ if !points.contains(&entry.point) => false,
        Progress::Seen(recorded) if entry.has_number_of(recorded) => true,
        _ => is_from(entry, mount),
    };
    let disks = disks(mount, progress).map_err(unknown)?;
    let entry = find_mount(|entry| is_ours(entry) || disks.iter().any(|disk| disk.is_behind(entry)));
    if let Some((pid, entry)) = entry.map_err(unknown)? {
        let (name, at) = (holders::name(pid), entry.point.display());
        return Err(format!(
            "still mounted in the mount namespace of process {pid} ({name}), at {at}: unmount it there"
        ));
    }

    // No mount table lists it, but after a lazy unmount, for example, the kernel may still use the disk.
    let deadline = BootInstant::now() + DISK_RELEASE_TIMEOUT;
    for disk in &disks {
        while disk.is_claimed().map_err(unknown)? {
            if BootInstant::now() >= deadline {
                let causes = "by a lazy unmount, a mount namespace without processes, or an exclusive open";
                return Err(format!("{} is still in use: {causes}", disk.node.display()));
            }
            std::thread::sleep(DISK_RELEASE_TIMEOUT / 25);
        }
    }
    Ok(())
}

fn disks(mount: &Mount, progress: &Progress) -> io::Result<Vec<Disk>> {
    match progress {
        Progress::NotStarted => Ok(Vec::new()),
        Progress::Seen(recorded) if recorded.mount.as_ref().is_none_or(|mount| mount.root == Path::new("/")) => {
            Ok(Disk::from_identity(recorded).into_iter().collect())
        }
        // A hook may have bound a directory of a local disk, which stays. So the specification decides.
        Progress::Seen(_) | Progress::Started | Progress::Misplaced => Disk::named(&mount.device),
    }
}

/// Returns a matching mount of any mount namespace, with a process that is in it.
fn find_mount(matches: impl Fn(&MountEntry) -> bool) -> io::Result<Option<(u32, MountEntry)>> {
    Ok(namespaces::list()?
        .into_iter()
        .find_map(|namespace| Some((namespace.pid, namespace.table.into_iter().find(&matches)?))))
}
