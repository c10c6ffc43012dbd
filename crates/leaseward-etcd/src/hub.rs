//! Tells each watch stream which of its watchers a new revision may concern, so idle watchers cost a write nothing.
//!
//! A watcher is indexed by its *stem*, a prefix of every key in its range. A change of a key marks the watchers of the
//! key's prefixes. A mark is only a hint: the stream reads the events from the history.
//!
//! Invariant: between two calls of [`Subscriber::poll`], a watcher has no event before its mark, and none without one.
//! A compaction therefore cancels an idle watcher only if it frees records that the hub has not scanned yet.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};

use leaseward_raft::Published;
use leaseward_state::State;
use leaseward_state::kv::KeyRange;
use tokio::sync::{Notify, watch};

/// Bounds the lookups for one changed key.
const STEM_BYTES_MAX: usize = 128;

/// Beyond this many new records, every watcher is marked, which bounds the time under the lock.
const SCANNED_MAX: usize = 8_192;

/// The first revision that may concern each watcher, by watch ID.
pub(crate) type Marks = BTreeMap<i64, i64>;

pub(crate) struct Hub {
    published: watch::Receiver<Published>,
    index: Mutex<Index>,
    watcher_added: Notify,
}

#[derive(Default)]
struct Index {
    /// The store's revision up to which watchers are marked.
    revision: i64,
    last_stream: u64,
    streams: BTreeMap<u64, (Marks, Arc<Notify>)>,
    /// Stream and watch IDs.
    by_stem: BTreeMap<Vec<u8>, BTreeSet<(u64, i64)>>,
    /// The number of watchers for each length of a stem.
    lengths: BTreeMap<usize, usize>,
}

impl Hub {
    pub(crate) fn new(published: watch::Receiver<Published>) -> Self {
        Self { published, index: Mutex::default(), watcher_added: Notify::new() }
    }

    pub(crate) async fn run(&self) {
        let mut published = self.published.clone();
        while published.changed().await.is_ok() {
            // Without watchers, a write need not wake this task. A new watcher advances the index itself.
            let is_idle = self.advance().0.by_stem.is_empty();
            if is_idle {
                self.watcher_added.notified().await;
            }
        }
    }

    pub(crate) fn subscribe(&self) -> Subscriber<'_> {
        let (mut index, signal) = (self.lock(), Arc::new(Notify::new()));
        index.last_stream += 1;
        let id = index.last_stream;
        index.streams.insert(id, (Marks::new(), Arc::clone(&signal)));
        Subscriber { hub: self, id, signal, stems: BTreeMap::new() }
    }

    fn lock(&self) -> MutexGuard<'_, Index> {
        self.index.lock().expect("lock is not poisoned")
    }

    /// Marks the watchers up to the newest state, and returns it.
    fn advance(&self) -> (MutexGuard<'_, Index>, Arc<State>) {
        let mut index = self.lock();
        let state = Arc::clone(&self.published.borrow().state);
        let from = std::mem::replace(&mut index.revision, state.kv().revision()) + 1;
        if from <= index.revision && !index.by_stem.is_empty() {
            index.mark(&state, from);
        }
        (index, state)
    }
}

impl Index {
    fn mark(&mut self, state: &State, from: i64) {
        let Self { streams, by_stem, lengths, .. } = self;
        let mut mark = |watchers: &BTreeSet<(u64, i64)>, revision: i64| {
            for (stream, watcher) in watchers {
                if let Some((marks, signal)) = streams.get_mut(stream) {
                    marks.entry(*watcher).or_insert(revision);
                    signal.notify_one();
                }
            }
        };

        let (mut unscanned, mut seen) = (Some(from), BTreeSet::new());
        if let Ok(mut records) = state.kv().live_history(from) {
            for record in records.by_ref().take(SCANNED_MAX) {
                for stem in lengths.keys().map_while(|length| record.key.get(..*length)) {
                    if let Some(watchers) = by_stem.get(stem).filter(|_| seen.insert(stem)) {
                        mark(watchers, record.mod_revision);
                    }
                }
            }
            unscanned = records.next().map(|record| record.mod_revision);
        }

        // Any watcher may match the part of the history that was not scanned.
        if let Some(revision) = unscanned {
            by_stem.values().for_each(|watchers| mark(watchers, revision));
        }
    }

    fn remove(&mut self, stem: &[u8], stream: u64, watcher: i64) {
        if self.by_stem.get_mut(stem).is_some_and(|all| all.remove(&(stream, watcher)) && all.is_empty()) {
            self.by_stem.remove(stem);
        }
        if let Some(count @ 2..) = self.lengths.remove(&stem.len()) {
            self.lengths.insert(stem.len(), count - 1);
        }
        if let Some((marks, _)) = self.streams.get_mut(&stream) {
            marks.remove(&watcher);
        }
    }
}

/// The watchers of one stream.
pub(crate) struct Subscriber<'a> {
    hub: &'a Hub,
    id: u64,
    signal: Arc<Notify>,
    stems: BTreeMap<i64, Vec<u8>>,
}

