//! Detects mounts inside a set's directories.
//!
//! Invariants:
//! - A tree that contains a mount is never moved. The mount would move with it, away from its users and to a path that
//!   is later deleted.
//! - Detection does not access the mounted file system.
//!
//! `binds` covers other mount namespaces; there the kernel detaches mounts from renamed or removed paths. A mount
//! created between the check and the move is found by the next check.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;
use std::path::PathBuf;

use crate::error::{Error, Result, at};
use crate::fs::dir::Dir;

/// Refuses if anything is mounted at or below one of `names` in `parent`.
///
/// # Errors
/// [`Error::OtherFileSystem`] with the first mount point.
pub(crate) fn refuse_below(parent: &Dir, names: &[&str]) -> Result<()> {
    let table = "/proc/self/mountinfo";
    let text = std::fs::read(table).map_err(at("read", table))?;
    for point in points(&String::from_utf8_lossy(&text)) {
        let Ok(relative) = point.strip_prefix(parent.path()) else { continue };
        let is_inside = names.iter().any(|name| relative.starts_with(name));
        // A mount that is hidden by another mount is unreachable, and does not count.
        if is_inside && parent.crosses_mount(relative)? {
            return Err(Error::OtherFileSystem { path: point });
        }
    }
    Ok(())
}

/// Returns the mount points of a mount table, in order.
fn points(table: &str) -> impl Iterator<Item = PathBuf> + '_ {
    table.lines().filter_map(|line| line.split(' ').nth(4)).map(unescape)
}

/// The kernel writes a space, a tab, a newline and a backslash as three octal digits.
pub(super) fn unescape(field: &str) -> PathBuf {
    let (mut bytes, mut plain) = (field.as_bytes(), Vec::new());
    while let Some((first, rest)) = bytes.split_first() {
        let code = rest.get(..3).and_then(|code| std::str::from_utf8(code).ok()).filter(|_| *first == b'\\');
        match code.and_then(|code| u8::from_str_radix(code, 8).ok()) {
            Some(byte) => {
                plain.push(byte);
                bytes = &rest[3..];
            }
            None => {
                plain.push(*first);
                bytes = rest;
            }
        }
    }
    PathBuf::from(OsString::from_vec(plain))
}

/// Mounts for tests, unmounted on drop. The constructors return `None` without the privilege to mount.
#[cfg(test)]
pub(crate) mod testing {
    use std::path::{Path, PathBuf};

    use nix::errno::Errno;
    use nix::mount::{MntFlags, MsFlags, mount, umount2};

    pub(crate) struct Mount(PathBuf);

    impl Mount {
        pub(crate) fn at(path: &Path) -> Option<Self> {
            std::fs::create_dir_all(path).unwrap();
            Self::create(Path::new("test"), path, MsFlags::empty())
        }

        /// Bind-mounts `path` onto itself, read-only.
        pub(crate) fn read_only(path: &Path) -> Option<Self> {
            let bound = Self::create(path, path, MsFlags::MS_BIND)?;
            let flags = MsFlags::MS_BIND | MsFlags::MS_REMOUNT | MsFlags::MS_RDONLY;
            mount(None::<&str>, path, None::<&str>, flags, None::<&str>).unwrap();
            Some(bound)
        }

        fn create(source: &Path, path: &Path, flags: MsFlags) -> Option<Self> {
            match mount(Some(source), path, Some("tmpfs"), flags, None::<&str>) {
                Ok(()) => Some(Self(path.to_owned())),
                Err(Errno::EPERM) => {
                    leaseward_test_support::left_out!("mounts need root");
                    None
                }
                Err(error) => panic!("mount at {}: {error}", path.display()),
            }
        }
    }

    impl Drop for Mount {
        fn drop(&mut self) {
            let _ = umount2(&self.0, MntFlags::MNT_DETACH);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    #[test]
    fn mount_points_are_unescaped() {
        let table = "27 1 254:0 / / rw shared:1 - ext4 /dev/vda rw\n30 27 0:30 /x /a\\040b/\\134 rw - tmpfs none rw\nnonsense\n";
        let found: Vec<_> = points(table).collect();
        assert_eq!(found, [Path::new("/"), Path::new("/a b/\\")]);
    }
}
