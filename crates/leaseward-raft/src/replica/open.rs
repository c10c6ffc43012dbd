//! Opens a node's log, state store and snapshots.
//!
//! Invariants:
//! - The stored state is used only if the log continues from it and no readable snapshot is newer. Otherwise the
//!   newest snapshot is used. If the log continues from neither, the node does not start.
//! - An interrupted snapshot installation is completed here, so the core sees a consistent snapshot, state and log.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::thread::JoinHandle;

use leaseward_state::{Code, Generation, State};
use tokio::sync::watch;
use tracing::warn;

use crate::consensus::leader_contact::LastLeaderAck;
use crate::consensus::log_store::LogStore;
use crate::consensus::state_machine::{Published, StateMachine};
use crate::replica::error::StartError;
use crate::rules::{Rule, broken};
use crate::runtime::disk::{Disk, RealDisk};
use crate::runtime::{background, private};
use crate::settings::Settings;
use crate::storage::cache::{Cache, CacheWriter};
use crate::storage::identity::{DataDir, Identity};
use crate::storage::sled_store::SledStore;
use crate::storage::snapshot::{SnapshotError, SnapshotHead, Snapshots};
use crate::storage::store::{AppliedPosition, StateStore};
use crate::storage::wal::{Wal, WalError, WalIdentity, Writer};
use crate::stored::Membership;
use crate::types::{NodeId, NodeInfo, SnapshotFile};

/// A node's stores, as loaded from its disk.
pub(crate) struct OpenedStores {
    pub(crate) log: LogStore,
    pub(crate) machine: StateMachine,
    /// The newest known membership, committed or not.
    pub(crate) membership: Membership,
    /// The index of an entry as of which that membership applied.
    pub(crate) membership_as_of: u64,
    /// The state store, if it may be deleted.
    pub(crate) cache: Option<Cache>,
}

impl OpenedStores {
    /// Closes the stores of a node that does not start, and waits for the thread that persists its state.
    pub(crate) async fn close(self, store_thread: Option<JoinHandle<()>>) {
        let close = move || {
            self.log.writer().close();
            drop(self);
            drop(store_thread.map(JoinHandle::join));
        };
        background::blocking(close).await.ok();
    }
}

