//! The leader's timers of sessions and lease delays. Pure: every method is given the time. The parent states the rules.

pub(super) mod suspicion;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use leaseward_state::rules::SafetyRule;
use leaseward_state::session::Owner;
use leaseward_state::{FencingToken, LeaseName, Revision, SessionId, State, Term};
use tracing::{debug, warn};

use self::suspicion::Checks;
use super::backlog::Backlog;
use super::outage::Outage;
use super::rivals::Rivals;
use crate::consensus::leader_contact::AckTimes;
use crate::limits::STALL_WARNING_INTERVAL;
use crate::rules::{Rule, broken};
use crate::runtime::clock::Reading;

/// A new leader expires no session before its TTL divided by this, whatever the voters reported. A live client renews
/// twice in that time.
const RENEWAL_WINDOW_DIVISOR: u32 = 2;

/// The minimum of that wait, however short the TTL. A client that searches for the leader may first try two powered-off
/// nodes, at 100 ms each.
const RENEWAL_WINDOW_MIN: Duration = Duration::from_millis(250);

/// Identifies a lease's delay by its name and token.
pub(super) type Delay = (LeaseName, FencingToken);

#[derive(Default)]
pub(super) struct Table {
    /// The term of the leadership that the fields below belong to.
    pub(super) term: Option<Term>,
    pub(super) began: Option<Reading>,
    pub(super) earlier: Option<InheritedRenewals>,
    /// The state that the timers were last updated from.
    pub(super) last_state: Arc<State>,
    pub(super) sessions: BTreeMap<SessionId, (Reading, Duration)>,
    pub(super) delays: BTreeMap<Delay, Reading>,
    /// Ordered by the raw clock. The other clock is checked when an item comes due.
    pub(super) due: BTreeSet<(Duration, DeadlineKey)>,
    pub(super) closing: BTreeSet<SessionId>,
    /// The sessions that were renewed under this leadership, and whether the last renewal came early in the TTL.
    pub(super) renewed_sessions: BTreeMap<SessionId, bool>,
    pub(super) backlog: Backlog,
    pub(super) outage: Outage,
    /// The sessions for which a change of suspicion is being proposed.
    pub(super) pending_suspicions: BTreeSet<SessionId>,
    pub(super) checks: Checks,
    pub(super) rivals: Rivals,
    /// When a stall was last logged as a warning.
    pub(super) stall_warned: Option<Reading>,
}

/// What the leader knows of the renewals that previous leaders acknowledged.
#[derive(Debug, Clone)]
pub(super) struct InheritedRenewals {
    /// Every such renewal was sent before these times.
    pub(super) acks: AckTimes,
    /// Sessions up to this revision are of earlier terms.
    pub(super) upto: Revision,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum DeadlineKey {
    Session(SessionId),
    Delay(Delay),
}

impl Table {
    pub(super) fn set_session(&mut self, id: SessionId, now: Reading, ttl: Duration) -> Option<Reading> {
        self.set_deadline(id, now.after(ttl), ttl)
    }

    /// Returns the deadline of a session that the timekeeper sees for the first time.
    ///
    /// R4: the inherited times bound only sessions of earlier terms. A session of this term may have been acknowledged
    /// after all of them, so it gets its full TTL from now.
    pub(super) fn first_deadline(&self, id: SessionId, now: Reading, ttl: Duration) -> Reading {
        match &self.earlier {
            Some(earlier) if self.is_earlier(id, earlier) || broken(Rule::R4Own) => {
                let last_ack = if broken(Rule::R4Word) { Reading::default() } else { earlier.acks.of(id) };
                let renewal_window = if broken(Rule::R4Listen) {
                    Duration::ZERO
                } else {
                    (ttl / RENEWAL_WINDOW_DIVISOR).max(RENEWAL_WINDOW_MIN)
                };
                last_ack.after(ttl).max(now.after(renewal_window))
            }
            _ => now.after(ttl),
        }
    }

    /// Returns whether a session is of an earlier term, and seen for the first time under this leadership.
    pub(super) fn is_earlier(&self, id: SessionId, earlier: &InheritedRenewals) -> bool {
        id.0 <= earlier.upto.0 && !self.sessions.contains_key(&id)
    }

    /// Returns the previous deadline.
    pub(super) fn set_deadline(&mut self, id: SessionId, deadline: Reading, ttl: Duration) -> Option<Reading> {
        let previous = self.sessions.insert(id, (deadline, ttl)).map(|(old, _)| old);
        if let Some(old) = previous {
            self.due.remove(&(old.raw, DeadlineKey::Session(id)));
        }
        self.due.insert((deadline.raw, DeadlineKey::Session(id)));
        previous
    }

    pub(super) fn remove_session(&mut self, id: SessionId) {
        if let Some((deadline, _)) = self.sessions.remove(&id) {
            self.due.remove(&(deadline.raw, DeadlineKey::Session(id)));
        }
        self.closing.remove(&id);
        self.renewed_sessions.remove(&id);
        self.pending_suspicions.remove(&id);
        self.checks.cancel(id);
    }

    pub(super) fn set_delay(&mut self, delay: Delay, deadline: Reading) {
        self.remove_delays(&delay.0);
        self.due.insert((deadline.raw, DeadlineKey::Delay(delay.clone())));
        self.delays.insert(delay, deadline);
    }

    pub(super) fn remove_delays(&mut self, lease: &LeaseName) {
        let later = self.delays.range((lease.clone(), FencingToken(0))..).map(|(delay, _)| delay);
        let delays: Vec<Delay> = later.take_while(|(name, _)| name == lease).cloned().collect();
        for delay in delays {
            if let Some(deadline) = self.delays.remove(&delay) {
                self.due.remove(&(deadline.raw, DeadlineKey::Delay(delay)));
            }
        }
    }

