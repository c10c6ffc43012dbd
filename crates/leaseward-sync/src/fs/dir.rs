//! File system operations relative to an open directory.
//!
//! Invariants:
//! - The kernel resolves paths below a [`Dir`] with `RESOLVE_BENEATH` and without symbolic links, so swapping a
//!   directory for a link cannot redirect an operation. No call follows a link in the last component.
//! - Recursive removal stays on one mount. A nested mount and its parent directories are left in place.
//!
//! The path above the first directory is chosen by the operator and may contain links.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::Write as _;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use leaseward_state::config::Digest;
use rustix::fs::{AtFlags, Mode, OFlags, RenameFlags, ResolveFlags, Stat, StatxFlags};
use rustix::io::Errno;

use crate::error::{Error, Result, at};
use crate::limits::DEPTH_MAX;

/// The file system magic number of ext4, which ext2 and ext3 share.
const EXT4: rustix::fs::FsWord = 0xef53;
const XFS: rustix::fs::FsWord = 0x5846_5342;
const BTRFS: rustix::fs::FsWord = 0x9123_683e;

const BENEATH: ResolveFlags = ResolveFlags::BENEATH.union(ResolveFlags::NO_SYMLINKS).union(ResolveFlags::NO_MAGICLINKS);
const ON_THIS_MOUNT: ResolveFlags = BENEATH.union(ResolveFlags::NO_XDEV);

fn unsupported(reason: &str) -> std::io::Error {
    std::io::Error::new(std::io::ErrorKind::Unsupported, reason)
}

fn has_openat2() -> bool {
    rustix::fs::openat2(rustix::fs::CWD, "/", OFlags::PATH | OFlags::CLOEXEC, Mode::empty(), ResolveFlags::empty())
        .is_ok()
}

/// Calls `renameat2`, and explains the "Invalid argument" of a file system that lacks its flags.
fn rename_with<P: rustix::path::Arg>(
    from: impl AsFd,
    old: P,
    to: impl AsFd,
    new: P,
    flags: RenameFlags,
) -> std::io::Result<()> {
    rustix::fs::renameat_with(from, old, to, new, flags).map_err(|errno| match errno {
        Errno::INVAL | Errno::NOSYS | Errno::OPNOTSUPP => unsupported(
            "the file system lacks the renameat2 flags, as NFS and ZFS before 2.2 do; use ext4, xfs or btrfs",
        ),
        errno => errno.into(),
    })
}

/// Per-thread fault injection for tests: failing syncs, links and exchanges.
#[cfg(test)]
pub(crate) mod failing {
    use std::cell::Cell;

    use super::{Errno, Error, Path, Result};

    thread_local! {
        static SYNCS: Cell<(usize, Option<usize>)> = const { Cell::new((0, None)) };
        /// Whether every hard link is refused.
        pub(crate) static LINKS: Cell<bool> = const { Cell::new(false) };
        /// The error with which every exchange of two trees fails.
        pub(crate) static EXCHANGE: Cell<Option<Errno>> = const { Cell::new(None) };
        /// Whether the undo of an in-place switch fails.
        pub(crate) static UNDO: Cell<bool> = const { Cell::new(false) };
        /// The number of calls to `hash_file`.
        pub(crate) static HASHED: Cell<usize> = const { Cell::new(0) };
    }

    /// Makes one sync fail, after `syncs` successful ones.
    pub(crate) fn after(syncs: usize) {
        SYNCS.set((0, Some(syncs)));
    }

    /// Returns the number of syncs since [`after`].
    pub(crate) fn count() -> usize {
        SYNCS.get().0
    }

    pub(super) fn sync(path: &Path) -> Result<()> {
        let (count, fails) = SYNCS.get();
        SYNCS.set((count + 1, fails));
        if fails == Some(count) { Err(Error::io("sync", path, Errno::IO)) } else { Ok(()) }
    }
}

/// An open directory. The path is for messages only.
#[derive(Debug)]
pub(crate) struct Dir {
    fd: OwnedFd,
    path: PathBuf,
}

impl AsFd for Dir {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }
}

/// The mode bits that a directory's owner needs to change its entries.
pub(crate) const OWNER_RWX: u32 = 0o700;

/// The identity of a file or directory, independent of its name. The birth time, where the file system records one,
/// distinguishes it from a later inode with the same number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Inode {
    device: (u32, u32),
    number: u64,
    birth_time: (i64, u32),
}

/// The type of a directory entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Directory,
    File,
    Symlink,
    Special,
}

