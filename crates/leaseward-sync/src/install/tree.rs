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
//! the exchange.
//!
//! The rest is deferred: writing `Idle`, removing the older tree, recording stamps and prelinking the next tree. The
//! caller chooses the version and runs hooks. [`crate::InPlace`] implements the files layout.

mod bound;
mod build;
mod checked;
#[cfg(feature = "simulation")]
pub mod decision;
mod drift;
mod hand_over;
mod lock;
mod plan;
mod planning;
mod prelink;
mod preserve;
mod record;
mod recover;
mod retired;
pub(crate) mod slot;
mod step;
mod switch;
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
use crate::error::{Error, Result, Space, at};
use crate::format::manifest::{check_with, encode};
use crate::fs::access::LocalAccess;
use crate::fs::dir::{CHANGEABLE, Dir, Kind};
use crate::fs::owner::Owners;
use crate::fs::place::{TargetLocation, identity};
use crate::fs::writeback::Writeback;
use crate::limits::{AHEAD_FILES_MIN, RESERVE_BYTES};
use crate::patterns::Patterns;
use crate::progress::Progress;
use crate::{BlobStore, EncodedManifest, Scanned, digest_of};

pub use self::build::Applied;
pub(crate) use self::build::{ChunkBytes, Source};
pub(crate) use self::checked::lend;
pub(crate) use self::drift::differs;
pub use self::drift::{Drift, DriftKind};
pub(crate) use self::hand_over::refuse_others;
pub(crate) use self::lock::Lock;
pub(crate) use self::preserve::is_as_put;
pub(crate) use self::record::{Record, Stamp, is_name as is_record};
pub(crate) use self::retired::{remove_unused, stale_process};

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
pub struct Needs {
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
    /// How far the files are that are being staged.
    pub(crate) written: Arc<Progress>,
    /// The live version failed its reload: the one before comes back, whatever programs wrote meanwhile.
    is_going_back: bool,
    /// No old tree was found bind-mounted since the last switch, so the next plan need not look again.
    are_old_trees_free: AtomicBool,
    /// The next tree, begun before anybody wants one.
    ahead: Option<PrelinkedTree>,
    /// From so many files on it pays to begin one.
    ahead_from: usize,
    /// The record of the live tree, with stamps that were proven again since it was written.
    known: Mutex<Option<(TreeId, Arc<Record>)>>,
    /// The plan that was made last, for whoever asks what a version takes and then puts it on the disk.
    planned: Option<CachedPlan>,
    /// How the files of the tree that was switched to last looked just before.
    unfinished: Option<Vec<Stamp>>,
    /// What programs wrote themselves, which the tree that was live before has, too.
    carried: Option<preserve::PreservedPaths>,
    /// What the last switch was refused for, as it would have stayed behind.
    stuck: Option<preserve::UnmovablePath>,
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
    done: Applied,
    /// Entries that were put out of it for its check, as programs have their own.
    aside: Vec<usize>,
}

/// The names in the parent directory.
#[derive(Debug, Clone)]
struct Names {
    live: String,
    next: String,
    previous: String,
    gone: String,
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
        let ours = |suffix| format!(".{live}.leaseward-{suffix}");
        Ok(Self {
            live: live.to_owned(),
            next: ours("next"),
            previous: ours("prev"),
            gone: ours("gone"),
            held: ours("held"),
            in_use: ours("in-use"),
        })
    }
}

