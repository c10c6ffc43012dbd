//! Writes the applied state to the state store in the background, and coalesces the writes.
//!
//! Invariants:
//! - After each write, the store holds the state as of one log entry.
//! - The more records have changed, the longer a write waits, so the store takes little CPU time from commits. It is
//!   only a cache: after a crash, the snapshot and the log supply the rest.
//! - A load that changes most of the state between two writes postpones them until it ends. Snapshots would outdate
//!   each write within seconds, and the state as last written would be a second copy in memory.
//! - Changes to credentials never wait longer than the minimum, because a restarted node authenticates callers from the
//!   store until it has replayed its log.

use std::collections::BTreeSet;
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::thread::JoinHandle;
use std::time::Duration;

use leaseward_state::State;
use leaseward_state::record::RecordKey;
use leaseward_state::state::estimated_records;
use tokio::time::Instant;
use tracing::error;

use crate::limits::{
    STORE_BACKLOG_RECORDS_MAX, STORE_BYTES_PER_RECORD, STORE_DELAY_MAX, STORE_DELAY_MIN, STORE_DELAY_PER_RECORD,
};
use crate::runtime::background;
use crate::storage::cache::key_bytes;
use crate::storage::store::{AppliedPosition, Change, NextWrite, StateStore};

/// The handle of the writing thread. When it is dropped, the thread makes a last write and ends.
pub(crate) struct StoreWriter(Arc<Shared>);

#[derive(Default)]
struct Shared {
    inbox: Mutex<Inbox>,
    filled: Condvar,
}

#[derive(Default)]
struct Inbox {
    pending: Option<Pending>,
    is_closed: bool,
    is_prompt: bool,
}

/// The newest state, and how it differs from the stored one.
struct Pending {
    state: Arc<State>,
    applied: AppliedPosition,
    dirty: Dirty,
    /// The bytes of keys and values that were written during the wait.
    key_bytes: u64,
    /// The changes during the wait, with repetitions.
    touches: usize,
    since: Instant,
    is_urgent: bool,
}

enum Dirty {
    Keys(BTreeSet<RecordKey>),
    /// Too many keys to track. Comparing the two states finds them.
    Many,
    /// The store's content is unknown.
    All,
    /// As `All`, but the write is large enough to wait for a quiet period.
    Outdated,
}

impl StoreWriter {
    /// Starts the thread for a store that holds `stored`. A simulated host gets a task instead.
    pub(crate) fn start(store: Box<dyn StateStore>, stored: Arc<State>) -> (Self, Option<JoinHandle<()>>) {
        let shared = Arc::<Shared>::default();
        let (writer, mut target) = (Self(Arc::clone(&shared)), Target { store, stored: Some(stored) });
        #[cfg(feature = "simulation")]
        if crate::runtime::simulation::host().is_some() {
            tokio::spawn(run_simulated(shared, target));
            return (writer, None);
        }
        let run = move || {
            background::yield_to_commits();
            while shared.next(&mut target.stored).is_some_and(|pending| target.write(pending)) {}
        };
        let thread = std::thread::Builder::new().name("state-store".into()).spawn(run);
        (writer, Some(thread.expect("failed to start the state store thread")))
    }

    /// Schedules a write of `state`. `touched` has the keys that changed since the last call; `None` replaces
    /// everything.
    pub(crate) fn update(&self, state: Arc<State>, applied: AppliedPosition, touched: Option<Vec<RecordKey>>) {
        let mut inbox = self.0.lock();
        if inbox.pending.is_none() || touched.is_none() {
            self.0.filled.notify_one();
        }
        let mut pending = Pending::merge(inbox.pending.take(), state, applied, touched);
        pending.is_urgent |= inbox.is_prompt;
        inbox.pending = Some(pending);
    }

    /// Makes every write urgent, for a node without a local log. Recovery from a lost database reads its store.
    pub(crate) fn write_promptly(&self) {
        self.0.lock().is_prompt = true;
    }
}

