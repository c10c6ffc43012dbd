//! Identifies the disk behind a device name, so that the cluster can tell a shared disk from each machine's own.
//!
//! Invariants:
//! - A disk is read only on request, and never opened exclusively or for writing.
//! - A hung disk blocks one thread, and counts as unidentified.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs::{
    File, {self},
};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::mpsc::{
    Receiver, {self},
};
use std::time::Duration;

use leaseward_state::Revision;
use leaseward_state::unit::DiskIdentity;
use rustix::fs::{Advice, fadvise, major, minor};

use super::device;
use crate::os::clock::{BootInstant, boot_id};
use crate::os::kernel;
use crate::shim::DEFAULT_PATH;

/// How long a scan waits for a disk.
const READ_TIMEOUT: Duration = Duration::from_secs(2);

/// How long an identity is used before the disk is read again.
const VALID_FOR: Duration = Duration::from_secs(10);

const LOOP_MAJOR: u32 = 7;

/// The identities of the devices that are being compared.
#[derive(Debug, Default)]
pub(super) struct Identities(BTreeMap<String, Reading>);

#[derive(Debug)]
struct Reading {
    last: DiskIdentity,
    /// The check that was ordered when the read of `last` began.
    check: Option<Revision>,
    valid_until: BootInstant,
    in_progress: Option<Receiver<(DiskIdentity, Option<Revision>)>>,
}

impl Identities {
    /// Returns the identity of a device, and whether it was read since `check` was ordered. Blocks, but not for long.
    pub(super) fn get(&mut self, name: &str, check: Option<Revision>) -> (DiskIdentity, bool) {
        let unread = || Reading { last: unidentified(), check: None, valid_until: BootInstant(0), in_progress: None };
        let reading = self.0.entry(name.to_owned()).or_insert_with(unread);
        let mut wait = Duration::ZERO;
        if reading.in_progress.is_none() && (reading.valid_until <= BootInstant::now() || reading.check != check) {
            let ((sender, receiver), name) = (mpsc::channel(), name.to_owned());
            let thread = std::thread::Builder::new().spawn(move || sender.send((identify(&locate(&name)), check)));
            (reading.in_progress, wait) = (thread.ok().map(|_| receiver), READ_TIMEOUT);
        }
        if let Some(Ok((last, check))) = reading.in_progress.as_ref().map(|result| result.recv_timeout(wait)) {
            *reading = Reading { last, check, valid_until: BootInstant::now() + VALID_FOR, in_progress: None };
        }
        (reading.last.clone(), reading.check == check)
    }

    /// Evicts the other devices, except those whose thread is still blocked.
    pub(super) fn retain(&mut self, keep: impl Fn(&str) -> bool) {
        let is_blocked = |result: &Receiver<_>| result.try_recv() == Err(mpsc::TryRecvError::Empty);
        self.0.retain(|device, reading| keep(device) || reading.in_progress.as_ref().is_some_and(is_blocked));
    }
}

fn unidentified() -> DiskIdentity {
    let namespace = |kind| fs::metadata(format!("/proc/self/ns/{kind}")).map_or(0, |metadata| metadata.ino());
    let host = boot_id().map(|boot| format!("{boot}:{}:{}", namespace("pid"), namespace("net"))).unwrap_or_default();
    DiskIdentity { host, ..DiskIdentity::default() }
}

/// Returns the path of a device. Like `mount`, it searches the disks for a tag that udev has made no link for.
fn locate(name: &str) -> PathBuf {
    let path = device(name);
    let search = || blkid(&["-c", "/dev/null", "-l", "-o", "device", "-t"], name.as_ref()).map(PathBuf::from);
    (!name.starts_with('/') && !path.exists()).then(search).flatten().unwrap_or(path)
}

