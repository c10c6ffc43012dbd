//! The replies that are kept, so that a retried request is applied only once.
//!
//! Invariant: within a queue, neither the revisions nor the expiry times decrease. So the oldest reply, and the next to
//! expire, are each at the front of a queue. Replies have one of two lifetimes, so there are at most two queues.
//!
//! Invariant: which replies are evicted depends only on their revisions and expiry times, and not on their queues,
//! which differ after a reload.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::State;
use crate::command::Reply;
use crate::feature::SAFE_DEFAULTS;
use crate::limits::{KEYED_REPLY_KEPT_MS, REPLIES_KEPT_MAX, REPLY_KEPT_MS};
use crate::queue::keyed::KeyedQueue;
use crate::record::stored::{Keys, Stored};
use crate::record::{Record, RecordKey, StoredReply};
use crate::state::capability::{Capability, Hooks};
use crate::token::{ClusterMillis, RequestKey};

#[derive(Debug, Clone, Default)]
pub(crate) struct Replies {
    /// Ordered by the expiry of their last replies, latest first.
    queues: Vec<KeyedQueue<RequestKey, Arc<StoredReply>>>,
    /// The stored replies, until all of them are loaded.
    loading: Vec<(RequestKey, Arc<StoredReply>)>,
}

impl Replies {
    fn get(&self, key: RequestKey) -> Option<&Arc<StoredReply>> {
        self.queues.iter().find_map(|queue| queue.find(&key))
    }

    fn len(&self) -> usize {
        self.queues.iter().map(|queue| queue.len()).sum()
    }

    /// Adds the newest reply, to the first queue that stays in order.
    pub(super) fn insert(&mut self, key: RequestKey, reply: Arc<StoredReply>) {
        let later = self.queues.partition_point(|queue| queue.back().is_some_and(|(_, last)| last.until > reply.until));
        if later == self.queues.len() {
            self.queues.push(KeyedQueue::default());
        }
        self.queues[later].push_back(key, reply);
    }

    /// Removes the expired replies, and makes room for one more. Adds their keys to `removed`.
    pub(super) fn prune(&mut self, now: ClusterMillis, feature_level: u32, removed: &mut Vec<RecordKey>) {
        self.expire(now, removed);
        if feature_level >= SAFE_DEFAULTS {
            self.evict_by_lifetime(REPLIES_KEPT_MAX - 1, ClusterMillis(now.0.saturating_add(REPLY_KEPT_MS)), removed);
        } else {
            for _ in REPLIES_KEPT_MAX - 1..self.len() {
                self.evict_one(true, removed);
            }
        }
        self.queues.retain(|queue| queue.front().is_some());
    }

    fn expire(&mut self, now: ClusterMillis, removed: &mut Vec<RecordKey>) {
        for queue in &mut self.queues {
            while let Some((key, _)) = queue.front().filter(|(_, reply)| reply.until <= now) {
                removed.push(RecordKey::Answer(*key));
                queue.pop_front();
            }
        }
    }

    /// Leaves at most `capacity` replies that expire by `soon`, and as many that last longer. So the library's own
    /// traffic cannot evict the replies of `Idempotency-Key`, and those evict no reply that is newer than their oldest.
    fn evict_by_lifetime(&mut self, capacity: usize, soon: ClusterMillis, removed: &mut Vec<RecordKey>) {
        while self.len() > capacity {
            let lasting = self.count_lasting(soon);
            if lasting > capacity {
                self.evict_one(true, removed);
            } else if self.len() - lasting > capacity {
                self.evict_one(false, removed);
            } else {
                break;
            }
        }
    }

    fn count_lasting(&self, soon: ClusterMillis) -> usize {
        // Under a heavy load, this check spares the search in the long queue.
        let queues = self.queues.iter().filter(|queue| queue.back().is_some_and(|(_, last)| last.until > soon));
        queues.map(|queue| queue.positions_after(|(_, reply)| reply.until <= soon).count()).sum()
    }

    /// Removes the oldest reply, or else the one that expires first.
    fn evict_one(&mut self, is_by_age: bool, removed: &mut Vec<RecordKey>) {
        let fronts = self.queues.iter().enumerate().filter_map(|(index, queue)| Some((index, queue.front()?)));
        let first = fronts.min_by_key(|(_, (_, reply))| ((!is_by_age).then_some(reply.until), reply.revision));
        if let Some((index, (key, _))) = first {
            removed.push(RecordKey::Answer(*key));
            self.queues[index].pop_front();
        }
    }

    fn finish_loading(&mut self) {
        let mut loaded = std::mem::take(&mut self.loading);
        loaded.sort_unstable_by_key(|(_, reply)| reply.revision);
        loaded.into_iter().for_each(|(key, reply)| self.insert(key, reply));
    }
}

