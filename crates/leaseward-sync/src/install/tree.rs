//! The tree layout: installs a version by exchanging two directories atomically.
//!
//! Invariants:
//! - The live path holds the complete old or new version at all times, including after a crash.
//! - A version is durable before it is live.
//! - Anything that is not provably managed by Leaseward is left alone.
//!
//! An apply plans, checks free space, builds the tree and its record next to the live tree, and syncs them. It verifies
//! the tree during the sync or after it. With the state `Staged`, it exchanges the trees, moves the older retained tree
//! aside, retains the replaced tree and syncs the parent. The version is then live. Ignored paths are preserved across
//! the exchange. A directory that already has the version's files is not exchanged.
//!
//! The rest is deferred: writing `Idle`, saving local edits, removing the older tree, recording stamps and prelinking
//! the next tree. The caller chooses the version and runs hooks. [`crate::InPlace`] implements the files layout.

mod bind_mounts;
mod build;
mod check_hook;
#[cfg(feature = "simulation")]
pub mod decision;
mod hand_over;
mod lock;
mod plan;
mod planning;
mod prelink;
mod preserve;
mod previous;
mod record;
mod recover;
pub(crate) mod retired;
pub(crate) mod slot;
mod step;
mod switch;
mod unchanged;
mod unlocked;
mod verify;

use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, PoisonError};

use leaseward_state::config::{Chunk, Digest, Manifest, ManifestNode};

use self::build::{Build, ReplacedAccess};
use self::plan::SourceTree;
use self::planning::CachedPlan;
use self::prelink::PrelinkedTree;
use self::record::ExpectedTree;
use self::slot::{Phase, Slots, State, TreeId, root_id};
use self::step::{Step, Steps};
use super::drift;
use crate::error::{Error, Result, Space, at};
use crate::format::manifest::{check_with, encode};
use crate::fs::access::LocalAccess;
use crate::fs::dir::{Dir, Kind, OWNER_RWX};
use crate::fs::location::{TargetLocation, identity};
use crate::fs::owner::Owners;
use crate::fs::writeback::Writeback;
use crate::limits::{AHEAD_FILES_MIN, RESERVE_BYTES};
use crate::patterns::Patterns;
use crate::progress::Progress;
use crate::{EncodedManifest, Scanned, digest_of};

pub use self::build::Applied;
pub(crate) use self::build::{ChunkBytes, Source};
pub(crate) use self::check_hook::copy_ignored;
pub(crate) use self::hand_over::refuse_unmanaged_files;
pub(crate) use self::lock::Lock;
pub(crate) use self::preserve::has_published_content;
pub(crate) use self::record::{Record, Stamp, is_name as is_record};
pub(crate) use self::retired::{remove_unused, stale_process};
pub(crate) use super::drift::differs;
pub use super::drift::{Drift, DriftKind};

/// The directories of one set on this machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SetDirs {
    /// The live tree: a real directory, which programs read. Its parent must exist, and is where trees are built.
    pub target: PathBuf,
    /// Leaseward's records for the set. Must not be inside the target.
    pub state_dir: PathBuf,
}

/// Identifies an installed version.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Live {
    /// The version number.
    pub version: u64,
    /// The digest of the encoded manifest.
    pub manifest: Digest,
}

/// The chunks and disk space needed to install a version.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct InstallNeeds {
    /// Chunks that are in no local tree, sorted by digest.
    pub fetch: Vec<Chunk>,
    /// Space for the new tree, in addition to the old one.
    pub space: Space,
}