impl Subscriber<'_> {
    /// Adds a watcher with an unused ID. Returns the revision after which it is marked.
    pub(crate) fn add(&mut self, watcher: i64, range: &KeyRange) -> i64 {
        let ((mut index, _), stem) = (self.hub.advance(), stem(range));
        index.by_stem.entry(stem.to_vec()).or_default().insert((self.id, watcher));
        *index.lengths.entry(stem.len()).or_default() += 1;
        self.stems.insert(watcher, stem.to_vec());
        self.hub.watcher_added.notify_one();
        index.revision
    }

    pub(crate) fn remove(&mut self, watcher: i64) {
        if let Some(stem) = self.stems.remove(&watcher) {
            self.hub.lock().remove(&stem, self.id, watcher);
        }
    }

    /// Returns the newest state, and takes the marks up to it.
    pub(crate) fn poll(&self) -> (Arc<State>, Marks) {
        let (mut index, state) = self.hub.advance();
        (state, index.streams.get_mut(&self.id).map(|(marks, _)| std::mem::take(marks)).unwrap_or_default())
    }

    /// Completes when there may be new marks. Cancel safe.
    pub(crate) async fn marked(&self) {
        self.signal.notified().await;
    }
}

impl Drop for Subscriber<'_> {
    fn drop(&mut self) {
        let mut index = self.hub.lock();
        index.streams.remove(&self.id);
        self.stems.iter().for_each(|(watcher, stem)| index.remove(stem, self.id, *watcher));
    }
}

/// Returns a prefix that every key in the range has.
fn stem(range: &KeyRange) -> &[u8] {
    let (key, end) = (&range.key[..], &range.end[..]);
    let length = match end {
        // In etcd, an empty end selects the single key, and `[0]` every key from it onward.
        [] => key.len(),
        [0] => 0,
        _ => {
            let shared = key.iter().zip(end).take_while(|(a, b)| a == b).count();
            // The end is exclusive, so all keys from `ab` to `ac` also share the `b`.
            let successor = key.get(shared).and_then(|byte| byte.checked_add(1));
            shared + usize::from(successor.is_some_and(|byte| end[shared..] == [byte]))
        }
    };
    &key[..length.min(STEM_BYTES_MAX)]
}

#[cfg(test)]
mod tests {
    use leaseward_state::kv::{KvCommand, Op, Put};
    use leaseward_state::{ClusterMillis, Command, Entry, Revision, Term, UnixMillis};

    use super::*;

    #[test]
    fn every_key_of_a_range_starts_with_its_stem() {
        let bytes = [0_u8, 1, 2, 255];
        let keys: Vec<Vec<u8>> = bytes.iter().flat_map(|a| bytes.map(|b| [vec![*a], vec![*a, b]])).flatten().collect();
        for (key, end) in keys.iter().flat_map(|key| keys.iter().map(move |end| (key, end))) {
            let range = KeyRange { key: key.clone().into(), end: end.clone().into() };
            assert!(keys.iter().all(|key| !range.contains(key) || key.starts_with(stem(&range))), "{key:?} {end:?}");
        }
    }

    #[test]
    fn only_concerned_watchers_are_marked_from_their_first_event() {
        let (publish, published) = watch::channel(Published::default());
        let apply = |command: Command| {
            publish.send_modify(|published| {
                let state = Arc::make_mut(&mut published.state);
                let (revision, request) = (Revision(state.revision().0 + 1), command.into());
                state.apply(&Entry { revision, term: Term(1), at: UnixMillis(1), elapsed: ClusterMillis(0), request });
            });
        };
        let put = |key: &str| apply(KvCommand::Txn(Op::Put(Put { key: key.into(), ..Put::default() }).into()).into());
        let hub = Hub::new(published);
        let mut stream = hub.subscribe();
        for (id, key, end) in [(0, "a/", "a0"), (1, "b", ""), (2, "c", "")] {
            assert_eq!(stream.add(id, &KeyRange { key: key.into(), end: end.into() }), 1);
        }
        ["a", "a/1", "b", "a/2"].into_iter().for_each(put);
        assert_eq!(stream.poll().1, Marks::from([(0, 3), (1, 4)]));
        apply(KvCommand::Compact { revision: 5 }.into());
        put("c");
        assert_eq!(stream.poll().1, Marks::from([(2, 6)]));
        // These revisions arrive together with their compaction.
        ["b", "b"].into_iter().for_each(put);
        apply(KvCommand::Compact { revision: 8 }.into());
        let (state, marks) = stream.poll();
        assert_eq!(marks, Marks::from([(1, 7)]));
        let events = state.kv().live_changes(&KeyRange::one("b"), 7, true, usize::MAX).unwrap().events;
        assert!(events.iter().map(|it| it.previous.as_ref().unwrap().mod_revision).eq([4, 7]));
        drop(stream);
        let index = hub.lock();
        assert!(index.streams.is_empty() && index.by_stem.is_empty() && index.lengths.is_empty());
    }
}
