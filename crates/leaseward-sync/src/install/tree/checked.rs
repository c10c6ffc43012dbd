//! Adds ignored files to the staged tree, so that the check hook sees the tree as it will be when live.
//!
//! Invariants:
//! - The check gets copies, so its writes cannot reach a running program.
//! - Afterwards the tree is durably restored to the published content. Programs keep writing until the switch, which
//!   preserves their files as they are then.
//!
//! Sockets and large content are not copied: a check reads certificates, not caches.

use std::collections::{BTreeSet, HashSet};
use std::ffi::{OsStr, OsString};
use std::io::Read as _;

use leaseward_state::config::ManifestNode;
use rustix::fs::{Mode, Stat};

use super::Applier;
use super::preserve::{below, is_as_put, like, make_parents, named};
use super::record::Stamp;
use super::unlocked::unlocked;
use crate::error::{Result, at};
use crate::fs::access::LocalAccess;
use crate::fs::dir::{CHANGEABLE, Dir, Kind, Parents, give, kind, link_target};
use crate::fs::space::free;
use crate::limits::{BLOCK_BYTES, LENT_BELOW_MAX, LENT_BYTES_MAX};

impl Applier {
    /// Gives the tree that is ready what programs have in the live one, as far as it is little. Returns how many paths are not there,
    /// and the first of them.
    ///
    /// # Errors
    /// [`crate::Error::Io`]; some of it is there then.
    pub(crate) fn lend_own(&mut self) -> Result<Option<(usize, String)>> {
        if let Some(ready) = &mut self.ready {
            // Whoever checks it may write to it.
            ready.expected.look = None;
        }
        if self.ignore.is_empty() {
            return Ok(None);
        }
        self.set_stand_ins_aside()?;
        let Some(ready) = self.ready.as_ref().filter(|ready| ready.exists) else { return Ok(None) };
        let (from, to) = (self.parent.child(&self.names.live)?, self.parent.child(&self.names.next)?);
        let mut named = named(&ready.manifest);
        for entry in &ready.aside {
            named.remove(ready.manifest.entries[*entry].path.as_str());
        }
        let lacks = lend(&from, &to, self.reserve, &|path| !named.contains(path) && self.ignore.ignores(path));
        // Better than nothing, where a program's file is too large or not ours to read.
        self.put_stand_ins_back(|there| there.is_none())?;
        lacks
    }

    /// Moves out of the tree that is ready what only stands in for a file that a program has written: that one will be live.
    fn set_stand_ins_aside(&mut self) -> Result<()> {
        let Some(old) = self.live_manifest() else { return Ok(()) };
        self.clear(&self.names.gone.clone())?;
        let Some(ready) = self.ready.as_mut().filter(|ready| ready.exists) else { return Ok(()) };
        let (from, to) = (self.parent.child(&self.names.live)?, self.parent.child(&self.names.next)?);
        let mut aside = None;
        for (i, entry) in ready.manifest.entries.iter().enumerate() {
            let path = entry.path.as_str();
            if matches!(entry.node, ManifestNode::Directory { .. }) || !self.ignore.ignores(path) {
                continue;
            }
            let name = OsStr::new(path.rsplit('/').next().unwrap_or(path));
            let is_own =
                |dir: &Dir, stat: &Stat| kind(stat) != Kind::Directory && !is_as_put(&old, path, (dir, name), stat);
            if below(&from, path, |dir| Ok(dir.stat(name)?.filter(|stat| is_own(dir, stat))))?.is_none() {
                continue;
            }
            let aside = match &aside {
                Some(aside) => aside,
                None => aside.insert(self.parent.mkdir(&self.names.gone)?),
            };
            let mut parents = Parents::new(&to);
            let (dir, _) = parents.of(path)?;
            unlocked(&to, path, || shift((dir, name), (aside, i.to_string().as_ref()), &mut ready.expected.stamps))?;
            ready.aside.push(i);
        }
        Ok(())
    }

    /// Puts back those that are aside, where `gives_way` says so of what stands in their place.
    fn put_stand_ins_back(&mut self, gives_way: impl Fn(Option<Stat>) -> bool) -> Result<()> {
        let Some(ready) = self.ready.as_mut().filter(|ready| !ready.aside.is_empty()) else { return Ok(()) };
        let (root, aside) = (self.parent.child(&self.names.next)?, self.parent.child(&self.names.gone)?);
        for i in &ready.aside {
            let (path, number, mut parents) = (&ready.manifest.entries[*i].path, i.to_string(), Parents::new(&root));
            let (dir, name) = parents.of(path)?;
            if aside.stat(&number)?.is_some() && gives_way(dir.stat(name)?) {
                unlocked(&root, path, || {
                    dir.remove_tree(name)?;
                    shift((&aside, number.as_ref()), (dir, name.as_ref()), &mut ready.expected.stamps)
                })?;
            }
        }
        Ok(())
    }

