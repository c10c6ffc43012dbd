//! Hides replaced trees from other users, and keeps those that are a process's working directory.
//!
//! Invariants:
//! - A retained tree is inside a directory that only the agent can enter. Its own modes do not change, so a process
//!   that is already in it, or has it mounted, can still read it.
//! - A working directory delays the removal of its tree, but never a version: any local user can have one.

use std::path::Path;

use super::{Applier, Names, parent_of};
use crate::error::Result;
use crate::fs::cwd;
use crate::fs::dir::{Dir, Kind, OWNER_RWX, kind};
use crate::fs::mounts;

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

    /// Returns whether the tree at `name` holds a process's working directory.
    pub(super) fn is_in_use(&self, name: &str) -> Result<bool> {
        Ok(!cwd::within(self.parent.path(), &[name])?.is_empty())
    }

    /// Moves a tree that is about to be removed out of the way, if it holds a process's working directory.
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

/// Removes the trees beside `target` that processes have left. They may outlast a change to the files layout.
pub(crate) fn remove_unused(target: &Path) -> Result<()> {
    let Some(Names { in_use, .. }) =
        Names::new(target).ok().filter(|names| parent_of(target).join(&names.in_use).exists())
    else {
        return Ok(());
    };
    let parent = Dir::open(parent_of(target))?;
    let in_use_dir = parent.child(&in_use)?;
    let users = cwd::within(parent.path(), &[&in_use])?;
    for name in in_use_dir.names()? {
        if !users.iter().any(|user| user.path.starts_with(Path::new(&in_use).join(&name))) {
            in_use_dir.remove_tree(name)?;
        }
    }
    parent.remove_empty(in_use).map(drop)
}

/// Describes a process whose working directory is in a replaced tree of `target`. An operator's idle shell does not
/// count, because a member that is reported as drifted holds up `leaseward wait`.
pub(crate) fn stale_process(target: &Path) -> Result<Option<String>> {
    let Ok(Names { previous, held, in_use, .. }) = Names::new(target) else { return Ok(None) };
    Ok(cwd::within(parent_of(target), &[&previous, &held, &in_use])?.iter().find_map(|user| {
        Some(format!(
            "the working directory of process {} ({}) is an old version: restart it; to avoid this, set layout=files \
             or reload.restart=true",
            user.process,
            user.daemon_name()?.escape_debug()
        ))
    }))
}
