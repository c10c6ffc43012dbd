//! The member's reconciliation loop, which makes the wanted version of each set live on this machine.
//!
//! Invariants:
//! - The loop compares wanted with live state and never relies on seeing every change.
//! - It moves directly to the wanted version.
//! - A set with no wanted state is left alone.
//! - Only status changes are reported.
//! - One task owns each set.
//!
//! The caller supplies the wanted state, the content ([`Source`]) and load balancer control ([`Gate`]).

pub(crate) mod attribution;
pub mod backoff;
mod cache;
mod disk;
mod fetch;
mod gate;
pub(crate) mod hooks;
mod inotify;
mod inputs;
mod open_set;
mod prepare;
pub(crate) mod render;
mod running;
mod secrets;
pub mod servers;
mod source;
pub(crate) mod task;
pub mod template;
pub mod trial;
mod watch_scope;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::SystemTime;

use leaseward_os::{TaskSet, spawn_blocking};
use leaseward_state::config::render_inputs::RenderInputs;
use leaseward_state::config::spec::SetSpec;
use leaseward_state::config::{Digest, SyncState};
use leaseward_state::name::SetName;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::timeout;

use self::cache::MemoryBudget;
use self::inputs::{Inputs, NoInputs};
use self::servers::{NoServers, Servers};
use self::task::{ReloadMarker, SetTask, TaskState};
use crate::error::{Result, at};
use crate::format::secret::Keys;
use crate::fs::dir::Dir;
use crate::fs::location::resolved;
use crate::install::files::LIVE;
use crate::install::tree::{SetDirs, is_record};
use crate::limits::{FETCHES_PARALLEL, FETCHES_PARALLEL_MAX, RESERVE_BYTES, RESOLVED_WITHIN};
use crate::member::template::{Facts, Filler};
use crate::origin::Origin;

pub use self::gate::{DrainFuture, DrainSlot, DrainSlotFuture, Gate, NoGate};
pub use self::inputs::{InputSource, InputsError, Polling};
pub use self::source::{ArrivalFuture, Blob, BlobFuture, BlobsFuture, DeltaFuture, FetchError, Source, Supplied};

/// The subdirectory of the state directory that holds each set's state.
const SETS: &str = "sets";

/// The file in a set's state that holds its directory, while that comes from the policy.
const DIRECTORY: &str = "directory";

/// The version of a set that this machine should have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WantedVersion {
    /// The version number within the set.
    pub number: u64,
    /// The blob that holds its encoded manifest.
    pub manifest: Digest,
}

/// The desired state of a set on this machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WantedSet {
    /// The version to make live; `None` leaves the directory untouched.
    pub live: Option<WantedVersion>,
    /// A version to stage and check without making it live.
    pub staged: Option<WantedVersion>,
    /// Incremented when an operator requests full verification and a retry.
    pub attempt: u64,
    /// How many times the cluster was restored. A restore loses policy changes made after the backup.
    pub restores: u64,
    /// The set's policy.
    pub spec: Arc<SetSpec>,
    /// The labels to render with, instead of those in the agent's settings.
    pub labels: Option<BTreeMap<String, String>>,
    /// How long the servers that are reloaded for the live version are watched.
    pub watch: leaseward_state::config::rollout::Watch,
    /// The directory that the policy names. [`MemberConfig::targets`] overrides it.
    pub directory: Option<PathBuf>,
}

/// The desired state of all sets. Sets that are absent are left alone.
pub type Wanted = BTreeMap<SetName, WantedSet>;

/// The status of a set on this machine, sent when it changes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Report {
    /// The set that the report describes.
    pub set: SetName,
    /// The version that is live; 0 if none.
    pub applied: u64,
    /// The current sync state.
    pub state: SyncState,
    /// The attempt and render inputs that the state refers to.
    pub terms: RenderInputs,
}

/// Settings of a member.
#[derive(Debug, Clone)]
pub struct MemberConfig {
    /// The machine's name and labels, for overlays and templates.
    pub facts: Facts,
    /// Keys for encrypted sets.
    pub keys: Keys,
    /// The program that renders templates. With `None` they are rendered in this process, where a template can exhaust
    /// memory or cause an abort.
    pub renderer: Option<Filler>,
    /// A set without another directory is installed at `<config_dir>/<set>`. The directory is created if it is missing.
    pub config_dir: PathBuf,
    /// The directory for tree records and partly fetched versions.
    pub state_dir: PathBuf,
    /// Sets that are installed elsewhere. No target may be inside another.
    pub targets: BTreeMap<SetName, PathBuf>,
    /// Directories that the directory of a policy must not overlap, besides `state_dir` and `targets`.
    pub reserved: Vec<PathBuf>,
    /// Concurrent fetches for one set, 1 to 64. More of them use a slow link better, and take more memory.
    pub parallel_fetches: usize,
    /// Free bytes that applying and fetching leave on the disk.
    pub reserve_bytes: u64,
}