    /// Removes from the tree that is ready whatever was not published: what was lent, and what the check left there.
    ///
    /// # Errors
    /// [`crate::Error::Io`]; then the tree must not become live.
    pub(crate) fn take_back_own(&mut self) -> Result<()> {
        self.put_stand_ins_back(|_| true)?;
        let Some(ready) = &self.ready else { return Ok(()) };
        let root = self.parent.child(&self.names.next)?;
        let above = |path: &str| path.rsplit_once('/').map_or_else(String::new, |(above, _)| above.to_owned());
        let mut touched: BTreeSet<_> = ready.aside.iter().map(|i| above(&ready.manifest.entries[*i].path)).collect();
        for (path, name) in others(&root, &named(&ready.manifest))? {
            unlocked(&root, &path, || Parents::new(&root).of(&path)?.0.remove_tree(&name))?;
            touched.insert(above(&path));
        }
        touched.iter().try_for_each(|path| if path.is_empty() { root.sync() } else { root.child(path)?.sync() })
    }
}

/// Copies into `to` what programs have in `from`, as far as it is little. Returns how many paths are not there, and the first of them.
pub(crate) fn lend(
    from: &Dir,
    to: &Dir,
    reserve: u64,
    is_own: &dyn Fn(&str) -> bool,
) -> Result<Option<(usize, String)>> {
    let free = free(to, to.path(), reserve)?;
    // Each takes a block at least, so this leaves half of the inodes, too.
    let mut bytes = LENT_BYTES_MAX.min(free.bytes / 2).min((free.inodes / 2).saturating_mul(BLOCK_BYTES));
    let (mut top, mut in_top) = (String::new(), 0);
    let (mut left_out, mut first) = (0, None);
    from.roam_mount(&mut |path, dir, name, stat| {
        if !is_own(path) {
            return Ok(());
        }
        // Each by itself, so that a cache leaves room for the certificates that come after it.
        match path.strip_prefix(top.as_str()).is_some_and(|rest| rest.starts_with('/')) {
            true => in_top += 1,
            false => (top, in_top) = (path.to_owned(), 0),
        }
        let copied = in_top <= LENT_BELOW_MAX
            && make_parents(from, to, path)
                .and_then(|()| {
                    let mut parents = Parents::new(to);
                    let (into, _) = parents.of(path)?;
                    unlocked(to, path, || copy((dir, name, stat), into, &mut bytes))
                })
                .unwrap_or(false);
        if !copied {
            left_out += 1;
            first.get_or_insert_with(|| path.to_owned());
        }
        Ok(())
    })?;
    Ok(first.map(|first| (left_out, first)))
}

/// Gives a file another name. That moves its ctime, which is noted in `stamps` unless somebody else was at it.
fn shift((from, name): (&Dir, &OsStr), (to, other): (&Dir, &OsStr), stamps: &mut [Stamp]) -> Result<()> {
    let before = from.stat(name)?.as_ref().map(Stamp::of);
    from.move_to(name, to, other)?;
    if let (Some(before), Some(after)) = (before, to.stat(other)?.as_ref().map(Stamp::of))
        && after.same_data(&before)
    {
        stamps.iter_mut().filter(|stamp| **stamp == before).for_each(|stamp| *stamp = after);
    }
    Ok(())
}

/// Makes a copy under the same name, of so many bytes at most; returns whether there is one.
fn copy((dir, name, stat): (&Dir, &OsStr, &Stat), into: &Dir, bytes: &mut u64) -> Result<bool> {
    let Some(part) = name.to_str() else { return Ok(false) };
    let size = if kind(stat) == Kind::File { stat.st_size as u64 } else { 0 };
    let Some(left) = bytes.checked_sub(size.max(1).next_multiple_of(BLOCK_BYTES)) else { return Ok(false) };
    *bytes = left;
    match kind(stat) {
        Kind::Directory => {
            let made = into.mkdir(part)?;
            like(&made, (dir, part), stat)?;
            // There is more to come, and an ordinary user goes by the mode.
            made.set_mode(stat.st_mode & 0o7777 | CHANGEABLE)?;
        }
        Kind::Symlink => into.symlink(&link_target(dir, name)?, part)?,
        Kind::File => {
            let path = into.path().join(part);
            let (file, mut copy) = (dir.file(name)?, into.create(part)?);
            std::io::copy(&mut (&file).take(size), &mut copy).map_err(at("copy", &path))?;
            // Only root may give it away; others read what they could read before.
            give(&copy, stat.st_uid, stat.st_gid, &path).ok();
            LocalAccess::of(&file, &path)?.give(&copy, stat.st_mode, &path)?;
            rustix::fs::fchmod(&copy, Mode::from_raw_mode(stat.st_mode & 0o7777))
                .map_err(at("set the mode of", &path))?;
        }
        Kind::Special => return Ok(false),
    }
    Ok(true)
}

/// Returns what a tree has besides these paths, without what is below it.
fn others(root: &Dir, named: &HashSet<&str>) -> Result<Vec<(String, OsString)>> {
    let mut others: Vec<(String, OsString)> = Vec::new();
    root.roam_mount(&mut |path, _, name, _| {
        let last = others.last().and_then(|(last, _)| path.strip_prefix(last.as_str()));
        if !named.contains(path) && !last.is_some_and(|rest| rest.starts_with('/')) {
            others.push((path.to_owned(), name.to_owned()));
        }
        Ok(())
    })?;
    Ok(others)
}
