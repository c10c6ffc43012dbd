//! Session timekeeping on the leader: renewals, deadlines and expiry (rules R2 to R6).
//!
//! Invariants:
//! - R2: a renewal is acknowledged only after a confirmation round that started after it arrived, and only once the
//!   leader has applied the log that it inherited.
//! - R3: a renewal sets the deadline to a full TTL after a clock reading taken after it arrived.
//! - R4: a new leader gives each session of an earlier term a full TTL after its voters last acknowledged that
//!   session to a previous leader, and at least half a TTL (250 ms or more) after taking over. If that time is
//!   unknown, and for every other timer, the full duration counts from a reading taken after the takeover.
//! - R5: a session is marked as closing before its end is proposed, and is never renewed after that. The proposal
//!   is valid only in the term in which it was made.
//! - R6: after a stall, the leader extends all deadlines by the length of the stall before it expires any session.
//!   While it is behind on renewals, it delays an expiry by up to a TTL. For a key lease, time without a quorum counts
//!   as a stall too, and a new leader starts its whole TTL again.
//!
//! `leaseward-state` defines what a session holds, and what happens when it ends.

mod backlog;
mod outage;
mod rivals;
mod table;
mod timekeeper;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::Duration;

use leaseward_os::spawn;
use leaseward_state::machine::unconfirmed_claim;
use leaseward_state::propose::Propose;
use leaseward_state::session::Owner;
use leaseward_state::{Revision, SessionId, State, Term};
use tokio::sync::{Notify, watch};

use self::backlog::UnconfirmedRenewals;
use self::table::Table;
use self::timekeeper::run_timekeeper;
use crate::consensus::confirm::Confirmer;
use crate::consensus::leader_contact::Ballots;
use crate::consensus::state_machine::Published;
use crate::net::wire::{HeldLeases, Renewal, Renewed};
use crate::rules::{Rule, broken};
use crate::runtime::clock::{GrantClock, Reading};
use crate::timings::{RenewalTimes, Timer};

/// Renews sessions on the leader, and expires those that are not renewed.
#[derive(Clone)]
pub struct Sessions {
    shared: Arc<Shared>,
}

struct Shared {
    clock: Box<dyn GrantClock>,
    confirmer: Confirmer,
    ballots: Ballots,
    published: watch::Receiver<Published>,
    /// The term in which this node leads and has applied the log that it inherited.
    leadership: watch::Receiver<Option<Term>>,
    table: Mutex<Table>,
    unconfirmed: UnconfirmedRenewals,
    changed: Notify,
    times: RenewalTimes,
    /// See [`Sessions::resume_after_own_term`].
    resume_slack: OnceLock<Duration>,
    /// The number of attempts to lock the table.
    #[cfg(test)]
    lock_attempts: std::sync::atomic::AtomicU64,
}

impl Sessions {
    /// Starts the timekeeper. It ends with the sender of `leadership`.
    pub fn start(
        clock: Box<dyn GrantClock>,
        confirmer: Confirmer,
        ballots: Ballots,
        published: watch::Receiver<Published>,
        leadership: watch::Receiver<Option<Term>>,
        propose: impl Propose,
    ) -> Self {
        let (table, changed) = (Mutex::default(), Notify::new());
        let shared = Arc::new(Shared {
            clock,
            confirmer,
            ballots,
            published,
            leadership,
            table,
            unconfirmed: UnconfirmedRenewals::default(),
            changed,
            times: RenewalTimes::default(),
            resume_slack: OnceLock::new(),
            #[cfg(test)]
            lock_attempts: Default::default(),
        });
        spawn(run_timekeeper(Arc::clone(&shared), propose));
        Self { shared }
    }

    /// Keeps the deadlines when this node leads two successive terms, extended by the interruption and by `slack`, the
    /// time that it can take to notice one. Otherwise recurring errors would postpone every expiry forever. Use it only
    /// with a log that has one leader per term, so that no other node can have renewed a session in between.
    pub(crate) fn resume_after_own_term(&self, slack: Duration) {
        self.shared.resume_slack.set(slack).ok();
    }

