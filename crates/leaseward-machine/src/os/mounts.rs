//! Reads the kernel's mount table, and resolves the names of mount points and devices.
//!
//! Invariant: reading the table accesses no mounted file system, so a dead network file server cannot block it.

use std::ffi::OsString;
use std::fs;
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::limits::LINKS_FOLLOWED_MAX;

/// One line of a mount table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Mounted {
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
pub(super) fn unescape(bytes: &[u8]) -> OsString {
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
        assert_eq!(parse(text.as_bytes()).unwrap(), [root, plain, remote]);
    }
}
