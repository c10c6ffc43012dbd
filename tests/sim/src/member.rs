//! Models a config set on a member's disk: a tree is staged beside the live one and swapped in atomically.
//!
//! The steps and their order match `leaseward-sync`, whose real code decides recovery. The process may die between any
//! two steps. On power loss, directory entries revert to any point since the directory was synced, and unsynced files
//! may be lost.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use leaseward::SetName;
use leaseward_raft::runtime::random::between;
use leaseward_sync::decision::{RecordedState, Tree, decide};
use rand::RngExt;
use rand::rngs::SmallRng;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::checker::Checker;
use crate::host::Host;
use crate::mutant::Mutant;

/// Files of a tree.
const FILES: usize = 3;

/// The longest duration of a disk step.
const STEP_MAX: Duration = Duration::from_millis(3);

/// The directory name that a tree has.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Slot {
    Live,
    Next,
    Previous,
}

/// The names of trees: the inodes of their roots.
type Names = BTreeMap<Slot, u64>;

/// The version of each file. `None`: it was never written, or is lost.
#[derive(Debug, Clone, Default)]
struct Files {
    versions: [Option<u64>; FILES],
    durable: bool,
}

/// The disk of one set.
#[derive(Debug, Default)]
pub struct Disk {
    trees: BTreeMap<u64, Files>,
    inodes: u64,
    names: Names,
    durable: Names,
    /// The names after each change since they were synced last.
    unsynced: Vec<Names>,
    /// The state file. It is written atomically.
    recorded: RecordedState,
    /// The newest version that was reported as live.
    reported: u64,
}

impl Disk {
    fn name(&mut self, change: impl FnOnce(&mut Names)) {
        change(&mut self.names);
        self.unsynced.push(self.names.clone());
        let (trees, snapshots) = (&mut self.trees, [&self.durable].into_iter().chain(&self.unsynced));
        let referenced: BTreeSet<u64> = snapshots.flat_map(|names| names.values().copied()).collect();
        trees.retain(|root, _| referenced.contains(root));
    }

    fn sync_names(&mut self) {
        self.durable.clone_from(&self.names);
        self.unsynced.clear();
    }

    fn make_next(&mut self) -> u64 {
        self.inodes += 1;
        let root = self.inodes;
        self.trees.insert(root, Files::default());
        self.name(|names| names.extend([(Slot::Next, root)]));
        root
    }

    fn remove_next(&mut self) {
        self.name(|names| names.retain(|slot, _| *slot != Slot::Next));
    }

    fn exchange(&mut self) {
        self.name(|names| {
            let (live, next) = (names.remove(&Slot::Live), names.remove(&Slot::Next));
            names.extend(next.map(|root| (Slot::Live, root)));
            names.extend(live.map(|root| (Slot::Next, root)));
        });
    }

    /// The tree that was live is kept.
    fn keep_next(&mut self) {
        self.name(|names| {
            let next = names.remove(&Slot::Next);
            names.extend(next.map(|root| (Slot::Previous, root)));
        });
    }

    /// The power fails.
    pub fn lose_power(&mut self, random: &mut SmallRng) {
        let surviving = random.random_range(0..=self.unsynced.len());
        self.names = surviving.checked_sub(1).map_or_else(|| self.durable.clone(), |last| self.unsynced[last].clone());
        self.sync_names();
        for files in self.trees.values_mut().filter(|files| !files.durable) {
            for version in &mut files.versions {
                *version = version.filter(|_| random.random_range(0..2) == 0);
            }
            files.durable = true;
        }
    }

    /// Returns the version that a reader of the live tree finds now, if there is one.
    ///
    /// # Errors
    /// A description of the violation that the reader would see.
    pub fn read(&self) -> Result<Option<u64>, String> {
        let Some(files) = self.names.get(&Slot::Live).and_then(|root| self.trees.get(root)) else {
            return if self.reported == 0 {
                Ok(None)
            } else {
                Err(format!("nothing, after version {}", self.reported))
            };
        };
        let first = files.versions[0];
        match first.filter(|first| files.versions.iter().all(|version| *version == Some(*first))) {
            None => Err(format!("a torn tree: {:?}", files.versions)),
            Some(version) if version < self.reported => Err(format!("version {version}, after {}", self.reported)),
            Some(version) => Ok(Some(version)),
        }
    }
}