    /// R4: discards the previous leadership's timers. [`Table::follow`] sets new deadlines.
    pub(super) fn begin_leadership(&mut self, term: Option<Term>, earlier: Option<InheritedRenewals>, now: Reading) {
        if broken(Rule::R4) {
            self.term = term;
            return;
        }
        *self = Self { term, began: Some(now), earlier, ..Self::default() };
    }

    /// Takes over the deadlines of `before`, if that is the term just before this one.
    pub(super) fn resume(&mut self, before: Self, gap: Duration) {
        if before.term.map(|term| Term(term.0 + 1)) == self.term {
            (self.sessions, self.delays, self.last_state) = (before.sessions, before.delays, before.last_state);
            self.checks = before.checks;
            self.shift(gap);
        }
    }

    /// Updates the timers to match the state. `now` must be read after `state`, so that a new timer starts after its
    /// entry was applied.
    pub(super) fn follow(&mut self, state: &Arc<State>, now: Reading) {
        let changes = self.last_state.timed_changes(state);
        for (id, ttl_ms) in changes.opened {
            let ttl = Duration::from_millis(ttl_ms);
            // The client of a key lease may have tried to renew all through the outage. And after a restore, the voters
            // know nothing of its renewals.
            let is_for_keys = state.kv().lease_of(id).is_some();
            let deadline = if is_for_keys { now.after(ttl) } else { self.first_deadline(id, now, ttl) };
            self.set_deadline(id, deadline, ttl);
            if state.session(id).is_some_and(|session| matches!(session.owner, Owner::Machine(_))) {
                self.checks.schedule(id, now.raw);
            }
        }

        for id in changes.ended {
            self.remove_session(id);
        }

        // End the old delays before starting new ones: `remove_delays` removes every delay of a lease.
        for lease in changes.resumed {
            self.remove_delays(&lease);
        }
        for (lease, token, delay_ms) in changes.delayed {
            self.set_delay((lease, token), now.after(Duration::from_millis(delay_ms)));
        }
        self.last_state = Arc::clone(state);
    }

    /// R6: extends all deadlines by the length of a stall, during which no renewal could be received.
    pub(super) fn shift(&mut self, gap: Duration) {
        if broken(Rule::R6) {
            return;
        }
        self.due.clear();
        for (id, (deadline, _)) in &mut self.sessions {
            *deadline = deadline.after(gap);
            self.due.insert((deadline.raw, DeadlineKey::Session(*id)));
        }
        for (delay, deadline) in &mut self.delays {
            *deadline = deadline.after(gap);
            self.due.insert((deadline.raw, DeadlineKey::Delay(delay.clone())));
        }
    }

    /// A busy machine stalls often. That deserves a warning only if it can cost a session a renewal.
    pub(super) fn log_stall(&mut self, gap: Duration, now: Reading) {
        const MESSAGE: &str = "the leader stalled; extending all deadlines by the length of the stall";
        let gap_ms = gap.as_millis() as u64;
        let should_warn = self.stall_warned.is_none_or(|at| now.since(at) > STALL_WARNING_INTERVAL);
        if should_warn && self.sessions.values().any(|(_, ttl)| gap > *ttl / 4) {
            self.stall_warned = Some(now);
            warn!(gap_ms, "{MESSAGE}");
        } else {
            debug!(gap_ms, "{MESSAGE}");
        }
    }

    /// R6: extends the deadlines of key leases while there is no quorum. Returns whether to ask for a confirmation.
    pub(super) fn allow_for_outage(&mut self, state: &State, now: Reading) -> bool {
        if state.kv().leases().next().is_none() || SafetyRule::KeyOutage.is_disabled() {
            self.outage.confirm(now);
        }
        if let Some(gap) = self.outage.extension(now) {
            for id in state.kv().leases().filter_map(|lease| Some(state.kv().lease(lease)?.session)) {
                if let Some((deadline, ttl)) = self.sessions.get(&id).copied().filter(|_| !self.closing.contains(&id)) {
                    self.set_deadline(id, deadline.after(gap), ttl);
                }
            }
        }
        self.outage.starts_probe(now)
    }

    /// Removes the timers that are due. Sessions are marked as closing here, before their end is proposed (R5).
    pub(super) fn take_due(&mut self, now: Reading) -> (Vec<SessionId>, Vec<Delay>) {
        let (mut sessions, mut delays) = (Vec::new(), Vec::new());
        let reached: Vec<DeadlineKey> =
            self.due.iter().take_while(|(raw, _)| *raw <= now.raw).map(|(_, due)| due.clone()).collect();
        for due in reached {
            match due {
                DeadlineKey::Session(id) => {
                    let Some((deadline, ttl)) = self.sessions.get(&id).copied() else { continue };
                    if now.until(deadline).is_zero() && !self.backlog.delays(id, deadline, ttl, now) {
                        self.due.remove(&(deadline.raw, DeadlineKey::Session(id)));
                        if !broken(Rule::R5) {
                            self.closing.insert(id);
                        }
                        sessions.push(id);
                    }
                }
                DeadlineKey::Delay(delay) => {
                    let Some(deadline) = self.delays.get(&delay).copied() else { continue };
                    if now.until(deadline).is_zero() {
                        self.due.remove(&(deadline.raw, DeadlineKey::Delay(delay.clone())));
                        delays.push(delay);
                    }
                }
            }
        }
        (sessions, delays)
    }

    pub(super) fn next(&self, now: Reading) -> Option<Duration> {
        let (_, due) = self.due.first()?;
        let deadline = match due {
            DeadlineKey::Session(id) => self.sessions.get(id)?.0,
            DeadlineKey::Delay(delay) => *self.delays.get(delay)?,
        };
        Some(now.until(deadline))
    }
}
