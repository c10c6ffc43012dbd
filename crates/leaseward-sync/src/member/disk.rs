//! One interface to an installed set, for both the tree and the files layout.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use leaseward_state::config::spec::Layout;
use leaseward_state::config::{Digest, Manifest};

use super::cache::Cache;
use super::watch_scope::{WatchFilter, WatchScope};
use crate::error::{Error, Result};
use crate::fs::location::TargetLocation;
use crate::fs::owner::Owners;
use crate::install::files::check_tree;
use crate::install::takeover;
use crate::install::tree::{Applied, Applier, Drift, InstallNeeds, Live, SetDirs, Source, stale_process};
use crate::patterns::Patterns;
use crate::progress::Progress;
use crate::{EncodedManifest, InPlace, Scanned};

/// An open set.
#[derive(Debug)]
pub(crate) enum Disk {
    Tree(Box<Applier>),
    Files(Box<InPlace>),
}

impl Disk {
    /// Opens a set, converting it if its layout has changed. `ignore` matches the paths that programs write themselves.
    pub(crate) fn open(dirs: &SetDirs, layout: Layout, ignore: &Patterns, reserve: u64) -> Result<Self> {
        Ok(match layout {
            Layout::Tree => Self::Tree(Box::new(check_tree::open_tree(dirs, ignore)?.with_reserve(reserve))),
            Layout::Files => Self::Files(Box::new(check_tree::open_files(dirs, ignore)?.with_reserve(reserve))),
        })
    }

    pub(crate) fn layout(&self) -> Layout {
        match self {
            Self::Tree(_) => Layout::Tree,
            Self::Files(_) => Layout::Files,
        }
    }

    pub(crate) fn set_rules(&mut self, ignore: Patterns, owners: Owners) {
        match self {
            Self::Tree(disk) => disk.keep(ignore, owners),
            Self::Files(disk) => disk.keep(ignore, owners),
        }
    }

    /// Sets the counter for the bytes that later staging writes.
    pub(crate) fn set_progress(&mut self, written: Arc<Progress>) {
        match self {
            Self::Tree(disk) => disk.written = written,
            Self::Files(disk) => disk.written = written,
        }
    }

    /// See [`Applier::set_rolling_back`]. The files layout retains no replaced tree, so a rollback is not special.
    pub(crate) fn set_rolling_back(&mut self, is_rolling_back: bool) {
        if let Self::Tree(disk) = self {
            disk.set_rolling_back(is_rolling_back);
        }
    }

    pub(crate) fn live(&self) -> Option<Live> {
        match self {
            Self::Tree(disk) => disk.live(),
            Self::Files(disk) => disk.live(),
        }
    }

    pub(crate) fn target(&self) -> PathBuf {
        match self {
            Self::Tree(disk) => disk.target(),
            Self::Files(disk) => disk.target().to_owned(),
        }
    }

    /// Returns whether `target` still resolves to the open directory.
    pub(crate) fn locate_target(&self, target: &Path) -> TargetLocation {
        match self {
            Self::Tree(disk) => disk.locate_target(target),
            Self::Files(disk) => disk.locate_target(target),
        }
    }

    /// Returns the live files as a source of chunks.
    pub(crate) fn live_tree(&self) -> Result<Option<Scanned>> {
        match self {
            Self::Tree(disk) => disk.live_tree(),
            Self::Files(disk) => disk.live_tree(),
        }
    }

    /// Like [`Self::live_tree`], for the files layout only. The tree layout reuses live files by itself.
    pub(crate) fn live_files(&self) -> Result<Option<Scanned>> {
        match self {
            Self::Tree(_) => Ok(None),
            Self::Files(disk) => disk.live_tree(),
        }
    }

    /// Returns the live version and its manifest.
    pub(crate) fn live_with_manifest(&self) -> Option<(Live, Arc<EncodedManifest>)> {
        let manifest = match self {
            Self::Tree(disk) => disk.live_manifest(),
            Self::Files(disk) => disk.live_manifest().map(|manifest| Arc::new(EncodedManifest::new(manifest))),
        };
        self.live().zip(manifest)
    }

    /// Like [`Self::live_with_manifest`], but with the files layout also returns the version from before an incomplete
    /// switch.
    pub(crate) fn last_complete(&self) -> Option<(Live, Arc<EncodedManifest>)> {
        match self {
            Self::Tree(_) => self.live_with_manifest(),
            Self::Files(disk) => {
                disk.last_complete().map(|(live, manifest)| (live, Arc::new(EncodedManifest::new(manifest))))
            }
        }
    }

    pub(crate) fn previous_manifest(&self) -> Option<(Live, Arc<EncodedManifest>)> {
        match self {
            Self::Tree(disk) => disk.previous_manifest(),
            Self::Files(disk) => {
                disk.previous_manifest().map(|(live, manifest)| (live, Arc::new(EncodedManifest::new(manifest))))
            }
        }
    }

    /// Returns the chunks and space for a validated manifest with the digest `name`. `is_held` tells which chunks need
    /// not be fetched.
    pub(crate) fn needs(
        &mut self,
        name: Digest,
        manifest: &Manifest,
        is_held: &dyn Fn(Digest) -> bool,
        cache: &Cache,
    ) -> Result<InstallNeeds> {
        let (target, layout) = (self.target(), self.layout());
        let (needs, rules) = match self {
            Self::Tree(disk) => (disk.plan_for(name, manifest, is_held), disk.rules()),
            Self::Files(disk) => (disk.needs_with_rollback(manifest, cache.files()), disk.rules()),
        };
        if let Err(Error::TargetNotOurs { .. }) = needs {
            takeover::write_requested_plan(&target, manifest, rules, layout)?;
        }
        needs
    }

