//! The state store: an on-disk cache of the applied state, which saves replaying the log after a restart.
//!
//! Nodes use the sled implementation; tests and simulations use [`MemoryStore`]. Both pass the same tests.
//!
//! Invariants:
//! - The store can be discarded at any time, and is rebuilt from a snapshot and the log.
//! - After a crash it holds exactly the state as of some entry, or counts as empty.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex};

use leaseward_state::record::{Record, RecordKey};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use serde::{Deserialize, Serialize};

use crate::stored::{LogPosition, StoredMembership};

/// How far the log is applied.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppliedPosition {
    /// The last applied entry.
    pub position: Option<LogPosition>,
    /// The membership as of that entry.
    pub membership: StoredMembership,
}

/// A changed record: its new content, or `None` if it is gone.
pub type Change = (RecordKey, Option<Record>);

/// The store cannot be used, and must be discarded and rebuilt.
#[derive(Debug, thiserror::Error)]
#[error("the state store is unusable: {0}")]
pub struct Unusable(pub String);

/// What a store needs in its next write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NextWrite {
    /// What has changed since the last one.
    Changes,
    /// The whole state, because it was discarded.
    Everything,
    /// Nothing, because it keeps no state now.
    Nothing,
}

/// Storage for the applied state.
pub trait StateStore: Send + 'static {
    /// Returns the stored state, if there is one.
    ///
    /// # Errors
    /// [`Unusable`] if it is incomplete or corrupt.
    #[allow(clippy::type_complexity, reason = "a pair of a marker and the records under it")]
    fn load(&mut self) -> Result<Option<(AppliedPosition, Vec<(RecordKey, Record)>)>, Unusable>;

    /// Returns how far the stored state is applied, if that is known without reading it.
    fn peek_applied(&self) -> Option<AppliedPosition> {
        None
    }

    /// Returns how the next write must be made, for a state with this many bytes of keys.
    fn next_write(&mut self, _key_bytes: u64) -> NextWrite {
        NextWrite::Changes
    }

    /// Atomically writes changes, together with the log position that they lead to.
    ///
    /// # Errors
    /// [`Unusable`]; the store's content is then unknown.
    fn write(&mut self, changes: &[Change], applied: &AppliedPosition) -> Result<(), Unusable>;

    /// Replaces all records and the applied position.
    ///
    /// # Errors
    /// [`Unusable`]; the store's content is then unknown.
    fn replace(&mut self, records: &[(RecordKey, Record)], applied: &AppliedPosition) -> Result<(), Unusable>;

    /// As [`StateStore::write`], for more changes than should be in memory at once.
    fn write_from(
        &mut self,
        changes: &mut dyn Iterator<Item = Change>,
        applied: &AppliedPosition,
    ) -> Result<(), Unusable> {
        self.write(&changes.collect::<Vec<_>>(), applied)
    }

    /// As [`StateStore::replace`], for more records than should be in memory at once.
    fn replace_from(
        &mut self,
        records: &mut dyn Iterator<Item = (RecordKey, Record)>,
        applied: &AppliedPosition,
    ) -> Result<(), Unusable> {
        self.replace(&records.collect::<Vec<_>>(), applied)
    }

    /// Makes everything written so far durable. This can be slow.
    ///
    /// # Errors
    /// [`Unusable`]; what is durable is unknown then.
    fn make_durable(&mut self) -> Result<(), Unusable>;
}

/// The most writes that the in-memory store may lose in a power failure. Older ones count as written back.
const UNSYNCED_WRITES_MAX: usize = 1_024;

/// A store in memory. Clones share it, so that it outlives a simulated restart.
#[derive(Debug, Clone, Default)]
pub struct MemoryStore(Arc<Mutex<Inner>>);

#[derive(Debug, Default)]
struct Inner {
    now: StoreContents,
    /// The contents that survive any power failure.
    durable: StoreContents,
    /// The later writes, oldest first.
    since: VecDeque<(Vec<Change>, AppliedPosition)>,
}

/// The contents of a store at one moment.
#[derive(Debug, Clone, Default)]
struct StoreContents {
    applied: Option<AppliedPosition>,
    records: BTreeMap<RecordKey, Record>,
}

impl StoreContents {
    fn write(&mut self, changes: &[Change], applied: &AppliedPosition) {
        for (key, record) in changes {
            match record {
                Some(record) => self.records.insert(key.clone(), record.clone()),
                None => self.records.remove(key),
            };
        }
        self.applied = Some(applied.clone());
    }
}

impl MemoryStore {
    fn with_contents(now: StoreContents) -> Self {
        Self(Arc::new(Mutex::new(Inner { durable: now.clone(), now, since: VecDeque::new() })))
    }

    /// Returns a copy of the contents, to simulate a disk rollback.
    #[must_use]
    pub fn copy(&self) -> Self {
        Self::with_contents(self.0.lock().expect("lock is not poisoned").now.clone())
    }

    /// Returns the store as a reboot after a power failure would find it: as it was at some point since it was last
    /// made durable or, one time in four, unusable.
    #[must_use]
    pub fn after_power_cut(&self, seed: u64) -> Self {
        let mut random = SmallRng::seed_from_u64(seed);
        let inner = self.0.lock().expect("lock is not poisoned");
        if random.random_range(0..4) == 0 {
            return Self::default();
        }
        let mut contents = inner.durable.clone();
        let surviving = random.random_range(0..=inner.since.len());
        inner.since.iter().take(surviving).for_each(|(changes, applied)| contents.write(changes, applied));
        Self::with_contents(contents)
    }
}

impl StateStore for MemoryStore {
    fn peek_applied(&self) -> Option<AppliedPosition> {
        Some(self.0.lock().expect("lock is not poisoned").now.applied.clone().unwrap_or_default())
    }

    fn load(&mut self) -> Result<Option<(AppliedPosition, Vec<(RecordKey, Record)>)>, Unusable> {
        let inner = self.0.lock().expect("lock is not poisoned");
        Ok(inner.now.applied.clone().map(|applied| {
            (applied, inner.now.records.iter().map(|(key, record)| (key.clone(), record.clone())).collect())
        }))
    }

    fn write(&mut self, changes: &[Change], applied: &AppliedPosition) -> Result<(), Unusable> {
        let mut inner = self.0.lock().expect("lock is not poisoned");
        inner.now.write(changes, applied);
        inner.since.push_back((changes.to_vec(), applied.clone()));
        if inner.since.len() > UNSYNCED_WRITES_MAX
            && let Some((changes, applied)) = inner.since.pop_front()
        {
            inner.durable.write(&changes, &applied);
        }
        Ok(())
    }

    fn replace(&mut self, records: &[(RecordKey, Record)], applied: &AppliedPosition) -> Result<(), Unusable> {
        let now = StoreContents { applied: Some(applied.clone()), records: records.iter().cloned().collect() };
        self.0.lock().expect("lock is not poisoned").now = now;
        self.make_durable()
    }

    fn make_durable(&mut self) -> Result<(), Unusable> {
        let mut inner = self.0.lock().expect("lock is not poisoned");
        inner.durable = inner.now.clone();
        inner.since.clear();
        Ok(())
    }
}
