//! The state store of a Raft node, which exists only while it is worth its space.
//!
//! The snapshot and the log hold the same state. A large state loads faster from them, and a short disk needs the space
//! for them. A node with database leasing has no log, so it uses [`SledStore`] directly.
//!
//! Invariant: the store is deleted only after a check that the newest snapshot is intact and that the log continues
//! from it.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use leaseward_state::State;
use leaseward_state::record::{Record, RecordKey};
use tracing::{info, warn};

use crate::limits::STORE_KEY_BYTES_MAX;
use crate::storage::sled_files;
use crate::storage::sled_store::SledStore;
use crate::storage::snapshot::Snapshots;
use crate::storage::store::{AppliedPosition, Change, NextWrite, StateStore, Unusable};

/// Returns the size of a state's keys and their history.
pub(crate) fn key_bytes(state: &State) -> u64 {
    let usage = state.kv().usage();
    usage.bytes + usage.history_bytes
}

/// A handle of the store, and of the other files that a node can do without. Clones share the store.
#[derive(Clone)]
pub(crate) struct Cache(Arc<Shared>);

/// The handle that writes. Dropping it closes the store, because other handles may outlive a stopped node.
pub(crate) struct CacheWriter(pub(crate) Cache);

impl Drop for CacheWriter {
    fn drop(&mut self) {
        *self.0.store() = None;
    }
}

struct Shared {
    dir: PathBuf,
    snapshots: Snapshots,
    /// `None` while there is no store.
    store: Mutex<Option<SledStore>>,
    /// Set while the disk has no room for a store.
    is_suspended: AtomicBool,
    /// The index up to which the log may have been purged.
    purged: AtomicU64,
}

impl Cache {
    /// Opens the store in `dir`. On a full disk, it continues without one.
    pub(crate) fn open(dir: &Path, snapshots: Snapshots, purged: u64) -> io::Result<Self> {
        let store = match SledStore::open(dir) {
            Err(error) if matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) => None,
            opened => Some(opened?),
        };
        let (is_suspended, purged) = (AtomicBool::new(store.is_none()), AtomicU64::new(purged));
        Ok(Self(Arc::new(Shared { dir: dir.to_owned(), snapshots, store: Mutex::new(store), is_suspended, purged })))
    }

    /// Records that the log may now be purged up to a snapshot.
    pub(crate) fn note_snapshot(&self, index: u64) {
        self.0.purged.fetch_max(index, Relaxed);
    }

    /// Lets the store be rebuilt at the next write.
    pub(crate) fn resume(&self) {
        self.0.is_suspended.store(false, Relaxed);
    }

    /// Deletes the store, the older snapshots and the damaged files. No store is built until [`Cache::resume`]. Blocks.
    pub(crate) fn free_space(&self) {
        let Shared { dir, snapshots, is_suspended, .. } = &*self.0;
        is_suspended.store(true, Relaxed);
        sled_files::damaged(dir).for_each(|damaged| drop(std::fs::remove_dir_all(damaged)));

        if (self.has_files() || snapshots.has_spares())
            && let Some(newest) = self.verified_snapshot()
        {
            if let Err(error) = newest.map_or(Ok(()), |newest| snapshots.remove_before(&newest)) {
                warn!(%error, "cannot delete an older snapshot");
            }
            self.delete("the disk is low on space");
        }
    }

    /// Returns `None` if the state could not be rebuilt without the store. A log that is complete needs no snapshot.
    fn verified_snapshot(&self) -> Option<Option<PathBuf>> {
        let purged = self.0.purged.load(Relaxed);
        match self.0.snapshots.verify_newest(purged) {
            Ok(newest) => Some(Some(newest)),
            Err(_) => (purged == 0 && matches!(self.0.snapshots.newest_head(), Ok(None))).then_some(None),
        }
    }

    fn has_files(&self) -> bool {
        self.0.dir.join("db").exists()
    }

    fn delete(&self, why: &str) {
        let mut store = self.store();
        if self.has_files() {
            *store = None;
            SledStore::close_unused(&self.0.dir);
            match sled_files::delete(&self.0.dir) {
                Ok(()) => info!(why, "deleted the state store; the next start loads the snapshot and the log"),
                Err(error) => warn!(%error, "cannot delete the state store"),
            }
        }
    }

    fn store(&self) -> MutexGuard<'_, Option<SledStore>> {
        self.0.store.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Skips a write to a store that was deleted since [`StateStore::next_write`].
    fn write_with(&self, write: impl FnOnce(&mut SledStore) -> Result<(), Unusable>) -> Result<(), Unusable> {
        self.store().as_mut().map_or(Ok(()), write)
    }
}

impl StateStore for CacheWriter {
    fn load(&mut self) -> Result<Option<(AppliedPosition, Vec<(RecordKey, Record)>)>, Unusable> {
        self.0.store().as_mut().map_or(Ok(None), SledStore::load)
    }

    fn peek_applied(&self) -> Option<AppliedPosition> {
        self.0.store().as_ref().map_or_else(|| Some(AppliedPosition::default()), SledStore::peek_applied)
    }

