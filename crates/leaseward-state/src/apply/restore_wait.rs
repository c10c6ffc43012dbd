//! The wait after a restore, during which clients get no leases.
//!
//! A backup does not know the grants that came after it. Their holders may be cut off, and consider them valid for a
//! whole TTL. So the restored cluster waits for the longest TTL and lock delay that the old one would have accepted.
//!
//! Invariants:
//! - While the wait lasts, no lease is granted to a client, and no program gets a timer run. Waiters queue.
//! - The wait is measured in cluster time, which never runs ahead. Only an operator ends it early.
//!
//! Servers, services and the agents' own leases have TTLs that the backup knows. The restore itself waits for those.

use std::time::Duration;

use super::Outcome;
use crate::access::EDIT_LEASES;
use crate::command::Reply;
use crate::event::Event;
use crate::feature::SAFEGUARDS;
use crate::lease::LeaseState;
use crate::limits::{LOCK_DELAY_MS_MAX, TTL_MS_MAX, TTL_MS_MIN};
use crate::name::LeaseName;
use crate::record::RecordKey;
use crate::refusal::Refusal;
use crate::state::State;
use crate::token::{ClusterMillis, FencingToken};

/// The state of a lease that has waiters during the wait. No timer runs for it.
pub(super) const WITHHELD: LeaseState = LeaseState::Delayed { token: FencingToken::UNKNOWN, delay_ms: 0 };

pub(super) fn withheld(lease: &LeaseName) -> Refusal {
    Refusal::Delayed { lease: lease.to_string(), token: FencingToken::UNKNOWN }
}

impl State {
    /// Returns the longest TTL with which a client may acquire a lease, in milliseconds.
    #[must_use]
    pub fn max_ttl_ms(&self) -> u64 {
        self.lease_bounds.max_ttl_ms.unwrap_or(TTL_MS_MAX)
    }

    /// Returns what is left of the wait after a restore, as of the last entry. `None` if leases are granted.
    #[must_use]
    pub fn restore_wait(&self) -> Option<Duration> {
        self.lease_bounds.wait_until.map(|until| Duration::from_millis(until.0.saturating_sub(self.elapsed.0)))
    }

    /// Starts the wait. Call it before [`State::anew_as`] if commits may be lost. It raises the feature level, because
    /// a node of an earlier release would not wait.
    #[doc(hidden)]
    pub fn begin_restore_wait(&mut self) {
        // A session that is older than the limit keeps its TTL, and may have been renewed until the end.
        let clients = self.sessions().filter(|(id, _)| self.session_machine(**id).is_none());
        let ttl_ms = clients.map(|(_, session)| session.ttl_ms).fold(self.max_ttl_ms(), u64::max);
        let until = ClusterMillis(self.elapsed.0 + ttl_ms + ttl_ms.min(LOCK_DELAY_MS_MAX));
        self.lease_bounds.wait_until = self.lease_bounds.wait_until.max(Some(until));
        self.feature_level = self.feature_level.max(SAFEGUARDS);
    }

    /// Returns whether Leaseward itself takes this lease, with a short TTL.
    pub(super) fn is_own_lease(&self, lease: &LeaseName) -> bool {
        self.is_agent_lease(lease) || lease.as_str().starts_with(EDIT_LEASES)
    }

    pub(super) fn is_withheld(&self, lease: &LeaseName) -> bool {
        self.lease_bounds.wait_until.is_some() && !self.is_own_lease(lease)
    }

    pub(super) fn check_max_ttl(&self, ttl_ms: u64, lock_delay_ms: u64) -> Result<(), Refusal> {
        let max_ms = self.max_ttl_ms();
        if ttl_ms > max_ms {
            return Err(Refusal::Ttl { ttl_ms, min_ms: TTL_MS_MIN, max_ms });
        }
        if lock_delay_ms > max_ms {
            return Err(Refusal::Invalid(format!("the lock-delay must be at most the policy's max_ttl, {max_ms} ms")));
        }
        Ok(())
    }

    pub(super) fn set_max_ttl(&mut self, ttl_ms: u64, events: &mut Vec<Event>) -> Outcome {
        super::session::check_ttl(ttl_ms)?;
        if ttl_ms != self.max_ttl_ms() {
            self.lease_bounds.max_ttl_ms = Some(ttl_ms);
            self.touched.insert(RecordKey::LeaseBounds);
            events.push(Event::MaxTtlChanged { ttl_ms });
        }
        Ok(Reply::Done)
    }

    /// Ends the wait if its time is over.
    pub(super) fn follow_restore_wait(&mut self, events: &mut Vec<Event>) {
        if self.restore_wait() == Some(Duration::ZERO) {
            self.resume_leases(false, events);
        }
    }

    pub(super) fn end_restore_wait(&mut self, events: &mut Vec<Event>) -> Reply {
        if self.restore_wait().is_some() {
            self.resume_leases(true, events);
        }
        Reply::Done
    }

    /// An operator's word also covers the grants that the backup knew, whose delays have timers of their own.
    fn resume_leases(&mut self, by_operator: bool, events: &mut Vec<Event>) {
        let is_of_clients = |name: &LeaseName| {
            let runs_command = self.timer_of(name).is_some_and(|(_, timer)| !timer.spec.command.is_empty());
            self.is_withheld(name) && name.server().is_none() && self.service_of(name).is_none() && !runs_command
        };
        let delayed = self.leases().filter(|(name, lease)| {
            let is_old =
                matches!(lease.state, LeaseState::Delayed { token, .. } if token.generation() < self.generation);
            lease.state == WITHHELD || by_operator && is_old && is_of_clients(name)
        });
        let delayed: Vec<_> = delayed.map(|(name, _)| name.clone()).collect();
        self.lease_bounds.wait_until = None;
        self.touched.insert(RecordKey::LeaseBounds);
        events.push(Event::LeasesResumed { by_operator });
        for name in delayed {
            self.pass_on(&name, events);
        }
    }
}
