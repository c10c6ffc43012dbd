//! Builds a tree next to the live one: copies or hard links for verified unchanged files, new content for the rest.
//!
//! Invariants:
//! - The live tree is only read.
//! - Every byte written has been hashed.
//! - Modes and attributes are set only on new inodes, never on shared ones.
//! - Nothing is created outside the new root, even if another process swaps directories during the build.

use std::collections::HashMap;
use std::fs::File;
use std::io::Write as _;
use std::ops::Deref;
use std::os::fd::OwnedFd;
use std::panic::resume_unwind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use leaseward_state::config::{Chunk, Digest, Manifest, ManifestEntry, ManifestNode, Xattrs};

use super::plan::{Action, Origin, Plan, SourceTree};
use super::prelink::{PrelinkedEntries, PrelinkedTree};
use super::record::{ExpectedTree, Record, Stamp, TreeCheck};
use super::step::{Step, Steps};
use crate::EncodedManifest;
use crate::digest_of;
use crate::error::{Error, Result, at};
use crate::format::delta::plain_bytes;
use crate::fs::access::{self, LocalAccess};
use crate::fs::dir::{Dir, Kind, OWNER_RWX, Parents, chown, read_range};
use crate::fs::owner::{Owners, finish_directory};
use crate::fs::writeback::Writeback;
use crate::fs::{times, xattr};
use crate::limits::{SYNC_EACH_MAX, SYNC_THREADS, UNSYNCED_MAX};
use crate::progress::Progress;

/// Supplies the chunks that no local file contains.
pub(crate) type Source<'a> = dyn FnMut(Digest) -> Result<ChunkBytes> + 'a;

/// The uncompressed bytes of a chunk.
#[derive(Debug)]
pub(crate) enum ChunkBytes {
    /// Verified against the digest.
    Verified(Arc<Vec<u8>>),
    /// Not known to be verified.
    Unverified(Vec<u8>),
}

impl Deref for ChunkBytes {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match self {
            Self::Verified(bytes) => bytes,
            Self::Unverified(bytes) => bytes,
        }
    }
}

/// Statistics of one apply.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Applied {
    /// Files reused unchanged.
    pub linked: u64,
    /// Files that were written.
    pub written: u64,
    /// Bytes that were written.
    pub bytes: u64,
}

/// The ACLs and security attributes that a staged tree took from the live one.
#[derive(Debug, Default)]
pub(crate) struct ReplacedAccess(Vec<(String, Kind, LocalAccess)>);

impl ReplacedAccess {
    /// Returns and records the attributes at a path of the live tree.
    pub(crate) fn read(&mut self, live: Option<&Dir>, path: &str, kind: Kind) -> Result<Option<LocalAccess>> {
        let attributes = live.map_or(Ok(None), |live| LocalAccess::at(live, path, kind))?;
        self.0.extend(attributes.clone().map(|attributes| (path.to_owned(), kind, attributes)));
        Ok(attributes)
    }

    /// Fails with [`Error::Changed`] if a switch would undo a change to these attributes.
    pub(crate) fn check(&self, live: &Dir) -> Result<()> {
        self.0.iter().try_for_each(|(path, kind, recorded)| match LocalAccess::at(live, path, *kind)? {
            Some(now) if now != *recorded => Err(Error::Changed { path: live.path().join(path) }),
            _ => Ok(()),
        })
    }
}

pub(crate) struct Build<'a> {
    pub(crate) root: &'a Dir,
    /// The live tree, if there is one.
    pub(crate) live: Option<&'a Dir>,
    pub(crate) replaced: &'a mut ReplacedAccess,
    /// The directory that contains the root.
    pub(crate) parent: &'a Dir,
    /// The directory for the tree's record. `record` is its file name.
    pub(crate) state_dir: &'a Dir,
    pub(crate) record: &'a str,
    pub(crate) source_trees: &'a [SourceTree],
    pub(crate) plan: &'a Plan,
    /// The prelinked tree at `root`, if there is one.
    pub(crate) prelinked: Option<&'a PrelinkedTree>,
    pub(crate) owners: &'a Owners,
    pub(crate) steps: &'a mut Steps,
    pub(crate) source: &'a mut Source<'a>,
    pub(crate) done: Applied,
    pub(crate) written: &'a Progress,
    /// Written files and directories, which are synced together at the end so that the file system commits its journal
    /// about once. `None` if the whole file system is synced instead.
    pub(crate) unsynced: Option<Vec<(OwnedFd, PathBuf)>>,
    /// State files that describe the tree and are synced with it.
    pub(crate) state_files: Vec<(OwnedFd, PathBuf)>,
    pub(crate) writeback: Writeback,
}