    /// Returns whether the directory that holds the live version is still at the set's path.
    pub(crate) fn has_live_directory(&self) -> Result<bool> {
        match self {
            Self::Tree(disk) => disk.is_target_managed(),
            Self::Files(disk) => Ok(disk.live().is_some() && disk.directories().iter().any(|dir| dir.is_dir())),
        }
    }

    /// Describes a bind mount, a working directory or a watch that still shows an earlier version.
    pub(crate) fn stale_reader(&self) -> Result<Option<String>> {
        let bind = match self {
            Self::Tree(disk) => disk.stale_bind()?,
            Self::Files(disk) => disk.stale_bind()?,
        };
        bind.map_or_else(|| stale_process(&self.target()), |bind| Ok(Some(bind.stale())))
    }

    /// Returns the live version's drift. With `deep`, reads every file.
    pub(crate) fn drifts(&mut self, deep: bool) -> Result<Vec<Drift>> {
        match self {
            Self::Tree(disk) if deep => disk.verify_all(),
            Self::Tree(disk) => disk.scan(),
            Self::Files(disk) => disk.verify(),
        }
    }

    /// Frees the space of ignored files that programs have removed since the last switch, and of old trees that
    /// processes have left.
    pub(crate) fn release_removed(&mut self) -> Result<()> {
        match self {
            Self::Tree(disk) => disk.release_removed(),
            Self::Files(disk) => disk.release_removed(),
        }
    }

    /// Returns the paths to watch for drift.
    pub(crate) fn watched(&self) -> WatchScope {
        let (directories, filter) = match self {
            Self::Tree(disk) => (disk.directories(), WatchFilter::AllBut(disk.ignored().clone())),
            Self::Files(disk) => (disk.directories(), WatchFilter::Only(disk.paths())),
        };
        WatchScope { target: self.target(), directories, filter: Arc::new(filter) }
    }

    /// Stages a validated manifest whose digest is `wanted.manifest`.
    pub(crate) fn stage(
        &mut self,
        wanted: Live,
        manifest: &Arc<EncodedManifest>,
        source: &mut Source<'_>,
        cache: &Cache,
    ) -> Result<()> {
        match self {
            Self::Tree(disk) => disk.stage_validated(wanted, manifest, source),
            Self::Files(disk) => {
                let mut source = |digest| source(digest).map(|bytes| bytes.to_vec());
                disk.stage(wanted.version, manifest, &mut source, cache.files())
            }
        }
    }

    /// Returns the number of the version that is staged.
    pub(crate) fn staged(&self) -> Option<u64> {
        match self {
            Self::Tree(disk) => disk.staged().map(|(live, _)| live.version),
            Self::Files(disk) => disk.staged(),
        }
    }

    /// Returns the directory that shows the staged version as a complete tree.
    pub(crate) fn staged_tree(&self) -> Result<PathBuf> {
        match self {
            Self::Tree(disk) => {
                disk.staged().map(|(_, path)| path).ok_or_else(|| Error::Changed { path: self.target() })
            }
            Self::Files(disk) => Ok(disk.staged_tree()),
        }
    }

    /// Prepares the staged version for the check hook by copying the ignored files into it. The files layout first
    /// builds a complete tree. Returns the number of paths left out and the first of them, if there are any.
    pub(crate) fn add_ignored_for_check(&mut self) -> Result<Option<(usize, String)>> {
        match self {
            Self::Tree(disk) => disk.add_ignored_for_check(),
            Self::Files(disk) => disk.build_check_tree(),
        }
    }

    /// Restores the staged version to its published content after the check hook.
    pub(crate) fn undo_check_changes(&mut self) -> Result<()> {
        match self {
            Self::Tree(disk) => disk.undo_check_changes(),
            Self::Files(disk) => disk.remove_check_tree(),
        }
    }

    /// Returns whether the staged tree can be mounted over the target for a check, because it hides no unmanaged files.
    pub(crate) fn can_mount_over_target(&self) -> bool {
        matches!(self, Self::Tree(_))
    }

    pub(crate) fn switch(&mut self) -> Result<Applied> {
        match self {
            Self::Tree(disk) => disk.switch(),
            Self::Files(disk) => disk.switch(),
        }
    }

    /// Makes the staged version live without touching a file. It must have the live version's manifest.
    pub(crate) fn renumber(&mut self) -> Result<()> {
        match self {
            Self::Tree(disk) => disk.renumber(),
            Self::Files(disk) => disk.renumber(),
        }
    }

    /// Does the cleanup that the last switch deferred. Returns `false` if a live file may have been modified meanwhile.
    pub(crate) fn finish(&mut self) -> Result<bool> {
        match self {
            Self::Tree(disk) => disk.finish().map(|()| disk.is_verified()),
            Self::Files(disk) => {
                disk.finish();
                Ok(!disk.was_kept)
            }
        }
    }

    /// Discards the staged version, unless it is `version`.
    pub(crate) fn unstage_other(&mut self, version: u64) -> Result<()> {
        if self.staged().is_some_and(|staged| staged != version) { self.unstage() } else { Ok(()) }
    }

    pub(crate) fn unstage(&mut self) -> Result<()> {
        match self {
            Self::Tree(disk) => disk.unstage(),
            Self::Files(disk) => disk.unstage(),
        }
    }
}
