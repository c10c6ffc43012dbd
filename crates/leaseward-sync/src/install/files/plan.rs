//! Plans and stages an in-place switch: the paths to create, replace and remove.
//!
//! Invariants:
//! - Only managed paths are replaced or removed: those of the live version or an interrupted switch, even if they have
//!   drifted. Content that exists nowhere else is backed up first, or left alone.
//! - New files are complete and durable before the journal is written.
//! - Entries that obstruct a new file are removed before it is installed.
//! - Mounts at affected paths are detected before the journal is written.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write as _;
use std::path::{Path, PathBuf};

use leaseward_state::config::{Chunk, Digest, Manifest, ManifestEntry, ManifestNode};
use rustix::fs::StatVfsMountFlags;

use super::baseline::Baseline;
use super::journal::{Op, SwitchJournal};
use super::undo::refuse_immutable;
use super::{InPlace, RollbackChunks, StagedFiles, difference};
use crate::error::{Error, Result, at};
use crate::format::delta::plain_bytes;
use crate::fs::access::{self, LocalAccess};
use crate::fs::dir::{Dir, Kind, Parents, chown, is_unreachable, kind, read_range};
use crate::fs::xattr;
use crate::install::found::EditedFile;
use crate::install::tree::DriftKind;
use crate::limits::{BLOCK_BYTES, LOCAL_EDIT_BYTES_MAX, PACKED_BYTES_MORE, RENDERED_BYTES_MAX, SYNC_EACH_MAX};
use crate::{Applied, BlobStore, Space, digest_of};