impl Drop for StoreWriter {
    fn drop(&mut self) {
        self.0.lock().is_closed = true;
        self.0.filled.notify_one();
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, Inbox> {
        self.inbox.lock().expect("lock is not poisoned")
    }

    /// Blocks until a write is due. Returns `None` after the last one. Frees `stored` once no write needs it.
    fn next(&self, stored: &mut Option<Arc<State>>) -> Option<Pending> {
        let mut inbox = self.lock();
        while !inbox.is_closed {
            let is_outdated = inbox.pending.as_ref().is_some_and(|pending| matches!(pending.dirty, Dirty::Outdated));
            inbox = match inbox.pending.as_ref().map(Pending::due_in) {
                None => self.filled.wait(inbox).expect("lock is not poisoned"),
                Some(Duration::ZERO) => break,
                // Freeing takes long, and the state machine needs the lock.
                Some(_) if is_outdated && stored.is_some() => {
                    drop(inbox);
                    *stored = None;
                    self.lock()
                }
                // The write may become urgent meanwhile.
                Some(left) => {
                    self.filled.wait_timeout(inbox, left.min(STORE_DELAY_MIN)).expect("lock is not poisoned").0
                }
            };
        }

        // A very large write would hold up a shutdown for longer than the replay holds up the next start.
        let is_last = inbox.is_closed;
        inbox.pending.take().filter(|pending| !is_last || pending.delay() < STORE_DELAY_MAX)
    }
}

impl Pending {
    fn merge(
        older: Option<Self>,
        state: Arc<State>,
        applied: AppliedPosition,
        touched: Option<Vec<RecordKey>>,
    ) -> Self {
        let mut touches = older.as_ref().map_or(0, |older| older.touches) + touched.as_ref().map_or(0, Vec::len);
        let key_bytes = older.as_ref().filter(|older| matches!(older.dirty, Dirty::Keys(_))).map_or(0, |older| {
            let written = state.kv().history(older.state.kv().revision() + 1).into_iter().flatten();
            older.key_bytes + written.take(STORE_BACKLOG_RECORDS_MAX).map(|kv| kv.size()).sum::<u64>()
        });
        let (dirty, mut since, was_urgent) = match older {
            Some(older) => (older.dirty, older.since, older.is_urgent),
            None => (Dirty::Keys(BTreeSet::new()), Instant::now(), false),
        };
        let is_credential =
            |key: &RecordKey| matches!(key, RecordKey::Access | RecordKey::Tls | RecordKey::Enrolment(_));
        let is_urgent = was_urgent || touched.iter().flatten().any(is_credential);

        let records = estimated_records(&state);
        let dirty = match (dirty, touched) {
            (_, None) if records > STORE_BACKLOG_RECORDS_MAX => Dirty::Outdated,
            (_, None) => Dirty::All,
            // Replacing everything now costs about as much as writing the changes.
            (Dirty::Many | Dirty::Outdated, _)
                if !is_urgent && touches > (records / 2).max(4 * STORE_BACKLOG_RECORDS_MAX) =>
            {
                (touches, since) = (0, Instant::now());
                Dirty::Outdated
            }
            (Dirty::Keys(_), Some(touched)) if touched.len() > 4 * STORE_BACKLOG_RECORDS_MAX => Dirty::Many,
            (Dirty::Keys(mut keys), Some(touched)) => {
                keys.extend(touched);
                if keys.len() > STORE_BACKLOG_RECORDS_MAX { Dirty::Many } else { Dirty::Keys(keys) }
            }
            (dirty, Some(_)) => dirty,
        };
        Self { state, applied, dirty, key_bytes, touches, since, is_urgent }
    }

    fn delay(&self) -> Duration {
        match &self.dirty {
            Dirty::All => Duration::ZERO,
            Dirty::Outdated if self.is_urgent => Duration::ZERO,
            _ if self.is_urgent => STORE_DELAY_MIN,
            Dirty::Keys(keys) => {
                let records = u32::try_from(keys.len() as u64 + self.key_bytes / STORE_BYTES_PER_RECORD);
                (STORE_DELAY_PER_RECORD * records.unwrap_or(u32::MAX)).clamp(STORE_DELAY_MIN, STORE_DELAY_MAX)
            }
            Dirty::Many | Dirty::Outdated => STORE_DELAY_MAX,
        }
    }

