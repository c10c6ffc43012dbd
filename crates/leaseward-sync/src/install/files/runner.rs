//! Executes the steps of an in-place switch. Crash recovery replays them from the start.
//!
//! Invariants:
//! - Every step is idempotent.
//! - At the end, all directory entries and modes are durable.
//! - A missing staged file counts as installed only if its content is at the destination.
//! - A journal read from disk is replayed only with files that were staged for it.
//!
//! Read-only directories are writable for their owner during the switch.

use std::collections::{BTreeMap, BTreeSet};

use leaseward_state::config::{Manifest, ManifestNode};
use rustix::fs::AtFlags;

use super::journal::Op;
use super::{STAGE, difference};
use crate::error::{Error, Result, at};
use crate::fs::access;
use crate::fs::dir::{Dir, Kind, OWNER_RWX, Parents, kind};
use crate::fs::owner::Owners;
use crate::install::tree::{DriftKind, differs};
use crate::limits::SYNC_EACH_MAX;

/// An in-place switch in progress.
pub(super) struct JournalRunner<'a> {
    root: &'a Dir,
    manifest: &'a Manifest,
    before: Option<&'a Manifest>,
    owners: &'a Owners,
    /// The final modes of directories.
    modes: BTreeMap<String, u32>,
    /// Directories that were changed and must be synced.
    touched: BTreeSet<String>,
}

impl<'a> JournalRunner<'a> {
    /// `before` is the manifest of the version being replaced, if there is one.
    pub(super) fn new(root: &'a Dir, manifest: &'a Manifest, before: Option<&'a Manifest>, owners: &'a Owners) -> Self {
        Self { root, manifest, before, owners, modes: BTreeMap::new(), touched: BTreeSet::new() }
    }

    /// Runs every step and makes the result durable.
    ///
    /// # Errors
    /// [`Error::Io`]; [`Error::Changed`] if a staged file is missing and its content is not at the destination.
    pub(super) fn run(mut self, ops: &[Op]) -> Result<()> {
        for op in ops {
            for (end, _) in op.path().match_indices('/') {
                self.make_writable(&op.path()[..end])?;
            }
            self.run_step(op)?;
        }
        self.finish_directories()
    }

    /// Verifies that every remaining staged file belongs to this version.
    ///
    /// # Errors
    /// [`Error::Changed`] with the first that does not; [`Error::Io`].
    pub(super) fn verify_staged(&self, ops: &[Op]) -> Result<()> {
        let stage = match self.root.child(STAGE) {
            Err(error) if is_missing_directory(&error) => return Ok(()),
            result => result?,
        };
        for op in ops {
            let Op::Put(number, path) = op else { continue };
            let name = number.to_string();
            let Some(stat) = stage.stat(&name)? else { continue };
            let matches_version = match self.manifest.entry(path) {
                Some(entry) => {
                    let attributes = (self.manifest.xattrs_of(path), self.owners.of(path));
                    differs(&entry.node, attributes, (&stage, name.as_ref()), &stat, None)?.is_none()
                }
                None => false,
            };
            if !matches_version {
                return Err(Error::Changed { path: stage.path().join(name) });
            }
        }
        Ok(())
    }

