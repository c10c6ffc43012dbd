//! Wakes a waiting task only when a record that it depends on has changed. Thousands of long polls then cost a commit
//! nothing.
//!
//! Invariant: the state machine publishes a state before it wakes, and a task subscribes before it reads. So no change
//! is missed.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::sync::{Arc, Mutex, MutexGuard};

use leaseward_state::State;
use leaseward_state::kv::{Bytes, KvStore};
pub(crate) use leaseward_state::poll::Topic;
use leaseward_state::record::RecordKey;
use tokio::sync::{Notify, watch};
use tokio::time::timeout;

use crate::consensus::published::Published;
use crate::limits::LEASE_CHANGES_INTERVAL;

/// The subscriptions of one node. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct Wakeups(Arc<Mutex<Subscribers>>);

#[derive(Default)]
struct Subscribers {
    last_id: u64,
    /// The signals of each topic that has any, by the ID of their subscription.
    all: BTreeMap<Topic, BTreeMap<u64, Arc<Notify>>>,
}

impl Subscribers {
    fn wake(&self, topic: &Topic) {
        self.all.get(topic).into_iter().flat_map(BTreeMap::values).for_each(|signal| signal.notify_one());
    }

    fn wake_all(&self) {
        self.all.keys().for_each(|topic| self.wake(topic));
    }

    /// Returns the subscribed prefixes of a key, longest first. Each step skips all others up to a shorter prefix.
    fn prefixes_of(&self, key: &Bytes) -> Vec<&Bytes> {
        let (mut prefixes, mut below) = (Vec::new(), Included(Topic::KeysUnder(key.clone())));
        while let Some((Topic::KeysUnder(nearest), _)) = self.all.range((Unbounded, below)).next_back() {
            let common = nearest.iter().zip(key.iter()).take_while(|(a, b)| a == b).count();
            let is_prefix = common == nearest.len();
            prefixes.extend(is_prefix.then_some(nearest));
            let shorter = Topic::KeysUnder(Bytes::from(&key[..common]));
            below = if is_prefix { Excluded(shorter) } else { Included(shorter) };
        }
        prefixes
    }
}

impl Wakeups {
    fn lock(&self) -> MutexGuard<'_, Subscribers> {
        self.0.lock().expect("lock is not poisoned")
    }

    pub(crate) fn subscribe(&self, published: watch::Receiver<Published>, topics: Vec<Topic>) -> Subscription {
        let (mut subscribers, signal) = (self.lock(), Arc::new(Notify::new()));
        subscribers.last_id += 1;
        let id = subscribers.last_id;
        for topic in &topics {
            subscribers.all.entry(topic.clone()).or_default().insert(id, Arc::clone(&signal));
        }
        Subscription { wakeups: self.clone(), id, topics, signal, published }
    }
}

/// The state machine's side. Drop it after the sender of the state, so that the woken tasks find the channel closed.
#[derive(Default)]
pub(crate) struct Waker(pub(crate) Wakeups);

impl Waker {
    pub(crate) fn wake(&self, touched: &[RecordKey]) {
        // Most changes are of leases and sessions that no task waits for, so those are not even sorted.
        let subscribers = self.0.lock();
        let topics = touched.iter().flat_map(Topic::of).flatten();
        let topics: BTreeSet<_> = topics.filter(|topic| subscribers.all.contains_key(topic)).collect();
        for topic in topics {
            subscribers.wake(&topic);
        }
    }

    /// Wakes the subscribers of the prefixes under which a key has changed, from this revision of the store on.
    pub(crate) fn wake_keys(&self, store: &KvStore, from: i64) {
        if store.revision() < from {
            return;
        }
        let subscribers = self.0.lock();
        // An import leaves no history of its changes.
        let Ok(changes) = store.live_history(from) else {
            return subscribers.wake_all();
        };
        let prefixes: BTreeSet<_> = changes.flat_map(|kv| subscribers.prefixes_of(&kv.key)).collect();
        prefixes.into_iter().for_each(|prefix| subscribers.wake(&Topic::KeysUnder(prefix.clone())));
    }

    pub(crate) fn wake_all(&self) {
        self.0.lock().wake_all();
    }
}

