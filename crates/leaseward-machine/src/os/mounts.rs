//! Reads the kernel's mount table, and resolves the names of mount points and devices.
//!
//! Invariant: reading the table accesses no mounted file system, so a dead network file server cannot block it.

use std::path::{Path, PathBuf};
use std::{fs, io};

use leaseward_os::proc::{MountLine, mount_lines};
use serde::{Deserialize, Serialize};

use crate::limits::LINKS_FOLLOWED_MAX;

/// One line of a mount table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct MountEntry {
    pub(crate) point: PathBuf,
    pub(crate) source: String,
    pub(crate) fs_type: String,
    /// The kernel's number of the file system, `major:minor`.
    pub(crate) number: String,
    pub(crate) mount: MountId,
    /// Whether what is mounted below it is also mounted in copies of it in other mount namespaces.
    pub(crate) shared: bool,
    pub(crate) is_writable: bool,
}

/// Distinguishes one mount from all other current ones, even if its mount point is moved or renamed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MountId {
    /// The mount ID, which the kernel reuses after an unmount.
    pub(crate) id: u64,
    /// The directory of the file system that is mounted.
    pub(crate) root: PathBuf,
}

/// Reads this process's mount table, in the order of mounting. Of several mounts at one path, the last is on top.
pub(crate) fn table() -> io::Result<Vec<MountEntry>> {
    parse(&fs::read("/proc/self/mountinfo")?)
}

/// Parses a mount table. Paths are bytes. A malformed line is an error, because it may be the mount that matters.
pub(crate) fn parse(table: &[u8]) -> io::Result<Vec<MountEntry>> {
    let owned = |line: MountLine<'_>| MountEntry {
        point: line.point(),
        source: line.source(),
        fs_type: line.fs_type(),
        number: line.number.to_owned(),
        mount: MountId { id: line.id, root: line.root() },
        shared: line.is_shared,
        is_writable: line.is_writable,
    };
    mount_lines(table).map(|line| line.map(owned)).collect()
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_bytes_and_a_malformed_line_is_an_error() {
        let table = parse(b"30 27 8:1 / /caf\xe9 rw - ext4 /dev/sda1 rw\n").unwrap();
        assert_eq!(table[0].point.as_os_str().as_encoded_bytes(), b"/caf\xe9");
        parse(b"30 27 8:1 / /x").unwrap_err();
    }

    #[test]
    fn table_is_read_with_its_escapes_and_tags() {
        let text = "27 1 254:0 / / rw,relatime shared:1 - ext4 /dev/vda rw\n\
                    30 27 0:30 /x /a\\040b rw - tmpfs none rw\n\
                    31 27 0:31 / /c rw shared:2 master:1 - nfs host:/e rw\n";
        let line = |id, root: &str, point: &str, (fs_type, source): (&str, &str), number: &str, shared| MountEntry {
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
        assert_eq!(parse(text.as_bytes()).unwrap(), [root, plain, remote]);
    }
}