/// Returns the file type in `stat`.
pub(crate) fn kind(stat: &Stat) -> Kind {
    match rustix::fs::FileType::from_raw_mode(stat.st_mode) {
        rustix::fs::FileType::Directory => Kind::Directory,
        rustix::fs::FileType::RegularFile => Kind::File,
        rustix::fs::FileType::Symlink => Kind::Symlink,
        _ => Kind::Special,
    }
}

impl Dir {
    /// Returns the directory at `path`, whose last part must not be a link.
    pub(crate) fn open(path: &Path) -> Result<Self> {
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let fd = rustix::fs::open(path, flags, Mode::empty()).map_err(at("open directory", path))?;
        Ok(Self { fd, path: path.to_owned() })
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the directory at `relative`, below this one.
    pub(crate) fn child(&self, relative: impl AsRef<OsStr>) -> Result<Self> {
        self.child_within(relative.as_ref(), BENEATH)
    }

    fn child_within(&self, relative: &OsStr, resolve_flags: ResolveFlags) -> Result<Self> {
        let fd = self.open_within(relative, OFlags::RDONLY | OFlags::DIRECTORY, 0, resolve_flags)?;
        Ok(Self { fd, path: self.path.join(relative) })
    }

    /// Returns whether `relative` is on another mount than this directory, or is inaccessible. Does not access the
    /// mounted file system.
    pub(crate) fn crosses_mount(&self, relative: impl AsRef<OsStr>) -> Result<bool> {
        match self.open_within(relative.as_ref(), OFlags::PATH, 0, ON_THIS_MOUNT) {
            Err(Error::OtherFileSystem { .. }) => Ok(true),
            Err(Error::Io { source, .. }) if source.kind() == std::io::ErrorKind::PermissionDenied => Ok(true),
            Err(error) if is_unreachable(&error) => Ok(false),
            result => result.map(|_| false),
        }
    }

    /// Checks that no mount prevents renaming a file to `relative`. Missing and inaccessible directories pass.
    ///
    /// # Errors
    /// [`Error::OtherFileSystem`] if `relative` or one of its parents is a mount point.
    pub(crate) fn refuse_mount_crossing(&self, relative: impl AsRef<OsStr>) -> Result<()> {
        match self.open_within(relative.as_ref(), OFlags::PATH, 0, ON_THIS_MOUNT) {
            Err(error @ Error::OtherFileSystem { .. }) => Err(error),
            _ => Ok(()),
        }
    }

    /// Returns the file at `relative`, for reading. Does not wait for a pipe's other end.
    pub(crate) fn file(&self, relative: impl AsRef<OsStr>) -> Result<File> {
        Ok(self.open_raw(relative.as_ref(), OFlags::RDONLY | OFlags::NONBLOCK, 0)?.into())
    }

    /// Creates the file `name`, which must not exist.
    pub(crate) fn create(&self, name: &str) -> Result<File> {
        Ok(self.open_raw(OsStr::new(name), OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL, 0o600)?.into())
    }

    /// Atomically and durably replaces the file `name` with `parts`. After a failure before the final directory sync,
    /// the old file is intact.
    pub(crate) fn write_durably(&self, name: &str, parts: &[&[u8]]) -> Result<()> {
        let temporary = format!("{name}.tmp");
        self.unlink(&temporary)?;
        let path = self.path.join(&temporary);
        let mut file = self.create(&temporary)?;

        // Sync the content before the rename, or a power loss could leave the name with partial content.
        let written = parts.iter().try_for_each(|part| file.write_all(part)).and_then(|()| file.sync_all());
        if let Err(error) = written {
            self.unlink(&temporary)?;
            return Err(Error::io("write", path, error));
        }

        rustix::fs::renameat(&self.fd, &temporary, &self.fd, name).map_err(at("rename", &path))?;
        self.sync()
    }

    fn open_raw(&self, relative: &OsStr, flags: OFlags, mode: u32) -> Result<OwnedFd> {
        self.open_within(relative, flags, mode, BENEATH)
    }

    fn open_within(&self, relative: &OsStr, flags: OFlags, mode: u32, resolve_flags: ResolveFlags) -> Result<OwnedFd> {
        let flags = flags | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let opened =
            rustix::fs::openat2(&self.fd, Path::new(relative), flags, Mode::from_raw_mode(mode), resolve_flags);
        opened.map_err(|error| match error {
            Errno::XDEV if resolve_flags == ON_THIS_MOUNT => Error::OtherFileSystem { path: self.path.join(relative) },
            // Old seccomp profiles answer unknown calls with EPERM, which a file can also cause.
            Errno::NOSYS | Errno::PERM if !has_openat2() => {
                let reason =
                    "openat2 is unavailable; use Linux 5.10 or later, and allow the call in the seccomp profile";
                Error::io("open", self.path.join(relative), unsupported(reason))
            }
            error => Error::io("open", self.path.join(relative), error),
        })
    }

    /// Returns the metadata of the entry `name`, if it exists. `name` must be a single path component.
    pub(crate) fn stat(&self, name: impl AsRef<OsStr>) -> Result<Option<Stat>> {
        match rustix::fs::statat(&self.fd, Path::new(name.as_ref()), AtFlags::SYMLINK_NOFOLLOW) {
            Ok(stat) => Ok(Some(stat)),
            Err(Errno::NOENT) => Ok(None),
            Err(error) => Err(Error::io("stat", self.path.join(name.as_ref()), error)),
        }
    }

    /// Returns the inode of the entry `name`, if it exists. `name` must be a single path component.
    pub(crate) fn inode(&self, name: impl AsRef<OsStr>) -> Result<Option<Inode>> {
        let name = Path::new(name.as_ref());
        let mask = StatxFlags::INO | StatxFlags::BTIME;
        match rustix::fs::statx(&self.fd, name, AtFlags::SYMLINK_NOFOLLOW, mask) {
            Ok(stat) => {
                let birth_time = (stat.stx_btime.tv_sec, stat.stx_btime.tv_nsec);
                Ok(Some(Inode { device: (stat.stx_dev_major, stat.stx_dev_minor), number: stat.stx_ino, birth_time }))
            }
            Err(Errno::NOENT) => Ok(None),
            Err(error) => Err(Error::io("stat", self.path.join(name), error)),
        }
    }

    /// Returns the names in this directory, in ascending order.
    pub(crate) fn names(&self) -> Result<Vec<OsString>> {
        let mut names = Vec::new();
        let list = rustix::fs::Dir::read_from(&self.fd).map_err(at("list", &self.path))?;
        for entry in list {
            let entry = entry.map_err(at("list", &self.path))?;
            let name = entry.file_name().to_bytes();
            if name != b"." && name != b".." {
                names.push(OsStr::from_bytes(name).to_owned());
            }
        }
        // Sort, so that equal trees are walked in the same order.
        names.sort_unstable();
        Ok(names)
    }

    pub(crate) fn mkdir(&self, name: &str) -> Result<Self> {
        rustix::fs::mkdirat(&self.fd, name, Mode::RWXU).map_err(at("create directory", self.path.join(name)))?;
        self.child(name)
    }

    pub(crate) fn symlink(&self, target: &str, name: &str) -> Result<()> {
        rustix::fs::symlinkat(target, &self.fd, name).map_err(at("link", self.path.join(name)))
    }

    /// Creates `name` as a hard link to `from` in `other`. Returns `false` if the link is refused or `from` is missing.
    pub(crate) fn hard_link(&self, name: impl AsRef<OsStr>, other: &Self, from: impl AsRef<OsStr>) -> Result<bool> {
        let (name, from) = (Path::new(name.as_ref()), Path::new(from.as_ref()));
        #[cfg(test)]
        if failing::LINKS.get() {
            return Ok(false);
        }
        match rustix::fs::linkat(&other.fd, from, &self.fd, name, AtFlags::empty()) {
            Ok(()) => Ok(true),
            Err(Errno::XDEV | Errno::PERM | Errno::MLINK | Errno::OPNOTSUPP | Errno::NOENT) => Ok(false),
            Err(error) => Err(Error::io("link", self.path.join(name), error)),
        }
    }

    /// Renames below this directory. `to` must not exist.
    pub(crate) fn rename(&self, from: &str, to: &str) -> Result<()> {
        rename_with(&self.fd, from, &self.fd, to, RenameFlags::NOREPLACE).map_err(at("rename", self.path.join(from)))
    }

    /// Exchanges `first` and `second` atomically.
    pub(crate) fn exchange(&self, first: &str, second: &str) -> Result<()> {
        #[cfg(test)]
        if let Some(errno) = failing::EXCHANGE.get() {
            return Err(Error::io("exchange", self.path.join(second), errno));
        }
        rename_with(&self.fd, first, &self.fd, second, RenameFlags::EXCHANGE)
            .map_err(at("exchange", self.path.join(second)))
    }

    /// Exchanges `name` in this directory and `other_name` in `other` atomically.
    pub(crate) fn exchange_with(
        &self,
        name: impl AsRef<OsStr>,
        other: &Self,
        other_name: impl AsRef<OsStr>,
    ) -> Result<()> {
        let (name, other_name) = (Path::new(name.as_ref()), Path::new(other_name.as_ref()));
        rename_with(&self.fd, name, &other.fd, other_name, RenameFlags::EXCHANGE)
            .map_err(at("exchange", self.path.join(name)))
    }

    /// Renames `name` to `to` in `other`. `to` must not exist.
    pub(crate) fn move_to(&self, name: impl AsRef<OsStr>, other: &Self, to: impl AsRef<OsStr>) -> Result<()> {
        let (name, to) = (Path::new(name.as_ref()), Path::new(to.as_ref()));
        rename_with(&self.fd, name, &other.fd, to, RenameFlags::NOREPLACE).map_err(at("rename", self.path.join(name)))
    }

    pub(crate) fn set_mode(&self, mode: u32) -> Result<()> {
        rustix::fs::fchmod(&self.fd, Mode::from_raw_mode(mode)).map_err(at("set the mode of", &self.path))
    }

    pub(crate) fn set_owner(&self, user: u32, group: u32) -> Result<()> {
        chown(&self.fd, user, group, &self.path)
    }

    pub(crate) fn own_stat(&self) -> Result<Stat> {
        rustix::fs::fstat(&self.fd).map_err(at("stat", &self.path))
    }

    /// Returns whether both are on one file system.
    pub(crate) fn is_on_device_of(&self, other: &Self) -> Result<bool> {
        Ok(self.own_stat()?.st_dev == other.own_stat()?.st_dev)
    }

    /// Returns another handle on this directory.
    pub(crate) fn fd(&self) -> Result<OwnedFd> {
        self.fd.try_clone().map_err(at("duplicate the descriptor of", &self.path))
    }

    /// Makes the names in this directory durable.
    pub(crate) fn sync(&self) -> Result<()> {
        #[cfg(test)]
        failing::sync(&self.path)?;
        rustix::fs::fsync(&self.fd).map_err(at("sync", &self.path))
    }

    /// Returns a descriptor of this directory, for a caller that syncs several files together.
    pub(crate) fn sync_handle(&self) -> Result<(OwnedFd, PathBuf)> {
        #[cfg(test)]
        failing::sync(&self.path)?;
        Ok((self.fd()?, self.path.clone()))
    }

    /// Returns whether `syncfs` is known to be as safe as syncing each file, and faster. That holds only for ext4: FUSE
    /// does not pass `syncfs` to its server, and btrfs writes more.
    pub(crate) fn has_fast_syncfs(&self) -> Result<bool> {
        let file_system = rustix::fs::fstatfs(&self.fd).map_err(at("stat the file system of", &self.path))?;
        Ok(file_system.f_type == EXT4)
    }

    /// Returns this directory's device, if its file system is known to have unique inode numbers that survive a
    /// remount, and to advance ctime on every edit.
    pub(crate) fn device_with_stable_inodes(&self) -> Result<Option<u64>> {
        let file_system = rustix::fs::fstatfs(&self.fd).map_err(at("stat the file system of", &self.path))?;
        Ok(if [EXT4, XFS, BTRFS].contains(&file_system.f_type) { Some(self.own_stat()?.st_dev) } else { None })
    }

    /// Makes everything on this file system durable, including other processes' writes.
    pub(crate) fn sync_file_system(&self) -> Result<()> {
        #[cfg(test)]
        failing::sync(&self.path)?;
        rustix::fs::syncfs(&self.fd).map_err(at("sync the file system of", &self.path))
    }

    /// Removes the file or link `name`, if it is there.
    pub(crate) fn unlink(&self, name: impl AsRef<OsStr>) -> Result<()> {
        match rustix::fs::unlinkat(&self.fd, Path::new(name.as_ref()), AtFlags::empty()) {
            Ok(()) | Err(Errno::NOENT) => Ok(()),
            Err(error) => Err(Error::io("remove", self.path.join(name.as_ref()), error)),
        }
    }

    /// Removes the directory `name`, if it is there and empty; returns whether it is gone.
    pub(crate) fn remove_empty(&self, name: impl AsRef<OsStr>) -> Result<bool> {
        match rustix::fs::unlinkat(&self.fd, Path::new(name.as_ref()), AtFlags::REMOVEDIR) {
            Ok(()) | Err(Errno::NOENT) => Ok(true),
            Err(Errno::NOTEMPTY | Errno::EXIST) => Ok(false),
            Err(error) => Err(Error::io("remove", self.path.join(name.as_ref()), error)),
        }
    }

    /// Removes `name` recursively, if it exists. Follows no link and enters no mount; the directories above a mount
    /// stay.
    pub(crate) fn remove_tree(&self, name: impl AsRef<OsStr>) -> Result<()> {
        self.remove_below(name.as_ref(), 0)
    }

    fn remove_below(&self, name: &OsStr, depth: usize) -> Result<()> {
        let Some(stat) = self.stat(name)? else { return Ok(()) };
        if kind(&stat) != Kind::Directory {
            return self.unlink(name);
        }
        // Two levels more than a tree may have: its root, and the directory that encloses a retired one.
        if depth > DEPTH_MAX + 2 {
            return Err(Error::illegal(self.path.join(name), "the directory is nested too deeply to remove"));
        }

        if stat.st_mode & OWNER_RWX != OWNER_RWX && !self.crosses_mount(name)? {
            // A directory that its owner may not list or change cannot be emptied by an ordinary user.
            let _ = rustix::fs::chmodat(&self.fd, Path::new(name), Mode::RWXU, AtFlags::empty());
        }
        let child = match self.child_within(name, ON_THIS_MOUNT) {
            // An unreadable directory can still be removed if it is empty.
            Err(error) if is_unreachable(&error) => return if self.remove_empty(name)? { Ok(()) } else { Err(error) },
            child => child?,
        };

        for inner in child.names()? {
            child.remove_below(&inner, depth + 1)?;
        }
        match rustix::fs::unlinkat(&self.fd, Path::new(name), AtFlags::REMOVEDIR) {
            Ok(()) | Err(Errno::NOENT) => Ok(()),
            Err(error) => Err(Error::io("remove", self.path.join(name), error)),
        }
    }

    /// Calls `visit` with the path, directory, name and `stat` of every entry below, parents first.
    ///
    /// The walk tolerates concurrent changes and any content. It skips entries that disappear, and does not enter
    /// directories that are unreadable or too deep for a set. A non-UTF-8 name is visited with a lossy path, and is not
    /// entered.
    pub(crate) fn visit_all(&self, visit: &mut impl FnMut(&str, &Self, &OsStr, &Stat) -> Result<()>) -> Result<()> {
        self.visit_below("", 1, BENEATH, visit)
    }

    /// Like [`Self::visit_all`], but does not enter mounts.
    pub(crate) fn visit_mount(&self, visit: &mut impl FnMut(&str, &Self, &OsStr, &Stat) -> Result<()>) -> Result<()> {
        self.visit_below("", 1, ON_THIS_MOUNT, visit)
    }

    fn visit_below(
        &self,
        parent_path: &str,
        depth: usize,
        resolve_flags: ResolveFlags,
        visit: &mut impl FnMut(&str, &Self, &OsStr, &Stat) -> Result<()>,
    ) -> Result<()> {
        for name in self.names()? {
            let Some(stat) = self.stat(&name)? else { continue };
            let part = name.to_string_lossy();
            let path = if parent_path.is_empty() { part.into_owned() } else { format!("{parent_path}/{part}") };
            visit(&path, self, &name, &stat)?;
            if kind(&stat) != Kind::Directory || depth >= DEPTH_MAX || name.to_str().is_none() {
                continue;
            }
            match self.child_within(&name, resolve_flags) {
                Ok(child) => child.visit_below(&path, depth + 1, resolve_flags, visit)?,
                Err(Error::OtherFileSystem { .. }) => {}
                Err(error) if is_unreachable(&error) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Like [`Self::visit_all`], but fails on entries that no set may contain.
    #[cfg(test)]
    pub(crate) fn walk(&self, visit: &mut impl FnMut(&str, &Self, &OsStr, &Stat) -> Result<()>) -> Result<()> {
        self.walk_below("", 1, visit)
    }

    #[cfg(test)]
    fn walk_below(
        &self,
        parent_path: &str,
        depth: usize,
        visit: &mut impl FnMut(&str, &Self, &OsStr, &Stat) -> Result<()>,
    ) -> Result<()> {
        for name in self.names()? {
            let part = name.to_str().ok_or_else(|| Error::illegal(self.path.join(&name), "the name is not UTF-8"))?;
            let path = if parent_path.is_empty() { part.to_owned() } else { format!("{parent_path}/{part}") };
            let stat = self.stat(&name)?.ok_or_else(|| Error::Changed { path: self.path.join(&name) })?;
            visit(&path, self, &name, &stat)?;
            if kind(&stat) == Kind::Directory {
                if depth >= DEPTH_MAX {
                    let reason = format!("the path is more than {DEPTH_MAX} directories deep");
                    return Err(Error::illegal(self.path.join(&name), reason));
                }
                self.child(&name)?.walk_below(&path, depth + 1, visit)?;
            }
        }
        Ok(())
    }
}

/// Returns whether `error` means that a directory is missing, is no longer a directory, or is inaccessible.
pub(crate) fn is_unreachable(error: &Error) -> bool {
    use std::io::ErrorKind::{NotADirectory, NotFound, PermissionDenied};
    match error {
        // A symbolic link is in the way.
        Error::IllegalTree { .. } => true,
        Error::Io { source, .. } => matches!(source.kind(), NotFound | NotADirectory | PermissionDenied),
        _ => false,
    }
}

/// Opens the parent directories of paths in a tree, and caches the last one for consecutive siblings.
pub(crate) struct Parents<'a> {
    root: &'a Dir,
    last: Option<(String, Dir)>,
}

impl<'a> Parents<'a> {
    pub(crate) fn new(root: &'a Dir) -> Self {
        Self { root, last: None }
    }

    /// Returns the parent directory of `path` and its last component.
    pub(crate) fn resolve<'p>(&mut self, path: &'p str) -> Result<(&Dir, &'p str)> {
        // This runs for every path before each switch, and `rsplit_once` would cost a sixth of the `stat` that follows.
        let Some(slash) = memchr::memrchr(b'/', path.as_bytes()) else { return Ok((self.root, path)) };
        let (parent_path, name) = (&path[..slash], &path[slash + 1..]);
        if self.last.as_ref().is_none_or(|(last, _)| last != parent_path) {
            self.last = Some((parent_path.to_owned(), self.root.child(parent_path)?));
        }
        let (_, dir) = self.last.as_ref().expect("the parent was opened above");
        Ok((dir, name))
    }
}

/// Sets the owner and group of an open file or directory.
pub(crate) fn chown(file: impl AsFd, user: u32, group: u32, path: &Path) -> Result<()> {
    let (user, group) = (rustix::fs::Uid::from_raw(user), rustix::fs::Gid::from_raw(group));
    rustix::fs::fchown(file, Some(user), Some(group)).map_err(at("change the owner of", path))
}

/// Starts writeback of a file without waiting, to shorten the later sync.
pub(crate) fn start_writeback(file: impl AsFd) {
    // `DontNeed` makes the kernel write dirty pages now, and pages under writeback stay cached. It is only a hint, so a
    // failure is harmless.
    let _ = rustix::fs::fadvise(file, 0, None, rustix::fs::Advice::DontNeed);
}

/// Returns the target of the link `name` in `dir`.
pub(crate) fn link_target(dir: &Dir, name: &OsStr) -> Result<String> {
    let path = dir.path().join(name);
    let target = rustix::fs::readlinkat(dir, Path::new(name), Vec::new()).map_err(at("read link", &path))?;
    target.into_string().map_err(|_| Error::illegal(path, "the link target is not UTF-8"))
}

/// Returns the hash of everything in `file`.
pub(crate) fn hash_file(file: &mut File, path: &Path) -> Result<Digest> {
    #[cfg(test)]
    failing::HASHED.set(failing::HASHED.get() + 1);
    let mut hasher = blake3::Hasher::new();
    hasher.update_reader(file).map_err(at("read", path))?;
    Ok(Digest(*hasher.finalize().as_bytes()))
}

/// Returns `length` bytes of `file` from `offset`, or fewer if it ends before.
pub(crate) fn read_range(file: &File, offset: u64, length: u32, path: &Path) -> Result<Vec<u8>> {
    let mut bytes = Vec::with_capacity(length as usize);
    while bytes.len() < length as usize {
        let from = offset + bytes.len() as u64;
        let read =
            rustix::io::retry_on_intr(|| rustix::io::pread(file, rustix::buffer::spare_capacity(&mut bytes), from));
        if read.map_err(at("read", path))? == 0 {
            break;
        }
    }
    bytes.truncate(length as usize);
    Ok(bytes)
}
