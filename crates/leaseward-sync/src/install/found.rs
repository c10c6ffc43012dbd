//! Keeps a copy of each local edit that a version or a repair replaces.
//!
//! Copies go to `found` in the set's state directory, named by their escaped paths. Earlier copies of a path move to
//! `%1`, `%2` and so on.
//!
//! Invariants:
//! - Only the agent's user can reach a copy.
//! - An owner-only file, such as a secret, stays on the file system of the set, in `.DIRNAME.leaseward-found`. So does a
//!   file that cannot be copied, as a hard link.
//! - The limits delete only copies from earlier switches.

use std::collections::HashSet;
use std::ffi::OsString;
use std::io::Read as _;
use std::path::{Path, PathBuf};

use leaseward_state::config::{Digest, Manifest, ManifestNode};

use crate::digest_of;
use crate::error::{Error, Result, at};
use crate::fs::dir::{Dir, Kind, OWNER_RWX, Parents, hash_file, kind};
use crate::limits::{DRIFTS_REPORTED_MAX, EARLIER_BACKUPS_MAX, FOUND_FILES_MAX, LOCAL_EDIT_BYTES_MAX};

/// The directory for copies, in the set's state directory.
const FOUND: &str = "found";

/// Linux's `NAME_MAX`.
const FILE_NAME_BYTES_MAX: usize = 255;

/// A file or link whose content is in no version.
#[derive(Debug)]
pub(super) struct EditedFile {
    pub(super) path: String,
    /// Whether it may hold a secret, whatever its mode is now.
    pub(super) is_private: bool,
}

/// Returns whether a version has files, and all are owner-only, as in an encrypted set.
pub(super) fn has_only_private_files(version: &Manifest) -> bool {
    let modes = version.entries.iter().filter_map(|entry| match entry.node {
        ManifestNode::File { mode, .. } => Some(mode),
        _ => None,
    });
    modes.reduce(|all, mode| all | mode).is_some_and(|all| all & 0o077 == 0)
}

/// Durably saves these files below `root`, which is or was the set's directory `target`.
pub(super) fn save(root: &Dir, files: &[EditedFile], state_dir: &Dir, target: &Path) -> Result<()> {
    let mut in_state = Folder::new(state_dir.path().join(FOUND));
    let name = target.file_name().unwrap_or_default().to_string_lossy();
    let mut beside = Folder::new(target.with_file_name(format!(".{name}.leaseward-found")));

    let (mut parents, mut budget) = (Parents::new(root), LOCAL_EDIT_BYTES_MAX);
    for (number, EditedFile { path, is_private }) in files.iter().enumerate() {
        let Ok((dir, name)) = parents.resolve(path) else { continue };
        let Some(stat) = dir.stat(name)?.filter(|stat| matches!(kind(stat), Kind::File | Kind::Symlink)) else {
            continue;
        };
        let is_private = *is_private || stat.st_mode & 0o077 == 0;
        let folder = if is_private { &mut beside } else { &mut in_state };

        let size = stat.st_size as u64;
        let copied =
            (size <= budget).then(|| folder.add((dir, name), path, &|to, copy| copy_entry((dir, name), to, copy)));
        let kept = match copied {
            Some(Ok(copy)) => {
                budget -= size;
                Ok(copy)
            }
            // A link needs neither space nor permission to read.
            failed => beside
                .add((dir, name), path, &|to, link| link_entry((dir, name), to, link))
                .map_err(|error| failed.and_then(Result::err).unwrap_or(error)),
        };

        let path = target.join(path);
        match kept {
            Ok(copy) if number < DRIFTS_REPORTED_MAX => tracing::warn!(path = %path.display(), kept = %copy.display(),
                "a local edit is replaced; a copy is kept"),
            Ok(_) => {}
            // Waiting would not help, and the set must not be stuck.
            Err(Error::Io { source, .. }) if is_forbidden(&source) => {
                tracing::error!(path = %path.display(), error = %source, "a local edit is replaced, and cannot be saved");
            }
            Err(error) => return Err(error),
        }
    }

    in_state.finish()?;
    beside.finish()
}