/// Applies versions of one set. Its methods block on the disk. One process at a time: it holds a lock.
#[derive(Debug)]
pub struct Applier {
    parent: Dir,
    state_dir: Dir,
    names: Names,
    slots: Slots,
    reserve: u64,
    ignore: Patterns,
    owners: Owners,
    ready: Option<StagedTree>,
    /// Progress of writing the files that are being staged.
    pub(crate) written: Arc<Progress>,
    /// Whether this is a rollback after a failed reload. Conflicts with ignored files do not block a rollback.
    is_rolling_back: bool,
    /// Whether no old tree has been found bind-mounted since the last switch, so that the next plan can skip that
    /// check.
    are_old_trees_free: AtomicBool,
    /// The next tree, prelinked before any version needs it.
    prelinked: Option<PrelinkedTree>,
    /// The minimum number of files for which trees share inodes.
    prelink_min_files: usize,
    /// The cached record of the live tree, including stamps that were refreshed since it was written.
    cached_record: Mutex<Option<(TreeId, Arc<Record>)>>,
    /// The most recent plan, kept so that staging need not repeat the work of [`Applier::plan_for`].
    planned: Option<CachedPlan>,
    /// The stamps of the live tree from just before its switch. `Some` until [`Applier::finish`] takes them.
    unfinished: Option<Vec<Stamp>>,
    /// The ignored paths that the last switch preserved. The previous tree still has links to the files.
    preserved: Option<preserve::PreservedPaths>,
    /// Whether the last switch kept the live directory, which may have been edited since the version was staged.
    was_kept: bool,
    /// Whether the local edits in the previous tree have been copied.
    are_edits_saved: bool,
    /// Whether the previous tree may have links to live files that should have only one.
    may_share_with_previous: bool,
    /// The ignored path that blocked the last switch, because it could not be preserved.
    unmovable: Option<preserve::UnmovablePath>,
    steps: Steps,
    _lock: Lock,
}

/// A complete, durable tree next to the live one.
#[derive(Debug)]
struct StagedTree {
    wanted: Live,
    manifest: Arc<EncodedManifest>,
    expected: ExpectedTree,
    replaced: ReplacedAccess,
    exists: bool,
    /// The live directory, if it need not be exchanged.
    equal: Option<unchanged::EqualTree>,
    done: Applied,
    /// Indexes of the placeholder entries that were moved out for the check hook, because programs have replaced them.
    moved_placeholders: Vec<usize>,
}

/// The names in the parent directory.
#[derive(Debug, Clone)]
struct Names {
    live: String,
    next: String,
    previous: String,
    trash: String,
    /// An old tree that a rollback found bind-mounted.
    held: String,
    /// The directory of older trees that hold the working directory of a process.
    in_use: String,
}

impl Names {
    fn new(target: &Path) -> Result<Self> {
        let live = target.file_name().and_then(|name| name.to_str());
        let live = live.ok_or_else(|| Error::illegal(target, "the directory name is missing or not UTF-8"))?;
        if live.starts_with('.') && live.contains(".leaseward-") {
            return Err(Error::illegal(target, "the name is reserved for Leaseward's working directories"));
        }
        let sibling = |suffix| format!(".{live}.leaseward-{suffix}");
        Ok(Self {
            live: live.to_owned(),
            next: sibling("next"),
            previous: sibling("prev"),
            trash: sibling("gone"),
            held: sibling("held"),
            in_use: sibling("in-use"),
        })
    }
}

fn parent_of(target: &Path) -> &Path {
    target.parent().filter(|parent_path| !parent_path.is_empty()).unwrap_or(Path::new("."))
}

impl Applier {
    /// Opens a set, recovers from an interrupted apply and determines the live version.
    ///
    /// # Errors
    /// [`Error::Busy`] if another process has it open, [`Error::TargetNotOurs`] if the target is not a directory,
    /// [`Error::Io`], [`Error::DiskFull`].
    pub fn open(dirs: &SetDirs) -> Result<Self> {
        Self::open_with_ignored(dirs, &Patterns::default())
    }

    /// Like [`Applier::open`], with the set's ignored paths. Recovery needs them to recognize a tree restored from a
    /// backup, which also contains ignored files.
    pub(crate) fn open_with_ignored(dirs: &SetDirs, ignore: &Patterns) -> Result<Self> {
        let mut applier = Self::open_with(dirs, ignore.clone(), Steps::default())?;
        applier.unshare_if_possible();
        Ok(applier)
    }

