//! Stores the record of a tree in the set's state directory, takes its stamps, and checks a staged tree against them.

use std::collections::HashMap;
use std::fs::File;
use std::io::Write as _;

use leaseward_state::config::{Digest, Manifest, ManifestEntry, ManifestNode};
use rustix::fs::{Timespec, Timestamps, UTIME_NOW, UTIME_OMIT};
use tokio::time::Instant;

use super::slot::TreeId;
use super::unlocked::with_writable_parent;
use crate::error::{Error, Result, at};
pub(crate) use crate::format::record::{Record, Stamp};
use crate::fs::access::has_mode;
use crate::fs::dir::{Dir, Kind, Parents, kind, link_target};
use crate::fs::owner::Owners;
use crate::fs::times;
use crate::limits::{SETTLE_TRIES, TREE_CHECK_VALID_FOR};

/// Returns the file name of the record of a tree.
pub(crate) fn name(version: u64, digest: Digest) -> String {
    format!("{version}-{digest}.tree")
}

/// Returns whether `file` is the name of a tree record.
pub(crate) fn is_name(file: &str) -> bool {
    file.ends_with(".tree")
}

impl Record {
    /// Durably writes the record to `dir`, replacing any record of the same name.
    pub(crate) fn save(&self, dir: &Dir, name: &str) -> Result<()> {
        self.write(dir, name, true)?;
        dir.sync()
    }

    /// Writes the record to `dir` without syncing. The caller must sync the returned file and the directory.
    pub(crate) fn put(&self, dir: &Dir, name: &str) -> Result<File> {
        self.write(dir, name, false)
    }

    fn write(&self, dir: &Dir, name: &str, sync: bool) -> Result<File> {
        let bytes = self.encode();
        let temporary = "record.tmp";
        dir.unlink(temporary)?;
        let path = dir.path().join(temporary);
        let written: Result<File> = (|| {
            let mut file = dir.create(temporary)?;
            file.write_all(&bytes).map_err(at("write", &path))?;
            if sync {
                file.sync_all().map_err(at("sync", &path))?;
            }
            Ok(file)
        })();
        if written.is_err() {
            dir.unlink(temporary)?;
        }
        let file = written?;
        rustix::fs::renameat(dir, temporary, dir, name)
            .map_err(at("rename a temporary file to", dir.path().join(name)))?;
        Ok(file)
    }

    /// Returns the record of `tree`, if it exists and is intact.
    pub(crate) fn load(dir: &Dir, tree: &TreeId) -> Option<Self> {
        let bytes = std::fs::read(dir.path().join(name(tree.version, tree.manifest))).ok()?;
        Self::decode(&bytes).filter(|record| record.manifest.name() == tree.manifest)
    }
}

/// The metadata that a staged tree must still have just before it becomes live.
#[derive(Debug, Default)]
pub(crate) struct ExpectedTree {
    /// Each file's stamp from when its content, mode and attributes were known. Leaseward refreshes a stamp whenever it
    /// changes the ctime itself, so any difference is an outside change.
    pub(crate) stamps: Vec<Stamp>,
    /// For each entry: whether it was prelinked or linked instead of created. Its mode and owner must be checked too.
    pub(crate) reused: Vec<bool>,
    /// For each entry that is a copy of an unchanged file: the stamp of that file.
    pub(crate) originals: HashMap<usize, Stamp>,
    /// A check that has already found the tree as expected.
    pub(crate) last_check: Option<TreeCheck>,
}

/// The result and start time of a successful [`check_tree`].
#[derive(Debug)]
pub(crate) struct TreeCheck {
    started: Instant,
    stamps: Vec<Stamp>,
}

impl TreeCheck {
    /// Checks the tree. Returns `None` unless every entry is as expected.
    pub(crate) fn at(root: &Dir, tree: &Manifest, expected: &ExpectedTree, owners: &Owners) -> Option<Self> {
        let started = Instant::now();
        check_tree(root, tree, expected, owners).ok().map(|stamps| Self { started, stamps })
    }

    /// Returns the stamps, if the check is recent enough to stand in for another.
    pub(crate) fn if_recent(self) -> Option<Vec<Stamp>> {
        (self.started.elapsed() <= TREE_CHECK_VALID_FOR).then_some(self.stamps)
    }
}