    fn due_in(&self) -> Duration {
        self.delay().saturating_sub(self.since.elapsed())
    }
}

/// A store, and the state that it holds.
struct Target {
    store: Box<dyn StateStore>,
    stored: Option<Arc<State>>,
}

impl Target {
    /// Returns false if the store has failed, and must not be written again.
    fn write(&mut self, Pending { state, applied, dirty, .. }: Pending) -> bool {
        let next = self.store.next_write(key_bytes(&state));
        if next == NextWrite::Nothing {
            self.stored = None;
            return true;
        }

        let old = self.stored.replace(Arc::clone(&state)).filter(|_| next == NextWrite::Changes);
        let outcome = match (dirty, old) {
            (Dirty::Keys(keys), Some(old)) => {
                self.store.write_from(&mut changes(&old, &state, keys.into_iter()), &applied)
            }
            (Dirty::Many, Some(old)) => {
                let removed = old.keys().filter(|key| state.record(key).is_none());
                self.store.write_from(&mut changes(&old, &state, removed.chain(state.keys())), &applied)
            }
            (Dirty::All | Dirty::Outdated, _) | (_, None) => self.store.replace_from(&mut state.records(), &applied),
        };
        outcome
            .inspect_err(
                |error| error!(%error, "cannot write to the state store; it will be rebuilt at the next start"),
            )
            .is_ok()
    }
}

/// A record that was added and removed again between two writes costs nothing.
fn changes(old: &State, new: &State, keys: impl Iterator<Item = RecordKey>) -> impl Iterator<Item = Change> {
    // Every state has these two, whether or not they were ever stored.
    let is_implied = |key: &RecordKey| matches!(key, RecordKey::Meta | RecordKey::Policy);
    let change = move |key| {
        let record = new.record(&key);
        (is_implied(&key) || record != old.record(&key)).then_some((key, record))
    };
    keys.filter_map(change)
}

#[cfg(feature = "simulation")]
async fn run_simulated(shared: Arc<Shared>, mut target: Target) {
    loop {
        tokio::time::sleep(STORE_DELAY_MIN).await;
        let mut inbox = shared.lock();
        let is_last = inbox.is_closed;
        let due = inbox.pending.take_if(|pending| is_last || pending.due_in() <= STORE_DELAY_MIN);
        if due.is_some_and(|pending| !target.write(pending)) || is_last {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use leaseward_state::Generation;
    use leaseward_state::kv::{KvCommand, Op, Put};
    use leaseward_state::{ClusterMillis, Command, Entry, SessionId, Term, UnixMillis};

    use super::*;
    use crate::storage::sled_store::SledStore;

    fn apply(state: &mut State, command: Command) {
        let (revision, request) = (state.revision().next(), command.into());
        state.apply(&Entry { revision, term: Term(1), at: UnixMillis(0), elapsed: ClusterMillis(0), request });
    }

    fn open() -> Command {
        Command::OpenSession { name: "job".into(), ttl_ms: 1_000 }
    }

    fn sessions(count: usize) -> Vec<RecordKey> {
        (0..count as u64).map(|id| RecordKey::Session(SessionId(id))).collect()
    }

    #[test]
    fn the_delay_grows_with_distinct_changes_unless_credentials_changed() {
        let delay = |updates: &[Option<Vec<RecordKey>>]| {
            let merge =
                |older, touched| Some(Pending::merge(older, Arc::default(), AppliedPosition::default(), touched));
            updates.iter().cloned().fold(None, merge).unwrap().delay()
        };
        let many = || Some(sessions(STORE_BACKLOG_RECORDS_MAX + 1));
        assert_eq!(delay(&vec![Some(sessions(100)); 200]), STORE_DELAY_MIN);
        assert_eq!(delay(&[Some(sessions(3_000))]), 3_000 * STORE_DELAY_PER_RECORD);
        assert_eq!(delay(&[many(), Some(sessions(1))]), STORE_DELAY_MAX);
        assert_eq!(delay(&[many(), Some(vec![RecordKey::Access]), many()]), STORE_DELAY_MIN);
        assert_eq!(delay(&[None, many()]), Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn heavy_load_postpones_the_write_until_it_ends_or_credentials_change() {
        let merge = |older, touched| Pending::merge(older, Arc::default(), AppliedPosition::default(), Some(touched));
        let mut pending = merge(None, Vec::new());
        for (touched, is_due) in [(STORE_BACKLOG_RECORDS_MAX, false), (100, true)] {
            for _ in 0..20 {
                tokio::time::advance(STORE_DELAY_MAX / 10).await;
                pending = merge(Some(pending), sessions(touched + 1));
            }
            assert_eq!(pending.due_in().is_zero(), is_due);
        }

        let flood = |older| merge(Some(older), sessions(5 * STORE_BACKLOG_RECORDS_MAX));
        pending = flood(pending);
        assert_eq!(pending.due_in(), STORE_DELAY_MAX);
        assert_eq!(flood(merge(Some(pending), vec![RecordKey::Access])).due_in(), Duration::ZERO);
    }

    #[test]
    fn an_outdated_store_frees_its_state_and_is_replaced_whole() {
        let (mut store, mut state) = (crate::storage::store::MemoryStore::default(), State::empty(Generation(0)));
        apply(&mut state, open());
        store.replace_from(&mut state.records(), &AppliedPosition::default()).unwrap();
        let stored = Arc::new(state.clone());
        let (writer, thread) = StoreWriter::start(Box::new(store.clone()), Arc::clone(&stored));
        apply(&mut state, Command::EndSession { session: SessionId(1) });
        let update = |touched| writer.update(Arc::new(state.clone()), AppliedPosition::default(), Some(touched));
        (0..2).for_each(|_| update(sessions(5 * STORE_BACKLOG_RECORDS_MAX)));

        let began = Instant::now();
        while Arc::strong_count(&stored) > 1 {
            assert!(began.elapsed() < STORE_DELAY_MAX / 2, "the old state is still in memory");
            std::thread::sleep(Duration::from_millis(10));
        }
        update(vec![RecordKey::Access]);
        drop(writer);
        thread.unwrap().join().unwrap();
        assert!(state.records().eq(store.load().unwrap().unwrap().1));
    }

    #[test]
    fn large_values_delay_the_write_and_are_stored_in_several_batches() {
        let (dir, mut state, mut pending) = (tempfile::tempdir().unwrap(), State::empty(Generation(0)), None);
        apply(&mut state, Command::RaiseFeatureLevel { to: leaseward_state::feature::FEATURE_LEVEL, term: Term(1) });
        for number in 0..6 {
            let put = Put { key: "key".into(), value: vec![number; 1 << 20].into(), ..Put::default() };
            apply(&mut state, KvCommand::Txn(Op::Put(put).into()).into());
            let touched = Some(Vec::from_iter(state.take_touched()));
            pending = Some(Pending::merge(pending, Arc::new(state.clone()), AppliedPosition::default(), touched));
        }
        assert!(pending.as_ref().unwrap().delay() > Duration::from_secs(5));
        let mut target = Target {
            store: Box::new(SledStore::open(dir.path()).unwrap()),
            stored: Some(State::empty(Generation(0)).into()),
        };
        assert!(target.write(pending.unwrap()));
        let loaded = State::restore(target.store.load().unwrap().unwrap().1).unwrap();
        assert!(loaded.records().eq(state.records()));
    }

    #[test]
    fn record_created_and_deleted_is_not_written() {
        let mut state = State::empty(Generation(0));
        apply(&mut state, open());
        apply(&mut state, Command::EndSession { session: SessionId(1) });
        assert_eq!(changes(&State::empty(Generation(0)), &state, sessions(2).into_iter()).next(), None);
    }

    #[test]
    fn the_store_ends_with_the_last_state_whether_or_not_keys_were_tracked() {
        let (dir, mut state) = (tempfile::tempdir().unwrap(), State::empty(Generation(0)));
        for (session, is_tracked) in [(9, true), (1, false), (3, true)] {
            let store = Box::new(SledStore::open(dir.path()).unwrap());
            let (writer, thread) = StoreWriter::start(store, Arc::new(state.clone()));
            writer.write_promptly();
            for command in [open(), Command::EndSession { session: SessionId(session) }] {
                apply(&mut state, command);
                let touched = Vec::from_iter(state.take_touched());
                let touched = if is_tracked { touched } else { sessions(STORE_BACKLOG_RECORDS_MAX + 1) };
                writer.update(Arc::new(state.clone()), AppliedPosition::default(), Some(touched));
            }
            drop(writer);
            thread.unwrap().join().unwrap();
            let (_, stored) = SledStore::open(dir.path()).unwrap().load().unwrap().unwrap();
            assert_eq!(stored, state.records().collect::<Vec<_>>());
        }
    }
}
