//! Undoes an in-place switch that failed midway.
//!
//! Invariants:
//! - A replaced file comes back as the same inode. It is held by a hard link in the private staging directory.
//! - Only what the switch installed is removed.
//! - Installed files return to the staging directory, so the journal can be replayed after a crash during the undo.

use std::collections::BTreeMap;

use rustix::fs::{AtFlags, Stat, StatxAttributes, StatxFlags, renameat, statx};

use super::STAGE;
use super::journal::Op;
use crate::error::{Error, Result, at};
use crate::fs::access::LocalAccess;
use crate::fs::dir::{Dir, Inode, Kind, OWNER_RWX, Parents, is_unreachable, kind};

/// The state of a switch's paths before its first step.
pub(super) struct Undo {
    root: Dir,
    stage: Dir,
    /// For each step: the file or link at its path, and the staged one that takes its place.
    files: Vec<(Option<Inode>, Option<Inode>)>,
    /// The directories at and above those paths.
    directories: BTreeMap<String, (Stat, LocalAccess)>,
}

fn backup_name(step: usize) -> String {
    format!("old-{step}")
}

/// Turns the error for a missing or inaccessible directory into `None`.
fn reachable<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if is_unreachable(&error) => Ok(None),
        result => result.map(Some),
    }
}

impl Undo {
    pub(super) fn prepare(root: Dir, ops: &[Op]) -> Result<Self> {
        let stage = root.child(STAGE)?;
        let mut files = Vec::new();
        let mut directories = BTreeMap::new();
        let mut parents = Parents::new(&root);
        for (step, op) in ops.iter().enumerate() {
            let (path, mut old) = (op.path(), None);
            if let Some((dir, name)) = reachable(parents.resolve(path))?
                && dir.stat(name)?.is_some_and(|stat| kind(&stat) != Kind::Directory)
            {
                // If the file system refuses the link, only an undo of this step fails.
                stage.hard_link(backup_name(step), dir, name)?;
                old = dir.inode(name)?;
            }
            files.push((old, if let Op::Put(number, _) = op { stage.inode(number.to_string())? } else { None }));

            for path in path.match_indices('/').map(|(end, _)| &path[..end]).chain([path]) {
                if !directories.contains_key(path)
                    && let Some(dir) = reachable(root.child(path))?
                {
                    directories.insert(path.to_owned(), (dir.own_stat()?, LocalAccess::read(&dir, dir.path())?));
                }
            }
        }
        Ok(Self { root, stage, files, directories })
    }

    /// Durably restores the paths, however many of the steps were taken.
    pub(super) fn run(&self, ops: &[Op]) -> Result<()> {
        debug_assert_eq!(ops.len(), self.files.len(), "the undo was prepared for other steps");
        #[cfg(test)]
        if crate::fs::dir::failing::UNDO.get() {
            return Err(Error::io("restore", self.root.path(), rustix::io::Errno::IO));
        }

        // A read-only directory must be writable while its entries are restored.
        for path in self.directories.keys().map(String::as_str).chain(ops.iter().map(Op::path)) {
            let Some(dir) = reachable(self.root.child(path))? else { continue };
            let mode = dir.own_stat()?.st_mode & 0o7777;
            if mode & OWNER_RWX != OWNER_RWX {
                // If this fails, the switch could not change the directory either.
                let _ = dir.set_mode(mode | OWNER_RWX);
            }
        }

        // Undo in reverse order, because a later step may depend on an earlier one.
        ops.iter().enumerate().rev().try_for_each(|(step, op)| self.restore(step, op))?;

        // Restore the directories last and deepest first, because their modes may forbid the changes above.
        for (path, (old, access)) in self.directories.iter().rev() {
            let dir = self.root.child(path)?;
            let mode = old.st_mode & 0o7777;
            let now = dir.own_stat()?;
            if (now.st_uid, now.st_gid) != (old.st_uid, old.st_gid) {
                dir.set_owner(old.st_uid, old.st_gid)?;
            }
            if access.apply_to(&dir, mode, dir.path())? || now.st_mode != old.st_mode {
                dir.set_mode(mode)?;
            }
            dir.sync()?;
        }
        self.root.sync()
    }

    fn restore(&self, step: usize, op: &Op) -> Result<()> {
        let ((old, new), was_directory) = (self.files[step], self.directories.contains_key(op.path()));
        let mut parents = Parents::new(&self.root);
        let (dir, name) = match parents.resolve(op.path()) {
            Err(error) if is_unreachable(&error) && old.is_none() => return Ok(()),
            result => result?,
        };

        let now = dir.inode(name)?;
        let is_free = match op {
            _ if now.is_none() => true,
            Op::Put(number, _) if now == new => {
                let _ = self.stage.hard_link(number.to_string(), dir, name);
                if old.is_none() {
                    dir.unlink(name)?;
                }
                true
            }
            Op::Directory(..) if !was_directory && now != old => dir.remove_empty(name)?,
            // The step was not taken, or a program has written the path since.
            _ => false,
        };

        if is_free && was_directory {
            dir.mkdir(name)?;
        } else if is_free && old.is_some() {
            renameat(&self.stage, backup_name(step), dir, name).map_err(at("restore", dir.path().join(name)))?;
        }
        Ok(())
    }
}

/// Refuses steps that `chattr` forbids. Otherwise each retry would briefly show a mix of versions.
pub(super) fn refuse_immutable(root: &Dir, ops: &[Op]) -> Result<()> {
    let mut parents = Parents::new(root);
    for op in ops.iter().filter(|op| matches!(op, Op::Put(..) | Op::Remove(_))) {
        let Some((dir, name)) = reachable(parents.resolve(op.path()))? else { continue };
        let has_flags = |name: &str, flags: StatxAttributes| {
            statx(dir, name, AtFlags::SYMLINK_NOFOLLOW, StatxFlags::empty())
                .is_ok_and(|stat| stat.stx_attributes.intersects(flags))
        };
        if has_flags(name, StatxAttributes::IMMUTABLE | StatxAttributes::APPEND)
            || has_flags(".", StatxAttributes::IMMUTABLE)
        {
            let reason = "the file or its directory is immutable or append-only; clear the flag with `chattr -ia`";
            let cause = std::io::Error::new(std::io::ErrorKind::PermissionDenied, reason);
            return Err(Error::io("replace", dir.path().join(name), cause));
        }
    }
    Ok(())
}