/// Returns the stamps of the tree at `root`. Fails unless every file is the same unmodified inode, every link has its
/// target, and every reused entry has its mode and owner.
pub(crate) fn check_tree(root: &Dir, tree: &Manifest, expected: &ExpectedTree, owners: &Owners) -> Result<Vec<Stamp>> {
    let mut parents = Parents::new(root);
    debug_assert_eq!(expected.stamps.len(), tree.entries.len(), "the stamps belong to another manifest");
    let mut stamps = Vec::with_capacity(tree.entries.len());
    for (i, entry) in tree.entries.iter().enumerate() {
        let mut stamp = Stamp::default();
        let mut is_as_expected = || -> Result<bool> {
            let (dir, name) = parents.resolve(&entry.path)?;
            if let ManifestNode::Symlink { target } = &entry.node {
                return Ok(link_target(dir, name.as_ref())? == *target);
            }
            let Some(stat) = dir.stat(name)? else { return Ok(false) };
            let has_mode_and_owner = |mode| {
                has_mode((dir, name.as_ref()), &stat, mode)
                    && owners
                        .of(&entry.path)
                        .is_none_or(|owner| (stat.st_uid, stat.st_gid) == (owner.user, owner.group))
            };
            let (mode, same) = match entry.node {
                ManifestNode::Directory { mode } => (mode, kind(&stat) == Kind::Directory),
                ManifestNode::File { mode, .. } => {
                    stamp = Stamp::from_stat(&stat);
                    (mode, kind(&stat) == Kind::File && stamp == expected.stamps[i])
                }
                ManifestNode::Symlink { .. } => unreachable!("symbolic links are handled above"),
            };
            Ok(same && (!expected.reused[i] || has_mode_and_owner(mode)))
        };

        // An entry that cannot be examined counts as changed.
        if !is_as_expected().unwrap_or(false) {
            return Err(Error::Changed { path: root.path().join(&entry.path) });
        }
        stamps.push(stamp);
    }
    Ok(stamps)
}

/// Gives each new file below `root` a newer time than the file that it replaces in `live`, and refreshes `stamps`. This
/// waits for the switch, because the live file may have been edited since the tree was staged.
pub(crate) fn advance_times(
    (root, live): (&Dir, &Dir),
    tree: &Manifest,
    expected: &ExpectedTree,
    stamps: &mut [Stamp],
) -> Result<()> {
    let (mut parents, mut live_parents) = (Parents::new(root), Parents::new(live));
    for (i, entry) in tree.entries.iter().enumerate() {
        if expected.reused[i] || !matches!(entry.node, ManifestNode::File { .. }) {
            continue;
        }
        let replaced = read_stamp(&mut live_parents, &entry.path);
        let is_unchanged = expected.originals.get(&i).is_some_and(|original| original.same_data(&replaced));
        if replaced != Stamp::default() && !is_unchanged {
            let was_intact = read_stamp(&mut parents, &entry.path) == stamps[i];
            let (dir, name) = parents.resolve(&entry.path)?;
            times::set_newer(dir, name, replaced.mtime);
            stamps[i] = if was_intact { read_stamp(&mut parents, &entry.path) } else { Stamp::default() };
        }
    }
    Ok(())
}

