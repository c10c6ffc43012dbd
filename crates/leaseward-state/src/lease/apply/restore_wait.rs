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

use super::grant_to_next_waiter;
use crate::access::EDIT_LEASES;
use crate::command::{Outcome, Reply};
use crate::event::Event;
use crate::feature::SAFEGUARDS;
use crate::lease::{LeaseState, WITHHELD};
use crate::limits::{LOCK_DELAY_MS_MAX, TTL_MS_MIN};
use crate::name::LeaseName;
use crate::refusal::Refusal;
use crate::session::check_ttl;
use crate::state::State;
use crate::token::{ClusterMillis, FencingToken};

pub(crate) fn withheld(lease: &LeaseName) -> Refusal {
    Refusal::Delayed { lease: lease.to_string(), token: FencingToken::UNKNOWN }
}

impl State {
    /// Starts the wait. Call it before [`State::restored_as`] if commits may be lost. It raises the feature level, because
    /// a node of an earlier release would not wait.
    pub fn begin_restore_wait(&mut self) {
        // A session that is older than the limit keeps its TTL, and may have been renewed until the end.
        // A key lease holds nothing that this wait protects, and may last for years.
        let is_client = |id| self.session_machine(id).is_none() && self.kv.lease_of(id).is_none();
        let clients = self.sessions().filter(|(id, _)| is_client(**id));
        let ttl_ms = clients.map(|(_, session)| session.ttl_ms).fold(self.max_ttl_ms(), u64::max);
        let until = ClusterMillis(self.elapsed().0 + ttl_ms + ttl_ms.min(LOCK_DELAY_MS_MAX));
        self.leases.bounds.edit().wait_until = self.leases.bounds.wait_until.max(Some(until));
        self.raise_level(SAFEGUARDS);
    }
}

/// Returns whether Leaseward itself takes this lease, with a short TTL.
pub(super) fn is_own_lease(state: &State, lease: &LeaseName) -> bool {
    state.is_agent_lease(lease) || lease.as_str().starts_with(EDIT_LEASES)
}

pub(crate) fn is_withheld(state: &State, lease: &LeaseName) -> bool {
    state.leases.bounds.wait_until.is_some() && !is_own_lease(state, lease)
}

pub(crate) fn check_max_ttl(state: &State, ttl_ms: u64, lock_delay_ms: u64) -> Result<(), Refusal> {
    let max_ms = state.max_ttl_ms();
    if ttl_ms > max_ms {
        return Err(Refusal::Ttl { ttl_ms, min_ms: TTL_MS_MIN, max_ms });
    }
    if lock_delay_ms > max_ms {
        return Err(Refusal::Invalid(format!("the lock-delay must be at most the policy's max_ttl, {max_ms} ms")));
    }
    Ok(())
}

pub(super) fn set_max_ttl(state: &mut State, ttl_ms: u64, events: &mut Vec<Event>) -> Outcome {
    check_ttl(ttl_ms)?;
    if ttl_ms != state.max_ttl_ms() {
        state.leases.bounds.edit().max_ttl_ms = Some(ttl_ms);
        events.push(Event::MaxTtlChanged { ttl_ms });
    }
    Ok(Reply::Done)
}

/// Ends the wait if its time is over.
pub(crate) fn follow_restore_wait(state: &mut State, events: &mut Vec<Event>) {
    if state.restore_wait() == Some(Duration::ZERO) {
        resume_leases(state, false, events);
    }
}

pub(super) fn end_restore_wait(state: &mut State, events: &mut Vec<Event>) -> Reply {
    if state.restore_wait().is_some() {
        resume_leases(state, true, events);
    }
    Reply::Done
}

/// The operator's confirmation also covers the grants in the backup, whose delays have their own timers.
fn resume_leases(state: &mut State, by_operator: bool, events: &mut Vec<Event>) {
    let is_client_lease = |name: &LeaseName| {
        let runs_command = state.timer_of(name).is_some_and(|(_, timer)| !timer.spec.command.is_empty());
        is_withheld(state, name) && name.server().is_none() && state.service_of(name).is_none() && !runs_command
    };
    let delayed = state.leases().filter(|(name, lease)| {
        let is_old =
            matches!(lease.state, LeaseState::Delayed { token, .. } if token.generation() < state.generation());
        lease.state == WITHHELD || by_operator && is_old && is_client_lease(name)
    });
    let delayed: Vec<_> = delayed.map(|(name, _)| name.clone()).collect();
    state.leases.bounds.edit().wait_until = None;
    events.push(Event::LeasesResumed { by_operator });
    for name in delayed {
        grant_to_next_waiter(state, &name, events);
    }
}
