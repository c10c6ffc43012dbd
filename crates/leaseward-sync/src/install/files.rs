//! The files layout: replaces individual files in place.
//!
//! This suits directories shared with unmanaged files, and programs that cannot follow a directory exchange. Unlike
//! with [`crate::Applier`], readers may briefly see a mix of old and new files.
//!
//! Invariants:
//! - All new files and a journal are durable before the first file is replaced. Opening the set after a crash replays
//!   the journal, which leaves the old or the new version.
//! - If a step fails, the earlier ones are undone. If that fails too, no version is live until one is completely
//!   installed. Staged files stay untouched while a journal refers to them, and files that the journal may have
//!   installed count as managed.
//! - Unmanaged files are never replaced or removed.
//! - If a file changed after it was examined, the version is staged again.
//! - Drifted files are backed up before a version replaces them.
//! - Owner-only files, such as secrets, are never copied to the state directory.

mod baseline;
pub(crate) mod check_tree;
mod interrupted;
pub(crate) mod journal;
mod plan;
mod runner;
mod undo;

use std::collections::{BTreeSet, HashSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use leaseward_state::config::{Digest, Manifest, ManifestEntry, ManifestNode};

use self::baseline::Baseline;
use self::journal::{
    Op, SwitchJournal, encode_paths, encode_version, journal, read_journal, read_paths, read_version, write_durably,
};
use self::plan::{StoredBytes, read_intact_chunk, refuse_mounts};
use self::runner::JournalRunner;
use self::undo::Undo;
use crate::error::{Error, Result, at};
use crate::format::frame;
use crate::format::manifest::{check_with, encode};
use crate::format::tables::DigestMap;
use crate::fs::binds::{self, Bind};
use crate::fs::dir::{Dir, Parents, is_unreachable};
use crate::fs::location::{TargetLocation, identity};
use crate::fs::owner::{Owner, Owners};
use crate::fs::{space, times};
use crate::install::found::{self, EditedFile};
use crate::install::tree::{Drift, DriftKind, Live, Lock, Stamp, differs, remove_unused};
use crate::limits::{DRIFTS_MAX, RESERVE_BYTES};
use crate::patterns::Patterns;
use crate::progress::Progress;
use crate::{Applied, BlobStore, SetDirs, Space, digest_of};

/// The staging directory. It is inside the target, so that it is on the same file system.
const STAGE: &str = ".leaseward-stage";
const JOURNAL: &str = "journal";
pub(crate) const LIVE: &str = "live.files";
const PREVIOUS: &str = "previous.files";
/// The file that lists drifted paths which a version dropped but left in place.
const LEFT_IN_PLACE: &str = "left";

/// Applies versions of one set file by file. Its methods block on the disk. One process at a time: it holds a lock.
#[derive(Debug)]
pub struct InPlace {
    target: PathBuf,
    /// The [`identity`] of the target's parent when the set was opened.
    parent_id: Option<(u64, u64)>,
    state_dir: Dir,
    live: Option<(u64, Manifest)>,
    ready: Option<StagedFiles>,
    /// Progress of writing the files that are being staged.
    pub(crate) written: Arc<Progress>,
    ignore: Patterns,
    owners: Owners,
    reserve: u64,
    /// The chunks of replaced owner-only files. They stay in memory, because a secret is never copied to the cache.
    rollback_chunks: RollbackChunks,
    /// Interrupted switches, oldest first. Files at their paths may have been installed by them.
    interrupted: Vec<SwitchJournal>,
    /// The paths of interrupted switches. Their directory entries may not be durable, and retrying a failed sync would
    /// prove nothing.
    unsynced_paths: BTreeSet<String>,
    /// Drifted paths that a version dropped, but that were left in place because they could not be backed up. A later
    /// version that has such a path may replace it.
    left_in_place: BTreeSet<String>,
    /// Whether the newest interrupted switch is still the journal, which the next open replays unless another version
    /// is staged first.
    is_journaled: bool,
    /// Whether the last switch changed no file. The files may then have been edited since the version was staged.
    pub(crate) was_kept: bool,
    _lock: Lock,
}

/// A version whose new files are staged.
#[derive(Debug)]
struct StagedFiles {
    version: u64,
    manifest: Manifest,
    ops: Vec<Op>,
    done: Applied,
    /// The metadata of the affected paths at staging.
    staged_metadata: Baseline,
    /// Drifted files that the switch replaces or removes.
    drifted: Vec<EditedFile>,
    /// Drifted paths that the switch leaves in place; see [`InPlace::left_in_place`].
    left_in_place: BTreeSet<String>,
}

/// Chunks held in memory for a rollback, and their total size.
#[derive(Debug, Default)]
struct RollbackChunks {
    chunks: DigestMap<Vec<u8>>,
    bytes: u64,
}

impl InPlace {
    /// Returns the `ignore` patterns and the owners.
    pub(crate) fn rules(&self) -> super::takeover::Rules<'_> {
        (&self.ignore, &self.owners)
    }

    /// Returns a bind mount of a file that has been replaced.
    pub(crate) fn stale_bind(&self) -> Result<Option<Bind>> {
        let is_managed = |path: &str| {
            !self.ignore.ignores(path) && self.live.as_ref().is_some_and(|(_, live)| live.entry(path).is_some())
        };
        Ok(binds::below(&self.target)?.into_iter().find(|bind| {
            bind.source.starts_with(STAGE) || bind.is_deleted && is_managed(&bind.source.to_string_lossy())
        }))
    }

    /// Opens a set and completes an interrupted switch.
    ///
    /// # Errors
    /// [`Error::Busy`] if another process has it open, [`Error::Io`], [`Error::DiskFull`].
    pub fn open(dirs: &SetDirs) -> Result<Self> {
        Self::open_with_ignored(dirs, &Patterns::default())
    }

    /// Like [`InPlace::open`], with the set's ignored paths. Recovery needs them, because programs may have written
    /// those paths since the crash.
    pub(crate) fn open_with_ignored(dirs: &SetDirs, ignore: &Patterns) -> Result<Self> {
        std::fs::create_dir_all(&dirs.target).map_err(at("create directory", &dirs.target))?;
        std::fs::create_dir_all(&dirs.state_dir).map_err(at("create directory", &dirs.state_dir))?;
        let lock = Lock::take(&dirs.state_dir.join("lock"))?;
        let target = dirs.target.canonicalize().map_err(at("resolve", &dirs.target))?;
        let state_dir = Dir::open(&dirs.state_dir)?;

        let mut this = Self {
            parent_id: target.parent().and_then(identity),
            target,
            state_dir,
            live: None,
            ready: None,
            written: Arc::default(),
            ignore: ignore.clone(),
            owners: Owners::default(),
            reserve: RESERVE_BYTES,
            rollback_chunks: RollbackChunks::default(),
            interrupted: Vec::new(),
            unsynced_paths: BTreeSet::new(),
            left_in_place: BTreeSet::new(),
            is_journaled: false,
            was_kept: false,
            _lock: lock,
        };

        // Load the recorded state before the replay, which uses it to tell managed files from unmanaged ones.
        this.live = read_version(&this.state_dir, LIVE);
        this.left_in_place = read_paths(&this.state_dir, LEFT_IN_PLACE);
        this.read_interrupted()?;
        if let Some(switch) = read_journal(&this.state_dir, JOURNAL) {
            let (target, version) = (this.target.display().to_string(), switch.version);
            tracing::info!(target, version, "resuming an interrupted switch");
            if let Err(error) = this.resume(&switch) {
                tracing::warn!(target, version, %error,
                    "cannot resume the interrupted switch; no version is complete until the next apply");
                this.mark_interrupted(switch);
            }
        }

        // A journal that could not be replayed still needs its staged files.
        if !this.is_journaled {
            this.root()?.remove_tree(STAGE)?;
        }
        Ok(this)
    }

    /// Sets the number of bytes that an apply must leave free.
    #[must_use]
    pub fn with_reserve(self, bytes: u64) -> Self {
        Self { reserve: bytes, ..self }
    }

    /// Sets the ignored paths and the owners for later applies. Changing the owners discards the staged version.
    pub fn keep(&mut self, ignore: Patterns, owners: impl Into<Owners>) {
        let owners = owners.into();
        self.ignore = ignore;
        if self.owners != owners {
            self.owners = owners;
            if let Err(error) = self.unstage() {
                tracing::warn!(target = %self.target.display(), %error,
                    "cannot discard the staged version after an owner change");
            }
        }
    }

    /// Returns the live version, or `None` after an incomplete switch.
    #[must_use]
    pub fn live(&self) -> Option<Live> {
        let complete = self.live.as_ref().filter(|_| self.interrupted.is_empty());
        complete.map(|(version, manifest)| Live { version: *version, manifest: digest_of(&encode(manifest)) })
    }

    /// Returns the manifest of the last completely installed version, even after an incomplete switch.
    #[must_use]
    pub fn live_manifest(&self) -> Option<Manifest> {
        self.live.as_ref().map(|(_, manifest)| manifest.clone())
    }

    /// Returns the last completely installed version and its manifest, even after an incomplete switch.
    pub(crate) fn last_complete(&self) -> Option<(Live, Manifest)> {
        let (version, manifest) = self.live.clone()?;
        Some((Live { version, manifest: digest_of(&encode(&manifest)) }, manifest))
    }

    /// Returns the previous version and its manifest.
    #[must_use]
    pub fn previous_manifest(&self) -> Option<(Live, Manifest)> {
        let (version, manifest) = read_version(&self.state_dir, PREVIOUS)?;
        Some((Live { version, manifest: digest_of(&encode(&manifest)) }, manifest))
    }

    /// Returns the live files as a source of chunks.
    ///
    /// # Errors
    /// [`Error::Io`].
    pub fn live_tree(&self) -> Result<Option<crate::Scanned>> {
        match &self.live {
            Some((_, manifest)) => Ok(Some(crate::Scanned::from_manifest(
                Arc::new(crate::EncodedManifest::new(manifest.clone())),
                self.root()?,
            ))),
            None => Ok(None),
        }
    }

    /// Returns the directories that hold files of the set, for the drift watcher.
    #[must_use]
    pub fn directories(&self) -> Vec<PathBuf> {
        let Some((_, manifest)) = &self.live else { return Vec::new() };
        let parent_of = |entry: &ManifestEntry| entry.path.rsplit_once('/').map(|(parent, _)| parent.to_owned());
        let parents: BTreeSet<_> = manifest.entries.iter().map(parent_of).collect();
        parents
            .into_iter()
            .map(|parent| parent.map_or(self.target.clone(), |parent| self.target.join(parent)))
            .collect()
    }

    /// Returns the live version's paths and their parent directories, except ignored paths.
    pub(crate) fn paths(&self) -> HashSet<String> {
        let entries = self.live.iter().flat_map(|(_, manifest)| &manifest.entries);
        let managed = entries.map(|entry| entry.path.as_str()).filter(|path| !self.ignore.ignores(path));
        let ends = |path: &str| path.match_indices('/').map(|(end, _)| end).chain([path.len()]).collect::<Vec<_>>();
        managed.flat_map(|path| ends(path).into_iter().map(|end| path[..end].to_owned())).collect()
    }

    /// Discards the staged version.
    ///
    /// # Errors
    /// [`Error::Io`].
    pub fn unstage(&mut self) -> Result<()> {
        match self.ready.take() {
            Some(_) => self.clear_stage(),
            None => Ok(()),
        }
    }

    /// Returns the path of the set's directory.
    #[must_use]
    pub fn target(&self) -> &Path {
        &self.target
    }

    /// Returns whether `target`, the path that the set was opened with, still resolves to the set's directory. This
    /// layout keeps no directory open, so it uses whichever one is at the resolved path.
    pub(crate) fn locate_target(&self, target: &Path) -> TargetLocation {
        let is_missing = matches!(self.target.try_exists(), Ok(false));
        if !is_missing && identity(target) == identity(&self.target) {
            return TargetLocation::Unchanged;
        }
        let is_removed = is_missing && self.target.parent().and_then(identity) == self.parent_id;
        if is_removed || self.live.is_none() { TargetLocation::Reopenable } else { TargetLocation::Displaced }
    }

    /// Returns how the files of the live version differ from it. Other files in the directory are not examined.
    ///
    /// # Errors
    /// [`Error::Io`].
    pub fn verify(&self) -> Result<Vec<Drift>> {
        let Some((_, manifest)) = &self.live else { return Ok(Vec::new()) };
        let root = self.root()?;
        let mut drifts = Vec::new();
        for entry in &manifest.entries {
            if self.ignore.ignores(&entry.path) || drifts.len() >= DRIFTS_MAX {
                continue;
            }
            if let Some(kind) = difference(&root, entry, manifest, self.owners.of(&entry.path))? {
                let mut drift = Drift::new(&entry.path, kind);
                if let Ok(stat) = std::fs::symlink_metadata(self.target.join(&entry.path))
                    && kind != DriftKind::Missing
                {
                    use std::os::unix::fs::MetadataExt as _;
                    drift.owner = Some(stat.uid());
                    drift.at = u64::try_from(stat.ctime() * 1000).ok();
                }
                drifts.push(drift);
            }
        }
        Ok(drifts)
    }

    /// Returns the chunks of the files that must be written and the disk space for them, and checks that the space is
    /// free.
    ///
    /// # Errors
    /// [`Error::NotEnoughSpace`], [`Error::TargetNotOurs`], [`Error::OtherFileSystem`], [`Error::IllegalTree`],
    /// [`Error::Io`].
    pub fn needs(&self, manifest: &Manifest) -> Result<crate::InstallNeeds> {
        check_with(manifest, self.ignore.links)?;
        if manifest.entry(STAGE).is_some() {
            return Err(Error::illegal(self.target.join(STAGE), "the name is reserved for the staging directory"));
        }
        let root = self.root()?;
        let mut needs = crate::InstallNeeds::default();
        let mut seen = BTreeSet::new();
        for entry in self.changed(&root, manifest)? {
            needs.space.inodes += 1;
            needs.space.bytes += crate::limits::BLOCK_BYTES;
            if let ManifestNode::File { size, chunks, .. } = &entry.node {
                needs.space.bytes += *size;
                needs.fetch.extend(chunks.iter().filter(|chunk| seen.insert(chunk.digest)));
            }
        }
        space::fits(needs.space, &root, self.reserve)?;
        needs.fetch.sort_unstable_by_key(|chunk| chunk.digest);
        Ok(needs)
    }

    /// Like [`InPlace::needs`], plus the space for the rollback data in `cache`. If the uncompressed data would not
    /// fit, it is compressed to find its real size.
    pub(crate) fn needs_with_rollback(&self, manifest: &Manifest, cache: &BlobStore) -> Result<crate::InstallNeeds> {
        let mut needs = self.needs(manifest)?;
        let root = self.root()?;
        let stage_space = needs.space;
        let fits = |stored: &StoredBytes<'_>| {
            let rollback_space = self.rollback_space(manifest, cache, stored);
            if !root.is_on_device_of(cache.root())? {
                return space::fits(rollback_space, cache.root(), self.reserve).map(|()| stage_space);
            }
            let both = Space {
                bytes: stage_space.bytes + rollback_space.bytes,
                inodes: stage_space.inodes + rollback_space.inodes,
            };
            space::fits(both, &root, self.reserve).map(|()| both)
        };
        let packed = |path: &str, offset, chunk| {
            let plain = read_intact_chunk(&root, path, offset, chunk).ok()??;
            Some(frame::pack(&plain).ok()?.len() as u64)
        };
        needs.space = fits(&|_, _, chunk| Some(chunk.size.into())).or_else(|_| fits(&packed))?;
        Ok(needs)
    }

    /// Writes the new files of `manifest` durably to the staging directory without replacing anything. Saves the
    /// content to be replaced in `cache` for a rollback.
    ///
    /// # Errors
    /// As [`InPlace::needs`]; [`Error::BlobCorrupt`]; [`Error::DiskFull`]; any error from `source`.
    pub fn stage(
        &mut self,
        version: u64,
        manifest: &Manifest,
        source: &mut dyn FnMut(Digest) -> Result<Vec<u8>>,
        cache: &BlobStore,
    ) -> Result<()> {
        if self.ready.as_ref().is_some_and(|ready| (ready.version, &ready.manifest) == (version, manifest)) {
            return Ok(());
        }

        self.ready = None;

        // Check before clearing the staging directory, so that a refused version leaves a pending journal replayable.
        self.needs(manifest)?;
        self.clear_stage()?;
        let root = self.root()?;
        let stage = root.mkdir(STAGE)?;

        // If this is a rollback, the previous version's owner-only files come from these chunks.
        let held = std::mem::take(&mut self.rollback_chunks);
        let mut source = |digest| held.chunks.get(&digest).cloned().map_or_else(|| source(digest), Ok);
        let staged = self.stage_into(&root, &stage, version, manifest, &mut source, cache);
        match staged {
            Ok(ready) => {
                self.ready = Some(ready);
                if !self.interrupted.is_empty() {
                    // Files that the failed switch replaced now exist only in these chunks.
                    self.rollback_chunks.bytes += held.bytes;
                    self.rollback_chunks.chunks.extend(held.chunks);
                }
            }
            Err(error) => {
                // A second attempt at the rollback needs them again, and they may exist nowhere else.
                self.rollback_chunks = held;
                self.clear_stage()?;
                return Err(error);
            }
        }
        Ok(())
    }

    /// Returns the number of the version that is staged.
    #[must_use]
    pub fn staged(&self) -> Option<u64> {
        self.ready.as_ref().map(|ready| ready.version)
    }

    /// Moves the staged files into place.
    ///
    /// # Errors
    /// [`Error::Io`], [`Error::DiskFull`]: the old version is restored. If that fails too, no version is live, and
    /// reopening the set completes the new one, unless another is staged first. [`Error::Changed`] if nothing is
    /// staged, or if a file of the set was modified since staging; [`Error::OtherFileSystem`] if a path is mounted
    /// over. The next [`InPlace::stage`] then checks every file.
    pub fn switch(&mut self) -> Result<Applied> {
        let Some(StagedFiles { version, manifest, ops, done, staged_metadata, drifted, left_in_place }) =
            self.ready.take()
        else {
            return Err(Error::Changed { path: self.target.clone() });
        };
        let root = self.root()?;

        // Back up drifted files before any is replaced. Without a step, an edit made since staging simply stays.
        self.was_kept = ops.is_empty();
        let prepared = found::save(&root, &drifted, &self.state_dir, &self.target)
            .and_then(|()| self.record_left_in_place(left_in_place))
            // Check after the backup, so that a file edited during the copy makes the version be staged again.
            .and_then(|()| refuse_mounts(&root, &ops))
            .and_then(|()| if ops.is_empty() { Ok(()) } else { staged_metadata.check(&root) })
            .and_then(|()| advance_times(&root, &ops))
            // This comes after the check, because its hard links change ctime.
            .and_then(|()| Undo::prepare(root, &ops));
        let undo = prepared.or_else(|error| self.clear_stage().and(Err(error)))?;

        // The journal must be durable before the first file is replaced, so that a crash leads to the new version.
        let switch = SwitchJournal { version, manifest, ops };
        if let Err(error) = write_durably(&self.state_dir, JOURNAL, &journal(&switch)) {
            // The rename may have succeeded before the failure, and then the next open replays the journal.
            if !self.state_dir.stat(JOURNAL).is_ok_and(|stat| stat.is_none()) {
                self.mark_interrupted(switch);
            }
            return Err(error);
        }

        // Readers may see a mix of versions until the steps are complete or undone.
        let Err(error) = self.run_journal(&switch) else { return Ok(done) };

        let is_undone = self.undo(&undo, &switch).inspect_err(|error| {
            tracing::error!(target = %self.target.display(), %error,
                "cannot undo the failed switch; the files are mixed until a version can be installed");
        });
        if is_undone.unwrap_or(false) {
            self.clear_stage()?;
        } else {
            self.mark_interrupted(switch);
        }
        Err(error)
    }

    /// Gives the live files the number of the staged version, which has the same manifest. Their drift stays.
    pub(crate) fn renumber(&mut self) -> Result<()> {
        let live = self.live.as_ref().filter(|_| self.interrupted.is_empty());
        if let Some(ready) = self.ready.as_mut().filter(|ready| live.is_some_and(|(_, live)| *live == ready.manifest)) {
            ready.ops.clear();
            ready.drifted.clear();
        }
        self.switch().map(drop)
    }

    /// Removes the trees that the tree layout kept for processes which have since left them.
    pub(crate) fn release_removed(&self) -> Result<()> {
        remove_unused(&self.target, &self.state_dir, &self.ignore)
    }

    /// Restores the old version after a failed switch. Returns `false` if the old version was incomplete, or the new
    /// one is already recorded.
    fn undo(&mut self, undo: &Undo, switch: &SwitchJournal) -> Result<bool> {
        let is_recorded = read_version(&self.state_dir, LIVE) != self.live || self.state_dir.stat(JOURNAL)?.is_none();
        if is_recorded || !self.interrupted.is_empty() {
            return Ok(false);
        }
        undo.run(&switch.ops)?;
        self.clear_interrupted().map(|()| true)
    }

    /// Durably records the drifted paths that a version leaves in place.
    fn record_left_in_place(&mut self, left_in_place: BTreeSet<String>) -> Result<()> {
        if left_in_place.is_subset(&self.left_in_place) {
            return Ok(());
        }
        self.left_in_place.extend(left_in_place);
        write_durably(&self.state_dir, LEFT_IN_PLACE, &encode_paths(&self.left_in_place))
    }

    /// Replays a journal after a crash. The files may have changed since, so this first verifies the staged files and
    /// backs up new drift.
    fn resume(&mut self, switch: &SwitchJournal) -> Result<()> {
        let root = self.root()?;
        JournalRunner::new(&root, &switch.manifest, None, &self.owners).verify_staged(&switch.ops)?;
        found::save(&root, &self.drifted_since(&root, switch)?, &self.state_dir, &self.target)?;
        self.run_journal(switch)
    }

    /// Runs every step, records the version as live, and deletes the journal.
    fn run_journal(&mut self, switch: &SwitchJournal) -> Result<()> {
        let root = self.root()?;
        let before = self.live.as_ref().map(|(_, manifest)| manifest);
        JournalRunner::new(&root, &switch.manifest, before, &self.owners).run(&switch.ops)?;

        // The files are durable, so the version can be recorded. `PREVIOUS` goes first, because overwriting `LIVE`
        // loses the old manifest. The journal goes last, so that a crash in between replays it.
        if let Some((before, tree)) = &self.live
            && *before != switch.version
        {
            write_durably(&self.state_dir, PREVIOUS, &encode_version(*before, tree))?;
        }
        write_durably(&self.state_dir, LIVE, &encode_version(switch.version, &switch.manifest))?;
        self.clear_interrupted()?;
        self.live = Some((switch.version, switch.manifest.clone()));

        // The version is live. The rest is cleanup, and cannot fail the switch.
        let count_before = self.left_in_place.len();
        self.left_in_place.retain(|path| switch.manifest.entry(path).is_none());
        if self.left_in_place.len() < count_before
            && let Err(error) = write_durably(&self.state_dir, LEFT_IN_PLACE, &encode_paths(&self.left_in_place))
        {
            tracing::warn!(target = %self.target.display(), %error,
                "cannot update the record of drifted files left in place");
        }
        if let Err(error) = root.remove_tree(STAGE) {
            tracing::warn!(target = %self.target.display(), %error, "cannot remove the staging directory");
        }
        Ok(())
    }

    /// Drops the rollback data held in memory, once the live version is final.
    pub fn finish(&mut self) {
        self.rollback_chunks = RollbackChunks::default();
    }

    fn root(&self) -> Result<Dir> {
        Dir::open(&self.target)
    }
}