/// Unlinks the files of the old tree `old_root` that share an inode with `root`, and refreshes their `stamps`, because
/// unlinking changes ctime. A file that did not match its stamp just before was modified, and loses its stamp.
pub(crate) fn unlink_shared(root: &Dir, old_root: Option<&Dir>, tree: &Manifest, stamps: &mut [Stamp]) -> Result<()> {
    let mut live_parents = Parents::new(root);
    let mut old_parents = old_root.map(|old_root| (old_root, Parents::new(old_root)));

    // First the files that have the same path in both trees, which is nearly all of them.
    for (entry, stamp) in tree.entries.iter().zip(stamps.iter_mut()) {
        if !matches!(entry.node, ManifestNode::File { .. }) {
            continue;
        }
        if read_stamp(&mut live_parents, &entry.path) != *stamp {
            *stamp = Stamp::default();
            continue;
        }
        let Some((old_root, old_parents)) = &mut old_parents else { continue };
        let Ok((dir, name)) = old_parents.resolve(&entry.path) else { continue };
        if dir.stat(name)?.is_some_and(|stat| stat.st_ino == stamp.inode) {
            with_writable_parent(old_root, &entry.path, || dir.unlink(name))?;
            let after = read_stamp(&mut live_parents, &entry.path);
            *stamp = if after.same_data(stamp) { after } else { Stamp::default() };
        }
    }

    let Some((old_root, _)) = old_parents else { return Ok(()) };
    // Few files remain: those that changed, and those that moved. Find the moved ones by inode.
    let mut by_inode: HashMap<u64, usize> = stamps.iter().enumerate().map(|(at, stamp)| (stamp.inode, at)).collect();
    by_inode.remove(&Stamp::default().inode);
    let unlinked = old_root.visit_mount(&mut |path, dir, name, stat| {
        let Some(at) = by_inode.get(&stat.st_ino).copied().filter(|_| kind(stat) == Kind::File) else { return Ok(()) };
        let (stamp, now) = (&mut stamps[at], &tree.entries[at].path);
        let is_unchanged = read_stamp(&mut live_parents, now) == *stamp;
        with_writable_parent(old_root, path, || dir.unlink(name))?;
        let after = read_stamp(&mut live_parents, now);
        *stamp = if is_unchanged && after.same_data(stamp) { after } else { Stamp::default() };
        Ok(())
    });
    if let Err(error) = unlinked {
        // The whole tree is removed next. Files whose ctime changes then are hashed again.
        tracing::debug!(tree = %old_root.path().display(), %error,
            "cannot unlink moved files from the old tree; they will be hashed again");
    }
    Ok(())
}

/// Waits until the file system's clock has passed `stamps`, then clears those that no longer match the tree at `root`.
/// `probe` is a scratch directory on the same file system.
pub(crate) fn settle_stamps(root: &Dir, tree: &Manifest, stamps: &mut [Stamp], probe: &Dir) -> Result<()> {
    settle(probe, stamps)?;
    for (stamp, now) in stamps.iter_mut().zip(read_stamps(root, tree)) {
        if *stamp != now {
            *stamp = Stamp::default();
        }
    }
    Ok(())
}

fn read_stamps(root: &Dir, tree: &Manifest) -> Vec<Stamp> {
    let mut parents = Parents::new(root);
    let file = |node: &ManifestNode| matches!(node, ManifestNode::File { .. });
    let stamp_entry = |entry: &ManifestEntry| {
        if file(&entry.node) { read_stamp(&mut parents, &entry.path) } else { Stamp::default() }
    };
    tree.entries.iter().map(stamp_entry).collect()
}

/// Returns the stamp of a file, or the default stamp if the file cannot be examined.
pub(crate) fn read_stamp(parents: &mut Parents<'_>, path: &str) -> Stamp {
    let stat = parents.resolve(path).and_then(|(dir, name)| dir.stat(name));
    stat.ok().flatten().as_ref().map_or_else(Stamp::default, Stamp::from_stat)
}

/// Waits until the file system stamps changes with a later time than the newest of `stamps`.
fn settle(probe: &Dir, stamps: &[Stamp]) -> Result<()> {
    let newest = stamps.iter().map(|stamp| stamp.ctime).max().unwrap_or_default();
    for _ in 0..SETTLE_TRIES {
        let now = Timespec { tv_sec: 0, tv_nsec: UTIME_NOW };
        let same = Timespec { tv_sec: 0, tv_nsec: UTIME_OMIT };
        let times = Timestamps { last_access: same, last_modification: now };
        rustix::fs::futimens(probe, &times).map_err(at("touch", probe.path()))?;
        if Stamp::from_stat(&probe.own_stat()?).ctime > newest {
            return Ok(());
        }
        std::thread::sleep(std::time::Duration::from_millis(1));
    }
    // The clock was set back, so the stamps prove nothing. Report that the tree must be verified again.
    Err(Error::Changed { path: probe.path().to_owned() })
}
