//! Compares two states in time proportional to their difference. The leader's timers use this to follow the state
//! rather than events.

use imbl::ordmap::DiffItem;

use crate::lease::{Lease, LeaseState};
use crate::name::LeaseName;
use crate::state::State;
use crate::token::{FencingToken, SessionId};

/// The changes to sessions and lease delays, which have deadlines.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TimerChanges {
    /// Sessions that are new or have a new TTL, with the TTL in milliseconds.
    pub opened: Vec<(SessionId, u64)>,
    /// Sessions that have ended.
    pub ended: Vec<SessionId>,
    /// Leases that are delayed now and were not under this token, with the delay in milliseconds.
    pub delayed: Vec<(LeaseName, FencingToken, u64)>,
    /// Leases whose delay is over.
    pub resumed: Vec<LeaseName>,
}

impl State {
    /// Returns the changes to sessions and lease delays in `newer`.
    #[must_use]
    pub fn timed_changes(&self, newer: &Self) -> TimerChanges {
        let mut timed = TimerChanges::default();
        for item in self.sessions.diff(&newer.sessions) {
            match item {
                DiffItem::Add(id, session) => timed.opened.push((*id, session.ttl_ms)),
                DiffItem::Update { old: (_, old), new: (id, new) } => {
                    if old.ttl_ms != new.ttl_ms {
                        timed.opened.push((*id, new.ttl_ms));
                    }
                }
                DiffItem::Remove(id, _) => timed.ended.push(*id),
            }
        }
        for item in self.leases.diff(&newer.leases) {
            match item {
                DiffItem::Add(name, lease) => timed.delayed.extend(delay(name, lease)),
                DiffItem::Update { old: (_, old), new: (name, new) } => match (delay(name, old), delay(name, new)) {
                    (before, Some(now)) if before.as_ref() != Some(&now) => timed.delayed.push(now),
                    (Some(_), None) => timed.resumed.push(name.clone()),
                    _ => {}
                },
                DiffItem::Remove(name, lease) => {
                    if delay(name, lease).is_some() {
                        timed.resumed.push(name.clone());
                    }
                }
            }
        }
        timed
    }
}

/// Servers' leases have no delay of their own: the failover loop ends it.
fn delay(name: &LeaseName, lease: &Lease) -> Option<(LeaseName, FencingToken, u64)> {
    match &lease.state {
        LeaseState::Delayed { token, delay_ms } if *delay_ms > 0 => Some((name.clone(), *token, *delay_ms)),
        _ => None,
    }
}
