//! Parses `/proc/<pid>/mountinfo`.

use std::ffi::OsString;
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;

/// One line of a mount table. Its paths are decoded on request, because most callers skip most lines.
#[derive(Debug, Clone, Copy)]
pub struct MountLine<'a> {
    /// The mount ID, which the kernel reuses after an unmount.
    pub id: u64,
    /// The ID of the mount that holds the mount point.
    pub parent: u64,
    /// The kernel's number of the file system, `major:minor`.
    pub number: &'a str,
    /// Whether what is mounted below it is also mounted in copies of it in other mount namespaces.
    pub is_shared: bool,
    /// Whether both the mount and its file system accept writes.
    pub is_writable: bool,
    root: &'a [u8],
    point: &'a [u8],
    fs_type: &'a [u8],
    source: &'a [u8],
}

impl<'a> MountLine<'a> {
    fn parse(line: &'a [u8]) -> Option<Self> {
        let fields: Vec<&[u8]> = line.split(|byte| *byte == b' ').collect();
        let &[id, parent, number, root, point, options, ref rest @ ..] = fields.as_slice() else { return None };
        let (tags, rest) = rest.split_at(rest.iter().position(|field| *field == b"-")?);
        let &[_, fs_type, source, ..] = rest else { return None };

        // The options of the mount and of its file system. ext4 has its own options for the effects of an error.
        let mut options =
            [options].into_iter().chain(rest.get(3).copied()).flat_map(|list| list.split(|byte| *byte == b','));
        let integer = |field: &[u8]| str::from_utf8(field).ok()?.parse::<u64>().ok();
        Some(Self {
            id: integer(id)?,
            parent: integer(parent)?,
            number: str::from_utf8(number).ok()?,
            is_shared: tags.iter().any(|tag| tag.starts_with(b"shared:")),
            is_writable: !options.any(|option| matches!(option, b"ro" | b"emergency_ro" | b"shutdown")),
            root,
            point,
            fs_type,
            source,
        })
    }

    /// Returns the path within the file system that is mounted. It ends in `//deleted` once that path is deleted.
    #[must_use]
    pub fn root(&self) -> PathBuf {
        unescape(self.root).into()
    }

    /// Returns the path that [`Self::root`] had, if it is deleted.
    #[must_use]
    pub fn deleted_root(&self) -> Option<PathBuf> {
        self.root.strip_suffix(b"//deleted").map(|root| unescape(root).into())
    }

    /// Returns the mount point.
    #[must_use]
    pub fn point(&self) -> PathBuf {
        unescape(self.point).into()
    }

    /// Returns the type of the file system, such as `ext4`.
    #[must_use]
    pub fn fs_type(&self) -> String {
        String::from_utf8_lossy(self.fs_type).into_owned()
    }

    /// Returns the device or export that is mounted.
    #[must_use]
    pub fn source(&self) -> String {
        unescape(self.source).to_string_lossy().into_owned()
    }
}

/// Returns the lines of a mount table, in the order of mounting. A malformed line yields an error.
pub fn mount_lines(table: &[u8]) -> impl Iterator<Item = io::Result<MountLine<'_>>> {
    let lines = table.split(|byte| *byte == b'\n').filter(|line| !line.is_empty());
    lines.map(|line| {
        MountLine::parse(line).ok_or_else(|| io::Error::other(format!("malformed line: {}", line.escape_ascii())))
    })
}

/// Decodes a field of a mount table or of `fstab`, in which a space, a tab, a newline and a backslash are octal escapes.
#[must_use]
pub fn unescape(bytes: &[u8]) -> OsString {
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

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    fn parse(line: &[u8]) -> MountLine<'_> {
        mount_lines(line).next().unwrap().unwrap()
    }

    #[test]
    fn paths_are_unescaped_bytes() {
        let line = parse(
            b"30 27 8:1 /a\\040b//deleted /caf\xe9/\\011\\012\\134040 rw shared:1 master:2 - nfs h:/c\\040d rw\n",
        );
        assert_eq!((line.id, line.parent, line.number, line.is_shared), (30, 27, "8:1", true));
        assert_eq!(line.point().as_os_str().as_encoded_bytes(), b"/caf\xe9/\t\n\\040");
        assert_eq!(line.deleted_root().as_deref(), Some(Path::new("/a b")));
        assert_eq!([line.fs_type(), line.source()], ["nfs", "h:/c d"]);
    }

    #[test]
    fn backslash_without_an_octal_byte_stays() {
        for field in [r"a\", r"a\04", r"\089", r"\777"] {
            assert_eq!(unescape(field.as_bytes()), OsString::from(field));
        }
    }

    #[test]
    fn mount_is_read_only_if_it_or_its_file_system_is() {
        for (mount, file_system, is_writable) in [
            ("rw", "rw,errors=remount-ro", true),
            ("ro,noatime", "rw", false),
            ("rw", "ro", false),
            ("rw", "rw,emergency_ro", false),
        ] {
            // The source may be empty.
            let line = format!("30 27 8:1 / /a {mount} - ext4  {file_system}");
            assert_eq!(parse(line.as_bytes()).is_writable, is_writable, "{line}");
        }
    }

    #[test]
    fn malformed_line_is_an_error_and_hides_no_other() {
        let table = b"nonsense\n30 27 8:1 / /x\nx 27 8:1 / /x rw - ext4 a rw\n\n30 27 8:1 / /x rw - ext4 a rw";
        assert_eq!(Vec::from_iter(mount_lines(table).map(|line| line.is_ok())), [false, false, false, true]);
    }
}
