//! Finds the machines that have missed two renewals, so that their failover can be prepared. No lease depends on it.
//!
//! Invariant: each machine is queued for the earliest time at which it could become suspect. Renewals only postpone
//! that time, so they do not touch the queue.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use leaseward_state::session::Owner;
use leaseward_state::{MachineName, SessionId};

use super::Table;
use crate::runtime::clock::Reading;

/// A machine is suspected after this many eighths of its TTL. It renews after each quarter, so two renewals are
/// missing, and the second has had an eighth to arrive.
const SUSPECT_EIGHTHS: u32 = 5;

/// The most changes that are proposed at a time. An overloaded leader may suspect thousands of machines at once.
const PENDING_SUSPICIONS_MAX: usize = 256;

/// A change in whether a machine is suspected.
pub(in crate::consensus::sessions) struct Suspicion {
    pub(in crate::consensus::sessions) machine: MachineName,
    pub(in crate::consensus::sessions) session: SessionId,
    pub(in crate::consensus::sessions) suspected: bool,
}

/// When each session is checked next, by the raw clock.
#[derive(Default)]
pub(in crate::consensus::sessions) struct Checks {
    times: BTreeMap<SessionId, Duration>,
    queue: BTreeSet<(Duration, SessionId)>,
}

impl Checks {
    pub(in crate::consensus::sessions) fn schedule(&mut self, session: SessionId, at: Duration) {
        self.cancel(session);
        self.times.insert(session, at);
        self.queue.insert((at, session));
    }

    pub(in crate::consensus::sessions) fn cancel(&mut self, session: SessionId) {
        if let Some(at) = self.times.remove(&session) {
            self.queue.remove(&(at, session));
        }
    }

    pub(in crate::consensus::sessions) fn due(&self, now: Reading) -> Vec<SessionId> {
        self.queue.iter().take_while(|(at, _)| *at <= now.raw).map(|(_, session)| *session).collect()
    }
}

impl Table {
    /// Returns the machines that have become suspect and those that renew again, each once.
    pub(in crate::consensus::sessions) fn update_suspicions(&mut self, now: Reading) -> Vec<Suspicion> {
        self.checks.due(now).into_iter().filter_map(|session| self.check(session, now)).collect()
    }

    fn check(&mut self, session: SessionId, now: Reading) -> Option<Suspicion> {
        self.checks.cancel(session);
        let Owner::Machine(name) = &self.last_state.session(session)?.owner else { return None };
        let was_suspected = self.last_state.machine(name)?.suspected.is_some();
        let (deadline, ttl) = *self.sessions.get(&session)?;

        // Suspicion begins after five eighths of the TTL, and ends only with a recent renewal under this leadership.
        let (silent, limit) = (ttl.saturating_sub(now.until(deadline)), ttl * SUSPECT_EIGHTHS / 8);
        let has_renewed = self.renewed_sessions.contains_key(&session);
        // A new leader waits until a renewal has had time to reach it.
        let missed = has_renewed || self.began.is_none_or(|began| now.since(began) >= ttl * (SUSPECT_EIGHTHS - 2) / 8);
        let suspected = if was_suspected { !(has_renewed && silent < ttl / 2) } else { missed && silent >= limit };

        // Only an unsuspected machine can wait for its next check. The others are checked on every pass.
        let is_trusted = !was_suspected && !self.pending_suspicions.contains(&session);
        self.checks.schedule(session, now.raw + if is_trusted { limit.saturating_sub(silent) } else { Duration::ZERO });

        let may_propose = self.pending_suspicions.len() < PENDING_SUSPICIONS_MAX && !self.closing.contains(&session);
        (suspected != was_suspected && may_propose && self.pending_suspicions.insert(session)).then(|| Suspicion {
            machine: name.clone(),
            session,
            suspected,
        })
    }
}