impl Drop for Waker {
    fn drop(&mut self) {
        self.wake_all();
    }
}

/// Follows a part of a node's state.
pub struct Subscription {
    wakeups: Wakeups,
    id: u64,
    topics: Vec<Topic>,
    signal: Arc<Notify>,
    published: watch::Receiver<Published>,
}

impl Subscription {
    /// Returns the newest state, and marks it as seen.
    pub fn state(&mut self) -> Arc<State> {
        Arc::clone(&self.published.borrow_and_update().state)
    }

    /// Waits for a state that was not seen yet. A change outside the subscribed part is reported up to 100 ms late.
    /// Returns false if the node has stopped. Cancel safe.
    pub async fn changed(&mut self) -> bool {
        if self.published.clone().changed().await.is_err() {
            return false;
        }
        timeout(LEASE_CHANGES_INTERVAL, self.signal.notified()).await.ok();
        true
    }

    /// Returns a state that meets a condition on the subscribed part, or `None` if the node stops first.
    pub(crate) async fn until(mut self, is_met: impl Fn(&State) -> bool) -> Option<Arc<State>> {
        loop {
            if let Some(state) = Some(self.state()).filter(|state| is_met(state)) {
                return Some(state);
            }
            self.published.has_changed().ok()?;
            self.signal.notified().await;
        }
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        let mut subscribers = self.wakeups.lock();
        for topic in self.topics.drain(..) {
            let Some(signals) = subscribers.all.get_mut(&topic) else { continue };
            signals.remove(&self.id);
            if signals.is_empty() {
                subscribers.all.remove(&topic);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::time::Duration;

    use leaseward_state::SessionId;
    use tokio::time::Instant;

    use super::*;

    #[test]
    fn a_key_finds_exactly_its_subscribed_prefixes() {
        let prefixes = ["", "a", "a/", "a/a", "a/b", "a/b/c", "ab", "b/"];
        let topics = prefixes.map(|prefix| Topic::KeysUnder(prefix.into()));
        let (wakeups, published) = (Wakeups::default(), watch::channel(Published::default()).1);
        let _held = [Topic::Keys, Topic::Objects]
            .map(|other| wakeups.subscribe(published.clone(), [&topics[..], &[other]].concat()));
        for key in ["0", "a", "a/b", "a/b/d", "a/z", "b", "b/x", "z"] {
            let expected: Vec<_> =
                prefixes.into_iter().rev().filter(|it| key.starts_with(it)).map(Bytes::from).collect();
            assert_eq!(wakeups.lock().prefixes_of(&key.into()), expected.iter().collect::<Vec<_>>(), "{key}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_waiter_checks_only_its_own_changes_and_ends_with_the_node() {
        let ((publish, published), waker) = (watch::channel(Published::default()), Waker::default());
        let checks = Cell::new(0);
        let mut waiter = Box::pin(waker.0.subscribe(published, vec![Topic::Session(SessionId(1))]).until(|_| {
            checks.set(checks.get() + 1);
            false
        }));
        for (session, expected) in [(2, 1), (2, 1), (1, 2), (2, 2)] {
            publish.send_replace(Published::default());
            waker.wake(&[RecordKey::Meta, RecordKey::Session(SessionId(session))]);
            assert!(timeout(Duration::from_secs(1), &mut waiter).await.is_err());
            assert_eq!(checks.get(), expected);
        }
        let wakeups = waker.0.clone();
        drop((publish, waker));
        assert!(waiter.await.is_none());
        assert!(wakeups.lock().all.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn a_change_of_an_object_is_reported_at_once_and_lease_traffic_later() {
        let ((publish, published), waker) = (watch::channel(Published::default()), Waker::default());
        let mut objects = waker.0.subscribe(published, vec![Topic::Objects]);
        for (key, delay) in
            [(RecordKey::Policy, Duration::ZERO), (RecordKey::Session(SessionId(1)), LEASE_CHANGES_INTERVAL)]
        {
            let began = Instant::now();
            publish.send_replace(Published::default());
            waker.wake(&[key]);
            assert!(objects.changed().await);
            assert_eq!(began.elapsed(), delay);
            objects.state();
            assert!(timeout(Duration::from_secs(1), objects.changed()).await.is_err());
        }
    }
}