impl InPlace {
    /// Returns the entries for `path` in the live version and in interrupted switches.
    fn entries_at<'a>(&'a self, path: &'a str) -> impl Iterator<Item = (&'a ManifestEntry, &'a Manifest)> {
        let live = self.live.iter().map(|(_, manifest)| manifest);
        let manifests = live.chain(self.interrupted.iter().map(|switch| &switch.manifest));
        manifests.filter_map(move |manifest| Some((manifest.entry(path)?, manifest)))
    }

    /// Returns whether a new version may replace `path` whatever its content: the live version has it, or an earlier
    /// version had it and it was left in place.
    fn is_in_live(&self, path: &str) -> bool {
        let live = self.live.as_ref();
        live.is_some_and(|(_, manifest)| manifest.entry(path).is_some()) || self.left_in_place.contains(path)
    }

    /// Returns whether an interrupted switch may have changed `path`. A path that has since been mounted over does not
    /// count: it cannot be rewritten, and must not block a rollback.
    fn may_be_unsynced(&self, root: &Dir, path: &str) -> bool {
        self.unsynced_paths.contains(path) && root.refuse_mount_crossing(path).is_ok()
    }

    /// Returns whether `path` has the content of a known version, or an operator has approved its replacement.
    fn is_managed(&self, root: &Dir, path: &str) -> Result<bool> {
        for (entry, manifest) in self.entries_at(path) {
            if !matches!(difference(root, entry, manifest, None)?, Some(DriftKind::Missing | DriftKind::Content)) {
                return Ok(true);
            }
        }
        Ok(crate::install::takeover::allows_file(root, path))
    }

    /// Returns the entries that must be written. Refuses if an unmanaged file is in the way, or if a file would have to
    /// move to another file system.
    pub(super) fn changed<'a>(&self, root: &Dir, manifest: &'a Manifest) -> Result<Vec<&'a ManifestEntry>> {
        let mut changed = Vec::new();
        for entry in &manifest.entries {
            let unmanaged_error = || Err(Error::TargetNotOurs { path: self.target.join(&entry.path) });
            match difference(root, entry, manifest, self.owners.of(&entry.path))? {
                // The content is right, but its directory entry may not be durable, so write it again.
                None if self.may_be_unsynced(root, &entry.path) => {}
                None => continue,
                Some(DriftKind::Missing) => {}
                Some(DriftKind::Content) if self.is_obstructed(root, entry)? => return unmanaged_error(),
                Some(DriftKind::Content) if self.is_program_file(root, entry)? => match entry.node {
                    // The directory's entries would have no place.
                    ManifestNode::Directory { .. } => return unmanaged_error(),
                    _ => continue,
                },
                Some(_) if self.is_in_live(&entry.path) || self.is_managed(root, &entry.path)? => {}
                // A program has written this ignored path, so its file stays.
                Some(_) if self.ignore.ignores(&entry.path) => continue,
                // A directory that was there before keeps its mode and owner.
                Some(DriftKind::Mode | DriftKind::Owner) if matches!(entry.node, ManifestNode::Directory { .. }) => {
                    continue;
                }
                Some(_) => return unmanaged_error(),
            }
            if !matches!(entry.node, ManifestNode::Directory { .. }) {
                root.refuse_mount_crossing(&entry.path)?;
            }
            changed.push(entry);
        }
        Ok(changed)
    }

    /// Returns whether a program has written its own file where the version has something.
    fn is_program_file(&self, root: &Dir, entry: &ManifestEntry) -> Result<bool> {
        Ok(self.ignore.ignores(&entry.path) && !self.is_managed(root, &entry.path)?)
    }

    /// Returns whether the version has a file where the disk has a directory with entries that may not be removed.
    fn is_obstructed(&self, root: &Dir, entry: &ManifestEntry) -> Result<bool> {
        if matches!(entry.node, ManifestNode::Directory { .. }) {
            return Ok(false);
        }
        let directory = match root.child(&entry.path) {
            Err(error) if is_unreachable(&error) => return Ok(false),
            result => result?,
        };
        let mut is_obstructed = false;
        directory.visit_all(&mut |path, _, _, _| {
            let path = format!("{}/{path}", entry.path);
            is_obstructed = is_obstructed || self.ignore.ignores(&path) || self.removal(root, &path)?.is_none();
            Ok(())
        })?;
        Ok(is_obstructed)
    }

    /// Durably writes the new files to `stage`, saves the rollback data, and returns the steps of the switch.
    pub(super) fn stage_into(
        &mut self,
        root: &Dir,
        stage: &Dir,
        version: u64,
        manifest: &Manifest,
        source: &mut dyn FnMut(Digest) -> Result<Vec<u8>>,
        cache: &BlobStore,
    ) -> Result<StagedFiles> {
        let old = self.live.iter().map(|(_, live)| live).chain(self.interrupted.iter().map(|switch| &switch.manifest));
        let old: BTreeSet<&str> = old.flat_map(|tree| &tree.entries).map(|entry| entry.path.as_str()).collect();
        let paths = manifest.entries.iter().map(|entry| entry.path.as_str()).chain(old.iter().copied());
        // Take the baseline before reading any file, so that the switch detects every edit made after a read.
        let (ignored, others): (Vec<_>, Vec<_>) = paths.partition(|path| self.ignore.ignores(path));
        let mut staged_metadata = Baseline::record(root, others.into_iter())?;
        let ignored = Baseline::record_reachable(root, ignored);

        let (mut drifted, mut left_in_place) = (Vec::new(), BTreeSet::new());
        let mut puts = Vec::new();
        let mut done = Applied::default();
        let mut rollback_chunks = RollbackChunks::default();
        let changed = self.changed(root, manifest)?;
        // Programs may keep writing ignored files, except those that the switch replaces.
        staged_metadata.add(ignored, changed.iter().map(|entry| entry.path.as_str()));

        // Write each new file under its step number, and save the content that it replaces for a rollback.
        let syncs_each_file = changed.len() <= SYNC_EACH_MAX;
        self.written.expect(changed.iter().map(|entry| plain_bytes(entry.node.chunks())).sum());
        for entry in changed {
            let number = puts.len() as u64;
            let name = number.to_string();
            match &entry.node {
                ManifestNode::Directory { mode } => {
                    self.save_for_rollback(root, &entry.path, cache, &mut rollback_chunks)?;
                    drifted.extend(self.drifted_file(root, &entry.path)?);
                    puts.push(Op::Directory(entry.path.clone(), *mode));
                    continue;
                }
                ManifestNode::Symlink { target } => stage.symlink(target, &name)?,
                ManifestNode::File { mode, digest, chunks, .. } => {
                    let path = stage.path().join(&name);
                    let mut file = stage.create(&name)?;
                    let mut hasher = blake3::Hasher::new();
                    for chunk in chunks {
                        let bytes = source(chunk.digest)?;
                        hasher.update(&bytes);
                        file.write_all(&bytes).map_err(at("write", &path))?;
                        done.bytes += bytes.len() as u64;
                        self.written.advance(bytes.len() as u64);
                    }

                    if hasher.finalize().as_bytes() != &digest.0 {
                        let why = "digest or length mismatch";
                        return Err(Error::BlobCorrupt { path: PathBuf::from("the source"), digest: *digest, why });
                    }

                    // The mode comes last, once the group is right. A read-only mode would also forbid attributes.
                    if let Some(owner) = self.owners.of(&entry.path) {
                        chown(&file, owner.user, owner.group, &path)?;
                    }
                    if let Some(xattrs) = manifest.xattrs_of(&entry.path) {
                        xattr::write(&file, xattrs, &path)?;
                    }
                    LocalAccess::for_file(root, &entry.path)?.apply_to(&file, *mode, &path)?;
                    access::set_mode(&file, *mode, &path)?;
                    if syncs_each_file {
                        file.sync_all().map_err(at("sync", &path))?;
                    }
                    done.written += 1;
                }
            }

            self.save_for_rollback(root, &entry.path, cache, &mut rollback_chunks)?;
            drifted.extend(self.drifted_file(root, &entry.path)?);
            puts.push(Op::Put(number, entry.path.clone()));
        }

        let new_nodes: BTreeMap<&str, &ManifestNode> =
            manifest.entries.iter().map(|entry| (entry.path.as_str(), &entry.node)).collect();
        // Entries below a path that becomes a file must be removed first. The others are removed last, so that readers
        // never miss a file that an old one refers to. Reverse order empties a directory before removing it.
        let (mut first, mut last) = (Vec::new(), Vec::new());
        let is_dropped = |path: &&&str| !new_nodes.contains_key(**path) && !self.ignore.ignores(path);
        for path in old.iter().rev().filter(is_dropped) {
            let Some(op) = self.removal(root, path)? else {
                left_in_place.extend(self.drifted_file(root, path)?.map(|file| file.path));
                continue;
            };
            if let Op::Remove(path) = &op {
                self.save_for_rollback(root, path, cache, &mut rollback_chunks)?;
                drifted.extend(self.drifted_file(root, path)?);
            }
            let mut ancestors = path.match_indices('/').filter_map(|(end, _)| new_nodes.get(&path[..end]));
            let is_below_a_file = ancestors.any(|node| !matches!(node, ManifestNode::Directory { .. }));
            if is_below_a_file { first.push(op) } else { last.push(op) }
        }

        // The staged files must be durable before a journal refers to them.
        if syncs_each_file {
            stage.sync()?;
            // Recovery finds the files through the staging directory's own entry.
            root.sync()?;
        } else {
            stage.sync_file_system()?;
        }

        done.linked = manifest.totals().0.saturating_sub(done.written);
        let ops = [first, puts, last].concat();
        refuse_immutable(root, &ops)?;
        self.rollback_chunks = rollback_chunks;
        Ok(StagedFiles { version, manifest: manifest.clone(), ops, done, staged_metadata, drifted, left_in_place })
    }

    /// Returns the drifted files that an interrupted switch has yet to replace or remove. Like staging, refuses to
    /// replace an unmanaged file or to remove a file that cannot be backed up.
    pub(super) fn drifted_since(&self, root: &Dir, switch: &SwitchJournal) -> Result<Vec<EditedFile>> {
        let mut drifted = Vec::new();
        for op in &switch.ops {
            let path = op.path();
            let unmanaged_error = || Err(Error::TargetNotOurs { path: self.target.join(path) });
            let is_unmanaged = || Ok::<_, Error>(!self.is_in_live(path) && !self.is_managed(root, path)?);
            let exists =
                || matches!(Parents::new(root).resolve(path).and_then(|(dir, name)| dir.stat(name)), Ok(Some(_)));
            match switch.manifest.entry(path) {
                Some(entry) if difference(root, entry, &switch.manifest, None)? != Some(DriftKind::Content) => {}
                Some(entry) if is_unmanaged()? || self.is_program_file(root, entry)? => return unmanaged_error(),
                Some(_) => drifted.extend(self.drifted_file(root, path)?),
                None if matches!(op, Op::RemoveDirectory(_)) || !exists() => {}
                None if is_unmanaged()? => return unmanaged_error(),
                None => match self.drifted_file(root, path)? {
                    Some(_) if self.removal(root, path)?.is_none() => return unmanaged_error(),
                    file => drifted.extend(file),
                },
            }
        }
        Ok(drifted)
    }

    /// Returns the step that removes a path which the new version lacks. Returns `None` unless the path has managed
    /// content, or has drifted and can be backed up.
    fn removal(&self, root: &Dir, path: &str) -> Result<Option<Op>> {
        let mut is_missing = true;
        for (entry, manifest) in self.entries_at(path) {
            match (&entry.node, difference(root, entry, manifest, None)?) {
                (_, Some(DriftKind::Missing)) => {}
                (_, Some(DriftKind::Content)) => is_missing = false,
                (ManifestNode::Directory { .. }, _) => return Ok(Some(Op::RemoveDirectory(path.to_owned()))),
                _ => return Ok(Some(Op::Remove(path.to_owned()))),
            }
        }

        // An interrupted switch removed the path, but the removal may not be durable.
        if is_missing && self.may_be_unsynced(root, path) {
            return Ok(Some(Op::Remove(path.to_owned())));
        }
        if is_missing || !self.is_in_live(path) {
            return Ok(None);
        }

        // The path has drifted, so remove it only if its content can be backed up.
        let mut parents = Parents::new(root);
        let (dir, name) = parents.resolve(path)?;
        let Some(stat) = dir.stat(name)? else { return Ok(None) };
        if kind(&stat) == Kind::Directory {
            return Ok(Some(Op::RemoveDirectory(path.to_owned())));
        }
        let was_private = self.entries_at(path).any(|(entry, _)| is_private(entry));
        let is_readable = kind(&stat) != Kind::File || dir.file(name).is_ok();
        let is_ordinary =
            kind(&stat) == Kind::File && stat.st_mode & 0o077 != 0 && stat.st_size as u64 <= LOCAL_EDIT_BYTES_MAX;
        if was_private || !is_readable || !is_ordinary && kind(&stat) != Kind::Symlink {
            tracing::warn!(path, "drifted file was removed from the set but cannot be backed up; leaving it in place");
            return Ok(None);
        }
        Ok(Some(Op::Remove(path.to_owned())))
    }

    /// Returns the file at `path` if its content has drifted.
    fn drifted_file(&self, root: &Dir, path: &str) -> Result<Option<EditedFile>> {
        if self.ignore.ignores(path) || !self.is_in_live(path) || self.is_managed(root, path)? {
            return Ok(None);
        }
        if self.entries_at(path).next().is_none() {
            // An earlier version left it in place.
            return Ok(Some(EditedFile { path: path.to_owned(), is_private: false }));
        }
        let is_private = self.entries_at(path).any(|(entry, _)| is_private(entry));
        for (entry, manifest) in self.entries_at(path) {
            if difference(root, entry, manifest, None)? == Some(DriftKind::Content) {
                return Ok(Some(EditedFile { path: path.to_owned(), is_private }));
            }
        }
        Ok(None)
    }

    /// Returns the space in `cache` for the files that `manifest` replaces or removes, which a rollback needs. `stored`
    /// gives the stored size of each chunk.
    pub(super) fn rollback_space(&self, manifest: &Manifest, cache: &BlobStore, stored: &StoredBytes<'_>) -> Space {
        let is_replaced = |old: &&ManifestEntry| match manifest.entry(&old.path) {
            Some(new) => new != *old,
            None => !self.ignore.ignores(&old.path),
        };
        let replaced =
            self.live.iter().flat_map(|(_, live)| &live.entries).filter(is_replaced).filter(|old| !is_private(old));
        let (mut seen, mut space) = (BTreeSet::new(), Space::default());
        for (path, offset, chunk) in replaced.flat_map(chunk_locations) {
            if !cache.contains(chunk.digest)
                && seen.insert(chunk.digest)
                && let Some(bytes) = stored(path, offset, chunk)
            {
                // Each chunk is stored as its own pack.
                space.bytes += (bytes + PACKED_BYTES_MORE).next_multiple_of(BLOCK_BYTES);
                space.inodes += 1;
            }
        }
        space
    }

    /// Saves the chunks of a file for a rollback. They go to `cache`, except those of an owner-only file, which may be
    /// a secret and stays in memory. The memory limit is enough for one version's secrets.
    fn save_for_rollback(
        &self,
        root: &Dir,
        path: &str,
        cache: &BlobStore,
        rollback_chunks: &mut RollbackChunks,
    ) -> Result<()> {
        let Some(old) = self.live.as_ref().and_then(|(_, manifest)| manifest.entry(path)) else { return Ok(()) };
        for (path, offset, chunk) in chunk_locations(old) {
            let Some(bytes) = read_intact_chunk(root, path, offset, chunk)? else { continue };
            if !is_private(old) {
                cache.put(chunk.digest, &bytes)?;
            } else if rollback_chunks.bytes + u64::from(chunk.size) <= RENDERED_BYTES_MAX {
                rollback_chunks.bytes += u64::from(chunk.size);
                rollback_chunks.chunks.insert(chunk.digest, bytes);
            }
        }
        Ok(())
    }
}

