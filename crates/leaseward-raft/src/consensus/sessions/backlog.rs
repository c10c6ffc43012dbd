//! Detects that the leader is behind on renewals, so that it delays expiry (rule R6).
//!
//! The leader cannot see the renewals that wait at a follower or for a connection. It sees that many arrive late.
//!
//! Invariants:
//! - Only renewals that arrive are evidence. Silence is not, so the loss of any number of machines delays nothing.
//! - An expiry is delayed by at most the session's TTL.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use leaseward_state::SessionId;

use crate::runtime::clock::Reading;

/// This many late or unconfirmed renewals are a backlog. Fewer may be the fault of their senders.
const BACKLOG_MIN: usize = 32;

/// Late renewals count for an eighth of the TTL of the session that is due, and at most for this long.
const RECENT_MAX: Duration = Duration::from_secs(2);

/// The evidence of one leadership.
#[derive(Default)]
pub(super) struct Backlog {
    /// When the last late renewals arrived.
    late: VecDeque<Reading>,
    /// The sessions in a backlog of unconfirmed renewals.
    pub(super) unconfirmed: BTreeSet<SessionId>,
}

impl Backlog {
    /// Records the renewal of a session that usually renews in time, and had `left` of its TTL.
    pub(super) fn observe(&mut self, now: Reading, left: Duration, ttl: Duration) {
        // A client that only had to leave a dead node still has half of its TTL.
        if left < ttl * 3 / 8 {
            self.late.truncate(BACKLOG_MIN - 1);
            self.late.push_front(now);
        }
    }

    /// Returns whether a session stays open although its deadline has passed.
    pub(super) fn delays(&self, id: SessionId, deadline: Reading, ttl: Duration, now: Reading) -> bool {
        let is_behind = self.late.get(BACKLOG_MIN - 1).is_some_and(|at| now.since(*at) < (ttl / 8).min(RECENT_MAX));
        (is_behind || self.unconfirmed.contains(&id)) && now.since(deadline) < ttl
    }
}

/// The renewals that have reached the leader, and wait for their confirmation round.
#[derive(Default)]
pub(super) struct UnconfirmedRenewals(Mutex<BTreeMap<u64, Vec<SessionId>>>);

/// Keeps a request in [`UnconfirmedRenewals`] until it is dropped.
pub(super) struct Registration<'a>(&'a UnconfirmedRenewals, u64);

impl UnconfirmedRenewals {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, Vec<SessionId>>> {
        self.0.lock().expect("lock is not poisoned")
    }

    pub(super) fn register(&self, sessions: Vec<SessionId>) -> Registration<'_> {
        let mut requests = self.lock();
        let key = requests.last_key_value().map_or(0, |(key, _)| key + 1);
        requests.insert(key, sessions);
        Registration(self, key)
    }

    /// Returns the sessions of the unconfirmed renewals, if there are enough for a backlog.
    pub(super) fn backlog(&self) -> BTreeSet<SessionId> {
        let sessions: BTreeSet<_> = self.lock().values().flatten().copied().collect();
        if sessions.len() >= BACKLOG_MIN { sessions } else { BTreeSet::new() }
    }
}

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        self.0.lock().remove(&self.1);
    }
}
