//! Presents a staged in-place version as a complete tree for the check hook, and converts sets between layouts.
//!
//! Invariants:
//! - No file of the set is replaced or removed here.
//! - A check's writes never reach ignored files.
//! - The live version stays known after a layout change, so locally edited files count as drift and not as unmanaged.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use leaseward_state::config::{ManifestEntry, ManifestNode};

use super::journal::{Op, encode_version, read_version, write_durably};
use super::{InPlace, LIVE, PREVIOUS, STAGE};
use crate::SetDirs;
use crate::error::{Error, Result};
use crate::fs::dir::{Dir, Kind, Parents, kind};
use crate::install::tree::{Applier, copy_ignored, refuse_unmanaged_files};
use crate::patterns::Patterns;

/// The subdirectory of the staging directory that shows the version as a complete tree.
const CHECK_TREE: &str = "whole";

impl InPlace {
    /// Returns the path of the tree that [`InPlace::build_check_tree`] builds.
    pub(crate) fn staged_tree(&self) -> PathBuf {
        self.target.join(STAGE).join(CHECK_TREE)
    }

    /// Builds a complete tree of the staged version: hard links to new files, symbolic links to unchanged ones, and
    /// copies of ignored files. Returns the number of ignored paths left out and the first of them, if there are any.
    ///
    /// # Errors
    /// [`Error::Io`], [`Error::DiskFull`], [`Error::Changed`] if nothing is staged.
    pub(crate) fn build_check_tree(&self) -> Result<Option<(usize, String)>> {
        let Some(ready) = &self.ready else { return Err(Error::Changed { path: self.target.clone() }) };
        let root = self.root()?;
        let stage = root.child(STAGE)?;
        stage.remove_tree(CHECK_TREE)?;
        let check_tree = stage.mkdir(CHECK_TREE)?;

        let staged_numbers: BTreeMap<&str, u64> = ready
            .ops
            .iter()
            .filter_map(|op| match op {
                Op::Put(number, path) => Some((path.as_str(), *number)),
                _ => None,
            })
            .collect();

        let mut parents = Parents::new(&check_tree);
        let show = |entry: &ManifestEntry| {
            let (dir, name) = parents.resolve(&entry.path)?;
            match (&entry.node, staged_numbers.get(entry.path.as_str())) {
                (ManifestNode::Directory { .. }, _) => dir.mkdir(name).map(drop),
                (ManifestNode::Symlink { target }, _) => dir.symlink(target, name),
                (_, Some(number)) if dir.hard_link(name, &stage, number.to_string())? => Ok(()),
                (_, Some(_)) => Err(Error::Changed { path: stage.path().to_owned() }),
                (_, None) => {
                    let live_path = self.target.join(&entry.path);
                    dir.symlink(
                        live_path.to_str().ok_or_else(|| Error::illegal(&live_path, "the name is not UTF-8"))?,
                        name,
                    )
                }
            }
        };
        let (ignored, others): (Vec<_>, Vec<_>) = ready.manifest.entries.iter().partition(|entry| {
            let is_unchanged = !matches!(entry.node, ManifestNode::Directory { .. })
                && !staged_numbers.contains_key(entry.path.as_str());
            is_unchanged && self.ignore.ignores(&entry.path)
        });
        others.into_iter().try_for_each(show)?;

        // Ignored files are copied, so that the check hook cannot write to a running program's files.
        if self.ignore.is_empty() {
            return Ok(None);
        }
        let is_missing = |path: &str| check_tree.path().join(path).symlink_metadata().is_err();
        let is_ignored =
            |path: &str| !Path::new(path).starts_with(STAGE) && self.ignore.ignores(path) && is_missing(path);
        let omitted = copy_ignored(&root, &check_tree, self.reserve, &is_ignored)?;
        // Use an empty file where the copy failed: a link would let the check write to the original.
        for entry in ignored.into_iter().filter(|entry| is_missing(&entry.path)) {
            let (dir, name) = parents.resolve(&entry.path)?;
            dir.create(name)?;
        }
        self.point_links_out(&check_tree)?;
        Ok(omitted)
    }

