//! A version of single files as a whole tree, for those who want to see it before it is live; and a set that was kept as whole
//! trees, or is from now on.
//!
//! Must stay true: nothing here replaces or removes a file of the set, and no content is copied; what was known to be live is
//! known under the other layout, too, so that files which somebody changed by hand meanwhile are drift and not somebody else's.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use leaseward_state::config::ManifestNode;

use super::journal::{Op, encode_version, read_version, write_durably};
use super::{InPlace, LIVE, PREVIOUS, STAGE};
use crate::SetDirs;
use crate::apply::{Applier, make_parents, refuse_others};
use crate::dir::{Dir, Parents};
use crate::error::{Error, Result};
use crate::patterns::Patterns;

/// Where a version stands as a whole, below the stage.
const WHOLE: &str = "whole";

impl InPlace {
    /// Makes a tree of what is staged: new files by another name, and links to those that stay where they are, or are programs' own.
    ///
    /// # Errors
    /// [`Error::Io`], [`Error::DiskFull`], [`Error::Changed`] if nothing is staged.
    pub(crate) fn staged_tree(&self) -> Result<PathBuf> {
        let Some(ready) = &self.ready else { return Err(Error::Changed { path: self.target.clone() }) };
        let stage = self.root()?.child(STAGE)?;
        stage.remove_tree(WHOLE)?;
        let whole = stage.mkdir(WHOLE)?;
        let put: BTreeMap<&str, u64> = ready
            .ops
            .iter()
            .filter_map(|op| match op {
                Op::Put(number, path) => Some((path.as_str(), *number)),
                _ => None,
            })
            .collect();
        let mut parents = Parents::new(&whole);
        for entry in &ready.manifest.entries {
            let (dir, name) = parents.of(&entry.path)?;
            match &entry.node {
                ManifestNode::Directory { .. } => drop(dir.mkdir(name)?),
                ManifestNode::Symlink { target } => dir.symlink(target, name)?,
                ManifestNode::File { .. } => match put.get(entry.path.as_str()) {
                    Some(number) if dir.hard_link(name, &stage, number.to_string())? => {}
                    Some(_) => return Err(Error::Changed { path: stage.path().to_owned() }),
                    None => {
                        let there = self.target.join(&entry.path);
                        let text = there.to_str().ok_or_else(|| Error::illegal(&there, "its name is not UTF-8"))?;
                        dir.symlink(text, name)?;
                    }
                },
            }
        }
        self.link_own(&whole)?;
        Ok(whole.path().to_owned())
    }

    /// Gives a tree links to what programs have written themselves and it has not.
    fn link_own(&self, whole: &Dir) -> Result<()> {
        if self.ignore.is_empty() {
            return Ok(());
        }
        let (root, mut own) = (self.root()?, Vec::<String>::new());
        root.roam_mount(&mut |path, _, _, _| {
            let is_below = |top: &str| Path::new(path).starts_with(top);
            let is_new = !is_below(STAGE) && !own.last().is_some_and(|last| is_below(last));
            if is_new && self.ignore.ignores(path) && whole.path().join(path).symlink_metadata().is_err() {
                own.push(path.to_owned());
            }
            Ok(())
        })?;
        for path in own {
            let there = self.target.join(&path);
            let linked = make_parents(&root, whole, &path).and_then(|()| {
                let mut parents = Parents::new(whole);
                let (dir, name) = parents.of(&path)?;
                dir.symlink(&there.to_string_lossy(), name)
            });
            if let Err(error) = linked {
                tracing::info!(path = %there.display(), %error, "the check will not find it");
            }
        }
        Ok(())
    }
}

/// Opens a set that is kept as single files from now on, whatever it was before.
///
/// # Errors
/// As [`InPlace::open`].
pub(crate) fn open_files(dirs: &SetDirs, ignore: &Patterns) -> Result<InPlace> {
    if Applier::was_here(dirs) {
        match Applier::open(dirs) {
            Ok(applier) => from_tree(applier, dirs)?,
            Err(error @ Error::Busy { .. }) => return Err(error),
            // Somebody else's directory, or none, stands there now.
            Err(error) => tracing::info!(%error, "what was kept as a whole tree is not known any more"),
        }
    }
    InPlace::open_beside(dirs, ignore)
}

fn from_tree(applier: Applier, dirs: &SetDirs) -> Result<()> {
    let state_dir = Dir::open(&dirs.state_dir)?;
    // Programs that did not know this left what they knew of a tree beside newer versions.
    let known = read_version(&state_dir, LIVE).map_or(0, |(version, _)| version);
    if let (Some(live), Some(manifest)) = (applier.live(), applier.live_manifest())
        && live.version > known
    {
        write_durably(&state_dir, LIVE, &encode_version(live.version, &manifest))?;
    }
    applier.hand_over()
}

/// Opens a set that is kept as whole trees from now on, whatever it was before.
///
/// # Errors
/// As [`Applier::open`]; [`Error::TargetNotOurs`] if others have files in its directory: then it stays known as single files.
pub(crate) fn open_tree(dirs: &SetDirs, ignore: &Patterns) -> Result<Applier> {
    if !dirs.state_dir.join(LIVE).exists() {
        return Applier::open_beside(dirs, ignore);
    }
    // An interrupted switch is played to its end. What one left that could not be is changed by hand, for whole trees.
    let mut files = InPlace::open_beside(dirs, ignore)?;
    let live = files.live.clone();
    files.clear_stage()?;
    if let Some((_, manifest)) = &live
        && dirs.target.is_dir()
    {
        let halves = files.halves.iter().map(|half| &half.manifest);
        refuse_others(&files.root()?, halves.chain([manifest]), ignore)?;
    }
    files.forget_halves()?;
    drop(files);
    let mut applier = Applier::open_beside(dirs, ignore)?;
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
