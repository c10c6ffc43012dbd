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
mod suspicion;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::Duration;

use leaseward_os::internal::spawn;
use leaseward_state::internal::{MachineCommand, SafetyRule, unconfirmed_claim};
use leaseward_state::propose::Propose;
use leaseward_state::session::Owner;
use leaseward_state::{Command, FencingToken, LeaseName, Request, Revision, SessionId, State, Term};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, sleep_until};
use tracing::{debug, info, warn};

use self::backlog::{Backlog, Unconfirmed};
use self::outage::Outage;
use self::rivals::Rivals;
use self::suspicion::{Checks, Suspicion};
use crate::consensus::confirm::Confirmer;
use crate::consensus::leader_contact::{AckTimes, Ballots};
use crate::consensus::state_machine::Published;
use crate::limits::{DEAF_AFTER, STALL_WARNING_INTERVAL};
use crate::net::wire::{HeldLeases, Renewal, Renewed};
use crate::rules::{Rule, broken};
use crate::runtime::clock::{GrantClock, Reading};
use crate::timings::{RenewalTimes, Timer};

/// The interval of the timekeeper's tick: short enough to detect a stall, and long enough to be cheap.
const TICK_INTERVAL: Duration = Duration::from_millis(25);

/// After a failed proposal to close sessions, the next attempt waits this long.
const CLOSE_RETRY: Duration = Duration::from_millis(50);

/// A new leader expires no session before its TTL divided by this, whatever the voters reported. A live client renews
/// twice in that time.
const RENEWAL_WINDOW_DIVISOR: u32 = 2;

/// The minimum of that wait, however short the TTL. A client that searches for the leader may first try two powered-off
/// nodes, at 100 ms each.
const RENEWAL_WINDOW_MIN: Duration = Duration::from_millis(250);

/// Identifies a lease's delay by its name and token.
type Delay = (LeaseName, FencingToken);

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
    unconfirmed: Unconfirmed,
    changed: Notify,
    times: RenewalTimes,
    /// See [`Sessions::resume_after_own_term`].
    resume_slack: OnceLock<Duration>,
    /// The number of attempts to lock the table.
    #[cfg(test)]
    lock_attempts: std::sync::atomic::AtomicU64,
}

#[derive(Default)]
struct Table {
    /// The term of the leadership that the fields below belong to.
    term: Option<Term>,
    began: Option<Reading>,
    earlier: Option<InheritedRenewals>,
    /// The state that the timers were last updated from.
    last_state: Arc<State>,
    sessions: BTreeMap<SessionId, (Reading, Duration)>,
    delays: BTreeMap<Delay, Reading>,
    /// Ordered by the raw clock. The other clock is checked when an item comes due.
    due: BTreeSet<(Duration, Due)>,
    closing: BTreeSet<SessionId>,
    /// The sessions that were renewed under this leadership, and whether the last renewal came early in the TTL.
    renewed_sessions: BTreeMap<SessionId, bool>,
    backlog: Backlog,
    outage: Outage,
    /// The sessions for which a change of suspicion is being proposed.
    pending_suspicions: BTreeSet<SessionId>,
    checks: Checks,
    rivals: Rivals,
    /// When a stall was last logged as a warning.
    stall_warned: Option<Reading>,
}