    fn next_write(&mut self, key_bytes: u64) -> NextWrite {
        let cache = &self.0;
        if key_bytes > STORE_KEY_BYTES_MAX {
            if cache.has_files() && cache.verified_snapshot().is_some() {
                cache.delete("the state is large");
            }
            return NextWrite::Nothing;
        }

        // The lower limit keeps a state near the upper one from being rebuilt and deleted in turn.
        let mut store = cache.store();
        if store.is_some() {
            NextWrite::Changes
        } else if cache.0.is_suspended.load(Relaxed) || key_bytes > STORE_KEY_BYTES_MAX / 4 * 3 {
            NextWrite::Nothing
        } else {
            *store = SledStore::open(&cache.0.dir).ok();
            if store.is_some() { NextWrite::Everything } else { NextWrite::Nothing }
        }
    }

    fn write(&mut self, changes: &[Change], applied: &AppliedPosition) -> Result<(), Unusable> {
        self.0.write_with(|store| store.write(changes, applied))
    }

    fn replace(&mut self, records: &[(RecordKey, Record)], applied: &AppliedPosition) -> Result<(), Unusable> {
        self.0.write_with(|store| store.replace(records, applied))
    }

    fn write_from(
        &mut self,
        changes: &mut dyn Iterator<Item = Change>,
        applied: &AppliedPosition,
    ) -> Result<(), Unusable> {
        self.0.write_with(|store| store.write_from(changes, applied))
    }

    fn replace_from(
        &mut self,
        records: &mut dyn Iterator<Item = (RecordKey, Record)>,
        applied: &AppliedPosition,
    ) -> Result<(), Unusable> {
        self.0.write_with(|store| store.replace_from(records, applied))
    }

    fn make_durable(&mut self) -> Result<(), Unusable> {
        self.0.write_with(SledStore::make_durable)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stored::LogPosition;

    fn at(index: u64) -> AppliedPosition {
        AppliedPosition { position: Some(LogPosition { term: 1, node: 1, index }), ..AppliedPosition::default() }
    }

    /// Returns a filled store beside two snapshots, with the paths of those.
    fn filled(dir: &Path) -> (CacheWriter, [PathBuf; 2]) {
        let snapshots = Snapshots::open(&dir.join("snapshots"), 1).unwrap();
        let files = [3, 5].map(|index| snapshots.write(&State::default(), &at(index)).unwrap().path);
        let mut cache = CacheWriter(Cache::open(&dir.join("state"), snapshots, 5).unwrap());
        cache.replace_from(&mut State::default().records(), &at(7)).unwrap();
        (cache, files)
    }

    #[test]
    fn a_short_disk_keeps_only_the_newest_snapshot_until_it_has_room() {
        let dir = tempfile::tempdir().unwrap();
        let (mut cache, [older, newest]) = filled(dir.path());
        std::fs::create_dir(dir.path().join("state.bad-0")).unwrap();
        cache.0.free_space();
        assert!(newest.exists() && !older.exists() && !cache.0.has_files() && !dir.path().join("state.bad-0").exists());
        assert_eq!(cache.next_write(0), NextWrite::Nothing);
        assert!(cache.load().unwrap().is_none());

        cache.0.resume();
        assert_eq!([cache.next_write(0), cache.next_write(0)], [NextWrite::Everything, NextWrite::Changes]);
    }

    #[test]
    fn nothing_is_deleted_while_the_newest_snapshot_is_damaged_or_missing() {
        let damages: [fn(&Path); 2] =
            [|file| std::fs::write(file, "damaged").unwrap(), |file| std::fs::remove_file(file).unwrap()];
        for damage in damages {
            let dir = tempfile::tempdir().unwrap();
            let (mut cache, [older, newest]) = filled(dir.path());
            damage(&newest);
            cache.0.free_space();
            cache.next_write(STORE_KEY_BYTES_MAX + 1);
            assert!(older.exists());
            assert_eq!(cache.load().unwrap().unwrap().0, at(7));
        }
    }

    #[test]
    fn a_large_state_is_not_stored() {
        let dir = tempfile::tempdir().unwrap();
        let (mut cache, [older, _]) = filled(dir.path());
        assert_eq!(cache.next_write(STORE_KEY_BYTES_MAX), NextWrite::Changes);
        assert_eq!(cache.next_write(STORE_KEY_BYTES_MAX + 1), NextWrite::Nothing);
        assert!(older.exists() && !cache.0.has_files());
        assert_eq!(cache.next_write(STORE_KEY_BYTES_MAX), NextWrite::Nothing);
        assert_eq!(cache.next_write(STORE_KEY_BYTES_MAX / 2), NextWrite::Everything);
    }

    #[test]
    fn a_power_cut_during_the_deletion_leaves_an_empty_store() {
        let dir = tempfile::tempdir().unwrap();
        let (state, half_deleted) = (dir.path().join("state"), dir.path().join("state.replaced"));
        let snapshots = filled(dir.path()).0.0.0.snapshots.clone();
        SledStore::close_unused(&state);
        std::fs::rename(&state, &half_deleted).unwrap();
        std::fs::remove_file(half_deleted.join("conf")).unwrap();

        assert!(CacheWriter(Cache::open(&state, snapshots, 5).unwrap()).load().unwrap().is_none());
        assert!(!half_deleted.exists());
    }
}