pub(super) fn reply_expiry(state: &State, is_named: bool, reply: &Reply) -> ClusterMillis {
    let may_change = matches!(reply, Reply::Refused(_));
    let retention_ms = if is_named && !may_change { KEYED_REPLY_KEPT_MS } else { REPLY_KEPT_MS };
    ClusterMillis(state.elapsed.0.saturating_add(retention_ms))
}

/// Returns whether an entry with this cluster time would remove more than `count` stored replies.
#[must_use]
pub fn expires_more_replies(state: &State, now: ClusterMillis, count: usize) -> bool {
    let queues = state.replies.queues.iter();
    queues.flat_map(|queue| queue.iter().take_while(|(_, reply)| reply.until <= now)).nth(count).is_some()
}

impl Stored for Replies {
    fn record(&self, key: &RecordKey) -> Option<Record> {
        let RecordKey::Answer(key) = key else { return None };
        self.get(*key).cloned().map(Record::Answer)
    }

    fn keys<'a>(&'a self, kinds: &mut Vec<Keys<'a>>) {
        let mut keys: Vec<_> = self.queues.iter().flat_map(|queue| queue.iter()).map(|(key, _)| *key).collect();
        keys.sort_unstable();
        kinds.push(Box::new(keys.into_iter().map(RecordKey::Answer)));
    }

    fn load(&mut self, key: &RecordKey, record: &Record) -> Option<()> {
        let (RecordKey::Answer(key), Record::Answer(reply)) = (key, record) else { return None };
        self.loading.push((*key, Arc::clone(reply)));
        Some(())
    }

    /// [`State::apply`] records the changes itself.
    fn flush(&mut self, _: &mut BTreeSet<RecordKey>) {}
}

impl Capability for Replies {
    const HOOKS: Hooks = Hooks {
        loaded: |state| state.replies.finish_loading(),
        // The replies describe grants that have ended.
        restored: |state, _, _| state.replies = Self::default(),
        ..Hooks::NONE
    };
}

impl State {
    /// Returns the reply to a request, if it is still kept for late retries.
    #[must_use]
    pub fn answer(&self, key: RequestKey) -> Option<&StoredReply> {
        self.replies.get(key).map(Arc::as_ref)
    }

    /// Returns how many replies are kept for late retries.
    #[must_use]
    pub fn answers_kept(&self) -> usize {
        self.replies.len()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::token::Revision;

    const KEPT: usize = 4;

    proptest! {
        #![proptest_config(crate::seeded::config())]

        #[test]
        fn cache_keeps_the_same_replies_as_a_list(
            steps in prop::collection::vec((0..3_u64, 0..20_u64, any::<bool>(), 0..10_u8), 0..100),
        ) {
            let (mut replies, mut now) = (Replies::default(), ClusterMillis(0));
            let mut model: Vec<(RequestKey, Arc<StoredReply>)> = Vec::new();
            let keys = |model: &[(RequestKey, _)]| BTreeSet::from_iter(model.iter().map(|it| RecordKey::Answer(it.0)));
            for (revision, (passed, sequence, is_named, reload)) in (0..).map(Revision).zip(steps) {
                now.0 += passed;
                let (before, mut removed) = (keys(&model), Vec::new());
                model.retain(|(_, reply)| reply.until > now);
                let soon = ClusterMillis(now.0 + 6);
                while model.iter().filter(|(_, reply)| reply.until > soon).count() > KEPT {
                    model.remove(0);
                }
                while model.iter().filter(|(_, reply)| reply.until <= soon).count() > KEPT {
                    model.remove((0..model.len()).min_by_key(|index| model[*index].1.until).unwrap());
                }
                replies.expire(now, &mut removed);
                replies.evict_by_lifetime(KEPT, soon, &mut removed);
                replies.queues.retain(|queue| queue.front().is_some());
                prop_assert_eq!(BTreeSet::from_iter(removed), &before - &keys(&model));

                let key = RequestKey { client: 1, sequence };
                prop_assert_eq!(replies.get(key), model.iter().find(|it| it.0 == key).map(|it| &it.1));
                if replies.get(key).is_none() {
                    let until = ClusterMillis(now.0 + if is_named { 25 } else { 6 });
                    let reply = Arc::new(StoredReply { reply: Reply::Done, revision, until });
                    replies.insert(key, Arc::clone(&reply));
                    model.push((key, reply));
                }

                if reload == 0 {
                    let stored = std::mem::take(&mut replies);
                    keys(&model).iter().for_each(|key| replies.load(key, &stored.record(key).unwrap()).unwrap());
                    replies.finish_loading();
                }
                prop_assert_eq!(replies.len(), model.len());
                prop_assert!(replies.queues.len() <= 2);
            }
        }
    }
}
