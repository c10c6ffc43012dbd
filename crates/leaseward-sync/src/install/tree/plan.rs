//! Plans which files to write, link and fetch to build a version from the local trees.
//!
//! Invariants:
//! - [`plan`] is pure and deterministic.
//! - A file is linked only if its content, mode and attributes are verified to match.
//! - A file is linked at most once, so no two paths of a tree share an inode.
//! - A path whose content changes gets a new inode, because an old one would bring an old modification time.
//!
//! Reflinks would protect the previous version from in-place edits. They are not used because ext4 lacks them.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use leaseward_state::config::{Chunk, Digest, Manifest, ManifestEntry, ManifestNode, Xattrs};

use super::InstallNeeds;
use super::record::{Record, Stamp};
use crate::error::{Result, Space};
use crate::format::delta::plain_bytes;
use crate::format::tables::{DigestMap, DigestSet, InodeSet};
use crate::fs::access::has_mode;
use crate::fs::dir::{Dir, Kind, Parents, hash_file, kind};
use crate::fs::owner::{Owner, Owners};
use crate::fs::xattr;
use crate::limits::BLOCK_BYTES;

/// A file in one of the local source trees.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Origin {
    /// The index of the source tree.
    pub(crate) tree: usize,
    /// The index of the file in that tree's manifest.
    pub(crate) entry: usize,
}

/// What to do for one entry of the new manifest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Action {
    Directory,
    Symlink,
    Link(Origin),
    /// Copy an unchanged file of the live tree, with its time, owner and attributes.
    Copy(Origin),
    Write,
}

/// A local tree whose files can be reused.
#[derive(Debug)]
pub(crate) struct SourceTree {
    pub(crate) root: Dir,
    pub(crate) record: Arc<Record>,
    /// Whether this is the live tree. Any other only supplies chunks.
    pub(crate) is_live: bool,
    /// For each entry: the stamp that the file had when its content was verified, if it was.
    pub(crate) verified: Vec<Option<Stamp>>,
    /// For each entry: whether the stamp comes from the record unchecked. The check before the switch must confirm it.
    pub(crate) assumed: Vec<bool>,
}

/// Everything an apply will do.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Plan {
    /// One for each entry of the new manifest.
    pub(crate) actions: Vec<Action>,
    /// Chunks of new files that a verified local file contains, with that file and the offset.
    pub(crate) chunks: DigestMap<(Origin, u64)>,
    /// Chunks that must be fetched, with their sizes.
    pub(crate) fetch: BTreeMap<Digest, u32>,
    /// The disk space that the new tree needs.
    pub(crate) need: Space,
}

impl Plan {
    pub(crate) fn needs(&self) -> InstallNeeds {
        let fetch = self.fetch.iter().map(|(digest, size)| Chunk { digest: *digest, size: *size }).collect();
        InstallNeeds { fetch, space: self.need }
    }
}

impl SourceTree {
    pub(crate) fn new(root: Dir, record: Arc<Record>) -> Self {
        let (verified, assumed) =
            (vec![None; record.manifest.entries.len()], vec![false; record.manifest.entries.len()]);
        Self { root, record, is_live: true, verified, assumed }
    }

    /// Returns whether any file is assumed to be unchanged, without having been checked.
    pub(crate) fn assumes(&self) -> bool {
        self.assumed.contains(&true)
    }

    /// Trusts the recorded stamps of the files in `unchanged` without a `stat`, where they equal the stamps in the
    /// prelinked tree (`prelinked_stamps`).
    pub(crate) fn assume(&mut self, unchanged: &[Option<usize>], prelinked_stamps: &[Stamp]) {
        for old in unchanged.iter().flatten().copied() {
            let stamp = self.record.stamps[old];
            if stamp != Stamp::default() && prelinked_stamps[old] == stamp {
                (self.verified[old], self.assumed[old]) = (Some(stamp), true);
            }
        }
    }

    /// Verifies each unverified file that could be reused: those that keep their path according to `unchanged`, and
    /// those that contain a digest in `needed`. A file that cannot be read stays unverified.
    pub(crate) fn verify_reusable(&mut self, unchanged: &[Option<usize>], needed: &DigestSet, owners: &Owners) {
        let mut parents = Parents::new(&self.root);
        let mut is_unchanged = vec![false; self.record.manifest.entries.len()];
        for old in unchanged.iter().flatten() {
            is_unchanged[*old] = true;
        }
        for (i, entry) in self.record.manifest.entries.iter().enumerate() {
            if self.verified[i].is_some() {
                continue;
            }
            let ManifestNode::File { digest, mode, chunks, .. } = &entry.node else { continue };
            let has_needed_content =
                || needed.contains(digest) || chunks.iter().any(|chunk| needed.contains(&chunk.digest));
            if is_unchanged[i] || has_needed_content() {
                let attributes = (*mode, owners.of(&entry.path), self.record.manifest.xattrs_of(&entry.path));
                let stamp = &self.record.stamps[i];
                self.verified[i] = verify_file(&mut parents, &entry.path, attributes, *digest, stamp).ok().flatten();
            }
        }
    }