/// Returns the stored size of the chunk at an offset of a file, or `None` if the chunk will not be stored.
pub(super) type StoredBytes<'a> = dyn Fn(&str, u64, Chunk) -> Option<u64> + 'a;

/// Returns the chunks of a file, each with the file's path and the chunk's offset.
fn chunk_locations(entry: &ManifestEntry) -> impl Iterator<Item = (&str, u64, Chunk)> {
    entry.node.chunks().iter().scan(0, |end, chunk| {
        let offset = std::mem::replace(end, *end + u64::from(chunk.size));
        Some((entry.path.as_str(), offset, *chunk))
    })
}

/// Reads a chunk from an installed file. Returns `None` if the bytes no longer match its digest.
pub(super) fn read_intact_chunk(root: &Dir, path: &str, offset: u64, chunk: Chunk) -> Result<Option<Vec<u8>>> {
    let file = root.file(path).ok().filter(|file| file.metadata().is_ok_and(|meta| meta.is_file()));
    let bytes = file.map(|file| read_range(&file, offset, chunk.size, Path::new(path))).transpose()?;
    Ok(bytes.filter(|bytes| digest_of(bytes) == chunk.digest))
}

/// Returns whether an entry is an owner-only file.
fn is_private(entry: &ManifestEntry) -> bool {
    matches!(entry.node, ManifestNode::File { mode, .. } if mode & 0o077 == 0)
}

