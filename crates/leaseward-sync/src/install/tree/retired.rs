//! Hides replaced trees from other users, and keeps those that a process works in or watches.
//!
//! Invariants:
//! - A retained tree is inside a directory that only the agent can enter. Its own modes do not change, so a process
//!   that is already in it, or has it mounted, can still read it.
//! - A working directory or a watch delays the removal of its tree, but never a version: any local user can have one.
//! - A file that was edited in a replaced tree is copied before that tree is removed.

use std::path::{Path, PathBuf};

use super::{Applier, Names, Stamp, parent_of};
use crate::error::Result;
use crate::fs::dir::{Dir, Kind, OWNER_RWX, kind};
use crate::fs::times::FileTime;
use crate::fs::{cwd, mounts, watches};
use crate::install::found::{self, EditedFile};
use crate::patterns::Patterns;

/// The name of a retired tree in its private directory.
const TREE: &str = "tree";

impl Applier {
    /// Returns the path of the root of the tree that is kept under `name`. That is `name` itself until it is enclosed.
    pub(super) fn root_of(&self, name: &str) -> String {
        let is_enclosed = || {
            let outer = self.parent.child(name).ok()?;
            Some(outer.own_stat().ok()?.st_mode & 0o077 == 0 && kind(&outer.stat(TREE).ok()??) == Kind::Directory)
        };
        let is_retired = name != self.names.live && name != self.names.next;
        if is_retired && is_enclosed() == Some(true) { format!("{name}/{TREE}") } else { name.to_owned() }
    }

    /// Encloses the trees that a crash or an earlier release left exposed.
    pub(super) fn enclose_exposed(&self) -> Result<()> {
        for name in [self.names.previous.as_str(), &self.names.held] {
            let is_exposed = self.parent.stat(name)?.is_some() && self.root_of(name) == name;
            if is_exposed && mounts::refuse_below(&self.parent, &[name]).is_ok() {
                self.enclose(name);
            }
        }
        Ok(())
    }

    /// Replaces the tree at `name` with a private directory that contains it. The staging path must be free. After a
    /// crash in between the tree is there, as it is just after a switch.
    pub(super) fn enclose(&self, name: &str) {
        let (parent, next) = (&self.parent, self.names.next.as_str());
        let enclosed = parent.mkdir(next).and_then(|outer| {
            parent.exchange(next, name)?;
            move_tree(parent, next, &outer, TREE).or_else(|error| parent.exchange(next, name).and(Err(error)))
        });
        if let Err(error) = enclosed {
            let _ = parent.remove_empty(next);
            let is_closed = parent.child(name).and_then(|tree| tree.set_mode(OWNER_RWX)).is_ok();
            tracing::warn!(path = %parent.path().join(name).display(), %error, is_closed,
                "cannot move the previous tree into a private directory");
        }
    }

    /// Returns whether the tree at `name` holds a process's working directory, or is watched.
    pub(super) fn is_in_use(&self, name: &str) -> Result<bool> {
        let root = self.parent.path().join(self.root_of(name));
        Ok(!cwd::within(self.parent.path(), &[name])?.is_empty()
            || !watches::left_in(&[root], &self.target()).is_empty())
    }

    /// Moves a tree that is about to be removed out of the way, if it is in use.
    pub(super) fn keep_if_in_use(&self, name: &str) -> Result<()> {
        let Some(stat) = self.parent.stat(name)? else { return Ok(()) };
        if !self.is_in_use(name)? {
            return Ok(());
        }
        let in_use_dir = self.parent.child(&self.names.in_use).or_else(|_| self.parent.mkdir(&self.names.in_use))?;
        move_tree(&self.parent, name, &in_use_dir, &stat.st_ino.to_string())
    }
}

/// Moves a directory to another parent. That changes its `..`, for which an ordinary user needs write permission.
fn move_tree(from: &Dir, name: &str, to: &Dir, new_name: &str) -> Result<()> {
    from.move_to(name, to, new_name).or_else(|_| {
        let tree = from.child(name)?;
        tree.set_mode(tree.own_stat()?.st_mode & 0o7777 | OWNER_RWX)?;
        from.move_to(name, to, new_name)
    })
}

/// Returns the root of the tree in the private directory `outer`, or `outer` itself if the tree is not enclosed.
fn root_in(outer: PathBuf) -> PathBuf {
    Some(outer.join(TREE)).filter(|root| root.is_dir()).unwrap_or(outer)
}