/// Opens all stores. Also returns the receiver of the published states, and the thread that persists them.
/// `runs_raft` says that the snapshot and the log will stay complete, so that the node can do without its state store.
pub(crate) async fn stores(
    settings: &Settings,
    data: &DataDir,
    identity: &Identity,
    snapshots: &Snapshots,
    last_ack: LastLeaderAck,
    runs_raft: bool,
) -> Result<(OpenedStores, watch::Receiver<Published>, Option<JoinHandle<()>>), StartError> {
    let (wal_dir, state_dir) = (data.join("wal"), data.join("state"));
    // Other users could otherwise hold sled's lock, and read tokens' hashes and servers' environments.
    let private_dirs = ["wal", "state", "snapshots"].map(|part| data.join(part));
    let (identity, snapshots) = (identity.clone(), snapshots.clone());
    let (segment_bytes, feature_level, fatal) =
        (settings.segment_bytes, settings.feature_level, settings.fatal.clone());
    let (own_info, free_bytes_min) = (settings.node_info(), settings.free_bytes_min);
    let open = move || {
        let io = |context: &str| {
            let context = context.to_owned();
            move |error| StartError::Io { what: context, error }
        };
        for dir in &private_dirs {
            private::restrict_dir(dir, 0o700).map_err(io("cannot protect the data directory"))?;
        }
        let disk = log_disk(&wal_dir).map_err(io("cannot open the log"))?;
        let wal_identity = WalIdentity { cluster: identity.cluster, node: identity.node };
        let (wal, recovered) = Wal::open(Arc::clone(&disk), wal_identity, segment_bytes)?;
        let purged = recovered.purged.map_or(0, |purged| purged.index);
        let in_log = recovered.memberships.last_key_value().map(|(index, membership)| (*index, membership.clone()));
        let writer = Writer::start(wal, disk, segment_bytes, fatal).map_err(io("cannot start the log writer"))?;
        let log = LogStore::new(writer, recovered).with_word(last_ack);

        let cache = (runs_raft && !is_simulated()).then(|| Cache::open(&state_dir, snapshots.clone(), purged));
        let cache = cache.transpose().map_err(io("cannot open the state store"))?;
        let mut store = match &cache {
            Some(cache) => Box::new(CacheWriter(cache.clone())),
            None => state_store(&state_dir).map_err(io("cannot open the state store"))?,
        };
        let (stored, current, newest) =
            load_states(store.as_mut(), &snapshots, purged).map_err(io("cannot read the snapshots"))?;
        let installed = newest.as_ref().and_then(|(applied, _)| applied.position);
        // Otherwise the store is outdated, empty or partly unreadable, so it must be replaced and not updated.
        let is_kept = stored.is_some() && newest.is_none();
        let (applied, state) = match (stored, newest) {
            (_, Some(newest)) => newest,
            (Some(stored), None) => stored,
            (None, None) if purged > 0 => {
                return Err(StartError::Log(WalError::Hole(format!(
                    "entries up to {purged} were purged, and no snapshot that covers them is readable"
                ))));
            }
            (None, None) => (AppliedPosition::default(), State::empty(Generation(identity.generation))),
        };
        let (applied, current) = fill_in_own_info(identity.node, &own_info, applied, &state, current, &snapshots)
            .map_err(|error| StartError::Core(error.to_string()))?;

        check_feature_level(&state, feature_level)?;

        // The first write to the log may need a new segment.
        let is_full = || rustix::fs::statvfs(&wal_dir).is_ok_and(|disk| disk.f_bavail * disk.f_frsize < free_bytes_min);
        cache.as_ref().filter(|_| is_full()).inspect(|cache| cache.free_space());

        // The stored state may lag behind the log, and the log behind a snapshot.
        let in_log = in_log.filter(|(index, _)| applied.position.is_none_or(|at| at.index < *index));
        let (membership, membership_as_of) =
            (applied.membership.membership.clone(), applied.position.map_or(0, |at| at.index));
        let (machine, published, store_thread) = StateMachine::new(state, applied, snapshots, current, store);
        if !is_kept {
            machine.keep_whole();
        }
        let opened = OpenedStores { log, machine, membership, membership_as_of, cache };
        Ok((opened, in_log, (installed, is_kept), published, store_thread))
    };

    let opened = background::blocking(open).await.map_err(|error| StartError::Core(error.to_string()))?;
    let (mut opened, in_log, (installed, is_kept), published, store_thread) = opened?;
    if let Some(position) = installed {
        opened.log.begin_after(position).await.map_err(|error| StartError::Core(error.to_string()))?;
    }
    // The log's membership is newer, unless its entry was just discarded for conflicting with the snapshot.
    if let Some((index, newer)) = in_log.filter(|(index, _)| opened.log.last().is_some_and(|last| *index <= last.index))
    {
        (opened.membership, opened.membership_as_of) = (newer, index);
    }
    if opened.cache.is_some() && !is_kept {
        replay(&mut opened).await.map_err(|error| StartError::Core(error.to_string()))?;
        check_feature_level(&published.borrow().state, feature_level)?;
    }
    Ok((opened, published, store_thread))
}

fn check_feature_level(state: &State, supported: u32) -> Result<(), StartError> {
    if state.feature_level() <= supported {
        return Ok(());
    }
    let level = state.feature_level();
    let why = format!("the data directory is at feature level {level}, but this node supports only level {supported}");
    Err(StartError::Refused { code: Code::NewerFormat.into(), why })
}

/// Applies the committed entries before the node serves. A snapshot can be old, and would authenticate callers by tokens
/// that were revoked since.
async fn replay(OpenedStores { log, machine, .. }: &mut OpenedStores) -> io::Result<()> {
    loop {
        let first = machine.next_index();
        let entries = log.committed_from(first).await?;
        if entries.first().is_none_or(|entry| entry.position.index != first) {
            return Ok(());
        }
        machine.apply_all(entries).await;
    }
}

/// A simulated host keeps its state store in memory.
fn is_simulated() -> bool {
    #[cfg(feature = "simulation")]
    return crate::runtime::simulation::host().is_some();
    #[cfg(not(feature = "simulation"))]
    false
}

