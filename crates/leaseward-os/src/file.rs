//! Replaces a file atomically.
//!
//! Invariants:
//! - A reader sees the old content or the new, never a part of either.
//! - The temporary file is always a new one. Another user who can write to the directory may have left a symbolic link
//!   or a FIFO under its name, and an old file would keep its mode.
//! - A failed write leaves no temporary file, which would occupy a full disk.

use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _, fchown};
use std::path::{Path, PathBuf};

/// What a power loss just after a replacement may leave.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Durability {
    /// Anything, also an empty file. This is for caches, and for records that mean nothing after a reboot.
    Volatile,
    /// The old content or the new. The caller may sync the directory itself.
    Atomic,
    /// The new content.
    Durable,
}

/// How to replace one file. Only one writer at a time may use the same temporary path.
#[derive(Debug)]
#[must_use]
pub struct Replacement<'a> {
    path: &'a Path,
    temporary: PathBuf,
    durability: Durability,
    mode: Option<u32>,
    owner: Option<(u32, u32)>,
}

impl<'a> Replacement<'a> {
    /// Prepares to replace `path` through `PATH.tmp`, with the mode that the umask gives.
    pub fn new(path: &'a Path, durability: Durability) -> Self {
        Self { path, temporary: path.with_added_extension("tmp"), durability, mode: None, owner: None }
    }

    /// Uses another temporary path on the same file system.
    pub fn temporary_path(self, temporary: impl Into<PathBuf>) -> Self {
        Self { temporary: temporary.into(), ..self }
    }

    /// Gives the file exactly this mode. It never has a wider one, even while it is written.
    pub fn mode(self, mode: u32) -> Self {
        Self { mode: Some(mode & 0o7777), ..self }
    }

    /// Gives the file this user and group.
    pub fn owner(self, user: u32, group: u32) -> Self {
        Self { owner: Some((user, group)), ..self }
    }

    /// Replaces the file. Blocks.
    ///
    /// # Errors
    /// If a file operation fails. The old content stays, unless only the final sync of the directory has failed.
    pub fn write(&self, bytes: &[u8]) -> io::Result<()> {
        let file = self.create()?;
        if let Err(error) = self.fill(file, bytes).and_then(|()| fs::rename(&self.temporary, self.path)) {
            fs::remove_file(&self.temporary).ok();
            return Err(error);
        }

        // The new name is part of the directory, which has its own sync.
        if self.durability == Durability::Durable {
            File::open(self.path.with_file_name("."))?.sync_all()?;
        }
        Ok(())
    }

    fn create(&self) -> io::Result<File> {
        let create =
            || File::options().write(true).create_new(true).mode(self.mode.unwrap_or(0o666)).open(&self.temporary);
        match create() {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {
                fs::remove_file(&self.temporary).and_then(|()| create())
            }
            created => created,
        }
    }

    fn fill(&self, mut file: File, bytes: &[u8]) -> io::Result<()> {
        // A change of owner clears the set-ID bits, so it comes before the mode.
        if let Some((user, group)) = self.owner {
            fchown(&file, Some(user), Some(group))?;
        }
        // The umask may have narrowed the mode. A file system without modes refuses even a change to the same one.
        if let Some(mode) = self.mode
            && file.metadata()?.permissions().mode() & mode != mode
        {
            file.set_permissions(Permissions::from_mode(mode))?;
        }

        // Without a sync before the rename, a power loss could leave the new name with an empty file.
        file.write_all(bytes)?;
        if self.durability == Durability::Volatile { Ok(()) } else { file.sync_all() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn link_under_the_temporary_name_is_not_followed() {
        let dir = tempfile::tempdir().unwrap();
        let [path, temporary, other] = ["file", "file.tmp", "other"].map(|name| dir.path().join(name));
        fs::write(&other, "kept").unwrap();
        std::os::unix::fs::symlink(&other, &temporary).unwrap();

        Replacement::new(&path, Durability::Durable).mode(0o666).write(b"new").unwrap();
        assert_eq!([&path, &other].map(|file| fs::read_to_string(file).unwrap()), ["new", "kept"]);
        assert_eq!(fs::symlink_metadata(&path).unwrap().permissions().mode() & 0o7777, 0o666);
    }

    #[test]
    fn failure_leaves_no_temporary_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("directory");
        fs::create_dir(&path).unwrap();
        Replacement::new(&path, Durability::Atomic).write(b"new").unwrap_err();
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }
}