    /// Repairs ignored symbolic links that lead out of the set or to unmanaged files. They would dangle in this tree,
    /// which is at another path.
    fn point_links_out(&self, check_tree: &Dir) -> Result<()> {
        check_tree.visit_mount(&mut |path, dir, name, stat| {
            let live_path = self.target.join(path);
            let is_ignored = kind(stat) == Kind::Symlink && self.ignore.ignores(path);
            if let (true, Some(name), Some(text)) = (is_ignored, name.to_str(), live_path.to_str())
                && !check_tree.path().join(path).exists()
                && live_path.canonicalize().is_ok_and(|to| self.is_unmanaged(&to))
            {
                dir.unlink(name)?;
                dir.symlink(text, name)?;
            }
            Ok(())
        })
    }

    /// Returns whether a path is neither managed nor ignored. For those two kinds, the check must see the staged file
    /// or a copy instead.
    fn is_unmanaged(&self, path: &Path) -> bool {
        let Some(inside) = path.strip_prefix(&self.target).ok().and_then(Path::to_str) else { return true };
        !self.ignore.ignores(inside) && self.live.as_ref().is_none_or(|(_, live)| live.entry(inside).is_none())
    }

    /// Removes the tree that [`InPlace::build_check_tree`] built, including the copies.
    ///
    /// # Errors
    /// [`Error::Io`].
    pub(crate) fn remove_check_tree(&self) -> Result<()> {
        self.root()?.child(STAGE)?.remove_tree(CHECK_TREE)
    }
}

/// Opens a set with the files layout, converting it from the tree layout if necessary.
///
/// # Errors
/// As [`InPlace::open`].
pub(crate) fn open_files(dirs: &SetDirs, ignore: &Patterns) -> Result<InPlace> {
    if Applier::has_state(dirs) {
        match Applier::open_with_ignored(dirs, ignore) {
            Ok(applier) => from_tree(applier, dirs)?,
            Err(error @ Error::Busy { .. }) => return Err(error),
            // The target is missing or has been replaced.
            Err(error) => tracing::info!(%error,
                "cannot read the set's tree layout state; continuing with the files layout"),
        }
    }
    InPlace::open_with_ignored(dirs, ignore)
}

fn from_tree(applier: Applier, dirs: &SetDirs) -> Result<()> {
    let state_dir = Dir::open(&dirs.state_dir)?;
    // Earlier releases did not convert layouts, so the tree layout's state may be older than the files layout's.
    let recorded_version = read_version(&state_dir, LIVE).map_or(0, |(version, _)| version);
    if let (Some(live), Some(manifest)) = (applier.live(), applier.live_manifest())
        && live.version > recorded_version
    {
        write_durably(&state_dir, LIVE, &encode_version(live.version, &manifest))?;
    }
    // The files layout has durably recorded the version, so the tree layout's state can go.
    applier.hand_over()
}

/// Opens a set with the tree layout, converting it from the files layout if necessary.
///
/// # Errors
/// As [`Applier::open`]; [`Error::TargetNotOurs`] if the directory holds unmanaged files. The set then keeps the files
/// layout.
pub(crate) fn open_tree(dirs: &SetDirs, ignore: &Patterns) -> Result<Applier> {
    if !dirs.state_dir.join(LIVE).exists() {
        return Applier::open_with_ignored(dirs, ignore);
    }

    // Opening replays an interrupted switch. If that fails, the tree layout treats the mixed files as drift.
    let mut files = InPlace::open_with_ignored(dirs, ignore)?;
    let live = files.live.clone();
    files.clear_stage()?;
    if let Some((_, manifest)) = &live
        && dirs.target.is_dir()
    {
        let interrupted = files.interrupted.iter().map(|switch| &switch.manifest);
        refuse_unmanaged_files(&files.root()?, interrupted.chain([manifest]), ignore)?;
    }
    files.clear_interrupted()?;
    drop(files);

    // Record the version for the tree layout before deleting the old records, so that a crash cannot lose it.
    let mut applier = Applier::open_with_ignored(dirs, ignore)?;
    if let Some((version, manifest)) = live {
        applier.take_over(version, manifest)?;
    }
    let state_dir = Dir::open(&dirs.state_dir)?;
    for name in [LIVE, PREVIOUS] {
        state_dir.unlink(name)?;
    }
    state_dir.sync()?;
    Ok(applier)
}
