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

use rustix::fs::{AtFlags, CWD, StatxFlags, statx};

use super::mounts::unescape;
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

/// A line of `mountinfo`.
struct Mount<'a> {
    id: &'a str,
    parent: &'a str,
    device: &'a str,
    root: &'a str,
    point: &'a str,
}

impl Mount<'_> {
    /// Translates a path on this mount to a path from the root of its file system.
    fn locate(&self, path: &Path) -> Option<PathBuf> {
        Some(unescape(self.root).join(path.strip_prefix(unescape(self.point)).ok()?))
    }
}

fn mounts(table: &str) -> impl Iterator<Item = Mount<'_>> {
    table.lines().filter_map(|line| {
        let mut fields = line.split(' ');
        let mut next = || fields.next();
        Some(Mount { id: next()?, parent: next()?, device: next()?, root: next()?, point: next()? })
    })
}

/// Returns the kernel's own number for the file system of `directory`. On btrfs, `stat` gives another.
pub(crate) fn device_of(directory: &Path) -> Option<u64> {
    const MINOR_BITS: u32 = 20;
    let id = statx(CWD, directory, AtFlags::empty(), StatxFlags::MNT_ID).ok()?.stx_mnt_id.to_string();
    let table = std::fs::read("/proc/self/mountinfo").ok()?;
    let table = String::from_utf8_lossy(&table);
    let (major, minor) = mounts(&table).find(|mount| mount.id == id)?.device.split_once(':')?;
    Some(major.parse::<u64>().ok()? << MINOR_BITS | minor.parse::<u64>().ok()?)
}

/// Returns the bind mounts of paths below `directory`, which must be canonical.
pub(crate) fn below(directory: &Path) -> Result<Vec<Bind>> {
    let path = "/proc/self/mountinfo";
    let our_table = std::fs::read(path).map_err(at("read", path))?;
    let our_table = String::from_utf8_lossy(&our_table);
    let stat = statx(CWD, directory, AtFlags::empty(), StatxFlags::MNT_ID).map_err(at("stat", directory))?;
    let id = stat.stx_mnt_id.to_string();
    // The table of a chroot may lack the mount.
    let home = mounts(&our_table).find(|mount| mount.id == id);
    let Some((device, base)) = home.and_then(|home| Some((home.device, home.locate(directory)?))) else {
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
        let binds = in_table(&String::from_utf8_lossy(&table), device, &base, Some(pid));
        all_binds.extend(binds.into_iter().map(|bind| Bind { is_foreign: is_foreign(&entry.path()), ..bind }));
    }
    Ok(all_binds)
}

fn is_foreign(process: &Path) -> bool {
    let is_same_user = process.metadata().is_ok_and(|metadata| metadata.uid() == rustix::process::geteuid().as_raw());
    !is_same_user && std::fs::read(process.join("uid_map")).ok() != std::fs::read("/proc/self/uid_map").ok()
}

pub(crate) fn in_table(table: &str, device: &str, base: &Path, process: Option<u32>) -> Vec<Bind> {
    let on_device: Vec<_> = mounts(table).filter(|mount| mount.device == device).collect();
    let bind = |mount: &Mount<'_>| {
        let deleted = mount.root.strip_suffix("//deleted");
        let (root, point) = (unescape(deleted.unwrap_or(mount.root)), unescape(mount.point));
        let source = root.strip_prefix(base).ok()?.to_owned();
        let covered = on_device.iter().find(|other| other.id == mount.parent).and_then(|other| other.locate(&point));
        (covered != Some(root)).then_some(Bind {
            source,
            is_deleted: deleted.is_some(),
            is_foreign: false,
            point,
            process,
        })
    };
    on_device.iter().filter_map(bind).collect()
}