/// What the leader knows of the renewals that previous leaders acknowledged.
#[derive(Debug, Clone)]
struct InheritedRenewals {
    /// Every such renewal was sent before these times.
    acks: AckTimes,
    /// Sessions up to this revision are of earlier terms.
    upto: Revision,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Due {
    Session(SessionId),
    Delay(Delay),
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
            unconfirmed: Unconfirmed::default(),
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

impl Table {
    fn set_session(&mut self, id: SessionId, now: Reading, ttl: Duration) -> Option<Reading> {
        self.set_deadline(id, now.after(ttl), ttl)
    }

    /// Returns the deadline of a session that the timekeeper sees for the first time.
    ///
    /// R4: the inherited times bound only sessions of earlier terms. A session of this term may have been acknowledged
    /// after all of them, so it gets its full TTL from now.
    fn first_deadline(&self, id: SessionId, now: Reading, ttl: Duration) -> Reading {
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
    fn is_earlier(&self, id: SessionId, earlier: &InheritedRenewals) -> bool {
        id.0 <= earlier.upto.0 && !self.sessions.contains_key(&id)
    }

    /// Returns the previous deadline.
    fn set_deadline(&mut self, id: SessionId, deadline: Reading, ttl: Duration) -> Option<Reading> {
        let previous = self.sessions.insert(id, (deadline, ttl)).map(|(old, _)| old);
        if let Some(old) = previous {
            self.due.remove(&(old.raw, Due::Session(id)));
        }
        self.due.insert((deadline.raw, Due::Session(id)));
        previous
    }

    fn remove_session(&mut self, id: SessionId) {
        if let Some((deadline, _)) = self.sessions.remove(&id) {
            self.due.remove(&(deadline.raw, Due::Session(id)));
        }
        self.closing.remove(&id);
        self.renewed_sessions.remove(&id);
        self.pending_suspicions.remove(&id);
        self.checks.cancel(id);
    }

    fn set_delay(&mut self, delay: Delay, deadline: Reading) {
        self.remove_delays(&delay.0);
        self.due.insert((deadline.raw, Due::Delay(delay.clone())));
        self.delays.insert(delay, deadline);
    }

    fn remove_delays(&mut self, lease: &LeaseName) {
        let later = self.delays.range((lease.clone(), FencingToken(0))..).map(|(delay, _)| delay);
        let delays: Vec<Delay> = later.take_while(|(name, _)| name == lease).cloned().collect();
        for delay in delays {
            if let Some(deadline) = self.delays.remove(&delay) {
                self.due.remove(&(deadline.raw, Due::Delay(delay)));
            }
        }
    }

    /// R4: discards the previous leadership's timers. [`Table::follow`] sets new deadlines.
    fn begin_leadership(&mut self, term: Option<Term>, earlier: Option<InheritedRenewals>, now: Reading) {
        if broken(Rule::R4) {
            self.term = term;
            return;
        }
        *self = Self { term, began: Some(now), earlier, ..Self::default() };
    }

    /// Takes over the deadlines of `before`, if that is the term just before this one.
    fn resume(&mut self, before: Self, gap: Duration) {
        if before.term.map(|term| Term(term.0 + 1)) == self.term {
            (self.sessions, self.delays, self.last_state) = (before.sessions, before.delays, before.last_state);
            self.checks = before.checks;
            self.shift(gap);
        }
    }

    /// Updates the timers to match the state. `now` must be read after `state`, so that a new timer starts after its
    /// entry was applied.
    fn follow(&mut self, state: &Arc<State>, now: Reading) {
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
    fn shift(&mut self, gap: Duration) {
        if broken(Rule::R6) {
            return;
        }
        self.due.clear();
        for (id, (deadline, _)) in &mut self.sessions {
            *deadline = deadline.after(gap);
            self.due.insert((deadline.raw, Due::Session(*id)));
        }
        for (delay, deadline) in &mut self.delays {
            *deadline = deadline.after(gap);
            self.due.insert((deadline.raw, Due::Delay(delay.clone())));
        }
    }

    /// A busy machine stalls often. That deserves a warning only if it can cost a session a renewal.
    fn log_stall(&mut self, gap: Duration, now: Reading) {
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
    fn allow_for_outage(&mut self, state: &State, now: Reading) -> bool {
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
    fn take_due(&mut self, now: Reading) -> (Vec<SessionId>, Vec<Delay>) {
        let (mut sessions, mut delays) = (Vec::new(), Vec::new());
        let reached: Vec<Due> =
            self.due.iter().take_while(|(raw, _)| *raw <= now.raw).map(|(_, due)| due.clone()).collect();
        for due in reached {
            match due {
                Due::Session(id) => {
                    let Some((deadline, ttl)) = self.sessions.get(&id).copied() else { continue };
                    if now.until(deadline).is_zero() && !self.backlog.delays(id, deadline, ttl, now) {
                        self.due.remove(&(deadline.raw, Due::Session(id)));
                        if !broken(Rule::R5) {
                            self.closing.insert(id);
                        }
                        sessions.push(id);
                    }
                }
                Due::Delay(delay) => {
                    let Some(deadline) = self.delays.get(&delay).copied() else { continue };
                    if now.until(deadline).is_zero() {
                        self.due.remove(&(deadline.raw, Due::Delay(delay.clone())));
                        delays.push(delay);
                    }
                }
            }
        }
        (sessions, delays)
    }

    fn next(&self, now: Reading) -> Option<Duration> {
        let (_, due) = self.due.first()?;
        let deadline = match due {
            Due::Session(id) => self.sessions.get(id)?.0,
            Due::Delay(delay) => *self.delays.get(delay)?,
        };
        Some(now.until(deadline))
    }
}

// The timekeeper: each pass updates the table under its lock, then proposes what is due without the lock.
async fn run_timekeeper(shared: Arc<Shared>, propose: impl Propose) {
    let mut published = shared.published.clone();
    let mut leadership = shared.leadership.clone();
    let mut last_tick = shared.clock.now();
    // The table of the last term that this node led, and when it last ran.
    let (mut ended, mut led_at) = (None, last_tick);

    loop {
        // Read the term first, so that the state includes the log that this leadership inherited. Read the clock last,
        // so that no timer starts before its entry was applied.
        let term = *leadership.borrow_and_update();
        let (state, began) = {
            let published = published.borrow_and_update();
            (Arc::clone(&published.state), published.began)
        };

        let (wait, sessions, delays, suspicions, rivals) = {
            let mut table = shared.lock();
            let now = shared.clock.now();

            // R4: a change of leadership discards the timers, because another leader may have renewed the sessions.
            if table.term != term {
                let earlier = term.and_then(|term| {
                    let acks = shared.ballots.take(term)?;
                    let (_, upto) = began.filter(|(began_term, _)| *began_term == term)?;
                    Some(InheritedRenewals { acks, upto })
                });
                let last_ack_age = earlier.as_ref().map(|earlier| now.since(earlier.acks.newest()));
                if let Some(slack) = shared.resume_slack.get().filter(|_| table.term.is_some()) {
                    ended = Some((std::mem::take(&mut *table), *slack));
                }
                table.begin_leadership(term, earlier, now);
                if let Some((before, slack)) = ended.take_if(|_| term.is_some()) {
                    table.resume(before, now.since(led_at) + slack);
                }
                // The time before the takeover is not a stall.
                last_tick = now;
                if let Some(term) = term {
                    let age_ms = last_ack_age.map(|age| age.as_millis() as u64);
                    info!(%term, sessions = state.sessions().count(), heard_ms = ?age_ms, "tracking session deadlines");
                }
            }

            // R6: extend the deadlines before anything expires. Do it before `follow` too, because the timers that
            // start now have not run during the stall.
            let gap = now.since(last_tick);
            if term.is_some() {
                if gap > DEAF_AFTER {
                    table.log_stall(gap, now);
                    table.shift(gap);
                    table.outage.confirm(now);
                }
                table.follow(&state, now);
                // A database's outage ends the term instead.
                if shared.resume_slack.get().is_none() && table.allow_for_outage(&state, now) {
                    spawn(probe_quorum(Arc::clone(&shared)));
                }
                if table.due.first().is_some_and(|(raw, _)| *raw <= now.raw) {
                    table.backlog.unconfirmed = shared.unconfirmed.backlog();
                }
                led_at = now;
            }
            last_tick = now;

            // R5: renewals take the same lock. So each one either has moved its deadline by now, or will find its
            // session marked as closing.
            let (sessions, delays) = if term.is_some() { table.take_due(now) } else { Default::default() };
            debug_assert_eq!(table.term, term, "an expiry carries the term of the timers that caused it");
            debug_assert!(
                broken(Rule::R5) || sessions.iter().all(|id| table.closing.contains(id)),
                "a session is marked as closing before its end is proposed"
            );
            let suspicions = if term.is_some() { table.update_suspicions(now) } else { Vec::new() };
            let rivals = std::mem::take(&mut table.rivals.due);
            // A delayed expiry is checked again at the next tick.
            (table.next(now).filter(|wait| !wait.is_zero()), sessions, delays, suspicions, rivals)
        };
        // A follower would keep this state in memory while it waits.
        drop(state);

        // Each proposal runs in its own task, so that a slow commit is not mistaken for a stall of this loop.
        if let Some(term) = term {
            close(&shared, &propose, term, sessions);
            let delays = delays.into_iter().map(|(lease, token)| Command::EndDelay { lease, token, term });
            let rivals =
                rivals.into_iter().map(|(machine, upto)| MachineCommand::ConfirmRivals { machine, upto, term });
            propose_each(&shared, &propose, term, delays.chain(rivals.map(Command::from)));
            suspect(&shared, &propose, term, suspicions);
        }

        // Wake at the next deadline. A leader also wakes at every tick, to detect stalls.
        let next = match (term, wait) {
            (Some(_), Some(wait)) => Instant::now() + wait.min(TICK_INTERVAL),
            (Some(_), None) => Instant::now() + TICK_INTERVAL,
            (None, _) => Instant::now() + Duration::from_secs(3600),
        };
        tokio::select! {
            // A follower has no timers, and learns of the node's end from `leadership`.
            changed = published.changed(), if term.is_some() => if changed.is_err() { return },
            changed = leadership.changed() => {
                if changed.is_err() {
                    return;
                }
                last_tick = shared.clock.now();
            }
            () = sleep_until(next) => {}
            () = shared.changed.notified() => {}
        }
    }
}

async fn probe_quorum(shared: Arc<Shared>) {
    let confirmed = shared.confirmer.confirm().await;
    shared.lock().outage.probe_ended(confirmed.map(|_| shared.clock.now()));
}

/// Proposes the end of sessions that are marked closing, all in one entry.
fn close(shared: &Arc<Shared>, propose: &impl Propose, term: Term, sessions: Vec<SessionId>) {
    if sessions.is_empty() {
        return;
    }
    let state = shared.state();
    let missed: Vec<_> = sessions.iter().filter(|id| !state.is_session_idle(**id)).collect();
    if let Some(first) = missed.first() {
        info!(count = missed.len(), %first, "expiring sessions that were not renewed in time");
    }
    let (shared, propose) = (Arc::clone(shared), propose.clone());
    spawn(async move {
        let command = Command::CloseSessions { sessions, term };
        propose_until_committed(&shared, &propose, term, command).await;
    });
}

fn propose_each(shared: &Arc<Shared>, propose: &impl Propose, term: Term, commands: impl Iterator<Item = Command>) {
    for command in commands {
        let (shared, propose) = (Arc::clone(shared), propose.clone());
        spawn(async move { propose_until_committed(&shared, &propose, term, command).await });
    }
}

fn suspect(shared: &Arc<Shared>, propose: &impl Propose, term: Term, suspicions: Vec<Suspicion>) {
    for Suspicion { machine, session, suspected } in suspicions {
        let (shared, propose) = (Arc::clone(shared), propose.clone());
        spawn(async move {
            propose_until_committed(&shared, &propose, term, Command::Suspect { machine, session, suspected, term })
                .await;
            shared.lock().pending_suspicions.remove(&session);
        });
    }
}

/// Retries until the command is committed or the leadership ends. A duplicate is harmless, because the command names
/// the session, token or claim that it applies to.
async fn propose_until_committed(shared: &Shared, propose: &impl Propose, term: Term, command: Command) {
    while *shared.leadership.borrow() == Some(term) {
        match propose.propose_internal(Request::from(command.clone())).await {
            Ok(_) => {
                shared.changed.notify_one();
                return;
            }
            Err(error) => {
                // The causes, a lost quorum and a full or stalled disk, are each logged once elsewhere.
                debug!(%error, command = command.name(), "cannot commit an internal command; retrying");
                sleep(CLOSE_RETRY).await;
            }
        }
    }
}

#[cfg(test)]
#[path = "sessions_tests.rs"]
mod tests;
