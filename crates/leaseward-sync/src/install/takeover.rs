//! Lets an operator approve the replacement of unmanaged files, through three files beside the target.
//!
//! The operator creates a *request*. The member responds with a *plan*, because only it has the rendered and decrypted
//! version. The operator copies the files, then renames the plan to an *approval*.
//!
//! Invariants:
//! - Nothing here changes the target. The ordinary switch does, with its check hook and crash recovery.
//! - A plan has the inode, size and ctime of each differing file, so an approval does not cover later edits.
//! - An approval counts only if it belongs to the agent's user.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::io::Read as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use leaseward_state::config::Manifest;
use leaseward_state::config::spec::Layout;
use rustix::fs::Stat;

use super::drift::{DriftKind, differs};
use crate::digest_of;
use crate::error::{Error, Result, at};
use crate::format::manifest::encode;
use crate::fs::dir::{Dir, Kind, Parents, is_unreachable, kind};
use crate::fs::owner::Owners;
use crate::patterns::Patterns;

const REQUEST: &str = "request";
const PLAN: &str = "plan";
const APPROVAL: &str = "approval";

/// The parts of the policy that affect a comparison.
pub(crate) type Rules<'a> = (&'a Patterns, &'a Owners);

/// How an unmanaged directory differs from a version.
// The manifest's digest, then `kind\tstamp\tpath` for each path, separated by NUL.
#[derive(Debug, PartialEq, Eq)]
pub struct TakeoverPlan(String);

impl TakeoverPlan {
    fn compute(root: &Dir, manifest: &Manifest, (ignore, owners): Rules<'_>, layout: Layout) -> Result<Self> {
        let entries = || manifest.entries.iter().filter(|entry| !ignore.ignores(&entry.path));

        // Every path counts as missing until the walk visits it.
        let mut differences: BTreeMap<_, _> =
            entries().map(|entry| (entry.path.clone(), (DriftKind::Missing, String::new()))).collect();
        let mut visit = |path: &str, dir: &Dir, name: &OsStr, stat: &Stat| -> Result<()> {
            let difference = match manifest.entry(path) {
                _ if ignore.ignores(path) => None,
                Some(entry) => {
                    differs(&entry.node, (manifest.xattrs_of(path), owners.of(path)), (dir, name), stat, None)?
                }
                None => Some(DriftKind::Extra),
            };
            differences.remove(path);
            differences.extend(difference.map(|difference| (path.to_owned(), (difference, stamp(stat)))));
            Ok(())
        };

        // The tree layout replaces the whole directory. The files layout touches only the version's paths.
        if layout == Layout::Tree {
            root.visit_all(&mut visit)?;
        } else {
            for entry in entries() {
                let mut parents = Parents::new(root);
                let (dir, name) = match parents.resolve(&entry.path) {
                    Err(error) if is_unreachable(&error) => continue,
                    resolved => resolved?,
                };
                if let Some(stat) = dir.stat(name)? {
                    visit(&entry.path, dir, name.as_ref(), &stat)?;
                }
            }
        }

        let mut records = vec![digest_of(&encode(manifest)).to_string()];
        records.extend(
            differences.iter().map(|(path, (drift_kind, stamp))| format!("{}\t{stamp}\t{path}", drift_kind.word())),
        );
        Ok(Self(records.join("\0")))
    }

    fn records(&self) -> impl Iterator<Item = (&str, &str, &str)> {
        self.0.split('\0').filter_map(|record| {
            let mut fields = record.splitn(3, '\t');
            Some((fields.next()?, fields.next()?, fields.next()?))
        })
    }

    /// Returns the [`DriftKind::word`] and the path of each difference, by ascending path.
    pub fn differences(&self) -> impl Iterator<Item = (&str, &str)> {
        self.records().map(|(drift_kind, _, path)| (drift_kind, path))
    }
}

fn stamp(stat: &Stat) -> String {
    match kind(stat) {
        // Writing an ignored file changes its directory's times.
        Kind::Directory => format!("{} {}", stat.st_ino, stat.st_mode),
        _ => format!("{} {} {}.{}", stat.st_ino, stat.st_size, stat.st_ctime, stat.st_ctime_nsec),
    }
}

/// The takeover of one directory on this machine. Its methods block on the disk.
#[derive(Debug)]
pub struct Takeover {
    parent: Dir,
    name: String,
}