    /// Verifies a file again through `path`, in any tree that links the same inode, and returns its current stamp.
    /// Hashes the file only if its stamp differs from `verified`. Returns `None` if it has changed or cannot be read.
    pub(crate) fn reverify(
        &self,
        (entry, verified): (usize, Stamp),
        parents: &mut Parents<'_>,
        path: &str,
        owners: &Owners,
    ) -> Option<Stamp> {
        let source_entry = &self.record.manifest.entries[entry];
        let ManifestNode::File { digest, mode, .. } = &source_entry.node else { return None };
        let attributes = (*mode, owners.of(&source_entry.path), self.record.manifest.xattrs_of(&source_entry.path));
        let now = verify_file(parents, path, attributes, *digest, &verified).ok().flatten()?;
        (now.inode == verified.inode).then_some(now)
    }
}

/// Returns, for each entry of `new`, the index of the file in `old` with the same path, content, mode and attributes.
/// Both manifests are sorted, so one merge pass is enough and no table of paths is needed.
pub(crate) fn unchanged_files(new: &Manifest, old: &Manifest) -> Vec<Option<usize>> {
    let mut at = 0;
    let mut find = |entry: &ManifestEntry| {
        while old.entries.get(at).is_some_and(|source_entry| source_entry.path < entry.path) {
            at += 1;
        }
        let source_entry = old.entries.get(at).filter(|source_entry| source_entry.path == entry.path)?;
        let same = match (&entry.node, &source_entry.node) {
            (
                ManifestNode::File { mode, digest, .. },
                ManifestNode::File { mode: old_mode, digest: old_digest, .. },
            ) => (mode, digest) == (old_mode, old_digest),
            _ => false,
        };
        (same && new.xattrs_of(&entry.path) == old.xattrs_of(&entry.path)).then_some(at)
    };
    new.entries.iter().map(&mut find).collect()
}

/// Returns the current stamp of the file at `path`, if its content, mode, owner and attributes are as required.
fn verify_file(
    parents: &mut Parents<'_>,
    path: &str,
    (mode, owner, xattrs): (u32, Option<Owner>, Option<&Xattrs>),
    digest: Digest,
    stamp: &Stamp,
) -> Result<Option<Stamp>> {
    let (dir, name) = parents.resolve(path)?;
    let Some(stat) = dir.stat(name)? else { return Ok(None) };
    if kind(&stat) != Kind::File || !has_mode((dir, name.as_ref()), &stat, mode) {
        return Ok(None);
    }
    // A file that needs another owner needs a new inode.
    if owner.is_some_and(|owner| (stat.st_uid, stat.st_gid) != (owner.user, owner.group)) {
        return Ok(None);
    }
    if let Some(xattrs) = xattrs
        && xattr::read(&dir.file(name)?, &dir.path().join(name))? != *xattrs
    {
        return Ok(None);
    }

    let now = Stamp::from_stat(&stat);
    if now == *stamp {
        return Ok(Some(now));
    }

    // The file was linked, unlinked or edited since its stamp, so hash it. The `fstat` detects an edit during the read.
    let mut file = dir.file(name)?;
    let same = hash_file(&mut file, &dir.path().join(name))? == digest;
    let after = rustix::fs::fstat(&file).map_err(crate::error::at("stat", dir.path().join(name)))?;
    Ok((same && Stamp::from_stat(&after) == now).then_some(now))
}

/// Returns the file and chunk digests of the entries in `manifest` for which `is_found` is false.
pub(crate) fn unmet(manifest: &Manifest, is_found: impl Fn(usize) -> bool) -> DigestSet {
    let mut needed = DigestSet::default();
    for (i, entry) in manifest.entries.iter().enumerate() {
        let ManifestNode::File { digest, chunks, .. } = &entry.node else { continue };
        if !is_found(i) {
            needed.insert(*digest);
            needed.extend(chunks.iter().map(|chunk| chunk.digest));
        }
    }
    needed
}

impl Plan {
    /// Returns the digests of files and chunks in `manifest` that this plan could not reuse.
    pub(crate) fn unmet(&self, manifest: &Manifest) -> DigestSet {
        unmet(manifest, |entry| self.actions[entry] != Action::Write)
    }
}