/// Gives each staged file a newer time than the file that it replaces.
fn advance_times(root: &Dir, ops: &[Op]) -> Result<()> {
    let (stage, mut parents) = (root.child(STAGE)?, Parents::new(root));
    for op in ops {
        if let Op::Put(number, path) = op
            && let Ok(Some(replaced)) = parents.resolve(path).and_then(|(dir, name)| dir.stat(name))
        {
            times::set_newer(&stage, &number.to_string(), Stamp::from_stat(&replaced).mtime);
        }
    }
    Ok(())
}

/// Returns how the file at an entry's path differs from the entry, if it does.
fn difference(
    root: &Dir,
    entry: &ManifestEntry,
    manifest: &Manifest,
    owner: Option<Owner>,
) -> Result<Option<DriftKind>> {
    let attributes = (manifest.xattrs_of(&entry.path), owner);
    let mut parents = Parents::new(root);
    let (dir, name) = match parents.resolve(&entry.path) {
        // A parent directory is missing, inaccessible or no longer a directory.
        Err(error) if is_unreachable(&error) => return Ok(Some(DriftKind::Missing)),
        result => result?,
    };
    match dir.stat(name)? {
        None => Ok(Some(DriftKind::Missing)),
        Some(stat) => match differs(&entry.node, attributes, (dir, name.as_ref()), &stat, None) {
            // The file's permissions now shut out an unprivileged agent.
            Err(Error::Io { source, .. }) if source.kind() == std::io::ErrorKind::PermissionDenied => {
                Ok(Some(DriftKind::Mode))
            }
            result => result,
        },
    }
}

#[cfg(test)]
#[path = "files/full_tests.rs"]
mod full_tests;
#[cfg(test)]
#[path = "files/interrupted_tests.rs"]
mod interrupted_tests;
#[cfg(test)]
#[path = "files_tests.rs"]
mod tests;