/// Refuses steps that a mount would make fail midway through the switch.
///
/// # Errors
/// [`Error::OtherFileSystem`] with the first path that could not be replaced or removed.
pub(super) fn refuse_mounts(root: &Dir, ops: &[Op]) -> Result<()> {
    for op in ops {
        match op {
            Op::Put(_, path) => root.refuse_mount_crossing(path)?,
            Op::Directory(path, _) if let Ok(existing) = root.child(path) => refuse_read_only(&existing)?,
            Op::Remove(path) | Op::Directory(path, _) => match Parents::new(root).resolve(path) {
                // An entry on another file system can be removed, but a mount point cannot.
                Ok((parent, name)) => parent.refuse_mount_crossing(name).and_then(|()| refuse_read_only(parent))?,
                Err(error) if is_unreachable(&error) => {}
                Err(error) => return Err(error),
            },
            Op::RemoveDirectory(_) => {}
        }
    }
    Ok(())
}

/// Refuses a directory on a read-only mount. Staging has just written to the target, so the mount is inside it.
fn refuse_read_only(dir: &Dir) -> Result<()> {
    match rustix::fs::fstatvfs(dir).is_ok_and(|stat| stat.f_flag.contains(StatVfsMountFlags::RDONLY)) {
        true => Err(Error::OtherFileSystem { path: dir.path().to_owned() }),
        false => Ok(()),
    }
}