fn log_disk(dir: &Path) -> io::Result<Arc<dyn Disk>> {
    #[cfg(feature = "simulation")]
    if let Some(host) = crate::runtime::simulation::host() {
        return Ok(host.log_disk(dir));
    }
    Ok(Arc::new(RealDisk::open(dir)?))
}

fn state_store(dir: &Path) -> io::Result<Box<dyn StateStore>> {
    #[cfg(feature = "simulation")]
    if let Some(host) = crate::runtime::simulation::host() {
        return Ok(host.state_store(dir));
    }
    Ok(Box::new(SledStore::open(dir)?))
}

/// The current snapshot: its log position and its file.
type Current = Option<(AppliedPosition, SnapshotFile)>;

/// A state with its log position, if one is usable.
type Loaded = Option<(AppliedPosition, State)>;

/// Fills in the name and addresses of a restored cluster's only node from its settings, because the restore did not
/// know them. That needs no log entry: no other node can know the cluster yet.
fn fill_in_own_info(
    node: NodeId,
    own: &NodeInfo,
    mut applied: AppliedPosition,
    state: &State,
    current: Current,
    snapshots: &Snapshots,
) -> Result<(AppliedPosition, Current), SnapshotError> {
    match applied.membership.membership.nodes.get_mut(&node) {
        Some(info) if info.peer_address.is_empty() => *info = own.clone(),
        _ => return Ok((applied, current)),
    }
    // Write a new snapshot, because joining nodes take the membership from it.
    let file = snapshots.write(state, &applied)?;
    Ok((applied.clone(), Some((applied, file))))
}

/// Returns the stored state, the current snapshot, and the snapshot's state if that is newer. It reads only one of the
/// two states, unless that one is damaged.
fn load_states(
    store: &mut dyn StateStore,
    snapshots: &Snapshots,
    purged: u64,
) -> io::Result<(Loaded, Current, Loaded)> {
    if let Some(applied) = store.peek_applied()
        && let (current, newer @ Some(_)) = load_snapshot(snapshots, Some(&applied), purged)?
    {
        return Ok((None, current, newer));
    }

    let stored = load_store(store, purged);
    let (current, newer) = load_snapshot(snapshots, stored.as_ref().map(|(applied, _)| applied), purged)?;
    Ok((stored, current, newer))
}

/// Returns the newest snapshot from which the log continues, and its state if that is newer than the stored one.
fn load_snapshot(
    snapshots: &Snapshots,
    stored: Option<&AppliedPosition>,
    purged: u64,
) -> io::Result<(Current, Loaded)> {
    let continues = |head: &SnapshotHead| head.applied.position.map_or(0, |at| at.index) >= purged;
    let is_needed = |head: &SnapshotHead| stored.is_none_or(|stored| is_newer(&head.applied, stored));

    // Decoding takes as long again as loading the store. The housekeeping verifies the file once the node runs.
    if let Some((file, head)) = snapshots.newest_head()?
        && head.cluster == snapshots.cluster()
        && !is_needed(&head)
    {
        // openraft would install a newer snapshot by itself, and so hide the mutant.
        return Ok(((continues(&head) && !broken(Rule::Stored)).then_some((head.applied, file)), None));
    }

    let Some((file, head, state)) = snapshots.newest()?.filter(|(_, head, _)| continues(head)) else {
        return Ok((None, None));
    };
    Ok((Some((head.applied.clone(), file)), is_needed(&head).then_some((head.applied, state))))
}

/// Returns whether a snapshot is newer than the stored state.
fn is_newer(snapshot: &AppliedPosition, stored: &AppliedPosition) -> bool {
    snapshot.position > stored.position && !broken(Rule::Stored)
}

/// Returns the stored state, if the log continues from it.
fn load_store(store: &mut dyn StateStore, purged: u64) -> Loaded {
    let (applied, records) = match store.load() {
        Ok(loaded) => loaded?,
        Err(error) => {
            warn!(%error, "rebuilding the state");
            return None;
        }
    };

    let index = applied.position.map_or(0, |position| position.index);
    if index < purged && !broken(Rule::Stored) {
        tracing::info!(index, purged, "the stored state is older than the log; rebuilding it");
        return None;
    }
    match State::restore(records) {
        Ok(state) => Some((applied, state)),
        Err(error) => {
            warn!(%error, "rebuilding the state");
            None
        }
    }
}