impl Takeover {
    /// Opens the parent of `target`.
    ///
    /// # Errors
    /// [`Error::Io`]; [`Error::IllegalTree`] if the target has no UTF-8 name.
    pub fn of(target: &Path) -> Result<Self> {
        let target = target.canonicalize().map_err(at("resolve", target))?;
        match (target.parent(), target.file_name().and_then(OsStr::to_str)) {
            (Some(parent), Some(name)) => Ok(Self { parent: Dir::open(parent)?, name: name.to_owned() }),
            _ => Err(Error::illegal(&target, "the directory name is missing or not UTF-8")),
        }
    }

    fn file(&self, step: &str) -> String {
        format!(".{}.leaseward-takeover-{step}", self.name)
    }

    /// Requests a plan from the member at its next attempt, and withdraws any earlier approval.
    ///
    /// # Errors
    /// [`Error::Io`], [`Error::DiskFull`].
    pub fn request(&self) -> Result<()> {
        self.clear()?;
        self.parent.create(&self.file(REQUEST)).map(drop)
    }

    /// Returns the member's plan, once it has responded.
    ///
    /// # Errors
    /// [`Error::Io`].
    pub fn plan(&self) -> Result<Option<TakeoverPlan>> {
        self.parent.stat(self.file(PLAN))?.map(|_| Ok(self.read(PLAN)?.0)).transpose()
    }

    /// Allows the member to replace the files in `plan`. The caller must have a durable copy of them.
    ///
    /// # Errors
    /// [`Error::Changed`] if another takeover has replaced the plan; [`Error::Io`].
    pub fn approve(&self, plan: &TakeoverPlan) -> Result<()> {
        if self.plan()?.as_ref() != Some(plan) {
            return Err(Error::Changed { path: self.parent.path().join(&self.name) });
        }
        self.parent.rename(&self.file(PLAN), &self.file(APPROVAL))?;
        self.parent.sync()
    }

    /// Removes the request, the plan and the approval.
    ///
    /// # Errors
    /// [`Error::Io`].
    pub fn clear(&self) -> Result<()> {
        [REQUEST, PLAN, APPROVAL].into_iter().try_for_each(|step| self.parent.unlink(self.file(step)))
    }

    /// Returns a plan and the user who owns its file.
    fn read(&self, step: &str) -> Result<(TakeoverPlan, u32)> {
        let mut file = self.parent.file(self.file(step))?;
        let mut text = String::new();
        let metadata = file.read_to_string(&mut text).and_then(|_| file.metadata());
        Ok((TakeoverPlan(text), metadata.map_err(at("read", self.parent.path().join(self.file(step))))?.uid()))
    }
}

/// Writes the plan if an operator has requested one.
pub(crate) fn write_requested_plan(target: &Path, manifest: &Manifest, rules: Rules<'_>, layout: Layout) -> Result<()> {
    let Ok(takeover) = Takeover::of(target) else { return Ok(()) };
    if takeover.parent.stat(takeover.file(REQUEST))?.is_none() {
        return Ok(());
    }
    let plan = TakeoverPlan::compute(&takeover.parent.child(&takeover.name)?, manifest, rules, layout)?;
    takeover.parent.unlink(takeover.file(REQUEST))?;
    takeover.parent.write_durably(&takeover.file(PLAN), &[plan.0.as_bytes()])
}

fn approval(root: &Dir) -> Option<TakeoverPlan> {
    let (plan, owner) = Takeover::of(root.path()).ok()?.read(APPROVAL).ok()?;
    (owner == rustix::process::geteuid().as_raw()).then_some(plan)
}

/// Returns whether an operator approved replacing `root`, as it is now, with `manifest`.
pub(crate) fn allows_tree(root: &Dir, manifest: &Manifest, rules: Rules<'_>) -> Result<bool> {
    let Some(approved) = approval(root) else { return Ok(false) };
    Ok(approved == TakeoverPlan::compute(root, manifest, rules, Layout::Tree)?)
}

/// Returns whether an operator approved replacing the file or link at `path`, as it is now.
pub(crate) fn allows_file(root: &Dir, path: &str) -> bool {
    let Some(approved) = approval(root) else { return false };
    let Ok(Some(stat)) = Parents::new(root).resolve(path).and_then(|(dir, name)| dir.stat(name)) else { return false };
    kind(&stat) != Kind::Directory
        && approved.records().any(|(_, approved_stamp, at)| at == path && approved_stamp == stamp(&stat))
}
