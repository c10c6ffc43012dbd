//! Finds bind mounts whose source is in a set's directories, in the mount namespace of every visible process.
//!
//! A bind mount holds an inode, not a path, so it keeps showing a tree or file that was replaced.
//!
//! Invariants:
//! - Detection reads only `/proc`, and makes no call per file of the set.
//! - A mount of a path onto itself, as in systemd's `ReadOnlyPaths`, does not count: it moves away with the old tree.

use std::collections::HashSet;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use leaseward_os::proc::{MountLine, mount_lines};
use rustix::fs::{AtFlags, CWD, StatxFlags, statx};

use crate::error::{BindConflict, Error, Result, at};

/// A bind mount of something below the examined directory.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Bind {
    /// Relative to the examined directory.
    pub(crate) source: PathBuf,
    pub(crate) is_deleted: bool,
    /// Whether it is in another user's user namespace, where that user can mount anything readable.
    pub(crate) is_foreign: bool,
    point: PathBuf,
    /// A process that has the mount, if it is in another namespace.
    process: Option<u32>,
}

impl Bind {
    fn location(&self) -> String {
        let process = self.process.map(|pid| format!(" in process {pid}")).unwrap_or_default();
        format!("{}{process}", self.point.display())
    }

    /// Describes a mount whose source has been replaced.
    pub(crate) fn stale(&self) -> String {
        format!(
            "the bind mount at {} shows an old version: restart its container or unmount it; mount the parent \
             directory, or the whole directory with layout=files",
            self.location()
        )
    }

    /// Returns the refusal to replace `target`.
    pub(crate) fn refusal(&self, target: PathBuf, is_stale: bool) -> Error {
        let reason = match is_stale {
            true => self.stale(),
            false => format!(
                "the bind mount at {} would keep the old version: set layout=files, or mount the parent directory",
                self.location()
            ),
        };
        Error::io("replace", target, std::io::Error::new(ErrorKind::ResourceBusy, BindConflict(reason)))
    }
}

/// Translates a path on a mount to a path from the root of its file system.
fn locate(mount: &MountLine<'_>, path: &Path) -> Option<PathBuf> {
    Some(mount.root().join(path.strip_prefix(mount.point()).ok()?))
}

/// Returns the kernel's own number for the file system of `directory`. On btrfs, `stat` gives another.
pub(crate) fn device_of(directory: &Path) -> Option<u64> {
    const MINOR_BITS: u32 = 20;
    let id = statx(CWD, directory, AtFlags::empty(), StatxFlags::MNT_ID).ok()?.stx_mnt_id;
    let table = std::fs::read("/proc/self/mountinfo").ok()?;
    let (major, minor) = mount_lines(&table).flatten().find(|mount| mount.id == id)?.number.split_once(':')?;
    Some(major.parse::<u64>().ok()? << MINOR_BITS | minor.parse::<u64>().ok()?)
}

/// Returns the bind mounts of paths below `directory`, which must be canonical.
pub(crate) fn below(directory: &Path) -> Result<Vec<Bind>> {
    let path = "/proc/self/mountinfo";
    let our_table = std::fs::read(path).map_err(at("read", path))?;
    let stat = statx(CWD, directory, AtFlags::empty(), StatxFlags::MNT_ID).map_err(at("stat", directory))?;
    let id = stat.stx_mnt_id;
    // The table of a chroot may lack the mount.
    let home = mount_lines(&our_table).flatten().find(|mount| mount.id == id);
    let Some((device, base)) = home.and_then(|home| Some((home.number, locate(&home, directory)?))) else {
        return Ok(Vec::new());
    };

    // Each mount namespace has its own table, which is read through one of its processes.
    let mut all_binds = in_table(&our_table, device, &base, None);
    let mut seen: HashSet<_> = std::fs::read_link("/proc/self/ns/mnt").into_iter().collect();
    for entry in std::fs::read_dir("/proc").map_err(at("list", "/proc"))?.flatten() {
        let Some(pid) = entry.file_name().to_str().and_then(|name| name.parse().ok()) else { continue };
        // An ordinary user can read the table of another user's process, but cannot identify its namespace.
        let namespace = std::fs::read_link(entry.path().join("ns/mnt")).ok();
        if namespace.as_ref().is_some_and(|namespace| seen.contains(namespace)) {
            continue;
        }
        let Ok(table) = std::fs::read(entry.path().join("mountinfo")) else { continue };
        seen.extend(namespace.filter(|_| !table.is_empty()));
        let binds = in_table(&table, device, &base, Some(pid));
        all_binds.extend(binds.into_iter().map(|bind| Bind { is_foreign: is_foreign(&entry.path()), ..bind }));
    }
    Ok(all_binds)
}

fn is_foreign(process: &Path) -> bool {
    let is_same_user = process.metadata().is_ok_and(|metadata| metadata.uid() == rustix::process::geteuid().as_raw());
    !is_same_user && std::fs::read(process.join("uid_map")).ok() != std::fs::read("/proc/self/uid_map").ok()
}

pub(crate) fn in_table(table: &[u8], device: &str, base: &Path, process: Option<u32>) -> Vec<Bind> {
    let on_device: Vec<_> = mount_lines(table).flatten().filter(|mount| mount.number == device).collect();
    let bind = |mount: &MountLine<'_>| {
        let deleted = mount.deleted_root();
        let is_deleted = deleted.is_some();
        let (root, point) = (deleted.unwrap_or_else(|| mount.root()), mount.point());
        let source = root.strip_prefix(base).ok()?.to_owned();
        let covered = on_device.iter().find(|other| other.id == mount.parent).and_then(|other| locate(other, &point));
        (covered != Some(root)).then_some(Bind { source, is_deleted, is_foreign: false, point, process })
    };
    on_device.iter().filter_map(bind).collect()
}