impl Build<'_> {
    /// Builds and syncs the tree. Returns the stamp that each file had when its content was known to be correct.
    pub(crate) fn run(&mut self, manifest: &Arc<EncodedManifest>) -> Result<ExpectedTree> {
        // Remove outdated entries from a prelinked tree first, because new entries need their names.
        let mut prelinked_entries = match self.prelinked {
            Some(prelinked) => prelinked.clear(self.root, manifest, self.plan, self.source_trees, self.steps)?,
            None => PrelinkedEntries::default(),
        };

        // Choose between one `fsync` per inode and one `syncfs` before writing: the former keeps each file open.
        let syncs_each_file = prelinked_entries.fresh(&self.plan.actions) < SYNC_EACH_MAX
            && (self.steps.is_writeback_busy() || !self.root.has_fast_syncfs()?);
        self.unsynced = syncs_each_file.then(Vec::new);
        let fresh = manifest
            .entries
            .iter()
            .zip(&self.plan.actions)
            .filter(|(_, action)| matches!(action, Action::Write | Action::Copy(_)));
        self.written.expect(fresh.map(|(entry, _)| plain_bytes(entry.node.chunks())).sum());

        // The manifest is sorted by path, so each directory is created before its entries.
        let mut expected = vec![Stamp::default(); manifest.entries.len()];
        let mut reused = vec![false; manifest.entries.len()];
        let mut originals = HashMap::new();
        let mut parents = Parents::new(self.root);
        let source_trees = self.source_trees;
        let mut from: Vec<Parents<'_>> =
            source_trees.iter().map(|source_tree| Parents::new(&source_tree.root)).collect();
        for (i, entry) in manifest.entries.iter().enumerate() {
            if prelinked_entries.is_in_place(i) {
                reused[i] = true;
                if self.keep_directory_access(entry)? {
                    prelinked_entries.mark_changed(&entry.path);
                }
                if let Action::Link(origin) = self.plan.actions[i] {
                    let source_tree = &source_trees[origin.tree];
                    // A file that has changed gets no valid stamp, so the check before the switch rejects it.
                    let verified = source_tree.verified[origin.entry].and_then(|verified| {
                        match source_tree.assumed[origin.entry] {
                            true => Some(verified),
                            false => {
                                source_tree.reverify((origin.entry, verified), &mut parents, &entry.path, self.owners)
                            }
                        }
                    });
                    expected[i] = verified.unwrap_or_default();
                    self.done.linked += 1;
                }
                continue;
            }

            let (dir, name) = parents.resolve(&entry.path)?;
            match &entry.node {
                ManifestNode::Directory { .. } => {
                    self.steps.before(Step::MakeDirectory)?;
                    dir.mkdir(name)?;
                    self.keep_directory_access(entry)?;
                }
                ManifestNode::Symlink { target } => {
                    self.steps.before(Step::MakeLink)?;
                    dir.symlink(target, name)?;
                }
                ManifestNode::File { .. } => {
                    let xattrs = manifest.xattrs_of(&entry.path);
                    if let Action::Copy(origin) = self.plan.actions[i]
                        && let Some((copy, original)) = self.copy(dir, name, (entry, xattrs), origin)?
                    {
                        expected[i] = copy;
                        originals.insert(i, original);
                        continue;
                    }

                    let (linked, duplicate) = match self.plan.actions[i] {
                        // An assumed file is unverified. The final check covers that only for prelinked entries.
                        Action::Link(origin) if source_trees[origin.tree].assumed[origin.entry] => {
                            return Err(Error::Changed { path: dir.path().join(name) });
                        }
                        Action::Link(origin) if !self.has_right_access(origin, dir, &entry.path)? => {
                            (None, Some(origin))
                        }
                        Action::Link(origin) | Action::Copy(origin) => {
                            let verified =
                                prelinked_entries.moved(origin).or(source_trees[origin.tree].verified[origin.entry]);
                            (self.link(dir, name, (origin, verified), &mut from[origin.tree])?, Some(origin))
                        }
                        _ => (None, None),
                    };
                    reused[i] = linked.is_some();
                    expected[i] = linked.map_or_else(|| self.write(dir, name, (entry, xattrs), duplicate), Ok)?;
                }
            }
        }

        // Directory modes come after the entries, because a mode may forbid writing. The record comes before the sync,
        // so that it is durable before the tree can become live.
        self.finish_directories(manifest, &prelinked_entries)?;
        self.steps.before(Step::SaveRecord)?;
        self.save_record(&Record::unverified(Arc::clone(manifest)))?;

        self.steps.before(Step::SyncTree)?;
        let mut expected = ExpectedTree { stamps: expected, reused, originals, last_check: None };
        if self.prelinked.is_none() {
            // A full build syncs for so long that a concurrent check would expire before the switch.
            self.sync()?;
            return Ok(expected);
        }

        // Check the tree during the sync, so that a switch that follows at once can skip its own check.
        let (root, owners) = (self.root, self.owners);
        let (synced, check) = std::thread::scope(|scope| {
            // If the thread cannot start, the switch runs the check.
            let checker = std::thread::Builder::new()
                .spawn_scoped(scope, || TreeCheck::at(root, manifest, &expected, owners))
                .ok();
            let synced = self.sync();
            (synced, checker.and_then(|checker| checker.join().unwrap_or_else(|panic| resume_unwind(panic))))
        });
        synced?;
        expected.last_check = check;
        Ok(expected)
    }

    /// Gives a directory the attributes of the one that it replaces, before new files inherit from it. Returns whether
    /// that changed it.
    fn keep_directory_access(&mut self, entry: &ManifestEntry) -> Result<bool> {
        let ManifestNode::Directory { mode } = entry.node else { return Ok(false) };
        let Some(access) = self.replaced.read(self.live, &entry.path, Kind::Directory)? else { return Ok(false) };
        let dir = self.root.child(&entry.path)?;
        access.apply_to(&dir, mode | OWNER_RWX, dir.path())
    }

    /// Returns whether a file has the attributes for `path` in `dir`. A file from another path or version may not.
    fn has_right_access(&mut self, origin: Origin, dir: &Dir, path: &str) -> Result<bool> {
        let source_tree = &self.source_trees[origin.tree];
        let from = &source_tree.record.manifest.entries[origin.entry].path;
        if from == path && self.live.is_some_and(|live| live.path() == source_tree.root.path()) {
            return Ok(true);
        }
        let Some(source_access) = LocalAccess::at(&source_tree.root, from, Kind::File)? else { return Ok(false) };
        Ok(match self.replaced.read(self.live, path, Kind::File)? {
            Some(replaced) => source_access == replaced,
            None => !source_access.has_acl() && !LocalAccess::read(dir, dir.path())?.has_acl(),
        })
    }

    /// Makes the tree, its record and the state file durable.
    fn sync(&mut self) -> Result<()> {
        let sync = |files: &[(OwnedFd, PathBuf)]| -> Result<()> {
            files.iter().try_for_each(|(file, path)| rustix::fs::fsync(file).map_err(at("sync", path)))
        };
        if let Some(mut unsynced) = self.unsynced.take() {
            unsynced.append(&mut self.state_files);
            unsynced.push(self.parent.sync_handle()?);
            // Sync concurrently. The order does not matter, because the switch waits for all of them.
            std::thread::scope(|scope| {
                let per_thread = unsynced.len().div_ceil(SYNC_THREADS).max(1);
                let others: Vec<_> =
                    unsynced.chunks(per_thread).map(|files| scope.spawn(move || sync(files))).collect();
                let root_synced = self.root.sync();
                let joined = others.into_iter().map(|other| other.join().unwrap_or_else(|panic| resume_unwind(panic)));
                joined.fold(root_synced, Result::and)
            })?;
        } else {
            self.root.sync_file_system()?;
            self.writeback.end().map_err(at("write to the file system of", self.root.path()))?;
            // `syncfs` covers only one file system.
            if !self.root.is_on_device_of(self.state_dir)? {
                sync(&self.state_files)?;
            }
        }
        Ok(())
    }

    /// Writes the tree's record. It is durable once the tree is.
    fn save_record(&mut self, record: &Record) -> Result<()> {
        // Sync the record at once in two cases: it replaces the record of an existing tree, which a crash must not
        // leave torn; or it is on another file system, which `syncfs` does not cover.
        let syncs_separately = self.state_dir.stat(self.record)?.is_some()
            || self.unsynced.is_none() && !self.root.is_on_device_of(self.state_dir)?;
        if syncs_separately {
            return record.save(self.state_dir, self.record);
        }
        let file = record.put(self.state_dir, self.record)?;
        if let Some(unsynced) = &mut self.unsynced {
            unsynced.push((file.into(), self.state_dir.path().join(self.record)));
            unsynced.push(self.state_dir.sync_handle()?);
        }
        Ok(())
    }

    /// Registers a written file or directory for the final sync. If hard links fail, more files are written than
    /// planned. When too many would have to stay open, the build falls back to syncing the whole file system.
    fn register_for_sync(&mut self, file: impl FnOnce() -> Result<OwnedFd>, path: &Path) -> Result<()> {
        match &mut self.unsynced {
            Some(unsynced) if unsynced.len() >= UNSYNCED_MAX => self.unsynced = None,
            Some(unsynced) => unsynced.push((file()?, path.to_owned())),
            None => {}
        }
        Ok(())
    }

    /// Links the verified file at `origin` and returns its new stamp. Returns `None` if the file cannot be linked or
    /// has changed. It is verified again first: the plan may be old, and linking changes the ctime that reveals edits.
    fn link(
        &mut self,
        dir: &Dir,
        name: &str,
        (origin, verified): (Origin, Option<Stamp>),
        from: &mut Parents<'_>,
    ) -> Result<Option<Stamp>> {
        let source_tree = &self.source_trees[origin.tree];
        let path = &source_tree.record.manifest.entries[origin.entry].path;
        let verified =
            verified.and_then(|verified| source_tree.reverify((origin.entry, verified), from, path, self.owners));
        let Some(verified) = verified else { return Ok(None) };
        let Ok((from, from_name)) = from.resolve(path) else { return Ok(None) };

        self.steps.before(Step::LinkFile)?;
        if !self.steps.can_link() || !dir.hard_link(name, from, from_name)? {
            return Ok(None);
        }

        // An edit between the verification and the link shows in the inode number, size or mtime.
        if let Some(linked) =
            dir.stat(name)?.as_ref().map(Stamp::from_stat).filter(|linked| linked.same_data(&verified))
        {
            self.done.linked += 1;
            return Ok(Some(linked));
        }
        dir.unlink(name)?;
        Ok(None)
    }

    /// Copies an unchanged file, so that only its inode differs. Returns the stamps of the copy and of the original, or
    /// `None` if the file has changed or has an owner that the agent cannot give to a copy.
    fn copy(
        &mut self,
        dir: &Dir,
        name: &str,
        (entry, xattrs): (&ManifestEntry, Option<&Xattrs>),
        origin: Origin,
    ) -> Result<Option<(Stamp, Stamp)>> {
        let (source_tree, path) = (&self.source_trees[origin.tree], dir.path().join(name));
        let Ok(original) = source_tree.root.file(&entry.path) else { return Ok(None) };
        let stat = rustix::fs::fstat(&original).map_err(at("stat", &path))?;
        let stamp = Stamp::from_stat(&stat);
        if source_tree.verified[origin.entry].is_none_or(|verified| !verified.same_data(&stamp)) {
            return Ok(None);
        }

        let file = self.create(dir, name, (entry, xattrs), Some(origin))?;
        // An owner that was set by hand stays for as long as the content does.
        match chown(&file, stat.st_uid, stat.st_gid, &path) {
            Err(error @ Error::DiskFull { .. }) => return Err(error),
            Err(_) => return dir.unlink(name).map(|()| None),
            Ok(()) => {}
        }
        self.set_mode(&file, entry, &path, Some(&original))?;
        times::set_modified(dir, name, stamp.mtime);
        self.done.linked += 1;
        Ok(Some((self.seal(file, &path)?, stamp)))
    }

    /// Writes a file and returns its stamp. `duplicate` is a local file with the same content that could not be linked.
    fn write(
        &mut self,
        dir: &Dir,
        name: &str,
        (entry, xattrs): (&ManifestEntry, Option<&Xattrs>),
        duplicate: Option<Origin>,
    ) -> Result<Stamp> {
        let (file, path) = (self.create(dir, name, (entry, xattrs), duplicate)?, dir.path().join(name));
        self.set_mode(&file, entry, &path, None)?;
        self.done.written += 1;
        self.done.bytes += plain_bytes(entry.node.chunks());
        self.seal(file, &path)
    }

    /// Creates a file with its content, and with the owner and attributes that the version and the policy give it.
    fn create(
        &mut self,
        dir: &Dir,
        name: &str,
        (entry, xattrs): (&ManifestEntry, Option<&Xattrs>),
        duplicate: Option<Origin>,
    ) -> Result<File> {
        let ManifestNode::File { digest, chunks, .. } = &entry.node else { unreachable!("only files are written") };
        let path = dir.path().join(name);

        // The file is private to the agent until it gets its owner and mode below.
        self.steps.before(Step::CreateFile)?;
        let mut file = dir.create(name)?;
        let mut hasher = blake3::Hasher::new();
        let mut offset = 0;
        for chunk in chunks {
            let bytes = self.chunk(*chunk, duplicate.map(|duplicate| (duplicate, offset)))?;
            offset += u64::from(chunk.size);
            self.steps.before(Step::WriteChunk)?;
            file.write_all(&bytes).map_err(at("write", &path))?;
            if chunks.len() > 1 {
                hasher.update(&bytes);
            }
            self.written.advance(bytes.len() as u64);
            if self.unsynced.is_none() {
                self.writeback.wrote(self.root, bytes.len() as u64);
            }
        }

        // A single chunk has the same digest as its file, and is already verified.
        if chunks.len() > 1 && hasher.finalize().as_bytes() != &digest.0 {
            return Err(Error::illegal(path, "the chunks do not match the file's digest"));
        }

        self.steps.before(Step::FinishFile)?;
        if let Some(owner) = self.owners.of(&entry.path) {
            chown(&file, owner.user, owner.group, &path)?;
        }
        if let Some(xattrs) = xattrs {
            xattr::write(&file, xattrs, &path)?;
        }
        Ok(file)
    }

    /// Gives a file its ACL and mode, and a copy the other attributes of its `original`. This comes after the owner:
    /// the mode must not open the file to the wrong group, and a read-only mode forbids attributes.
    fn set_mode(&mut self, file: &File, entry: &ManifestEntry, path: &Path, original: Option<&File>) -> Result<()> {
        let ManifestNode::File { mode, .. } = entry.node else { unreachable!("only files are written") };
        if let Some(original) = original {
            xattr::keep_all(original, file, path)?;
        }
        if let Some(access) = self.replaced.read(self.live, &entry.path, Kind::File)? {
            access.apply_to(file, mode, path)?;
        }
        access::set_mode(file, mode, path)
    }

    /// Returns the stamp of a complete file, and registers it for the sync. Any later change would advance its ctime.
    fn seal(&mut self, file: File, path: &Path) -> Result<Stamp> {
        let stamp = Stamp::from_stat(&rustix::fs::fstat(&file).map_err(at("stat", path))?);
        self.register_for_sync(|| Ok(file.into()), path)?;
        Ok(stamp)
    }

    /// Returns the verified bytes of a chunk. Tries the location in the plan, then the same offset in `duplicate`, and
    /// only then the source.
    fn chunk(&mut self, chunk: Chunk, duplicate: Option<(Origin, u64)>) -> Result<ChunkBytes> {
        for (origin, offset) in self.plan.chunks.get(&chunk.digest).copied().into_iter().chain(duplicate) {
            if let Ok(bytes) = self.read_local_chunk(origin, offset, chunk)
                && digest_of(&bytes) == chunk.digest
            {
                return Ok(ChunkBytes::Unverified(bytes));
            }
        }
        let bytes = (self.source)(chunk.digest)?;
        let is_verified = matches!(bytes, ChunkBytes::Verified(_)) || digest_of(&bytes) == chunk.digest;
        if bytes.len() != chunk.size as usize || !is_verified {
            let (path, why) = (PathBuf::from("the source"), "digest or length mismatch");
            return Err(Error::BlobCorrupt { path, digest: chunk.digest, why });
        }
        Ok(bytes)
    }

    fn read_local_chunk(&self, origin: Origin, offset: u64, chunk: Chunk) -> Result<Vec<u8>> {
        let source_tree = &self.source_trees[origin.tree];
        let relative = &source_tree.record.manifest.entries[origin.entry].path;
        read_range(&source_tree.root.file(relative)?, offset, chunk.size, Path::new(relative))
    }

    /// Sets the owners and modes of directories, deepest first, because a mode may forbid access to the entries below.
    fn finish_directories(&mut self, manifest: &Manifest, prelinked_entries: &PrelinkedEntries) -> Result<()> {
        for (i, entry) in manifest.entries.iter().enumerate().rev() {
            let ManifestNode::Directory { mode } = &entry.node else { continue };
            if prelinked_entries.is_done(i, &entry.path) {
                continue;
            }
            let dir = finish_directory(self.root, &entry.path, *mode, self.owners.of(&entry.path))?;
            self.register_for_sync(|| dir.fd(), dir.path())?;
        }
        Ok(())
    }
}
