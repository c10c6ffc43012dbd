//! Detects mounts inside a set's directories.
//!
//! Invariants:
//! - A tree that contains a mount is never moved. The mount would move with it, away from its users and to a path that
//!   is later deleted.
//! - Detection does not access the mounted file system.
//!
//! `binds` covers other mount namespaces; there the kernel detaches mounts from renamed or removed paths. A mount
//! created between the check and the move is found by the next check.

use leaseward_os::proc::mount_lines;

use crate::error::{Error, Result, at};
use crate::fs::dir::Dir;

/// Refuses if anything is mounted at or below one of `names` in `parent`.
///
/// # Errors
/// [`Error::OtherFileSystem`] with the first mount point.
pub(crate) fn refuse_below(parent: &Dir, names: &[&str]) -> Result<()> {
    let table = "/proc/self/mountinfo";
    let text = std::fs::read(table).map_err(at("read", table))?;
    for point in mount_lines(&text).flatten().map(|line| line.point()) {
        let Ok(relative) = point.strip_prefix(parent.path()) else { continue };
        let is_inside = names.iter().any(|name| relative.starts_with(name));
        // A mount that is hidden by another mount is unreachable, and does not count.
        if is_inside && parent.crosses_mount(relative)? {
            return Err(Error::OtherFileSystem { path: point });
        }
    }
    Ok(())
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