/// Plans the build of `manifest` from the verified files of the source trees. Earlier trees are preferred. Only files
/// of at least `smallest_linked` bytes are linked.
pub(crate) fn plan(manifest: &Manifest, source_trees: &[SourceTree], owners: &Owners, smallest_linked: u64) -> Plan {
    let may_link = |entry: &ManifestEntry| plain_bytes(entry.node.chunks()) >= smallest_linked;
    let live = source_trees.first().filter(|source_tree| source_tree.is_live);
    let mut used = InodeSet::with_capacity_and_hasher(manifest.entries.len(), Default::default());
    let node = |entry: &ManifestEntry| match &entry.node {
        ManifestNode::Directory { .. } => Action::Directory,
        ManifestNode::Symlink { .. } => Action::Symlink,
        ManifestNode::File { .. } => Action::Write,
    };
    let actions = manifest.entries.iter().map(node).collect();
    let mut plan = Plan { actions, need: Space { bytes: BLOCK_BYTES, inodes: 1 }, ..Plan::default() };

    // Match files at the same path first, so that a renamed file cannot take an inode that an unchanged path needs.
    if let Some(live) = live {
        for (i, old) in unchanged_files(manifest, &live.record.manifest).into_iter().enumerate() {
            if let Some(entry) = old
                && let Some(stamp) = live.verified[entry]
            {
                let origin = Origin { tree: 0, entry };
                if !may_link(&manifest.entries[i]) {
                    plan.actions[i] = Action::Copy(origin);
                } else if used.insert(stamp.inode) {
                    plan.actions[i] = Action::Link(origin);
                }
            }
        }
    }

    // Then match the files at new paths by content, so that a renamed directory is not written again.
    let is_new = |entry: &ManifestEntry| live.is_some_and(|live| live.record.manifest.entry(&entry.path).is_none());
    let index = ReuseIndex::new(source_trees, owners, &plan.unmet(manifest));
    for (entry, action) in manifest.entries.iter().zip(&mut plan.actions) {
        let ManifestNode::File { mode, digest, .. } = &entry.node else { continue };
        if *action == Action::Write && may_link(entry) && is_new(entry) {
            let mut others =
                index.with_content((*digest, *mode, owners.of(&entry.path), manifest.xattrs_of(&entry.path)));
            if let Some((origin, _)) = others.find(|(_, inode)| used.insert(*inode)) {
                *action = Action::Link(origin);
            }
        }
    }

    // The rest must be written, from local chunks where possible.
    plan.chunks = index.chunks(&plan.unmet(manifest));
    count(manifest, &mut plan);
    plan
}

fn count(manifest: &Manifest, plan: &mut Plan) {
    for (entry, action) in manifest.entries.iter().zip(&plan.actions) {
        if matches!(action, Action::Link(_)) {
            continue;
        }
        plan.need.inodes += 1;
        let ManifestNode::File { size, chunks, .. } = &entry.node else {
            plan.need.bytes += BLOCK_BYTES;
            continue;
        };
        plan.need.bytes += size.next_multiple_of(BLOCK_BYTES);
        for Chunk { digest, size } in chunks {
            if *action == Action::Write && !plan.chunks.contains_key(digest) {
                plan.fetch.insert(*digest, *size);
            }
        }
    }
}

/// An index of the verified local files that hold wanted content.
struct ReuseIndex<'a> {
    source_trees: &'a [SourceTree],
    /// The files of the live tree, with their inode numbers.
    contents: HashMap<ReuseKey<'a>, Vec<(Origin, u64)>>,
}

/// What two files must have in common to share an inode: content, mode, owner and attributes. A file with unmanaged
/// attributes is not reused for a version that manages them, because its attributes are unknown.
type ReuseKey<'a> = (Digest, u32, Option<Owner>, Option<&'a Xattrs>);

impl<'a> ReuseIndex<'a> {
    fn new(source_trees: &'a [SourceTree], owners: &Owners, needed: &DigestSet) -> Self {
        let mut index = Self { source_trees, contents: HashMap::new() };
        for (tree, source_tree) in source_trees.iter().enumerate() {
            for (entry, source_entry) in source_tree.record.manifest.entries.iter().enumerate() {
                let ManifestNode::File { mode, digest, .. } = &source_entry.node else { continue };
                let Some(stamp) = source_tree.verified[entry] else { continue };
                if source_tree.is_live && needed.contains(digest) {
                    let xattrs = source_tree.record.manifest.xattrs_of(&source_entry.path);
                    let key = (*digest, *mode, owners.of(&source_entry.path), xattrs);
                    index.contents.entry(key).or_default().push((Origin { tree, entry }, stamp.inode));
                }
            }
        }
        index
    }

    fn with_content(&self, key: ReuseKey<'a>) -> impl Iterator<Item = (Origin, u64)> + '_ {
        self.contents.get(&key).into_iter().flatten().copied()
    }

    fn chunks(&self, needed: &DigestSet) -> DigestMap<(Origin, u64)> {
        let mut chunks = DigestMap::default();
        for (tree, source_tree) in self.source_trees.iter().enumerate() {
            for (entry, source_entry) in source_tree.record.manifest.entries.iter().enumerate() {
                let ManifestNode::File { chunks: file_chunks, .. } = &source_entry.node else { continue };
                if source_tree.verified[entry].is_none() {
                    continue;
                }
                let mut offset = 0;
                for chunk in file_chunks {
                    if needed.contains(&chunk.digest) {
                        chunks.entry(chunk.digest).or_insert((Origin { tree, entry }, offset));
                    }
                    offset += u64::from(chunk.size);
                }
            }
        }
        chunks
    }
}

#[cfg(test)]
#[path = "plan_tests.rs"]
mod tests;
