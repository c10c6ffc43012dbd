//! The block device behind a mount, and whether the kernel still uses it.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use rustix::fs::{major, minor};

use super::{Identity, MountEntry, backing_file, device};

/// A block device.
#[derive(Debug)]
pub(super) struct Disk {
    pub(super) node: PathBuf,
    /// `major:minor`.
    pub(super) number: String,
}

impl Disk {
    fn at(node: &Path) -> Option<Self> {
        let device = fs::metadata(node).ok().filter(|metadata| metadata.file_type().is_block_device())?.rdev();
        Some(Self { node: node.to_owned(), number: format!("{}:{}", major(device), minor(device)) })
    }

    /// Returns the disk of a file system that was seen mounted, if it has one.
    pub(super) fn from_identity(recorded: &Identity) -> Option<Self> {
        if recorded.loop_sequence.zip(loop_sequence(&recorded.source)).is_some_and(|(then, now)| then != now) {
            // The kernel detaches a loop device only when its last user is gone.
            return None;
        }
        if recorded.number.starts_with("0:") {
            // Either it has no disk, or, like btrfs, a number of its own.
            return Self::from_source(&recorded.source);
        }
        // The name under which it was mounted may be gone, or lead to another disk.
        let uevent = fs::read_to_string(format!("/sys/dev/block/{}/uevent", recorded.number)).unwrap_or_default();
        let name = uevent.lines().find_map(|line| line.strip_prefix("DEVNAME="));
        let node = name.map(|name| Path::new("/dev").join(name)).filter(|node| node.exists());
        Some(Self { node: node.unwrap_or_else(|| recorded.source.clone().into()), number: recorded.number.clone() })
    }

    fn from_source(source: &str) -> Option<Self> {
        source.starts_with("/dev/").then(|| Self::at(Path::new(source)))?
    }

    /// Returns the disks behind the `device` of a spec: that device, or the loop devices of an image.
    pub(super) fn named(name: &str) -> io::Result<Vec<Self>> {
        let Ok(path) = device(name).canonicalize() else { return Ok(Vec::new()) };
        if !path.is_file() {
            return Ok(Self::at(&path).into_iter().collect());
        }
        let mut disks = Vec::new();
        for entry in fs::read_dir("/sys/block")? {
            let node = Path::new("/dev").join(entry?.file_name());
            if backing_file(&node).is_some_and(|file| file == path) {
                disks.extend(Self::at(&node));
            }
        }
        Ok(disks)
    }

    pub(super) fn is_behind(&self, mounted: &MountEntry) -> bool {
        mounted.number == self.number
            || mounted.number.starts_with("0:")
                && Self::from_source(&mounted.source).is_some_and(|disk| disk.number == self.number)
    }

    /// Returns whether the kernel refuses an exclusive open. That also finds what no mount table shows: a lazy unmount,
    /// or a mount namespace without a process.
    pub(super) fn is_claimed(&self) -> io::Result<bool> {
        let Err(error) = File::options().read(true).custom_flags(libc::O_EXCL | libc::O_NONBLOCK).open(&self.node)
        else {
            return Ok(false);
        };
        match error.raw_os_error() {
            Some(libc::EBUSY) => Ok(true),
            // An unmount hook may remove or deactivate the device, as with LVM or DRBD.
            Some(libc::ENOENT | libc::ENXIO | libc::ENODEV | libc::ENOMEDIUM | libc::EMEDIUMTYPE) => Ok(false),
            // An unprivileged agent, whose hooks mount through sudo, has the mount tables as its only evidence.
            Some(libc::EACCES) if !rustix::process::geteuid().is_root() => Ok(false),
            _ => Err(error),
        }
    }
}

/// Returns whether the `device` of a spec is known to lead to nothing. Without udev's links, a tag may still resolve.
pub(super) fn is_absent(name: &str) -> bool {
    (name.starts_with('/') || Path::new("/dev/disk").exists()) && matches!(device(name).try_exists(), Ok(false))
}

/// Returns a number that changes whenever this loop device is attached or detached (Linux 5.15).
pub(super) fn loop_sequence(source: &str) -> Option<u64> {
    let index = source.strip_prefix("/dev/loop")?;
    fs::read_to_string(format!("/sys/block/loop{index}/diskseq")).ok()?.trim().parse().ok()
}