fn is_forbidden(error: &std::io::Error) -> bool {
    use std::io::ErrorKind::{PermissionDenied, ReadOnlyFilesystem};
    matches!(error.kind(), PermissionDenied | ReadOnlyFilesystem)
}

/// A directory of copies, which is created when it gets the first.
struct Folder {
    path: PathBuf,
    dir: Option<Dir>,
    /// The names that this switch has added.
    added: HashSet<String>,
}

impl Folder {
    fn new(path: PathBuf) -> Self {
        Self { path, dir: None, added: HashSet::new() }
    }

    fn open(&mut self) -> Result<&Dir> {
        if let Some(dir) = self.dir.take() {
            return Ok(self.dir.insert(dir));
        }
        let parent = Dir::open(self.path.parent().unwrap_or(Path::new("/")))?;
        let dir = child_or_new(&parent, &self.path.file_name().unwrap_or_default().to_string_lossy())?;
        // Another user may have made the directory, if the parent is shared.
        if dir.own_stat()?.st_uid != rustix::process::geteuid().as_raw() {
            return Err(Error::io("keep copies in", &self.path, rustix::io::Errno::PERM));
        }
        dir.set_mode(OWNER_RWX)?;
        parent.sync()?;
        Ok(self.dir.insert(dir))
    }

    /// Adds the entry `original`, which was at `path`, unless its latest copy is equal. Returns the path of the copy.
    fn add(
        &mut self,
        original: (&Dir, &str),
        path: &str,
        create: &dyn Fn(&Dir, &str) -> Result<()>,
    ) -> Result<PathBuf> {
        // This cannot be the name of a copy, because `copy_name` escapes `%`.
        const PARTIAL: &str = "%partial";
        let (name, dir) = (copy_name(path), self.open()?);
        let latest = fingerprint((dir, &name));
        if latest.is_none() || latest != fingerprint(original) {
            dir.unlink(PARTIAL)?;
            create(dir, PARTIAL).inspect_err(|_| drop(dir.unlink(PARTIAL)))?;
            make_room(dir, &name, dir, 1)?;
            dir.rename(PARTIAL, &name)?;
        }
        self.added.insert(name.clone());
        Ok(self.path.join(name))
    }

    /// Deletes the oldest copies beyond the limits, and makes the names durable.
    fn finish(self) -> Result<()> {
        let Some(dir) = &self.dir else { return Ok(()) };
        let mut earlier: Vec<((i64, i64), u64, String, OsString)> = Vec::new();
        dir.visit_mount(&mut |path, _, name, stat| {
            if kind(stat) != Kind::Directory && !self.added.contains(path) {
                let saved_at = (stat.st_ctime, stat.st_ctime_nsec as i64);
                earlier.push((saved_at, stat.st_size as u64, path.to_owned(), name.to_owned()));
            }
            Ok(())
        })?;
        earlier.sort_unstable();

        let (mut parents, mut bytes) = (Parents::new(dir), 0);
        for (newer, (_, size, path, name)) in earlier.iter().rev().enumerate() {
            if newer >= FOUND_FILES_MAX || bytes >= LOCAL_EDIT_BYTES_MAX {
                parents.resolve(path)?.0.unlink(name)?;
            }
            bytes += size;
        }
        dir.sync()
    }
}

/// Returns the file name for the copy of a path. One that would be too long keeps its end, after a digest.
fn copy_name(path: &str) -> String {
    let name = path.replace('%', "%25").replace('/', "%2F");
    if name.len() <= FILE_NAME_BYTES_MAX {
        return name;
    }
    let digest = digest_of(path.as_bytes()).to_string();
    let start = name.ceil_char_boundary(name.len() + digest.len() - FILE_NAME_BYTES_MAX);
    digest + &name[start..]
}

/// Frees `name` in `dir` by moving it to the directory `%generation` in `top`. The oldest copy is deleted.
fn make_room(dir: &Dir, name: &str, top: &Dir, generation: usize) -> Result<()> {
    if generation > EARLIER_BACKUPS_MAX || dir.stat(name)?.is_none() {
        return dir.unlink(name);
    }
    let older = child_or_new(top, &format!("%{generation}"))?;
    make_room(&older, name, top, generation + 1)?;
    dir.move_to(name, &older, name)?;
    older.sync()
}