/// Keeps a host's sets at their desired versions, until the channel of desired versions closes.
pub async fn sync_sets(
    host: Arc<Host>,
    checker: Checker,
    mut desired: watch::Receiver<BTreeMap<SetName, u64>>,
    mutant: Option<Mutant>,
) {
    let member = Member { host, checker, mutant };
    let mut open = BTreeMap::new();
    loop {
        let now = desired.borrow_and_update().clone();
        for (set, version) in now {
            if !open.contains_key(&set) {
                open.insert(set.clone(), member.recover(&set).await);
            }
            if open.get(&set) != Some(&version) {
                member.apply(&set, version).await;
                open.insert(set, version);
            }
        }
        if desired.changed().await.is_err() {
            return;
        }
    }
}

struct Member {
    host: Arc<Host>,
    checker: Checker,
    mutant: Option<Mutant>,
}

impl Member {
    /// Does one step. The process may die before it, and after it.
    async fn step<T>(&self, set: &SetName, step: impl FnOnce(&mut Disk) -> T) -> T {
        sleep(between(Duration::ZERO, STEP_MAX)).await;
        self.host.member_disk(set, step)
    }

    /// Finishes or cleans up an interrupted switch. Returns the live version, or 0 if there is none.
    async fn recover(&self, set: &SetName) -> u64 {
        let verdict = self.step(set, |disk| {
            let at = |slot| disk.names.get(&slot).copied();
            decide(&disk.recorded, [at(Slot::Live), at(Slot::Next), at(Slot::Previous)])
        });
        let verdict = verdict.await;
        self.step(set, Disk::sync_names).await;
        if verdict.keep_next {
            self.step(set, Disk::keep_next).await;
            self.step(set, Disk::sync_names).await;
        }
        self.step(set, Disk::remove_next).await;
        let (live, previous) = (verdict.live, verdict.previous);
        self.step(set, |disk| disk.recorded = RecordedState { staged: false, live, previous, next: None }).await;
        let version = live.map_or(0, |tree| tree.version);
        self.report_live(set, version);
        version
    }

    /// Reports which version is live. Every reader must find it from now on.
    fn report_live(&self, set: &SetName, version: u64) {
        let found = self.host.member_disk(set, |disk| {
            disk.reported = disk.reported.max(version);
            disk.read()
        });
        if found != Ok((version > 0).then_some(version)) {
            let violation = format!("{} says that version {version} of {set} is live: {found:?}", self.host.name());
            self.checker.violated(self.host.now(), &violation);
        }
        if version > 0 {
            self.checker.record_live_version(self.host.now(), self.host.id(), set, version);
        }
    }

    async fn apply(&self, set: &SetName, version: u64) {
        // What the last switch left to be done.
        let before = self.step(set, |disk| disk.recorded).await;
        self.step(set, Disk::remove_next).await;
        let root = self.step(set, Disk::make_next).await;
        for file in 0..FILES {
            let write = |disk: &mut Disk| {
                if let Some(files) = disk.trees.get_mut(&root) {
                    files.versions[file] = Some(version);
                }
            };
            self.step(set, write).await;
        }
        // Both are synced together: the disk may have either first.
        let next = Some(Tree { version, root });
        self.step(set, |disk| disk.recorded = RecordedState { staged: true, next, ..before }).await;
        if self.mutant != Some(Mutant::Tree) {
            self.step(set, |disk| disk.trees.entry(root).or_default().durable = true).await;
        }
        self.step(set, Disk::exchange).await;
        if before.live.is_some() {
            self.step(set, Disk::keep_next).await;
        }
        self.step(set, Disk::sync_names).await;
        self.report_live(set, version);
        let (live, previous) = (next, before.live);
        self.step(set, |disk| disk.recorded = RecordedState { staged: false, live, previous, next: None }).await;
    }
}