    fn open_with(dirs: &SetDirs, ignore: Patterns, steps: Steps) -> Result<Self> {
        let names = Names::new(&dirs.target)?;
        // The configured path may contain symbolic links. Resolve them once; nothing below the parent follows a link.
        let parent_path = parent_of(&dirs.target).canonicalize().map_err(at("resolve", &dirs.target))?;
        let parent = Dir::open(&parent_path)?;

        // Lock before reading the state file, which another process could be writing.
        std::fs::create_dir_all(&dirs.state_dir).map_err(at("create directory", &dirs.state_dir))?;
        let state_dir = Dir::open(&dirs.state_dir)?;
        let lock = Lock::take(&dirs.state_dir.join("lock"))?;
        let slots = Slots::open(&state_dir)?;

        let mut applier = Self {
            parent,
            state_dir,
            names,
            slots,
            reserve: RESERVE_BYTES,
            ignore,
            owners: Owners::default(),
            ready: None,
            written: Arc::default(),
            is_rolling_back: false,
            are_old_trees_free: AtomicBool::new(false),
            prelinked: None,
            prelink_min_files: AHEAD_FILES_MIN,
            cached_record: Mutex::default(),
            planned: None,
            unfinished: None,
            preserved: None,
            was_kept: false,
            are_edits_saved: false,
            may_share_with_previous: true,
            unmovable: None,
            steps,
            _lock: lock,
        };

        applier.recover()?;
        if let Err(error) = applier.save_edits_of_previous() {
            tracing::warn!(target = %applier.names.live, %error, "cannot save the local edits in the previous tree");
        }
        Ok(applier)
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
            (self.planned, self.prelinked) = (None, None);
            self.owners = owners;
            // The staged tree was built with the previous owners.
            if let Err(error) = self.unstage() {
                tracing::warn!(target = %self.names.live, %error,
                    "cannot discard the staged version after an owner change");
            }
        }
    }

    /// Sets whether the following stages and switches are a rollback after a failed reload.
    pub(crate) fn set_rolling_back(&mut self, is_rolling_back: bool) {
        self.is_rolling_back = is_rolling_back;
    }

    /// Returns the version that is live, as verified when the set was opened or last applied.
    #[must_use]
    pub fn live(&self) -> Option<Live> {
        self.slots.state().live.map(|tree| Live { version: tree.version, manifest: tree.manifest })
    }

    /// Returns the previous version, if its tree is retained for a fast rollback.
    #[must_use]
    pub fn previous(&self) -> Option<Live> {
        self.slots.state().previous.map(|tree| Live { version: tree.version, manifest: tree.manifest })
    }

    /// Returns the live tree as a source of chunks, each verified when read. Returns `None` if no version is live, or
    /// if the directory has been replaced.
    ///
    /// # Errors
    /// [`Error::Io`].
    pub fn live_tree(&self) -> Result<Option<Scanned>> {
        let source_tree = self.source_tree(&self.slots.state().live, &self.names.live)?;
        Ok(source_tree
            .map(|source_tree| Scanned::from_manifest(Arc::clone(&source_tree.record.manifest), source_tree.root)))
    }

    /// Returns the `ignore` patterns and the owners.
    pub(crate) fn rules(&self) -> super::takeover::Rules<'_> {
        (&self.ignore, &self.owners)
    }

    /// Returns the `ignore` patterns, which match the paths that programs write themselves.
    pub(crate) fn ignored(&self) -> &Patterns {
        &self.ignore
    }

    /// Returns the directories of the live version, for the drift watcher. Empty if no version is live.
    #[must_use]
    pub fn directories(&self) -> Vec<PathBuf> {
        let Some(manifest) = self.live_manifest() else { return Vec::new() };
        let root = self.target();
        let directories = manifest
            .entries
            .iter()
            .filter(|entry| matches!(entry.node, ManifestNode::Directory { .. }) && !self.ignore.ignores(&entry.path));
        std::iter::once(root.clone()).chain(directories.map(|entry| root.join(&entry.path))).collect()
    }

    /// Makes `manifest` the live version, and reads chunks that are not on this disk from `source`. Does nothing if the
    /// version is already live.
    ///
    /// # Errors
    /// After any error the old version is live and complete. [`Error::NotEnoughSpace`] and [`Error::TargetNotOurs`]
    /// before anything is written; [`Error::DiskFull`]; [`Error::BlobCorrupt`] if bytes from `source` do not match
    /// their digest; [`Error::IllegalTree`]; [`Error::Changed`]; any error from `source`; [`Error::Io`].
    pub fn apply(
        &mut self,
        version: u64,
        manifest: &Manifest,
        source: &mut dyn FnMut(Digest) -> Result<Vec<u8>>,
    ) -> Result<Applied> {
        check_with(manifest, self.ignore.links)?;
        let digest = digest_of(&encode(manifest));
        let wanted = Live { version, manifest: digest };
        if self.live() == Some(wanted) && self.is_target_managed()? {
            return Ok(Applied::default());
        }
        self.rebuild(version, manifest, source)
    }

    /// Like [`Applier::apply`], but also rebuilds a version that is already live, which repairs drift. The replaced
    /// tree is retained as the previous tree.
    ///
    /// # Errors
    /// As [`Applier::apply`].
    pub fn rebuild(
        &mut self,
        version: u64,
        manifest: &Manifest,
        source: &mut dyn FnMut(Digest) -> Result<Vec<u8>>,
    ) -> Result<Applied> {
        self.stage(version, manifest, source)?;
        let done = match self.switch() {
            // A reused file was edited. The failure discarded the prelinked tree, so this attempt checks every file.
            Err(Error::Changed { .. }) => {
                self.stage(version, manifest, source)?;
                self.switch()?
            }
            done => done?,
        };
        self.finish_if_possible()?;
        Ok(done)
    }

    /// Writes `manifest` durably next to the live tree without switching. Does nothing if it is already staged.
    /// Reopening the set or staging another version discards it.
    ///
    /// # Errors
    /// As [`Applier::apply`].
    pub fn stage(
        &mut self,
        version: u64,
        manifest: &Manifest,
        source: &mut dyn FnMut(Digest) -> Result<Vec<u8>>,
    ) -> Result<()> {
        check_with(manifest, self.ignore.links)?;
        let manifest = Arc::new(EncodedManifest::new(manifest.clone()));
        let wanted = Live { version, manifest: manifest.name() };
        self.stage_validated(wanted, &manifest, &mut |digest| source(digest).map(ChunkBytes::Unverified))
    }

    /// Like [`Applier::stage`], for a manifest that is already validated and whose digest is `wanted.manifest`.
    pub(crate) fn stage_validated(
        &mut self,
        wanted: Live,
        manifest: &Arc<EncodedManifest>,
        source: &mut Source<'_>,
    ) -> Result<()> {
        if self.ready.as_ref().is_some_and(|ready| ready.wanted == wanted) {
            return Ok(());
        }
        self.ready = None;

        // Repeat a known refusal now, because the machine may leave its load balancer before the switch.
        self.unmovable.as_ref().map_or(Ok(()), |unmovable| unmovable.refuse_again(&self.target(), &self.ignore))?;

        // The previous switch's cleanup uses the staging path, so it must run before the build.
        self.finish_if_possible()?;
        let outcome = self.build(wanted, manifest, source);
        self.cleaned_up(outcome)
    }

    /// Returns the staged version and its path.
    #[must_use]
    pub fn staged(&self) -> Option<(Live, PathBuf)> {
        self.ready.as_ref().map(|ready| (ready.wanted, self.parent.path().join(&self.names.next)))
    }

    /// Makes the staged version live, atomically and durably. Call [`Applier::finish`] for the deferred cleanup.
    ///
    /// # Errors
    /// As [`Applier::apply`]; [`Error::Changed`] if nothing is staged, or if a reused file was modified. The next
    /// [`Applier::stage`] then checks every file.
    pub fn switch(&mut self) -> Result<Applied> {
        let outcome = self.switch_to_ready();
        self.unmovable = outcome.as_ref().err().and_then(preserve::UnmovablePath::from_error);
        self.cleaned_up(outcome)
    }

    /// Discards the staged version.
    ///
    /// # Errors
    /// [`Error::Io`].
    pub fn unstage(&mut self) -> Result<()> {
        match self.ready.take() {
            Some(_) => self.recover(),
            None => Ok(()),
        }
    }

    /// Runs recovery if `outcome` is an error, so that a failed apply leaves no staged tree behind.
    fn cleaned_up<T>(&mut self, outcome: Result<T>) -> Result<T> {
        #[cfg(test)]
        if matches!(outcome, Err(Error::Killed)) {
            return outcome;
        }
        if outcome.is_err() {
            self.ready = None;
            if let Err(error) = self.recover() {
                tracing::warn!(target = %self.names.live, %error, "could not clean up after a failed apply");
            }
        }
        outcome
    }

    /// Returns the manifest of the previous version, if its tree is retained.
    #[must_use]
    pub fn previous_manifest(&self) -> Option<(Live, Arc<EncodedManifest>)> {
        let previous = self.slots.state().previous?;
        let record = self.record(&previous)?;
        Some((Live { version: previous.version, manifest: previous.manifest }, Arc::clone(&record.manifest)))
    }

    /// Returns the manifest of the version that is live.
    #[must_use]
    pub fn live_manifest(&self) -> Option<Arc<EncodedManifest>> {
        let live = self.slots.state().live?;
        self.record(&live).map(|record| Arc::clone(&record.manifest))
    }

    /// Returns the record of a tree. The live tree's record is cached.
    fn record(&self, tree: &TreeId) -> Option<Arc<Record>> {
        let mut cached_record = self.cached_record.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((cached_tree, record)) = &*cached_record
            && cached_tree == tree
        {
            return Some(Arc::clone(record));
        }
        let record = Arc::new(Record::load(&self.state_dir, tree)?);
        if self.slots.state().live == Some(*tree) {
            *cached_record = Some((*tree, Arc::clone(&record)));
        }
        Some(record)
    }

    /// Replaces the cached record of the live tree.
    fn cache_record(&self, record: Option<(TreeId, Arc<Record>)>) {
        *self.cached_record.lock().unwrap_or_else(PoisonError::into_inner) = record;
    }

    /// Returns the path of the live tree.
    #[must_use]
    pub fn target(&self) -> PathBuf {
        self.parent.path().join(&self.names.live)
    }

    /// Returns whether `target`, the path that the set was opened with, still resolves to the open directory.
    pub(crate) fn locate_target(&self, target: &Path) -> TargetLocation {
        let Ok(parent_id) = self.parent.own_stat().map(|stat| Some((stat.st_dev, stat.st_ino))) else {
            return TargetLocation::Reopenable;
        };
        match identity(parent_of(target)) == parent_id {
            true if identity(self.parent.path()) == parent_id => TargetLocation::Unchanged,
            false if self.is_target_managed().unwrap_or(false) => TargetLocation::Displaced,
            _ => TargetLocation::Reopenable,
        }
    }

    /// Returns whether the directory at the live path is the one that the state records as live.
    pub(crate) fn is_target_managed(&self) -> Result<bool> {
        let root = root_id(&self.parent, &self.names.live)?;
        Ok(root.is_some() && root == self.slots.state().live.map(|tree| tree.root))
    }

    /// Builds and syncs the new tree at the staging path, and records it as staged.
    fn build(&mut self, wanted: Live, manifest: &Arc<EncodedManifest>, source: &mut Source<'_>) -> Result<()> {
        debug_assert!(self.ready.is_none(), "a build would overwrite the staged tree");
        debug_assert!(self.unfinished.is_none(), "the deferred cleanup would remove the new tree");

        let (mut plan, mut source_trees, mut exists) = self.plan_of(wanted.manifest, manifest)?;
        let equal = self.equal_tree(manifest)?;
        let prelinked = self.take_prelinked()?;
        if prelinked.is_none() && source_trees.iter().any(SourceTree::assumes) {
            // The plan relies on a prelinked tree that has since been removed or replaced.
            (plan, source_trees, exists) = self.prepare(manifest, &|_| false)?;
        }

        // The root gets its ACL before it has entries, because new entries inherit the default ACL.
        let root = if prelinked.is_some() { self.parent.child(&self.names.next)? } else { self.make_root()? };
        let live = exists.then(|| self.parent.child(&self.names.live)).transpose()?;
        let mut replaced = ReplacedAccess::default();
        self.copy_root_access(&root, exists, replaced.read(live.as_ref(), ".", Kind::Directory)?)?;

        // The state may name the staged tree before that tree is complete, because recovery trusts it only at the live
        // path. So the state file is synced together with the tree, which saves one wait for the disk.
        let next = root_id(&self.parent, &self.names.next)?.ok_or_else(|| self.changed(&self.names.next))?;
        let next = TreeId { version: wanted.version, manifest: wanted.manifest, root: next };
        let staged = State { phase: Phase::Staged, next: Some(next), ..*self.slots.state() };
        self.steps.before(Step::WriteState)?;
        let state_files = if self.slots.put(staged)? { vec![self.slots.file()?] } else { Vec::new() };

        let mut build = Build {
            root: &root,
            live: live.as_ref(),
            replaced: &mut replaced,
            parent: &self.parent,
            state_dir: &self.state_dir,
            record: &record::name(wanted.version, wanted.manifest),
            source_trees: &source_trees,
            plan: &plan,
            prelinked: prelinked.as_ref(),
            owners: &self.owners,
            steps: &mut self.steps,
            source: &mut |digest| source(digest),
            done: Applied::default(),
            written: &self.written,
            unsynced: None,
            state_files,
            writeback: Writeback::default(),
        };
        let expected = build.run(manifest)?;
        let done = build.done;

        // The build has synced the state file. Only now may the next write go to the other slot.
        self.slots.settle(staged);
        self.ready = Some(StagedTree {
            wanted,
            manifest: Arc::clone(manifest),
            expected,
            replaced,
            exists,
            equal,
            done,
            moved_placeholders: Vec::new(),
        });
        Ok(())
    }

    fn changed(&self, name: &str) -> Error {
        Error::Changed { path: self.parent.path().join(name) }
    }

    /// Makes the empty root of the next tree, which is private until a version is staged in it.
    fn make_root(&mut self) -> Result<Dir> {
        self.steps.before(Step::RemoveTree)?;
        self.parent.remove_tree(&self.names.next)?;
        self.steps.before(Step::MakeRoot)?;
        self.parent.mkdir(&self.names.next)
    }

    /// Gives the root of the next tree the owner and mode of the live one. The root stays writable for the build; the
    /// switch sets the exact mode.
    fn copy_root_access(&self, root: &Dir, exists: bool, access: Option<LocalAccess>) -> Result<()> {
        let mut mode = 0o755;
        if exists && let Some(live) = self.parent.stat(&self.names.live)? {
            mode = live.st_mode & 0o777;
            let (owner, group) = (rustix::fs::Uid::from_raw(live.st_uid), rustix::fs::Gid::from_raw(live.st_gid));
            // Only root may change the owner. An unprivileged agent keeps the directory as its own.
            let _ = rustix::fs::fchown(root, Some(owner), Some(group));
        }
        if let Some(owner) = self.owners.of("") {
            root.set_owner(owner.user, owner.group)?;
        }
        if let Some(access) = access {
            access.apply_to(root, mode | OWNER_RWX, root.path())?;
        }
        root.set_mode(mode | OWNER_RWX)
    }

    fn write_state(&mut self, state: State) -> Result<()> {
        self.steps.before(Step::WriteState)?;
        self.slots.write(state)
    }
}

#[cfg(test)]
mod tests;