fn identify(path: &Path) -> DiskIdentity {
    let Ok(metadata) = fs::metadata(path) else { return unidentified() };
    let file = File::options().read(true).custom_flags(libc::O_NONBLOCK).open(path).ok();
    // Another machine may have created a new file system since this one cached the superblock.
    file.iter().for_each(|file| _ = fadvise(file, 0, std::num::NonZero::new(1 << 20), Advice::DontNeed));

    // An image on a network file system has the same inode number on every client.
    let image_id = |inode: u64| format!("inode {inode}");
    let (major, minor) = (major(metadata.rdev()), minor(metadata.rdev()));
    let hardware = match major {
        _ if metadata.is_file() => [image_id(metadata.ino())].into(),
        LOOP_MAJOR => file.iter().filter_map(|file| kernel::loop_inode(file).ok()).map(image_id).collect(),
        _ => serial_numbers(Path::new(&format!("/sys/dev/block/{major}:{minor}"))).unwrap_or_default(),
    };
    let uuid = blkid(&["-p", "-s", "UUID", "-o", "value"], path.as_ref())
        .or_else(|| linked_uuid(metadata.rdev()))
        .unwrap_or_default();
    DiskIdentity { uuid, hardware, ..unidentified() }
}

fn blkid(options: &[&str], subject: &OsStr) -> Option<String> {
    let mut blkid = Command::new("blkid");
    blkid.env_clear().env("PATH", DEFAULT_PATH).stdin(Stdio::null());
    let output = blkid.args(options).arg(subject).output().ok()?;
    Some(String::from_utf8_lossy(&output.stdout).trim().to_owned()).filter(|value| !value.is_empty())
}

/// Returns the UUID that udev has found, for an agent that may not read the disk.
fn linked_uuid(number: u64) -> Option<String> {
    let mut links = fs::read_dir("/dev/disk/by-uuid").ok()?.flatten();
    let link = links.find(|link| fs::metadata(link.path()).is_ok_and(|disk| disk.rdev() == number))?;
    link.file_name().into_string().ok()
}

/// Returns the serial numbers of the disks below a block device in sysfs, unless one of them has none.
fn serial_numbers(block: &Path) -> Option<BTreeSet<String>> {
    let block = block.canonicalize().ok()?;
    if block.join("partition").exists() {
        return serial_numbers(block.parent()?);
    }

    // Only the device mapper is followed. The disks below DRBD or a mirror differ, although they hold one file system.
    if block.join("dm").exists() {
        let below = fs::read_dir(block.join("slaves")).ok()?.map(|disk| serial_numbers(&disk.ok()?.path()));
        return Some(below.collect::<Option<Vec<_>>>()?.into_iter().flatten().collect());
    }

    // Other forms of a WWID name the slot of a virtual machine, and not the disk. `serial` is that of virtio.
    let read = |file: &str| Some(fs::read_to_string(block.join(file)).ok()?.trim().to_owned());
    let is_unique = |id: &String| ["naa.", "eui.", "uuid.", "nvme."].iter().any(|form| id.starts_with(form));
    let wwid = read("wwid").or_else(|| read("device/wwid")).filter(is_unique);
    Some([wwid.or_else(|| read("serial")).filter(|id| !id.is_empty())?].into())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn serial_numbers_are_found_below_partitions_and_the_device_mapper_but_not_below_drbd() {
        let sys = tempfile::tempdir().unwrap();
        for (file, text) in [
            ("sda/device/wwid", "naa.6001\n"),
            ("sda/sda1/partition", "1"),
            ("sdb/device/wwid", "t10.QEMU drive-scsi0"),
            ("vda/serial", "volume-7"),
            ("dm-0/dm/name", "db"),
            ("dm-1/dm/name", "mixed"),
        ] {
            let path = sys.path().join(file);
            fs::create_dir_all(path.parent().unwrap()).and_then(|()| fs::write(path, text)).unwrap();
        }
        for (upper, lower) in
            [("dm-0", "sda/sda1"), ("dm-0", "vda"), ("dm-1", "vda"), ("dm-1", "sdb"), ("drbd0", "vda")]
        {
            let slaves = sys.path().join(upper).join("slaves");
            fs::create_dir_all(&slaves).unwrap();
            symlink(sys.path().join(lower), slaves.join(lower.replace('/', "-"))).unwrap();
        }
        let serials = |name| Vec::from_iter(serial_numbers(&sys.path().join(name)).unwrap_or_default()).join(" ");
        assert_eq!(
            ["sda/sda1", "dm-0", "sdb", "dm-1", "drbd0"].map(serials),
            ["naa.6001", "naa.6001 volume-7", "", "", ""]
        );
    }
}