    /// Renews sessions. Returns the results in the order of the renewals, or `None` if this node does not lead or
    /// cannot prove it now. Cancel safe: a renewal whose result is dropped may still count.
    pub async fn renew(&self, renewals: &[Renewal]) -> Option<Vec<Renewed>> {
        let _timer = Timer::start(&self.times().renew);

        // Register before the round, so that the timekeeper sees a backlog while the renewals still wait (R6).
        let _waiting = self.shared.unconfirmed.register(renewals.iter().map(|renewal| renewal.session).collect());
        if self.shared.resume_slack.get().is_some() {
            self.postpone_late(renewals);
        }

        // R2: confirm the leadership in a round that starts after the renewals arrived. An earlier round would not show
        // that this node still led when they were sent.
        let confirmed = if broken(Rule::R2) {
            (*self.shared.leadership.borrow())?
        } else {
            // R4: a quorum records the acknowledgement for each of these sessions.
            let listed = if broken(Rule::R4Names) { &[] } else { renewals };
            self.shared.confirmer.confirm_for(listed.iter().map(|renewal| renewal.session).collect()).await?
        };
        // R2: an elected leader may not yet have applied an inherited entry that ends one of these sessions.
        if *self.shared.leadership.borrow() != Some(confirmed) {
            return None;
        }

        // R5: read the state under the lock. An older state may still show a session whose end the timekeeper has since
        // seen, and whose closing mark it has dropped.
        let older = broken(Rule::R5Seen).then(|| self.shared.state());
        let mut table = self.shared.lock();
        let state = older.unwrap_or_else(|| self.shared.state());
        // The timekeeper resets the table when it sees a new term, which would discard a deadline that is set before.
        if table.term != Some(confirmed) {
            return None;
        }

        // R3: the holder counts its TTL from the time of sending. This reading is later, so the holder's validity ends
        // before the leader's deadline.
        let now = self.shared.clock.now();
        table.outage.confirm(now);
        Some(renewals.iter().map(|renewal| renew_one(&mut table, &state, now, renewal, self.times())).collect())
    }

    /// R6: a database's commit can outlast a short session without ending the term. So a late renewal postpones the
    /// expiry when it arrives. That grants nothing: the holder still needs the acknowledgement.
    fn postpone_late(&self, renewals: &[Renewal]) {
        let mut table = self.shared.lock();
        let now = self.shared.clock.now();
        let state = self.shared.state();
        for renewal in renewals {
            if table.sessions.get(&renewal.session).is_some_and(|(deadline, ttl)| now.until(*deadline) < *ttl * 2 / 3) {
                renew_one(&mut table, &state, now, renewal, self.times());
            }
        }
    }

    pub(crate) fn times(&self) -> &RenewalTimes {
        &self.shared.times
    }

    /// Returns how long each session has left on this leader's clock; empty if this node does not lead. For display
    /// only: each holder computes its own deadline.
    #[must_use]
    pub fn remaining(&self) -> BTreeMap<SessionId, Duration> {
        let table = self.shared.lock();
        let now = self.shared.clock.now();
        table.sessions.iter().map(|(id, (deadline, _))| (*id, now.until(*deadline))).collect()
    }

    /// Like [`Sessions::remaining`], but only for these sessions, and never more than a session's TTL.
    #[must_use]
    pub fn remaining_of(&self, sessions: &[SessionId]) -> BTreeMap<SessionId, Duration> {
        let table = self.shared.lock();
        if table.term.is_none() {
            return BTreeMap::new();
        }
        let now = self.shared.clock.now();
        let left = |id: &SessionId| match table.sessions.get(id) {
            Some((deadline, ttl)) => Some(now.until(*deadline).min(*ttl)),
            // The session is so new that its timer has not started.
            None => self.shared.state().session(*id).map(|session| Duration::from_millis(session.ttl_ms)),
        };
        sessions.iter().filter_map(|id| Some((*id, left(id)?))).collect()
    }
}

fn renew_one(table: &mut Table, state: &State, now: Reading, renewal: &Renewal, times: &RenewalTimes) -> Renewed {
    let id = renewal.session;
    // R5: the state shows a closing session as open until its end is applied, so the mark must be checked too.
    let Some(session) = state.session(id).filter(|_| !table.closing.contains(&id) && !state.is_session_revoked(id))
    else {
        return Renewed::Over;
    };

    // Move the deadline. The time that was left shows whether renewals reach this leader late (R6).
    let ttl = Duration::from_millis(session.ttl_ms);
    let left = if broken(Rule::R3) { None } else { table.set_session(id, now, ttl) }.map(|old| now.until(old));
    let was_early = table.renewed_sessions.insert(id, left.is_some_and(|left| left > ttl * 5 / 8));
    if let Some(left) = left {
        times.margin.observe(left.as_secs_f64());
        // Some programs always renew late, so a client counts only if its previous renewal was early.
        if was_early == Some(true) || matches!(session.owner, Owner::Machine(_)) {
            table.backlog.observe(now, left, ttl);
        }
    }
    if let Owner::Machine(name) = &session.owner {
        table.rivals.observe(name, unconfirmed_claim(state, name), now, ttl);
    }

    // Send the list of leases only if the holder's copy is out of date.
    let leases = (session.leases_revision != renewal.known)
        .then(|| HeldLeases { revision: session.leases_revision, leases: state.held(session) });
    let orders = match &session.owner {
        Owner::Machine(name) => state.machine(name).map_or(Revision(0), |machine| machine.orders_revision),
        Owner::Client(_) => Revision(0),
    };
    Renewed::Alive { leases, orders }
}

impl Shared {
    fn state(&self) -> Arc<State> {
        Arc::clone(&self.published.borrow().state)
    }

    fn lock(&self) -> MutexGuard<'_, Table> {
        #[cfg(test)]
        self.lock_attempts.fetch_add(1, std::sync::atomic::Ordering::SeqCst);
        self.table.lock().expect("lock is not poisoned")
    }
}

#[cfg(test)]
#[path = "sessions_tests.rs"]
mod tests;