    /// Runs one step, which may already have run before a crash.
    fn run_step(&mut self, op: &Op) -> Result<()> {
        let path = op.path();
        let mut parents = Parents::new(self.root);
        let (dir, name) = match parents.resolve(path) {
            // A step before the crash removed the parent directory, or replaced it with a file.
            Err(error) if matches!(op, Op::Remove(_) | Op::RemoveDirectory(_)) && is_missing_directory(&error) => {
                return Ok(());
            }
            result => result?,
        };

        self.touched.insert(path.rsplit_once('/').map_or("", |(parent, _)| parent).to_owned());
        match op {
            Op::Directory(_, mode) => {
                match dir.stat(name)? {
                    Some(stat) if kind(&stat) == Kind::Directory => {}
                    Some(_) => {
                        dir.unlink(name)?;
                        dir.mkdir(name)?;
                    }
                    None => drop(dir.mkdir(name)?),
                }

                // The directory stays writable for the later steps, and gets its final mode at the end.
                let created = dir.child(name)?;
                if let Some(owner) = self.owners.of(path) {
                    created.set_owner(owner.user, owner.group)?;
                }
                access::set_mode(&created, mode | OWNER_RWX, created.path())?;
                self.modes.insert(path.to_owned(), *mode);
                self.touched.insert(path.to_owned());
            }
            Op::Put(number, _) => {
                let from = number.to_string();
                let stage = match self.root.child(STAGE) {
                    Err(error) if is_missing_directory(&error) => None,
                    result => Some(result?),
                };
                match stage {
                    Some(stage) if stage.stat(&from)?.is_some() => {
                        // A rename cannot replace a directory with a file, so remove an empty one first.
                        let _ = rustix::fs::unlinkat(dir, name, AtFlags::REMOVEDIR);
                        rustix::fs::renameat(&stage, &from, dir, name).map_err(at("replace", dir.path().join(name)))?;
                    }
                    // The rename happened before a crash.
                    _ if self.is_installed(path)? => {}
                    _ => return Err(Error::Changed { path: self.root.path().join(path) }),
                }
            }
            Op::Remove(_) => dir.unlink(name)?,
            Op::RemoveDirectory(_) => {
                // A directory that still holds unmanaged files stays.
                let _ = rustix::fs::unlinkat(dir, name, AtFlags::REMOVEDIR);
            }
        }
        Ok(())
    }

    /// Returns whether `path` has the version's content.
    fn is_installed(&self, path: &str) -> Result<bool> {
        let Some(entry) = self.manifest.entry(path) else { return Ok(false) };
        let drift = difference(self.root, entry, self.manifest, None)?;
        Ok(!matches!(drift, Some(DriftKind::Missing | DriftKind::Content)))
    }

    /// Makes a read-only directory writable for its owner, if it has a version's mode or was made writable before a
    /// crash.
    fn make_writable(&mut self, path: &str) -> Result<()> {
        let trees = [Some(self.manifest), self.before];
        let Some(mode) = trees.into_iter().flatten().find_map(|tree| mode_of(tree, path)) else { return Ok(()) };
        if mode & OWNER_RWX == OWNER_RWX || self.modes.contains_key(path) {
            return Ok(());
        }

        let dir = match self.root.child(path) {
            Err(error) if is_missing_directory(&error) => return Ok(()),
            result => result?,
        };
        let now = dir.own_stat()?;
        if [mode, mode | OWNER_RWX].into_iter().any(|mode| access::has_mode((self.root, path.as_ref()), &now, mode)) {
            access::set_mode(&dir, mode | OWNER_RWX, dir.path())?;
            self.modes.insert(path.to_owned(), mode);
            self.touched.insert(path.to_owned());
        }
        Ok(())
    }

    /// Sets the final directory modes and syncs. Goes deepest first, because a mode may forbid access to the entries
    /// below.
    fn finish_directories(self) -> Result<()> {
        let syncs_each_directory = self.touched.len() <= SYNC_EACH_MAX;
        for path in self.touched.iter().rev() {
            let dir = match path.as_str() {
                "" => None,
                path => match self.root.child(path) {
                    Err(error) if is_missing_directory(&error) => continue,
                    result => Some(result?),
                },
            };
            let dir = dir.as_ref().unwrap_or(self.root);
            if let Some(mode) = self.modes.get(path) {
                access::set_mode(dir, *mode, dir.path())?;
            }
            if syncs_each_directory {
                dir.sync()?;
            }
        }
        if syncs_each_directory { Ok(()) } else { self.root.sync_file_system() }
    }
}

/// Returns whether a directory is not there: a step before may have removed it, or put a file or a link in its place.
fn is_missing_directory(error: &Error) -> bool {
    use std::io::ErrorKind::{NotADirectory, NotFound};
    match error {
        Error::IllegalTree { .. } => true,
        Error::Io { source, .. } => matches!(source.kind(), NotFound | NotADirectory),
        _ => false,
    }
}

fn mode_of(tree: &Manifest, path: &str) -> Option<u32> {
    match tree.entry(path)?.node {
        ManifestNode::Directory { mode } => Some(mode),
        _ => None,
    }
}
