//! Keeps other local users away from locks and directories. Any user who can read a file can also lock it.
//!
//! Invariant: a lock file is replaced only while no process of root or of this user holds it.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;

use rustix::fs::{FlockOperation, flock};
use rustix::process::geteuid;

const STICKY: u32 = 0o1000;

/// Creates a directory if it is missing, and removes the permissions outside `mode`. Leaves shared directories alone:
/// another user's, a sticky one, and one like `/run`.
///
/// # Errors
/// If the directory cannot be created or inspected, or its mode cannot be changed.
pub fn restrict_dir(path: &Path, mode: u32) -> io::Result<()> {
    // Even the attempt to create a directory waits for a frozen file system.
    if !path.is_dir() {
        fs::create_dir_all(path)?;
    }
    let metadata = fs::metadata(path)?;
    let is_top_level = |path: &Path| path.ancestors().count() < 3;
    let is_shared =
        metadata.uid() != geteuid().as_raw() || metadata.mode() & STICKY != 0 || is_top_level(&path.canonicalize()?);
    if is_shared || metadata.mode() & 0o777 & !mode == 0 {
        return Ok(());
    }
    fs::set_permissions(path, Permissions::from_mode(metadata.mode() & (0o7000 | mode)))
}

/// Opens or creates a lock file that only this user can open. It does not take the lock.
///
/// # Errors
/// If the file cannot be opened, or an exposed one cannot be replaced.
pub fn open_lock(path: &Path) -> io::Result<File> {
    reclaim_lock(path)?;
    open(path)
}

/// Replaces a lock file that other users can open, because they may already have it open. A missing file is no
/// error.
///
/// # Errors
/// If the file or its replacement cannot be opened, or the rename fails.
pub fn reclaim_lock(path: &Path) -> io::Result<()> {
    let is_exposed = || fs::metadata(path).is_ok_and(|metadata| metadata.mode() & 0o077 != 0);
    if !is_exposed() {
        return Ok(());
    }

    // The temporary file's lock keeps two agents from replacing the file at once.
    let temporary = path.with_added_extension("new");
    let new = open(&temporary)?;
    let old = File::open(path)?;
    let try_lock = |file: &File| flock(file, FlockOperation::NonBlockingLockExclusive).is_ok();
    if !try_lock(&new) {
        return Ok(());
    }

    if is_exposed() && (try_lock(&old) || is_held_by_other_users(&old)) {
        let metadata = old.metadata()?;
        // Root may be running an offline command on the directory of another user.
        std::os::unix::fs::fchown(&new, Some(metadata.uid()), None).ok();
        fs::rename(&temporary, path)?;
        return Ok(flock(&new, FlockOperation::Unlock)?);
    }
    fs::remove_file(&temporary)
}

fn open(path: &Path) -> io::Result<File> {
    File::options().create(true).truncate(false).write(true).mode(0o600).open(path)
}

/// Returns whether every holder of a lock is known to be neither root, nor this user, nor the file's owner.
fn is_held_by_other_users(file: &File) -> bool {
    let (Ok(metadata), Ok(locks)) = (file.metadata(), fs::read_to_string("/proc/locks")) else { return false };
    let inode = format!(":{}", metadata.ino());
    // As in `1: FLOCK ADVISORY WRITE 4711 08:01:1234 0 EOF`.
    let holder = |line: &str| match line.split_ascii_whitespace().collect::<Vec<_>>()[..] {
        [_, "FLOCK", _, _, pid, file, ..] if file.ends_with(&inode) => Some(fs::metadata(format!("/proc/{pid}"))),
        _ => None,
    };
    let trusted = [0, geteuid().as_raw(), metadata.uid()];
    let mut holders = locks.lines().filter_map(holder).peekable();
    holders.peek().is_some() && holders.all(|process| process.is_ok_and(|owner| !trusted.contains(&owner.uid())))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mode(path: &Path) -> u32 {
        fs::metadata(path).unwrap().mode() & 0o7777
    }

    #[test]
    fn exposed_lock_is_replaced_unless_this_user_holds_it() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("LOCK");
        let earlier = File::create(&path).unwrap();
        earlier.set_permissions(Permissions::from_mode(0o644)).unwrap();
        earlier.lock().unwrap();
        open_lock(&path).unwrap().try_lock().unwrap_err();
        earlier.unlock().unwrap();
        let lock = open_lock(&path).unwrap();
        // A descriptor that was opened in time is of no use now.
        earlier.lock().unwrap();
        lock.try_lock().unwrap();
        assert_eq!((mode(&path), fs::read_dir(&dir).unwrap().count()), (0o600, 1));
    }

    #[test]
    fn only_own_directories_are_restricted() {
        let dir = tempfile::tempdir().unwrap();
        for (before, after) in [(0o755, 0o700), (0o500, 0o500), (0o1777, 0o1777)] {
            let path = dir.path().join(before.to_string());
            fs::create_dir(&path).and_then(|()| fs::set_permissions(&path, Permissions::from_mode(before))).unwrap();
            restrict_dir(&path, 0o700).unwrap();
            assert_eq!(mode(&path), after);
        }
    }
}