impl MemberConfig {
    /// Returns the default settings for these directories.
    #[must_use]
    pub fn new(config_dir: impl Into<PathBuf>, state_dir: impl Into<PathBuf>) -> Self {
        Self {
            facts: Facts::default(),
            keys: Keys::default(),
            renderer: None,
            config_dir: config_dir.into(),
            state_dir: state_dir.into(),
            targets: BTreeMap::new(),
            reserved: Vec::new(),
            parallel_fetches: FETCHES_PARALLEL,
            reserve_bytes: RESERVE_BYTES,
        }
    }

    /// Returns the target and state directories that a set has now. Blocks on the disk.
    #[must_use]
    pub fn dirs(&self, set: &SetName) -> SetDirs {
        let recorded = std::fs::read_to_string(self.dirs_under(set, None).state_dir.join(DIRECTORY));
        self.dirs_under(set, recorded.ok().as_deref().map(Path::new))
    }

    /// Returns a set's directories under a policy that names `directory`.
    fn dirs_under(&self, set: &SetName, directory: Option<&Path>) -> SetDirs {
        let (sets, default) = (self.state_dir.join(SETS), self.config_dir.join(set.as_str()));
        match (self.targets.get(set), directory) {
            // The state says which files Leaseward may replace, so it holds for one directory only.
            (None, Some(directory)) if directory != default => {
                let digest = crate::digest_of(directory.as_os_str().as_encoded_bytes()).to_string();
                SetDirs { target: directory.to_owned(), state_dir: sets.join(format!("{set}@{digest:.16}")) }
            }
            (target, _) => SetDirs { target: target.cloned().unwrap_or(default), state_dir: sets.join(set.as_str()) },
        }
    }

    /// Durably records a set's target, so that [`Self::dirs`] knows it without the cluster. Blocks on the disk.
    fn record_directory(&self, set: &SetName, target: &Path) -> Result<()> {
        let own = self.dirs_under(set, None);
        std::fs::create_dir_all(&own.state_dir).map_err(at("create directory", &own.state_dir))?;
        let state = Dir::open(&own.state_dir)?;
        if target == own.target {
            state.unlink(DIRECTORY)?;
            return state.sync();
        }
        state.write_durably(DIRECTORY, &[target.as_os_str().as_encoded_bytes()])
    }

    /// Returns the marker file if the set's directory may contain decrypted secrets, including those of a removed set
    /// or a set of another name. Blocks on the disk.
    #[must_use]
    pub fn secrets_marker(&self, set: &SetName) -> Option<PathBuf> {
        secrets::find_marker(&self.dirs(set))
    }
}

/// Returns whether a version of some set was ever live on the machine that keeps its state in this directory.
#[must_use]
pub fn had_sets(state_dir: &Path) -> bool {
    inside(&state_dir.join(SETS)).any(|set| live_at(&set).is_some())
}

/// Returns the sets whose reload was interrupted by an agent crash while the machine was drained. Their programs may be
/// partly reloaded.
#[must_use]
pub fn interrupted_reloads(state_dir: &Path) -> BTreeSet<SetName> {
    let sets = inside(&state_dir.join(SETS)).filter(|set| ReloadMarker::at(set.clone()).was_reload_interrupted());
    sets.filter_map(|set| SetName::new(set.file_name()?.to_str()?.split('@').next()?).ok()).collect()
}

/// Returns when a version was last made live, according to a set's state directory. `None` if none ever was.
fn live_at(set_dir: &Path) -> Option<SystemTime> {
    let is_live =
        |file: &Path| file.file_name().and_then(OsStr::to_str).is_some_and(|name| is_record(name) || name == LIVE);
    let modified =
        |file: PathBuf| file.metadata().and_then(|metadata| metadata.modified()).unwrap_or(SystemTime::UNIX_EPOCH);
    inside(set_dir).filter(|file| is_live(file)).map(modified).max()
}

fn inside(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    std::fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path())
}

/// The running member. Dropping it ends its loop in the background; [`Member::stop`] waits for that.
#[derive(Debug)]
pub struct Member {
    stop: oneshot::Sender<()>,
    task: JoinHandle<()>,
    memory_budget: Arc<MemoryBudget>,
}

impl Member {
    /// Starts the loop on the current tokio runtime. The loop also ends when the sender of `wanted` is dropped.
    ///
    /// `servers` are those that a set's `reload.server` can name, and `inputs` lets templates read the cluster.
    /// A full `reports` queue blocks the reporting set; a closed one is ignored.
    ///
    /// # Panics
    /// Outside of a tokio runtime.
    pub fn spawn(
        config: MemberConfig,
        wanted: watch::Receiver<Wanted>,
        source: Arc<dyn Source>,
        gate: Arc<dyn Gate>,
        servers: Option<Arc<dyn Servers>>,
        inputs: Option<Arc<dyn InputSource>>,
        reports: mpsc::Sender<Report>,
    ) -> Self {
        let (stop, stopped) = oneshot::channel();
        let memory_budget = Arc::new(MemoryBudget::default());
        let servers = servers.unwrap_or_else(|| Arc::new(NoServers));
        let inputs = inputs.unwrap_or_else(|| Arc::new(NoInputs));
        let budget = Arc::clone(&memory_budget);
        let running = run(config, wanted, (source, inputs), (gate, servers), reports, stopped, budget);
        Self { stop, task: leaseward_os::spawn(running), memory_budget }
    }

