//! The replies that are kept, so that a retried request is applied only once.

use std::sync::Arc;

use imbl::OrdMap;

use super::State;
use crate::command::Reply;
use crate::feature::{OLDEST_ANSWERS_GO, REFUSALS_PASS};
use crate::limits::{ANSWER_KEPT_MS, ANSWERS_KEPT_MAX, NAMED_ANSWER_KEPT_MS};
use crate::record::StoredReply;
use crate::record::stored::stored;
use crate::state::capability::{Capability, Hooks};
use crate::table::Table;
use crate::token::{ClusterMillis, RequestKey, Revision};

#[derive(Debug, Clone, Default)]
pub(crate) struct Replies {
    all: Table<RequestKey, Arc<StoredReply>>,
    by_expiry: OrdMap<(ClusterMillis, RequestKey), ()>,
    by_age: OrdMap<Revision, RequestKey>,
}

impl Replies {
    pub(super) fn insert(&mut self, key: RequestKey, reply: StoredReply) {
        self.index(key, &reply);
        self.all.insert(key, Arc::new(reply));
    }

    fn index(&mut self, key: RequestKey, reply: &StoredReply) {
        self.by_expiry.insert((reply.until, key), ());
        self.by_age.insert(reply.revision, key);
    }

    /// Removes the expired replies, and the oldest ones if there are too many.
    pub(super) fn prune(&mut self, now: ClusterMillis, feature_level: u32) {
        let evicts_by_age = feature_level >= OLDEST_ANSWERS_GO;
        while let Some((until, key)) = self.by_expiry.get_min().map(|(place, ())| *place) {
            if until > now && (evicts_by_age || self.all.len() < ANSWERS_KEPT_MAX) {
                break;
            }
            self.remove(key);
        }
        while evicts_by_age
            && self.all.len() >= ANSWERS_KEPT_MAX
            && let Some(key) = self.by_age.get_min().map(|(_, key)| *key)
        {
            self.remove(key);
        }
    }

    fn remove(&mut self, key: RequestKey) {
        if let Some(reply) = self.all.remove(&key) {
            self.by_expiry.remove(&(reply.until, key));
            self.by_age.remove(&reply.revision);
        }
    }
}

pub(super) fn kept_until(state: &State, is_named: bool, reply: &Reply) -> ClusterMillis {
    let may_change = matches!(reply, Reply::Refused(_)) && state.feature_level >= REFUSALS_PASS;
    let kept = if is_named && !may_change { NAMED_ANSWER_KEPT_MS } else { ANSWER_KEPT_MS };
    ClusterMillis(state.elapsed.0.saturating_add(kept))
}

/// Returns whether an entry with this cluster time would remove more than `count` stored replies.
#[must_use]
pub fn expires_more_replies(state: &State, now: ClusterMillis, count: usize) -> bool {
    state.replies.by_expiry.keys().take_while(|(until, _)| *until <= now).nth(count).is_some()
}

stored!(Replies: all; by_expiry, by_age);

impl Capability for Replies {
    const HOOKS: Hooks = Hooks {
        loaded: |state| state.replies.all.clone().iter().for_each(|(key, reply)| state.replies.index(*key, reply)),
        // The replies describe grants that have ended.
        restored: |state, _, _| state.replies = Self::default(),
        ..Hooks::NONE
    };
}

impl State {
    /// Returns the reply to a request, if it is still kept for late retries.
    #[must_use]
    pub fn answer(&self, key: RequestKey) -> Option<&StoredReply> {
        self.replies.all.get(&key).map(Arc::as_ref)
    }

    /// Returns how many replies are kept for late retries.
    #[must_use]
    pub fn answers_kept(&self) -> usize {
        self.replies.all.len()
    }
}