/// Removes the trees beside `target` that processes have left. They may outlast a change to the files layout.
pub(crate) fn remove_unused(target: &Path, state_dir: &Dir, ignore: &Patterns) -> Result<()> {
    let Some(Names { in_use, .. }) =
        Names::new(target).ok().filter(|names| parent_of(target).join(&names.in_use).exists())
    else {
        return Ok(());
    };
    let parent = Dir::open(parent_of(target))?;
    let in_use_dir = parent.child(&in_use)?;
    let users = cwd::within(parent.path(), &[&in_use])?;
    for name in in_use_dir.names()? {
        let is_entered = users.iter().any(|user| user.path.starts_with(Path::new(&in_use).join(&name)));
        if !is_entered && watches::left_in(&[root_in(in_use_dir.path().join(&name))], target).is_empty() {
            save_late_edits(&in_use_dir, &name.to_string_lossy(), (state_dir, target), ignore)?;
            in_use_dir.remove_tree(name)?;
        }
    }
    parent.remove_empty(in_use).map(drop)
}

/// Copies the files that were edited in the tree in `dir/name` after it was replaced, as by a shell that was left in it.
pub(super) fn save_late_edits(
    dir: &Dir,
    name: &str,
    (state_dir, target): (&Dir, &Path),
    ignore: &Patterns,
) -> Result<()> {
    let Ok((root, paths)) = dir.child(name).and_then(|outer| late_edits(&outer, ignore)) else { return Ok(()) };
    let edited: Vec<_> = paths.into_iter().map(|path| EditedFile { path, is_private: false }).collect();
    found::save(&root, &edited, state_dir, target)
}

/// Returns the tree in the private directory `outer`, and its files that have changed since it moved there.
fn late_edits(outer: &Dir, ignore: &Patterns) -> Result<(Dir, Vec<String>)> {
    let replaced_at: FileTime = Stamp::from_stat(&outer.own_stat()?).mtime;
    let (root, mut paths) = (outer.child(TREE)?, Vec::new());
    root.visit_mount(&mut |path, _, _, stat| {
        // A file with another link is also in the live tree.
        let Stamp { mtime, ctime, .. } = Stamp::from_stat(stat);
        let is_only_copy = matches!(kind(stat), Kind::File | Kind::Symlink) && stat.st_nlink == 1;
        if is_only_copy && mtime.min(ctime) > replaced_at && !ignore.ignores(path) {
            paths.push(path.to_owned());
        }
        Ok(())
    })?;
    Ok((root, paths))
}

/// Describes a process that works in a replaced tree of `target`, or watches one. An operator's idle shell does not
/// count, because a member that is reported as drifted holds up `leaseward wait`.
pub(crate) fn stale_process(target: &Path) -> Result<Option<String>> {
    let Ok(Names { previous, held, trash, in_use, .. }) = Names::new(target) else { return Ok(None) };
    let parent = parent_of(target);
    let daemon = cwd::within(parent, &[&previous, &held, &trash, &in_use])?.iter().find_map(|user| {
        Some(format!(
            "the working directory of process {} ({}) is an old version: restart it; to avoid this, set layout=files \
             or reload.restart=true",
            user.process,
            user.daemon_name()?.escape_debug()
        ))
    });
    if daemon.is_some() {
        return Ok(daemon);
    }

    let set_aside = std::fs::read_dir(parent.join(in_use)).into_iter().flatten().flatten().map(|entry| entry.path());
    let trees =
        [previous, held, trash].map(|name| parent.join(name)).into_iter().filter(|tree| tree.exists()).chain(set_aside);
    Ok(watches::left_in(&trees.map(root_in).collect::<Vec<_>>(), target).into_iter().find_map(|(process, _)| {
        let name = std::fs::read_to_string(format!("/proc/{process}/comm")).ok()?;
        Some(format!(
            "process {process} ({}) watches an old version, and sees no changes: restart it; to avoid this, set \
             layout=files",
            name.trim_end().escape_debug()
        ))
    }))
}

/// A tree that a version has replaced.
#[derive(Debug, PartialEq, Eq)]
pub struct ReplacedTree {
    /// The set's directory, which now holds another tree.
    pub target: PathBuf,
    /// The private directory that contains the tree.
    outer: PathBuf,
}

impl ReplacedTree {
    /// Returns the replaced tree that contains the canonical `path`, if there is one.
    #[must_use]
    pub fn containing(path: &Path) -> Option<Self> {
        path.ancestors().find_map(|sibling| {
            let (live, _) = sibling.file_name()?.to_str()?.strip_prefix('.')?.rsplit_once(".leaseward-")?;
            let target = sibling.with_file_name(live);
            let Names { previous, held, trash, in_use, .. } = Names::new(&target).ok()?;
            let outer = match [previous, held, trash].iter().any(|name| sibling.ends_with(name)) {
                true => sibling,
                false if sibling.ends_with(in_use) => path.ancestors().find(|outer| outer.parent() == Some(sibling))?,
                false => return None,
            };
            Some(Self { target, outer: outer.to_owned() })
        })
    }

    /// Returns the paths that were edited in the tree since it was replaced, or `None` if this user cannot tell.
    #[must_use]
    pub fn edits(&self) -> Option<Vec<String>> {
        let edits = Dir::open(&self.outer).and_then(|outer| late_edits(&outer, &Patterns::default()));
        edits.ok().map(|(_, paths)| paths)
    }
}