fn copy_entry((dir, name): (&Dir, &str), to: &Dir, copy: &str) -> Result<()> {
    let (from, path) = (dir.path().join(name), to.path().join(copy));
    // Copy a link itself and never follow it, wherever it points.
    if let Ok(link_target) = rustix::fs::readlinkat(dir, name, Vec::new()) {
        return rustix::fs::symlinkat(&link_target, to, copy).map_err(at("copy", from));
    }
    let mut file = to.create(copy)?;
    // A file that grows during the copy is cut off.
    let copied = std::io::copy(&mut dir.file(name)?.take(LOCAL_EDIT_BYTES_MAX), &mut file);
    copied.and_then(|_| file.sync_all()).map_err(at("copy a local edit to", path))
}

fn link_entry((dir, name): (&Dir, &str), to: &Dir, link: &str) -> Result<()> {
    match to.hard_link(link, dir, name)? {
        true => Ok(()),
        false => Err(Error::io("link", dir.path().join(name), rustix::io::Errno::PERM)),
    }
}

/// Returns the kind of an entry and the digest of its content or link target, if it can be read.
fn fingerprint((dir, name): (&Dir, &str)) -> Option<(Kind, Digest)> {
    match kind(&dir.stat(name).ok()??) {
        Kind::File => Some((Kind::File, hash_file(&mut dir.file(name).ok()?, dir.path()).ok()?)),
        other => Some((other, digest_of(rustix::fs::readlinkat(dir, name, Vec::new()).ok()?.as_bytes()))),
    }
}

fn child_or_new(dir: &Dir, name: &str) -> Result<Dir> {
    if dir.stat(name)?.is_some() { dir.child(name) } else { dir.mkdir(name) }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};

    use super::*;

    /// Saves the file at `path` of a set in `temp`, after `edit` has written it.
    fn save_after(temp: &Path, path: &str, edit: impl FnOnce(&Path)) {
        let target = temp.join("app");
        fs::create_dir_all(target.join(path).parent().unwrap()).unwrap();
        edit(&target.join(path));
        let edited = [EditedFile { path: path.to_owned(), is_private: false }];
        save(&Dir::open(&target).unwrap(), &edited, &Dir::open(temp).unwrap(), &target).unwrap();
        fs::remove_file(target.join(path)).unwrap();
    }

    fn write(text: &str, mode: u32) -> impl FnOnce(&Path) {
        move |path| {
            fs::write(path, text).unwrap();
            fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
        }
    }

    #[test]
    fn latest_ten_edits_of_each_path_are_kept() {
        let temp = tempfile::tempdir().unwrap();
        save_after(temp.path(), "other", write("once", 0o644));
        for edit in (1..=12).flat_map(|edit| [edit, edit]) {
            save_after(temp.path(), "d/a", write(&edit.to_string(), 0o644));
        }
        let read = |name: &str| fs::read_to_string(temp.path().join(FOUND).join(name)).unwrap_or_default();
        assert_eq!(["other", "d%2Fa", "%1/d%2Fa", "%9/d%2Fa", "%10/d%2Fa"].map(read), ["once", "12", "11", "3", ""]);
    }

    #[test]
    fn private_large_and_deep_files_are_kept_too() {
        let temp = tempfile::tempdir().unwrap();
        let beside = temp.path().join(".app.leaseward-found");
        save_after(temp.path(), "key", write("secret", 0o600));
        assert_eq!(fs::read_to_string(beside.join("key")).unwrap(), "secret");
        assert_eq!((beside.metadata().unwrap().mode() & 0o777, temp.path().join(FOUND).exists()), (0o700, false));

        let large = |path: &Path| fs::File::create(path).unwrap().set_len(LOCAL_EDIT_BYTES_MAX + 1).unwrap();
        save_after(temp.path(), "large", large);
        assert_eq!(beside.join("large").metadata().unwrap().len(), LOCAL_EDIT_BYTES_MAX + 1);

        let deep = "dé/".repeat(60) + "a.conf";
        save_after(temp.path(), &deep, write("deep", 0o644));
        assert_eq!(fs::read_to_string(temp.path().join(FOUND).join(copy_name(&deep))).unwrap(), "deep");
    }
}
