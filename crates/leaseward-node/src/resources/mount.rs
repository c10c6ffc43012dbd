//! Reads the kernel's mount table, identifies mounts, and finds the processes that keep one busy.
//!
//! Invariants:
//! - A mount is released only when no mount table lists it and its disk is no longer in use. Unmounts are never lazy.
//! - Before mounting, a file system is identified by its device, given as a path, symlink, label or loop backing file.
//!   Afterwards it is identified by the kernel's IDs: a name can resolve differently when a path to the disk is lost,
//!   and a mount moves when a parent directory is renamed.
//! - Reading the table accesses no mounted file system, so a dead network file server cannot block it.

pub(crate) mod busy;
mod disk;
mod expected;
pub(crate) mod fstab;
mod holders;
mod identity;
mod namespaces;
mod release;
pub(crate) mod stray;

use std::ffi::OsString;
use std::fs;
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use leaseward_state::server::Mount;
use nix::mount::MsFlags;
use serde::{Deserialize, Serialize};
use tracing::{info, warn};

use crate::limits::LINKS_FOLLOWED_MAX;
pub(crate) use expected::ExpectedMount;
pub(crate) use holders::holders;
pub(crate) use release::{Progress, prove_released};

/// One line of a mount table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Mounted {
    pub(crate) point: PathBuf,
    pub(crate) source: String,
    fs_type: String,
    /// The kernel's number of the file system, `major:minor`.
    number: String,
    mount: MountId,
    /// Whether what is mounted below it is also mounted in copies of it in other mount namespaces.
    shared: bool,
    is_writable: bool,
}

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

/// Distinguishes one mount from all other current ones, even if its mount point is moved or renamed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct MountId {
    /// The mount ID, which the kernel reuses after an unmount.
    id: u64,
    /// The directory of the file system that is mounted.
    root: PathBuf,
}

impl Mounted {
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

/// Reads this process's mount table, in the order of mounting. Of several mounts at one path, the last is on top.
pub(crate) fn table() -> io::Result<Vec<Mounted>> {
    parse(&fs::read("/proc/self/mountinfo")?)
}

/// Parses a mount table. Paths are bytes. A malformed line is an error, because it may be the mount that matters.
pub(crate) fn parse(table: &[u8]) -> io::Result<Vec<Mounted>> {
    let parse_line = |line: &[u8]| {
        let fields: Vec<&[u8]> = line.split(|byte| *byte == b' ').collect();
        let [id, _parent, number, root, point, options, rest @ ..] = fields.as_slice() else { return None };
        let (tags, rest) = rest.split_at(rest.iter().position(|field| *field == b"-")?);
        // The options of the mount and of its file system. ext4 has its own options for the effects of an error.
        let mut options = [options].into_iter().chain(rest.get(3)).flat_map(|list| list.split(|byte| *byte == b','));
        Some(Mounted {
            is_writable: !options.any(|option| matches!(option, b"ro" | b"emergency_ro" | b"shutdown")),
            point: unescape(point).into(),
            source: unescape(rest.get(2)?).to_string_lossy().into_owned(),
            fs_type: String::from_utf8_lossy(rest.get(1)?).into_owned(),
            number: str::from_utf8(number).ok()?.to_owned(),
            mount: MountId { id: str::from_utf8(id).ok()?.parse().ok()?, root: unescape(root).into() },
            shared: tags.iter().any(|tag| tag.starts_with(b"shared:")),
        })
    };
    let malformed = |line: &[u8]| io::Error::other(format!("malformed line: {}", line.escape_ascii()));
    let lines = table.split(|byte| *byte == b'\n').filter(|line| !line.is_empty());
    lines.map(|line| parse_line(line).ok_or_else(|| malformed(line))).collect()
}

/// The kernel writes a space, a tab, a newline and a backslash as three octal digits.
fn unescape(bytes: &[u8]) -> OsString {
    let mut unescaped = Vec::new();
    let mut at = 0;
    while at < bytes.len() {
        let code = bytes.get(at + 1..at + 4).filter(|_| bytes[at] == b'\\');
        match code.and_then(|code| u8::from_str_radix(str::from_utf8(code).ok()?, 8).ok()) {
            Some(byte) => {
                unescaped.push(byte);
                at += 4;
            }
            None => {
                unescaped.push(bytes[at]);
                at += 1;
            }
        }
    }
    OsString::from_vec(unescaped)
}

/// Returns a path as the mount table names it, with symbolic links resolved. Does not touch what is mounted there.
pub(crate) fn resolve_point(at: &str) -> PathBuf {
    let table = table().unwrap_or_default();
    let mut at = PathBuf::from(at);
    for _ in 0..LINKS_FOLLOWED_MAX {
        let resolved = match at.parent().zip(at.file_name()) {
            Some((parent, name)) => parent.canonicalize().map(|parent| parent.join(name)),
            None => at.canonicalize(),
        };
        at = resolved.unwrap_or(at);
        if table.iter().any(|mounted| mounted.point == at) {
            break;
        }
        let Ok(target) = fs::read_link(&at) else { break };
        at.pop();
        at.push(target);
    }
    at
}

fn is_bind(mount: &Mount) -> bool {
    mount.options.iter().flat_map(|options| options.split(',')).any(|option| option == "bind" || option == "rbind")
}

/// Returns whether a mount table entry has the source that `mount` names.
pub(crate) fn is_from(mounted: &Mounted, mount: &Mount) -> bool {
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

/// Returns the path of a device that is named by a label or an id.
pub(crate) fn device(name: &str) -> PathBuf {
    for (tag, dir) in
        [("UUID=", "by-uuid"), ("LABEL=", "by-label"), ("PARTUUID=", "by-partuuid"), ("PARTLABEL=", "by-partlabel")]
    {
        if let Some(value) = name.strip_prefix(tag) {
            return Path::new("/dev/disk").join(dir).join(value.trim_matches('"'));
        }
    }
    PathBuf::from(name)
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
pub(crate) fn propagate_unmounts(table: &[Mounted], point: &Path) {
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

    fn parse(text: &str) -> Vec<Mounted> {
        super::parse(text.as_bytes()).unwrap()
    }

    #[test]
    fn paths_are_bytes_and_a_malformed_line_is_an_error() {
        let table = super::parse(b"30 27 8:1 / /caf\xe9 rw - ext4 /dev/sda1 rw\n").unwrap();
        assert_eq!(table[0].point.as_os_str().as_encoded_bytes(), b"/caf\xe9");
        super::parse(b"30 27 8:1 / /x").unwrap_err();
    }

    #[test]
    fn table_is_read_with_its_escapes_and_tags() {
        let text = "27 1 254:0 / / rw,relatime shared:1 - ext4 /dev/vda rw\n\
                    30 27 0:30 /x /a\\040b rw - tmpfs none rw\n\
                    31 27 0:31 / /c rw shared:2 master:1 - nfs host:/e rw\n";
        let line = |id, root: &str, point: &str, (fs_type, source): (&str, &str), number: &str, shared| Mounted {
            fs_type: fs_type.into(),
            point: point.into(),
            source: source.into(),
            number: number.into(),
            mount: MountId { id, root: root.into() },
            shared,
            is_writable: true,
        };
        let [root, plain, remote] = [
            line(27, "/", "/", ("ext4", "/dev/vda"), "254:0", true),
            line(30, "/x", "/a b", ("tmpfs", "none"), "0:30", false),
            line(31, "/", "/c", ("nfs", "host:/e"), "0:31", true),
        ];
        assert_eq!(parse(text), [root, plain, remote]);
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