    /// Returns the bytes of fetched blobs that all sets hold in memory until they are installed.
    #[must_use]
    pub fn held_bytes(&self) -> usize {
        self.memory_budget.taken()
    }

    /// Ends the loop and waits until a switch under way is complete and every set is closed. Fetched blobs are kept.
    pub async fn stop(self) {
        drop(self.stop);
        if let Err(error) = self.task.await {
            tracing::error!(%error, "config sync task failed");
        }
    }
}

async fn run(
    config: MemberConfig,
    mut wanted: watch::Receiver<Wanted>,
    (source, inputs): (Arc<dyn Source>, Arc<dyn InputSource>),
    (gate, servers): (Arc<dyn Gate>, Arc<dyn Servers>),
    reports: mpsc::Sender<Report>,
    mut stopped: oneshot::Receiver<()>,
    memory_budget: Arc<MemoryBudget>,
) {
    // The sets' tasks watch this copy, and end when it is dropped.
    let (forward, wanted_rx) = watch::channel(Wanted::new());
    let (claims, mut started) = (Arc::new(Claims::default()), BTreeSet::new());
    let mut tasks = TaskSet::new();
    let config = Arc::new(config);
    let (facts, keys) = (Arc::new(config.facts.clone()), Arc::new(config.keys.clone()));

    // A job on a rebuilt machine may publish a directory before the cluster has ordered a version for it. A hung file
    // system must not delay the sets, so nothing waits for this.
    for (set, target) in config.targets.clone() {
        let origin = Origin { set: set.to_string(), version: 0, lineage: source.lineage() };
        drop(spawn_blocking(move || origin.record_if_missing(&target)));
    }

    loop {
        let now = wanted.borrow_and_update().clone();
        let new = now.keys().filter(|set| !started.contains(*set)).map(|set| (set.clone(), config.dirs(set)));
        let mut new: Vec<_> = new.collect();

        // Claim the directories before any task starts. If two sets conflict, the one that was live last wins, because
        // its files are there.
        new.sort_by_key(|(_, dirs)| Reverse(live_at(&dirs.state_dir)));
        for (set, dirs) in &new {
            // A hung file system must not delay the other sets.
            let target = timeout(RESOLVED_WITHIN, resolved(dirs.target.clone())).await;
            claims.claim(set, target.unwrap_or_else(|_| dirs.target.clone())).ok();
        }

        for (set, dirs) in new {
            started.insert(set.clone());
            tasks.spawn(
                SetTask {
                    dirs,
                    config: Arc::clone(&config),
                    claims: Arc::clone(&claims),
                    wanted: wanted_rx.clone(),
                    source: Arc::clone(&source),
                    inputs: Arc::new(Inputs::new(set.clone(), Arc::clone(&inputs))),
                    reports: reports.clone(),
                    parallel: config.parallel_fetches.clamp(1, FETCHES_PARALLEL_MAX),
                    reserve: config.reserve_bytes,
                    memory_budget: Arc::clone(&memory_budget),
                    gate: Arc::clone(&gate),
                    servers: Arc::clone(&servers),
                    facts: Arc::clone(&facts),
                    declared: Arc::clone(&facts),
                    keys: Arc::clone(&keys),
                    renderer: config.renderer.clone(),
                    terms: RenderInputs::of(now[&set].attempt, &now[&set].spec, &facts.labels),
                    set,
                    state: TaskState::default(),
                }
                .run(),
            );
        }

        forward.send_if_modified(|forward| {
            let changed = *forward != now;
            *forward = now;
            changed
        });
        tokio::select! {
            changed = wanted.changed() => if changed.is_err() { break },
            _ = &mut stopped => break,
        }
    }

    // Wait for the tasks instead of aborting them, so that a switch in progress completes.
    drop(forward);
    while tasks.join_next().await.is_some() {}
}

/// The directory that each set has claimed on this machine.
#[derive(Debug, Default)]
pub(crate) struct Claims(Mutex<BTreeMap<SetName, PathBuf>>);

impl Claims {
    /// Claims `target` for a set, unless it equals, contains or is inside another set's directory.
    ///
    /// # Errors
    /// The name of the conflicting set.
    pub(crate) fn claim(&self, set: &SetName, target: PathBuf) -> Result<(), SetName> {
        let mut claimed = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let overlaps = |other: &PathBuf| other.starts_with(&target) || target.starts_with(other);
        if let Some((by, _)) = claimed.iter().find(|(other, other_target)| *other != set && overlaps(other_target)) {
            return Err(by.clone());
        }
        claimed.insert(set.clone(), target);
        Ok(())
    }

    pub(crate) fn release(&self, set: &SetName) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).remove(set);
    }
}