fn above(target: &Path) -> &Path {
    target.parent().filter(|above| !above.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

impl Applier {
    /// Opens a set, recovers from an interrupted apply and determines the live version.
    ///
    /// # Errors
    /// [`Error::Busy`] if another process has it open, [`Error::TargetNotOurs`] if the target is not a directory,
    /// [`Error::Io`], [`Error::DiskFull`].
    pub fn open(dirs: &SetDirs) -> Result<Self> {
        Self::open_with(dirs, Patterns::default(), Steps::default())
    }

    /// As [`Applier::open`], where programs write these paths themselves: a tree that somebody restored has them, too.
    pub(crate) fn open_beside(dirs: &SetDirs, ignore: &Patterns) -> Result<Self> {
        Self::open_with(dirs, ignore.clone(), Steps::default())
    }

    fn open_with(dirs: &SetDirs, ignore: Patterns, steps: Steps) -> Result<Self> {
        let names = Names::new(&dirs.target)?;
        // The operator's own path may lead over links; what it leads to is ours from here on.
        let above = above(&dirs.target).canonicalize().map_err(at("resolve", &dirs.target))?;
        let parent = Dir::open(&above)?;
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
            is_going_back: false,
            are_old_trees_free: AtomicBool::new(false),
            ahead: None,
            ahead_from: AHEAD_FILES_MIN,
            known: Mutex::default(),
            planned: None,
            unfinished: None,
            carried: None,
            stuck: None,
            steps,
            _lock: lock,
        };
        applier.recover()?;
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
            (self.planned, self.ahead) = (None, None);
            self.owners = owners;
            // It belongs to whom it should have belonged before.
            if let Err(error) = self.unstage() {
                tracing::warn!(target = %self.names.live, %error,
                    "cannot discard the staged version after an owner change");
            }
        }
    }

    /// Says whether what is staged and switched from now on is the way back after a failed reload.
    pub(crate) fn going_back(&mut self, is: bool) {
        self.is_going_back = is;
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

    /// Returns the tree that is live, to read chunks of it; each is verified. `None` if nothing is, or if somebody put
    /// another tree there.
    ///
    /// # Errors
    /// [`Error::Io`].
    pub fn live_tree(&self) -> Result<Option<Scanned>> {
        let lender = self.lender(&self.slots.state().live, &self.names.live)?;
        Ok(lender.map(|lender| Scanned::of(Arc::clone(&lender.record.manifest), lender.root)))
    }

    /// Returns the `ignore` patterns and the owners.
    pub(crate) fn rules(&self) -> super::takeover::Rules<'_> {
        (&self.ignore, &self.owners)
    }

    /// Returns what programs write themselves.
    pub(crate) fn ignored(&self) -> &Patterns {
        &self.ignore
    }

    /// Returns the directories of the live version, for those who watch them; empty if nothing is live.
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

    /// Makes `manifest` the live version, with chunks that this disk lacks from `source`. Does nothing if it is live.
    ///
    /// # Errors
    /// After any error the old version is live and whole. [`Error::NotEnoughSpace`] and [`Error::TargetNotOurs`] before
    /// anything is written; [`Error::DiskFull`]; [`Error::BlobCorrupt`] for bytes from the source that do not match;
    /// [`Error::IllegalTree`]; [`Error::Changed`]; what `source` returns; [`Error::Io`].
    pub fn apply(
        &mut self,
        version: u64,
        manifest: &Manifest,
        source: &mut dyn FnMut(Digest) -> Result<Vec<u8>>,
    ) -> Result<Applied> {
        check_with(manifest, self.ignore.links)?;
        let digest = digest_of(&encode(manifest));
        let wanted = Live { version, manifest: digest };
        if self.live() == Some(wanted) && self.target_is_ours()? {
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
            // Somebody edited the live tree. The second attempt assumes nothing.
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
        self.stage_known(wanted, &manifest, &mut |digest| source(digest).map(ChunkBytes::Claimed))
    }

    /// As [`Applier::stage`], for a manifest that was checked and bears the name that is wanted.
    pub(crate) fn stage_known(
        &mut self,
        wanted: Live,
        manifest: &Arc<EncodedManifest>,
        source: &mut Source<'_>,
    ) -> Result<()> {
        if self.ready.as_ref().is_some_and(|ready| ready.wanted == wanted) {
            return Ok(());
        }
        self.ready = None;
        // Now and not at the switch, for which a machine may leave its load balancer.
        self.stuck.as_ref().map_or(Ok(()), |stuck| stuck.refuse_again(&self.target(), &self.ignore))?;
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
    /// As [`Applier::apply`]; [`Error::Changed`] if nothing is staged, or if somebody changed a file that stays. Then another
    /// [`Applier::stage`] looks at every file.
    pub fn switch(&mut self) -> Result<Applied> {
        let outcome = self.switch_to_ready();
        self.stuck = outcome.as_ref().err().and_then(preserve::UnmovablePath::of);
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

    /// Returns the manifest of the version that was live before, if its tree is kept.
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

    /// Returns the record of a tree. The one of the live tree is read once.
    fn record(&self, tree: &TreeId) -> Option<Arc<Record>> {
        let mut known = self.known.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((of, record)) = &*known
            && of == tree
        {
            return Some(Arc::clone(record));
        }
        let record = Arc::new(Record::load(&self.state_dir, tree)?);
        if self.slots.state().live == Some(*tree) {
            *known = Some((*tree, Arc::clone(&record)));
        }
        Some(record)
    }

    fn know(&self, record: Option<(TreeId, Arc<Record>)>) {
        *self.known.lock().unwrap_or_else(PoisonError::into_inner) = record;
    }

    /// Returns where the set lives.
    #[must_use]
    pub fn target(&self) -> PathBuf {
        self.parent.path().join(&self.names.live)
    }

    /// Returns where the path that the set was opened by leads now.
    pub(crate) fn leads(&self, target: &Path) -> TargetLocation {
        let Ok(own) = self.parent.own_stat().map(|own| Some((own.st_dev, own.st_ino))) else {
            return TargetLocation::Anew;
        };
        match identity(above(target)) == own {
            true if identity(self.parent.path()) == own => TargetLocation::Here,
            false if self.target_is_ours().unwrap_or(false) => TargetLocation::Astray,
            _ => TargetLocation::Anew,
        }
    }

    /// As [`Applier::apply`], with chunks from a store.
    ///
    /// # Errors
    /// As [`Applier::apply`].
    pub fn apply_from(&mut self, version: u64, manifest: &Manifest, store: &BlobStore) -> Result<Applied> {
        self.apply(version, manifest, &mut |digest| store.get(digest))
    }

    fn target_is_ours(&self) -> Result<bool> {
        let found = root_id(&self.parent, &self.names.live)?;
        Ok(found.is_some() && found == self.slots.state().live.map(|tree| tree.root))
    }

    fn build(&mut self, wanted: Live, manifest: &Arc<EncodedManifest>, source: &mut Source<'_>) -> Result<()> {
        let (mut plan, mut lenders, mut exists) = self.plan_of(wanted.manifest, manifest)?;
        let ahead = self.take_ahead()?;
        if ahead.is_none() && lenders.iter().any(SourceTree::assumes) {
            // Somebody removed the tree that was begun.
            (plan, lenders, exists) = self.prepare(manifest, &|_| false)?;
        }
        let root = if ahead.is_some() { self.parent.child(&self.names.next)? } else { self.make_root()? };
        let live = exists.then(|| self.parent.child(&self.names.live)).transpose()?;
        let mut replaced = ReplacedAccess::default();
        self.dress_root(&root, exists, replaced.read(live.as_ref(), ".", Kind::Directory)?)?;
        // That a tree is staged says nothing of it while another one is live, so it need not be whole yet: one wait for the disk
        // makes both durable.
        let next = root_id(&self.parent, &self.names.next)?.ok_or_else(|| self.changed(&self.names.next))?;
        let next = TreeId { version: wanted.version, manifest: wanted.manifest, root: next };
        let staged = State { phase: Phase::Staged, next: Some(next), ..*self.slots.state() };
        self.steps.before(Step::WriteState)?;
        let noted = if self.slots.put(staged)? { vec![self.slots.file()?] } else { Vec::new() };
        let mut build = Build {
            root: &root,
            live: live.as_ref(),
            replaced: &mut replaced,
            parent: &self.parent,
            state_dir: &self.state_dir,
            record: &record::name(wanted.version, wanted.manifest),
            lenders: &lenders,
            plan: &plan,
            ahead: ahead.as_ref(),
            owners: &self.owners,
            steps: &mut self.steps,
            source: &mut |digest| source(digest),
            done: Applied::default(),
            written: &self.written,
            unsynced: None,
            noted,
            writeback: Writeback::default(),
        };
        let expected = build.run(manifest)?;
        let done = build.done;
        self.slots.settle(staged);
        self.ready = Some(StagedTree {
            wanted,
            manifest: Arc::clone(manifest),
            expected,
            replaced,
            exists,
            done,
            aside: Vec::new(),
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

    /// Gives the root of the next tree the owner and mode of the live one. The mode is whole only at the switch, as something is yet to be
    /// put into it.
    fn dress_root(&self, root: &Dir, exists: bool, access: Option<LocalAccess>) -> Result<()> {
        let mut mode = 0o755;
        if exists && let Some(live) = self.parent.stat(&self.names.live)? {
            mode = live.st_mode & 0o777;
            let (owner, group) = (rustix::fs::Uid::from_raw(live.st_uid), rustix::fs::Gid::from_raw(live.st_gid));
            // Only root may give a directory away; others keep their own.
            let _ = rustix::fs::fchown(root, Some(owner), Some(group));
        }
        if let Some(owner) = self.owners.of("") {
            root.give_to(owner.user, owner.group)?;
        }
        if let Some(access) = access {
            access.give(root, mode | CHANGEABLE, root.path())?;
        }
        root.set_mode(mode | CHANGEABLE)
    }

    fn write_state(&mut self, state: State) -> Result<()> {
        self.steps.before(Step::WriteState)?;
        self.slots.write(state)
    }
}

#[cfg(test)]
mod tests;
